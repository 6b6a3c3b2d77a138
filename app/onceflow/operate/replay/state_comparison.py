"""Compares the table entries that a replay computed with the entries stored originally."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain
from typing import Any, NamedTuple, cast

from onceflow.decisions.rescale_plan import KeyPartitioningChecker
from onceflow.engine.event_time.ttl_cutoff import compute_ttl_cutoff_ms, get_ttl_ms
from onceflow.engine.runtime.runtime import EngineRuntime, get_runtime
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.stores.window_expiry import ExpiryTimeSource
from onceflow.engine.tables.row_decoders import (
    RowDecoder,
    WindowBounds,
    create_row_decoder,
    hide_expired_entries,
)
from onceflow.engine.tables.timers import Timers
from onceflow.engine.watermarks.window_timing_settings import get_window_timing
from onceflow.ids import Partition, TaskId
from onceflow.kafka.changelog_reader import LOG_START, read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.partitioner import partitions_for
from onceflow.operate.replay.runner import ReplayRunner
from onceflow.operate.state.changelog_entries import fold_changelog_to_rows
from onceflow.operate.state.comparable_entries import (
    decode_entry_value,
    extract_comparable_entries,
    is_entry_window_expired,
    is_internal_row,
)
from onceflow.serialization.stored_value import count_state_hints, is_row_expired
from onceflow.state.restore import StoreKeyLayout

RowsByKey = Mapping[bytes, bytes | None]
"""Maps the key of each state store entry to its serialized value, or to None if deleted."""


class ChangedEntry(NamedTuple):
    """A changed table entry in JSON-compatible form. ``value`` is None if it was deleted."""

    table: str
    partition: int
    key: Any
    window: WindowBounds | None
    value: Any


class EntryDifference(NamedTuple):
    """A table entry whose replayed value differs from the stored one."""

    table: str
    partition: int
    key: Any
    window: WindowBounds | None
    stored: Any
    replayed: Any

    def to_document(self) -> dict[str, Any]:
        """Return the difference as a JSON-compatible dict."""
        return self._asdict() | {"window": self.window and self.window._asdict()}


def decode_changed_entries(
    app: Any, changed: Mapping[Partition, RowsByKey]
) -> Iterator[ChangedEntry]:
    """Yield the changed entries of an application's tables, without internal bookkeeping rows."""
    tables = {
        str(each.changelog_topic_name): each
        for each in get_runtime(app).state_registry.list_state_sources()
    }
    for partition, rows in sorted(changed.items()):
        table = tables[partition.topic]
        decoder = create_row_decoder(table)
        for store_key in sorted(rows):
            if is_internal_row(decoder, store_key):
                continue
            for key, window, value in _decode_row(decoder, store_key, rows[store_key]):
                yield ChangedEntry(table.name, partition.number, key, window, value)


def _decode_row(
    decoder: RowDecoder, store_key: bytes, row: bytes | None
) -> Iterable[tuple[Any, Any, Any]]:
    at = decoder.split_key(store_key)
    if row is None:
        return [(decoder.format_key(at.inner), at.window, None)]
    return [
        (decoder.format_key(at.inner), window, value)
        for window, value in decoder.decode_values(at, row)
    ]


class TableComparisonResult(NamedTuple):
    """The result of comparing the replayed tables with the stored tables.

    A difference may be harmless in two cases:

    - A window or timer callback was due. The replay runs it immediately, but the workers may
      not have run it yet.
    - A table has a wall-clock TTL. The replay knows only the wall-clock time of each commit, so
      entries may expire at different times than in the original run.

    Attributes:
        unfinished: the names of the tables that either case may have affected.
    """

    differences: list[EntryDifference]
    unfinished: set[str]


