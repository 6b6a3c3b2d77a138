"""The bounds of calendar windows, against known clock changes and against a search."""

from __future__ import annotations

import random
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest

from onceflow.decisions.event_time.calendar_grid import UNITS, CalendarGrid
from onceflow.decisions.event_time.fixed_windows import TableWindows

HOUR_MS, DAY_MS = 3_600_000, 86_400_000


def ms(text):
    return round(datetime.fromisoformat(text).timestamp() * 1000)


@pytest.mark.parametrize(
    ("zone", "unit", "offset_h", "start", "hours"),
    [
        ("Europe/Berlin", "day", 0, "2025-03-30T00:00+01:00", 23),
        ("Europe/Berlin", "day", 0, "2025-10-26T00:00+02:00", 25),
        ("Europe/Berlin", "day", 6, "2025-03-29T06:00+01:00", 23),
        ("Europe/Berlin", "day", 2.5, "2025-03-30T03:00+02:00", 23.5),
        ("Europe/Berlin", "day", 2.5, "2025-10-26T02:30+02:00", 25),
        ("Europe/Berlin", "week", 0, "2025-03-24T00:00+01:00", 167),
        ("Europe/Berlin", "week", -24, "2025-03-23T00:00+01:00", 168),
        ("Europe/Berlin", "month", 0, "2024-02-01T00:00+01:00", 29 * 24),
        ("Europe/Berlin", "month", -24, "2025-01-31T00:00+01:00", 28 * 24),
        ("Europe/Berlin", "month", 27 * 24, "2025-02-28T00:00+01:00", 28 * 24),
        ("Europe/Berlin", "day", 0, "1945-05-24T00:00+02:00", 23),
        ("Europe/Berlin", "day", 0, "1800-01-01T00:00+00:53:28", 24),
        ("Europe/Berlin", "day", 0, "9999-03-28T00:00+01:00", 23),
        ("America/Sao_Paulo", "day", 0, "2018-11-04T01:00-02:00", 23),
        ("America/Sao_Paulo", "day", 0, "2018-02-17T00:00-02:00", 25),
        ("America/Havana", "day", 0, "2024-03-10T01:00-04:00", 23),
        ("America/Havana", "day", 0, "2024-11-03T00:00-04:00", 25),
        ("America/St_Johns", "day", 0, "2010-11-07T00:00-02:30", 25),
        ("Pacific/Apia", "day", 0, "2011-12-29T00:00-10:00", 24),
        ("Pacific/Apia", "day", 0, "2011-12-31T00:00+14:00", 24),
        ("Pacific/Apia", "day", 6, "2011-12-31T00:00+14:00", 6),
        ("Pacific/Apia", "month", 0, "2011-12-01T00:00-10:00", 30 * 24),
        ("Australia/Lord_Howe", "day", 0, "2024-10-06T00:00+10:30", 23.5),
        ("Australia/Lord_Howe", "day", 0, "2024-04-07T00:00+11:00", 24.5),
        ("UTC", "year", 0, "1968-01-01T00:00Z", 366 * 24),
        ("UTC", "year", -275 * 24, "2024-04-01T00:00Z", 365 * 24),
        ("UTC", "year", -275 * 24, "2023-04-01T00:00Z", 366 * 24),
    ],
)
def test_a_window_has_the_bounds_of_the_local_calendar(zone, unit, offset_h, start, hours):
    bounds = ms(start), ms(start) + round(hours * HOUR_MS)
    for at_ms in (bounds[0], bounds[0] + HOUR_MS // 2, bounds[1] - 1):
        grid = CalendarGrid(unit, ZoneInfo(zone), round(offset_h * HOUR_MS))
        assert grid.find_slice_ms(at_ms) == bounds
        assert grid.find_slice_ms(bounds[0] - 1)[1] == bounds[0]
        assert grid.find_slice_ms(bounds[1])[0] == bounds[1]


@pytest.mark.parametrize(
    ("zone", "change"),
    [
        ("America/Sao_Paulo", "2018-11-04"),
        ("America/Havana", "2024-11-03"),
        ("America/St_Johns", "2010-11-07"),
        ("Pacific/Apia", "2011-12-30"),
        ("Pacific/Kwajalein", "1969-09-30"),
        ("Australia/Lord_Howe", "2024-10-06"),
    ],
)
def test_a_day_begins_when_the_clocks_first_show_it(zone, change):
    middle_ms = ms(f"{change}T00:00Z")
    for offset_ms in (0, -HOUR_MS // 2, 9 * HOUR_MS // 4):
        grid, latest = CalendarGrid("day", ZoneInfo(zone), offset_ms), ""
        for at_ms in range(middle_ms - 2 * DAY_MS, middle_ms + 2 * DAY_MS, HOUR_MS // 4):
            local = datetime.fromtimestamp(at_ms / 1000, ZoneInfo(zone))
            day = (local - timedelta(milliseconds=offset_ms)).date().isoformat()
            assert not latest or (grid.find_slice_ms(at_ms)[0] == at_ms) == (day > latest)
            latest = max(latest, day)


@pytest.mark.parametrize("unit", UNITS)
def test_an_absurd_time_has_a_window(unit):
    grid = CalendarGrid(unit, ZoneInfo("Europe/Berlin"))
    for at_ms in (2**53, -(2**53), 2**63, -(2**63), 253_402_300_800_000, -62_135_596_800_001):
        start_ms, end_ms = grid.find_slice_ms(at_ms)
        assert start_ms <= at_ms < end_ms <= start_ms + grid.size_ms + HOUR_MS
    assert TableWindows(grid).find_windows(1e300) == [(1e300, 1e300)]


@pytest.mark.parametrize("unit", UNITS)
def test_kept_boundaries_leave_one_window_for_each_period(unit):
    draw, own = random.Random(unit), CalendarGrid(unit, UTC)
    boundaries_ms = [own.find_slice_ms(ms("2024-01-10T00:00Z"))[0]]
    for _ in range(100):
        boundaries_ms.append(own.get_end_ms(boundaries_ms[-1]))
    stored = {e: e + draw.randint(-11, 11) * HOUR_MS for e in draw.sample(boundaries_ms, 50)}
    grid = own.keep(stored.values())
    for start_ms, end_ms in pairwise(stored.get(each, each) for each in boundaries_ms):
        assert grid.find_slice_ms(draw.randrange(start_ms, end_ms)) == (start_ms, end_ms)
    assert own.keep(boundaries_ms) is own
