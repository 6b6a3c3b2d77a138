"""Computes session window aggregates from record batches, using columnar operations.

Changed and ended sessions are emitted once per Kafka transaction.
`decisions.event_time.session_windows` defines which records belong to the same session.

The transaction's new records are first grouped into sessions per key, with columnar
operations. These new sessions are then merged with the stored sessions in Python, one by
one. The cost of merging therefore depends on the number of keys, not on the number of
records.

A record may lag the watermark by more than the gap plus the grace period. The record is then
late, unless it can join an open session. This is checked as soon as the record's batch
arrives. The check takes all earlier records into account, because any of them may have
opened a suitable session.

The state store has two entries per record key:

- A timer, which schedules a check of whether the key's sessions have closed. Its store key
  begins with the due time, which is encoded like the start of a window.
- The session row, which holds the key's open sessions and the timer's due time. Its store
  key is the byte ``0xfe`` followed by the record key.

A timer must never fire too late, but may fire too early. So the timer need not be moved when
a session grows and its closing time gets later. See
`decisions.event_time.timer_firing_order`.
"""

from __future__ import annotations

import math
import struct
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from onceflow.columns.aggregate_input_extraction import (
    AggregateInputColumns,
    AggregateInputExtractor,
    concat_columns,
)
from onceflow.columns.aggregate_spec import AggregateSpec, ChangedWindows
from onceflow.columns.lazy_pyarrow import pa, pc
from onceflow.columns.record_batch import RecordBatch
from onceflow.columns.window_aggregate_merge import MERGE_NUMBERS, sum_overflow_error
from onceflow.columns.window_key_grouping import find_records_before, overflow_safe_sum_type
from onceflow.columns.window_state_codec import (
    START_BYTES,
    WORD_BYTES,
    NumberKind,
    arrow_type_for_kind,
    column_to_bytes,
    column_to_numbers,
    encode_window_key_prefix,
)
from onceflow.decisions.event_time.timer_index import TimerOrSession
from onceflow.errors import TaskCorrupted
from onceflow.limits import FEW_RECORDS_MAX, UNFOLDED_RECORDS_MAX

if TYPE_CHECKING:
    from onceflow.decisions.event_time.session_windows import SessionWindows

SESSION_KEY_PREFIX: Final = b"\xfe"
"""The first byte of every state store key that holds session windows.

The record key follows this byte. The same store holds the timers that close sessions, and all timer
keys sort before this prefix.
"""

INDEX_VALUE_PREFIX: Final = b"session"
"""The prefix that marks a state store value as a timer for closing session windows.

The prefix also shows whether a store holds session windows or fixed-size windows. The value of a
fixed-size window starts with a record count, and no realistic count is encoded as ``b"session"``.
"""

CACHED_KEYS_MAX: Final = 50_000
"""The maximum number of keys per partition whose session windows stay cached in memory.

Each key takes about 400 bytes.
"""

_EXACT_BELOW: Final = 1 << 62
"""The bound below which sums and sort keys can be computed in int64 without overflow.

If a sum or a sort key might reach this bound, the aggregation avoids int64.
"""


class SessionAggregate(NamedTuple):
    """The time range and the aggregates of one session window.

    Before it is merged with the stored sessions, an instance may cover only the records of the
    current transaction.
    """

    first_ms: int
    last_ms: int
    kind: NumberKind
    records: int
    numbers: tuple[int | float, ...]


