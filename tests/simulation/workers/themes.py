"""Small programs that concentrate on one risky combination of features.

A fault that needs four or five particular features appears in one of thousands of freely drawn
programs. So some seeds take their agents from a theme. Each theme receives a plan with input,
faults and settings, and keeps whatever does not matter to it.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from itertools import chain
from random import Random

from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.simulation.faults import Fault, FaultKind
from simulation.workers.library import call_hangs, passes_filter
from simulation.workers.model import (
    ALWAYS,
    Agent,
    Error,
    Failure,
    Plan,
    Query,
    Record,
    Sink,
    Source,
    Step,
    Style,
)


def slow_calls(rng: Random, plan: Plan) -> Plan:
    """Calls time out while a commit is due, before the record's first effect or after a yield."""
    steps = (Step.FALLBACK, Step.SEND) if rng.random() < 0.7 else (Step.ROW, Step.SEND)
    numbers = rng.sample(range(1000), 200)
    hanging = [each for each in numbers if call_hangs(f"g0:a{each}")][:20]
    quick = [each for each in numbers if not call_hangs(f"g0:a{each}")]
    slow = [*quick[:20], *(hanging if Step.FALLBACK in steps else ())]
    failures = tuple(Failure(f"a{each}", Step.SEND, Error.TIMEOUT, ALWAYS) for each in quick[:20])
    rng.shuffle(slow)
    # The first record of each burst gives the commit something to do.
    records = _bursts(plan, chain.from_iterable(zip(quick[20:], slow, strict=False)), size=2)
    agent = _agent(*steps, on_error="dead_letter", failures=failures)
    return _with_short_epochs(replace(plan, agents=(agent,), records=records))


def slow_reads(rng: Random, plan: Plan) -> Plan:
    """An agent awaits between a read and a write while timers are due, or in a key function."""
    # Behind a repartition, timers fire at commits and not between records.
    source = rng.choice((Source.REPARTITIONED, Source.REPARTITIONED, Source.ASYNC_GROUP_BY))
    agent = _agent(Step.BALANCE, Step.TIMER, source=source)
    steady = enumerate(_bursts(plan, range(60), size=1, every_s=0.06))
    records = tuple(replace(each, time_ms=each.time_ms + index * 1000) for index, each in steady)
    plan = replace(plan, agents=(agent,), records=records, sleep_share=1.0, faults=())
    return _with_short_epochs(plan)


def overtaken_records(rng: Random, plan: Plan) -> Plan:
    """A record fails without effects, after another actor has finished a later one."""
    records = _bursts(plan, range(24), size=2)
    failures = tuple(Failure(each.id, Step.SEND, Error.OS_ERROR, 1) for each in records[::2])
    agent = _agent(Step.SLEEP, Step.SEND, concurrency=rng.choice((2, 4)), failures=failures)
    settings = {"retry_backoff_ms": 100}
    return replace(plan, agents=(agent,), records=records, sleep_share=0.8, settings=settings)


def overtaken_batches(rng: Random, plan: Plan) -> Plan:
    """A batch has a malformed record, and fails after another actor has finished a later batch."""
    agent = _agent(Step.SLEEP, Step.SEND, style=Style.BATCHES, concurrency=2)
    bursts = enumerate(_bursts(plan, range(210), size=7, every_s=0.6))
    records = tuple(replace(each, is_malformed=index % 7 == 4) for index, each in bursts)
    settings = {"run_records": 5, "commit_interval_ms": rng.choice((20, 100))}
    # A fault would turn the bursts into one backlog.
    plan = replace(plan, faults=(), settings=settings, sleep_share=0.6)
    return replace(plan, agents=(agent,), records=records)


def failing_lists(rng: Random, plan: Plan) -> Plan:
    """The last record of a burst is dead-lettered while ``take()`` holds the one before it."""
    numbers = rng.sample(range(1000), 100)
    dropped = [each for each in numbers if not passes_filter(f"a{each}")]
    kept = [each for each in numbers if each not in dropped]
    # The filter drops the first record of each burst, so the second one is blamed without a retry.
    # The last burst is the other way round: its list ends with a dropped record.
    bursts = *zip(dropped[1:15], kept, strict=False), (kept[-1], dropped[0])
    records = _bursts(plan, chain.from_iterable(bursts), size=2)
    failures = tuple(Failure(each.id, "end", Error.OS_ERROR, ALWAYS) for each in records[1:-2:2])
    agent = _agent(Step.SEND, style=Style.FILTER_TAKE, on_error="dead_letter", failures=failures)
    return _with_short_epochs(replace(plan, agents=(agent,), records=records))


