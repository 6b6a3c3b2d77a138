"""What must be true of windows, aggregates and timers once all input has been processed."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterator
from itertools import combinations, pairwise
from typing import Any

from onceflow.ids import Partition
from onceflow.simulation.faults import SKEW_S
from onceflow.simulation.simulation import GuaranteeViolation
from simulation.workers.inputs import partition_of
from simulation.workers.ledger import Delivery, Ledger, Output, ids_in
from simulation.workers.library import (
    SENTINEL,
    is_failing_callback,
    is_oversized_timer,
    oversized_timer_share,
    weight,
)
from simulation.workers.model import (
    AGGREGATES,
    DEADLINES,
    DIRECT_SOURCES,
    HOP_S,
    JOIN_SOURCES,
    SESSION_GAP_S,
    WINDOW_S,
    Agent,
    Step,
    Style,
)
from simulation.workers.oracle import Processed, compare, table_writes, tag_of

WINDOW_MS, GAP_MS = WINDOW_S * 1000, SESSION_GAP_S * 1000
SESSIONS = (Step.SESSION, Step.SLOW_SESSION, Step.CHAINED)
FIXED_WINDOWS = (Step.TUMBLING, Step.HOPPING, Step.DOWNSTREAM)
WITH_LATE_TOPIC = (*FIXED_WINDOWS, Step.SLIDING, *SESSIONS, *AGGREGATES)

Writes = dict[str, Delivery]
"""The records that have been written to a table, by tag."""


def check_event_time(
    ledger: Ledger, processed: Processed, stores: dict[str, dict[Any, Any]]
) -> Iterator[GuaranteeViolation]:
    """Check all windowed tables, aggregates and timers."""
    for step in WITH_LATE_TOPIC:
        for table, writes in table_writes(processed, step).items():
            late = [each.id for each in ledger.deliveries(f"late-{table}")]
            written = {each.id for each in writes.values()}
            yield from compare(f"{step}: late records", late, written.intersection(late))
            on_time = {tag: each for tag, each in writes.items() if each.id not in late}
            yield from _check_windows(ledger, step, table, writes, on_time)
    for table, writes in table_writes(processed, Step.EXPIRING).items():
        yield from _check_expiring(ledger, table, writes, stores[table])
        if (index := stores.get(f"{table}-key_index")) is not None:
            yield from compare("key index", [*index], {key for key, _ in stores[table]})
    for table in ledger.plan.tables_of(Step.DOWNSTREAM):
        yield from _check_downstream(ledger, table, stores[f"{table}_total"])
    for agent, deliveries in processed.items():
        yield from _check_timers(ledger, agent, deliveries)
        if agent.source not in JOIN_SOURCES:
            for step in sorted(set(agent.steps).intersection(WITH_LATE_TOPIC)):
                yield from check_lateness(ledger, agent.table(step))
                if not (ledger.plan.idle_after_s or step is Step.SLIDING):
                    yield from _check_missed_windows(ledger, agent.table(step))


def _check_missed_windows(ledger: Ledger, table: str) -> Iterator[GuaranteeViolation]:
    """Check that a record misses a window, or a session, only after its grace period."""
    grace_ms = ledger.plan.grace_s * 1000
    is_session = table.startswith((*SESSIONS, Step.SESSION_AGGREGATE))
    for record in ledger.topic(f"late-{table}"):
        if late := ledger.records.get(ids_in(record.value)):
            for start_s, _ in json.loads(dict(record.headers)["onceflow-late-windows"]):
                end_ms = late.time_ms + GAP_MS if is_session else start_s * 1000 + WINDOW_MS
                if ledger.stream_time_before_ms(late.id) < end_ms + grace_ms:
                    yield GuaranteeViolation("late for an open window", f"{late.id} in {table}")
    for first, second in combinations(_closed(ledger, table) if is_session else (), 2):
        if first[0] == second[0] and first[1] <= second[2] and second[1] <= first[2]:
            ids = [tag.partition(":")[2] for tag in second[3]]
            if max(map(ledger.stream_time_before_ms, ids)) < first[2] + grace_ms:
                yield GuaranteeViolation("open sessions were not merged", f"{first} and {second}")


def check_lateness(ledger: Ledger, table: str) -> Iterator[GuaranteeViolation]:
    """Check that each late record follows a record of its partition that is ``grace`` newer."""
    if ledger.plan.idle_after_s:  # the wall clock has advanced the watermark too
        return
    for late in ledger.deliveries(f"late-{table}"):
        lag_ms = ledger.stream_time_before_ms(late.id) - ledger.records[late.id].time_ms
        if lag_ms < ledger.plan.grace_s * 1000:
            yield GuaranteeViolation("late record within the grace period", f"{late.id} in {table}")


def _check_windows(
    ledger: Ledger, step: Step, table: str, writes: Writes, on_time: Writes
) -> Iterator[GuaranteeViolation]:
    if step in FIXED_WINDOWS:
        closed = _closed(ledger, table)
        found = [(key, start_ms, tag) for key, start_ms, _, tags in closed for tag in tags]
        yield from compare(step, found, _window_members(ledger, step, table, writes))
        windows = [each[:2] for each in closed]
        yield from compare(f"{step}: results", windows, set(windows))
    elif step in SESSIONS:
        yield from _check_sessions(ledger, step, table, on_time)
    elif step is Step.SLIDING:
        yield from _check_sliding(ledger, on_time)
    elif step is Step.SESSION_AGGREGATE:
        yield from _check_session_aggregate(ledger, table, on_time)
    else:
        yield from _check_aggregate(ledger, step, table, writes)


def _closed(ledger: Ledger, table: str) -> list[tuple[str, int, int, list[str]]]:
    """Return key, start and end in milliseconds, and value of each result of a table."""
    return [
        (each.key, round(start_s * 1000), round(end_s * 1000), tags)
        for each in ledger.outputs["closed"]
        for name, (start_s, end_s), tags in [each.fields]
        if name == table
    ]


def _window_members(
    ledger: Ledger, step: Step, table: str, writes: Writes
) -> list[tuple[str, int, str]]:
    """Return key, window start and tag for each window of each record, unless it was late."""
    missed = {
        (ids_in(record.value), round(start_s * 1000))
        for record in ledger.topic(f"late-{table}")
        for start_s, _ in json.loads(dict(record.headers)["onceflow-late-windows"])
    }
    hop_ms = HOP_S * 1000 if step in (Step.HOPPING, Step.HOPPING_AGGREGATE) else WINDOW_MS
    return [
        (each.key, start_ms, tag)
        for tag, each in writes.items()
        for start_ms in range(each.time_ms // hop_ms * hop_ms, each.time_ms - WINDOW_MS, -hop_ms)
        if (each.id, start_ms) not in missed
    ]


def _check_expiring(
    ledger: Ledger, table: str, writes: Writes, store: dict[Any, Any]
) -> Iterator[GuaranteeViolation]:
    windows = [(key, start_ms, tags) for key, start_ms, _, tags in _closed(ledger, table)]
    windows += [(key, round(start_s * 1000), tags) for (key, (start_s, _)), tags in store.items()]
    found = [(key, start_ms, tag) for key, start_ms, tags in windows for tag in tags]
    yield from compare("expiring", found, _window_members(ledger, Step.EXPIRING, table, writes))


def _check_downstream(
    ledger: Ledger, table: str, store: dict[Any, Any]
) -> Iterator[GuaranteeViolation]:
    """Check that no result was late for the second table, whose last window may still be open."""
    totals = [*(tags for *_, tags in _closed(ledger, f"{table}_total")), *store.values()]
    results = [tag for *_, tags in _closed(ledger, table) for tag in tags]
    yield from compare("downstream window", [tag for tags in totals for tag in tags], results)


def _check_sessions(
    ledger: Ledger, step: Step, table: str, on_time: Writes
) -> Iterator[GuaranteeViolation]:
    closed = _closed(ledger, table)
    found = [(key, tag) for key, _, _, tags in closed for tag in tags]
    expected = [(each.key, tag) for tag, each in on_time.items()]
    yield from compare(step, found, expected)
    for key, start_ms, end_ms, tags in closed:
        times_ms = sorted(on_time[tag].time_ms for tag in tags if tag in on_time)
        if len(times_ms) == len(tags) and not _is_session(times_ms, start_ms, end_ms):
            yield GuaranteeViolation(
                f"{step}: wrong bounds", f"{key} {start_ms}..{end_ms} has {times_ms}"
            )
    if step is Step.CHAINED:
        # Each session reaches the second table twice: directly, and through a timer.
        rollups = _closed(ledger, f"{table}_rollup")
        found = [(key, tag) for key, _, _, tags in rollups for tag in tags]
        yield from compare("chained windows", found, expected * 2)


def _is_session(times_ms: list[int], start_ms: int, end_ms: int) -> bool:
    has_gap = any(later - earlier > GAP_MS for earlier, later in pairwise(times_ms))
    return not has_gap and times_ms[:1] == [start_ms] and times_ms[-1] + GAP_MS == end_ms


def _check_sliding(ledger: Ledger, on_time: Writes) -> Iterator[GuaranteeViolation]:
    """Check that each record saw the records before it in its window, in the order of time."""
    seen: list[tuple[str, Delivery]] = []
    for tag, found in (each.fields for each in ledger.outputs[Step.SLIDING]):
        if (own := on_time.get(tag)) is None:
            continue
        seen.append((tag, own))
        window = [
            other
            for other, each in sorted(seen, key=lambda entry: entry[1].time_ms)
            if each.key == own.key and own.time_ms - WINDOW_MS <= each.time_ms <= own.time_ms
        ]
        if found.split() != window:
            yield GuaranteeViolation(
                "sliding: wrong value", f"{tag} saw {found!r}, expected {window}"
            )


def _aggregate_results(ledger: Ledger, topic: str) -> list[tuple[str, Any]]:
    results = [
        (each.key.decode(), json.loads(each.value or "null")) for each in ledger.topic(topic)
    ]
    return [(key, value) for key, value in results if not key.startswith(SENTINEL)]


def check_aggregate_changes(ledger: Ledger, processed: Processed) -> Iterator[GuaranteeViolation]:
    """Check after a commit that the last change of each window has all processed records."""
    for step in AGGREGATES:
        for table, writes in table_writes(processed, step).items():
            last = dict(_aggregate_results(ledger, f"changes-{table}"))
            found = [(window, each["n"], each["sum"]) for window, each in last.items() if each]
            if step is Step.SESSION_AGGREGATE:
                late = {each.id for each in ledger.deliveries(f"late-{table}")}
                expected = [sum(weight(e.id) for e in writes.values() if e.id not in late)]
                found = [sum(total for *_, total in found)]
            else:
                expected = _sum_windows(ledger, step, table, writes)
            yield from compare(f"{step}: changes", found, expected)


def _sum_windows(
    ledger: Ledger, step: Step, table: str, writes: Writes
) -> list[tuple[str, int, int]]:
    counts, sums = Counter[str](), Counter[str]()
    for key, start_ms, tag in _window_members(ledger, step, table, writes):
        counts[f"{key}@{start_ms}"] += 1
        sums[f"{key}@{start_ms}"] += weight(writes[tag].id)
    return [(window, counts[window], sums[window]) for window in counts]


def _check_aggregate(
    ledger: Ledger, step: Step, table: str, writes: Writes
) -> Iterator[GuaranteeViolation]:
    final = _aggregate_results(ledger, f"final-{table}")
    found = [(window, value["n"], value["sum"]) for window, value in final]
    yield from compare(f"{step}: final results", found, _sum_windows(ledger, step, table, writes))


def _check_session_aggregate(
    ledger: Ledger, table: str, on_time: Writes
) -> Iterator[GuaranteeViolation]:
    final = _aggregate_results(ledger, f"final-{table}")
    counted = []
    for window, value in final:
        key, start, end = re.split("[@-]", window)
        start_ms, end_ms = int(start), int(end)
        # A closed session can lie within a later one, and has then taken its records.
        members = [
            each
            for each in on_time.values()
            if each.key == key and start_ms <= each.time_ms <= end_ms - GAP_MS
            if each not in counted
        ]
        counted += members
        expected = {"end": end_ms, "n": len(members), "sum": sum(weight(e.id) for e in members)}
        times_ms = sorted(each.time_ms for each in members)
        if value != expected or not _is_session(times_ms, start_ms, end_ms):
            yield GuaranteeViolation(
                "session_aggregate: wrong result", f"{window}: {value} for {members}"
            )
    yield from compare("session_aggregate", counted, on_time.values())
    changes = dict(_aggregate_results(ledger, f"changes-{table}"))
    last = [(f"{key}-{value['end']}", value["sum"]) for key, value in changes.items() if value]
    expected_changes = [(window, value["sum"]) for window, value in final]
    yield from compare("session_aggregate: last changes", last, expected_changes)


def _check_timers(
    ledger: Ledger, agent: Agent, deliveries: list[Delivery]
) -> Iterator[GuaranteeViolation]:
    plan = ledger.plan
    if Step.TIMER in agent.steps:
        share = plan.callback_failure_share if plan.skips_failed_callbacks else 0
        tags = [tag_of(agent, each) for each in deliveries]
        fired = [each.fields[0] for each in ledger.outputs["fired"]]
        own = [tag for tag in fired if tag.startswith(f"{agent.name}:")]
        oversized = [tag for tag in tags if is_oversized_timer(oversized_timer_share(plan), tag)]
        failed = {*oversized, *(tag for tag in tags if is_failing_callback(tag, share))}
        yield from compare("timer", own, [tag for tag in tags if tag not in failed])
        letters = [tag for tag in ledger.dead_lettered_timers if tag.startswith(f"{agent.name}:")]
        yield from compare("dead letter of a timer", letters, oversized)
    for step in DEADLINES:
        if step in agent.steps:
            yield from _check_deadlines(ledger, agent, step, deliveries)


def _check_deadlines(
    ledger: Ledger, agent: Agent, step: Step, deliveries: list[Delivery]
) -> Iterator[GuaranteeViolation]:
    """Replay what an agent and its callback did: each timer fires once, as it was last set."""
    watermarks_ms = _watermarks_ms(ledger, agent, deliveries) if step is Step.DEADLINE else {}
    pending: dict[str, tuple[str, float]] = {}
    for each in ledger.outputs["deadline"]:
        table, action, tag, at_s = each.fields
        if table != agent.table(step):
            continue
        pending_tag, due_s = pending.pop(each.key, (None, float("inf")))
        # A timer that a callback sets for the past waits until the watermark advances again.
        is_from_callback = pending_tag is not None and pending_tag.endswith("again")
        is_overdue = watermarks_ms.get(tag, 0) > due_s * 1000 + 1 and not is_from_callback
        if action == "fired" and pending_tag != tag:
            yield GuaranteeViolation(f"{step}: fired twice, or after it was replaced", tag)
        elif action == "fired" and _clock_s(ledger, agent, step, each) < due_s - 0.002:
            yield GuaranteeViolation(f"{step}: fired early", tag)
        elif action == "set" and is_overdue:
            yield GuaranteeViolation(
                f"{step}: replaced although it was due", f"{pending_tag} by {tag}"
            )
        if at_s is not None:
            pending[each.key] = tag, at_s + ledger.plan.grace_s * (step is Step.DEADLINE)
    if pending:
        yield GuaranteeViolation(f"{step}: lost", str(pending))


def _clock_s(ledger: Ledger, agent: Agent, step: Step, output: Output) -> float:
    """Return an upper bound of the clock by which a timer has fired."""
    if step is Step.WALL_DEADLINE:
        return output.wall_s + SKEW_S * bool(ledger.plan.all_faults)
    if ledger.plan.idle_after_s or agent.source not in DIRECT_SOURCES:
        return float("inf")
    partition = Partition(agent.source, partition_of(ledger.plan, output.key))
    return output.stream_times_ms.get(partition, 0) / 1000


def _watermarks_ms(ledger: Ledger, agent: Agent, deliveries: list[Delivery]) -> dict[str, int]:
    """Return per tag a lower bound of the watermark before the record, where one is promised."""
    # Another agent may hold the watermark back if it is slow, fails, or reads another topic.
    is_kept_up_with = all(
        (each.source, each.steps, each.style, each.failures, each.concurrency)
        == (agent.source, (Step.SEND,), Style.TAKE, (), 1)
        for each in ledger.plan.agents
        if each is not agent
    )
    if agent.source not in DIRECT_SOURCES or not is_kept_up_with:
        return {}
    watermarks_ms, latest_ms = {}, Counter[int]()
    for each in deliveries:
        number = each.position.partition
        watermarks_ms[tag_of(agent, each)] = max(latest_ms[number], each.time_ms - 1)
        latest_ms[number] = max(latest_ms[number], each.time_ms)
    return watermarks_ms
