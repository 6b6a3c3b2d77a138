from __future__ import annotations

import pytest
from faust.windows import HoppingWindow
from hypothesis import assume, given
from hypothesis import strategies as st

from onceflow.decisions.event_time.fixed_windows import HoppingWindows, WindowRange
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
def test_windows_come_out_as_faust_s_to_the_last_bit(size, step, at):
    assume(size / step < 300)
    faust, ours = HoppingWindow(size, step), HoppingWindows(size, step)
    assert ours.ranges(at) == faust.ranges(at)
    assert ours.current(at) == faust.current(at)


@given(SMALL, SMALL, TIMES)
def test_a_moment_is_in_every_window_that_holds_it_and_in_no_other(size, step, at):
    holding = [
        start
        for start in range(-120, 120)
        if (start + size) % step == 0 and start <= at < start + size
    ]
    windows = HoppingWindows(size, step)
    assert [start for start, _ in windows.ranges(at)] == holding
    begun = [start for start in range(-120, 101) if (start + size) % step == 0 and start <= at]
    assert windows.current(at)[0] == begun[-1]


@given(SMALL, SMALL, TIMES, st.floats(0, 1))
def test_moments_of_one_pane_are_in_the_same_windows(size, step, at, part):
    windows = HoppingWindows(size, step)
    pane_s = windows.pane_s
    other = at // pane_s * pane_s + part * pane_s * 0.999
    assert windows.ranges(other) == windows.ranges(at)


@given(SMALL, SMALL, EXPIRY, TIMES)
def test_windows_are_over_when_they_ended_longer_ago_than_they_expire(size, step, expires, at):
    windows = HoppingWindows(size, step, expires)
    starts = [start for start in range(-300, 101) if (start + size) % step == 0 and start <= at]
    kept = [start for start in starts if start + size > at - expires]
    assert [start for start in starts if start >= windows.horizon(at)] == kept
    assert [start for start, _ in windows.kept(at)] == kept[::-1]


def test_a_record_lies_in_as_many_windows_as_the_size_has_steps():
    found: list[WindowRange] = HoppingWindows(60, 20).ranges(100.5)
    assert found == [(60.0, 119.9), (80.0, 139.9), (100.0, 159.9)]


@pytest.mark.parametrize(("size", "step"), [(0.5, 0.5), (3, 1.5), (1, 0.5), (0, 1), (-1, 1)])
def test_sizes_that_faust_cannot_count_in_are_refused_with_the_reason(size, step):
    with pytest.raises(ConfigError, match="are in whole seconds"):
        HoppingWindows(size, step)


def test_a_negative_expiry_is_refused():
    with pytest.raises(ConfigError, match="0 to keep them forever"):
        HoppingWindows(10, 10, -1)


def test_one_second_steps_go_on_after_2038():
    assert HoppingWindows(1, 1).ranges(3e9) == [(3e9, 3e9 + 0.9)]