def healthy_neighbour(rng: Random, plan: Plan) -> Plan:
    """One agent retries or stops, the worker is killed, and another agent has no retries."""
    on_error = rng.choice(("retry", "retry", "stop"))
    failures = _failures(rng, plan, "end", Error.OS_ERROR, 3)[: 1 if on_error == "stop" else None]
    failing = _agent(Step.SEND, Step.SLEEP, on_error=on_error, failures=failures)
    healthy = _agent(Step.TASK, name="g1", on_error="dead_letter", retries_max=0, concurrency=4)
    kill = Fault(FaultKind.KILL, rng.uniform(0, 0.5), 0, 0.02, CrashPoint.AFTER_APPLY.value)
    return replace(plan, agents=(failing, healthy), sleep_share=0.5, faults=(kill,))


def rejected_rows(rng: Random, plan: Plan) -> Plan:
    """A sink rejects rows after the seal: those of one of two agents, or all that fill a table."""
    if rng.random() < 0.5:
        failures = _failures(rng, plan, "end", Error.REJECTED_ROW, ALWAYS)
        agents = _agent(Step.ROW, failures=failures), _agent(Step.ROW, name="g1")
        return replace(plan, agents=agents)
    records = plan.records[:3]
    failures = tuple(Failure(each.id, "end", Error.REJECTED_ROW, ALWAYS) for each in records)
    agent = _agent(Step.EXPIRING, Step.ROW, failures=failures)
    return replace(plan, agents=(agent,), records=records)


def backlog(rng: Random, plan: Plan) -> Plan:
    """All input is there at the start, and makes more timers or windows due than an epoch has."""
    step = rng.choice((Step.DEADLINE, Step.DOWNSTREAM, Step.DOWNSTREAM))
    return replace(
        plan,
        agents=(_agent(step),),
        records=tuple(replace(each, at_s=0) for each in plan.records),
        partitions=1 if step is Step.DEADLINE else 3,
        grace_s=0 if step is Step.DEADLINE else 500,
        callback_s=0 if step is Step.DEADLINE else 0.2,
        faults=rng.choice(((), plan.faults)),
    )


def shared_backlog(rng: Random, plan: Plan) -> Plan:
    """Two agents take turns at a backlog, while timers and windows become due."""
    if rng.random() < 0.5:
        agents = _agent(Step.DEADLINE), _agent(Step.SEND, name="g1", style=Style.TAKE, list_size=5)
    else:
        # Two sequential agents would be merged, and neither could get ahead of the other.
        unmerged = _agent(Step.TUMBLING, name="g1", concurrency=rng.choice((1, 2, 2)))
        agents = _agent(Step.TUMBLING, Step.TIMER), unmerged
    first, second, third, *rest = (replace(each, at_s=0) for each in plan.records)
    # The third record is out of order before any window exists that would make an agent wait.
    early_ms = second.time_ms - 25_000
    first = replace(first, time_ms=early_ms, is_malformed=True)
    records = first, second, replace(third, time_ms=early_ms), *rest
    plan = replace(plan, partitions=1, settings={}, callback_failure_share=0.2)
    return replace(plan, agents=agents, records=records)


def slow_outbox(rng: Random, plan: Plan) -> Plan:
    """A burst gives a slow database more rows than it can write within the timeout of a batch."""
    agent = _agent(Step.ROW, Step.SEND, sinks=(Sink.OUTBOX,))
    records = _bursts(plan, range(rng.choice((16, 32))), size=16)
    slow = Fault(FaultKind.SLOW_SINK, 0, duration_s=rng.choice((12, 30)))
    plan = _with_long_epochs(plan)
    return replace(plan, agents=(agent,), records=records, faults=(slow, *plan.faults))


