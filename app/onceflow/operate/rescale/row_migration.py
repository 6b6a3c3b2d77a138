"""Moves table rows to their new changelog partitions during a rescale.

A row belongs in the same partition as the input record that wrote it. So the move needs that
record's key, but the changelog has only the table key. The two keys are usually equal, but may
be encoded differently: the table key may be stored as JSON or as the record's raw bytes.
`KeyPartitioningChecker` tries each possible encoding. With the right encoding, every key hashes
to the partition that currently holds its row. This test also shows whether the table is keyed
by record keys at all.

All rows are copied first, chunk by chunk in changelog order. Only then are they deleted from
their old partition. An earlier deletion could let Kafka compact away rows that are not yet
copied. Meanwhile, a `ScratchStore` holds the keys to delete.

If the copy of a partition was interrupted, its copies are deleted and the copy
restarts. Resuming could bring back a deleted row. Suppose that the copy stops after a row's
value, but before the tombstone that deletes the row. Kafka drops that tombstone after
``delete.retention.ms``. A resumed copy would never see the tombstone, so the row would survive
in the new partition.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from math import gcd
from operator import itemgetter
from typing import Any, Final, NamedTuple

from onceflow.decisions.rescale_plan import (
    KeyPartitioningChecker,
    PartitionCopyProgress,
    list_new_partitions_for_split,
)
from onceflow.engine.tables.row_decoders import (
    AggregateRowDecoder,
    JoinBufferDecoder,
    RowDecoder,
    decode_for_display,
)
from onceflow.errors import ConfigError
from onceflow.kafka.changelog_reader import LOG_START
from onceflow.kafka.cli_transaction_writer import OutgoingPartitionBatch
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.partitioner import find_count_of_placement, partitions_for
from onceflow.operate.rescale.planning import SAME_AS_RECORD_KEY
from onceflow.operate.state.changelog_rows import ChangedRows, ChangelogRowAccessor, KeyForm, Keys
from onceflow.operate.state.scratch_store import RowBatch, RowChanges
from onceflow.state.join_buffer_codec import strip_timer_names
from onceflow.state.restore import StoreKeyLayout
from onceflow.state.set_table_codec import BYTES_REPR_PREFIXES, unquote_raw_bytes
from onceflow.state.window_key_codec import to_record_key

_QUOTE = ord('"')
_FIRST_AND_LAST = itemgetter(0, -1)


def _unquote_text_keys(inner: Keys) -> Keys:
    """Unquote the keys that are JSON strings, and return other keys unchanged."""
    if min(map(len, inner), default=0) > 1 and {*map(_FIRST_AND_LAST, inner)} == {(_QUOTE, _QUOTE)}:
        joined = b"".join(inner)
        if b"\\" not in joined:
            return [each[1:-1] for each in inner]  # several times faster than one by one
    return [*map(to_record_key, inner)]


def _unquote_text_or_bytes_keys(inner: Keys) -> Keys:
    """Convert JSON table keys back to the Kafka record keys that they came from.

    A JSON string loses its quotes: ``"ann"`` becomes ``ann``. A bytes key is stored as its
    ``repr``, so ``"b'ann'"`` becomes ``ann`` too. Other keys stay unchanged.
    """
    joined = b"".join(inner)
    if not any(begin in joined for begin in BYTES_REPR_PREFIXES):
        return _unquote_text_keys(inner)
    found = zip(map(unquote_raw_bytes, inner), inner, strict=True)
    return [to_record_key(each) if key is each else key for key, each in found]


def _keep_json_keys(inner: Keys) -> Keys:
    return inner


PLAIN_KEY_FORMS: Final[Mapping[str, KeyForm]] = {
    "text": _unquote_text_keys,
    "json": _keep_json_keys,
}
"""The named functions that convert a non-windowed table's keys to Kafka record keys.

"text" removes the quotes from JSON strings, and "json" keeps the keys unchanged. Bytes keys need no
conversion, because a non-windowed table stores them unchanged.
"""

_WINDOWED_KEY_FORMS: Final[Mapping[str, KeyForm]] = {
    "text": _unquote_text_or_bytes_keys,
    "json": _keep_json_keys,
}
_TEXT_ONLY_KEY_FORMS: Final[Mapping[str, KeyForm]] = {"only text": _unquote_text_keys}
"""Converts table keys to Kafka record keys, treating every key as text.

