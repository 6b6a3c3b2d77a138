"""Bounds the virtual time from the last fault and the last input to the last result.

Each term is a wait that the program asks for or that the manual documents. The manual's figures
are repeated here instead of imported, so that a slower engine cannot raise its own bound.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import ceil, log2

from onceflow.simulation.faults import SKEW_S, FaultKind
from onceflow.simulation.kafka.incremental_group import SESSION_TIMEOUT_S
from onceflow.simulation.simulation import GuaranteeViolation
from simulation.workers.library import (
    DEADLINE_DELAYS_S,
    SLEEPS_S,
    TIMEOUTS_S,
    call_hangs,
    failure_of,
)
from simulation.workers.model import (
    AGGREGATES,
    AHEAD_STYLES,
    DEADLINES,
    JOIN_SOURCES,
    LIST_STYLES,
    SESSION_GAP_S,
    TIMER_DELAY_S,
    TTL_CALLBACK_STEPS,
    TTL_STEPS,
    WALL_TTL_STEPS,
    WINDOW_S,
    Agent,
    Error,
    Plan,
    Sink,
    Source,
    Step,
    Style,
)

Terms = dict[str, float]
"""The waits, in seconds, that add up to a bound together with `MARGIN_S`."""

MARGIN_S = 15
"""The time for everything that is no wait: starts, rebalances, restores and commits."""
BACKOFF_S_MAX = 5
"""The longest pause before a retry (error-handling.md, sinks.md)."""
PAUSE_PER_ABORTED = 9
"""The pause of a partition, as a multiple of the transaction that it has aborted (agents.md)."""
RESUME_S = 10
"""How long workers may take to notice that an agent was resumed (commands.md)."""
IDLE_CLEANUP_S = 60
"""How long an idle worker may keep the expired records of a join (operators.md)."""
DEFAULTS = {"session_timeout_ms": 10_000, "record_timeout_s": 15, "retry_backoff_ms": 100}

_CLOCK_FAULTS = {FaultKind.CLOCK_AHEAD, FaultKind.CLOCK_BEHIND}
_FAULTS_WITHOUT_FAILOVER = {*_CLOCK_FAULTS, FaultKind.GARBAGE_COLLECTION, FaultKind.ABORTABLE_ERROR}
_SLEEPING = {
    *(Step.SLEEP, Step.TASK, Step.BALANCE, Step.SLOW_SESSION, Source.ASYNC_GROUP_BY),
    *(Style.FILTER, Style.FILTER_TAKE, Style.PROCESSOR_TAKE, Style.BATCHES, *AHEAD_STYLES),
}
_CALLBACKS_PER_ITEM = {
    **dict.fromkeys((Step.TIMER, Step.TUMBLING, Step.EXPIRING, *TTL_CALLBACK_STEPS), 1),
    **dict.fromkeys((Step.SESSION, Step.SLOW_SESSION, Step.CHAINED, Step.DOWNSTREAM), 1),
    **dict.fromkeys((Step.HOPPING, *DEADLINES), 2),
}
_DEADLINE_S = max(filter(None, DEADLINE_DELAYS_S))
_SECOND_DEADLINE_S = 2
_DUE_AFTER_S = {
    **dict.fromkeys((Step.TUMBLING, Step.HOPPING, Step.SLIDING, *AGGREGATES), (WINDOW_S,)),
    **dict.fromkeys((Step.SESSION, Step.SLOW_SESSION, Step.SESSION_AGGREGATE), (SESSION_GAP_S,)),
    Step.TIMER: (TIMER_DELAY_S,),
    Step.DEADLINE: (_DEADLINE_S, _SECOND_DEADLINE_S),
    Step.CHAINED: (SESSION_GAP_S, 1, WINDOW_S),
}
"""The lengths of the windows and timers that a step's record passes in turn; see `templates`."""


def total_bound_s(terms: Terms) -> float:
    return sum(terms.values()) + MARGIN_S