class SessionRowCodec:
    """Encodes and decodes the state store value that holds all session windows of one key.

    Every number takes 8 little-endian bytes, as it does in stored fixed-size windows.
    """

    def __init__(self, numbers: tuple[str, ...]) -> None:
        self._structs = {
            NumberKind.INTEGER: struct.Struct("<qqq" + "q" * len(numbers)),
            NumberKind.FLOAT: struct.Struct("<qqq" + "d" * len(numbers)),
        }
        self._single_session_structs = {
            kind: struct.Struct("<q" + each.format[1:]) for kind, each in self._structs.items()
        }
        self._has_sum = "sum" in numbers

    def pack(self, index_due_ms: int, sessions: Sequence[SessionAggregate]) -> bytes:
        try:
            if len(sessions) == 1:
                first_ms, last_ms, kind, count, numbers = sessions[0]
                row = self._single_session_structs[kind].pack(
                    index_due_ms, first_ms, last_ms, count * 2 + kind, *numbers
                )
            else:
                row = index_due_ms.to_bytes(WORD_BYTES, "little", signed=True) + b"".join(
                    [
                        self._structs[kind].pack(first_ms, last_ms, count * 2 + kind, *numbers)
                        for first_ms, last_ms, kind, count, numbers in sessions
                    ]
                )
        except struct.error as reason:
            raise sum_overflow_error() from reason
        if self._has_sum and not all(math.isfinite(each.numbers[0]) for each in sessions):
            raise sum_overflow_error()
        return row

    def unpack(self, row: bytes) -> tuple[int, list[SessionAggregate]]:
        """Decode the stored session windows of one key.

        Return a pair: the time at which the key is next checked for closed sessions, and the list
        of sessions.
        """
        size = self._structs[NumberKind.INTEGER].size
        if len(row) % size != WORD_BYTES % size:
            raise TaskCorrupted(
                "the stored session windows of a key do not have the size that these aggregates "
                "require: the table was written with different aggregates. Give the table a new "
                "name, or reset the application"
            )
        sessions: list[SessionAggregate] = []
        for start in range(WORD_BYTES, len(row), size):
            # The head is the third word; its lowest bit says how to read the numbers.
            kind = NumberKind(row[start + 2 * WORD_BYTES] & 1)
            first_ms, last_ms, head, *numbers = self._structs[kind].unpack_from(row, start)
            sessions.append(SessionAggregate(first_ms, last_ms, kind, head >> 1, tuple(numbers)))
        return int.from_bytes(row[:WORD_BYTES], "little", signed=True), sessions


@dataclass(slots=True)
class _SessionsOfKey:
    """The session windows of one key, as cached in memory.

    Attributes:
        due_ms: the time at which the key's stored timer triggers a check for closed sessions. It is
            None if there is no timer.
        committed: the sessions as of the last commit.
        closed: the committed sessions that can no longer grow. They stay here until they are
            emitted.
        open: the sessions that can still grow, including the records of the current transaction.
        is_changed: whether the current transaction has loaded the key in order to update it.
    """

    due_ms: int | None = None
    committed: list[SessionAggregate] = field(default_factory=list[SessionAggregate])
    closed: Sequence[SessionAggregate] = ()
    open: list[SessionAggregate] = field(default_factory=list[SessionAggregate])
    is_changed: bool = False


class SessionChanges(NamedTuple):
    """The changes that one transaction makes to the session windows of a partition.

    Fields:
        rows: the state store writes for sessions and their timers. It maps each store key to its
            new value, or to None for a deletion.
        changed: a (key, session) pair for each session that is new or was extended.
        removed: a (key, session) pair for each previous session that was merged into another
            session or now starts earlier.
        ended: a (key, session) pair for each session that has closed.
    """

    rows: dict[bytes, bytes | None]
    changed: list[tuple[bytes, SessionAggregate]]
    removed: list[tuple[bytes, SessionAggregate]]
    ended: list[tuple[bytes, SessionAggregate]]


