"""Versioned tables, which keep historical values: ``app.Table(..., history=86400)``.

Such a table is filled by ``follow(topic)``. The module `decisions.event_time.versioned_values`
decides which stored row holds each version of a key. `state.versioned_table_codec` defines the row
format.

Old rows are deleted as the watermark advances, just like windows with a grace period. No callback
runs when they are deleted. The table's readers hold that watermark back; see `history_readers`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final, Generic, NoReturn, Self, cast

from faust.types import AppT, TopicT
from mode.utils.times import want_seconds

from onceflow.decisions.event_time.versioned_values import (
    NO_VERSION,
    TOMBSTONE_LEVEL,
    HistoryRetention,
    ValueVersion,
    VersionNode,
    VersionNodeAddress,
    VersionTreeHead,
    VersionTreeWriter,
    find_version_at,
)
from onceflow.engine.api_types import Duration, Instant, K, MaybeNone, V, V_co
from onceflow.engine.context.faust_internals import get_table_current_time_s
from onceflow.engine.event_time.due_entry_scan import ClosedWindowCollector
from onceflow.engine.event_time.grace_window_table import GraceWindowPartition
from onceflow.engine.event_time.time_arguments import read_instant
from onceflow.engine.event_time.window_and_timer_callbacks import CallbackBatch
from onceflow.engine.event_time.windowed_table import (
    CLOSING_WINDOWED_KIND,
    WindowedCodec,
)
from onceflow.engine.execution.cross_thread_calls import WrongThreadError
from onceflow.engine.execution.record_event import current_record, is_part_of_batch
from onceflow.engine.output.oversized_records import RecordTooLarge
from onceflow.engine.serde.table_codec import UnwindowedTableCodec
from onceflow.engine.serde.topic_codecs import TopicCodecs
from onceflow.engine.stores.cache_entry import ABSENT, TableCacheEntry
from onceflow.engine.stores.table_base import StoredTable, parse_duration_ms
from onceflow.engine.stores.topic_materialization import decode_change_key, materialize_topic
from onceflow.engine.stores.value_operand import ValueOperand
from onceflow.engine.tables.table import Table
from onceflow.errors import ConfigError, HistoryGone
from onceflow.observe import metric_definitions
from onceflow.state.versioned_table_codec import (
    HEADS_FROM,
    build_version_node_key,
    pack_version_row,
    split_version_node_key,
    unpack_version_row,
)
from onceflow.state.window_key_codec import split_window_key

if TYPE_CHECKING:
    from onceflow.columns.record_batch import RecordBatch

_CACHE_BYTES_MAX: Final = 8_000_000
"""The memory limit for a versioned table partition's cache, checked after each commit."""

_TIMESTAMP_S_MAX: Final = 253_402_300_800.0
"""The year 10000 in Unix seconds. A larger timestamp is probably in milliseconds."""

_INEXACT_S: Final = 5e-7
"""The tolerance for floating-point error when a time is rounded down to milliseconds.

A time that is at most this many seconds short of a whole millisecond is rounded up
instead. No clock is that precise, so the difference must be a floating-point error.
"""

_HEADS = split_window_key(HEADS_FROM)[1:]
"""The dummy window bounds that mark a stored entry as the latest version of its key.

Versioned tables use the store key format of windowed tables, so each store key needs window bounds.
"""