def check_in_time(terms: Terms, elapsed_s: float, pending: str) -> Iterator[GuaranteeViolation]:
    """Check that work which is still ``pending`` after ``elapsed_s`` is within its bound."""
    if elapsed_s > (bound_s := total_bound_s(terms)):
        terms = {**terms, "margin": MARGIN_S}
        listed = " + ".join(f"{name} {each:.1f}" for name, each in terms.items() if each)
        yield GuaranteeViolation(
            "results too late",
            f"incomplete {elapsed_s:.1f} s after the last fault and input, but the bound is "
            f"{bound_s:.1f} s = {listed}. Pending then: {pending}",
        )


def failover_terms(settings: dict, session_s_max: float) -> Terms:
    """Return the timeouts that may have to expire after a crash (concepts/failover.md)."""
    settings = DEFAULTS | settings
    is_set_by_broker = settings.get("group_protocol") == "consumer"
    session_s = SESSION_TIMEOUT_S if is_set_by_broker else settings["session_timeout_ms"] / 1000
    return {
        "session timeout": min(session_s, session_s_max),
        "transaction timeout": 2 * settings["record_timeout_s"],
    }


def plan_terms(plan: Plan, session_s_max: float) -> Terms:
    """Return the waits of a plan. A fault may have held back all input, so all of it counts."""
    faults = {each.kind for each in plan.all_faults}
    stops = any(each.on_error == "stop" and each.failures for each in plan.agents)
    may_fail_over = faults - _FAULTS_WITHOUT_FAILOVER or stops or plan.operations or plan.restart_s
    may_retry_sink = plan.lake_batches or (faults and {Sink.TWO_PHASE, Sink.OUTBOX} & {*plan.sinks})
    idle_s, wall_s = _idle_s(plan), _wall_clock_s(plan)
    return {
        **(failover_terms(plan.settings, session_s_max) if may_fail_over else {}),
        "sleeps": sum(_sleeps_s(plan, each) for each in plan.all_agents),
        "retries": sum(_retries_s(plan, each) for each in plan.all_agents),
        "pauses after aborts": _pauses_s(plan),
        "callbacks": _callbacks_s(plan),
        "idle watermark": idle_s,
        "wall-clock timers": wall_s,
        "clock skew": SKEW_S * len(faults & _CLOCK_FAULTS) if idle_s or wall_s else 0,
        "resumed agent": RESUME_S if plan.pause else 0,
        "sink backoff": BACKOFF_S_MAX if may_retry_sink else 0,
        "sink batch": plan.lake_batches[0] if plan.lake_batches else 0,
    }


def idle_lag_s(plan: Plan) -> float:
    """Return how far an idle watermark, which starts at its partition's last record, can lag."""
    times_s = [each.time_ms / 1000 for each in plan.records if plan.idle_after_s]
    return max(times_s, default=0) - min(times_s, default=0)


def join_cleanup_s(plan: Plan) -> float:
    """Return how long a join may store records that can no longer match (operators.md)."""
    lower_s, upper_s = plan.stream_join.within_s
    has_join = any(each.source in JOIN_SOURCES for each in plan.agents)
    if has_join and plan.idle_after_s:
        return 4 * (upper_s - lower_s) + IDLE_CLEANUP_S
    # Such a worker can be idle before the watermark of the sentinels has passed a repartition.
    is_idle_early = "engine.watermarks.idle_mode._IDLE_AFTER_S" in dict(plan.capacities)
    return IDLE_CLEANUP_S if has_join and is_idle_early else 0


def _item_ids(plan: Plan, agent: Agent) -> list[str]:
    """Return the ids of the records and pairs that an agent may receive."""
    records = [each for each in plan.records if each.topic in plan.topics_of(agent)]
    lower_s, upper_s = plan.stream_join.within_s
    return [each.id for each in records] + [
        f"{left.id}+{right.id}"
        for left in (records if agent.source in JOIN_SOURCES else ())
        for right in records
        if (left.topic, right.topic, left.key) == ("a", plan.stream_join.right, right.key)
        and lower_s <= (right.time_ms - left.time_ms) / 1000 <= upper_s
    ]


def _sleeps_s(plan: Plan, agent: Agent) -> float:
    ids = _item_ids(plan, agent)
    sleeps = len(ids) * sum(each in _SLEEPING for each in (agent.source, agent.style, *agent.steps))
    hangs = sum(call_hangs(f"{agent.name}:{each}") for each in ids) * (Step.FALLBACK in agent.steps)
    return agent.set_up_s + sleeps * plan.sleep_share * max(SLEEPS_S) + hangs * max(TIMEOUTS_S)