Set tables need this conversion. A set table stores the string ``"b'3'"`` and the bytes
``b'3'`` in the same form, so a stored key that looks like bytes may really be a string.
"""


def select_record_key_converters(
    decoder: RowDecoder, form: str, import_function: Callable[[str], Any], *, has_bytes: bool
) -> Mapping[str, KeyForm]:
    """Return the functions that might turn a table's keys into Kafka record keys, by name.

    A rescale moves each row to the partition of the input record that wrote it, but the
    changelog has only the table key. `KeyPartitioningChecker` tries these functions to find
    one that recovers the record key.

    Args:
        decoder: The table's row layout.
        form: Which functions to return. `SAME_AS_RECORD_KEY` selects all built-in functions
            for this layout. The name of a built-in function selects only that one. Any other
            value is the ``module:function`` of a user's function that takes a table key.
        import_function: Imports the object that ``module:name`` refers to.
        has_bytes: Whether the application reads keys as bytes.
    """
    if isinstance(decoder, AggregateRowDecoder | JoinBufferDecoder):
        known = {"json": _keep_json_keys}  # these store the raw record keys
    elif decoder.layout is StoreKeyLayout.PLAIN:
        known = PLAIN_KEY_FORMS
    elif not decoder.has_members:
        known = _WINDOWED_KEY_FORMS
    else:  # the first form that fits is taken
        known = (
            {**_WINDOWED_KEY_FORMS, **_TEXT_ONLY_KEY_FORMS}
            if has_bytes
            else {**_TEXT_ONLY_KEY_FORMS, **_WINDOWED_KEY_FORMS}
        )
    if form == SAME_AS_RECORD_KEY:
        return known
    if form in known:
        return {form: known[form]}
    function = import_function(form)
    if not callable(function):
        raise ConfigError(
            f"{form} is not a function. Nothing was changed. Specify a function as module:name."
        )
    has_bytes_repr = known is not PLAIN_KEY_FORMS

    def derive_record_keys(inner: Keys) -> Keys:
        seen = map(unquote_raw_bytes, inner) if has_bytes_repr else inner
        keys = (function(decode_for_display(each, is_json=True)) for each in seen)
        return [key if isinstance(key, bytes) else str(key).encode() for key in keys]

    return {form: derive_record_keys}


def inspect_row_placement(
    config: ClientConfig, rows: ChangelogRowAccessor, before: int, counts: Iterable[int] = ()
) -> KeyPartitioningChecker:
    """Check whether each changelog row is in the partition that its key hashes to.

    ``before`` is the partition count before the rescale. A row that one of the earlier ``counts``
    has placed must have been deleted since. This call does blocking I/O.
    """
    placement = KeyPartitioningChecker([*rows.forms], before)
    earlier = [each for each in counts if each < before]
    for number in range(before):
        moved = {form: dict[bytes, bytes]() for form in placement.forms}
        for chunk in rows.read_partition_chunks(config, number):
            changed = rows.collect_latest_values(chunk.runs)[1]
            placement.rows += len(changed)
            inner = rows.extract_table_keys([*changed])
            for form in placement.forms:
                keys = rows.forms[form](inner)
                if earlier:
                    keys = [
                        *_omit_moved_rows(changed, keys, number, [before, *earlier], moved[form])
                    ]
                placement.check_key_partitions(form, number, keys, partitions_for(keys, before))
            if changed and not placement.forms:
                return placement
        for form in placement.forms:
            left = [*moved[form].values()]
            placement.check_key_partitions(form, number, left, partitions_for(left, before))
    return placement


def _omit_moved_rows(
    changed: ChangedRows, keys: Keys, number: int, counts: list[int], live: dict[bytes, bytes]
) -> Iterator[bytes]:
    """Omit the record keys that only ``counts[1:]`` explain, and track those that are ``live``."""
    for (row, value), key in zip(changed.items(), keys, strict=True):
        if find_count_of_placement(key, number, counts) in (0, counts[0]):
            yield key
        elif value is None:
            live.pop(row, None)
        else:
            live[row] = key


class RowCopyBatch(NamedTuple):
    """The table rows that one transaction of a rescale copies to the new partitions.

    Fields:
        written: The changelog records to write to the new partitions.
        left: The keys of the copied rows, which are later deleted from the old partition.
        copied: How far the old partition is copied once this transaction commits.
    """

    written: list[OutgoingPartitionBatch]
    left: Keys
    copied: PartitionCopyProgress


@dataclass(frozen=True, slots=True)
class RowPartitionMover:
    """Moves the rows of a table from its old partitions into new ones."""

    config: ClientConfig
    rows: ChangelogRowAccessor
    form: str
    before: int
    count: int
    is_shuffle: bool = False

    def _list_targets(self, number: int) -> list[int]:
        """Return the other partitions that get keys from the old partition ``number``."""
        step = gcd(self.before, self.count)
        return [each for each in range(number % step, self.count, step) if each != number]

    def iter_copy_batches(
        self, number: int, at: PartitionCopyProgress | None
    ) -> Iterator[RowCopyBatch]:
        """Yield the batches that copy rows from old partition ``number`` to the new partitions.

        ``at`` is the progress of an interrupted copy, or None.
        """
        # After an interruption, delete the copies and start over.
        if at is not None:
            begun = at._replace(position=LOG_START)
            for other in self._list_targets(number):
                for tombstones in self._delete_copies(number, other):
                    yield RowCopyBatch([tombstones], [], begun)
        for chunk in self.rows.read_partition_chunks(self.config, number):
            metadata, changed = self.rows.collect_latest_values(chunk.runs)
            if self.is_shuffle:  # `event_time_merge` combines the metadata of all partitions.
                metadata = dict[bytes, bytes | None]()
            parts = self._group_by_new_partition(number, self._strip_timer_names(changed))
            moved_keys = [row for rows, _ in parts.values() for row in rows]
            written = [
                self.rows.build_records(other, [*metadata, *rows], [*metadata.values(), *values])
                for other, (rows, values) in parts.items()
                if metadata or rows
            ]
            yield RowCopyBatch(
                written, moved_keys, PartitionCopyProgress(chunk.position, chunk.end)
            )

    def _strip_timer_names(self, changed: ChangedRows) -> ChangedRows:
        if not isinstance(self.rows.shape, JoinBufferDecoder):
            return changed
        # Rows move only after all unmatched records have found a match. The store may still
        # have the names of their timers, which would refer to other records in a new partition.
        return {key: row and strip_timer_names(row) for key, row in changed.items()}

    def _delete_copies(self, number: int, other: int) -> Iterator[OutgoingPartitionBatch]:
        """Yield tombstones for the rows that partition ``other`` has received from ``number``."""
        for chunk in self.rows.read_partition_chunks(self.config, other):
            metadata, changed = self.rows.collect_latest_values(chunk.runs)
            live = {row: value for row, value in changed.items() if value is not None}
            if self.is_shuffle:
                keys = self._group_by_new_partition(number, live)[other][0]
            else:
                keys = [*metadata, *live]
            if keys:
                yield self.rows.build_records(other, keys, [None] * len(keys))

    def iter_moving_keys(self, number: int, end: int | None = None) -> Iterator[Keys]:
        """Read the old partition ``number`` up to ``end``, and yield the keys that leave it."""
        for chunk in self.rows.read_partition_chunks(self.config, number, end=end):
            _, changed = self.rows.collect_latest_values(chunk.runs)
            yield from (keys for keys, _ in self._group_by_new_partition(number, changed).values())

    def iter_undo_rows(self, number: int, *, was_interrupted: bool) -> Iterator[RowChanges]:
        """Yield the rows to write to the old partition ``number``, to undo a rescale.

        ``was_interrupted`` means that an earlier undo did not finish. The old partition may then
        already hold copies of the moved rows, so tombstones for these copies are yielded first.
        This call does blocking I/O.
        """
        if was_interrupted:
            yield from (
                RowBatch(keys, [None] * len(keys)) for keys in self.iter_moving_keys(number)
            )
        for other in list_new_partitions_for_split(number, self.before, self.count):
            for chunk in self.rows.read_partition_chunks(self.config, other):
                # The old partition still has its metadata.
                changed = self._strip_timer_names(self.rows.collect_latest_values(chunk.runs)[1])
                yield RowBatch([*changed], [*changed.values()])

    def _group_by_new_partition(
        self, number: int, changed: ChangedRows
    ) -> Mapping[int, KeysAndValues]:
        """Group the rows that must move out of partition ``number`` by their new partition."""
        keys = [*changed]
        records = self.rows.forms[self.form](self.rows.extract_table_keys(keys))
        others = self._list_targets(number)
        parts: dict[int, KeysAndValues] = {each: ([], []) for each in (number, *others)}
        places = partitions_for(records, self.before), partitions_for(records, self.count)
        for row, value, source, target in zip(keys, changed.values(), *places, strict=True):
            if source == number:  # Others have just arrived, or left in an earlier rescale.
                rows, values = parts[target]
                rows.append(row)
                values.append(value)
        del parts[number]
        return parts


KeysAndValues = tuple[list[bytes], list[bytes | None]]
"""Parallel lists of row keys and row values."""