class ColumnarSessionAggregator:
    """Computes the session window aggregates of one partition.

    In each Kafka transaction, call `update` for every batch. Call `collect_changes` before the
    commit, and `on_commit` after it. `abort` may be called at any point.
    """

    def __init__(
        self,
        spec: AggregateSpec,
        windows: SessionWindows,
        fetch: Callable[[list[bytes]], Sequence[bytes | None]],
    ) -> None:
        self.rows = SessionRowCodec(spec.numbers)
        self._numbers = spec.numbers
        self._index_value = encode_timer_index_value(spec.numbers)
        self._merges = [MERGE_NUMBERS[name] for name in spec.numbers]
        self._windows = windows
        self._fetch = fetch
        self.extractor = AggregateInputExtractor(spec)
        self._key_extractor = AggregateInputExtractor(
            replace(spec, value=None, aggregates=("count",))
        )
        self._closed_until_ms = windows.closed_until_ms(None)
        self._chunks: dict[NumberKind, list[AggregateInputColumns]] = {}
        self._chunk_records = 0
        self._keys: dict[bytes, _SessionsOfKey] = {}
        """Maps each record key to its session windows.

        It contains the keys of the current transaction, and keys cached from earlier transactions.
        """
        self._changed: list[bytes] = []
        self._sealed: list[tuple[_SessionsOfKey, int | None, list[SessionAggregate]]] = []

    def set_session_close_time(self, closed_until_ms: int) -> None:
        """Set the event time up to which sessions count as closed in the next transaction.

        A session is closed if its last record is at or before ``closed_until_ms``.
        """
        self._closed_until_ms = closed_until_ms

    # -- records --

    def update(self, batch: RecordBatch, also_behind: Iterable[int] = ()) -> list[int]:
        """Add a batch of records to the session windows, leaving out late records.

        ``also_behind`` has the indexes of further records that are too old to begin a session.

        Returns:
            The indexes of the late records in the batch.

        Raises:
            ColumnDecodeError: a record is invalid, and the error identifies it. No record of the
                batch was added. Let the error propagate out of the agent.
        """
        extracted = self.extractor.extract(batch)
        behind = {*find_records_before(batch.timestamps, self._closed_until_ms + 1), *also_behind}
        late = self._find_late_records(batch, behind) if behind else []
        if late:
            batch = _drop_records(batch, late)
            if not len(batch):
                return late
            extracted = self.extractor.extract(batch)
        for kind, chunk in extracted.chunks.items():
            self._chunks.setdefault(kind, []).append(chunk)
        self._chunk_records += len(batch)
        if self._chunk_records >= UNFOLDED_RECORDS_MAX:
            self._aggregate_buffered_records()
        return late

    def _find_late_records(self, batch: RecordBatch, behind: set[int]) -> list[int]:
        """Return the indexes of the batch's late records.

        ``behind`` lists the candidates, by index: the records that are too old to begin a session.
        A candidate is late unless it can join an open session of its key.
        """
        self._aggregate_buffered_records()
        [chunk] = self._key_extractor.extract(batch).chunks.values()
        keys: list[bytes] = _column_to_list(chunk.keys)
        present = self._load_sessions_for_update({keys[index] for index in behind})
        spans = {
            key: sorted([TimerOrSession(each.first_ms, each.last_ms, None) for each in known.open])
            for key, known in present.items()
        }
        late: list[int] = []
        # Check the records in order, because an earlier record may open or extend a session.
        for index, key in enumerate(keys):
            if key not in spans:
                continue
            at_ms = batch.timestamps[index]
            begin, end = self._windows.find_touched_sessions(
                spans[key], at_ms, self._closed_until_ms
            )
            if begin == end and index in behind:
                late.append(index)
                continue
            first_ms = min([at_ms, *(each.first_ms for each in spans[key][begin:end])])
            last_ms = max([at_ms, *(each.last_ms for each in spans[key][begin:end])])
            spans[key][begin:end] = [TimerOrSession(first_ms, last_ms, None)]
        return late

    def _load_sessions_for_update(self, keys: Iterable[bytes]) -> dict[bytes, _SessionsOfKey]:
        """Return the session windows of each key, and mark the keys as changed.

        Sessions that are not cached are read from the state store.
        """
        known = self._keys
        unknown = [key for key in keys if key not in known]
        if unknown:
            rows = self._fetch([SESSION_KEY_PREFIX + key for key in unknown])
            for key, row in zip(unknown, rows, strict=True):
                known[key] = (
                    _SessionsOfKey() if row is None else _SessionsOfKey(*self.rows.unpack(row))
                )
        found = {key: known[key] for key in keys}
        for key, each in found.items():
            if not each.is_changed:
                self._mark_key_changed(key, each)
        return found

    def _mark_key_changed(self, key: bytes, known: _SessionsOfKey) -> None:
        """Prepare a key's sessions for their first update in the current transaction.

        The key is marked as changed. Its committed sessions are split into those that can still
        grow (``known.open``) and those that cannot (``known.closed``).
        """
        closed_until_ms = self._closed_until_ms
        known.open = [each for each in known.committed if each.last_ms > closed_until_ms]
        if len(known.open) < len(known.committed):
            known.closed = [each for each in known.committed if each.last_ms <= closed_until_ms]
        known.is_changed = True
        self._changed.append(key)

    def _aggregate_buffered_records(self) -> None:
        """Add the buffered records to the session windows of their keys, and empty the buffer."""
        are_apart = len(self._chunks) == 1  # integers and floats may share a session
        found: defaultdict[bytes, list[SessionAggregate]] = defaultdict(list)
        for kind, chunks in self._chunks.items():
            made = group_into_sessions(kind, chunks, self._windows.gap_ms, self._numbers)
            for key, session in made:
                found[key].append(session)
        self._chunks.clear()
        self._chunk_records = 0
        for key, known in self._load_sessions_for_update(found.keys()).items():
            if are_apart and not known.open:
                known.open = found[key]
                continue
            known.open = self._merge_sessions([*known.open, *found[key]])

    def _merge_sessions(self, sessions: list[SessionAggregate]) -> list[SessionAggregate]:
        """Sort one key's sessions, and merge neighbors that are at most ``gap_ms`` apart."""
        sessions.sort(key=itemgetter(0))
        merged = sessions[:1]
        for each in sessions[1:]:
            last = merged[-1]
            if last.last_ms + self._windows.gap_ms < each.first_ms:
                merged.append(each)
                continue
            numbers = [
                merge(one, other)
                for merge, one, other in zip(self._merges, last.numbers, each.numbers, strict=True)
            ]
            merged[-1] = SessionAggregate(
                last.first_ms,
                max(last.last_ms, each.last_ms),
                max(last.kind, each.kind),
                last.records + each.records,
                tuple(numbers),
            )
        return merged

    # -- end of the epoch --

    def collect_changes(
        self, watermark_ms: int | None, due_keys: Iterable[bytes]
    ) -> SessionChanges:
        """Close the sessions that are due, and return all session changes of this transaction.

        Args:
            watermark_ms: the watermark that the transaction commits, which determines the sessions
                that close. It is None if the watermark is unknown.
            due_keys: the record keys whose timers fire in this transaction. Their sessions are
                checked even if they received no new records.

        Raises:
            ProcessingError: a sum overflows 64 bits. No single record is at fault.
            TaskCorrupted: a stored value was not written by this aggregate.
        """
        self._aggregate_buffered_records()
        changes = SessionChanges({}, [], [], [])
        for key in self._changed:
            known = self._keys[key]
            before = known.committed
            now = [*known.closed, *known.open] if known.closed else known.open
            if len(before) == len(now) == 1 and before[0].first_ms == now[0].first_ms:
                if now[0] is not before[0]:
                    changes.changed.append((key, now[0]))
            elif before:
                firsts, known_before = {each.first_ms for each in now}, set(before)
                changes.removed.extend(
                    [(key, each) for each in before if each.first_ms not in firsts]
                )
                changes.changed.extend([(key, each) for each in now if each not in known_before])
            else:
                changes.changed.extend([(key, each) for each in now])
        self._load_sessions_for_update(dict.fromkeys(due_keys))
        for key in self._changed:
            self._close_and_store_sessions(key, watermark_ms, changes)
        changes.ended.sort(key=lambda ended: (ended[1].last_ms, ended[0]))
        return changes

    def _close_and_store_sessions(
        self, key: bytes, watermark_ms: int | None, changes: SessionChanges
    ) -> None:
        """Close a key's session windows that have ended, and prepare to store its other sessions.

        The closed sessions and the store writes are added to ``changes``. Nothing is written to the
        state store yet.
        """
        known, closed_until_ms = self._keys[key], self._windows.closed_until_ms(watermark_ms)
        left = [*known.closed, *known.open] if known.closed else known.open
        due_ms = _find_earliest_session_end_ms(left)
        if due_ms <= closed_until_ms:
            changes.ended.extend([(key, each) for each in left if each.last_ms <= closed_until_ms])
            self.rows.pack(due_ms, left)  # raises if a sum overflows
            left = [each for each in left if each.last_ms > closed_until_ms]
            due_ms = _find_earliest_session_end_ms(left)
        due_ms += self._windows.close_delay_ms
        stored_ms = index_due_ms = known.due_ms
        if not left:
            index_due_ms = None
        elif stored_ms is None or stored_ms > due_ms:
            index_due_ms = due_ms
        elif watermark_ms is not None and stored_ms <= watermark_ms:
            index_due_ms = due_ms  # the stored entry is due
        rows = changes.rows
        if index_due_ms != stored_ms:
            if stored_ms is not None:
                rows[encode_window_key_prefix(stored_ms) + key] = None
            if index_due_ms is not None:
                rows[encode_window_key_prefix(index_due_ms) + key] = self._index_value
        elif left == known.committed:
            return
        rows[SESSION_KEY_PREFIX + key] = (
            None if index_due_ms is None else self.rows.pack(index_due_ms, left)
        )
        self._sealed.append((known, index_due_ms, left))

    def on_commit(self) -> None:
        """Mark the changes to the cached sessions as committed.

        Call this once Kafka and the state store have both committed the transaction. The cache is
        cleared if it has grown beyond ``CACHED_KEYS_MAX`` keys.
        """
        for known, index_due_ms, sessions in self._sealed:
            known.due_ms, known.committed = index_due_ms, sessions
        for key in self._changed:
            known = self._keys[key]
            known.closed, known.is_changed = (), False
        self._sealed.clear()
        self._changed.clear()
        if len(self._keys) > CACHED_KEYS_MAX:
            self._keys.clear()

    def abort(self) -> None:
        """Discard all uncommitted data and clear the cache."""
        self._chunks.clear()
        self._chunk_records = 0
        self._keys.clear()
        self._changed.clear()
        self._sealed.clear()


