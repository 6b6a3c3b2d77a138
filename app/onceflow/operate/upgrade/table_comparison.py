"""Compares a table that a new version has rebuilt with the old version's table.

The contents of both tables are reconstructed from their changelogs.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from hashlib import blake2b
from itertools import chain
from operator import eq
from typing import Any, Final, NamedTuple

from onceflow.decisions.joins.stream_join import JoinInterval
from onceflow.decisions.upgrade.table_manifest import ShadowTablePlan
from onceflow.engine.serde.value_codec import canonicalize_row
from onceflow.engine.tables.row_decoders import (
    AggregateRowDecoder,
    JoinBufferDecoder,
    RowDecoder,
    SessionAggregateDecoder,
    TableRowDecoder,
    TimerOrSessionRowDecoder,
    VersionedRowDecoder,
    WindowBounds,
    adapt_decoder_to_row_format,
)
from onceflow.engine.tables.table import WINDOW_TYPES
from onceflow.errors import DeserializationError, TaskCorrupted
from onceflow.kafka.records import RecordRun
from onceflow.operate.state.changelog_entries import fold_changelog_to_rows
from onceflow.operate.state.comparable_entries import (
    EntryKey,
    decode_entry_value,
    extract_comparable_entries,
    is_entry_window_expired,
    is_internal_row,
)
from onceflow.serialization.json_parsing import encode_plain_json
from onceflow.serialization.stored_value import is_row_expired, strip_write_time
from onceflow.state.restore import StoreKeyLayout
from onceflow.text_sanitizing import format_timestamp

_ROW_BYTES_MAX: Final = 128
"""The size above which a table value is shortened for a comparison, to save memory.

Only a digest and the first bytes of a larger value are kept.
"""

_EXAMPLE_BYTES: Final = 60
"""Number of bytes of a value that are shown in an example of a difference."""

_DIGEST_PREFIX: Final = b"\xff\x00digest"
"""The prefix that marks a shortened table value.

To save memory in a comparison, a large value is replaced by its digest and its first bytes.
"""

_DIGEST_BYTES: Final = 16

_DECODERS: Final[dict[str, RowDecoder]] = {
    "table": TableRowDecoder(StoreKeyLayout.PLAIN, json_keys=True, json_values=True),
    "set": TableRowDecoder(StoreKeyLayout.SETS, json_keys=True, json_values=True),
    "windowed set": TableRowDecoder(StoreKeyLayout.WINDOWED_SETS, json_keys=True, json_values=True),
    "windows": TableRowDecoder(StoreKeyLayout.WINDOWED, json_keys=True, json_values=True),
    "timers": TimerOrSessionRowDecoder(StoreKeyLayout.WINDOWED, json_keys=True, json_values=True),
    "wall-clock timers": TimerOrSessionRowDecoder(
        StoreKeyLayout.WINDOWED, json_keys=True, json_values=True
    ),
    "versioned": VersionedRowDecoder(StoreKeyLayout.WINDOWED, json_keys=True, json_values=True),
}

_DECLARED_DECODERS: Final[dict[str, type[RowDecoder]]] = {
    "aggregate": AggregateRowDecoder,
    "session aggregate": SessionAggregateDecoder,
}
"""Maps each kind of aggregate table to the class that decodes its rows.