def merged_rows(rng: Random, plan: Plan) -> Plan:
    """Faults, strong queries and rollbacks meet the commits that merge the rows for a lake."""
    plan = replace(plan, records=_bursts(plan, range(36), size=3))
    failures = _failures(rng, plan, "end", Error.OS_ERROR, 1)
    agents = (
        _agent(Step.ROW, sinks=(Sink.OUTBOX,)),
        _agent(Step.COUNT, name="g1", failures=failures),
    )
    plan = replace(plan, agents=agents)
    # A call of the producer may time out in this outage, after which the producer is replaced.
    stuck = Fault(FaultKind.LONG_BROKER_OUTAGE, 2.5, 0, 70, CrashPoint.BEFORE_SEND_OFFSETS.value)
    lost_s, paused_s = rng.sample((0.2, 1.5), 2)
    faults = (
        Fault(FaultKind.COMMIT_RESPONSE_LOST, lost_s, point="outbox_merge"),
        Fault(FaultKind.PAUSE, paused_s, 0, rng.choice((0.2, 0.2, 12)), "outbox_merge"),
        *rng.choice(((), plan.faults, (stuck,))),
    )
    # A strong query reads the committed offsets, which an open transaction may hold back.
    [table], key = plan.tables_of(Step.COUNT), plan.records[0].key
    times_s = sorted(round(rng.uniform(0.25, 3), 3) for _ in range(60))
    return replace(
        _with_long_epochs(plan),
        queries=tuple(Query(each, table, key) for each in times_s),
        faults=tuple(sorted(faults, key=lambda fault: fault.at_s)),
        lake_batches=(rng.choice((0, 0.3, 1)), rng.choice((1, 400, 10**6))),
    )


def stuck_call(rng: Random, plan: Plan) -> Plan:
    """The call that sends the offsets never returns, so the worker replaces its producer."""
    agent = _agent(Step.COUNT, Step.ROW, Step.SEND)
    kind = rng.choice((FaultKind.LONG_BROKER_OUTAGE, FaultKind.NETWORK_PARTITION))
    stuck = Fault(kind, 1.5, 0, rng.choice((20, 40)), CrashPoint.BEFORE_SEND_OFFSETS.value)
    # With a lower bound, the records of the transaction time out first, which ends the call.
    settings = plan.settings | {"record_timeout_s": 15}
    records = _bursts(plan, range(36), size=3)
    return replace(plan, agents=(agent,), records=records, settings=settings, faults=(stuck,))


OUTBOX_THEMES = (slow_outbox, merged_rows, merged_rows)

THEMES = (
    *(slow_calls, backlog, overtaken_records, rejected_rows),
    *(healthy_neighbour, failing_lists, slow_reads, overtaken_batches, shared_backlog),
)


def _agent(*steps: Step, **options) -> Agent:
    sinks = (Sink.TWO_PHASE,) * (Step.ROW in steps)
    return replace(Agent("g0", Source.A, Style.PLAIN, steps, sinks=sinks), **options)


def _failures(
    rng: Random, plan: Plan, before: str, error: Error, times: int
) -> tuple[Failure, ...]:
    """Return failures on a quarter of the records."""
    records = rng.sample(plan.records, len(plan.records) // 4)
    return tuple(Failure(each.id, str(before), error, times) for each in records)


def _bursts(
    plan: Plan, numbers: Iterable[int], size: int, every_s: float = 0.25
) -> tuple[Record, ...]:
    """Return records of one key, which arrive in bursts with time for a commit in between."""
    return tuple(
        replace(plan.records[0], id=f"a{number}", at_s=round(every_s * (1 + index // size), 3))
        for index, number in enumerate(numbers)
    )


def _with_short_epochs(plan: Plan) -> Plan:
    return replace(plan, settings=plan.settings | {"commit_interval_ms": 5})


def _with_long_epochs(plan: Plan) -> Plan:
    """Return a plan in which one epoch can hold a whole burst."""
    kept = ("record_timeout_s", "retry_backoff_ms", "session_timeout_ms", "group_protocol")
    return replace(plan, settings={name: plan.settings[name] for name in kept})
