"""Implements session windows, as declared with ``app.Table(...).session(gap, merge=...)``.

A session covers one burst of a key's records. `decisions.event_time.session_windows` decides which
records belong together. ``table[key]`` refers to the session of the current record. A write extends
a session, merges two neighbouring sessions, or begins a new session.

The store holds one value per open session, not the session's records. So a long session costs no
more than a short session. All open sessions of a key share one store entry. If they do not fit, the
key gets additional entries, called *pages*.

``table[key].close()`` deletes a session like ``del``, and queues its callback in `ClosedSessions`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial, reduce
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

from faust.tables.wrappers import WindowWrapper as FaustWindowWrapper
from msgspec.structs import replace

from onceflow.decisions.event_time.session_windows import (
    HEAD_PAGE,
    PagedSessionRows,
    SessionWindows,
    replace_newest_sessions,
)
from onceflow.decisions.event_time.timer_index import (
    TimerOrSession,
    TimerOrSessionRow,
    total_value_bytes,
)
from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.event_time.grace_window_table import (
    MergedWindowSet,
    check_write_has_single_record,
)
from onceflow.engine.event_time.late_records import LateWrite, SentLateRecords, divert_late_record
from onceflow.engine.event_time.timer_table_partition import (
    TimerOrSessionCodec,
    TimerOrSessionPartition,
    timed_table_kind,
)
from onceflow.engine.event_time.window_and_timer_callbacks import DueCall, WindowOrTimerCallbackArgs
from onceflow.engine.event_time.window_diagnostics import reject_closed_read
from onceflow.engine.event_time.window_values import store_window_changes
from onceflow.engine.event_time.windowed_table import WindowWrapper, admit_assignment
from onceflow.engine.execution.cross_thread_calls import WrongThreadError, callable_from_any_thread
from onceflow.engine.execution.engine_faults import report_engine_fault
from onceflow.engine.execution.record_event import RecordEvent, current_record, get_current_ref
from onceflow.engine.execution.stream_reader import InFlightBatch
from onceflow.engine.stores.cache_entry import ABSENT, TableCacheEntry
from onceflow.engine.stores.table_base import (
    StoredTable,
    check_merge_is_callable,
    parse_duration_ms,
)
from onceflow.engine.stores.table_lookup import WindowWrapperLookupMixin
from onceflow.engine.stores.window_expiry import WindowCloseTimeStore
from onceflow.engine.stores.window_type import LatenessPolicy, WindowRowFormat, WindowType
from onceflow.engine.topology.dataflow_graph import DataflowGraph
from onceflow.environment import env
from onceflow.errors import ConfigError
from onceflow.ids import TaskId
from onceflow.observe import metric_definitions
from onceflow.state.timer_codec import (
    session_page_key,
    timer_index_key,
    unpack_timer_or_session_row,
)
from onceflow.state.window_key_codec import GRACE_KEY, build_changelog_key

if TYPE_CHECKING:
    from onceflow.decisions.event_time.fixed_windows import WindowRange

_new: Final = object.__new__


class SessionCloseListener(Protocol):
    """What sessions need of the `DueCallbackPunctuator`, which is built on them."""

    def on_session_closed(self, table: StoredTable, record: RecordEvent) -> None: ...


def configure_sessions(
    table: StoredTable, gap: Any, grace: Any, merge: Callable[[Any, Any], Any]
) -> Any:
    if table.WindowWrapper is not WindowWrapper or table.is_global or table.window is not None:
        raise ConfigError(
            f"Table {table.name}: session() cannot be combined with other windows, set tables or "
            "global tables. No records were processed. Use app.Table(...).session(...)."
        )
    check_merge_is_callable(table.name, merge)
    table.result_options["merge"] = merge
    gap_ms, grace_ms = (
        parse_duration_ms(table.name, gap=gap),
        parse_duration_ms(table.name, grace=grace),
    )
    try:
        windows = SessionWindows(gap_ms, grace_ms)
    except ConfigError as error:
        raise ConfigError(f"Table {table.name}: {error}") from error
    kind = timed_table_kind(partial(SessionTablePartition, windows, merge), windows)
    table.set_kind(kind._replace(window_type=SessionWindowType(windows)))
    return SessionWindowWrapper(table)


@dataclass(frozen=True)
class SessionWindowType(WindowType):
    """Session windows, which end one inactivity gap after their last record."""

    windows: SessionWindows

    name = "sessions"
    row_format = WindowRowFormat.SESSIONS

    @property
    def gap_ms(self) -> int:
        """The inactivity gap in ms. A session ends if it gets no record for this long."""
        return self.windows.gap_ms

    def manifest_traits(self) -> dict[str, str]:
        """Return the session gap, for the table's description in a blue/green upgrade.

        The new version can reuse the old version's table only if both have the same gap.
        """
        return {"gap": f"{self.gap_ms} ms"}

    def late_before_ms(self, policy: LatenessPolicy, watermark_ms: int) -> float:
        """Return the cutoff time: a record with an earlier event time is late.

        The exception is a record that joins an open session, which is never late.
        """
        del policy
        return self.windows.closed_until_ms(watermark_ms) + 1


type TouchedSessions = "list[tuple[int, TimerOrSession]]"
"""A list of the session windows that a record extends, as (page id, session) pairs.