The row format depends on how the application declares the aggregate. So this module does
not create these decoders. It looks for an instance of the class among the application's
decoders.
"""

_DECODE_ERRORS: Final = (DeserializationError, TaskCorrupted, ValueError, TypeError)
"""The errors that a decoder raises when it is given rows of the wrong kind of table."""


def select_row_decoder(table: ShadowTablePlan, declared: Iterable[RowDecoder]) -> RowDecoder | None:
    """Return a row decoder for comparing a table in the two versions of a blue/green upgrade.

    Most kinds of table can be decoded from their definition in the upgrade plan. The other
    kinds need a decoder from the application's code. Return None if no decoder fits, in which
    case the table cannot be compared.

    Args:
        table: The standby version's plan for filling the table.
        declared: The decoders that the imported application has for this table. They are
            looked up under both the old and the new name, in case the table was renamed.
    """
    kind = table.definition.traits.get("kind", "")
    if (interval := get_join_interval(table)) is not None:
        return JoinBufferDecoder(
            StoreKeyLayout.WINDOWED, json_keys=True, json_values=True, interval=interval
        )
    if kind in WINDOW_TYPES and not table.definition.owner:
        decoder = TableRowDecoder(StoreKeyLayout.WINDOWED, json_keys=True, json_values=True)
        return adapt_decoder_to_row_format(decoder, WINDOW_TYPES[kind].row_format)
    if kind not in _DECLARED_DECODERS:
        return None if table.definition.owner else _DECODERS.get(kind)
    fitting = (each for each in declared if type(each) is _DECLARED_DECODERS[kind])
    return None if table.difference else next(fitting, None)


def is_user_timer_table(table: ShadowTablePlan) -> bool:
    """Return whether a table holds timers that the user has declared."""
    return table.definition.traits.get("kind") == "timers" and not table.definition.owner


def get_window_lookback_ms(table: ShadowTablePlan) -> int:
    """Return how far back in time a read of this table looks, in milliseconds.

    The result is the window size for sliding windows, and 0 for other tables. It equals
    `WindowType.lookback_ms`, but comes from the table definition that was published for a
    blue/green upgrade.
    """
    window_type = WINDOW_TYPES.get(table.definition.traits["kind"])
    return 0 if window_type is None else get_table_duration_ms(table, window_type.lookback_trait)


def get_table_duration_ms(table: ShadowTablePlan, trait: str) -> int:
    """Return a duration, such as the window size, from a table's definition.

    Each version of a blue/green upgrade publishes its table definitions as named *traits*.
    ``trait`` is such a name, for example ``"window size"``. Return 0 if the table has no such
    trait.
    """
    return int(table.definition.traits.get(trait, "0").removesuffix(" ms"))


def get_join_interval(table: ShadowTablePlan) -> JoinInterval | None:
    """If ``table`` is the buffer of a stream-stream join, return the join's time interval.

    Return None for any other table.
    """
    text = table.definition.traits.get("interval")
    return None if text is None else JoinInterval(*map(int, text.removesuffix(" ms").split(" to ")))


class RowLocation(NamedTuple):
    """Identifies a row when two tables are compared: (partition number, store key).

    If the two tables have different partition counts, the same key can be in different
    partitions. The partition number is then always 0, so that rows are matched by key alone.
    """

    number: int
    store_key: bytes


class VersionEntryDifference(NamedTuple):
    """A table entry whose value differs between an upgrade's active version and its standby.

    ``active`` and ``standby`` are the two values. A value is None if that version lacks the entry.
    In a timer table, each value is a pair ``(window, timer value)``. The start of the window is the
    timer's due time.
    """

    key: EntryKey
    active: Any
    standby: Any


class RebuildComparisonResult(NamedTuple):
    """The result of comparing a rebuilt table with the same table in the active version.

    In a blue/green upgrade, the standby version rebuilds the table from the input.

    Attributes:
        compared: The number of entries that were compared.
        differences: The entries that differ, in no particular order.
        unsettled: The number of rows that were skipped because they changed during the
            comparison.
        has_due: Whether the rebuilt table has yet to close windows or fire timers that the
            active version has already closed or fired.
    """

    compared: int
    differences: list[VersionEntryDifference]
    unsettled: int
    has_due: bool


class RebuiltTableComparator:
    """Compares a table that the standby has rebuilt with the active version's table.

    The comparator keeps a copy of each table in memory. The caller fills the copies by passing
    changelog records to `apply_run`.

    Args:
        decoder: The decoder for the rows of the two tables.
        changelogs: The changelog topics of the active version's table and of the standby's table.
        is_copartitioned: Whether the two changelogs have the same number of partitions.
        has_timers: Whether the entries are timers. A key has at most one timer.

    Attributes:
        is_readable: False once ``decoder`` has failed on a row, which means that the row belongs to
            another kind of table.
    """

    def __init__(
        self,
        decoder: RowDecoder,
        changelogs: tuple[str, str],
        *,
        is_copartitioned: bool,
        has_timers: bool,
    ) -> None:
        self.changelogs = changelogs
        self.is_readable = True
        self._decoder = decoder
        self._is_copartitioned = is_copartitioned
        self._has_timers = has_timers
        self._has_simple_rows = type(decoder) is TableRowDecoder
        self._active: dict[int, dict[bytes, bytes]] = defaultdict(dict)
        self._standby: dict[int, dict[bytes, bytes]] = defaultdict(dict)
        self._unequal: set[RowLocation] = set()
        self._touched: dict[str, set[RowLocation]] = {}
        """The rows that were written since the last comparison, by changelog topic.

        The dict is empty until the first comparison.
        """
        self._changing: dict[str, set[RowLocation]] = {}
        """Maps each changelog topic to the rows that the next comparison should skip.

        These rows were written after the call of `ignore_further_writes`.
        """

    def apply_run(self, run: RecordRun) -> None:
        """Apply changelog records to the in-memory copy of the active or the standby table.

        The topic of ``run`` determines which copy is updated. A call for one copy may run
        concurrently with a call for the other copy.
        """
        number = run.number if self._is_copartitioned else 0
        rows = (self._active if run.topic == self.changelogs[0] else self._standby)[number]
        try:
            changed = (
                fold_changelog_to_rows(self._decoder.layout, run.keys, run.values)
                if self.is_readable
                else {}
            )
        except _DECODE_ERRORS:
            self.is_readable = False
            return
        if self._decoder.layout is not StoreKeyLayout.PLAIN or self._decoder.metadata_keys:
            changed = {
                k: row for k, row in changed.items() if not is_internal_row(self._decoder, k)
            }
        for store_key, row in changed.items():
            if row is None:
                rows.pop(store_key, None)
            elif len(row) > _ROW_BYTES_MAX and self._has_simple_rows:
                rows[store_key] = _shorten_value(row)
            else:
                rows[store_key] = row
        for written in (self._touched, self._changing):
            if run.topic in written:
                written[run.topic].update(RowLocation(number, store_key) for store_key in changed)

    def ignore_further_writes(self, *, is_active: bool) -> None:
        """Make the next comparison skip every row that the given version writes from now on.

        While the two versions run at different offsets, such a row may differ without being
        wrong. ``is_active`` selects the active version if True, and the standby if False.
        """
        self._changing[self.changelogs[0 if is_active else 1]] = set()

    def compare(
        self, closed_ms: Callable[[int], tuple[int | None, int | None]], *, is_paused: bool
    ) -> RebuildComparisonResult | None:
        """Compare the standby's table with the active version's, ignoring expired entries.

        Return None if the rows cannot be decoded. This call blocks.

        Args:
            closed_ms: A function that takes a partition number, and returns two cutoff times: the
                active version's and the standby's. Entries have expired up to the cutoff. A
                cutoff is None if nothing has expired.
            is_paused: Whether the cutover has paused both versions at the same input offsets.
                If False, the comparison skips the rows that were written after
                `ignore_further_writes`.
        """
        changing = set[RowLocation]().union(*(() if is_paused else self._changing.values()))
        self._changing = {}
        self._update_unequal_rows()
        by_partition: dict[int, list[bytes]] = defaultdict(list)
        for number, store_key in self._unequal - changing:
            by_partition[number].append(store_key)
        differences, has_due = list[VersionEntryDifference](), False
        try:
            for number, store_keys in by_partition.items():
                active_ms, standby_ms = closed_ms(number)
                active, _ = self._get_open_entries(self._active[number], store_keys, active_ms)
                standby, due = self._get_open_entries(self._standby[number], store_keys, standby_ms)
                differences += _diff_entries(active, standby)
                has_due |= due > 0
        except _DECODE_ERRORS:
            self.is_readable = False
        if not self.is_readable:
            return None
        only_standby = sum(key not in self._active[number] for number, key in self._unequal)
        unsettled = len(self._unequal & changing)
        compared = sum(map(len, self._active.values())) + only_standby - unsettled
        return RebuildComparisonResult(
            max(compared, len(differences)), differences, unsettled, has_due
        )

    def _update_unequal_rows(self) -> None:
        active, standby = self._active, self._standby
        touched = set[RowLocation]().union(*self._touched.values())
        self._unequal -= touched
        every = (
            (number, key)
            for number in active.keys() | standby.keys()
            for key in chain(active[number], standby[number].keys() - active[number].keys())
        )
        # Rows that differ only in serialization are not decoded again while output is paused.
        is_same = _are_values_equivalent if self._has_simple_rows else eq
        self._unequal.update(
            RowLocation(number, key)
            for number, key in (touched if self._touched else every)
            if not is_same(active[number].get(key), standby[number].get(key))
        )
        self._touched = {topic: set() for topic in self.changelogs}

    def _get_open_entries(
        self, rows: dict[bytes, bytes], store_keys: Collection[bytes], closed_ms: int | None
    ) -> tuple[dict[EntryKey, Any], int]:
        """Decode the rows at ``store_keys``, and return (unexpired entries, expired count).

        ``closed_ms`` is the time up to which entries have expired, or None if nothing has
        expired. For a table with a wall-clock TTL, ``closed_ms`` is a wall-clock time.
        """
        stored = {key: rows[key] for key in store_keys if key in rows}
        if self._has_simple_rows and self._decoder.layout is StoreKeyLayout.PLAIN:
            live = [each for each in stored.items() if not is_row_expired(each[1], 0, closed_ms)]
            return extract_comparable_entries(self._decoder, live), len(stored) - len(live)
        entries = extract_comparable_entries(self._decoder, stored.items())
        found = {
            key: at
            for key, at in entries.items()
            if not is_entry_window_expired(self._decoder, key, closed_ms)
        }
        due = len(entries) - len(found)
        if self._has_timers:
            return {key._replace(window=None): (key.window, at) for key, at in found.items()}, due
        return found, due

    def list_keys_with_other_windows(
        self, closed_ms: Callable[[int], tuple[int | None, int | None]]
    ) -> list[str] | None:
        """Return the keys whose open windows have other values, whatever their bounds are.

        Return None if the rows cannot be decoded. This call blocks.
        """
        found: list[str] = []
        try:
            for number in sorted(self._active.keys() | self._standby.keys()):
                copies = self._active[number], self._standby[number]
                active, standby = map(self._number_open_windows, copies, closed_ms(number))
                keys = sorted({each.key.inner for each in _diff_entries(active, standby)})
                found += map(self._describe_key, keys)
        except _DECODE_ERRORS:
            self.is_readable = False
        return found if self.is_readable else None

    def _number_open_windows(
        self, rows: dict[bytes, bytes], closed_ms: int | None
    ) -> dict[EntryKey, Any]:
        """Return the open entries, with their position among their key's instead of a window."""
        entries, _ = self._get_open_entries(rows, rows.keys(), closed_ms)
        counts, found = Counter[bytes](), dict[EntryKey, Any]()
        for key in sorted(entries, key=lambda e: (e.window and e.window.start_ms, e[2:])):
            counts[key.inner] += 1
            found[key._replace(window=None, ordinal=counts[key.inner])] = entries[key]
        return found

    def _describe_key(self, inner: bytes) -> str:
        return _truncate_for_display(encode_plain_json(self._decoder.format_key(inner)))

    def is_entry_different(self, store_key: bytes) -> bool:
        """Return whether a key's value differs between the active version and the standby.

        All partitions are checked. The table must be a plain (non-windowed) table.
        """
        return not all(
            _are_values_equivalent(
                self._active[number].get(store_key), self._standby[number].get(store_key)
            )
            for number in self._active.keys() | self._standby.keys()
        )

    def find_earliest_window_start_ms(self) -> int | None:
        """Return the start time of the earliest window or session in the two compared tables.

        This call blocks.
        """
        partitions = chain(self._active.values(), self._standby.values())
        keys = (
            key
            for rows in partitions
            for key in extract_comparable_entries(self._decoder, rows.items())
        )
        try:
            return min((key.window.start_ms for key in keys if key.window), default=None)
        except _DECODE_ERRORS:
            self.is_readable = False
            return None

    def describe_difference(
        self, difference: VersionEntryDifference, versions: tuple[str, str]
    ) -> str:
        """Return one line that shows an entry's value in the active version and in the standby.

        ``versions`` has the application ids of these two versions.
        """
        key = difference.key
        since = f" in the window from {_format_window_start(key.window)}" if key.window else ""
        values = map(self._describe_value, difference[1:])
        both = ", ".join(f"{value} in {name}" for value, name in zip(values, versions, strict=True))
        return f"{self._describe_key(key.inner)}{since} ({both})"

    def _describe_value(self, value: Any) -> str:
        if value is None:
            return "no timer" if self._has_timers else "no entry"
        if self._has_timers:
            return f"a timer for {_format_window_start(value[0])}"
        if isinstance(value, bytes) and value.startswith(_DIGEST_PREFIX):
            return _truncate_for_display(value[len(_DIGEST_PREFIX) + _DIGEST_BYTES :])
        return _truncate_for_display(encode_plain_json(decode_entry_value(self._decoder, value)))


