"""Columnar sessions: batches in, changed and ended sessions out once per epoch.

`decisions.event_time.session_windows` says which records belong together. A fold first makes
sessions of the epoch's records alone, key by key, in whole columns. Only these sessions are merged
with the stored ones in Python, one by one, so that the cost depends on the number of keys, not of
records.

Whether a record is late may depend on the records before it. So for a record behind the clock this
is decided when its batch arrives, after all records before it.

Store keys: each key has one row, under ``fe`` and then the key's bytes. It has the time of the
key's alarm, and the open sessions. The alarm is a row of its own, whose store key begins with that
time, as those of windows do. It may ring too early, never too late, so that a session that grows
moves no alarm (`decisions.event_time.firing_order`).
"""

from __future__ import annotations

import math
import struct
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from onceflow.columns.aggregate_rows import (
    START_BYTES,
    WORD_BYTES,
    Kind,
    arrow_of_kind,
    bytes_of,
    numbers_of,
    window_prefix,
)
from onceflow.columns.aggregate_spec import AggregateSpec, ChangedWindows
from onceflow.columns.arrow import pa, pc
from onceflow.columns.batch import RecordBatch
from onceflow.columns.column_extraction import Chunk, RecordReader, joined
from onceflow.columns.grouping import earlier, sum_without_loss
from onceflow.columns.window_merge import MERGE_NUMBERS, overflow
from onceflow.decisions.event_time.timer_index import Span
from onceflow.errors import TaskCorrupted
from onceflow.limits import FEW_RECORDS_MAX, UNFOLDED_RECORDS_MAX

if TYPE_CHECKING:
    from onceflow.decisions.event_time.session_windows import SessionWindows

ROWS_FROM: Final = b"\xfe"
"""The beginning of the store keys of all rows; those of all alarms come before."""

ALARM: Final = b"session"
"""The beginning of an alarm's value (`alarm_of`). No row of a window begins so: it would count more
records than there are."""

CACHED_KEYS_MAX: Final = 50_000
"""Keys whose sessions a partition remembers, to save reading them again: some 400 bytes each."""

_EXACT_BELOW: Final = 1 << 62
"""Below this bound on a sum's magnitude int64 cannot overflow while records are summed, nor while
the places of keys and times are computed."""


class Session(NamedTuple):
    """A session, or what an epoch's records have of one."""

    first_ms: int
    last_ms: int
    kind: Kind
    records: int
    numbers: tuple[int | float, ...]


class SessionRows:
    """Packs and unpacks rows: words of 8 bytes, little-endian, as those of windows."""

    def __init__(self, numbers: tuple[str, ...]) -> None:
        self._structs = {
            Kind.INTEGER: struct.Struct("<qqq" + "q" * len(numbers)),
            Kind.FLOAT: struct.Struct("<qqq" + "d" * len(numbers)),
        }
        self._rows_of_one = {
            kind: struct.Struct("<q" + each.format[1:]) for kind, each in self._structs.items()
        }
        self._has_sum = "sum" in numbers

    def pack(self, alarm_ms: int, sessions: Sequence[Session]) -> bytes:
        try:
            if len(sessions) == 1:
                first_ms, last_ms, kind, count, numbers = sessions[0]
                row = self._rows_of_one[kind].pack(
                    alarm_ms, first_ms, last_ms, count * 2 + kind, *numbers
                )
            else:
                row = alarm_ms.to_bytes(WORD_BYTES, "little", signed=True) + b"".join(
                    [
                        self._structs[kind].pack(first_ms, last_ms, count * 2 + kind, *numbers)
                        for first_ms, last_ms, kind, count, numbers in sessions
                    ]
                )
        except struct.error as reason:
            raise overflow() from reason
        if self._has_sum and not all(math.isfinite(each.numbers[0]) for each in sessions):
            raise overflow()
        return row

    def unpack(self, row: bytes) -> tuple[int, list[Session]]:
        """Return when the alarm of a key rings, and its sessions."""
        size = self._structs[Kind.INTEGER].size
        if len(row) % size != WORD_BYTES % size:
            raise TaskCorrupted(
                "the stored session windows of a key do not have the size that these aggregates "
                "require: the table was written with different aggregates. Give the table a new "
                "name, or reset the application"
            )
        sessions: list[Session] = []
        for start in range(WORD_BYTES, len(row), size):
            # The head is the third word; its lowest bit says how to read the numbers.
            kind = Kind(row[start + 2 * WORD_BYTES] & 1)
            first_ms, last_ms, head, *numbers = self._structs[kind].unpack_from(row, start)
            sessions.append(Session(first_ms, last_ms, kind, head >> 1, tuple(numbers)))
        return int.from_bytes(row[:WORD_BYTES], "little", signed=True), sessions


