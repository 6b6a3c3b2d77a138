"""Computes the bounds of days, weeks, months and years in a time zone.

Periods are numbered, and period 0 contains 1 January 1970. A period's *boundary* is the first
instant at which the local time is at least the period's first day plus the offset. That one rule
covers repeated and missing times. A day that a zone skips has the next day's boundary, so it is
empty.

Workers may have different time zone databases, and so different boundaries. A partition therefore
*keeps* the boundaries that its state has used: each replaces the nearest boundary of the worker's
own database. The windows still follow each other without a gap, and each period has one.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import date, datetime, timedelta, tzinfo
from functools import lru_cache
from typing import Final, NamedTuple

from onceflow.decisions.event_time.window_grid import ClosedWindowBounds, describe_offset
from onceflow.errors import ConfigError

_DAY_S: Final = 86_400
_DAY_MS: Final = _DAY_S * 1000
_EPOCH: Final = datetime(1970, 1, 1)  # noqa: DTZ001 - it is a local time

_CYCLE_MONTHS, _CYCLE_DAYS = 4_800, 146_097
"""After 400 years, dates fall on the same weekdays again, and so do recurring clock changes."""

_RULES_S: Final = range(-2 * _CYCLE_DAYS * _DAY_S, 3 * _CYCLE_DAYS * _DAY_S)
"""The years 1170 to 3170. The rules of the first and of the last cycle apply beyond them."""

_DISAGREEMENT_MS_MAX: Final = 26 * 3_600_000
"""The most by which two databases can differ: the distance between the extreme UTC offsets."""


class _Unit(NamedTuple):
    min_days: int
    max_days: int
    per_cycle: int


UNITS: Final = {
    "day": _Unit(1, 1, _CYCLE_DAYS),
    "week": _Unit(7, 7, _CYCLE_DAYS // 7),
    "month": _Unit(28, 31, _CYCLE_MONTHS),
    "year": _Unit(365, 366, _CYCLE_MONTHS // 12),
}


@dataclass(slots=True, unsafe_hash=True)
class CalendarGrid:
    """A `WindowGrid` of calendar periods.

    Attributes:
        offset_ms: The local time from the beginning of a period's first day to its boundary.
        kept: Maps boundaries of the worker's database to the stored ones that replace them.
    """

    unit: str
    zone: tzinfo
    offset_ms: int = 0
    kept: Mapping[int, int] = field(default_factory=dict[int, int], hash=False)
    _last: tuple[int, int] = field(default=(0, 0), init=False, compare=False, repr=False)

    def __post_init__(self) -> None:
        days = UNITS[self.unit].min_days
        if self.offset_ms % 1000 or abs(self.offset_ms) >= days * _DAY_MS:
            raise ConfigError(
                f"an offset of {self.offset_ms / 1000} s is not supported for a {self.unit}. It "
                f"must be whole seconds, and less than {days * 24} hours ({days} d) in either "
                f"direction, so that it fits into every {self.unit}. Use a negative offset to "
                f"count from the end of the {self.unit}."
            )

    @property
    def size_ms(self) -> int:
        return UNITS[self.unit].max_days * _DAY_MS

    @property
    def step_ms(self) -> int:
        return self.size_ms

    @property
    def pane_ms(self) -> int:
        return 900_000  # Today's UTC offsets are multiples of 15 minutes.

    @property
    def alignment_ms(self) -> int:
        return 1_000

    @property
    def is_regular(self) -> bool:
        return False

    @property
    def definition(self) -> tuple[int | str, ...]:
        return self.unit, str(self.zone), self.offset_ms

    def describe(self) -> tuple[str, str]:
        return f"1 {self.unit} in {self.zone}", f"1 {self.unit}{describe_offset(self.offset_ms)}"

    def find_starts_ms(self, at_ms: int) -> Sequence[int]:
        return self.find_slice_ms(at_ms)[:1]

    def find_slice_ms(self, at_ms: int) -> tuple[int, int]:
        last = self._last
        if last[0] <= at_ms < last[1]:
            return last
        number = at_ms * UNITS[self.unit].per_cycle // (_CYCLE_DAYS * _DAY_MS)  # an estimate
        while (start_ms := self._get_boundary_ms(number)) > at_ms:
            number -= 1
        while (end_ms := self._get_boundary_ms(number + 1)) <= at_ms:
            number, start_ms = number + 1, end_ms
        found = self._last = start_ms, end_ms
        return found

    def get_end_ms(self, start_ms: int) -> int:
        return self.find_slice_ms(start_ms)[1]

    def find_closed_bounds(self, at_ms: int) -> ClosedWindowBounds:
        start_ms = self.find_slice_ms(at_ms)[0]
        return ClosedWindowBounds(start_ms, start_ms)

    def _get_boundary_ms(self, number: int) -> int:
        own_ms = _compute_boundary_s(self.unit, self.zone, self.offset_ms // 1000, number) * 1000
        return self.kept.get(own_ms, own_ms)

    def find_nearest_boundary_ms(self, at_ms: int) -> int:
        start_ms, end_ms = self.find_slice_ms(at_ms)
        return start_ms if at_ms - start_ms <= end_ms - at_ms else end_ms

    def is_period(self, start_ms: int, end_ms: int) -> bool:
        """Return whether another database may have given these bounds to one of the periods."""
        own_start_ms, own_end_ms = self.find_slice_ms(self.find_nearest_boundary_ms(start_ms))
        excess_ms = abs(end_ms - start_ms - (own_end_ms - own_start_ms))
        is_alike = excess_ms <= min(_DISAGREEMENT_MS_MAX, self.size_ms // 4)
        return is_alike and self.find_nearest_boundary_ms(end_ms) == own_end_ms

    def keep(self, boundaries_ms: Iterable[int]) -> CalendarGrid:
        """Return a grid that has these stored boundaries; this one if it has them already.

        Of two versions of a boundary, the earlier one is kept, so that no closed window reopens.
        """
        stored: dict[int, int] = {}
        for at_ms in sorted(boundaries_ms):
            own_ms = self.find_nearest_boundary_ms(at_ms)
            if abs(at_ms - own_ms) <= _DISAGREEMENT_MS_MAX:
                stored.setdefault(own_ms, at_ms)
        kept = {own_ms: at_ms for own_ms, at_ms in stored.items() if at_ms != own_ms}
        return replace(self, kept=kept) if kept else self


@lru_cache(maxsize=8_192)
def _compute_boundary_s(unit: str, zone: tzinfo, offset_s: int, number: int) -> int:
    local_s = _get_first_day(unit, number) * _DAY_S + offset_s
    cycle_s = _CYCLE_DAYS * _DAY_S
    base_s = min(max(local_s - local_s % cycle_s, _RULES_S.start), _RULES_S.stop - cycle_s)
    known_s = base_s + local_s % cycle_s
    return _find_first_instant_s(zone, known_s) + local_s - known_s


def _get_first_day(unit: str, number: int) -> int:
    """Return the first day of a period, in days since 1970."""
    if unit == "day":
        return number
    if unit == "week":
        return 7 * number - 3  # 1970 began on a Thursday.
    cycles, months = divmod(number * 12 if unit == "year" else number, _CYCLE_MONTHS)
    first = date(1970 + months // 12, months % 12 + 1, 1)
    return cycles * _CYCLE_DAYS + (first - _EPOCH.date()).days


def _find_first_instant_s(zone: tzinfo, local_s: int) -> int:
    """Return the first Unix time at which the zone's clocks show at least ``local_s``."""
    local = _EPOCH + timedelta(seconds=local_s)
    by_old_s, by_new_s = (int(local.replace(tzinfo=zone, fold=n).timestamp()) for n in (0, 1))
    if by_old_s <= by_new_s:
        return by_old_s
    # The time is in a gap, and the clocks jump between its two readings.
    return by_new_s + bisect_left(
        range(by_new_s, by_old_s),
        local,
        key=lambda at_s: datetime.fromtimestamp(at_s, zone).replace(tzinfo=None),
    )
