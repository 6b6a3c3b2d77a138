from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from onceflow.decisions.event_time.fixed_windows import HoppingWindows
from onceflow.decisions.event_time.window_closing_rules import (
    LATE_TABLE_HEADER,
    LATE_WINDOWS_HEADER,
    NOTHING_LATE,
    WindowsWithGracePeriod,
    build_late_headers,
    lateness_watermark_ms,
    split_open_and_missed_windows,
)
from onceflow.errors import ConfigError

SMALL = st.integers(1, 12)
GRACE = st.integers(0, 9_000)
TIMES_MS = st.integers(-60_000, 60_000)


@given(SMALL, SMALL, GRACE, TIMES_MS, TIMES_MS)
def test_a_window_closes_at_its_end_plus_the_grace_period(size, step, grace, clock_ms, at_ms):
    windows = WindowsWithGracePeriod(HoppingWindows(size, step), grace)
    bounds = windows.bounds(clock_ms)
    ranges = windows.windows.find_windows(at_ms / 1000)
    closed = [each for each in ranges if clock_ms >= (each[0] + size) * 1000 + grace]
    found = split_open_and_missed_windows(ranges, bounds)
    assert found.missed == closed
    assert found.missed + found.open == ranges
    assert closed == [each for each in ranges if clock_ms >= windows.due_ms(each[0])]
    if ranges:
        assert (at_ms / 1000 < bounds.late_before_s) == bool(closed)


@given(SMALL, SMALL, GRACE, TIMES_MS, st.integers(-60, 60))
def test_a_window_of_another_step_is_due_when_it_is_closed(size, step, grace, clock_ms, start):
    windows = WindowsWithGracePeriod(HoppingWindows(size, step), grace)
    is_closed = start < windows.bounds(clock_ms).first_open_s
    assert is_closed == (clock_ms >= windows.due_ms(start))


def test_nothing_is_late_while_the_watermark_is_unknown():
    windows = WindowsWithGracePeriod(HoppingWindows(10, 10))
    assert windows.bounds(None) == NOTHING_LATE
    assert split_open_and_missed_windows([(0.0, 9.9)], NOTHING_LATE).open == [(0.0, 9.9)]


def test_a_negative_grace_is_rejected():
    with pytest.raises(ConfigError, match="is negative"):
        WindowsWithGracePeriod(HoppingWindows(10, 10), -1)


def test_a_late_record_names_the_windows_that_it_missed_as_the_table_does():
    windows = HoppingWindows(60, 20)
    headers = dict(build_late_headers("spent", windows.find_windows(100.5)[:2]))
    assert headers[LATE_TABLE_HEADER] == b"spent"
    assert json.loads(headers[LATE_WINDOWS_HEADER]) == [[60.0, 119.9], [80.0, 139.9]]


def test_many_missed_windows_are_reported_as_first_last_and_count():
    ranges = HoppingWindows(86_400, 1).find_windows(100_000.0)
    headers = dict(build_late_headers("spent", ranges))
    assert json.loads(headers[LATE_WINDOWS_HEADER]) == {
        "first": [13_601.0, 100_000.9],
        "last": [100_000.0, 186_399.9],
        "count": 86_400,
    }


LIVES = st.lists(st.tuples(st.integers(0, 90), st.integers(0, 50)), min_size=1, max_size=6)


@given(LIVES, st.booleans())
def test_a_changed_grace_period_never_reopens_a_closed_window(lives, begins_anew):
    """Each start has its own grace period, lets some time pass, and may close windows."""
    closed_ms, clock_ms = None, 1_000
    for grace_ms, passing_ms in lives:
        if begins_anew:  # as in a program that reads other topics
            clock_ms = 1_000
            known_ms = lateness_watermark_ms(closed_ms, grace_ms, None)
            assert known_ms == (None if closed_ms is None else closed_ms + grace_ms)
        clock_ms += passing_ms
        late_ms = lateness_watermark_ms(closed_ms, grace_ms, clock_ms) - grace_ms
        assert late_ms == max(clock_ms - grace_ms, -(10**9) if closed_ms is None else closed_ms)
        if passing_ms % 2:
            closed_ms = late_ms
