"""Finds what a rescale could not keep its promises for, before anything grows.

While new partitions wait, workers go on with the old ones. Some tables then act without the records
that wait. Records that wait for a partner in an outer join cannot move, as their timers are named
after the offsets of their partition. And keys that their producer places in another way than
`kafka.partitioner` would leave their state.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from math import inf
from typing import Any

from onceflow.decisions.rescale import ANEW, Grown
from onceflow.engine.runtime.runtime import Runtime
from onceflow.engine.stores.expiry import Clock
from onceflow.engine.stores.key_warnings import belongs_elsewhere
from onceflow.engine.stores.stored_table import StoredTable
from onceflow.engine.tables.join_table import JoinTable
from onceflow.ids import Partition
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.partitioner import partition_for
from onceflow.kafka.records import Run
from onceflow.operate.state.changelog_rows import TableRows, pieces


def passes_on_alone(runtime: Runtime, source: Any) -> bool:
    """Return whether a table has the timers of records without a partner, of an outer join."""
    joins = [each for each in runtime.state_registry.tables() if isinstance(each, JoinTable)]
    return any(each.alone is source for each in joins)


def needs_stop(runtime: Runtime, source: Any, settle_s: float) -> str:
    """Return why no record may wait while others are processed; empty if they may."""
    if passes_on_alone(runtime, source):
        return "would still hold unmatched records of an outer join when the state is moved"
    if not isinstance(source, StoredTable):
        expires_ms = source.spec.expires_ms
        expires_s = 0 if expires_ms is None else expires_ms / 1000
    elif source.followed:
        return (
            "is materialized from a topic, and would lack the updates that wait in the new "
            "partitions"
        )
    elif source.kind.clock is Clock.WALL:
        return (
            "has wall-clock timers, which could fire while the records that cancel them wait in "
            "the new partitions"
        )
    else:
        expires_s = source.expires
    return (
        "has windows that would expire while their records wait in the new partitions"
        if 0 < expires_s < settle_s
        else ""
    )


def cannot_move(runtime: Runtime, source: Any, rows: TableRows, before: int) -> str:
    """Return why the rows of a table cannot move; empty if they can. Blocks."""
    joined = {
        table.name
        for join in runtime.state_registry.table_joins
        for table in (join.left, join.right)
    }
    if source.name in joined:
        return (
            "is part of a table-table or foreign-key join, whose state cannot be moved. Instead, "
            f"{ANEW}"
        )
    if passes_on_alone(runtime, source) and _has_rows(runtime.clients.config, rows, before):
        return (
            "holds unmatched records of an outer join, which cannot be moved: stop the producers, "
            "let the workers run until within= and grace= have passed for all of these records, "
            f"and pass --producers-stopped. Alternatively, {ANEW}"
        )
    return ""


def _has_rows(config: ClientConfig, rows: TableRows, before: int) -> bool:
    live: set[tuple[int, bytes]] = set()
    for number in range(before):
        for piece in pieces(config, Partition(rows.topic, number)):
            for key, value in rows.latest(piece.runs)[1].items():
                (live.discard if value is None else live.add)((number, key))
    return bool(live)


def misplaced_key(
    config: ClientConfig,
    topics: Mapping[str, Grown],
    starts: Mapping[Partition, int],
    present: Mapping[str, int],
) -> str:
    """Return a record that lies where neither its key nor fewer partitions put it; "" if none.

    Blocks. ``starts`` says from where on to look, ``present`` how many partitions topics have:
    others may have added some.
    """
    for partition, start in starts.items():
        at = topics[partition.topic]
        for run in _runs(config, partition, start):
            for index, chosen in belongs_elsewhere(run, at.before):
                if chosen % at.first != run.number % at.first and (
                    partition_for(run.keys[index], present[run.topic]) != run.number
                ):
                    return _shown(run, index)
    return ""


def unread_stray(
    config: ClientConfig, starts: Mapping[Partition, int], count: int, before_ms: float = inf
) -> str:
    """Return an unread record that lies where its key will not belong; "" if there is none.

    Blocks. ``starts`` has the first unread offset of each partition. Those that were sent at
    ``before_ms`` or later do not count.
    """
    for partition, start in starts.items():
        for run in _runs(config, partition, start):
            for index, _ in belongs_elsewhere(run, count):
                if run.kafka_timestamps[index] < before_ms:
                    return _shown(run, index)
    return ""


def _runs(config: ClientConfig, partition: Partition, start: int) -> Iterator[Run]:
    return (run for piece in pieces(config, partition, start) for run in piece.runs)


def _shown(run: Run, index: int) -> str:
    key = (run.keys[index] or b"").decode(errors="backslashreplace")
    return f"{key} at {run.topic}[{run.number}] offset {run.offsets[index]}"
