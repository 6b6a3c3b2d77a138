"""Computes the windows of one table, one record at a time, as the manual defines them.

Whether a record beyond the grace period is late depends on commits. So the oracle is told which
windows each record has missed, and the verdict checks that it was allowed to miss them.
"""

from __future__ import annotations

from typing import NamedTuple

from simulation.plain.windows.kinds import Sessions, Sliding


class Window(NamedTuple):
    """A window of a customer. ``end_ms`` is the time from which its grace period counts."""

    customer: str
    start_ms: int
    end_ms: int


def create_totals(windows):
    kind = {Sessions: SessionTotals, Sliding: SlidingTotals}.get(type(windows), FixedTotals)
    return kind(windows)


class FixedTotals:
    """Tumbling, hopping and calendar windows.

    Attributes:
        totals: The cents of each window.
    """

    def __init__(self, windows):
        self.totals = {}
        self._windows = windows

    def list_windows(self, record):
        """Return the windows of a record. The first is the one that ``.value()`` reads."""
        return [Window(record.customer, *each) for each in self._windows.find(record.time_ms)]

    def add(self, record, missed):
        for window in self.list_windows(record):
            if window not in missed:
                self.totals[window] = self.totals.get(window, 0) + record.cents

    def read(self, record):
        return self.totals[self.list_windows(record)[0]]


class SessionTotals:
    """Sessions, which a record joins and connects if it is at most the gap away."""

    def __init__(self, windows):
        self.totals = {}
        self.closed = []
        self._gap_ms = windows.gap_ms

    def list_touched(self, record):
        return [
            each
            for each in self.totals
            if each.customer == record.customer
            and each.start_ms - self._gap_ms <= record.time_ms <= each.end_ms
        ]

    def list_windows(self, record):
        own = Window(record.customer, record.time_ms, record.time_ms + self._gap_ms)
        parts = [own, *self.list_touched(record)]
        start_ms = min(each.start_ms for each in parts)
        return [Window(record.customer, start_ms, max(each.end_ms for each in parts))]

    def add(self, record, missed):
        if not missed:
            (session,) = self.list_windows(record)
            earlier = sum(map(self.totals.pop, self.list_touched(record)))
            self.totals[session] = earlier + record.cents

    def read(self, record):
        (session,) = self.list_touched(record)
        return self.totals[session]

    def close(self, session):
        self.closed.append((session, self.totals.pop(session)))


class SlidingTotals:
    """Windows that end at each record, and include both of their ends."""

    def __init__(self, windows):
        self._size_ms = windows.size_ms
        self._counted = []

    def list_windows(self, record):
        return [Window(record.customer, record.time_ms - self._size_ms, record.time_ms)]

    def add(self, record, missed):
        if not missed:
            self._counted.append(record)

    def read(self, record):
        ((customer, start_ms, end_ms),) = self.list_windows(record)
        own = (each for each in self._counted if each.customer == customer)
        return sum(each.cents for each in own if start_ms <= each.time_ms <= end_ms)


def join(lefts, rights, interval_ms):
    """Return the pairs of records of one customer whose distance is within the interval."""
    first_ms, last_ms = interval_ms
    return [
        (left, right)
        for left in lefts
        for right in rights
        if left.customer == right.customer and first_ms <= right.time_ms - left.time_ms <= last_ms
    ]