def compare_replayed_tables(
    app: Any, replay: ReplayRunner, ends: Mapping[Partition, int], until_ms: int
) -> TableComparisonResult:
    """Return the table entries whose replayed value differs from the stored value.

    Entries that are due to close, fire or expire are skipped. This call does blocking I/O.

    Args:
        app: the application. It must still be running in ``replay``.
        replay: a replay that has processed all records.
        ends: the changelog offsets at the end of the replay.
        until_ms: the time at which the replay ends.
    """
    runtime, result = get_runtime(app), TableComparisonResult([], set())
    tables = {
        str(each.changelog_topic_name): each for each in runtime.state_registry.list_state_sources()
    }
    for partition, start in sorted(replay.start.tables.items()):
        table, number = tables[partition.topic], partition.number
        decoder, closed_ms = (
            create_row_decoder(table),
            _compute_entry_expiry_cutoff_ms(runtime, table, number, until_ms),
        )
        replayed = replay.log.changed.get(partition, {})
        span = start, ends[partition]
        rows = _find_unequal_rows(runtime.clients.config, partition, table.layout, span, replayed)
        cutoff_ms = compute_ttl_cutoff_ms(runtime.tasks.watermarks, table, number)
        decoder, expired = hide_expired_entries(decoder, cutoff_ms), _find_expired(rows, cutoff_ms)
        if get_ttl_ms(table) is not None and not table.follows_clock:
            written = runtime.graph.find_tables_used_by_callback(table)
            result.unfinished.update(each.name for each in (table, *written))
        stored, recomputed = (extract_comparable_entries(decoder, each.items()) for each in rows)
        keys = [*stored, *(key for key in recomputed if key not in stored)]
        # A replay handles due entries immediately, but a worker may postpone them to later commits.
        due = {key for key in keys if is_entry_window_expired(decoder, key, closed_ms)}
        is_overdue = bool(expired or due - (stored.keys() & recomputed.keys()))
        if is_overdue and isinstance(table, StoredTable):
            result.unfinished.update(
                each.name for each in runtime.graph.find_tables_used_by_callback(table)
            )
        # The callback of a timer may set the next timer of its key.
        fired = {key.inner for key in due} if isinstance(table, Timers) else set[bytes]()
        if expired and table.closes_windows():  # on_expire may write the entry again.
            fired = expired
        for key in keys:
            values = stored.get(key), recomputed.get(key)
            is_same = key in stored and key in recomputed and _is_same_value(decoder, *values)
            if not (is_same or key in due or key.inner in fired):
                formatted = [decode_entry_value(decoder, each) for each in values]
                result.differences.append(
                    EntryDifference(
                        table.name, number, decoder.format_key(key.inner), key.window, *formatted
                    )
                )
    return result


def _find_expired(versions: Iterable[RowsByKey], cutoff_ms: int | None) -> set[bytes]:
    """Return the table keys whose entries were last written at or before ``cutoff_ms``.

    The TTL of these entries has passed. ``versions`` holds two mappings: the stored entries and
    the replayed entries. A key is returned if its entry has expired in either mapping.
    """
    return {
        key
        for rows in versions
        for key, row in rows.items()
        if row is not None and is_row_expired(row, 0, cutoff_ms)
    }


def _find_unequal_rows(
    config: ClientConfig,
    partition: Partition,
    layout: StoreKeyLayout,
    span: tuple[int, int],
    replayed: RowsByKey,
) -> tuple[RowsByKey, RowsByKey]:
    """Find the table entries that differ between the original run and the replay.

    ``span`` is the range of changelog offsets that the replay covers. The values in that range
    are compared with ``replayed``, byte for byte.

    Return two mappings for the keys that differ: (values in the changelog, replayed values).
    """
    stored = _read_changelog_range(config, partition, layout, span)
    unequal = {
        k for k in stored.keys() | replayed.keys() if stored.get(k, ...) != replayed.get(k, ...)
    }
    if one_sided := unequal - (stored.keys() & replayed.keys()):
        # Only one side has written these rows; the other side still has their initial values.
        before = _read_changelog_range(config, partition, layout, (LOG_START, span[0]), one_sided)
        stored, replayed = {**before, **stored}, {**before, **replayed}
    found = sorted(k for k in unequal if stored.get(k) != replayed.get(k))
    return _select_rows_by_keys(stored, found), _select_rows_by_keys(replayed, found)


