"""Compares the rows that a replay has made with those that the application had."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain
from typing import Any, NamedTuple

from onceflow.decisions.rescale import Placing
from onceflow.engine.event_time.close_delay import windows_of
from onceflow.engine.runtime.runtime import Runtime, runtime_of
from onceflow.engine.serde.typed_json import count_state_notes
from onceflow.engine.stores.expiry import Clock
from onceflow.engine.stores.stored_table import StoredTable
from onceflow.engine.tables.row_layouts import Shape, Window, shape_of
from onceflow.engine.tables.timers import Timers
from onceflow.ids import Partition, TaskId
from onceflow.kafka.changelog_reader import LOG_START, read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.partitioner import partitions_for
from onceflow.operate.replay.runner import Replay
from onceflow.operate.state.table_entries import entries_of, is_due, is_internal, shown_value
from onceflow.operate.state.table_reader import fold
from onceflow.state.restore import KeyLayout

Rows = Mapping[bytes, bytes | None]
"""Rows by their store keys; None is one that was deleted."""


class Row(NamedTuple):
    """A row of a table that was changed, as JSON can have it; None if it was deleted."""

    table: str
    partition: int
    key: Any
    window: Window | None
    value: Any


class Difference(NamedTuple):
    """A row that a replay makes otherwise than the application did."""

    table: str
    partition: int
    key: Any
    window: Window | None
    stored: Any
    replayed: Any

    def document(self) -> dict[str, Any]:
        """Return the difference as JSON can have it."""
        return self._asdict() | {"window": self.window and self.window._asdict()}


def rows_of(app: Any, changed: Mapping[Partition, Rows]) -> Iterator[Row]:
    """Yield changed rows of an application's tables, without what tables note for themselves."""
    tables = {
        str(each.changelog_topic_name): each for each in runtime_of(app).state_registry.sources()
    }
    for partition, rows in sorted(changed.items()):
        table = tables[partition.topic]
        shape = shape_of(table)
        for store_key in sorted(rows):
            if is_internal(shape, store_key):
                continue
            for key, window, value in _shown(shape, store_key, rows[store_key]):
                yield Row(table.name, partition.number, key, window, value)


def _shown(shape: Shape, store_key: bytes, row: bytes | None) -> Iterable[tuple[Any, Any, Any]]:
    at = shape.split(store_key)
    if row is None:
        return [(shape.key(at.inner), at.window, None)]
    return [(shape.key(at.inner), window, value) for window, value in shape.values(at, row)]


class Compared(NamedTuple):
    """The result of comparing the tables at the end of a replay.

    Attributes:
        unfinished: the tables that a callback may write which the workers had not yet run.
    """

    differences: list[Difference]
    unfinished: set[str]


def compare(app: Any, replay: Replay, ends: Mapping[Partition, int], until_ms: int) -> Compared:
    """Return the entries that differ at the end of a replay. Blocks.

    A replay closes everything that is due, while a worker may leave some of it to later commits.
    Entries that are due are therefore left out.

    Args:
        app: the application, still running in ``replay``.
        replay: that has processed all records.
        ends: the offsets up to which the changelogs have what was replayed.
        until_ms: the time at which the replay ends.
    """
    runtime, result = runtime_of(app), Compared([], set())
    tables = {str(each.changelog_topic_name): each for each in runtime.state_registry.sources()}
    for partition, start in sorted(replay.start.tables.items()):
        table, number = tables[partition.topic], partition.number
        shape, closed_ms = shape_of(table), _closed_ms(runtime, table, number, until_ms)
        replayed = replay.log.changed.get(partition, {})
        span = start, ends[partition]
        rows = _unequal_rows(runtime.clients.config, partition, table.layout, span, replayed)
        stored, made = (entries_of(shape, each.items()) for each in rows)
        keys = [*stored, *(key for key in made if key not in stored)]
        due = {key for key in keys if is_due(shape, key, closed_ms)}
        if due - (stored.keys() & made.keys()) and isinstance(table, StoredTable):
            result.unfinished.update(each.name for each in runtime.graph.used_by_callback(table))
        # The callback of a timer may set the next timer of its key.
        fired = {key.inner for key in due} if isinstance(table, Timers) else set[bytes]()
        for key in keys:
            values = stored.get(key), made.get(key)
            is_same = key in stored and key in made and _is_same(shape, *values)
            if not (is_same or key in due or key.inner in fired):
                shown = [shown_value(shape, each) for each in values]
                result.differences.append(
                    Difference(table.name, number, shape.key(key.inner), key.window, *shown)
                )
    return result


