"""One partition of timers or sessions: a row per key, and an alarm that sorts by time.

An epoch finds what is due by its alarms alone, whatever number of keys there is. Rows and alarms
are those of `state.timer_rows`; both are in the changelog, so that they move with their partition.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator
from typing import Any, ClassVar, cast

from onceflow.decisions.event_time.bounded_run import Dues
from onceflow.decisions.event_time.timer_index import Span, TimedRow, size_bytes
from onceflow.engine.event_time.callbacks import CallbackArguments
from onceflow.engine.event_time.due_rows import MORE, Due
from onceflow.engine.event_time.windowed_table import WindowedCodec
from onceflow.engine.stores.epoch_seal import SealedRows
from onceflow.engine.stores.expiry import Clock
from onceflow.engine.stores.stored_table import Grace, StoredTable, TableKind
from onceflow.engine.stores.table_codec import PlainCodec
from onceflow.engine.stores.table_partition import ABSENT, Cell, TableCodec, TablePartition
from onceflow.state.keys import BOUNDS_BYTES, to_changelog, to_changelog_many
from onceflow.state.restore import KeyLayout
from onceflow.state.timer_rows import (
    ROWS_FROM,
    alarm_key,
    alarms_before,
    key_text,
    pack,
    split_alarm,
    unpack,
    without_page,
)


def kind_of(
    part: Callable[[Any, int, Any], TimedPartition],
    grace: Grace | None = None,
    clock: Clock = Clock.TASK,
) -> TableKind:
    """Return a kind of table whose keys have rows with alarms."""
    return TableKind(part, TimedCodec, KeyLayout.WINDOWED, clock, grace, DueTimed, key_text)


class TimedCodec:
    """Codec of keys with `TimedRow` as values; the values within are encoded as in any table."""

    windowed = False
    encode_value = staticmethod(pack)
    decode_value = staticmethod(unpack)

    def __init__(self, plain: PlainCodec) -> None:
        windowed = WindowedCodec(plain)
        self.name = windowed.name
        self.of_windows = windowed
        self._key_of_text = plain.key_of_inner
        self.variety, self.marks_keys = plain.variety, plain.marks_keys
        self.text_of = windowed.inner_key
        self.row_of = windowed.encode_value
        self.value_of = windowed.decode_value

    def store_key(self, key: Any) -> bytes:
        return ROWS_FROM + self.text_of(key)

    def former_key(self, key: Any) -> bytes | None:
        """Return None: there is no earlier form."""
        del key

    def key_mark(self, key: Any) -> bytes:
        """Return the note on keys that JSON does not restore."""
        return self.of_windows.key_mark((key,))

    def changelog_key(self, store_key: bytes) -> bytes:
        """Return the key in the changelog, spelled like the keys of windows."""
        return to_changelog(store_key)

    def key_of(self, store_key: bytes, row: bytes = b"") -> Any:
        """Return the key as the agent gave it."""
        return self._key_of_text(without_page(store_key)[BOUNDS_BYTES:], row)


class TimedPartition(TablePartition):
    """Timers or sessions of one partition, and their alarms.

    Fields:
        codec: also that of the values within rows.
        alarms: what the epoch does to alarms, by store key: their value, or None to delete them.
        clock_ms: the clock by which writes are late at present; None if it is unknown.
        closing_ms: the clock up to which the epoch closes spans; None before it begins to.
        changed: store keys of rows that were written since `take_changed`; None while nobody
            asks for them.
    """

    __slots__ = ("alarms", "changed", "clock_ms", "closing_ms")

    codec: TimedCodec
    rows_from = ROWS_FROM
    has_contents = True
    written_by: ClassVar[str]
    """How users write to it, for an error."""
    rest_ms = 0
    """How long after its last moment a span is due, in ms."""
    reach_ms = 0
    """How long after its record a span is due, in ms."""

    def __init__(self, codec: TimedCodec, number: int, store: Any) -> None:
        super().__init__(cast("TableCodec", codec), number, store)
        self.alarms: dict[bytes, bytes | None] = {}
        self.clock_ms: int | None = None
        self.closing_ms: int | None = None
        self.changed: list[bytes] | None = None

    # -- what the kinds differ in --

    @abstractmethod
    def arguments(self, key: Any, span: Span) -> CallbackArguments:
        """Return the callback's arguments for a span."""

    @abstractmethod
    def shown(self, key: Any, span: Span) -> tuple[Any, Any]:
        """Return key and value as reads of the table give them."""

    # -- rows --

    def cell(self, key: Any) -> Cell:
        """Refuse to write a row as that of any table."""
        del key
        message = f"{self.codec.name}: nothing was written. {self.written_by}"
        raise NotImplementedError(message)

    def timed_cell(self, key: Any) -> Cell:
        return super().cell(key)

    def cell_at(self, store_key: bytes) -> Cell:
        return super().cell_at(store_key) or Cell(store_key, None)

    def spans(self, cell: Cell) -> tuple[Span, ...]:
        timed = cell.value if cell.fresh else self.read(cell)
        return () if timed is ABSENT else timed.spans

    def all_spans(self, cell: Cell) -> tuple[Span, ...]:
        """Return all spans of a key; ``cell`` is that of its first row."""
        return self.spans(cell)

    def keep(
        self,
        cell: Cell,
        spans: tuple[Span, ...],
        pages: tuple[int, ...] | None = None,
        grown_bytes: int | None = None,
    ) -> None:
        """Replace the spans of a row. Its alarm moves only if a new span is due earlier.

        Args:
            cell: of the row.
            spans: the new ones; without any, the row is deleted.
            pages: the further rows of its key; None if they stay as they are.
            grown_bytes: by how much the values are more than before, if that is known; with many
                spans it takes long to find out.
        """
        timed = cell.value if cell.fresh else self.read(cell)
        if spans:
            alarm_ms = self.due_ms(spans)
            # After a change to a shorter grace the alarm rings later than the old spans are due.
            if timed is not ABSENT and (
                alarm_ms > timed.alarm_ms or alarm_ms >= self.due_ms(timed.spans)
            ):
                alarm_ms = timed.alarm_ms
            if pages is None and timed is not ABSENT:
                pages = timed.pages
            self._put(cell, TimedRow(alarm_ms, spans, pages or ()), grown_bytes)
        elif timed is not ABSENT:
            self.alarms[alarm_key(cell.store_key, timed.alarm_ms)] = None
            self.delete(cell)

    def begin(self, key: Any, span: Span) -> None:
        """Keep the first span of a key that never had one, without looking for others."""
        store_key = self.codec.store_key(key)
        cell = self.by_store_key[store_key] = Cell(store_key, None)
        self._put(cell, TimedRow(span.last_ms + self.rest_ms, (span,)))

    def due_ms(self, spans: tuple[Span, ...]) -> int:
        """Return the clock at which the first of a key's spans is due."""
        return spans[0][1] + self.rest_ms

    def _put(self, cell: Cell, timed: TimedRow, grown_bytes: int | None = None) -> None:
        before, alarm_ms = cell.value, timed.alarm_ms
        if before is ABSENT or before.alarm_ms != alarm_ms:
            if before is not ABSENT:
                self.alarms[alarm_key(cell.store_key, before.alarm_ms)] = None
            self.alarms[alarm_key(cell.store_key, alarm_ms)] = self.alarm
        if not cell.dirty or before is ABSENT:
            grown_bytes = size_bytes(timed.spans)
        elif grown_bytes is None:
            grown_bytes = size_bytes(timed.spans) - size_bytes(before.spans)
        self.changed_bytes += grown_bytes
        self.hold(cell, timed)
        if self.changed is not None:
            self.changed.append(cell.store_key)

    def take_changed(self) -> Iterable[bytes]:
        """Return the keys of the rows that were written since the last call, each once."""
        changed = self.changed
        if not changed:
            return ()
        self.changed = []
        return dict.fromkeys(changed)

    def take_first(self, cell: Cell) -> Span:
        """Delete and return the earliest span of a row."""
        spans = self.spans(cell)
        self.keep(cell, spans[1:], grown_bytes=-len(spans[0].row or b""))
        return spans[0]

    # -- reads of the table --

    def inner(self, key: Any) -> Any:
        """Return the key of the row that has the answer."""
        return key

    def value(self, key: Any) -> Any:
        return self._among(key, self.all_spans(self.cell_to_read(self.inner(key))))

    def committed(self, key: Any) -> Any:
        return self._among(key, self.committed_spans(self.inner(key)))

    def committed_spans(self, key: Any) -> tuple[Span, ...]:
        row = self.store.get(self.codec.name, self.committed_key(key))
        return () if row is None else unpack(row).spans

    def _among(self, key: Any, spans: tuple[Span, ...]) -> Any:
        shown = [self.shown(self.inner(key), span) for span in spans]
        return next((value for each, value in shown if each == key), ABSENT)

    def pairs(self, rows: Iterable[tuple[bytes, bytes, Any]]) -> Iterator[tuple[Any, Any]]:
        """Iterate over (key, value) of rows; a key may have several."""
        for store_key, row, timed in rows:
            key = self.codec.key_of(store_key, row)
            for span in timed.spans:
                yield self.shown(key, span)

    # -- by the clock --

    def judge_by(self, clock_ms: int | None) -> None:
        """Treat records as late for times that are over at this clock."""
        self.clock_ms = clock_ms

    def horizon(self, clock_ms: int | None) -> bytes:
        """Return the store key before which all alarms ring at a clock."""
        return b"" if clock_ms is None else alarms_before(clock_ms)

    def due_at(self, row_key: bytes) -> int | None:
        """Return when the first span of a row is due; None if there is no such row.

        A shorter grace than that of the program that set the alarm counts from its next alarm on.
        """
        cell = self.cell_at(row_key)
        timed = cell.value if cell.fresh else self.read(cell)
        return None if timed is ABSENT else max(timed.alarm_ms, self.due_ms(timed.spans))

    def put_off(self, row_key: bytes) -> None:
        """Let the alarm of a row ring again when it is due."""
        due_ms, cell = self.due_at(row_key), self.cell_at(row_key)
        if due_ms is not None and cell.value.alarm_ms < due_ms:
            self._put(cell, cell.value._replace(alarm_ms=due_ms), 0)

    def first_alarm_ms(self) -> int | None:
        """Return when the first stored alarm rings."""
        found = self.store.scan_keys(self.codec.name, self.expiry.floor or None, ROWS_FROM)
        return next((split_alarm(key)[0] for key in found), None)

    def dues(self, moment_ms: int) -> Dues | None:
        """Return when alarms ring for records up to a moment; None if there are no alarms.

        An alarm is that of the first span in its row. In the last row, the other spans count too.
        """
        moment_ms += self.reach_ms
        first_ms = self.first_alarm_ms()
        if first_ms is None or first_ms > moment_ms:
            return None
        last = self.store.last_key(self.codec.name, alarms_before(moment_ms))
        if last is None:
            return Dues(first_ms, first_ms)
        last_ms, row_key = split_alarm(last)
        row = self.store.get(self.codec.name, row_key)
        spans = () if row is None else unpack(row).spans
        dues_ms = [span.last_ms + self.rest_ms for span in spans]
        return Dues(first_ms, max([last_ms, *(each for each in dues_ms if each <= moment_ms)]))

    # -- end of the epoch --

    def seal(self) -> SealedRows:
        """Return the changed rows, and the alarms."""
        rows = super().seal()
        rows.store_keys += self.alarms
        rows.changelog_keys += to_changelog_many(self.alarms)
        rows.values += self.alarms.values()
        rung = min((key for key, row in self.alarms.items() if row is not None), default=None)
        if rung is not None:
            self.expiry.find_again(rung)
        return rows

    def end(self) -> None:
        """Forget what belongs to an epoch that ended."""
        self.alarms.clear()
        self.changed = self.closing_ms = None


