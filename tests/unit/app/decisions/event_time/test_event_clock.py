from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from harness.sampling import examples
from onceflow.decisions.event_time.watermarks import (
    HOLD_MS_MAX,
    Followed,
    Holder,
    InputClock,
    Latest,
    Patience,
    Progress,
    TaskClock,
    latest_of,
)
from onceflow.errors import InvariantViolation
from onceflow.ids import Partition

FAST, SLOW = Partition("clicks", 0), Partition("orders", 0)
BOTH = frozenset({"clicks", "orders"})
QUIET = Progress(None, is_caught_up=True)
SECOND_MS, MINUTE_MS, HOUR_MS, DAY_MS = 1_000, 60_000, 3_600_000, 86_400_000


def last(at_ms, *, age_ms=0):
    """Return the progress of a partition that is read to its end, which is so old."""
    return Progress(at_ms, is_caught_up=True, first_age_ms=age_ms, latest_age_ms=age_ms)


class Looked:
    """The clocks of a task over epochs, a second apart unless told otherwise."""

    def __init__(self, *, patience=None, **committed):
        self.clock = TaskClock(
            {
                partition: InputClock.restored(committed.get(name), 0, None)
                for partition, name in ((FAST, "fast"), (SLOW, "slow"))
            }
        )
        self.patience = patience or {}
        self.now_ms = 0

    def patient(self, topic):
        return self.patience.get(topic, Patience(5_000))

    def epoch(self, fast=None, slow=None, *, after_ms=SECOND_MS):
        self.now_ms += after_ms
        progress = {FAST: fast or Progress(), SLOW: slow or Progress()}
        feeds = [BOTH, frozenset({"clicks"})]
        self.clock = self.clock.advanced(progress, self.now_ms, self.patient, feeds)
        return self.clock.reached.get(BOTH)

    def holder(self):
        return self.clock.holder(BOTH, self.now_ms, self.patient)


def test_a_table_is_as_far_as_the_slowest_partition_that_feeds_it_and_waits_for_no_other():
    task = Looked()
    assert task.epoch(fast=Progress(90_000)) is None
    assert task.holder() == Holder(SLOW, None)
    assert task.clock.reached == {frozenset({"clicks"}): 90_000}
    assert task.epoch(slow=Progress(20_000)) == 20_000
    assert task.epoch(fast=Progress(50_000), slow=Progress(10_000)) == 20_000
    assert task.holder() == Holder(SLOW, 20_000)


def test_silence_moves_live_data_on():
    task = Looked()
    assert task.epoch(last(60_000, age_ms=200), last(60_000, age_ms=200)) == 60_000
    task.epoch(QUIET, QUIET)
    assert task.epoch(QUIET, QUIET, after_ms=3_999) == 60_000
    assert task.epoch(QUIET, QUIET) == 60_000 + 5_999 - 400
    assert task.holder() is None


