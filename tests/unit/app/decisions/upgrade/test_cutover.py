"""Which windows each version of a blue/green upgrade emits."""

from __future__ import annotations

from random import Random

import pytest

from onceflow.decisions.upgrade.cutover import (
    WindowClosingProgress,
    Windows,
    window_overlap_ms,
)


def ends(clock_ms, windows):
    """The ends of the windows that are closed at a clock."""
    return {
        end_ms
        for end_ms in range(windows.step_ms, 2_000, windows.step_ms)
        if end_ms + windows.lag_ms <= clock_ms
    }


def test_no_time_is_missing_between_the_windows_of_two_versions():
    random, twice = Random(5), 0
    for _ in range(2_000):
        old = Windows(random.choice((0, 30, 50)), random.choice((40, 50, 100)))
        new = Windows(random.choice((0, 30, 70)), random.choice((20, 40, 50, 100, 200)))
        clocks_ms = {number: random.randrange(200, 1_200) for number in range(2)}
        closed = WindowClosingProgress(old, 2, clocks_ms)
        for number, clock_ms in clocks_ms.items():
            by_old = ends(clock_ms, old)
            bound_ms = closed.watermark_limit_ms(number, 2, new)
            by_new = ends(10_000, new) - ends(bound_ms, new)
            begins_ms, last_ms = min(by_new) - new.step_ms, max(by_old, default=0)
            assert begins_ms <= last_ms, "time that nobody tells"
            if old == new:
                assert begins_ms == last_ms
            twice += begins_ms < last_ms
    assert twice > 100, "windows that do not end together were not tried"


def test_a_partition_that_is_ahead_of_a_common_boundary_would_overlap():
    two, four = Windows(0, 2000), Windows(0, 4000)
    assert window_overlap_ms(WindowClosingProgress(two, 2, {0: 65_990, 1: 66_010}), four) == 2000
    assert window_overlap_ms(WindowClosingProgress(two, 2, {0: 65_990, 1: 68_010}), four) == 0


def test_with_another_partition_count_all_partitions_must_have_closed_the_same_windows():
    two = Windows(0, 2000)
    assert window_overlap_ms(WindowClosingProgress(two, 2, {0: 65_990, 1: 68_010}), two, 4) == 4000
    assert window_overlap_ms(WindowClosingProgress(two, 2, {0: 69_990, 1: 68_010}), two, 4) == 0


def test_no_time_is_counted_twice_when_window_boundaries_of_both_versions_coincide():
    five, ten = Windows(0, 300_000), Windows(0, 600_000)
    assert window_overlap_ms(WindowClosingProgress(five, 1, {0: 727_000}), ten) == 0  # up to 600
    assert window_overlap_ms(WindowClosingProgress(five, 1, {0: 927_000}), ten) == 300_000
    assert window_overlap_ms(WindowClosingProgress(ten, 1, {0: 727_000}), five) == 0
    assert window_overlap_ms(WindowClosingProgress(ten, 2, {0: 727_000}), five) == 0, (
        "one has not begun"
    )


def test_with_different_partition_counts_the_slowest_partition_decides():
    closed = WindowClosingProgress(Windows(0, 100), 2, {0: 350, 1: 720})
    assert closed.watermark_limit_ms(1, 2, Windows(10, 100)) == 710
    assert closed.watermark_limit_ms(1, 3, Windows(10, 100)) == 310
    assert (
        WindowClosingProgress(Windows(0, 100), 2, {0: 350}).watermark_limit_ms(
            0, 3, Windows(0, 100)
        )
        is None
    )
    assert closed.merge(WindowClosingProgress(Windows(0, 100), 2, {0: 400})).clocks_ms == {
        0: 400,
        1: 720,
    }


@pytest.mark.parametrize(
    ("clocks_ms", "is_behind"),
    [({0: 65, 1: 65}, False), ({0: 65, 1: 64}, True), ({0: 65}, True)],
)
def test_a_standby_is_behind_only_if_another_window_could_close(clocks_ms, is_behind):
    active = WindowClosingProgress(Windows(0, 10), 2, {0: 69, 1: 69})
    assert WindowClosingProgress(Windows(5, 10), 2, clocks_ms).is_behind(active) == is_behind
