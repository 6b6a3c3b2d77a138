"""What must be true of joins once all input has been processed: they equal nested loops."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise, takewhile
from typing import Any

from onceflow.simulation.kafka import CommittedTransaction
from onceflow.simulation.simulation import GuaranteeViolation
from simulation.workers.inputs import partition_of
from simulation.workers.ledger import Delivery, Ledger, ids_in
from simulation.workers.library import SENTINEL
from simulation.workers.model import (
    JOIN_SOURCES,
    LOOKUPS,
    Agent,
    Plan,
    Record,
    Restart,
    Source,
    Step,
)
from simulation.workers.oracle import Processed, compare, tag_of
from simulation.workers.oracle_time import check_lateness
from simulation.workers.program import join_name
from simulation.workers.versions import app_id


def joined_records(ledger: Ledger, agent: Agent) -> list[Delivery]:
    """Return the results of the stream-stream join that an agent reads."""
    join = ledger.plan.stream_join
    first_ms, last_ms = (each * 1000 for each in join.within_s)
    late = {each.id for each in ledger.deliveries(f"late-{join_name(agent)}")}
    records = [each for each in ledger.plan.records if each.id not in late]
    lefts = [each for each in records if each.topic == "a"]
    rights = [each for each in records if each.topic == join.right]
    pairs = [
        (left, right)
        for left in lefts
        for right in rights
        if left is not right
        and left.key == right.key
        and first_ms <= right.time_ms - left.time_ms <= last_ms
    ]
    results = [Delivery(f"{a.id}+{b.id}", a.key, max(a.time_ms, b.time_ms)) for a, b in pairs]
    # An unmatched record has the first time that is after its own and after its join interval.
    if join.how in ("left", "outer"):
        alone = [each for each in lefts if all(each is not left for left, _ in pairs)]
        results += [Delivery(e.id, e.key, e.time_ms + max(last_ms, 0) + 1) for e in alone]
    if join.how in ("right", "outer"):
        alone = [each for each in rights if all(each is not right for _, right in pairs)]
        results += [Delivery(e.id, e.key, e.time_ms + max(-first_ms, 0) + 1) for e in alone]
    return results


def check_joins(ledger: Ledger, processed: Processed) -> Iterator[GuaranteeViolation]:
    """Check the stream-stream, stream-table and table-table joins of a program."""
    for agent, deliveries in processed.items():
        if agent.source in JOIN_SOURCES:
            late = [each.id for each in ledger.deliveries(f"late-{join_name(agent)}")]
            yield from compare("join: late records", late, set(late))
            yield from check_lateness(ledger, join_name(agent))
        if agent.source is Source.JOIN:
            found = [each[:3] for each in ledger.deliveries(ledger.source_topic(agent))]
            yield from compare("join", found, [each[:3] for each in joined_records(ledger, agent)])
        for step in LOOKUPS:
            if step in agent.steps:
                yield from _check_lookups(ledger, agent, step, deliveries)
    if ledger.plan.table_join:
        yield from _check_table_join(ledger)


def latest_records(plan: Plan, topic: str) -> dict[str, Record]:
    """Return the entries of a table that follows a topic."""
    last = {each.key: each for each in plan.records if each.topic == topic}
    return {key: record for key, record in last.items() if not record.is_tombstone}


def version_at(changes: list[Record], key: str, time_ms: float) -> str | None:
    """Return the id of the value that a key has at a time in a versioned table."""
    earlier = [each for each in changes if each.key == key and each.time_ms <= time_ms]
    return _id_of(max(reversed(earlier), key=lambda each: each.time_ms, default=None))


def _id_of(record: Record | None) -> str | None:
    return None if record is None or record.is_tombstone else record.id


def _check_lookups(
    ledger: Ledger, agent: Agent, step: Step, deliveries: list[Delivery]
) -> Iterator[GuaranteeViolation]:
    """Check that each lookup saw a prefix of the table's topic that includes what it waited for."""
    plan = ledger.plan
    results = dict(each.fields for each in ledger.outputs[step])
    for delivery in deliveries:
        found = results.get(tag_of(agent, delivery))
        if found == "expired" and plan.history_s < 1_000:
            continue
        number = partition_of(plan, delivery.key)
        changes = [
            each
            for each in plan.records
            if each.topic == "right" and partition_of(plan, each.key) == number
        ]
        awaited = _awaited_changes(changes, ledger.records[delivery.id])
        possible = {
            version_at(changes[:count], delivery.key, delivery.time_ms)
            if step is Step.VERSIONED_LOOKUP
            else _id_of({each.key: each for each in changes[:count]}.get(delivery.key))
            for count in range(awaited, len(changes) + 1)
        }
        if found not in possible:
            detail = f"{delivery.id} found {found}, expected one of {sorted(possible, key=str)}"
            yield GuaranteeViolation(f"{step}: wrong value", detail)