def _compute_entry_expiry_cutoff_ms(
    runtime: EngineRuntime, table: Any, number: int, until_ms: int
) -> int | None:
    """Return the expiry cutoff of a table partition at the end of the replay.

    Up to the cutoff time, windows have closed and timers have fired. Return None if the
    partition has no cutoff, for example because it has no watermark.

    ``number`` is the partition number, and ``until_ms`` is the time at which the replay ends.
    """
    task = runtime.tasks.open.get(TaskId(table.partition_count, number))
    time_source = table.kind.time_source if isinstance(table, StoredTable) else None
    current_ms: int | None = None
    if time_source is ExpiryTimeSource.WALL:
        current_ms = until_ms
    elif time_source is ExpiryTimeSource.PARTITION and number in table.parts:
        current_ms = table.parts[number].newest_ms
    elif table.follows_clock and task is not None:
        watermarks, stored = runtime.tasks.watermarks, cast("StoredTable", table)
        input_ms = task.watermarks.table_watermark_ms(watermarks.feeding_topics(stored, task))
        current_ms = watermarks.stages.get_hold(stored).apply(input_ms)
    if current_ms is None or isinstance(table, Timers):
        return current_ms
    lookback_ms: int = 0 if time_source is None else table.kind.window_type.lookback_ms
    return current_ms - lookback_ms - get_window_timing(cast("StoredTable", table)).lag_ms


def _is_same_value(decoder: RowDecoder, stored: Any, replayed: Any) -> bool:
    """Return whether a stored table value equals the value that the replay computed.

    An encoded value can include hints about its Python types, but old releases stored no
    hints. So if ``stored`` has fewer hints than ``replayed``, the decoded values are compared
    instead of the bytes.
    """
    if stored == replayed or not (isinstance(stored, bytes) and isinstance(replayed, bytes)):
        return stored == replayed
    # Old onceflow releases stored no hints about a value's Python types.
    lacks_hints = count_state_hints(stored) < count_state_hints(replayed)
    return lacks_hints and decode_entry_value(decoder, stored) == decode_entry_value(
        decoder, replayed
    )


def find_duplicates_in_wrong_partition(app: Any, replay: ReplayRunner) -> Iterator[EntryDifference]:
    """Yield stray copies of table entries: copies that are stored in the wrong partition.

    An audit compares the stored tables with the tables that a replay produces. A stray copy
    is the same in both, so the comparison misses it. This function takes each key that the
    replay changed, and looks for that key in the table's other partitions.

    This call does blocking I/O.
    """
    runtime = get_runtime(app)
    for table in runtime.state_registry.list_state_sources():
        decoder, count, topic = (
            create_row_decoder(table),
            table.partition_count,
            table.changelog_topic_name,
        )
        placement, written = KeyPartitioningChecker([table.name], count), dict[int, list[bytes]]()
        for number in range(count):
            changed = replay.log.changed.get(Partition(str(topic), number), {})
            rows = written[number] = [
                key
                for key, row in changed.items()
                if row is not None and not is_internal_row(decoder, key)
            ]
            keys = [decoder.record_key(decoder.split_key(key).inner) for key in rows]
            placement.check_key_partitions(table.name, number, keys, partitions_for(keys, count))
        # Check only tables in which every changed entry is in the partition that its key hashes to.
        if not (placement.forms and placement.has_checked_enough_keys):
            continue
        stores = {
            number: task.store
            for number in range(count)
            if (task := runtime.tasks.open.get(TaskId(count, number))) and task.store
        }
        for number, store in stores.items():
            found: dict[bytes, bytes | None] = {}
            for keys in (rows for other, rows in written.items() if other != number):
                found |= zip(keys, store.get_many(table.name, keys), strict=True)
            found = {key: row for key, row in found.items() if row is not None}
            for at in decode_changed_entries(app, {Partition(str(topic), number): found}):
                yield EntryDifference(*at, None)


def _select_rows_by_keys(rows: RowsByKey, keys: Collection[bytes]) -> dict[bytes, bytes | None]:
    return {key: rows.get(key) for key in keys}


def _read_changelog_range(
    config: ClientConfig,
    partition: Partition,
    layout: StoreKeyLayout,
    span: tuple[int, int],
    wanted: Collection[bytes] | None = None,
) -> dict[bytes, bytes | None]:
    """Return the last value of each key in the offset range ``span`` of a changelog.

    If ``wanted`` is given, return only those keys.
    """
    start, end = span
    rows: dict[bytes, bytes | None] = {}
    if start == end:
        return rows
    read = read_to_end(config, partition, start, until=end)
    for run in chain.from_iterable(runs for runs, _ in read):
        changed = fold_changelog_to_rows(layout, run.keys, run.values)
        rows |= (
            changed if wanted is None else _select_rows_by_keys(changed, changed.keys() & {*wanted})
        )
    return rows
