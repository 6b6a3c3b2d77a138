"""Session windows: ``app.Table(...).session(gap, merge=...)``, one window per visit of a key.

`decisions.event_time.session_windows` says which records belong together. ``table[key]`` is the
session of the current record: a write extends it, connects it with its neighbour, or begins a new
one. The rows have the open sessions, not their records, so that a long session costs no more than a
short one. A key has one row with its open sessions; if they are more than that takes, further ones,
its *pages*.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial, reduce
from typing import TYPE_CHECKING, Any, TypeAlias, cast

from faust.tables.wrappers import WindowWrapper as FaustWindowWrapper

from onceflow.decisions.event_time.session_windows import FIRST, Pages, SessionWindows
from onceflow.decisions.event_time.timer_index import Span, TimedRow, size_bytes
from onceflow.engine.event_time.callbacks import CallbackArguments
from onceflow.engine.event_time.grace_window_table import MergedSet, check_reader, set_aside
from onceflow.engine.event_time.timer_partition import TimedCodec, TimedPartition, kind_of
from onceflow.engine.event_time.windowed_table import WindowSet, WindowWrapper
from onceflow.engine.execution.engine_loop import WrongThread, from_any_thread
from onceflow.engine.execution.event import RecordEvent, current_record
from onceflow.engine.execution.stream_reader import Batch
from onceflow.engine.stores.expiry import StoredGrace
from onceflow.engine.stores.query_lookup import LookupsOfTable
from onceflow.engine.stores.stored_table import StoredTable, check_merge, given_ms
from onceflow.engine.stores.table_partition import ABSENT, Cell
from onceflow.engine.stores.window_type import LatenessPolicy, RowFormat, WindowType
from onceflow.errors import ConfigError
from onceflow.state.keys import GRACE_KEY
from onceflow.state.timer_rows import page_key, unpack

if TYPE_CHECKING:
    from onceflow.decisions.event_time.fixed_windows import WindowRange


def with_sessions(
    table: StoredTable, gap: Any, grace: Any, merge: Callable[[Any, Any], Any]
) -> Any:
    if table.WindowWrapper is not WindowWrapper or table.is_global or table.window is not None:
        raise ConfigError(
            f"Table {table.name}: session() cannot be combined with other windows, set tables or "
            "global tables. No records were processed. Use app.Table(...).session(...)."
        )
    check_merge(table.name, merge)
    gap_ms, grace_ms = given_ms(table.name, gap=gap), given_ms(table.name, grace=grace)
    try:
        windows = SessionWindows(gap_ms, grace_ms)
    except ConfigError as error:
        raise ConfigError(f"Table {table.name}: {error}") from error
    kind = kind_of(partial(SessionPartition, windows, merge), windows)
    table.become(kind._replace(window_type=SessionWindowType(windows)))
    return SessionWrapper(table)


@dataclass(frozen=True)
class SessionWindowType(WindowType):
    """Session windows, which end one inactivity gap after their last record."""

    windows: SessionWindows

    name = "sessions"
    row_format = RowFormat.SESSIONS

    @property
    def gap_ms(self) -> int:
        """The inactivity gap."""
        return self.windows.gap_ms

    def manifest_traits(self) -> dict[str, str]:
        """Return the inactivity gap."""
        return {"gap": f"{self.gap_ms} ms"}

    def late_before_ms(self, policy: LatenessPolicy, watermark_ms: int) -> float:
        """Return the event time before which a record is late unless it joins an open session."""
        del policy
        return self.windows.over_ms(watermark_ms) + 1


Met: TypeAlias = "list[tuple[int, Span]]"
"""Sessions with the pages that they are on."""

ReadRow: TypeAlias = "Callable[[int], TimedRow | None]"
"""Returns a page of a key, or its first row."""


class SessionPartition(TimedPartition):
    """One partition of a table with sessions.

    Fields:
        windows: gap and grace of the sessions.
        merge: makes one value of the values of two sessions.
        over_ms: sessions whose last record is at this time or earlier are over now.
        seen: the batch of the last write; its reader was checked.
        set_aside: records that were set aside as late in this epoch.
    """

    __slots__ = (
        "merge",
        "over_ms",
        "reach_ms",
        "rest_ms",
        "seen",
        "set_aside",
        "windows",
    )

    alarm = b"session"
    written_by = "Update a session window with table[key], in the agent that reads the records."

    def __init__(
        self,
        windows: SessionWindows,
        merge: Callable[[Any, Any], Any],
        codec: TimedCodec,
        number: int,
        store: Any,
    ) -> None:
        super().__init__(codec, number, store)
        self.windows = windows
        self.merge = merge
        self.rest_ms = self.reach_ms = windows.rest_ms
        self.over_ms = windows.over_ms(None)
        self.seen: Batch | None = None
        self.set_aside: set[tuple[Batch, int]] = set()
        self.closed = StoredGrace(store, codec.name, GRACE_KEY, windows.grace_ms)

    def judge_by(self, clock_ms: int | None) -> None:
        super().judge_by(clock_ms)
        self.over_ms = self.windows.over_ms(self.judging_ms(clock_ms))

    def end(self) -> None:
        super().end()
        self.set_aside.clear()

    # -- the sessions of a key --

    def met(self, cell: Cell, at_ms: int) -> Met:
        """Return the open sessions to which a record belongs; ``cell`` is that of its key."""
        timed = cell.value if cell.fresh else self.read(cell)
        return [] if timed is ABSENT else self._met(timed, partial(self._read, cell), at_ms)

    def committed_met(self, key: Any, at_ms: int) -> Met:
        """Return the sessions to which a record belongs, as of the last commit."""
        read = partial(self._committed, self.committed_key(key))
        timed = read(FIRST)
        return [] if timed is None else self._met(timed, read, at_ms)

    def _met(self, timed: TimedRow, read: ReadRow, at_ms: int) -> Met:
        if timed.pages:
            return self._pages(timed, read).met(at_ms, self.over_ms)
        begin, end = self.windows.met(timed.spans, at_ms, self.over_ms)
        return [(FIRST, span) for span in timed.spans[begin:end]]

    def all_spans(self, cell: Cell) -> tuple[Span, ...]:
        return self._pages(self._read(cell, FIRST), partial(self._read, cell)).spans()

    def committed_spans(self, key: Any) -> tuple[Span, ...]:
        """Return all sessions of a key, as of the last commit."""
        read = partial(self._committed, self.committed_key(key))
        return self._pages(read(FIRST), read).spans()

    def replace(self, cell: Cell, gone: Met, added: Span | None) -> None:
        """Replace the sessions that `met` returned by one; None only deletes them."""
        timed = self._read(cell, FIRST)
        is_alone = timed is None or (not timed.pages and len(timed.spans) == len(gone))
        if added is not None and is_alone:
            self.keep(cell, (added,))
            return
        pages = self._pages(timed, partial(self._read, cell))
        ends_ms, rows = pages.changed(gone, added, self.over_ms)
        first = rows.pop(FIRST, None)
        for end_ms, spans in rows.items():
            self.keep(self._page(cell, end_ms), tuple(spans))
        if ends_ms != pages.ends_ms:
            self.keep(cell, self.spans(cell) if first is None else tuple(first), ends_ms)
        elif first is not None:
            grown_bytes = size_bytes(() if added is None else (added,)) - size_bytes(
                span for end_ms, span in gone if end_ms == FIRST
            )
            self.keep(cell, tuple(first), grown_bytes=grown_bytes)

    def _pages(self, timed: TimedRow | None, read: ReadRow) -> Pages:
        return Pages(self.windows, () if timed is None else timed.pages, read)

    def _page(self, cell: Cell, end_ms: int) -> Cell:
        """Return the cell of a page; ``cell`` is that of the first row."""
        if end_ms == FIRST:
            return cell
        page = self.cell_at(page_key(cell.store_key, end_ms))
        page.mark = cell.mark
        self.by_store_key[page.store_key] = page
        return page

    def _read(self, cell: Cell, end_ms: int) -> TimedRow | None:
        page = self._page(cell, end_ms)
        timed = page.value if page.fresh else self.read(page)
        return None if timed is ABSENT else timed

    def _committed(self, store_key: bytes, end_ms: int) -> TimedRow | None:
        if end_ms != FIRST:
            store_key = page_key(store_key, end_ms)
        row = self.store.get(self.codec.name, store_key)
        return None if row is None else unpack(row)

    def window(self, first_ms: int, last_ms: int) -> WindowRange:
        """Return the bounds of a session, as they stand in keys."""
        return first_ms / 1000, (last_ms + self.windows.gap_ms) / 1000

    def merged(self, met: Met) -> Any:
        """Return the value of sessions that a record connects, ABSENT if there are none."""
        return reduce(self.merge, [self._value(span) for _, span in met]) if met else ABSENT

    def _value(self, span: Span) -> Any:
        return self.codec.value_of(span.row or b"")

    def inner(self, key: Any) -> Any:
        """Return the key without its window."""
        return key[0]

    def shown(self, key: Any, span: Span) -> tuple[Any, Any]:
        """Return (key, window) and the session's value."""
        return (key, self.window(span.first_ms, span.last_ms)), self._value(span)

    def arguments(self, key: Any, span: Span) -> CallbackArguments:
        """Return the callback's record; its time is the session's end."""
        found, value = self.shown(key, span)
        of_windows = self.codec.of_windows
        text = of_windows.changelog_key(of_windows.store_key(found))
        end_ms = span.last_ms + self.windows.gap_ms
        return CallbackArguments(found, value, end_ms, text, span.row, end_ms)

    def waits_since(self, moment_ms: int) -> bool:
        alarm_ms = self.first_alarm_ms()
        return alarm_ms is not None and alarm_ms <= moment_ms + self.rest_ms