A key's sessions may be spread over several store entries, called pages.
"""

type PageReader = "Callable[[int], TimerOrSessionRow | None]"
"""A function that reads one page (store entry) of a key's sessions, given the page's id.

The id ``HEAD_PAGE`` selects the key's main entry.
"""


class SessionTablePartition(TimerOrSessionPartition):
    """One partition of a table with session windows.

    Fields:
        windows: The sessions' inactivity gap and grace period.
        merge: The function that combines the values of two sessions.
        closed_until_ms: A session is closed if its last record is at this time or earlier.
        checked_batch: The last polled batch that passed `check_write_has_single_record`.
        late_records: The records that have been reported as late in the current transaction.
    """

    __slots__ = (
        "_closed_as_of",
        "checked_batch",
        "close_delay_ms",
        "closed_until_ms",
        "late_records",
        "merge",
        "reach_ms",
        "windows",
    )

    index_entry_value = b"session"
    uses_alarms = True
    write_hint = "Update a session window with table[key], in the agent that reads the records."

    def __init__(
        self,
        windows: SessionWindows,
        merge: Callable[[Any, Any], Any],
        codec: TimerOrSessionCodec,
        number: int,
        store: Any,
    ) -> None:
        super().__init__(codec, number, store)
        self.windows = windows
        self.merge = merge
        self.close_delay_ms = self.reach_ms = windows.close_delay_ms
        self.closed_until_ms = windows.closed_until_ms(None)
        self._closed_as_of: tuple[int | None, int | None] | None = None
        """The watermark and the stored close time from which ``closed_until_ms`` was computed."""
        self.checked_batch: InFlightBatch | None = None
        self.late_records = SentLateRecords()
        self.closed = WindowCloseTimeStore(store, codec.name, GRACE_KEY, windows.grace_ms)

    def set_watermark(self, watermark_ms: int | None) -> None:
        self.watermark_ms = watermark_ms
        as_of = watermark_ms, None if self.closed is None else self.closed.closed_before_ms
        if as_of != self._closed_as_of:
            self._closed_as_of = as_of
            self.closed_until_ms = self.windows.closed_until_ms(
                self.lateness_watermark_ms(watermark_ms)
            )

    def is_late(self, record: object, at_ms: int) -> bool:
        """Return whether a new session at this time would already be closed for a record."""
        return at_ms <= self.closed_until_ms or (
            self.floors is not None
            and at_ms <= self.windows.closed_until_ms(self.floors.find_for_event(record))
        )

    def clear_epoch_state(self) -> None:
        super().clear_epoch_state()
        self.late_records.clear()

    # -- the sessions of a key --

    def store_only_session(self, cell: TableCacheEntry, session: TimerOrSession) -> None:
        """Store a key's first session, or replace its only session by one that ends no earlier."""
        store_key, size_bytes = cell.store_key, len(session.row or b"")
        if len(store_key) + size_bytes > self.size_limit.safe_bytes:
            self.check_span_size(cell, session)
        try:
            before = cell.value
            if before is ABSENT:
                index_time_ms = session.last_ms + self.close_delay_ms
                index_key = timer_index_key(store_key, index_time_ms)
                self.index_changes[index_key] = self.index_entry_value
            else:
                index_time_ms = before.index_time_ms
                if cell.dirty:
                    size_bytes -= len(before.spans[0].row or b"")
            self.changed_bytes += size_bytes
            self.set_value_without_encoding(cell, TimerOrSessionRow(index_time_ms, (session,)))
            if self.changed is not None:
                self.changed.append(store_key)
        except Exception as error:
            report_engine_fault(error)
            raise

    def find_touched_sessions(self, cell: TableCacheEntry, at_ms: int) -> TouchedSessions:
        """Return the open sessions that a record at ``at_ms`` extends.

        ``cell`` is the cache entry of the record's key.
        """
        try:
            timed = cell.value if cell.fresh else self.decode_cell(cell)
            if timed is ABSENT:
                return []
            if len(timed.spans) == 1 and not timed.pages:  # Most keys have one session.
                span = timed.spans[0]
                is_touched = self.windows.is_touched(span, at_ms, self.closed_until_ms)
                return [(HEAD_PAGE, span)] if is_touched else []
            return self._find_sessions_in_row(timed, partial(self._read_page, cell), at_ms)
        except Exception as error:
            report_engine_fault(error)
            raise

    def find_committed_sessions(self, key: Any, at_ms: int) -> TouchedSessions:
        """Return the sessions of ``key`` that a record at ``at_ms`` would extend.

        Only committed state is read.
        """
        read = partial(self._read_committed_page, self.find_committed_key(key))
        timed = read(HEAD_PAGE)
        return [] if timed is None else self._find_sessions_in_row(timed, read, at_ms)

    def _find_sessions_in_row(
        self, timed: TimerOrSessionRow, read: PageReader, at_ms: int
    ) -> TouchedSessions:
        if timed.pages:
            return self._build_session_pages(timed, read).find_touched_sessions(
                at_ms, self.closed_until_ms
            )
        begin, end = self.windows.find_touched_sessions(timed.spans, at_ms, self.closed_until_ms)
        return [(HEAD_PAGE, span) for span in timed.spans[begin:end]]

    def read_all_timers_or_sessions(self, cell: TableCacheEntry) -> tuple[TimerOrSession, ...]:
        return self._build_session_pages(
            self._read_page(cell, HEAD_PAGE), partial(self._read_page, cell)
        ).read_all_sessions()

    def read_committed_timers_or_sessions(self, key: Any) -> tuple[TimerOrSession, ...]:
        """Return all sessions of a key, as of the last commit."""
        read = partial(self._read_committed_page, self.find_committed_key(key))
        return self._build_session_pages(read(HEAD_PAGE), read).read_all_sessions()

    def find_sessions_until(self, cell: TableCacheEntry, until_ms: int) -> TouchedSessions:
        """Return the sessions of a key whose last record is at or before ``until_ms``."""
        read = partial(self._read_page, cell)
        return self._build_session_pages(read(HEAD_PAGE), read).find_sessions_until(until_ms)

    def replace_sessions(
        self, cell: TableCacheEntry, removed: TouchedSessions, added: TimerOrSession | None
    ) -> None:
        """Delete some session windows of a key, and optionally store a new session.

        Args:
            cell: The cache entry of the key.
            removed: The sessions to delete.
            added: The session to store in their place, or None.
        """
        try:
            timed = cell.value if cell.fresh else self.decode_cell(cell)
            if added is not None and timed is ABSENT:
                self.store_timers_or_sessions(cell, (added,))
            elif (
                added is not None
                and not timed.pages
                and (
                    spans := replace_newest_sessions(
                        timed.spans, removed, added, self.size_limit.safe_bytes
                    )
                )
            ):
                grown_bytes = len(added.row or b"")
                for _, span in removed:
                    grown_bytes -= len(span.row or b"")
                self.store_timers_or_sessions(cell, spans, None, grown_bytes)
            else:
                self._replace_sessions_in_pages(cell, removed, added)
        except Exception as error:
            report_engine_fault(error)
            raise

    def _replace_sessions_in_pages(
        self, cell: TableCacheEntry, removed: TouchedSessions, added: TimerOrSession | None
    ) -> None:
        """Do the work of `replace_sessions` for a key that has many session windows.

        The sessions of such a key may be spread over several store entries, called pages. This
        method deletes the sessions ``removed``, stores the session ``added``, and splits or drops
        pages as needed. ``cell`` is the cache entry of the page with the key's newest sessions.
        """
        timed = self._read_page(cell, HEAD_PAGE)
        pages = self._build_session_pages(timed, partial(self._read_page, cell))
        ends_ms, rows = pages.plan_session_replacement(
            removed, added, self.closed_until_ms, self.size_limit.safe_bytes
        )
        first = rows.pop(HEAD_PAGE, None)
        for end_ms, spans in rows.items():
            self.store_timers_or_sessions(self._get_page_cell(cell, end_ms), tuple(spans))
        if ends_ms != pages.ends_ms:
            self.store_timers_or_sessions(
                cell,
                self.read_row_timers_or_sessions(cell) if first is None else tuple(first),
                ends_ms,
            )
        elif first is not None:
            grown_bytes = total_value_bytes(() if added is None else (added,)) - total_value_bytes(
                span for end_ms, span in removed if end_ms == HEAD_PAGE
            )
            self.store_timers_or_sessions(cell, tuple(first), grown_bytes=grown_bytes)

    def _build_session_pages(
        self, timed: TimerOrSessionRow | None, read: PageReader
    ) -> PagedSessionRows:
        return PagedSessionRows(self.windows, () if timed is None else timed.pages, read)

    def _get_page_cell(self, cell: TableCacheEntry, end_ms: int) -> TableCacheEntry:
        """Return the cache entry for one page of a key's session windows.

        A key's sessions may be spread over several store entries, called pages. ``end_ms``
        identifies the wanted page, and ``cell`` is the cache entry of the main page.
        """
        if end_ms == HEAD_PAGE:
            return cell
        page = self.find_cache_entry_by_store_key(session_page_key(cell.store_key, end_ms))
        page.mark = cell.mark
        self.by_store_key[page.store_key] = page
        return page

    def _read_page(self, cell: TableCacheEntry, end_ms: int) -> TimerOrSessionRow | None:
        page = self._get_page_cell(cell, end_ms)
        timed = page.value if page.fresh else self.decode_cell(page)
        return None if timed is ABSENT else timed

    def _read_committed_page(self, store_key: bytes, end_ms: int) -> TimerOrSessionRow | None:
        if end_ms != HEAD_PAGE:
            store_key = session_page_key(store_key, end_ms)
        row = self.store.get(self.codec.name, store_key)
        return None if row is None else unpack_timer_or_session_row(row)

    def session_window(self, first_ms: int, last_ms: int) -> WindowRange:
        """Return a session's (start, end) in seconds, given its first and last record times."""
        return first_ms / 1000, (last_ms + self.windows.gap_ms) / 1000

    def merge_sessions(self, touched: TouchedSessions) -> Any:
        """Return the merged value of these sessions, or ABSENT if there are none."""
        if len(touched) == 1:
            return self.codec.value_of(touched[0][1].row or b"")
        return (
            reduce(self.merge, [self._decode_value(span) for _, span in touched])
            if touched
            else ABSENT
        )

    def _decode_value(self, span: TimerOrSession) -> Any:
        return self.codec.value_of(span.row or b"")

    def to_row_key(self, key: Any) -> Any:
        """Return the row key for a ``(table key, window)`` pair.

        The sessions of a table key are stored under that key, not under their windows. So the row
        key is just the table key.
        """
        return key[0]

    def to_table_item(self, key: Any, span: TimerOrSession) -> tuple[Any, Any]:
        """Convert a session to a table item: ((key, window), value)."""
        return (key, self.session_window(span.first_ms, span.last_ms)), self._decode_value(span)

    def build_callback_arguments(self, key: Any, span: TimerOrSession) -> WindowOrTimerCallbackArgs:
        """Return the arguments for the callback of a closed session.

        The timestamp in the arguments is the end of the session.
        """
        codec, end_ms = self.codec, span.last_ms + self.windows.gap_ms
        window, value = (span.first_ms / 1000, end_ms / 1000), codec.value_of(span.row or b"")
        text = build_changelog_key(codec.text_of(key), *window)
        return WindowOrTimerCallbackArgs((key, window), value, end_ms, text, span.row, end_ms)

    def has_pending_rows(self, timestamp_ms: int) -> bool:
        index_time_ms = self.first_index_time_ms()
        return index_time_ms is not None and index_time_ms <= timestamp_ms + self.close_delay_ms