class DueTimed(Due):
    """The timers or sessions of one partition that are due by a clock."""

    part: TimedPartition

    def __init__(self, table: StoredTable, part: TimedPartition, clock_ms: int) -> None:
        self._rung: list[bytes] = []
        super().__init__(table, part, clock_ms)
        part.closing_ms, part.changed = clock_ms, []

    def heard(self) -> Iterator[tuple[int, bytes]]:
        """Yield the alarms, and remember them: they ring again later if no span was due."""
        for alarm in self.alarms:
            if alarm[1] != MORE:
                self._rung.append(alarm[1])
            yield alarm

    def alarm_of(self, store_key: bytes) -> tuple[int, bytes]:
        """Return the time at which an alarm rings, and the key of its row."""
        return split_alarm(store_key)

    def ringing(self) -> set[bytes]:
        """Return the alarms up to the clock, as the epoch sees them."""
        alarms, horizon = self.part.alarms, self.horizon
        found = {key for key in self.stored if alarms.get(key, self.part.alarm) is not None}
        return found | {key for key, row in alarms.items() if row is not None and key < horizon}

    def due_at(self, row_key: bytes) -> int | None:
        """Return when the first span of a row is due; None if there is no such row."""
        return self.part.due_at(row_key)

    def take(self, row_key: bytes) -> CallbackArguments | None:
        """Delete a key's earliest due span; return it if the table has a callback."""
        part = self.part
        cell = part.cell_at(row_key)
        span = part.take_first(cell)
        self.closed += 1
        if not self.table.closes_windows():
            self.look_again(self.clock_ms)  # as after a callback
            return None
        return part.arguments(part.codec.key_of(row_key, cell.mark), span)

    def look_again(self, clock_ms: int) -> None:
        """Put the keys that a callback changed back into the queue."""
        del clock_ms
        for row_key in self.part.take_changed():
            self.entries.look_again(row_key)

    def fire_past_timers_at(self, clock_ms: int) -> None:
        self.part.closing_ms = min(clock_ms, self.clock_ms)

    def finish(self, *, is_left: bool) -> None:
        """Put alarms off that rang too early, and let the next epoch go on with the others."""
        del is_left
        for row_key in self._rung:
            self.part.put_off(row_key)
        left = min(self.ringing(), default=None)
        if left is not None:
            self.part.expiry.stop_at(left)
