"""Tables with a history: ``app.Table(..., history=86400).follow(changes)``.

`decisions.event_time.versioned_values` says in which rows the versions of a key lie, and
`state.versioned_rows` how they are stored. Old rows are deleted by the clock of their task, like
windows with grace, but without a callback.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final, NoReturn, Self, cast

from faust.types import AppT
from mode.utils.times import want_seconds

from onceflow.decisions.event_time.versioned_values import (
    GRAVE,
    NOTHING,
    Changes,
    Head,
    History,
    Node,
    Place,
    Version,
    version_at,
)
from onceflow.engine.clients.faust_internals import relative_now
from onceflow.engine.event_time.due_rows import DueWindows
from onceflow.engine.event_time.grace_window_table import GracePartition, has_several
from onceflow.engine.event_time.windowed_table import CLOSING, WindowedCodec, seconds_of
from onceflow.engine.execution.engine_loop import WrongThread
from onceflow.engine.execution.event import current_record
from onceflow.engine.serde.topic_codecs import Codecs
from onceflow.engine.stores.stored_table import StoredTable, given_ms
from onceflow.engine.stores.table_codec import PlainCodec
from onceflow.engine.stores.table_partition import ABSENT, Cell
from onceflow.engine.stores.topic_materialization import follow_topic, key_of
from onceflow.engine.tables.table import Table
from onceflow.errors import ConfigError, HistoryGone
from onceflow.observe import catalogue
from onceflow.state.keys import split_window_key
from onceflow.state.versioned_rows import HEADS_FROM, pack, row_key, split_row_key, unpack

if TYPE_CHECKING:
    from onceflow.columns.batch import RecordBatch

_BYTES_KEPT: Final = 8_000_000
"""Memory that a partition's rows may take after an epoch, to save reading them again."""

_BEHIND_DATES_S: Final = 253_402_300_800.0
"""The year 10000. A later time was given in milliseconds."""

_INEXACT_S: Final = 5e-7
"""How far a float may fall short of its millisecond; clocks are not as exact."""

_HEADS = split_window_key(HEADS_FROM)[1:]
"""The window in the store keys of heads."""


