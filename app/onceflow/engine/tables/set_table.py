"""Set tables, which have Faust's API and changelog but store one row per member.

A set object holds no members itself. Each operation reads the table's cache and the store. Each
member is an ordinary cache entry, so commits, aborts and restores work as in any other table.

Only the changelog differs. As in Faust, it is a log of operations, each of which adds or discards
one member. The changelog must therefore never be compacted or truncated.

Two members are equal if their encoded bytes are equal. Faust instead uses Python's equality, under
which ``1 == 1.0 == True``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, MutableSet
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, NoReturn, cast

from faust.tables import sets as faust_sets
from faust.types import AppT, TopicT

from onceflow.engine.api_types import K, V
from onceflow.engine.event_time.expiring_windows import ExpiringWindowPartition
from onceflow.engine.event_time.windowed_table import WindowSet, WindowWrapper
from onceflow.engine.execution.cross_thread_calls import callable_from_any_thread
from onceflow.engine.output.oversized_records import build_size_error
from onceflow.engine.serde.table_codec import UnwindowedTableCodec
from onceflow.engine.stores.cache_entry import ABSENT, TableCacheEntry
from onceflow.engine.stores.changelog_flush import PartitionRowChanges
from onceflow.engine.stores.equal_key_lookup import (
    END,
    Seek,
    committed_key_seeker,
    has_same_quote_count,
    iter_equal_keys,
    iter_equal_set_prefixes,
)
from onceflow.engine.stores.partition_scans import RowSelection
from onceflow.engine.stores.table_base import StoredTable, TableKindBehavior
from onceflow.engine.stores.table_partition import CACHED_CELLS_MAX, TablePartition
from onceflow.engine.tables.global_table import ReplicatedTable
from onceflow.engine.tables.table import Table
from onceflow.errors import ConfigError
from onceflow.serialization.tables.key_equality import KeyEncodingCount, count_equal_key_encodings
from onceflow.serialization.topics.json_codec import is_json_serializer
from onceflow.state.restore import StoreKeyLayout
from onceflow.state.set_table_codec import (
    ADD,
    DISCARD,
    PRESENT,
    build_set_key_prefix,
    build_set_key_range_end,
    encode_key_length,
    encode_operation_key,
    quote_raw_bytes,
    split_member_key,
)
from onceflow.state.window_key_codec import BOUNDS_BYTES, encode_window_bounds, split_window_key

_LARGE_SET_MEMBERS = 16
"""The size from which remembering it is cheaper than counting the members again."""


class SetTableCodec:
    """Encodes the entries of a set table, which stores one entry per set member.

    An entry's key is (set key, member). In a windowed table, it is ((set key, window), member).
    """

    windowed = marks_keys = False
    stable = frozenset({bool})

    def __init__(self, plain: UnwindowedTableCodec, *, is_windowed: bool) -> None:
        self.name = plain.name
        self.key_warnings = plain.key_warnings
        self.is_windowed = is_windowed
        self._plain = plain

    def encode_prefix(self, key: Any) -> bytes:
        """Return the store key prefix that all members of one set share."""
        return self._build_prefix(key, self._plain.encode_inner_key)

    def all_prefixes(self, key: Any) -> tuple[bytes, ...]:
        """Return the store key prefixes under which a set's members may be stored.

        There is a second prefix if the set's key is ``bytes``, which may be embedded unchanged.
        """
        now, former = self.encode_prefix(key), self._build_prefix(key, self._legacy_inner_key)
        return (now,) if now == former else (now, former)

    def variety(self, key: Any) -> KeyEncodingCount:
        """Return whether the key of a set has one possible encoding or several.

        Keys that are equal in Python can have different JSON, like 1 and 1.0. The set may be
        stored under any of these encodings.
        """
        return self._plain.variety(key[0] if self.is_windowed else key)

    def iter_equal_prefixes(self, key: Any, seek: Seek) -> Iterator[bytes]:
        """Yield the store key prefix of each non-empty set whose key equals ``key``.

        Equal keys can have different encodings, such as ``1`` and ``1.0``, and therefore
        different prefixes.
        """
        own, start = self.encode_prefix(key), BOUNDS_BYTES if self.is_windowed else 0
        text_start = len(build_set_key_prefix(b"", own[:start]))
        for prefix in iter_equal_set_prefixes(
            key[0] if self.is_windowed else key, own[:start], seek
        ):
            if has_same_quote_count(prefix[text_start:], own[text_start:]):
                yield prefix

    def _build_prefix(self, key: Any, encoded: Callable[[Any], bytes]) -> bytes:
        if not self.is_windowed:
            return build_set_key_prefix(encoded(key))
        inner, (start_s, end_s) = key
        return build_set_key_prefix(encoded(inner), encode_window_bounds(start_s, end_s))

    def _legacy_inner_key(self, key: Any) -> bytes:
        return self._plain.legacy_inner_key(key) or self._plain.encode_inner_key(key)

    def store_key(self, key: Any) -> bytes:
        """Encode a (set key, member) pair as a store key."""
        of_set, member = key
        return self.encode_prefix(of_set) + self._plain.encode_member(member)

    def legacy_key(self, key: Any) -> bytes | None:
        """Return the store key of a (set key, member) pair that embeds ``bytes`` unchanged.

        Return None if it equals the current store key.
        """
        of_set, member = key
        bare = member if member.__class__ is bytes else self._plain.encode_member(member)
        former = self._build_prefix(of_set, self._legacy_inner_key) + bare
        return None if former == self.store_key(key) else former

    def key_type_hint(self, key: Any) -> bytes:
        """Return empty bytes, because set tables do not store the types of their keys.

        Other tables store a key's Python type in front of the entry's value. A set table has one
        entry per set member, and that entry has no value.
        """
        del key
        return b""

    def changelog_key(self, store_key: bytes) -> bytes:
        """Return the key of the changelog record that adds a member to its set.

        ``store_key`` identifies the set and the member. The result is in Faust's format.
        """
        return self.encode_operation(ADD, store_key)[0]

    def changelog_keys(self, store_keys: list[bytes]) -> list[bytes]:
        """Return the changelog key for each of these store keys."""
        return [*map(self.changelog_key, store_keys)]

    def encode_operation(self, operation: int, store_key: bytes) -> tuple[bytes, bytes]:
        """Return the changelog key and value for adding or discarding a set member."""
        bounds, inner, member = split_member_key(store_key, windowed=self.is_windowed)
        return encode_operation_key(operation, bounds, inner), quote_raw_bytes(member)

    def decode_key(self, store_key: bytes, row: bytes = b"") -> Any:
        """Decode a store key into (set key, member)."""
        del row
        bounds, inner, member = split_member_key(store_key, windowed=self.is_windowed)
        key = self._plain.decode_inner_key(inner)
        if bounds:
            parts = split_window_key(bounds)
            key = key, (parts.start_s, parts.end_s)
        return key, self._plain.decode_member(member)

    def encode_value(self, value: Any) -> bytes:
        """Return the empty stored value of a set member. The member itself is in the key."""
        del value
        return PRESENT

    def encode_with_copy(
        self, value: Any, replaced: bytes | None = None, seen: bytes | None = None
    ) -> tuple[bytes, Any]:
        """Return ``(b"", None)``, because a set table has no value to encode or to copy.

        The set member itself is stored in the key.
        """
        del value, replaced, seen
        return PRESENT, None

    def decode_value(self, row: bytes) -> Any:
        """Return True, because a member's row exists only if the member is in the set."""
        del row
        return True