def _diff_entries(
    active: dict[EntryKey, Any], standby: dict[EntryKey, Any]
) -> Iterator[VersionEntryDifference]:
    for key in chain(active, (key for key in standby if key not in active)):
        if not _are_values_equivalent(active.get(key), standby.get(key)):
            yield VersionEntryDifference(key, active.get(key), standby.get(key))


def _are_values_equivalent(one: Any, other: Any) -> bool:
    """Return whether two table values are equal, even if they are serialized differently.

    For example, the order of JSON fields does not matter, and ``1`` equals ``1.0``.
    """
    if isinstance(one, bytes) and isinstance(other, bytes):
        if one == other or not (one.startswith(_DIGEST_PREFIX) or other.startswith(_DIGEST_PREFIX)):
            return one == other or canonicalize_row(one) == canonicalize_row(other)
        return _compute_digest(one) == _compute_digest(other)
    match one, other:
        case (WindowBounds() as window, value), (WindowBounds() as other_window, other_value):
            return window.start_ms == other_window.start_ms and _are_values_equivalent(
                value, other_value
            )
        case _:
            return one == other


def _compute_digest(value: bytes) -> bytes:
    if value.startswith(_DIGEST_PREFIX):
        return value[len(_DIGEST_PREFIX) :][:_DIGEST_BYTES]
    return blake2b(canonicalize_row(value), digest_size=_DIGEST_BYTES).digest()


def _shorten_value(row: bytes) -> bytes:
    """Return a short replacement for a large table value, to save memory in a comparison.

    The replacement consists of:

    - a digest of the value, by which it is compared;
    - the first bytes of the value, to show as an example;
    - the entry's write time, if the table has a TTL.
    """
    value = strip_write_time(row)
    excerpt = value.lstrip()[: _EXAMPLE_BYTES + 1]
    return _DIGEST_PREFIX + _compute_digest(value) + excerpt + row[len(value) :]


def _truncate_for_display(text: bytes) -> str:
    excerpt = " ".join(text[:_EXAMPLE_BYTES].decode(errors="replace").split())
    return excerpt + ("..." if len(text) > _EXAMPLE_BYTES else "")


def _format_window_start(window: WindowBounds) -> str:
    return f"{format_timestamp(window.start_ms / 1000)} UTC"