class VersionedPartition(GraceWindowPartition):
    """One partition of a versioned table, which keeps the historical values of each key.

    A key's versions are stored as a tree. Each cached value is the tree's root (`VersionTreeHead`)
    or another node (`VersionNode`).
    """

    __slots__ = ("_cached_bytes", "_history", "_retained_from_ms", "watermark_ms")

    codec: WindowedCodec
    rows_from = HEADS_FROM
    has_contents = True

    def __init__(self, history: HistoryRetention, codec: Any, number: int, store: Any) -> None:
        super().__init__(history, codec, number, store)
        self.watermark_ms: int | None = None
        self._history = history
        self._cached_bytes = 0
        self._retained_from_ms = -math.inf

    def set_watermark(self, watermark_ms: int | None) -> None:
        """Set the watermark by which old versions expire."""
        self.watermark_ms = watermark_ms
        # This is later than the watermark if an earlier application version retained a shorter
        # history.
        lateness_ms = self.lateness_watermark_ms(watermark_ms)
        if lateness_ms is not None:
            # During a callback the watermark is its window's time, but deleted rows stay deleted.
            self._retained_from_ms = max(
                self._retained_from_ms, lateness_ms - self._history.grace_ms
            )

    # -- rows --

    def cell_to_write(self, key: Any) -> NoReturn:
        """Raise an error, because a versioned table is written only from its topic."""
        message = (
            f"{self.codec.name}[{key!r}]: nothing was written. A versioned table (history=) is "
            "updated only from the topic that it follows. Send the change to that topic."
        )
        raise NotImplementedError(message)

    def _read_decoded_row(self, store_key: bytes) -> Any:
        cell = self.find_cache_entry_by_store_key(store_key)
        if cell is None:
            return None
        content = cell.value if cell.fresh else self.decode_cell(cell)
        return None if content is ABSENT else content

    def decode_cell(self, cell: TableCacheEntry) -> Any:
        """Decode a cache entry's value, and count its size towards the cache limit."""
        self._cached_bytes += len(cell.row or b"")
        return super().decode_cell(cell)

    def _write_decoded_row(
        self, store_key: bytes, content: VersionTreeHead | VersionNode, mark: bytes = b""
    ) -> None:
        cell = self.find_cache_entry_by_store_key(store_key)
        if cell is None:
            cell = self.by_store_key[store_key] = TableCacheEntry(store_key, None, mark)
        self.set_value_without_encoding(cell, content)

    def _read_version_node(self, text: bytes, address: VersionNodeAddress) -> VersionNode | None:
        return self._read_decoded_row(build_version_node_key(address, text))

    def _write_version_node(
        self, text: bytes, address: VersionNodeAddress, node: VersionNode
    ) -> None:
        store_key = build_version_node_key(address, text)
        self.expiry.rewind_scan_to(store_key)  # A reader that was idle takes the watermark back.
        self._write_decoded_row(store_key, node)

    def find_stored_key_encoding(self, key: Any) -> bytes:
        """Return the encoded key under which the versions of ``key`` are stored.

        This may be the encoding of an equal key, such as 1.0 for 1.
        """
        text = self.codec.encode_inner_key(key)
        if (
            key.__class__ is str
            or self.find_cache_entry_by_store_key(HEADS_FROM + text) is not None
        ):
            return text
        seek = self.store_keys.seek
        found = self.find_equal_key((key, _HEADS), HEADS_FROM + text, seek, self._current_type_hint)
        return found[len(HEADS_FROM) :]

    def find_committed_key_encoding(self, key: Any) -> bytes:
        """Return the encoded key under which the committed versions of ``key`` are stored.

        This may be the encoding of an equal key, such as ``1.0`` for ``1``. The method is
        thread-safe, because it bypasses the cache.
        """
        return self.find_committed_key((key, _HEADS))[len(HEADS_FROM) :]

    # -- versions --

    def add_versions(self, key: Any, versions: Iterable[ValueVersion]) -> None:
        """Add timestamped values to a key's history, in the order in which they arrived."""
        text = self.find_stored_key_encoding(key)
        head: VersionTreeHead | None = self._read_decoded_row(HEADS_FROM + text)
        if head is not None and self.watermark_ms is not None:
            head.drop_expired_nodes(self.watermark_ms - self._history.grace_ms + 1)
        changes = VersionTreeWriter(
            self._history,
            self.watermark_ms,
            partial(self._read_version_node, text),
            partial(self._write_version_node, text),
        )
        for version in versions:
            head = changes.add(head, version)
            self.changed_bytes += len(version.row or b"")
        self._write_decoded_row(
            HEADS_FROM + text, cast("VersionTreeHead", head), self.codec.key_type_hint((key,))
        )

    def find_version_at(self, key: Any, at_ms: int) -> ValueVersion | None:
        """Return the version of a key's value that was valid at ``at_ms``.

        Return None if the history for that time has expired. If the key had no value at that
        time, the result is a version whose ``row`` is None. Uncommitted changes are included.
        """
        text = self.find_stored_key_encoding(key)
        head = self._read_decoded_row(HEADS_FROM + text)
        if self.placement is not None:
            self.placement.check(key, is_write=False)
        if head is None and key.__class__ is bytes:
            self._check_bytes_miss((key, _HEADS), key)
        from_ms = self._retained_from_ms if self.floors is None else self._find_history_start(text)
        return find_version_at(head, at_ms, from_ms, partial(self._read_version_node, text))

    def _find_history_start(self, text: bytes) -> float:
        """Return the time from which a key's versions are complete, even after a shuffle."""
        floors, record, floor_ms = self.floors, current_record(), None
        if floors is not None:
            if (
                record is None
                or isinstance(record.batch, CallbackBatch)
                or is_part_of_batch(record)
            ):
                floor_ms = floors.find_for_table_key(text)
            else:
                floor_ms = floors.find_for_event(record)
        return max(self._retained_from_ms, (floor_ms or -math.inf) - self._history.grace_ms)

    def find_committed_version(self, text: bytes, at_ms: int) -> ValueVersion | None:
        """Return the committed version that was valid at ``at_ms``. ``text`` is the key's JSON."""
        name = self.codec.name

        def read_stored(store_key: bytes) -> Any:
            row = self.store.get(name, store_key)
            return None if row is None else unpack_version_row(row)

        def read_node(place: VersionNodeAddress) -> VersionNode | None:
            return read_stored(build_version_node_key(place, text))

        return find_version_at(
            read_stored(HEADS_FROM + text), at_ms, self._find_history_start(text), read_node
        )

    def iter_pairs(self, rows: Iterable[tuple[bytes, bytes, Any]]) -> Iterator[tuple[Any, Any]]:
        """Iterate over keys and their latest values."""
        codec = self.codec
        for store_key, row, content in rows:
            if isinstance(content, VersionTreeHead) and content.latest.row is not None:
                yield codec.decode_key(store_key, row)[0], codec.value_of(content.latest.row)

    # -- expiry --

    def purge_deleted_key(self, text: bytes, end_ms: int) -> None:
        """Remove a deleted key from the store, if all its versions ended by ``end_ms``.

        The versions of a key are stored as a tree. When the key is deleted, the tree's root
        (`VersionTreeHead`) stays in the store, so that historical values can still be looked up.
        This method deletes that root. ``text`` is the key, encoded as JSON.
        """
        head: VersionTreeHead | None = self._read_decoded_row(HEADS_FROM + text)
        if head is not None and head.is_expired(end_ms):
            self.delete(
                cast("TableCacheEntry", self.find_cache_entry_by_store_key(HEADS_FROM + text))
            )

    def on_commit(self) -> None:
        self._cached_bytes += self.changed_bytes
        super().on_commit()
        if self._cached_bytes > _CACHE_BYTES_MAX:
            self.by_store_key.clear()
            self._cached_bytes = 0

    def on_abort(self) -> None:
        super().on_abort()
        self._retained_from_ms = -math.inf


