"""Detects the cases in which increasing the partition count would give wrong results.

The checks run before any partition is added. There are three cases:

- A table cannot tolerate delayed records. Until all producers know the new partition
  count, workers process only the old partitions, and records in the new partitions
  wait. A table could, for example, expire a window before its waiting records arrive.
- State cannot be moved to another partition. This applies to table-table joins,
  foreign-key joins, and the unmatched records of an outer join. Each unmatched record
  has a timer whose name contains an offset in the old partition.
- A producer partitions keys differently from `kafka.partitioner`. A rescale would then
  put a key's records and the key's state in different partitions.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from math import inf
from typing import Any, cast

from onceflow.decisions.rescale_plan import REPARTITION_ADVICE, RescaledTopic
from onceflow.engine.calls.earlier_offsets import is_earlier_offset
from onceflow.engine.intake.misrouted_records import route_shuffled_record
from onceflow.engine.runtime.runtime import EngineRuntime
from onceflow.engine.stores.partition_check import iter_misplaced_records
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.stores.window_expiry import ExpiryTimeSource
from onceflow.engine.tables.stream_join_table import StreamJoinBufferTable
from onceflow.ids import Partition
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.partitioner import find_count_of_placement, partition_for
from onceflow.kafka.records import RecordRun
from onceflow.operate.state.changelog_rows import ChangelogRowAccessor, read_log_chunks
from onceflow.operate.state.scratch_store import ScratchStore
from onceflow.schemas.registered_schema import strip_schema_prefix


def is_outer_join_timer_table(runtime: EngineRuntime, source: Any) -> bool:
    """Return whether a table holds the timers of an outer join's unmatched records."""
    joins = [
        each
        for each in runtime.state_registry.list_tables()
        if isinstance(each, StreamJoinBufferTable)
    ]
    return any(each.unmatched_timers is source for each in joins)


def explain_why_producers_must_stop(runtime: EngineRuntime, source: Any, settle_s: float) -> str:
    """Return why producers must stop while the table ``source`` is rescaled, or "".

    After partitions are added, producers may take ``settle_s`` seconds to learn the new
    partition count. The table's entries are moved only after that time. Until then, records
    in the new partitions wait unprocessed. For some tables, this delay gives wrong results.

    The caller puts the table's name in front of the result. An example result is "has
    windows that would expire while their records wait in the new partitions".
    """
    if is_outer_join_timer_table(runtime, source):
        return "would still hold unmatched records of an outer join when the state is moved"
    if not isinstance(source, StoredTable):
        expires_ms = source.spec.expires_ms
        expires_s = 0 if expires_ms is None else expires_ms / 1000
    elif source.materialized_topics:
        return (
            "is materialized from a topic, and would lack the updates that wait in the new "
            "partitions"
        )
    elif source.kind.time_source is ExpiryTimeSource.WALL and source.kind.ttl_ms is not None:
        return (
            "has a wall-clock TTL, so entries could expire while the records that read or renew "
            "them wait in the new partitions"
        )
    elif source.kind.time_source is ExpiryTimeSource.WALL:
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


def list_overtaken_tables(runtime: EngineRuntime, growing: Collection[str]) -> list[str]:
    """Return the tables whose changes would come too late for the records that a split lets pass.

    Between the two runs, event time does not advance, so due callbacks wait. And the readers of a
    global table do not see the writes of the records that wait in the new partitions.
    """
    tables = [
        each
        for each in runtime.state_registry.list_tables()
        if each.is_global and each.changelog_topic_name in growing and not each.materialized_topics
    ]
    return sorted({each.name for each in (*tables, *runtime.punctuator.order_sensitive_tables)})


def explain_immovable_table(
    runtime: EngineRuntime, source: Any, rows: ChangelogRowAccessor, old_count: int
) -> str:
    """Return why a rescale cannot move this table's rows to new partitions.

    Return "" if the rows can be moved. This call does blocking I/O.
    """
    joined = {
        table.name
        for join in runtime.state_registry.table_joins
        for table in (join.left, join.right)
    }
    if source.name in joined:
        return (
            "is part of a table-table or foreign-key join, whose state cannot be moved. Instead, "
            f"{REPARTITION_ADVICE}"
        )
    # The earlier offsets of a restore can stay for good, so waiting for them would never end.
    if marks_pending_records(runtime, source) and _has_live_rows(
        runtime.clients.config,
        rows,
        old_count,
        lambda key: not is_earlier_offset(rows.shape.format_key(key)),
    ):
        return (
            "marks pending records, which cannot be moved: let the workers finish them first "
            "('onceflow docs key-order#finish-pending-records')"
        )
    if is_outer_join_timer_table(runtime, source) and _has_live_rows(
        runtime.clients.config, rows, old_count
    ):
        return (
            "holds unmatched records of an outer join, which cannot be moved: stop the producers, "
            "let the workers run until within= and grace= have passed for all of these records, "
            f"and pass --producers-stopped. Alternatively, {REPARTITION_ADVICE}"
        )
    return ""