class VersionedPartition(GracePartition):
    """One partition of a table with a history. The value of a cell is a `Head` or a `Node`."""

    __slots__ = ("_history", "_kept_bytes", "_kept_from_ms", "_missed", "clock_ms")

    codec: WindowedCodec
    rows_from = HEADS_FROM
    has_contents = True

    def __init__(self, history: History, codec: Any, number: int, store: Any) -> None:
        super().__init__(history, codec, number, store)
        self.clock_ms: int | None = None
        self._history = history
        self._kept_bytes = 0
        self._kept_from_ms = -math.inf
        self._missed = b""

    def judge_by(self, clock_ms: int | None) -> None:
        """Set the clock by which old rows are deleted."""
        self.clock_ms = clock_ms
        # The clock is later if an earlier program kept a shorter history.
        judging_ms = self.judging_ms(clock_ms)
        if judging_ms is not None:
            # During a callback the clock shows its window's time, but deleted rows stay deleted.
            self._kept_from_ms = max(self._kept_from_ms, judging_ms - self._history.grace_ms)

    # -- rows --

    def cell(self, key: Any) -> NoReturn:
        """Refuse to write a row as that of any table."""
        message = (
            f"{self.codec.name}[{key!r}]: nothing was written. A versioned table (history=) is "
            "updated only from the topic that it follows. Send the change to that topic."
        )
        raise NotImplementedError(message)

    def _content(self, store_key: bytes) -> Any:
        cell = self.cell_at(store_key)
        if cell is None:
            return None
        content = cell.value if cell.fresh else self.read(cell)
        return None if content is ABSENT else content

    def read(self, cell: Cell) -> Any:
        """Decode a cell's row, once."""
        self._kept_bytes += len(cell.row or b"")
        return super().read(cell)

    def _put(self, store_key: bytes, content: Head | Node, mark: bytes = b"") -> None:
        cell = self.cell_at(store_key)
        if cell is None:
            cell = self.by_store_key[store_key] = Cell(store_key, None, mark)
        self.hold(cell, content)

    def _node(self, text: bytes, place: Place) -> Node | None:
        return self._content(row_key(place, text))

    def _put_node(self, text: bytes, place: Place, node: Node) -> None:
        self._put(row_key(place, text), node)

    def text_of(self, key: Any) -> bytes:
        """Return the JSON under which a key, or an equal one, has its versions."""
        text = self.codec.inner_key(key)
        if key.__class__ is str or self.cell_at(HEADS_FROM + text) is not None:
            return text
        seek = self.store_keys.seek
        found = self.equal_key((key, _HEADS), HEADS_FROM + text, seek, self._known_mark)
        return found[len(HEADS_FROM) :]

    def committed_text_of(self, key: Any) -> bytes:
        """Return the same as of the last commit; it touches no cell, so any thread may call it."""
        return self.committed_key((key, _HEADS))[len(HEADS_FROM) :]

    # -- versions --

    def add(self, key: Any, versions: Iterable[Version]) -> None:
        """Add versions of a key, in the order in which they came."""
        text = self.text_of(key)
        head: Head | None = self._content(HEADS_FROM + text)
        if head is not None and self.clock_ms is not None:
            head.forget(self.clock_ms - self._history.grace_ms + 1)
        changes = Changes(
            self._history,
            self.clock_ms,
            partial(self._node, text),
            partial(self._put_node, text),
        )
        for version in versions:
            head = changes.add(head, version)
            self.changed_bytes += len(version.row or b"")
        self._put(HEADS_FROM + text, cast("Head", head), self.codec.key_mark((key,)))

    def version_at(self, key: Any, at_ms: int) -> Version | None:
        """Return the version at a time as the epoch sees it; as
        `decisions.event_time.versioned_values.version_at`.
        """
        text = self.text_of(key)
        head = self._content(HEADS_FROM + text)
        if head is None:
            self._missed = HEADS_FROM + text
        return version_at(head, at_ms, self._kept_from_ms, partial(self._node, text))

    def committed_at(self, text: bytes, at_ms: int) -> Version | None:
        """Return the committed version of a key, given as JSON, at a time."""
        name = self.codec.name

        def stored(store_key: bytes) -> Any:
            row = self.store.get(name, store_key)
            return None if row is None else unpack(row)

        def read(place: Place) -> Node | None:
            return stored(row_key(place, text))

        return version_at(stored(HEADS_FROM + text), at_ms, self._kept_from_ms, read)

    def pairs(self, rows: Iterable[tuple[bytes, bytes, Any]]) -> Iterator[tuple[Any, Any]]:
        """Iterate over keys and their latest values."""
        codec = self.codec
        for store_key, row, content in rows:
            if isinstance(content, Head) and content.latest.row is not None:
                yield codec.key_of(store_key, row)[0], codec.value_of(content.latest.row)

    # -- by the clock --

    def bury(self, text: bytes, end_ms: int) -> None:
        """Delete the head of a deleted key if all of its versions ended by ``end_ms``."""
        head: Head | None = self._content(HEADS_FROM + text)
        if head is not None and head.is_over(end_ms):
            self.delete(cast("Cell", self.cell_at(HEADS_FROM + text)))

    def missed(self) -> Iterator[bytes]:
        """Yield the last key that was looked up and has no versions, if there is one."""
        missed, self._missed = self._missed, b""
        if missed:
            yield missed

    def settle(self) -> None:
        self._kept_bytes += self.changed_bytes
        super().settle()
        if self._kept_bytes > _BYTES_KEPT:
            self.by_store_key.clear()
            self._kept_bytes = 0

    def drop(self) -> None:
        super().drop()
        self._kept_from_ms = -math.inf