def _iter_failures(plan: Plan, agent: Agent) -> Iterator[tuple[Error, int, int]]:
    """Yield each failing record's error, its own attempts, and all attempts that it fails."""
    ids = _item_ids(plan, agent)
    attempts_max = {"retry": agent.retries_max + 1, "dead_letter": 1, "skip": 1}
    # Records that fail together are retried in halves, until the failing record is alone.
    is_alone = agent.is_ordered and agent.style not in (*LIST_STYLES, Style.AHEAD_BATCH)
    for failure in filter(None, (failure_of(agent, each) for each in ids)):
        attempts = min(failure.times, attempts_max.get(agent.on_error, failure.times))
        halvings = 0 if is_alone else ceil(log2(len(ids)))
        yield failure.error, attempts, min(failure.times, attempts + halvings)


def _retries_s(plan: Plan, agent: Agent) -> float:
    """Return the time of an agent's failed attempts and of their backoff (error-handling.md)."""
    settings = DEFAULTS | plan.settings
    timeouts_s = {Error.HANG: settings["record_timeout_s"], Error.TIMEOUT: max(TIMEOUTS_S)}
    total_s = 0.0
    for error, attempts, failed in _iter_failures(plan, agent):
        # An agent starts again after each exception.
        total_s += failed * (timeouts_s.get(error, 0) + agent.set_up_s)
        backoffs_s = (settings["retry_backoff_ms"] / 1000 * 2**each for each in range(attempts))
        total_s += sum(min(each, BACKOFF_S_MAX) for each in backoffs_s)
    return total_s


def _pauses_s(plan: Plan) -> float:
    """Return the pauses if each failed attempt aborts a transaction that has had one record."""
    sleeps_s = sum(_sleeps_s(plan, each) - each.set_up_s for each in plan.all_agents)
    pause_s = min(BACKOFF_S_MAX, PAUSE_PER_ABORTED * sleeps_s / max(1, len(plan.records)))
    failures = [each for agent in plan.all_agents for each in _iter_failures(plan, agent)]
    return pause_s * sum(failed for *_, failed in failures)


def _callbacks_s(plan: Plan) -> float:
    calls = len(plan.records) * bool(plan.table_join) + sum(
        len(_item_ids(plan, agent)) * _CALLBACKS_PER_ITEM.get(step, 0)
        for agent in plan.agents
        for step in agent.steps
    )
    retry_s = plan.callback_s + (DEFAULTS | plan.settings)["retry_backoff_ms"] / 1000
    return calls * (plan.callback_s + plan.callback_failure_share * retry_s)


def _idle_s(plan: Plan) -> float:
    """Return how long an idle watermark takes to pass the last window, timer and TTL."""
    if not plan.idle_after_s:  # Sentinel records advance the watermark immediately.
        return 0
    chains = [_DUE_AFTER_S.get(step, ()) for step in plan.steps]
    due_s = [sum(chain) + len(chain) * plan.grace_s for chain in chains]
    due_s.append(_ttl_s(plan, {*TTL_STEPS} - {*WALL_TTL_STEPS}))
    if call := plan.deduplication:
        due_s.append(call.within_s + (call.within_s if call.grace_s is None else call.grace_s))
    has_join = any(each.source in JOIN_SOURCES for each in plan.agents)
    join_s = has_join * (max(map(abs, plan.stream_join.within_s)) + plan.grace_s)
    return plan.idle_after_s + idle_lag_s(plan) + join_s + max(due_s)


def _wall_clock_s(plan: Plan) -> float:
    deadline_s = (_DEADLINE_S / 10 + _SECOND_DEADLINE_S) * (Step.WALL_DEADLINE in plan.steps)
    return max(deadline_s, _ttl_s(plan, {*WALL_TTL_STEPS}))


def _ttl_s(plan: Plan, steps: set[Step]) -> float:
    ttls_ms = (each.ttl_ms(step) or 0 for each in plan.versions for step in plan.steps & steps)
    return max(ttls_ms, default=0) / 1000
