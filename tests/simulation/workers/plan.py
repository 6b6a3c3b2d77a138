"""Draws a plan from a seed.

Each seed first enables a random subset of the features (swarm testing). A program that is drawn
from few features repeats and combines them more often than one that is drawn from all.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from random import Random

from onceflow.simulation.faults import Fault, FaultKind, draw_faults
from onceflow.simulation.scheduler import START_WALL_S
from simulation.workers.capacities import with_small_capacities
from simulation.workers.extensions import with_extensions
from simulation.workers.features import feature_of, planned_features, with_aimed_faults
from simulation.workers.model import (
    AGGREGATES,
    AHEAD_STYLES,
    ALWAYS,
    DEADLINES,
    DIRECT_SOURCES,
    JOIN_SOURCES,
    KEYS,
    LIST_STYLES,
    LOOKUPS,
    OWN_GROUP_BYS,
    TTL_STEPS,
    Agent,
    AgentPause,
    Error,
    Failure,
    Plan,
    Query,
    Record,
    Sink,
    Source,
    StateEdit,
    Step,
    StreamJoin,
    Style,
    TableJoin,
)
from simulation.workers.program import describe
from simulation.workers.selections import with_selections
from simulation.workers.simplify import simplifications
from simulation.workers.sink_loss import with_sink_loss
from simulation.workers.sweep import upgrade_seeds
from simulation.workers.themes import OUTBOX_THEMES, THEMES, stuck_call
from simulation.workers.ttl_plan import with_ttl_features, with_ttls
from simulation.workers.upgrade_plan import is_small, with_upgrades

__all__ = ["Plan", "describe", "draw_plan", "simplifications"]

THEME_EVERY = 4
"""One seed in so many takes its program from a theme."""

FIRST_SEED_WITH_EXPIRY_SINKS = 1_300_000
"""Lower seeds skip `_with_expiry_sink`, because tests and mutations rely on their plans."""

OUTBOX_THEME_EVERY = 40
"""One seed in so many takes an outbox theme instead of its usual theme."""

FIRST_SEED_WITH_OUTBOX_THEMES = 1_720_000
"""Lower seeds have none, because tests and mutations rely on their plans."""

STUCK_CALL_EVERY = 120
"""From the same seed on, one seed in so many takes `stuck_call` instead of its usual theme."""

FIRST_SEED_WITH_ARRIVAL_ORDER = 1_800_000
"""Lower seeds have the default order, because tests and mutations rely on their plans."""

ARRIVAL_ORDER_SHARE = 0.25

HISTORICAL_AGE_S = 5_000
"""The age of historical input. It leaves room for a sentinel record that is not in the future."""

SOURCES = (*[Source.A] * 7, Source.B, Source.JOIN, *list(Source)[2:-1])
STYLES = (Style.PLAIN, Style.PLAIN, Style.TAKE, Style.FILTER_TAKE, Style.BATCHES, *Style)
ISOLATED_STYLES = (Style.PLAIN, Style.RETURN, Style.FILTER, Style.TAKE)
POLICIES = ("retry", "retry", "retry", "wait", "dead_letter", "dead_letter", "skip", "stop")
SINKS = (*[Sink.TWO_PHASE] * 4, *Sink)
ERRORS = (Error.VALUE_ERROR, Error.OS_ERROR, Error.TIMEOUT, *Error)
JOIN_INTERVALS_S = ((-2, 6), (-2, 6), (0, 0), (0, 5), (-5, 0), (2, 6), (-6, -2), (0, 30))

FEATURE_DURATION_S = 3
"""How long the input of a feature's seed lasts, apart from its waits for the workers."""