@dataclass(slots=True)
class _Key:
    """What is known of a key.

    Attributes:
        alarm_ms: when its stored alarm rings; None if it has none.
        committed: its sessions as of the last epoch.
        over: those of them that no record can extend any more, until their turn to end.
        open: the others, with the records of this epoch.
        is_changed: whether the epoch has anything for it.
    """

    alarm_ms: int | None = None
    committed: list[Session] = field(default_factory=list[Session])
    over: Sequence[Session] = ()
    open: list[Session] = field(default_factory=list[Session])
    is_changed: bool = False


class Changes(NamedTuple):
    """What an epoch does to the sessions of a partition.

    Fields:
        rows: of keys and alarms, by store key; None to delete them.
        changed: keys and sessions that are new, or longer than before.
        gone: those that are part of others now, or begin earlier.
        ended: those that are over.
    """

    rows: dict[bytes, bytes | None]
    changed: list[tuple[bytes, Session]]
    gone: list[tuple[bytes, Session]]
    ended: list[tuple[bytes, Session]]


class SessionFold:
    """The sessions of one partition.

    An epoch is any number of `update`, then `changes`, then `committed`, or `abort` at any point.
    """

    def __init__(
        self,
        spec: AggregateSpec,
        windows: SessionWindows,
        fetch: Callable[[list[bytes]], Sequence[bytes | None]],
    ) -> None:
        self.rows = SessionRows(spec.numbers)
        self._numbers = spec.numbers
        self._alarm = alarm_of(spec.numbers)
        self._merges = [MERGE_NUMBERS[name] for name in spec.numbers]
        self._windows = windows
        self._fetch = fetch
        self._reader = RecordReader(spec)
        self._key_reader = RecordReader(replace(spec, value=None, aggregates=("count",)))
        self._over_ms = windows.over_ms(None)
        self._chunks: dict[Kind, list[Chunk]] = {}
        self._chunk_records = 0
        self._keys: dict[bytes, _Key] = {}
        """Keys of the epoch, and those that earlier epochs left."""
        self._changed: list[bytes] = []
        self._sealed: list[tuple[_Key, int | None, list[Session]]] = []

    def judge_by(self, over_ms: int) -> None:
        """Extend no session whose last record is at this time or before, from the next epoch on."""
        self._over_ms = over_ms

    # -- records --

    def update(self, batch: RecordBatch) -> list[int]:
        """Take a batch into the epoch, wholly or, if it raises, not at all.

        Returns:
            the indexes of the records that are late, and were left out.

        Raises:
            ColumnDecodeError: names the record at fault. Reaction: let it out of the agent.
        """
        reading = self._reader.read(batch)
        behind = earlier(batch.timestamps, self._over_ms + 1)
        late = self._late_among(batch, behind) if behind else []
        if late:
            batch = _without(batch, late)
            if not len(batch):
                return late
            reading = self._reader.read(batch)
        for kind, chunk in reading.chunks.items():
            self._chunks.setdefault(kind, []).append(chunk)
        self._chunk_records += len(batch)
        if self._chunk_records >= UNFOLDED_RECORDS_MAX:
            self._fold()
        return late

    def _late_among(self, batch: RecordBatch, behind: list[int]) -> list[int]:
        """Return the records behind the clock that touch no open session when it is their turn."""
        self._fold()
        [chunk] = self._key_reader.read(batch).chunks.values()
        keys: list[bytes] = _listed(chunk.keys)
        present = self._present({keys[index] for index in behind})
        spans = {
            key: sorted([Span(each.first_ms, each.last_ms, None) for each in known.open])
            for key, known in present.items()
        }
        late: list[int] = []
        for index, key in enumerate(keys):
            if key not in spans:
                continue
            at_ms = batch.timestamps[index]
            begin, end = self._windows.met(spans[key], at_ms, self._over_ms)
            if begin == end and at_ms <= self._over_ms:
                late.append(index)
                continue
            first_ms = min([at_ms, *(each.first_ms for each in spans[key][begin:end])])
            last_ms = max([at_ms, *(each.last_ms for each in spans[key][begin:end])])
            spans[key][begin:end] = [Span(first_ms, last_ms, None)]
        return late

    def _present(self, keys: Iterable[bytes]) -> dict[bytes, _Key]:
        """Return what is known of these keys; read unknown ones from the store."""
        known = self._keys
        unknown = [key for key in keys if key not in known]
        if unknown:
            rows = self._fetch([ROWS_FROM + key for key in unknown])
            for key, row in zip(unknown, rows, strict=True):
                known[key] = _Key() if row is None else _Key(*self.rows.unpack(row))
        found = {key: known[key] for key in keys}
        for key, each in found.items():
            if not each.is_changed:
                self._begin(key, each)
        return found

    def _begin(self, key: bytes, known: _Key) -> None:
        """Let an epoch change a key."""
        over_ms = self._over_ms
        known.open = [each for each in known.committed if each.last_ms > over_ms]
        if len(known.open) < len(known.committed):
            known.over = [each for each in known.committed if each.last_ms <= over_ms]
        known.is_changed = True
        self._changed.append(key)

    def _fold(self) -> None:
        """Merge the collected records with the sessions of their keys."""
        are_apart = len(self._chunks) == 1  # integers and floats may be of one session
        found: defaultdict[bytes, list[Session]] = defaultdict(list)
        for kind, chunks in self._chunks.items():
            made = sessions_of(kind, chunks, self._windows.gap_ms, self._numbers)
            for key, session in made:
                found[key].append(session)
        self._chunks.clear()
        self._chunk_records = 0
        for key, known in self._present(found.keys()).items():
            if are_apart and not known.open:
                known.open = found[key]
                continue
            known.open = self._merged([*known.open, *found[key]])

    def _merged(self, sessions: list[Session]) -> list[Session]:
        """Connect sessions of a key that are neighbours."""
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
            merged[-1] = Session(
                last.first_ms,
                max(last.last_ms, each.last_ms),
                max(last.kind, each.kind),
                last.records + each.records,
                tuple(numbers),
            )
        return merged

    # -- end of the epoch --

    def changes(self, clock_ms: int | None, ringing: Iterable[bytes]) -> Changes:
        """Return what the epoch changes, and which sessions end by its clock.

        Args:
            clock_ms: the clock that the epoch commits; None if it is unknown.
            ringing: keys whose stored alarms ring by then, as far as the epoch goes.

        Raises:
            ProcessingError: a sum does not fit 64 bits; no single record is to blame.
            TaskCorrupted: a stored row is not one of this aggregate.
        """
        self._fold()
        done = Changes({}, [], [], [])
        for key in self._changed:
            known = self._keys[key]
            before = known.committed
            now = [*known.over, *known.open] if known.over else known.open
            if len(before) == len(now) == 1 and before[0].first_ms == now[0].first_ms:
                if now[0] is not before[0]:
                    done.changed.append((key, now[0]))
            elif before:
                firsts, known_before = {each.first_ms for each in now}, set(before)
                done.gone.extend([(key, each) for each in before if each.first_ms not in firsts])
                done.changed.extend([(key, each) for each in now if each not in known_before])
            else:
                done.changed.extend([(key, each) for each in now])
        self._present(dict.fromkeys(ringing))
        for key in self._changed:
            self._seal(key, clock_ms, done)
        done.ended.sort(key=lambda ended: (ended[1].last_ms, ended[0]))
        return done

    def _seal(self, key: bytes, clock_ms: int | None, done: Changes) -> None:
        """End the sessions of a key that are over, and store the others."""
        known, over_ms = self._keys[key], self._windows.over_ms(clock_ms)
        left = [*known.over, *known.open] if known.over else known.open
        due_ms = _first_over_ms(left)
        if due_ms <= over_ms:
            done.ended.extend([(key, each) for each in left if each.last_ms <= over_ms])
            self.rows.pack(due_ms, left)  # refuses a sum that no row may have
            left = [each for each in left if each.last_ms > over_ms]
            due_ms = _first_over_ms(left)
        due_ms += self._windows.rest_ms
        stored_ms = alarm_ms = known.alarm_ms
        if not left:
            alarm_ms = None
        elif stored_ms is None or stored_ms > due_ms:
            alarm_ms = due_ms
        elif clock_ms is not None and stored_ms <= clock_ms:
            alarm_ms = due_ms  # it has rung
        rows = done.rows
        if alarm_ms != stored_ms:
            if stored_ms is not None:
                rows[window_prefix(stored_ms) + key] = None
            if alarm_ms is not None:
                rows[window_prefix(alarm_ms) + key] = self._alarm
        elif left == known.committed:
            return
        rows[ROWS_FROM + key] = None if alarm_ms is None else self.rows.pack(alarm_ms, left)
        self._sealed.append((known, alarm_ms, left))

    def committed(self) -> None:
        """Adopt the epoch's sessions: Kafka has committed them, and the store has written them."""
        for known, alarm_ms, sessions in self._sealed:
            known.alarm_ms, known.committed = alarm_ms, sessions
        for key in self._changed:
            known = self._keys[key]
            known.over, known.is_changed = (), False
        self._sealed.clear()
        self._changed.clear()
        if len(self._keys) > CACHED_KEYS_MAX:
            self._keys.clear()

    def abort(self) -> None:
        """Drop everything that is not committed, and whatever is remembered of the store."""
        self._chunks.clear()
        self._chunk_records = 0
        self._keys.clear()
        self._changed.clear()
        self._sealed.clear()