class DueVersions(DueWindows):
    """Rows of versions that are older than the table's history."""

    part: VersionedPartition

    def take(self, row_key: bytes) -> None:
        """Delete a row; the row of a deleted key may delete the key's head as well."""
        super().take(row_key)
        place, text = split_row_key(row_key)
        if place.level == GRAVE:
            self.part.bury(text, place.end_ms)


def keep_versions(table: StoredTable, part: Any, batch: RecordBatch, codecs: Codecs) -> None:
    """Add the changes of a batch, each at its time. A change without a value deletes its key."""
    encode = part.codec.row_of
    by_key: dict[bytes, tuple[Any, list[Version]]] = {}
    forms: dict[bytes | None, list[Version]] = {}
    """The same lists by encoded key: a key may come in several forms, such as JSON with blanks."""
    for sent, row, at_ms in zip(batch.keys, batch.values, batch.timestamps, strict=True):
        versions = forms.get(sent)
        if versions is None:
            key = key_of(table, sent, codecs)
            versions = by_key.setdefault(part.codec.inner_key(key), (key, []))[1]
            forms[sent] = versions
        value = None if row is None else codecs.decode_value(row)
        versions.append(Version(at_ms, None if value is None else encode(value)))
    for key, versions in by_key.values():
        part.add(key, versions)


def _ms_until(at_s: float) -> int:
    """Return the last whole millisecond that has begun at a moment."""
    at_ms = round(at_s * 1000)
    return at_ms - 1 if at_ms / 1000 - at_s > _INEXACT_S else at_ms


class KeyVersions:
    """The current and past values of one key. `table[key]` of a `VersionedTable` returns it."""

    __slots__ = ("_key", "_table")

    def __init__(self, table: VersionedTable, key: Any) -> None:
        self._table = table
        self._key = key

    def at(self, moment: Any) -> Any:
        """Return the value that the key had at a time.

        If the key had no value, the result is the table's default, or None.

        Args:
            moment: Seconds since the Unix epoch, or a `datetime`. A naive `datetime` is UTC.

        Raises:
            HistoryGone: `moment` is older than the table's `history`, and the value has changed
                since then.
            ValueError: `moment` is not a valid time.
        """
        return self._table.value_at(self._key, moment)

    def value(self) -> Any:
        """Return the value at the current record's event time, or outside an agent as `now`."""
        return self.at(self._table.moment())

    def now(self) -> Any:
        """Return the value at the current wall-clock time."""
        return self.at(relative_now(self._table))

    def delta(self, d: Any) -> Any:
        """Return the value at an earlier time.

        Args:
            d: How far to go back from the time that `value` uses, in seconds or as a `timedelta`.
        """
        return self.at(self._table.moment() - want_seconds(d))