UNDOABLE_STEPS = (Step.COUNT, Step.LIST, Step.NESTED, Step.MODEL, Step.GLOBAL)
"""Steps that a rollback point can roll back, so that a failure needs no abort."""
ANY_STYLE_STEPS = (
    *UNDOABLE_STEPS,
    *(Step.COUNT, Step.SET, Step.TIMER, Step.SEND_HEADERS, Step.TASK),
    *(Step.FALLBACK, Step.CURRENT_EVENT),
)
SINGLE_RECORD_STEPS = (
    *(Step.TUMBLING, Step.HOPPING, Step.EXPIRING, Step.SESSION, Step.SLIDING, Step.CHAINED),
)
SEQUENTIAL_STEPS = (
    *(Step.BALANCE, Step.BALANCE, Step.SLOW_SESSION),
    *(Step.DEADLINE, Step.DEADLINE, Step.WALL_DEADLINE),
)
"""Steps that are only correct if the agent processes one record at a time."""


def draw_plan(seed: int) -> Plan:
    """Return the plan of a seed."""
    rng = Random(f"plan {seed}")
    if seed % THEME_EVERY == THEME_EVERY - 1:
        plan = _choose_theme(seed)(rng, _draw_plain_plan(rng, seed))
        if rng.random() < 0.7:  # Most themes depend on the timing of the real capacities.
            return plan
    elif feature := feature_of(seed):
        plans = iter(lambda: _draw_extended_plan(rng, seed, feature), None)
        plan = next(e for e in plans if feature in planned_features(e) and e.workers < 3)
        plan = with_aimed_faults(rng, plan)
    elif seed == next(upgrade_seeds(seed)):
        plans = iter(lambda: _draw_free_plan(rng, seed), None)
        plan = with_upgrades(rng, with_ttl_features(rng, next(filter(is_small, plans))))
        plan = _with_expiry_sink(with_ttls(rng, plan))
    else:
        plan = _with_set_up(with_sink_loss(rng, _draw_extended_plan(rng, seed)))
    plan = _with_arrival_order(with_selections(plan))
    return _with_lake(rng, _with_standby_replicas(rng, with_small_capacities(rng, plan)))


def _with_arrival_order(plan: Plan) -> Plan:
    """Return a plan that may opt out of merges and sorts."""
    is_drawn = Random(f"order {plan.seed}").random() < ARRIVAL_ORDER_SHARE
    if plan.seed < FIRST_SEED_WITH_ARRIVAL_ORDER or not is_drawn:
        return plan
    return replace(plan, settings=plan.settings | {"order": "arrival"})