def _has_members(prefix: bytes, seek: Seek, mark_at: Callable[[bytes], bytes | None]) -> bool:
    """Return whether a set has a member. ``seek`` also finds deleted and missing ones."""
    found = seek(prefix, stop := build_set_key_range_end(prefix))
    while found is not None and mark_at(found) is None:
        found = seek(found + b"\0", stop)
    return found is not None


class SetTablePartition(TablePartition):
    """A table partition whose changelog is a log of set operations."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.has_composite_keys = True
        self._changed: dict[bytes, dict[bytes, TableCacheEntry]] = {}
        """The set members changed in the current transaction, grouped by their set's key prefix.

        `iter_member_keys` fills this dict on demand from ``dirty``, the list of changed cache
        entries. ``_sorted`` is the number of entries already copied from that list.
        """
        self._sorted = 0
        self._sizes: dict[bytes, int] = {}
        """The current sizes of the large sets that were counted, by their key prefixes."""

    def get_table_key(self, key: Any) -> Any:
        return key[0][0] if cast("SetTableCodec", self.codec).is_windowed else key[0]

    def get_written_key(self, key: Any) -> Any:
        """A global set is the union of its partitions, so a member can belong to the record too."""
        return self.get_table_key(key), key[1]

    def replace_table_key(self, key: Any, inner: Any) -> Any:
        is_windowed = cast("SetTableCodec", self.codec).is_windowed
        return (inner, key[0][1]) if is_windowed else inner, key[1]

    def count_members(self, prefix: bytes) -> int:
        """Return the size of a set. A large set is scanned only the first time."""
        size = self._sizes.get(prefix)
        if size is None:
            size = sum(1 for _ in self.iter_member_keys(prefix))
            if size >= _LARGE_SET_MEMBERS:
                if len(self._sizes) >= CACHED_CELLS_MAX:
                    self._sizes.clear()
                self._sizes[prefix] = size
        return size

    def write(self, cell: TableCacheEntry, value: Any) -> None:
        is_new = cell.value is ABSENT
        super().write(cell, value)
        if self._sizes and is_new:
            self._change_size(cell, 1)

    def delete(self, cell: TableCacheEntry) -> None:
        if self._sizes and cell.value is not ABSENT:
            self._change_size(cell, -1)
        super().delete(cell)

    def _change_size(self, cell: TableCacheEntry, change: int) -> None:
        if (prefix := self._get_set_prefix(cell)) in self._sizes:
            self._sizes[prefix] += change

    def _get_set_prefix(self, cell: TableCacheEntry) -> bytes:
        is_windowed = cast("SetTableCodec", self.codec).is_windowed
        *_, member = split_member_key(cell.store_key, windowed=is_windowed)
        return cell.store_key.removesuffix(member)

    def on_commit(self) -> None:
        if self.expired.keys:
            self._sizes.clear()
        super().on_commit()

    def on_abort(self) -> None:
        self._sizes.clear()
        super().on_abort()

    def find_equal_key(
        self, key: Any, store_key: bytes, seek: Seek, mark_at: Callable[[bytes], bytes | None]
    ) -> bytes:
        """Return the store key to use for ``key``, which is a (set key, member) pair.

        Equal values can have different encodings, such as 1 and 1.0. If the set key or the member
        is already stored under another encoding, the result uses that encoding. Otherwise the
        result is ``store_key``, the normal encoding of ``key``.
        """
        (of_set, member), codec = key, cast("SetTableCodec", self.codec)
        own = codec.encode_prefix(of_set)
        prefixes, text = self.find_equal_prefixes(of_set, seek) or [own], store_key[len(own) :]
        if prefixes != [own]:
            prefixes = [each for each in prefixes if _has_members(each, seek, mark_at)] or [own]
        is_varied = self.store_keys.may_have_other_key_encoding(count_equal_key_encodings(member))
        for prefix in prefixes:
            for found in iter_equal_keys(member, prefix, seek) if is_varied else ():
                if mark_at(found) is not None and has_same_quote_count(found[len(prefix) :], text):
                    return found
            if prefix != own and mark_at(prefix + text) is not None:
                return prefix + text
        return store_key if own in prefixes else prefixes[0] + text

    def find_equal_prefixes(self, key: Any, seek: Seek) -> list[bytes]:
        """Return the store key prefixes of all sets stored under a key equal to ``key``.

        Equal keys can have different encodings: the set for the key 1 may be stored under 1.0.
        If no other encoding of ``key`` can be in the store, the search is skipped and the list
        is empty.
        """
        codec = cast("SetTableCodec", self.codec)
        is_varied = self.store_keys.may_have_other_key_encoding(codec.variety(key))
        return [*codec.iter_equal_prefixes(key, seek)] if is_varied else []

    def check_write_size(self, cell: TableCacheEntry, row: bytes) -> None:
        """Reject an oversized member immediately, as even its removal would be too large."""
        self.check_entry_size(cell.store_key, row)

    def check_entry_size(self, store_key: bytes, row: bytes | None) -> None:
        """Raise `RecordTooLarge` if Kafka would reject the record that adds a member."""
        del row
        codec = cast("SetTableCodec", self.codec)
        if excess := self.size_limit.describe_excess(*codec.encode_operation(ADD, store_key)):
            _, key, _ = split_member_key(store_key, windowed=codec.is_windowed)
            raise build_size_error(f"Table {codec.name}: a member of the set", key, excess)

    def seal(self) -> PartitionRowChanges:
        """Return the changes to commit, with one add or discard operation per changed member."""
        rows = PartitionRowChanges()
        codec = cast("SetTableCodec", self.codec)
        rows.changelog_values = []
        for cell in self.dirty:
            self._add_changelog_operation(
                rows, cell.store_key, ABSENT if cell.value is ABSENT else True, codec
            )
        for store_key in self.expired.keys:
            self._add_changelog_operation(rows, store_key, ABSENT, codec)
        if self.closed is not None:
            self.closed.add_to(rows, b"")  # It writes a metadata record, and no row.
        return rows

    @staticmethod
    def _add_changelog_operation(
        rows: PartitionRowChanges, store_key: bytes, value: Any, codec: SetTableCodec
    ) -> None:
        present = value is not ABSENT
        key, member = codec.encode_operation(ADD if present else DISCARD, store_key)
        rows.store_keys.append(store_key)
        rows.values.append(PRESENT if present else None)
        rows.changelog_keys.append(key)
        cast("list[bytes | None]", rows.changelog_values).append(member)

    def clear_epoch_state(self) -> None:
        """Clear the index of changed set members, after a commit or abort."""
        super().clear_epoch_state()
        self._changed.clear()
        self._sorted = 0

    def iter_member_keys(self, prefix: bytes) -> Iterator[bytes]:
        """Iterate over the store keys of one set's members, including uncommitted changes.

        ``prefix`` identifies the set: the store keys of all its members start with it.
        """
        for cell in self.dirty[self._sorted :]:
            self._changed.setdefault(self._get_set_prefix(cell), {})[cell.store_key] = cell
        self._sorted = len(self.dirty)
        changed = self._changed.get(prefix, {})
        for store_key, _ in self.store.scan(
            self.codec.name, prefix, build_set_key_range_end(prefix)
        ):
            if store_key not in changed:
                yield store_key
        for store_key, cell in changed.items():
            if cell.value is not ABSENT:
                yield store_key


class ExpiringSetPartition(SetTablePartition, ExpiringWindowPartition):
    """One partition of a windowed set table with ``expires=``."""


class TableBackedSet(MutableSet[V]):
    """The mutable set that a set table holds for one key.

    Changes are committed with the current transaction. Operators such as ``|`` return ordinary
    sets.
    """

    __slots__ = ("_key", "_table")

    def __init__(self, table: _SetTable, key: Any) -> None:
        self._table = table
        self._key = key

    @classmethod
    def _from_iterable(cls, it: Iterable[Any]) -> Any:
        return set(it)

    def __contains__(self, member: object) -> bool:
        return self._table.found((self._key, member)) is not ABSENT

    def __iter__(self) -> Iterator[V]:
        if not (members := self._table.members(self._key)):
            self._table.note_missed_lookup(self._key, has_cell=False)
        return iter(members)

    def __len__(self) -> int:
        if not (count := self._table.count_members(self._key)):
            self._table.note_missed_lookup(self._key, has_cell=False)
        return count

    def __repr__(self) -> str:
        return repr(set(self))

    def _get_member_cell(self, member: Any) -> tuple[TablePartition, TableCacheEntry]:
        part = self._table.part_for_write(self._key)
        return part, part.cell_to_write((self._key, member))

    @callable_from_any_thread
    def add(self, value: V) -> None:
        """Add a member."""
        part, cell = self._get_member_cell(value)
        if cell.fresh and cell.value is ABSENT:
            part.write(cell, True)

    @callable_from_any_thread
    def discard(self, value: V) -> None:
        """Remove a member if it is present."""
        part, cell = self._get_member_cell(value)
        if not (cell.fresh and cell.value is ABSENT):
            part.delete(cell)

    def clear(self) -> None:
        """Remove all members."""
        self.difference_update(self)

    def update(self, *others: Iterable[V]) -> None:
        """Add all members of ``others``."""
        for other in others:
            for member in list(other):
                self.add(member)

    def difference_update(self, *others: Iterable[Any]) -> None:
        """Remove all members of ``others``."""
        for other in others:
            for member in list(other):
                self.discard(member)

    def intersection_update(self, *others: Iterable[Any]) -> None:
        """Keep only members that are in all ``others``."""
        for member in set(self) - set(self).intersection(*others):
            self.discard(member)

    def symmetric_difference_update(self, other: Iterable[Any]) -> None:
        """Keep only the members that are in exactly one of the two sets."""
        wanted = set(self).symmetric_difference(other)
        self.difference_update(set(self) - wanted)
        self.update(wanted)

    def union(self, *others: Iterable[Any]) -> set[Any]:
        """Return a set of the members of this set and all ``others``."""
        return set(self).union(*others)

    def intersection(self, *others: Iterable[Any]) -> set[Any]:
        """Return a set of the common members."""
        return set(self).intersection(*others)

    def difference(self, *others: Iterable[Any]) -> set[Any]:
        """Return a set of the members that are in none of ``others``."""
        return set(self).difference(*others)

    def symmetric_difference(self, other: Iterable[Any]) -> set[Any]:
        """Return a set of the members that are in exactly one of the two sets."""
        return set(self).symmetric_difference(other)

    def issubset(self, other: Iterable[Any]) -> bool:
        """Return whether all members of this set are in ``other``."""
        return set(self).issubset(other)

    def issuperset(self, other: Iterable[Any]) -> bool:
        """Return whether all members of ``other`` are in this set."""
        return set(self).issuperset(other)

    def copy(self) -> set[V]:
        """Return the members as an ordinary set."""
        return set(self)


class WindowedSetsOfKey(WindowSet, faust_sets.SetWindowSet):  # pyright: ignore[reportIncompatibleVariableOverride] - both find it in the wrapper
    """The sets of one key in a windowed set table, which has a separate set per window.

    Adding or discarding a member changes the set of every window that contains the current
    record.
    """

    def _get_value_at_time(self, timestamp: float) -> Any:
        wrapper: Any = self.wrapper
        table = self.table
        window = wrapper.find_window_of_key(self.key, timestamp)
        wrapper.check_window_is_open(self.key, window)
        return table[(self.key, window)]

    @callable_from_any_thread
    def _apply_set_operation(self, op: str, element: Any, event: Any = None) -> None:
        wrapper: Any = self.wrapper
        table = self.table
        part = table.part_for_write(self.key)
        record = event or self.event
        timestamp = wrapper.get_timestamp(record)
        write = self.key, getattr(set, op), element
        only = wrapper.select_open_windows(part, record, timestamp, write, event)
        windows = wrapper.find_windows(timestamp) if only is None else only
        for window_range in windows:
            getattr(table[(self.key, window_range)], op)(element)
        if windows or only is None:
            wrapper.on_set_key(self.key, element)
        wrapper.advance_clock(part, record, timestamp)


class WindowedSetTableWrapper(WindowWrapper):
    """A windowed set table."""

    ValueType = WindowedSetsOfKey

    def __init__(self, table: StoredTable, **options: Any) -> None:
        if options.get("key_index"):
            raise ConfigError(
                f"Set table {table.name}: key_index=True is not supported (nor is it in Faust). No "
                "records were processed. Remove it. To iterate over the keys, also write them to a "
                "Table with the same windows and key_index=True."
            )
        super().__init__(table, **options)


class _SetTable(Table[K, Any], Generic[K, V]):
    """The base class of set tables and global set tables."""

    WindowWrapper = WindowedSetTableWrapper
    expiring_partition = ExpiringSetPartition
    kind = TableKindBehavior(
        SetTablePartition, partial(SetTableCodec, is_windowed=False), StoreKeyLayout.SETS
    )
    windowed = TableKindBehavior(
        SetTablePartition, partial(SetTableCodec, is_windowed=True), StoreKeyLayout.WINDOWED_SETS
    )

    if TYPE_CHECKING:  # The windows of a set have the methods of a set, which `WindowSet` lacks.
        tumbling: Callable[..., Any]
        hopping: Callable[..., Any]

    def __init__(self, app: AppT, **options: Any) -> None:
        if options.get("on_window_close") is not None:
            raise ConfigError(
                f"Set table {options.get('name')}: on_window_close is not supported, because the "
                "members of a set expire individually. No records were processed. Use a Table with "
                "list values, or remove on_window_close."
            )
        super().__init__(app, **options)
        # Faust binds both to the current event loop, but another one will run them.
        self.loop = None
        manager: Any = cast("faust_sets.SetTable", self).manager
        manager.loop = None
        if manager.enabled:
            manager.agent.uses = (self,)  # Inspection does not follow Faust's code.
            self.alike = frozenset([manager.topic.get_topic_name()])
        if not is_json_serializer(self.key_serializer) or not is_json_serializer(
            self.value_serializer
        ):
            raise ConfigError(
                f"Set table {self.name} requires JSON serializers, because its changelog stores "
                "keys and members as JSON. No records were processed. Use key and value types that "
                "are encoded as JSON."
            )

    def _new_changelog_topic(self, **options: Any) -> TopicT:
        """Declare the changelog topic, with unlimited retention and without compaction.

        A restore needs every add and discard operation.
        """
        del options
        retention = {"retention.ms": "-1", "retention.bytes": "-1"}
        return self._declare_changelog_topic(retention, compacting=False, deleting=True)

    @callable_from_any_thread
    def members(self, key: Any) -> list[Any]:
        """Return the members of a key's set. In an agent, uncommitted changes are included."""
        codec = self._get_codec(self.part_for_read(key))
        prefixes = self._find_set_prefixes(key)
        return [
            codec.decode_key(row)[1]
            for prefix in prefixes
            for row in self._member_store_keys(key, prefix)
        ]

    @callable_from_any_thread
    def count_members(self, key: Any) -> int:
        part, prefixes = self.part_for_read(key), self._find_set_prefixes(key)
        if part is None or isinstance(self, ReplicatedTable):
            return sum(1 for prefix in prefixes for _ in self._member_store_keys(key, prefix))
        return sum(map(cast("SetTablePartition", part).count_members, prefixes))

    def _get_codec(self, part: TablePartition | None) -> Any:
        return self.create_codec() if part is None else part.codec

    def _find_set_prefixes(self, key: Any) -> Iterable[bytes]:
        """Return all store key prefixes under which the members of a key's set may be stored.

        There can be several for two reasons. Equal keys, such as 1 and 1.0, have different
        encodings. And a ``bytes`` key may be embedded unchanged, or as its repr.
        """
        own = self.part_for_read(key)
        if own is not None and own.placement is not None:
            own.placement.check(own.get_table_key((key, None)), is_write=False)
        parts = self.parts.values() if own is None or isinstance(self, ReplicatedTable) else [own]
        prefixes = dict.fromkeys(self._get_codec(own).all_prefixes(key))
        for part in cast("Iterable[SetTablePartition]", parts):
            seek = (
                committed_key_seeker(part.store, self.name) if own is None else part.store_keys.seek
            )
            prefixes |= dict.fromkeys(part.find_equal_prefixes(key, seek))
        return prefixes

    def _member_store_keys(self, key: Any, prefix: bytes) -> Iterable[bytes]:
        part = self.part_for_read(key)
        if part is not None:
            return cast("SetTablePartition", part).iter_member_keys(prefix)
        return [
            row
            for each in self.parts.values()
            for row in each.store.scan_keys(self.name, prefix, build_set_key_range_end(prefix))
        ]

    def __getitem__(self, key: K) -> TableBackedSet[V]:
        return TableBackedSet(self, key)

    def get(self, key: Any, default: Any = ABSENT) -> Any:
        """Return the set of a key.

        Args:
            key: The key to read.
            default: If given, it is returned instead of an empty set.
        """
        return TableBackedSet(self, key) if default is ABSENT or key in self else default

    def __contains__(self, key: object) -> bool:
        prefixes = self._find_set_prefixes(key)
        if any(True for prefix in prefixes for _ in self._member_store_keys(key, prefix)):
            return True
        self.note_missed_lookup(key, has_cell=False)
        return False

    def _iter_store_prefixes(self, forms: Iterable[bytes]) -> Iterator[bytes]:
        """A store key begins with the length of the set's key, so each length has its own range."""
        seeks = [part.store_keys.seek for part in self.parts.values()]
        if isinstance(self, ReplicatedTable) and self.replica is not None:
            seeks.append(partial(self.replica.first_key, skipped=self.parts))
        length = 0
        while found := [*filter(None, (seek(encode_key_length(length), END) for seek in seeks))]:
            length = len(split_member_key(min(found), windowed=False)[1])
            yield from (encode_key_length(length) + each for each in forms if len(each) <= length)
            length += 1

    def _iter_items(self, selection: RowSelection) -> Iterator[tuple[Any, Any]]:
        seen: set[Any] = set()
        for (key, _), _ in super()._iter_items(selection):
            if key not in seen:
                seen.add(key)
                yield key, TableBackedSet(self, key)

    def __setitem__(self, key: Any, value: Any) -> NoReturn:
        del value
        self._raise_unsupported(f"table[{key!r}] = ...")

    def __delitem__(self, key: Any) -> NoReturn:
        self._raise_unsupported(f"del table[{key!r}]")

    def pop(self, key: Any, *default: Any) -> NoReturn:
        """Not supported. Use `table[key].clear()` to empty a set.

        Args:
            key: Ignored.
            *default: Ignored.

        Raises:
            NotImplementedError: Always.
        """
        del default
        self._raise_unsupported(f"table.pop({key!r})")

    def _raise_unsupported(self, operation: str) -> NoReturn:
        raise NotImplementedError(
            f"Set table {self.name}: {operation} is not supported (nor is it in Faust). Nothing "
            "was written. Modify the set with table[key].add(member), .discard(member) or .clear()."
        )

    @callable_from_any_thread
    def clear(self) -> None:
        """Empty all sets in the partition of the current record."""
        part = self.part_for_write()
        StoredTable.check_scan(self)  # A global table clears only one partition too.
        for key, _ in list(part.items()):
            part.delete(part.cell_to_write(key))