class SessionWrapper(LookupsOfTable, FaustWindowWrapper):
    """A table with sessions."""

    ValueType = MergedSet

    def get_timestamp(self, event: Any = None) -> float:
        """Return the time of ``event`` in seconds (default: of the current record)."""
        event = event or current_record()
        return event.timestamp if event.__class__ is RecordEvent else super().get_timestamp(event)

    def _relative_handler(self, relative_to: Any) -> None:
        if relative_to is not None:
            raise ConfigError(
                f"Table {self.name}: session windows use record timestamps and cannot be relative "
                "to anything else. No records were processed. Send the records with their event "
                "time as the timestamp."
            )

    def change(self, key: Any, event: Any, change: Callable[[Callable[[], Any]], Any]) -> None:
        """Replace the value of a record's session; a late record is set aside."""
        table: Any = self.table
        try:
            part: SessionPartition = table.part_for_write()
        except WrongThread as wrong:
            wrong.loop.call(self.change, key, event, change)
            return
        if event.__class__ is RecordEvent:
            batch = event.batch
            at_ms = batch.run.event_times[event.index]
            if batch is not part.seen:
                check_reader(table, event)
                part.seen = batch
        else:
            at_ms = round(self.get_timestamp(event) * 1000)
        cell = part.timed_cell(key)
        touched = part.met(cell, at_ms)
        first_ms = last_ms = at_ms
        if touched:
            first_ms, last_ms = min(touched[0][1][0], at_ms), max(touched[-1][1][1], at_ms)
        elif at_ms <= part.over_ms:
            set_aside(table, part, event, [part.window(at_ms, at_ms)])
            return
        value = change(lambda: part.merged(touched) if touched else table.__missing__(key))
        part.replace(cell, touched, Span(first_ms, last_ms, part.codec.row_of(value)))

    @from_any_thread
    def at(self, key: Any, timestamp: float) -> Any:
        """Return the value of the session to which a record of that time would belong."""
        table = cast("StoredTable", self.table)
        part = cast("SessionPartition | None", table.part_for_read())
        at_ms = round(timestamp * 1000)
        if part is not None:
            return part.merged(part.met(part.timed_cell(key), at_ms))
        for each in cast("Iterable[SessionPartition]", table.parts.values()):
            touched = each.committed_met(key, at_ms)
            if touched:
                return each.merged(touched)
        return ABSENT

    def __contains__(self, key: Any) -> bool:
        return self.at(key, self.get_timestamp()) is not ABSENT

    def __setitem__(self, key: Any, value: Any) -> None:
        if not isinstance(value, WindowSet):
            self.change(key, current_record(), lambda _: value)

    @from_any_thread
    def __delitem__(self, key: Any) -> None:
        part = cast("SessionPartition", cast("StoredTable", self.table).part_for_write())
        cell = part.timed_cell(key)
        touched = part.met(cell, round(self.get_timestamp() * 1000))
        if touched:
            part.replace(cell, touched, None)