def marks_pending_records(runtime: EngineRuntime, source: Any) -> bool:
    """Return whether ``source`` is the table of finished records of an agent in key order."""
    agents = cast("Any", runtime.app).agents.values()
    return any(each.key_order and each.key_order.finished is source for each in agents)


def _has_live_rows(
    config: ClientConfig,
    rows: ChangelogRowAccessor,
    old_count: int,
    is_counted: Callable[[bytes], bool] = lambda _: True,
) -> bool:
    with ScratchStore() as scratch:
        for number in range(old_count):
            live = rows.load_partition(config, number, scratch, keys_only=True)
            live.delete([*rows.get_metadata_keys()])
            if any(is_counted(key) for batch in live.iter_batches() for key in batch.keys):
                return True
    return False


def find_misplaced_record(
    config: ClientConfig,
    topics: Mapping[str, RescaledTopic],
    starts: Mapping[Partition, int],
    present: Mapping[str, int],
) -> str:
    """Describe a record that is in the wrong partition for its key, or return "" if none is.

    A key's partition depends on the topic's partition count, which may have changed over
    time. A record is correctly placed if its key hashes to its partition under the current
    count or under an earlier count. This call does blocking I/O.

    Args:
        config: The Kafka client configuration.
        topics: The topics to rescale, by name.
        starts: The partitions to search, each with the offset to start at.
        present: Each topic's current partition count in Kafka. Another tool may have raised it.
    """
    for partition, start in starts.items():
        at = topics[partition.topic]
        for run in _read_partition_records(config, partition, start):
            for index in _iter_unexplained_records(run, at, present[run.topic]):
                return _describe_record(run, index)
    return ""


def _iter_unexplained_records(run: RecordRun, at: RescaledTopic, present: int) -> Iterator[int]:
    if at.is_shuffled:
        at = replace(at, count=present)
        for index, key in enumerate(run.keys):
            if key is not None and not route_shuffled_record(key, run.number, at)[1]:
                yield index
        return
    for index, chosen in iter_misplaced_records(run, at.before):
        is_split = chosen % at.first == run.number % at.first
        if not is_split and partition_for(run.keys[index], present) != run.number:
            yield index


def identify_key_hashing(
    config: ClientConfig, at: RescaledTopic, starts: Mapping[Partition, int], *, has_schema: bool
) -> RescaledTopic:
    """Return ``at`` with whether producers hash schema ids, if its records show that.

    Other keys can begin like a schema id too, such as Java's ``Long``. This call does blocking I/O.
    """
    fits_whole = fits_bare = True
    for partition, start in starts.items():
        for run in _read_partition_records(config, partition, start):
            for key in filter(None, run.keys):
                if (bare := strip_schema_prefix(key)) != key:
                    fits_whole &= bool(find_count_of_placement(key, run.number, at.counts))
                    fits_bare &= bool(find_count_of_placement(bare, run.number, at.counts))
    if fits_whole != fits_bare:
        return replace(at, omits_schema_id=fits_bare, is_hashing_known=True)
    return replace(at, is_hashing_known=True) if fits_whole and not has_schema else at


def has_record_of_other_count(
    config: ClientConfig, starts: Mapping[Partition, int], before: int, count: int
) -> bool:
    """Return whether a record was placed for a partition count between ``before`` and ``count``."""
    return any(
        find_count_of_placement(run.keys[index], run.number, range(before, count)) > before
        for partition, start in starts.items()
        for run in _read_partition_records(config, partition, start)
        for index in dict(iter_misplaced_records(run, count)).keys()
        & dict(iter_misplaced_records(run, before))
    )


def find_unread_record_with_moving_key(
    config: ClientConfig, starts: Mapping[Partition, int], count: int, before_ms: float = inf
) -> str:
    """Look for an unread record whose key would move if there were ``count`` partitions.

    Return a description of the record, or "" if there is none. The search begins at the offsets in
    ``starts``, and considers only records older than ``before_ms``. This call does blocking I/O.
    """
    for partition, start in starts.items():
        for run in _read_partition_records(config, partition, start):
            for index, _ in iter_misplaced_records(run, count):
                if run.kafka_timestamps[index] < before_ms:
                    return _describe_record(run, index)
    return ""


def _read_partition_records(
    config: ClientConfig, partition: Partition, start: int
) -> Iterator[RecordRun]:
    return (run for chunk in read_log_chunks(config, partition, start) for run in chunk.runs)


def _describe_record(run: RecordRun, index: int) -> str:
    key = (run.keys[index] or b"").decode(errors="backslashreplace")
    return f"{key} at {run.topic}[{run.number}] offset {run.offsets[index]}"