def _unequal_rows(
    config: ClientConfig,
    partition: Partition,
    layout: KeyLayout,
    span: tuple[int, int],
    made: Rows,
) -> tuple[Rows, Rows]:
    """Return the stored and the replayed rows, as far as their bytes differ."""
    stored = _read(config, partition, layout, span)
    unequal = {k for k in stored.keys() | made.keys() if stored.get(k, ...) != made.get(k, ...)}
    if one_sided := unequal - (stored.keys() & made.keys()):
        # Only one of them has written the row: the other one has it as it was at the start.
        before = _read(config, partition, layout, (LOG_START, span[0]), one_sided)
        stored, made = {**before, **stored}, {**before, **made}
    found = sorted(k for k in unequal if stored.get(k) != made.get(k))
    return _only(stored, found), _only(made, found)


def _closed_ms(runtime: Runtime, table: Any, number: int, until_ms: int) -> int | None:
    """Return up to when the entries of a partition are due, as `is_due` takes it."""
    task = runtime.tasks.open.get(TaskId(table.partition_count, number))
    clock = table.kind.clock if isinstance(table, StoredTable) else None
    clock_ms: int | None = None
    if clock is Clock.WALL:
        clock_ms = until_ms
    elif clock is Clock.PARTITION and number in table.parts:
        clock_ms = table.parts[number].newest_ms
    elif table.follows_clock and task is not None:
        clock_ms = task.clock.reached_ms(runtime.tasks.clocks.feeds(table, task))
    if clock_ms is None or isinstance(table, Timers):
        return clock_ms
    lookback_ms: int = 0 if clock is None else table.kind.window_type.lookback_ms
    return clock_ms - lookback_ms - windows_of(table).lag_ms


def _is_same(shape: Shape, stored: Any, made: Any) -> bool:
    """Return whether two values are equal, apart from state notes that earlier releases lack."""
    if stored == made or not (isinstance(stored, bytes) and isinstance(made, bytes)):
        return stored == made
    lacks_notes = count_state_notes(stored) < count_state_notes(made)
    return lacks_notes and shown_value(shape, stored) == shown_value(shape, made)


def left_behind(app: Any, replay: Replay) -> Iterator[Difference]:
    """Yield rows that lie in a second partition as well, where no record of their key goes. Blocks.

    Each partition goes on with its own row, so that a replay makes the same of both. The wrong row
    is the one outside of its key's partition. This is known only of tables whose changed rows all
    lie in the partitions of their keys.
    """
    runtime = runtime_of(app)
    for table in runtime.state_registry.sources():
        shape, count, topic = shape_of(table), table.partition_count, table.changelog_topic_name
        placing, written = Placing([table.name], count), dict[int, list[bytes]]()
        for number in range(count):
            changed = replay.log.changed.get(Partition(str(topic), number), {})
            rows = written[number] = [
                key
                for key, row in changed.items()
                if row is not None and not is_internal(shape, key)
            ]
            keys = [shape.record_key(shape.split(key).inner) for key in rows]
            placing.look(table.name, number, keys, partitions_for(keys, count))
        if not (placing.forms and placing.is_certain):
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
            for at in rows_of(app, {Partition(str(topic), number): found}):
                yield Difference(*at, None)


def _only(rows: Rows, keys: Collection[bytes]) -> dict[bytes, bytes | None]:
    return {key: rows.get(key) for key in keys}


def _read(
    config: ClientConfig,
    partition: Partition,
    layout: KeyLayout,
    span: tuple[int, int],
    wanted: Collection[bytes] | None = None,
) -> dict[bytes, bytes | None]:
    """Return the rows that a part of a changelog writes, or only some of them."""
    start, end = span
    rows: dict[bytes, bytes | None] = {}
    if start == end:
        return rows
    read = read_to_end(config, partition, start, until=end)
    for run in chain.from_iterable(runs for runs, _ in read):
        changed = fold(layout, run.keys, run.values)
        rows |= changed if wanted is None else _only(changed, changed.keys() & {*wanted})
    return rows
