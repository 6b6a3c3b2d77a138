"""The windows of `billing`, computed only with `datetime` and `zoneinfo`."""

from __future__ import annotations

from datetime import datetime, timedelta
from itertools import pairwise
from typing import NamedTuple
from zoneinfo import ZoneInfo

SHORTEST_DAYS = {"day": 1, "week": 7, "month": 28, "year": 365}


def get_period_start(unit: str, local: datetime, shift: int = 0) -> datetime:
    """Return the local midnight that begins the period of ``local``, or ``shift`` periods later."""
    day = datetime.combine(local.date(), datetime.min.time())
    if unit == "day":
        return day + timedelta(days=shift)
    if unit == "week":
        return day + timedelta(days=-day.weekday(), weeks=shift)
    if unit == "month":
        years, month = divmod(day.month - 1 + shift, 12)
        return day.replace(year=day.year + years, month=month + 1, day=1)
    return day.replace(year=day.year + shift, month=1, day=1)


def read_clock(zone: str, at_ms: int) -> datetime:
    """Return what the clocks of a zone show at an instant."""
    return datetime.fromtimestamp(at_ms // 1000, ZoneInfo(zone)).replace(tzinfo=None)


def find_first_ms(zone: str, local: datetime) -> int:
    """Return the first instant at which the clocks show ``local`` or a later time."""
    readings = (local.replace(tzinfo=ZoneInfo(zone), fold=fold) for fold in (0, 1))
    at_ms = min(round(each.timestamp()) for each in readings) * 1000
    while read_clock(zone, at_ms) < local:
        at_ms += 60_000  # All clock changes and offsets of the designs are on whole minutes.
    return at_ms


class Windows(NamedTuple):
    """A windowed table, or an aggregate of the batch API."""

    name: str
    is_aggregate: bool
    size: str | int
    """A calendar unit, or seconds."""
    step_s: int | None
    zone: str | None
    offset_s: int
    grace_s: int

    def list_ranges(self, at_ms: int) -> list[tuple[int, int]]:
        """Return the start and the exclusive end of each window that contains an instant."""
        if isinstance(self.size, str):
            zone, offset = self.zone or "UTC", timedelta(seconds=self.offset_s)
            local = read_clock(zone, at_ms) - offset
            starts = (get_period_start(self.size, local, shift) for shift in range(-1, 3))
            ranges = pairwise(find_first_ms(zone, each + offset) for each in starts)
        else:
            size_ms, step_ms = self.size * 1000, (self.step_s or self.size) * 1000
            before_ms = at_ms - (at_ms - self.offset_s * 1000) % step_ms
            ends = range(before_ms, at_ms + size_ms + 1, step_ms)
            ranges = ((end_ms - size_ms, end_ms) for end_ms in ends)
        return [(start_ms, end_ms) for start_ms, end_ms in ranges if start_ms <= at_ms < end_ms]
