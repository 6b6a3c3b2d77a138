"""The kinds of windows: how a program declares each, and its bounds according to the manual.

Times are milliseconds since 1970. A window is a pair of its start and the first time after it.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from zoneinfo import ZoneInfo

DAY_MS = 86_400_000
PERIODS_MS = {"day": DAY_MS, "week": 7 * DAY_MS, "month": 30 * DAY_MS, "year": 365 * DAY_MS}
"""The approximate length of each calendar period."""


def show_seconds(ms):
    return str(ms / 1000 if ms % 1000 else ms // 1000)


@dataclass(frozen=True)
class Hopping:
    """Windows of a fixed size. They are tumbling if the step equals the size."""

    size_ms: int
    step_ms: int
    offset_ms: int = 0

    @property
    def method(self):
        return "tumbling" if self.size_ms == self.step_ms else "hopping"

    @property
    def arguments(self):
        sizes = dict.fromkeys([self.size_ms, self.step_ms])
        return [*map(show_seconds, sizes), *_show_offset(self.offset_ms)]

    def find(self, time_ms):
        """Return the windows that contain a time, the newest first."""
        first_end = time_ms - (time_ms - self.offset_ms) % self.step_ms + self.step_ms
        ends = range(first_end, time_ms + self.size_ms + 1, self.step_ms)
        return [(end - self.size_ms, end) for end in reversed(ends)]


@dataclass(frozen=True)
class Calendar:
    period: str
    zone: str
    offset_ms: int = 0
    method = "tumbling"

    @property
    def arguments(self):
        return [f'"{self.period}"', f'zone="{self.zone}"', *_show_offset(self.offset_ms)]

    def find(self, time_ms):
        today = datetime.fromtimestamp(time_ms // 1000, ZoneInfo(self.zone)).date()
        starts = [self._begin(self._find_first_day(today, shift)) for shift in range(-1, 3)]
        start = max(each for each in starts if each <= time_ms)
        return [(start, min(each for each in starts if each > time_ms))]

    def _find_first_day(self, today, shift):
        """Return the first day of the period that is ``shift`` periods after today's."""
        if self.period == "day":
            return today + timedelta(days=shift)
        if self.period == "week":
            return today + timedelta(days=-today.weekday(), weeks=shift)
        if self.period == "month":
            year, month = divmod(today.year * 12 + today.month - 1 + shift, 12)
            return date(year, month + 1, 1)
        return date(today.year + shift, 1, 1)

    def _begin(self, day):
        """Return the first instant at which the local time is at least midnight plus the offset."""
        zone = ZoneInfo(self.zone)
        local = datetime.combine(day, time()) + timedelta(milliseconds=self.offset_ms)
        second = int(min(local.replace(tzinfo=zone, fold=each).timestamp() for each in (0, 1)))
        while datetime.fromtimestamp(second, zone).replace(tzinfo=None) < local:  # a skipped time
            second += 60 - second % 60
        return second * 1000


@dataclass(frozen=True)
class Sessions:
    gap_ms: int
    method = "session"

    @property
    def arguments(self):
        return [show_seconds(self.gap_ms), "merge=operator.add"]


@dataclass(frozen=True)
class Sliding:
    size_ms: int
    method = "sliding"

    @property
    def arguments(self):
        return [show_seconds(self.size_ms), "merge=operator.add"]


def _show_offset(offset_ms):
    return [f"offset={show_seconds(offset_ms)}"] if offset_ms else []