class SetTable(  # pyright: ignore[reportIncompatibleMethodOverride, reportIncompatibleVariableOverride]
    _SetTable[K, V], faust_sets.SetTable
):
    """A `Table` whose values are sets. `app.SetTable(name, ...)` returns it.

    `table[key]` returns a mutable set with the usual methods, such as `add`, `discard` and `clear`.
    Each member is stored separately, so an update does not rewrite the set. Keys and members must
    be encodable as JSON. Assigning, deleting or popping a whole set raises `NotImplementedError`,
    and `on_window_close` is not supported.
    """


class SetGlobalTable(  # pyright: ignore[reportIncompatibleMethodOverride, reportIncompatibleVariableOverride]
    _SetTable[K, V], ReplicatedTable[K, Any], faust_sets.SetGlobalTable
):
    """A `SetTable` that every worker can read in full. `app.SetGlobalTable` returns it.

    The set of a key is the union of its members in all partitions. A write must have its record's
    key in the key of the set, or in the member, unless the table has `per_partition=True`.
    """

    def _member_store_keys(self, key: Any, prefix: bytes) -> Iterable[bytes]:
        rows: dict[bytes, None] = {}
        part = self.part_for_read(key)
        if part is not None:
            self.check_lookup(part, (key, None))
        stop = build_set_key_range_end(prefix)
        for each in self.parts.values():
            if part is None:
                rows.update(dict.fromkeys(each.store.scan_keys(self.name, prefix, stop)))
            else:
                rows.update(dict.fromkeys(cast("SetTablePartition", each).iter_member_keys(prefix)))
        if self.replica is not None:
            rows.update(dict.fromkeys(self.replica.scan_keys(prefix, stop, self.parts)))
        return rows