class SessionWindowSet(MergedWindowSet):
    """The result of ``table[key]`` for a table with session windows."""

    @callable_from_any_thread
    def close(self) -> bool:
        table, record = self.table, current_record()
        part = cast("SessionTablePartition", table.part_for_write(self.key))
        if record is not None:
            check_write_has_single_record(table, record)
        store_window_changes(self.wrapper, self.key, self.event, table.held.release)
        at_ms = round(self.wrapper.get_timestamp(self.event) * 1000)
        cell = part.get_timer_or_session_cell(self.key)
        if not (touched := part.find_touched_sessions(cell, at_ms)):
            return False
        session = touched[0][1]
        if len(touched) > 1:
            row = part.codec.row_of(part.merge_sessions(touched))
            session = TimerOrSession(session.first_ms, touched[-1][1].last_ms, row)
        calls: list[DueCall] = []
        is_copied = table.name in table.context.upgrade_policy.frozen_tables
        if record is not None and table.closes_windows() and not is_copied:
            get_component_registry(table.app)[SessionCloseListener].on_session_closed(table, record)
            calls.append(_build_closing_call(part, cell, session, record, at_ms))
        part.replace_sessions(cell, touched, None)
        if record is not None and calls:
            calls[:0] = _remove_overdue_sessions(table, part, cell)
            _queue_callbacks(table, part, record, calls)
        table.context.metrics.update(metric_definitions.WINDOWS_CLOSED, len(calls) or 1, table.name)
        return True