def _choose_theme(seed: int) -> Callable[[Random, Plan], Plan]:
    turn, rest = divmod(seed, OUTBOX_THEME_EVERY)
    if seed >= FIRST_SEED_WITH_OUTBOX_THEMES and rest == THEME_EVERY - 1:
        return OUTBOX_THEMES[turn % len(OUTBOX_THEMES)]
    if seed >= FIRST_SEED_WITH_OUTBOX_THEMES and seed % STUCK_CALL_EVERY == 2 * THEME_EVERY - 1:
        return stuck_call
    return THEMES[seed // THEME_EVERY % len(THEMES)]


def _with_expiry_sink(plan: Plan) -> Plan:
    """Return a plan that may have a sink that only a callback writes to."""
    if plan.seed < FIRST_SEED_WITH_EXPIRY_SINKS:
        return plan
    rng = Random(f"expiry sink {plan.seed}")
    unused = [each for each in (*SINKS, Sink.OUTBOX, Sink.OUTBOX) if each not in plan.sinks]
    # A version without a TTL would lack the sink, and a skipped row would leave no trace.
    has_ttl = all(each.ttl_s for each in (plan.first_version, *plan.versions))
    is_suitable = has_ttl and not plan.skips_failed_callbacks
    if is_suitable and plan.callback_sinks and unused and rng.random() < 0.6:
        plan = replace(plan, expiry_sink=(rng.choice([*plan.callback_sinks]), rng.choice(unused)))
    return plan


def _with_set_up(plan: Plan) -> Plan:
    """Return a plan in which an agent may still await something when its first records arrive."""
    rng = Random(f"set-up {plan.seed}")
    is_named = plan.pause or any(each.reader for each in plan.records)
    if rng.random() > (0.6 if is_named else 0.15):
        return plan
    agents = [replace(each, set_up_s=rng.choice((0, 0.2, 1, 1))) for each in plan.agents]
    if call := plan.deduplication:
        agent = replace(call.agent, set_up_s=rng.choice((0, 1)))
        plan = replace(plan, deduplication=replace(call, agent=agent))
    return replace(plan, agents=tuple(agents))


def _with_lake(rng: Random, plan: Plan) -> Plan:
    """Return a plan whose outbox may write batches to a lake."""
    if Sink.OUTBOX not in plan.sinks or plan.rejects_outbox_rows or rng.random() < 0.3:
        return plan
    return replace(plan, lake_batches=(rng.choice((0, 0.3, 1, 4)), rng.choice((1, 400, 10**6))))


def _with_standby_replicas(rng: Random, plan: Plan) -> Plan:
    """Return a plan that may have standby replicas, and may delete unneeded stores at once."""
    settings = {"state_cleanup_delay_s": 2} if plan.workers > 1 and rng.random() < 0.3 else {}
    if rng.random() < (0.4 if plan.workers > 1 else 0.05):
        settings |= {"table_standby_replicas": 1, "warm_up_timeout_s": rng.choice((1, 600))}
    return replace(plan, settings=plan.settings | settings)


def _draw_extended_plan(rng: Random, seed: int, feature: str = "") -> Plan:
    plan = with_ttl_features(rng, _draw_free_plan(rng, seed, feature))
    return with_extensions(rng, _with_expiry_sink(with_ttls(rng, plan)))


def _draw_free_plan(rng: Random, seed: int, feature: str = "") -> Plan:
    features = {each for each in (*Step, *Error) if each not in TTL_STEPS and rng.random() < 0.6}
    workers = rng.choice((1, 1, 2, 2, 2, 3))
    agents = [_draw_agent(rng, f"g{n}", features) for n in range(rng.choice((1, 1, 2, 2, 3)))]
    is_live = rng.random() < 0.06
    plan = Plan(
        seed=seed,
        agents=tuple(agents),
        records=(),
        settings=_draw_settings(rng),
        workers=workers,
        partitions=rng.choice((1, 2) if workers == 1 else (1, 2, 2, 2, 3)),
        has_static_membership=rng.random() < 0.5,
        grace_s=rng.choice((0, 2) if is_live else (0, 2, 8, 500)),
        stream_join=_draw_stream_join(rng),
        table_join=_draw_table_join(rng) if rng.random() < 0.12 else None,
        sleep_share=rng.choice((0.05, 0.2, 0.5)),
        callback_s=rng.choice((0, 0, 0.03)),
        callback_failure_share=rng.choice((0, 0, 0.1)),
        idle_after_s=1 if is_live else None,
        history_s=rng.choice((5, 86_400, 86_400)),
        feature=feature,
    )
    duration_s = FEATURE_DURATION_S if feature else rng.choice((1, 2, 4))
    if rng.random() < 0.04:
        # Workers notice a pause within 10 s, so the input has to last longer than that.
        duration_s = 15
        plan = replace(plan, pause=AgentPause(rng.choice(agents).name, rng.uniform(0, 2), 15))
    plan = replace(plan, records=_draw_records(rng, plan, duration_s))
    plan = replace(
        plan,
        agents=tuple(_with_failures(rng, plan, agent, features) for agent in agents),
        cleanups_s=tuple(sorted(rng.uniform(0, 3 * duration_s) for _ in range(rng.randrange(3)))),
        faults=tuple(draw_faults(rng, workers, duration_s)) if rng.random() < 0.8 else (),
    )
    if (disk_rng := Random(f"disk {seed}")).random() < 0.15:
        damage = draw_faults(disk_rng, workers, duration_s / 2, [FaultKind.DAMAGED_STORE])
        plan = replace(plan, faults=(*plan.faults, *damage))
    if rng.random() < 0.3:
        aborts = draw_faults(rng, workers, duration_s, [FaultKind.ABORTABLE_ERROR])
        plan = replace(plan, faults=(*plan.faults, *(replace(e, duration_s=0) for e in aborts)))
    if {Sink.TWO_PHASE, Sink.OUTBOX} & {*plan.sinks} and Random(f"slow {seed}").random() < 0.3:
        # Only a sink that is slow from the start gets batches that are large enough to time out.
        plan = replace(plan, faults=(Fault(FaultKind.SLOW_SINK, 0, duration_s=20), *plan.faults))
    if rng.random() < 0.2 and _has_only_own_readers(plan):
        plan = replace(plan, settings=plan.settings | {"on_error": "skip"})
    return _with_downstream_window(rng, _with_state_access(rng, plan, duration_s))


def _draw_plain_plan(rng: Random, seed: int) -> Plan:
    """Return a plan with well-formed records in topic a, for which a theme chooses the agents."""
    workers = rng.choice((1, 1, 2))
    plan = Plan(
        seed=seed,
        agents=(Agent("g0", Source.A, Style.PLAIN, ()),),
        records=(),
        settings=_draw_settings(rng),
        workers=workers,
        partitions=rng.choice((workers, 2)),
        has_static_membership=rng.random() < 0.5,
        faults=tuple(draw_faults(rng, workers, 1)),
    )
    records = _draw_records(rng, plan, 1)
    return replace(
        plan, records=tuple(replace(e, is_malformed=False, reader=None) for e in records)
    )


def _draw_settings(rng: Random) -> dict[str, int | str]:
    run_records = rng.choice((1, 3, 8, 2000))
    settings: dict[str, int | str] = {
        "run_records": run_records,
        "commit_interval_ms": rng.choice((5, 20, 100, 100)),
        "retry_backoff_ms": rng.choice((1, 10, 100)),
        "record_timeout_s": rng.choice((2, 2, 4, 15)),
        "session_timeout_ms": rng.choice((6_000, 6_000, 10_000)),
        "group_protocol": rng.choice(("classic", "consumer")),
    }
    if rng.random() < 0.2:
        settings["commit_records"] = rng.choice((1, 3, 10))
    if rng.random() < 0.2 and run_records < 10:
        settings["in_flight_records"] = run_records * rng.choice((1, 4))
    if rng.random() < 0.3:
        settings["commit_interval_max_ms"] = settings["commit_interval_ms"]
    return settings


def _draw_stream_join(rng: Random) -> StreamJoin:
    how = rng.choice(("inner", "left", "right", "outer"))
    return StreamJoin(
        how=how,
        within_s=rng.choice(JOIN_INTERVALS_S),
        # In an outer self-join, both unmatched sides of a record would have the same id.
        right=rng.choice("b" if how == "outer" else "abbb"),
        is_repartitioned=rng.random() < 0.2,
    )


def _draw_table_join(rng: Random) -> TableJoin:
    has_foreign_key = rng.random() < 0.6
    kinds = ("inner", "left") if has_foreign_key else ("inner", "left", "right", "outer")
    return TableJoin(rng.choice(kinds), rng.choice(("a", "left", "left")), has_foreign_key)


def _draw_agent(rng: Random, name: str, features: set[str]) -> Agent:
    source, style = rng.choice(SOURCES), rng.choice(STYLES)
    agent = Agent(
        name=name,
        source=source,
        style=style,
        steps=(),
        on_error=rng.choice(POLICIES),
        retries_max=rng.choice((0, 1, 3)),
        concurrency=rng.choice((1, 1, 1, 2, 4)),
        list_size=rng.choice((2, 5)),
    )
    if source is Source.JOIN_AT_ONCE:
        # Dead-lettering a record would drop all of its pairs, depending on the order of arrival.
        agent = replace(agent, style=Style.BATCHES, on_error="wait", concurrency=1)
    elif source in OWN_GROUP_BYS:
        style = rng.choice((Style.PLAIN, Style.EVENTS, Style.TAKE))
        agent = replace(agent, style=style, concurrency=1)
    elif source in DIRECT_SOURCES and style in ISOLATED_STYLES and agent.concurrency == 1:
        agent = replace(agent, has_isolated_partitions=rng.random() < 0.2)
    if agent.style is not Style.TWO_TASKS:  # the tasks of an agent cannot yield rows
        sinks = {rng.choice(SINKS) for _ in range(rng.choice((0, 0, 0, 1, 1, 2)))}
        agent = replace(agent, sinks=tuple(sorted(sinks)))
    return replace(agent, steps=_draw_steps(rng, agent, features))


def _draw_steps(rng: Random, agent: Agent, features: set[str]) -> tuple[Step, ...]:
    candidates = [step for step in _possible_steps(agent) if step in features] or [Step.COUNT]
    if rng.random() < 0.15:
        candidates = list(UNDOABLE_STEPS)
    steps = [rng.choice(candidates) for _ in range(rng.choice((0, 1, 1, 2, 3)))]
    if Step.BALANCE in steps:
        steps.append(Step.TIMER)  # its callback writes to the balance
    if agent.sinks:
        steps.append(Step.ROW)
    if not steps or rng.random() < 0.8:
        steps.append(Step.SEND)
    steps = [*dict.fromkeys(steps), *[Step.SLEEP] * rng.choice((0, 1, 1, 2))]
    rng.shuffle(steps)
    return tuple(steps)


def _possible_steps(agent: Agent) -> list[Step]:
    steps = list(ANY_STYLE_STEPS)
    if agent.style not in LIST_STYLES:
        steps += SINGLE_RECORD_STEPS
        steps += SEQUENTIAL_STEPS if agent.is_ordered else ()
    if agent.source in (*DIRECT_SOURCES, Source.REPARTITIONED):
        steps += LOOKUPS
        steps += AGGREGATES * 3 if agent.style is Style.BATCHES else ()
    return steps


def _has_only_own_readers(plan: Plan) -> bool:
    """Return whether no join, repartition or materialized table reads the input."""
    is_direct = all(agent.source in DIRECT_SOURCES for agent in plan.agents)
    return is_direct and "right" not in plan.topics


def _draw_records(rng: Random, plan: Plan, duration_s: float) -> tuple[Record, ...]:
    topics = [*plan.topics, *["a"] * ("a" in plan.topics)]
    may_be_malformed = (
        rng.random() < 0.3
        and plan.table_join is None
        and all(each.source not in JOIN_SOURCES and each.on_error != "stop" for each in plan.agents)
    )
    readers = [agent.name for agent in plan.agents]
    may_be_addressed = rng.random() < 0.2 and _has_only_own_readers(plan)
    # In a short history, an out-of-order change can bring a deleted key back.
    may_be_deleted = Step.VERSIONED_LOOKUP not in plan.steps or plan.history_s > 1_000
    gaps, count = rng.choice(((0,), (0,), (0, 1, 3))), rng.choice((8, 16, 16, 30))
    has_join = any(each.source in JOIN_SOURCES for each in plan.agents)
    keys = KEYS if has_join else rng.choice((KEYS, KEYS, KEYS[:2]))
    advances_s = rng.choice(((0, 0, 1, 1, 3, 12), (0, 0, 2, 2, 4, 10), (0, 0, 5)))
    backlog = rng.choice((0, count // 3, count // 3, count))
    bursts_s = sorted(rng.uniform(0, duration_s) for _ in range(rng.choice((3, count))))
    if plan.feature:  # Every fault must meet records.
        count, backlog = 24, 3
        bursts_s = [duration_s * (each + 1) / 12 for each in range(12)]
    # On whole seconds, records often meet the edge of a window, a gap or a grace period.
    fractions_ms = rng.choice(((0,), (0, 0, 1, -1), (0, 500, *rng.sample(range(1000), 4))))
    times_s = sorted(0 if n < backlog else rng.choice(bursts_s) for n in range(count))
    records, stream_time_s = [], 0
    for number, at_s in enumerate(times_s):
        stream_time_s += rng.choice(advances_s)
        time_s = stream_time_s - rng.choice((0, 0, 0, 0, 0, 1, 2, 5, 10, 25))
        topic = rng.choice(topics)
        is_stream = topic in ("a", "b")
        is_addressed = may_be_addressed and rng.random() < 0.3
        record = Record(
            id=f"{topic}{number}",
            topic=topic,
            key=rng.choice(keys),
            group=rng.choice(keys),
            time_ms=time_s * 1000 + rng.choice(fractions_ms),
            at_s=round(at_s, 3),
            gap=rng.choice(gaps),
            is_malformed=is_stream and may_be_malformed and rng.random() < 0.1,
            is_tombstone=not is_stream and may_be_deleted and rng.random() < 0.2,
            reader=rng.choice((*readers, "removed")) if is_addressed else None,
        )
        records.append(record)
    age_s = stream_time_s if plan.idle_after_s else HISTORICAL_AGE_S
    start_ms = int(START_WALL_S - age_s) * 1000
    return tuple(replace(each, time_ms=start_ms + each.time_ms) for each in records)


def _with_failures(rng: Random, plan: Plan, agent: Agent, features: set[str]) -> Agent:
    """Return an agent with failures that its error policy can get past."""
    errors = [error for error in ERRORS if error in features] or [Error.OS_ERROR]
    is_blocking = agent.on_error in ("wait", "stop")
    if is_blocking or Sink.TWO_PHASE not in agent.sinks:
        errors = [error for error in errors if error is not Error.REJECTED_ROW]
    if is_blocking:
        errors = [error for error in errors if error is not Error.OVERSIZED]
    if plan.settings["record_timeout_s"] != 2:
        errors = [error for error in errors if error is not Error.HANG]
    places = [*agent.steps, "end", *["ahead"] * (agent.style in AHEAD_STYLES)]
    records = [each.id for each in plan.records if each.topic in plan.topics_of(agent)]
    count = rng.choice((0, 1) if agent.on_error == "stop" else (0, 1, 2, 5))
    failures = []
    for record in rng.sample(records, min(count, len(records))):
        error = rng.choice(errors or [Error.OS_ERROR])
        times = rng.choice((1, 1, 2) if is_blocking else (1, 2, ALWAYS, ALWAYS))
        # A skipped record leaves no trace, so the oracle has to know the outcome in advance.
        if agent.on_error == "skip" or error in (Error.REJECTED_ROW, Error.OVERSIZED):
            times = ALWAYS
        failures.append(Failure(record, str(rng.choice(places)), error, times))
    return replace(agent, failures=tuple(failures))


def _with_downstream_window(rng: Random, plan: Plan) -> Plan:
    """Return a plan that may have two chained windows, and that may end as a bounded run."""
    first, *others = plan.agents
    # Results may be late after an idle timeout, or if the engine has to assume a cycle.
    is_promised = plan.idle_after_s is None and Step.CURRENT_EVENT not in plan.steps
    can_have_windows = _has_only_own_readers(plan) and first.style not in LIST_STYLES
    if not (is_promised and can_have_windows and rng.random() < 0.3):
        return plan
    first = replace(first, steps=(*first.steps, Step.DOWNSTREAM))
    # The oracle would take the deadlines that fire at the end for early ones.
    can_be_bounded = plan.workers == 1 and plan.steps.isdisjoint(DEADLINES)
    return replace(plan, agents=(first, *others), callback_s=0.06, is_bounded=can_be_bounded)


def _with_state_access(rng: Random, plan: Plan, duration_s: float) -> Plan:
    """Return a plan that may query and edit its count tables."""
    tables = plan.tables_of(Step.COUNT)
    if tables and rng.random() < 0.6:
        # Most queries follow a record closely, so that they meet its transaction.
        queries = [
            Query(round(each.at_s + rng.choice((0.01, 0.05, 0.5, 2)), 3), rng.choice(tables), key)
            for each in rng.sample(plan.records, 5)
            for key in [rng.choice((each.key, each.key, each.group))]
        ]
        plan = replace(plan, queries=tuple(sorted(queries, key=lambda query: query.at_s)))
    if tables and plan.pause is None and rng.random() < 0.15:
        edit = StateEdit(0.7 * duration_s, rng.choice(tables), rng.choice(KEYS), rng.randrange(100))
        plan = replace(plan, state_edit=edit)
    return plan
