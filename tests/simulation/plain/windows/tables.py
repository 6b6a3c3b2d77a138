"""Judges one windowed table: its late records, running totals, final results and open windows."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from simulation.plain.windows.committed import END_GAP_MS
from simulation.plain.windows.oracle import SessionTotals, SlidingTotals, create_totals


class Subtotal(NamedTuple):
    """A final result, as the input of the next table of a chain."""

    customer: str
    time_ms: int
    cents: int


def show_ids(cents):
    """Return the ids of the records in a total. Two copies of a record look like the next one."""
    if not isinstance(cents, int):
        return cents
    return [each for each in range(cents.bit_length()) if cents >> each & 1]


class TableJudge:
    """Is given the records of a table in the order of processing, and then checks its windows."""

    def __init__(self, table, program, lateness, committed, verdict):
        self._table = table
        self._program = program
        self._lateness = lateness
        self._committed = committed
        self._verdict = verdict
        self._oracle = create_totals(table.windows)
        self._written = []

    def count(self, record, late, totals):
        """Add a record that the agent has finished. Return whether any window has counted it.

        ``late`` is its entry in the late topic or None, and ``totals`` is what the agent has read.
        """
        self._close_sessions(record)
        windows = self._oracle.list_windows(record)
        missed = self._find_missed(record, late, windows)
        self._oracle.add(record, missed)
        self._written.append(record)
        if self._table.is_read:
            right = None if windows[0] in missed else self._oracle.read(record)
            if (found := totals[self._table.name]) != right:
                detail = f"record {record.serial} read {show_ids(found)}, not {show_ids(right)}"
                self._fail("wrong running total", detail)
        return missed != windows

    def leave_out(self, record, late):
        """Check a record that has had no effect, because it read a closed window of this table."""
        self._close_sessions(record)
        windows = self._oracle.list_windows(record)
        is_caught = self._program.catches_closed_windows and not self._table.is_set
        is_missed = windows[0] in self._find_missed(record, late, windows)
        if self._table.is_read and is_missed and not is_caught:
            self._verdict.allow("read of a closed window")
        else:
            self._fail("record left unprocessed", f"record {record.serial}")

    def check_windows(self):
        if isinstance(self._oracle, SlidingTotals) or self._table.is_set:
            return
        windows = [*self._oracle.totals.items()]
        if isinstance(self._oracle, SessionTotals):
            windows += self._oracle.closed
        unexplained = [*self._committed.finals[self._table.name]]
        subtotals = []
        for window, cents in windows:
            final = next((e for e in unexplained if self._is_result(e, window, cents)), None)
            if final:
                unexplained.remove(final)
                self._check_closed(window, final)
                subtotals.append(Subtotal(final.customer, final.end_ms, cents))
            else:
                self._check_open(window, cents)
        for final in unexplained:
            self._report_unexplained(final, windows)
        if self._table.rollup:
            self._check_rollup(subtotals)

    def _close_sessions(self, record):
        """Close the sessions that a record touches, if they were allowed to close without it."""
        if not isinstance(self._oracle, SessionTotals):
            return
        for session in self._oracle.list_touched(record):
            cents = self._oracle.totals[session]
            finals = self._committed.finals[self._table.name]
            has_closed = any(self._is_result(each, session, cents) for each in finals)
            if has_closed and self._lateness.may_have_closed(self._table, session.end_ms, record):
                self._oracle.close(session)
                self._verdict.allow("closed session")

    def _find_missed(self, record, late, windows):
        if not late:
            return []
        missed = windows
        if self._table.has_fixed_bounds:
            gap_ms = 1 if self._program.is_aggregated else END_GAP_MS
            missed = [e for e in windows if (e.start_ms, e.end_ms - gap_ms) in late.windows]
            if not missed or len(missed) != len(late.windows):
                self._fail("wrong late windows", f"record {record.serial}: {late.windows}")
        if all(self._lateness.may_have_closed(self._table, e.end_ms, record) for e in missed):
            self._verdict.allow("late record")
        else:
            self._fail("late within the grace period", f"record {record.serial}: {missed}")
        return missed

    def _is_result(self, final, window, cents):
        end_ms = window.end_ms - END_GAP_MS * self._table.has_fixed_bounds
        is_same = (final.customer, final.start_ms, final.cents) == (*window[:2], cents)
        return is_same and final.end_ms in {None, end_ms}

    def _check_closed(self, window, final):
        time_ms = final.committed_ms
        if not self._table.has_watermark:
            time_ms = self._lateness.find_expiry_clock(window.customer, self._written)
        if time_ms < window.end_ms + self._table.grace_ms - END_GAP_MS * self._table.expires:
            # The record that has closed it may be one whose result is yet to be committed.
            self._verdict.missing.append((f"early result of {self._table.name}", str(window)))

    def _check_open(self, window, cents):
        name = self._table.name
        due_ms = window.end_ms + self._table.grace_ms
        if not self._table.has_watermark:
            clock_ms = self._lateness.find_expiry_clock(window.customer, self._written)
            is_due = due_ms <= clock_ms and not self._program.is_aggregated
        else:
            is_due = self._lateness.is_awaited(due_ms)
        if is_due:
            self._verdict.missing.append((f"missing result of {name}", str(window)))
            return
        if not self._table.has_watermark:
            self._verdict.allow("last windows with expires")
        stored = self._committed.stored[name].get(window[:2])
        if self._table.has_fixed_bounds and stored != cents:
            detail = f"{window} has {show_ids(stored)}, not {show_ids(cents)}"
            self._verdict.missing.append((f"wrong open window of {name}", detail))

    def _report_unexplained(self, final, windows):
        starts = Counter(each[:2] for each in self._committed.finals[self._table.name])
        right = [show_ids(cents) for window, cents in windows if window[:2] == final[:2]]
        kind = "second result" if starts[final[:2]] > 1 else "wrong result"
        self._fail(kind, f"{final[:3]} has {show_ids(final.cents)}, not {right}")

    def _check_rollup(self, subtotals):
        """No result is late for the next table."""
        arguments = self._program, self._lateness, self._committed, self._verdict
        rollup = TableJudge(self._table.rollup, *arguments)
        for subtotal in subtotals:
            rollup.count(subtotal, None, {})
        rollup.check_windows()

    def _fail(self, kind, detail):
        self._verdict.wrong.append((f"{kind} of {self._table.name}", detail))