class ExpiredVersionRows(ClosedWindowCollector):
    """Finds and deletes the earlier values that have outlived a versioned table's ``history``."""

    part: VersionedPartition

    def pop_due(self, row_key: bytes) -> None:
        """Delete the store entry ``row_key``, which holds expired historical values of a table key.

        If the table key was deleted and none of its historical values remain, the key's last store
        entry is removed too.
        """
        super().pop_due(row_key)
        address, text = split_version_node_key(row_key)
        # After a tombstone has expired, the entry with the key's latest version may be obsolete
        # too.
        if address.level == TOMBSTONE_LEVEL:
            self.part.purge_deleted_key(text, address.end_ms)


def write_versions(
    table: StoredTable, part: VersionedPartition, batch: RecordBatch, codecs: TopicCodecs
) -> None:
    """Add each record of a batch as a version at its timestamp. A tombstone deletes its key."""
    encode = part.codec.row_of
    by_key: dict[bytes, tuple[Any, list[ValueVersion]]] = {}
    forms: dict[bytes | None, tuple[bytes, list[ValueVersion]]] = {}
    """Maps the raw key bytes of a record to the encoded key and its versions in ``by_key``.

    Different bytes can decode to the same key, such as JSON with and without spaces. They
    then share one list.
    """
    records = zip(batch.keys, batch.values, batch.timestamps, strict=True)
    for index, (sent, row, at_ms) in enumerate(records):
        form = forms.get(sent)
        if form is None:
            key = decode_change_key(table, sent, codecs)
            text = part.codec.encode_inner_key(key)
            form = forms[sent] = text, by_key.setdefault(text, (key, []))[1]
        text, versions = form
        value = None if row is None else codecs.decode_value(row)
        version = ValueVersion(at_ms, None if value is None else encode(value))
        if len(text) + len(version.row or b"") > part.size_limit.safe_bytes:
            try:
                packed = pack_version_row(VersionTreeHead(version))
                part.check_entry_size(HEADS_FROM + text, packed)
            except RecordTooLarge as error:
                source = batch.topic, batch.partition
                raise error.attribute_to(source, index, batch.offsets[index]) from None
        versions.append(version)
    for key, versions in by_key.values():
        part.add_versions(key, versions)