def _first_over_ms(sessions: Sequence[Session]) -> int:
    """Return the last record of the session that is over first; far away if there is none."""
    if len(sessions) == 1:
        return sessions[0].last_ms
    return min([each.last_ms for each in sessions], default=_EXACT_BELOW)


def _without(batch: RecordBatch, left_out: list[int]) -> RecordBatch:
    kept = sorted(set(range(len(batch))).difference(left_out))
    part = RecordBatch(
        batch.topic,
        batch.partition,
        [batch.keys[at] for at in kept],
        [batch.values[at] for at in kept],
        [batch.offsets[at] for at in kept],
        [batch.timestamps[at] for at in kept],
    )
    part.read = batch.read
    return part


def alarm_of(numbers: tuple[str, ...]) -> bytes:
    """Return the value of an alarm. It names the rows' numbers: their length does not show them."""
    return b"%b of %b" % (ALARM, ",".join(("count", *numbers)).encode())


def split_alarm(store_key: bytes) -> bytes:
    return store_key[START_BYTES:]


# -- sessions of records alone --


def sessions_of(
    kind: Kind, chunks: Sequence[Chunk], gap_ms: int, numbers: tuple[str, ...]
) -> Iterable[tuple[bytes, Session]]:
    """Give the sessions that these records make by themselves, with their keys."""
    if sum(map(len, chunks)) <= FEW_RECORDS_MAX:
        return _sessions_of_few(kind, chunks, gap_ms, numbers)
    times = joined([chunk.timestamps_ms for chunk in chunks], pa.int64())
    extent = pc.min_max(times)
    first_ms = extent["min"].as_py()
    # Keys lie so far apart that their sessions cannot meet.
    width: int = extent["max"].as_py() - first_ms + gap_ms + 1
    keys = joined([chunk.keys for chunk in chunks], pa.binary()).dictionary_encode()
    if width * len(keys.dictionary) >= _EXACT_BELOW:
        return _sessions_of_few(kind, chunks, gap_ms, numbers)
    of_keys = pc.multiply(pc.cast(keys.indices, pa.int64()), width)
    places = pc.add(of_keys, pc.subtract(times, first_ms))
    order = pc.sort_indices(places)
    places = places.take(order)
    ends = pc.greater(pc.subtract(places[1:], places[:-1]), gap_ms)
    lasts: list[int] = [*pc.indices_nonzero(ends).to_pylist(), len(places) - 1]
    firsts = [0, *[last + 1 for last in lasts[:-1]]]
    columns: list[list[Any]] = []
    if numbers:
        is_first = pa.concat_arrays([pa.array([False]), ends])
        numbering = pc.cumulative_sum(pc.cast(is_first, pa.int64()))
        columns = _numbers_of_groups(kind, chunks, order, numbering, numbers)
    found_keys: list[bytes] = bytes_of(keys.dictionary)
    begins: list[int] = numbers_of(places.take(pa.array(firsts, pa.int64())))
    closes: list[int] = numbers_of(places.take(pa.array(lasts, pa.int64())))
    no_numbers: list[tuple[Any, ...]] = [()] * len(firsts)
    rows = list(zip(*columns, strict=True)) if columns else no_numbers
    return [
        (
            found_keys[begin // width],
            Session(
                begin % width + first_ms,
                close % width + first_ms,
                kind,
                last - first + 1,
                row,
            ),
        )
        for begin, close, first, last, row in zip(begins, closes, firsts, lasts, rows, strict=True)
    ]


def _numbers_of_groups(
    kind: Kind, chunks: Sequence[Chunk], order: Any, numbering: Any, numbers: tuple[str, ...]
) -> list[list[Any]]:
    """Give a column per number, of groups that are numbered from 0 on in the order of records."""
    values = joined([chunk.values or [] for chunk in chunks], arrow_of_kind(kind))
    if sum([chunk.magnitude * len(chunk) for chunk in chunks]) >= _EXACT_BELOW:
        values = pc.cast(values, sum_without_loss())
    table = pa.table({"group": numbering, "value": values.take(order)})
    found = table.group_by("group", use_threads=False).aggregate([("value", n) for n in numbers])
    to_number = int if kind is Kind.INTEGER else float
    return [list(map(to_number, found[f"value_{name}"].to_pylist())) for name in numbers]


def _sessions_of_few(
    kind: Kind, chunks: Sequence[Chunk], gap_ms: int, numbers: tuple[str, ...]
) -> Iterable[tuple[bytes, Session]]:
    """Give the same sessions without Arrow, whose calls cost more than few records."""
    by_key: defaultdict[bytes, list[tuple[int, Any]]] = defaultdict(list)
    for chunk in chunks:
        times, keys, values = map(_listed, (chunk.timestamps_ms, chunk.keys, chunk.values))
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
            yield key, Session(records[start][0], at_ms, kind, end - start, reduced)
            start = end


_REDUCE: dict[str, Callable[[list[Any]], Any]] = {"sum": sum, "min": min, "max": max}


def _listed(column: Any) -> Any:
    if not isinstance(column, pa.Array):
        return column
    return bytes_of(column) if pa.types.is_binary(column.type) else numbers_of(column)


# -- what outputs get --


def columns_of(
    sessions: Sequence[tuple[bytes, Session]], spec: AggregateSpec
) -> list[ChangedWindows]:
    """Give sessions as an output function sees them, integers and floats apart."""
    found: list[ChangedWindows] = []
    for kind in Kind:
        of_kind = [each for each in sessions if each[1].kind is kind]
        if not of_kind:
            continue
        counts = [session.records for _, session in of_kind]
        to_number = int if kind is Kind.INTEGER else float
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