class VersionedTable(Table):
    """A table that keeps past values, for temporal (as-of) joins.

    `app.Table(name, history=...)` returns it. The table is written only by the topic that is passed
    to `follow`, and it cannot have windows. `table[key]` returns a `KeyVersions` object. A replaced
    value is kept for `history` of event time, and the current value is kept forever.

    Example:
        ```python
        import onceflow

        app = onceflow.App("shop")
        prices = app.Table("prices", history=86400).follow(app.topic("prices", key_type=str))
        orders = app.topic("orders", key_type=str, value_serializer="json")
        valued = app.topic("valued", key_type=str, value_serializer="json")


        @app.agent(orders, after=[prices])
        async def value(stream):
            async for item, order in stream.items():
                price = prices[item].at(order["placed_at"])
                await valued.send(key=item, value={**order, "price": price})
        ```
    """

    def __init__(self, app: AppT, *, history: Any, **options: Any) -> None:
        super().__init__(app, **options)
        if self.late is not None or self.closes_windows():
            raise ConfigError(
                f"Table {self.name}: late= and on_window_close= apply to windowed tables and "
                "cannot be combined with history=. No records were processed. Remove these options."
            )
        try:
            kept = self.history = History(given_ms(self.name, history=history))
        except ConfigError as error:
            raise ConfigError(f"Table {self.name}: {error}") from error
        part = partial(VersionedPartition, kept)
        codec = partial(WindowedCodec, encode=pack, decode=unpack)
        self.become(CLOSING._replace(part=part, codec=codec, grace=kept, due=DueVersions))
        self.split_keys = None  # rows are no values

    @cached_property
    def _values(self) -> PlainCodec:
        return PlainCodec(self)

    def check_declared(self) -> None:
        if not self.followed:
            raise ConfigError(
                f"Table {self.name} has history= but does not follow a topic. A versioned table "
                "gets its versions from the records of a topic. No records were processed. Use "
                "app.Table(..., history=...).follow(topic). See app/docs/joins.md."
            )

    def using_window(self, *_: Any, **_options: Any) -> NoReturn:
        raise ConfigError(
            f"Table {self.name}: history= cannot be combined with windows. No records were "
            "processed. Use a separate table for the windows."
        )

    def follow(self, topic: Any) -> Self:
        """Materialize a topic in this table, with each record as a version at its event time.

        Args:
            topic: The source topic, with the same partition count as the table. If it is compacted,
                its `min.compaction.lag.ms` should be at least `history`.

        Returns:
            This table.
        """
        follow_topic(self, topic, keep_versions)
        return self

    def settle(self) -> None:
        self.stray_reads.look(self.parts, self.partition_count, VersionedPartition.missed)
        super().settle()

    def __getitem__(self, key: Any) -> KeyVersions:
        return KeyVersions(self, key)

    def found(self, key: Any) -> Any:
        """Return the versions of a key that has a value at the time of the current record."""
        return ABSENT if self._row_at(key, self.moment()) is None else self[key]

    def moment(self) -> float:
        """Return the time of the current record, or else of the system clock."""
        event = current_record()
        if event is None:
            return self._relative_now()
        if has_several(event):
            raise ConfigError(
                f"Table {self.name} was read as of the current record's timestamp, but the agent "
                "is processing a list or batch of records. The current transaction was not "
                "committed. Specify the time: iterate with take_events() and use "
                "table[key].at(event.timestamp)."
            )
        return event.timestamp

    def value_at(self, key: Any, moment: Any) -> Any:
        """Return the value of a key at a time; see `KeyVersions.at`."""
        row = self._row_at(key, moment)
        if row is None:
            return None if self.default is None else self.default()
        return self._values.decode_value(row)

    def _row_at(self, key: Any, moment: Any) -> bytes | None:
        at_s = moment if moment.__class__ is float else seconds_of(moment)
        if not abs(at_s) < _BEHIND_DATES_S:  # nor is NaN
            raise ValueError(
                f"Table {self.name}: {moment!r} is not a valid time. Pass a Unix timestamp in "
                "seconds, or a datetime."
            )
        try:
            part = cast("VersionedPartition | None", self.part_for_read())
        except WrongThread as wrong:
            return wrong.loop.call(self._row_at, key, moment)
        at_ms = _ms_until(at_s)
        found = self._committed_at(key, at_ms) if part is None else part.version_at(key, at_ms)
        if found is None:
            raise self._gone(key, moment)
        return found.row

    def _committed_at(self, key: Any, at_ms: int) -> Version | None:
        """Return a version from whichever partition of this worker has one."""
        parts = cast("Iterable[VersionedPartition]", self.parts.values())
        found = [each.committed_at(each.committed_text_of(key), at_ms) for each in parts]
        having = (each for each in found if each is not None and each.row is not None)
        return next(having, None if None in found else NOTHING)

    def _gone(self, key: Any, moment: Any) -> HistoryGone:
        self.context.metrics.update(catalogue.LATE_LOOKUPS, 1, self.name)
        return HistoryGone(
            f"Table {self.name}: the value of {key!r} at {moment} is no longer available, because "
            f"the table has retained at most {self.history.grace_ms / 1000} s of history. Increase "
            "history= if records can be this old."
        )