def _awaited_changes(changes: list[Record], record: Record) -> int:
    """Return how many changes were in the topic before a record, and are older than it."""
    earlier = takewhile(lambda e: e.at_s < record.at_s and e.time_ms < record.time_ms, changes)
    return len(list(earlier))


def check_table_join_commit(
    ledger: Ledger, transaction: CommittedTransaction
) -> Iterator[GuaranteeViolation]:
    """Check the results of a table-table join against the input below the committed offsets."""
    if (join := ledger.plan.table_join) is None:
        return
    read = [ledger.records[e.id] for topic in (join.left, "right") for e in ledger.consumed[topic]]
    so_far = replace(ledger.plan, records=tuple(read))
    expected, lefts = _join_tables(so_far), latest_records(so_far, join.left)
    for record in transaction.records:
        if record.topic != f"{app_id(ledger.active.number)}-tables-pairs":
            continue
        key, ids = json.loads(record.key), [*filter(None, ids_in(record.value).split("+"))]
        is_right = ids == [*filter(None, expected.get(key, ()))]
        if join.has_foreign_key and (left := lefts.get(key)):
            # The response may be older than the right table, but never than the left one.
            matches = [[left.id, e.id] for e in read if (e.topic, e.key) == ("right", left.group)]
            is_right = ids in (*matches, [left.id] * (join.how == "left"))
        if not (is_right or key.startswith(SENTINEL) or _may_be_from_load(so_far, key, ids)):
            yield GuaranteeViolation("table join: wrong update", f"{key}: {ids}, not {expected}")
        elif not key.startswith(SENTINEL) and _has_always_joined(ledger.plan):
            times_ms = _possible_times_ms(so_far, key, [ledger.records[each] for each in ids])
            if record.timestamp_ms not in times_ms:
                detail = f"{key}: {ids} at {record.timestamp_ms}, not at {sorted(times_ms)}"
                yield GuaranteeViolation("table join: wrong timestamp", detail)


def _may_be_from_load(so_far: Plan, key: str, ids: list[str]) -> bool:
    """Exception: a table that is added later passes through its earlier values while it loads."""
    join = so_far.table_join
    lefts = [each for each in so_far.records if (each.topic, each.key) == (join.left, key)]
    matched = {each.group for each in lefts} if join.has_foreign_key else {key}
    rights = [each for each in so_far.records if each.topic == "right" and each.key in matched]
    return so_far.restart is Restart.ADD_TABLES and {*ids} <= {e.id for e in lefts + rights}


def _has_always_joined(plan: Plan) -> bool:
    """Return whether no entry is older than the join, which would not know its time."""
    return plan.restart not in (Restart.ADD_JOIN, Restart.ADD_TABLES)


def _possible_times_ms(plan: Plan, key: str, sides: list[Record]) -> set[int]:
    """Return the later time of a pair's records. A deletion stands in for a missing side."""
    if len(sides) == 2:
        return {max(each.time_ms for each in sides)}
    join = plan.table_join
    lefts = [each for each in plan.records if (each.topic, each.key) == (join.left, key)]
    matched = {each.group for each in lefts} if join.has_foreign_key else {key}
    changes = lefts + [e for e in plan.records if e.topic == "right" and e.key in matched]
    deletions = [each for each in changes if each.is_tombstone]
    if sides:
        causes = [each for each in deletions if each.topic != sides[0].topic] + sides
    else:  # The other side of a tombstone is not known here.
        causes, sides = deletions + lefts * join.has_foreign_key, changes
    return {max(cause.time_ms, side.time_ms) for cause in causes for side in sides}


def _join_tables(plan: Plan) -> dict[str, list[str | None]]:
    join = plan.table_join
    lefts, rights = latest_records(plan, join.left), latest_records(plan, "right")
    expected = {}
    for key in lefts | rights:
        left = lefts.get(key)
        right = rights.get(left and left.group if join.has_foreign_key else key)
        is_kept = {"inner": left and right, "left": left, "right": right, "outer": True}[join.how]
        if is_kept:
            expected[key] = [_id_of(left), _id_of(right)]
    return expected


def _check_table_join(ledger: Ledger) -> Iterator[GuaranteeViolation]:
    join, expected = ledger.plan.table_join, _join_tables(ledger.plan)
    updates: defaultdict[str, list[Any]] = defaultdict(lambda: [None])
    for each in ledger.outputs["pair"]:
        if not each.key.startswith(SENTINEL):
            updates[each.key].append(each.fields[0])
    found = {key: pairs[-1] for key, pairs in updates.items() if pairs[-1]}
    if found != expected:
        yield GuaranteeViolation("table join: wrong result", f"{found}, expected {expected}")
    for key, pairs in updates.items():
        # A foreign-key join may repeat a pair, but never a tombstone.
        if any(a == b and not (a and join.has_foreign_key) for a, b in pairwise(pairs)):
            yield GuaranteeViolation("table join: update without a change", f"{key}: {pairs[1:]}")