def _floor_to_ms(at_s: float) -> int:
    """Round a time in seconds down to whole milliseconds, allowing for floating-point error."""
    at_ms = round(at_s * 1000)
    return at_ms - 1 if at_ms / 1000 - at_s > _INEXACT_S else at_ms


class KeyVersions(ValueOperand, Generic[V_co]):
    """The current and earlier values of one key. `table[key]` of a `VersionedTable` returns it.

    `if`, `len()`, `in`, loops, comparisons and formatting use the result of `value`.
    """

    __slots__ = ("_key", "_table")

    def __init__(self, table: VersionedTable, key: Any) -> None:
        self._table = table
        self._key = key

    def get_operand(self) -> Any:
        return self.value()

    def __eq__(self, other: object) -> bool:
        return self.value() == other

    __hash__ = object.__hash__

    def at(self, moment: Instant) -> V_co | MaybeNone:
        """Return the value that the key had at a time.

        If the key had no value, the result is the table's default, or None.

        Args:
            moment: Seconds since the Unix epoch, or a `datetime` with a time zone.

        Raises:
            HistoryGone: `moment` is older than the table's `history`, and the value has changed
                since then.
            ValueError: `moment` is not a valid time.
        """
        return self._table.value_at(self._key, moment)

    def value(self) -> V_co | MaybeNone:
        """Return the value at the current record's event time.

        Outside an agent, the wall-clock time is used, as in `now`.
        """
        return self.at(self._table.moment())

    def now(self) -> V_co | MaybeNone:
        """Return the value at the current wall-clock time."""
        return self.at(get_table_current_time_s(self._table))

    def delta(self, d: Duration) -> V_co | MaybeNone:
        """Return the key's value as it was `d` before the current record's event time.

        Outside an agent, `d` is counted back from the wall-clock time.

        Args:
            d: How far to go back, in seconds or as a `timedelta`.
        """
        return self.at(self._table.moment() - want_seconds(d))