@pytest.mark.parametrize("pause_ms", [7_000, 30_000, 120_000, 50 * MINUTE_MS, DAY_MS])
def test_a_past_day_that_pauses_stands_still(pause_ms):
    task = Looked()
    task.epoch(last(60_000, age_ms=5 * DAY_MS), last(50_000, age_ms=5 * DAY_MS))
    for _ in range(10):
        assert task.epoch(QUIET, QUIET, after_ms=pause_ms // 10) == 50_000
    assert task.epoch(last(61_000, age_ms=5 * DAY_MS), QUIET) in (50_000, 61_000)


def test_a_past_day_stands_still_if_its_end_is_noticed_after_its_last_record():
    task, read = Looked(), Progress(60_000, first_age_ms=DAY_MS, latest_age_ms=DAY_MS)
    task.epoch(read, read)
    for _ in range(3):
        assert task.epoch(QUIET, QUIET, after_ms=MINUTE_MS) == 60_000


def test_files_every_five_minutes_are_not_late_once_the_second_has_come():
    task = Looked()
    for file in range(12):
        begin_ms = file * 5 * MINUTE_MS
        progress = Progress(begin_ms + 5 * MINUTE_MS, True, 5 * MINUTE_MS, 0)
        task.epoch(progress, progress)
        for _ in range(299):
            task.epoch(QUIET, QUIET)
        assert file == 0 or task.clock.reached[BOTH] == begin_ms + 5 * MINUTE_MS


def test_a_partition_that_waits_while_others_are_read_is_not_silent():
    task = Looked(fast=10_000, slow=10_000)
    for second in range(60):
        assert task.epoch(fast=Progress(20_000 + second), slow=Progress()) == 10_000


def test_a_silent_partition_of_live_data_holds_nobody_back():
    task = Looked()
    task.epoch(last(10_000), last(10_000))
    assert task.epoch(last(14_999), QUIET, after_ms=4_999) == 10_000
    assert task.epoch(last(15_000), QUIET, after_ms=1) == 15_000
    assert task.epoch(last(21_000), last(20_500)) == 20_500


def test_a_silent_partition_of_past_data_holds_the_others_back_for_an_hour():
    task = Looked()
    task.epoch(last(DAY_MS, age_ms=0), last(0, age_ms=DAY_MS))
    assert task.epoch(last(DAY_MS + 2), QUIET, after_ms=HOLD_MS_MAX - 1) == 0
    assert task.holder() == Holder(SLOW, 0)
    assert task.epoch(last(DAY_MS + 3), QUIET) == DAY_MS + 3


def test_partitions_that_all_stand_still_never_take_the_latest_time():
    task = Looked()
    task.epoch(last(50_000, age_ms=DAY_MS), last(10_000, age_ms=DAY_MS))
    task.epoch(QUIET, QUIET)
    assert task.epoch(QUIET, QUIET, after_ms=2 * HOUR_MS) == 10_000


@pytest.mark.parametrize(("age_ms", "holds_ms"), [(0, 5_000), (DAY_MS, HOUR_MS)])
def test_a_partition_that_was_never_used_holds_back_as_long_as_the_data_beside_it(age_ms, holds_ms):
    task = Looked()
    assert task.epoch(last(50_000, age_ms=age_ms), QUIET) is None
    assert task.epoch(last(51_000, age_ms=age_ms), QUIET, after_ms=holds_ms - 1) is None
    assert task.epoch(last(52_000, age_ms=age_ms), QUIET) == 52_000


def test_a_time_set_for_a_topic_holds_exactly():
    task = Looked(patience={"orders": Patience(10 * MINUTE_MS, is_exact=True)})
    task.epoch(last(DAY_MS), last(0, age_ms=DAY_MS))
    assert task.epoch(last(DAY_MS), QUIET, after_ms=10 * MINUTE_MS - 1) == 0
    assert task.epoch(last(DAY_MS), QUIET) == DAY_MS


def test_a_partition_goes_on_after_a_restart_with_what_is_known_of_its_data():
    live = InputClock.restored(60_000, 2 * HOUR_MS + 200, 200)
    live = live.advanced(QUIET, 0, Patience(5_000)).advanced(QUIET, 4_999, Patience(5_000))
    assert live.clock_ms == 60_000
    assert live.advanced(QUIET, 5_000, Patience(5_000)).clock_ms == 60_000 + 2 * HOUR_MS + 4_600
    past = InputClock.restored(60_000, 2 * HOUR_MS, 2 * DAY_MS).advanced(QUIET, 0, Patience(5_000))
    assert past.advanced(QUIET, HOUR_MS, Patience(5_000)).clock_ms == 60_000
    unknown = InputClock.restored(60_000, 2 * HOUR_MS, None).advanced(QUIET, 0, Patience(5_000))
    assert unknown.advanced(QUIET, HOUR_MS, Patience(5_000)).clock_ms == 60_000


def test_a_topic_that_had_old_records_first_is_known_to_be_live_after_some_minutes():
    clock = InputClock().advanced(last(0, age_ms=DAY_MS), 0, Patience(5_000))
    for second in range(60 * 12):
        clock = clock.advanced(last(DAY_MS + second), second * SECOND_MS, Patience(5_000))
    assert clock.delay_ms == 0


def test_a_partition_goes_no_further_than_its_limit_and_catches_up_with_it():
    clock = InputClock().advanced(last(60_000)._replace(limit_ms=0), 0, Patience(5_000))
    assert clock.clock_ms is None
    for now_ms, limit_ms, clock_ms in (
        (1_000, 20_000, 20_000),
        (2_000, 10_000, 20_000),
        (3_000, 90_000, 60_000),
        (9_000, 90_000, 69_000),
        (50_000, 90_000, 90_000),
        (51_000, None, 111_000),
    ):
        clock = clock.advanced(QUIET._replace(limit_ms=limit_ms), now_ms, Patience(5_000))
        assert clock.clock_ms == clock_ms


def test_a_followed_partition_is_as_far_as_its_sources():
    clock = InputClock(50_000)
    before = clock.advanced(Progress(99_000, followed=Followed()), 0, Patience(5_000))
    assert before.clock_ms == 50_000
    assert before.holds(HOUR_MS, Patience(5_000), 0)
    behind = clock.advanced(Progress(99_000, followed=Followed(60_000, 0)), 0, Patience(5_000))
    assert behind.clock_ms == 60_000
    assert behind.holds(HOUR_MS - 1, Patience(5_000), 0)
    assert not behind.holds(HOUR_MS, Patience(5_000), 0)


def test_tables_are_raised_together_and_lowered_to_what_was_read():
    read = TaskClock({}, {BOTH: 50_000})
    raised = read.raised({BOTH: 80_000, frozenset({"clicks"}): 80_000})
    assert set(raised.reached.values()) == {80_000}
    assert raised.raised({BOTH: 70_000}).reached == {BOTH: 80_000}
    assert raised.lowered(60_000, read).clock_ms == 60_000
    assert raised.lowered(40_000, read).reached == {BOTH: 50_000, frozenset({"clicks"}): 40_000}


def test_a_clock_that_would_go_back_breaks_inv_clock_1():
    before = TaskClock({FAST: InputClock(70_000)})
    with pytest.raises(InvariantViolation, match="INV-CLOCK-1"):
        TaskClock({FAST: InputClock(60_000)}).check_follows(before)


def test_a_wrong_time_moves_no_clock():
    assert latest_of([5, 90, 7], 50) == Latest(7, 1, 5)
    assert latest_of([90, 91], 50) == Latest(None, 2)
    assert latest_of([-1, -1], 50) == Latest(None, 0)


PROGRESS = st.builds(
    Progress,
    st.none() | st.integers(0, 100_000),
    st.booleans(),
    st.none() | st.integers(0, 20_000),
    st.none() | st.integers(0, 20_000),
)


@settings(max_examples=examples(100))
@given(st.lists(st.tuples(PROGRESS, PROGRESS, st.integers(0, 9_000)), max_size=20))
def test_no_clock_goes_back(epochs):
    task = Looked()
    before_ms = None
    for fast, slow, after_ms in epochs:
        clock_ms = task.epoch(fast, slow, after_ms=after_ms)
        assert before_ms is None or clock_ms >= before_ms
        before_ms = clock_ms