def _build_closing_call(
    part: SessionTablePartition,
    cell: TableCacheEntry,
    session: TimerOrSession,
    record: RecordEvent,
    at_ms: int,
) -> DueCall:
    """Return the call for a session that ``record`` closes at the event time ``at_ms``."""
    floor_ms = None if part.floors is None else part.floors.find_for_event(record)
    closed_ms = max(part.closed_until_ms, part.windows.closed_until_ms(floor_ms))
    # Later stages wait only for the results from the end of the oldest possible session on.
    at_ms = max(at_ms, session.last_ms, closed_ms + 1 + part.windows.gap_ms)
    key = part.codec.decode_key(cell.store_key, cell.mark)
    arguments = part.build_callback_arguments(key, session)
    arguments = replace(arguments, timestamp_ms=at_ms, closing_id=record.take_closing_id())
    return arguments, at_ms, max(at_ms, part.watermark_ms or 0)


def _remove_overdue_sessions(
    table: StoredTable, part: SessionTablePartition, cell: TableCacheEntry
) -> list[DueCall]:
    """Delete the sessions of a key that the watermark has passed, and return their calls.

    They may still await their turn, and their results must not follow a newer one.
    """
    if table.name in get_component_registry(table.app)[DataflowGraph].flow.tables_using_others:
        return []  # Their writes would be late, except in their own turn.
    if not (overdue := part.find_sessions_until(cell, part.closed_until_ms)):
        return []
    key = part.codec.decode_key(cell.store_key, cell.mark)
    calls = [part.build_callback_arguments(key, span) for _, span in overdue]
    part.replace_sessions(cell, overdue, None)
    return [(e, e.timestamp_ms, e.timestamp_ms + part.windows.grace_ms + 1) for e in calls]