class VersionedTable(Table[K, V]):
    """A table that keeps historical values, for temporal (as-of) joins.

    Create it with `app.Table(name, history=...)`, and pass a topic to `follow`. Only that topic
    writes to the table, and the table cannot have windows. `table[key]` returns a `KeyVersions`
    object.

    `history` sets how long a value is kept after it has been replaced, measured in event time.
    A key's current value is kept forever.

    Example:
        ```python
        import onceflow

        app = onceflow.App("shop")
        prices = app.Table("prices", history=86400).follow(app.topic("prices", key_type=str))
        orders = app.topic("orders", key_type=str, value_serializer="json")
        valued = app.topic("valued", key_type=str, value_serializer="json")


        @app.agent(orders)
        async def value(stream):
            async for item, order in stream.items():
                price = prices[item].at(order["placed_at"])
                await valued.send(key=item, value={**order, "price": price})
        ```
    """

    @property
    def is_merged_if_shared(self) -> bool:
        """False: a lookup names its time, and gains from a table that is ahead."""
        return False

    def __init__(self, app: AppT, *, history: Duration, **options: Any) -> None:
        super().__init__(app, **options)
        if self.late is not None or self.closes_windows():
            raise ConfigError(
                f"Table {self.name}: late= and on_window_close= apply to windowed tables and "
                "cannot be combined with history=. No records were processed. Remove these options."
            )
        try:
            retention = self.history = HistoryRetention(
                parse_duration_ms(self.name, history=history)
            )
        except ConfigError as error:
            raise ConfigError(f"Table {self.name}: {error}") from error
        part = partial(VersionedPartition, retention)
        codec = partial(WindowedCodec, encode=pack_version_row, decode=unpack_version_row)
        self.set_kind(
            CLOSING_WINDOWED_KIND._replace(
                part=part, codec=codec, grace=retention, due=ExpiredVersionRows
            )
        )

    @property
    def can_have_late_records(self) -> bool:
        """False: a version of any age is stored."""
        return False

    @property
    def has_comparable_keys(self) -> bool:
        """False: the rows are tree nodes, not values."""
        return False

    @cached_property
    def _value_codec(self) -> UnwindowedTableCodec:
        return UnwindowedTableCodec(self)

    def validate_declaration(self) -> None:
        if not self.materialized_topics:
            raise ConfigError(
                f"Table {self.name} has history= but does not follow a topic. A versioned table "
                "gets its versions from the records of a topic. No records were processed. Use "
                "app.Table(..., history=...).follow(topic). See 'onceflow docs joins'."
            )

    def using_window(self, *_: Any, **_options: Any) -> NoReturn:
        raise ConfigError(
            f"Table {self.name}: history= cannot be combined with windows. No records were "
            "processed. Use a separate table for the windows."
        )

    def follow(self, topic: TopicT | str) -> Self:
        """Materialize a topic in this table, with each record as a version at its event time.

        Args:
            topic: The source topic, with the same partition count as the table. If it is compacted,
                its `min.compaction.lag.ms` should be at least `history`. A compacted topic that
                onceflow creates gets that setting.

        Returns:
            This table.
        """
        materialize_topic(self, topic, write_versions)
        lags_ms = self.context.topology.history_ms
        for name in self.materialized_topics:
            lags_ms[name] = max(lags_ms.get(name, 0), self.history.grace_ms)
        return self

    if TYPE_CHECKING:

        def get(self, key: K, default: Any = ABSENT) -> KeyVersions[V] | MaybeNone: ...

    def __getitem__(self, key: K) -> KeyVersions[V]:  # pyright: ignore[reportIncompatibleMethodOverride] - all versions
        return KeyVersions(self, key)

    def found(self, key: Any) -> Any:
        """Return the `KeyVersions` of ``key``, or ABSENT if the key counts as missing.

        A key counts as missing if it has no value as of the timestamp of the record that is
        being processed. The key may still have values at other times.
        """
        return ABSENT if self._find_row_at(key, self.moment()) is None else self[key]

    def moment(self) -> float:
        """Return the default time for reads: the current record's timestamp, in seconds.

        If no record is being processed, return the wall-clock time.
        """
        event = current_record()
        if event is None:
            return self._relative_now()
        if is_part_of_batch(event):
            raise ConfigError(
                f"Table {self.name} was read as of the current record's timestamp, but the agent "
                "is processing a list or batch of records. The current transaction was not "
                "committed. Specify the time: iterate with take_events() and use "
                "table[key].at(event.timestamp)."
            )
        return event.timestamp

    def value_at(self, key: Any, moment: Any) -> Any:
        """Return the value of a key at a time; see `KeyVersions.at`."""
        row = self._find_row_at(key, moment)
        if row is None:
            return None if self.default is None else self.default()
        return self._value_codec.decode_value(row)

    def _find_row_at(self, key: Any, timestamp: Any) -> bytes | None:
        at_s = read_instant(self, timestamp)
        if not abs(at_s) < _TIMESTAMP_S_MAX:  # also rejects NaN
            raise ValueError(
                f"Table {self.name}: {timestamp!r} is not a valid time. Pass a Unix timestamp in "
                "seconds, or a datetime."
            )
        try:
            part = cast("VersionedPartition | None", self.part_for_read())
        except WrongThreadError as wrong:
            return wrong.loop.call(self._find_row_at, key, timestamp)
        at_ms = _floor_to_ms(at_s)
        found = (
            self._find_committed_version(key, at_ms)
            if part is None
            else part.find_version_at(key, at_ms)
        )
        if found is None:
            raise self._build_history_expired_error(key, timestamp)
        return found.row

    def _find_committed_version(self, key: Any, at_ms: int) -> ValueVersion | None:
        """Return the committed version of a key's value that was valid at ``at_ms``.

        This is for reads while no record is being processed. The key's partition is then
        unknown, so all of this worker's partitions are searched.

        Return `NO_VERSION` if the key had no value at that time, or None if the history for that
        time has expired.
        """
        parts = cast("Iterable[VersionedPartition]", self.parts.values())
        found = [
            each.find_committed_version(each.find_committed_key_encoding(key), at_ms)
            for each in parts
        ]
        having = (each for each in found if each is not None and each.row is not None)
        return next(having, None if None in found else NO_VERSION)

    def _build_history_expired_error(self, key: Any, timestamp: Any) -> HistoryGone:
        self.context.metrics.update(metric_definitions.LATE_LOOKUPS, 1, self.name)
        return HistoryGone(
            f"Table {self.name}: the value of {key!r} at {timestamp} is no longer available, "
            f"because the table has retained at most {self.history.grace_ms / 1000} s of history. "
            "Increase history= if records can be this old."
        )