def _find_earliest_session_end_ms(sessions: Sequence[SessionAggregate]) -> int:
    """Return the earliest end time (``last_ms``) among the sessions.

    Return a very large number if there are no sessions.
    """
    if len(sessions) == 1:
        return sessions[0].last_ms
    return min([each.last_ms for each in sessions], default=_EXACT_BELOW)


def _drop_records(batch: RecordBatch, left_out: list[int]) -> RecordBatch:
    remaining = sorted(set(range(len(batch))).difference(left_out))
    part = RecordBatch(
        batch.topic,
        batch.partition,
        [batch.keys[at] for at in remaining],
        [batch.values[at] for at in remaining],
        [batch.offsets[at] for at in remaining],
        [batch.timestamps[at] for at in remaining],
    )
    part.read = batch.read
    return part


def encode_timer_index_value(numbers: tuple[str, ...]) -> bytes:
    """Return the value of an entry in the timer index that closes session windows.

    The aggregates of a session are stored as numbers without names. The returned value lists
    their names, as in ``b"session of count,sum"``. This lets a worker detect that the stored
    aggregates differ from the declared aggregates.
    """
    return b"%b of %b" % (INDEX_VALUE_PREFIX, ",".join(("count", *numbers)).encode())


def extract_key_from_timer_index(store_key: bytes) -> bytes:
    return store_key[START_BYTES:]