def _queue_callbacks(
    table: StoredTable, part: SessionTablePartition, record: RecordEvent, calls: list[DueCall]
) -> None:
    env.reach("session_closed_on_request")
    closed = table.gate.closed_sessions
    closed.waiting += [(table, part, each) for each in calls]
    if record.channel.is_read:  # Otherwise it is a callback, whose runner continues with these.
        closed.closers[record.channel.cursor, TaskId(table.partition_count, part.number)] = None


class SessionWindowWrapper(WindowWrapperLookupMixin, FaustWindowWrapper):
    """A table with session windows."""

    ValueType = SessionWindowSet
    overlaps = False
    dependent_writes = frozenset[Any]()

    def __getitem__(self, key: Any) -> SessionWindowSet:
        reference = get_current_ref(None)
        made = _new(SessionWindowSet)  # without its constructor, as in `WindowWrapper`
        made.key, made.wrapper, made.event = key, self, reference and reference()
        return made

    def get_timestamp(self, event: Any = None) -> float:
        """Return the timestamp in seconds of ``event``, or by default of the current record."""
        event = event or current_record()
        return event.timestamp if event.__class__ is RecordEvent else super().get_timestamp(event)

    def _relative_handler(self, relative_to: Any) -> None:
        if relative_to is not None:
            raise ConfigError(
                f"Table {self.name}: session windows use record timestamps and cannot be relative "
                "to anything else. No records were processed. Send the records with their event "
                "time as the timestamp."
            )

    def change(
        self, key: Any, event: Any, op: Callable[[Any, Any], Any] | None, operand: Any
    ) -> None:
        """Update the value of the session window to which the record ``event`` belongs.

        The new value is ``op(current value, operand)``, or ``operand`` if ``op`` is None.
        If the record is late, the table stays unchanged, and the record goes to
        `divert_late_record`.
        """
        table: StoredTable = self.table  # pyright: ignore[reportAssignmentType]
        try:
            part: SessionTablePartition = table.part_for_write(key)  # pyright: ignore[reportAssignmentType] - cast() would cost a call
        except WrongThreadError as wrong:
            wrong.loop.call(self.change, key, event, op, operand)
            return
        if event.__class__ is RecordEvent:
            batch = event.batch
            at_ms = batch.run.event_times[event.index]
            if batch is not part.checked_batch:
                check_write_has_single_record(table, event)
                part.checked_batch = batch
        else:
            at_ms = round(self.get_timestamp(event) * 1000)
        cell = part.get_timer_or_session_cell(key)
        timed = cell.value
        # Most records begin a key's first session, or extend its only one in order.
        if timed is ABSENT and at_ms > part.closed_until_ms and part.floors is None:
            first_ms = at_ms
            replaced = None
            value = operand if op is None else op(table.__missing__(key), operand)
        elif (
            timed.__class__ is TimerOrSessionRow
            and not timed.pages
            and len(timed.spans) == 1
            and part.closed_until_ms < (only := timed.spans[0]).last_ms <= at_ms
            and at_ms <= only.last_ms + part.windows.gap_ms
        ):
            first_ms = only.first_ms
            replaced = only.row
            value = operand if op is None else op(part.codec.value_of(replaced or b""), operand)
        else:
            self._change_any_session(part, key, event, at_ms, op, operand)
            return
        row = part.codec.encode_with_copy(value, replaced, None if op is None else replaced)[0]
        part.store_only_session(cell, TimerOrSession(first_ms, at_ms, row))

    def _change_any_session(
        self,
        part: SessionTablePartition,
        key: Any,
        event: Any,
        at_ms: int,
        op: Callable[[Any, Any], Any] | None,
        operand: Any,
    ) -> None:
        """Do the work of `change` for a record that may merge sessions, or be late."""
        table: StoredTable = self.table  # pyright: ignore[reportAssignmentType]
        cell = part.get_timer_or_session_cell(key)
        touched = part.find_touched_sessions(cell, at_ms)
        first_ms = last_ms = at_ms
        if touched:
            first_ms, last_ms = touched[0][1].first_ms, touched[-1][1].last_ms
            if at_ms > last_ms:
                last_ms = at_ms
            elif at_ms < first_ms:
                first_ms = at_ms
        elif part.is_late(event, at_ms):
            missed = [part.session_window(at_ms, at_ms)]
            divert_late_record(table, part, event, missed, LateWrite(key, op, operand))
            return
        value = operand
        if op is not None:
            value = op(part.merge_sessions(touched) if touched else table.__missing__(key), operand)
        replaced = touched[0][1].row if touched else None
        row = part.codec.encode_with_copy(value, replaced, None if op is None else replaced)[0]
        session = TimerOrSession(first_ms, last_ms, row)
        part.check_span_size(cell, session)
        part.replace_sessions(cell, touched, session)

    @callable_from_any_thread
    def at(self, key: Any, timestamp: float) -> Any:
        """Return the value of the session that a record of ``key`` at ``timestamp`` would join.

        If the record would connect several sessions, return their merged value. Return ABSENT if
        it would start a new session. ``timestamp`` is in seconds.
        """
        table = cast("StoredTable", self.table)
        part = cast("SessionTablePartition | None", table.part_for_read(key))
        at_ms = round(timestamp * 1000)
        if part is not None:
            touched = part.find_touched_sessions(part.cell_to_read(key), at_ms)
            if not touched and (record := current_record()) and part.is_late(record, at_ms):
                reject_closed_read(table, record, key, part.session_window(at_ms, at_ms))
            return part.merge_sessions(touched)
        for each in cast("Iterable[SessionTablePartition]", table.parts.values()):
            touched = each.find_committed_sessions(key, at_ms)
            if touched:
                return each.merge_sessions(touched)
        return ABSENT

    def __contains__(self, key: Any) -> bool:
        if cast("StoredTable", self.table).held.is_used:
            store_window_changes(self, key)
        if self.at(key, self.get_timestamp()) is not ABSENT:
            return True
        self.table.note_missed_lookup(key, has_cell=False)
        return False

    def __setitem__(self, key: Any, value: Any) -> None:
        # `table[key] += 1` assigns the updated window set. `isinstance` is slow for its subclasses.
        if value.__class__ is SessionWindowSet and value.wrapper is self and value.key is key:
            return
        if admit_assignment(self, key, value):
            self.change(key, current_record(), None, value)

    @callable_from_any_thread
    def __delitem__(self, key: Any) -> None:
        part = cast("SessionTablePartition", cast("StoredTable", self.table).part_for_write(key))
        store_window_changes(self, key, then=cast("StoredTable", self.table).held.release)
        cell = part.get_timer_or_session_cell(key)
        touched = part.find_touched_sessions(cell, round(self.get_timestamp() * 1000))
        if touched:
            part.replace_sessions(cell, touched, None)
