from __future__ import annotations

from math import floor

import pytest
from faust.windows import HoppingWindow
from hypothesis import assume, given
from hypothesis import strategies as st

from onceflow.decisions.event_time.fixed_windows import HoppingWindows, WindowRange
from onceflow.decisions.event_time.window_closing_rules import WindowsWithGracePeriod
from onceflow.errors import ConfigError

WHOLE = st.integers(1, 100_000)
SMALL = st.integers(1, 12)
# Faust counts steps in a C int, and rounds moments before 1970 towards it.
FAUST_S_TIMES = st.floats(0, 2e9, allow_nan=False)
TIMES = st.one_of(
    st.floats(-100, 100, allow_nan=False), st.sampled_from([-0.001, -5e-324, -0.0, 59.999])
)
EXPIRY = st.sampled_from([0, 1, 5, 7.5, 60, 90.5])


@given(WHOLE, WHOLE, FAUST_S_TIMES)
def test_window_bounds_match_faust_to_the_last_bit(size, step, at):
    assume(size / step < 300)
    faust, ours = HoppingWindow(size, step), HoppingWindows(size, step)
    assert ours.find_windows(at) == faust.ranges(at)
    assert ours.find_latest_window(at) == faust.current(at)


@given(SMALL, SMALL, TIMES)
def test_a_timestamp_maps_to_exactly_the_windows_that_contain_it(size, step, at):
    holding = [
        start
        for start in range(-120, 120)
        if (start + size) % step == 0 and start <= at < start + size
    ]
    windows = HoppingWindows(size, step)
    assert [start for start, _ in windows.find_windows(at)] == holding
    begun = [start for start in range(-120, 101) if (start + size) % step == 0 and start <= at]
    assert windows.find_latest_window(at)[0] == begun[-1]


@given(SMALL, SMALL, TIMES, st.floats(0, 1))
def test_timestamps_of_one_pane_are_in_the_same_windows(size, step, at, part):
    windows = HoppingWindows(size, step)
    pane_s = windows.pane_s
    other = at // pane_s * pane_s + part * pane_s * 0.999
    assert windows.find_windows(other) == windows.find_windows(at)


@given(SMALL, SMALL, EXPIRY, TIMES)
def test_windows_expire_when_their_end_is_older_than_expires(size, step, expires, at):
    windows = HoppingWindows(size, step, expires)
    at = floor(at * 8) / 8  # Event times are whole milliseconds.
    starts = [start for start in range(-300, 101) if (start + size) % step == 0 and start <= at]
    kept = [start for start in starts if start + size > at - expires]
    closed = WindowsWithGracePeriod(windows, round(expires * 1000)).bounds(floor(at * 1000))
    assert [start for start in starts if start >= closed.first_open_s] == kept


def test_a_record_lies_in_as_many_windows_as_the_size_has_steps():
    found: list[WindowRange] = HoppingWindows(60, 20).find_windows(100.5)
    assert found == [(60.0, 119.9), (80.0, 139.9), (100.0, 159.9)]


@pytest.mark.parametrize(("size", "step"), [(0.5, 0.5), (3, 1.5), (1, 0.5), (0, 1), (-1, 1)])
def test_sizes_that_faust_cannot_represent_are_rejected_with_the_reason(size, step):
    with pytest.raises(ConfigError, match="are in whole seconds"):
        HoppingWindows(size, step)


def test_a_negative_expiry_is_rejected():
    with pytest.raises(ConfigError, match="0 to keep them forever"):
        HoppingWindows(10, 10, -1)


def test_one_second_steps_work_after_2038():
    assert HoppingWindows(1, 1).find_windows(3e9) == [(3e9, 3e9 + 0.9)]