# -- grouping new records into sessions --


def group_into_sessions(
    kind: NumberKind, chunks: Sequence[AggregateInputColumns], gap_ms: int, numbers: tuple[str, ...]
) -> Iterable[tuple[bytes, SessionAggregate]]:
    """Group new records into session windows, and return (key, session) pairs.

    Sessions in the state store are not taken into account.

    Args:
        kind: whether the records' values are integers or floats.
        chunks: the records, as columns.
        gap_ms: the inactivity gap. A longer gap between two records of a key starts a new session.
        numbers: the aggregates to compute besides the count: any of ``sum``, ``min`` and ``max``.
    """
    if sum(map(len, chunks)) <= FEW_RECORDS_MAX:
        return _group_without_arrow(kind, chunks, gap_ms, numbers)
    times = concat_columns([chunk.timestamps_ms for chunk in chunks], pa.int64())
    extent = pc.min_max(times)
    first_ms = extent["min"].as_py()
    # Space the keys so far apart on one sort axis that their sessions cannot merge.
    width: int = extent["max"].as_py() - first_ms + gap_ms + 1
    keys = concat_columns([chunk.keys for chunk in chunks], pa.binary()).dictionary_encode()
    if width * len(keys.dictionary) >= _EXACT_BELOW:
        return _group_without_arrow(kind, chunks, gap_ms, numbers)
    of_keys = pc.multiply(pc.cast(keys.indices, pa.int64()), width)
    sort_keys = pc.add(of_keys, pc.subtract(times, first_ms))
    order = pc.sort_indices(sort_keys)
    sort_keys = sort_keys.take(order)
    ends = pc.greater(pc.subtract(sort_keys[1:], sort_keys[:-1]), gap_ms)
    lasts: list[int] = [*pc.indices_nonzero(ends).to_pylist(), len(sort_keys) - 1]
    firsts = [0, *[last + 1 for last in lasts[:-1]]]
    columns: list[list[Any]] = []
    if numbers:
        is_first = pa.concat_arrays([pa.array([False]), ends])
        numbering = pc.cumulative_sum(pc.cast(is_first, pa.int64()))
        columns = _aggregate_groups(kind, chunks, order, numbering, numbers)
    found_keys: list[bytes] = column_to_bytes(keys.dictionary)
    begins: list[int] = column_to_numbers(sort_keys.take(pa.array(firsts, pa.int64())))
    closes: list[int] = column_to_numbers(sort_keys.take(pa.array(lasts, pa.int64())))
    no_numbers: list[tuple[Any, ...]] = [()] * len(firsts)
    rows = list(zip(*columns, strict=True)) if columns else no_numbers
    return [
        (
            found_keys[begin // width],
            SessionAggregate(
                begin % width + first_ms,
                close % width + first_ms,
                kind,
                last - first + 1,
                row,
            ),
        )
        for begin, close, first, last, row in zip(begins, closes, firsts, lasts, rows, strict=True)
    ]


def _aggregate_groups(
    kind: NumberKind,
    chunks: Sequence[AggregateInputColumns],
    order: Any,
    numbering: Any,
    numbers: tuple[str, ...],
) -> list[list[Any]]:
    """Compute the aggregates of each session window.

    ``numbers`` names the aggregates, such as ``("sum", "max")``. The result has one list per
    aggregate, and each list has one value per session.

    ``order`` holds the indexes that sort the records by key and time. ``numbering`` holds
    each sorted record's session number, counting from 0.
    """
    values = concat_columns([chunk.values or [] for chunk in chunks], arrow_type_for_kind(kind))
    if sum([chunk.magnitude * len(chunk) for chunk in chunks]) >= _EXACT_BELOW:
        values = pc.cast(values, overflow_safe_sum_type())
    table = pa.table({"group": numbering, "value": values.take(order)})
    found = table.group_by("group", use_threads=False).aggregate([("value", n) for n in numbers])
    to_number = int if kind is NumberKind.INTEGER else float
    return [list(map(to_number, found[f"value_{name}"].to_pylist())) for name in numbers]


def _group_without_arrow(
    kind: NumberKind, chunks: Sequence[AggregateInputColumns], gap_ms: int, numbers: tuple[str, ...]
) -> Iterable[tuple[bytes, SessionAggregate]]:
    """Group records into sessions in plain Python.

    For a few records this is faster than Arrow, whose calls have a fixed overhead.
    """
    by_key: defaultdict[bytes, list[tuple[int, Any]]] = defaultdict(list)
    for chunk in chunks:
        times, keys, values = map(_column_to_list, (chunk.timestamps_ms, chunk.keys, chunk.values))
        for key, at_ms, value in zip(keys, times, values or times, strict=True):
            by_key[key].append((at_ms, value))
    reducing = [_REDUCE[name] for name in numbers]
    for key, records in by_key.items():
        records.sort(key=itemgetter(0))
        start = 0
        for end, (at_ms, _) in enumerate(records, 1):
            if end < len(records) and records[end][0] - at_ms <= gap_ms:
                continue
            values = [value for _, value in records[start:end]]
            reduced = tuple([reduce(values) for reduce in reducing])
            yield key, SessionAggregate(records[start][0], at_ms, kind, end - start, reduced)
            start = end


_REDUCE: dict[str, Callable[[list[Any]], Any]] = {"sum": sum, "min": min, "max": max}


def _column_to_list(column: Any) -> Any:
    if not isinstance(column, pa.Array):
        return column
    return column_to_bytes(column) if pa.types.is_binary(column.type) else column_to_numbers(column)


# -- conversion for output functions --


def sessions_to_columns(
    sessions: Sequence[tuple[bytes, SessionAggregate]], spec: AggregateSpec
) -> list[ChangedWindows]:
    """Convert (key, session) pairs to columns, and return them as `ChangedWindows` objects.

    Sessions with integer values go into one object, and sessions with float values into another.
    Empty objects are left out.
    """
    found: list[ChangedWindows] = []
    for kind in NumberKind:
        of_kind = [each for each in sessions if each[1].kind is kind]
        if not of_kind:
            continue
        counts = [session.records for _, session in of_kind]
        to_number = int if kind is NumberKind.INTEGER else float
        known: dict[str, list[Any]] = {"count": counts}
        for at, name in enumerate(spec.numbers):
            known[name] = [to_number(session.numbers[at]) for _, session in of_kind]
        if "mean" in spec.aggregates:
            known["mean"] = [total / n for total, n in zip(known["sum"], counts, strict=True)]
        runs = [(session.first_ms, at, at + 1) for at, (_, session) in enumerate(of_kind)]
        found.append(
            ChangedWindows(
                [key for key, _ in of_kind],
                runs,
                {name: known[name] for name in spec.aggregates},
                [session.last_ms + (spec.gap_ms or 0) for _, session in of_kind],
            )
        )
    return found
