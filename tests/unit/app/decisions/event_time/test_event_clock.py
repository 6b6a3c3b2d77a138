from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from harness.sampling import examples
from onceflow.decisions.event_time.watermarks import (
    HOLD_MS_MAX,
    EventTimeSummary,
    InputWatermark,
    PartitionIdleTimeout,
    Progress,
    UpstreamWatermarkProgress,
    WatermarkBlockingPartition,
    WatermarkState,
    summarize_timestamps,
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
        self.clock = WatermarkState(
            {
                partition: InputWatermark.from_takeover(committed.get(name), 0, None)
                for partition, name in ((FAST, "fast"), (SLOW, "slow"))
            }
        )
        self.patience = patience or {}
        self.now_ms = 0

    def patient(self, topic):
        return self.patience.get(topic, PartitionIdleTimeout(5_000))

    def epoch(self, fast=None, slow=None, *, after_ms=SECOND_MS):
        self.now_ms += after_ms
        progress = {FAST: fast or Progress(), SLOW: slow or Progress()}
        feeds = [BOTH, frozenset({"clicks"})]
        self.clock = self.clock.after_epoch(progress, self.now_ms, self.patient, feeds)
        return self.clock.table_watermarks.get(BOTH)

    def holder(self):
        return self.clock.find_slowest_partition(BOTH, self.now_ms, self.patient)


def test_a_table_watermark_follows_only_its_slowest_source_partition():
    task = Looked()
    assert task.epoch(fast=Progress(90_000)) is None
    assert task.holder() == WatermarkBlockingPartition(SLOW, None)
    assert task.clock.table_watermarks == {frozenset({"clicks"}): 90_000}
    assert task.epoch(slow=Progress(20_000)) == 20_000
    assert task.epoch(fast=Progress(50_000), slow=Progress(10_000)) == 20_000
    assert task.holder() == WatermarkBlockingPartition(SLOW, 20_000)


def test_the_watermark_of_live_data_advances_while_idle():
    task = Looked()
    assert task.epoch(last(60_000, age_ms=200), last(60_000, age_ms=200)) == 60_000
    task.epoch(QUIET, QUIET)
    assert task.epoch(QUIET, QUIET, after_ms=3_999) == 60_000
    assert task.epoch(QUIET, QUIET) == 60_000 + 5_999 - 400
    assert task.holder() is None


@pytest.mark.parametrize("pause_ms", [7_000, 30_000, 120_000, 50 * MINUTE_MS, DAY_MS])
def test_the_watermark_of_historical_data_does_not_advance_while_idle(pause_ms):
    task = Looked()
    task.epoch(last(60_000, age_ms=5 * DAY_MS), last(50_000, age_ms=5 * DAY_MS))
    for _ in range(10):
        assert task.epoch(QUIET, QUIET, after_ms=pause_ms // 10) == 50_000
    assert task.epoch(last(61_000, age_ms=5 * DAY_MS), QUIET) in (50_000, 61_000)


def test_historical_data_does_not_advance_if_its_end_is_seen_after_its_last_record():
    task, read = Looked(), Progress(60_000, first_age_ms=DAY_MS, latest_age_ms=DAY_MS)
    task.epoch(read, read)
    for _ in range(3):
        assert task.epoch(QUIET, QUIET, after_ms=MINUTE_MS) == 60_000


def test_files_arriving_every_five_minutes_are_not_late_from_the_second_file_on():
    task = Looked()
    for file in range(12):
        begin_ms = file * 5 * MINUTE_MS
        progress = Progress(begin_ms + 5 * MINUTE_MS, True, 5 * MINUTE_MS, 0)
        task.epoch(progress, progress)
        for _ in range(299):
            task.epoch(QUIET, QUIET)
        assert file == 0 or task.clock.table_watermarks[BOTH] == begin_ms + 5 * MINUTE_MS


def test_a_partition_that_waits_while_others_are_read_is_not_idle():
    task = Looked(fast=10_000, slow=10_000)
    for second in range(60):
        assert task.epoch(fast=Progress(20_000 + second), slow=Progress()) == 10_000


def test_an_idle_partition_of_live_data_does_not_hold_back_the_watermark():
    task = Looked()
    task.epoch(last(10_000), last(10_000))
    assert task.epoch(last(14_999), QUIET, after_ms=4_999) == 10_000
    assert task.epoch(last(15_000), QUIET, after_ms=1) == 15_000
    assert task.epoch(last(21_000), last(20_500)) == 20_500


def test_an_idle_partition_of_historical_data_holds_back_the_watermark_for_an_hour():
    task = Looked()
    task.epoch(last(DAY_MS, age_ms=0), last(0, age_ms=DAY_MS))
    assert task.epoch(last(DAY_MS + 2), QUIET, after_ms=HOLD_MS_MAX - 1) == 0
    assert task.holder() == WatermarkBlockingPartition(SLOW, 0)
    assert task.epoch(last(DAY_MS + 3), QUIET) == DAY_MS + 3


def test_the_watermark_does_not_jump_to_the_latest_time_if_all_partitions_stall():
    task = Looked()
    task.epoch(last(50_000, age_ms=DAY_MS), last(10_000, age_ms=DAY_MS))
    task.epoch(QUIET, QUIET)
    assert task.epoch(QUIET, QUIET, after_ms=2 * HOUR_MS) == 10_000


@pytest.mark.parametrize(("age_ms", "holds_ms"), [(0, 5_000), (DAY_MS, HOUR_MS)])
def test_an_unused_partition_gets_the_idle_timeout_of_the_data_in_other_partitions(
    age_ms, holds_ms
):
    task = Looked()
    assert task.epoch(last(50_000, age_ms=age_ms), QUIET) is None
    assert task.epoch(last(51_000, age_ms=age_ms), QUIET, after_ms=holds_ms - 1) is None
    assert task.epoch(last(52_000, age_ms=age_ms), QUIET) == 52_000


def test_an_idle_timeout_set_for_a_topic_is_applied_exactly():
    task = Looked(patience={"orders": PartitionIdleTimeout(10 * MINUTE_MS, is_exact=True)})
    task.epoch(last(DAY_MS), last(0, age_ms=DAY_MS))
    assert task.epoch(last(DAY_MS), QUIET, after_ms=10 * MINUTE_MS - 1) == 0
    assert task.epoch(last(DAY_MS), QUIET) == DAY_MS


def test_a_partition_keeps_what_is_known_of_its_data_across_a_restart():
    live = InputWatermark.from_takeover(60_000, 2 * HOUR_MS + 200, 200)
    live = live.after_epoch(QUIET, 0, PartitionIdleTimeout(5_000)).after_epoch(
        QUIET, 4_999, PartitionIdleTimeout(5_000)
    )
    assert live.watermark_ms == 60_000
    assert (
        live.after_epoch(QUIET, 5_000, PartitionIdleTimeout(5_000)).watermark_ms
        == 60_000 + 2 * HOUR_MS + 4_600
    )
    past = InputWatermark.from_takeover(60_000, 2 * HOUR_MS, 2 * DAY_MS).after_epoch(
        QUIET, 0, PartitionIdleTimeout(5_000)
    )
    assert past.after_epoch(QUIET, HOUR_MS, PartitionIdleTimeout(5_000)).watermark_ms == 60_000
    unknown = InputWatermark.from_takeover(60_000, 2 * HOUR_MS, None).after_epoch(
        QUIET, 0, PartitionIdleTimeout(5_000)
    )
    assert unknown.after_epoch(QUIET, HOUR_MS, PartitionIdleTimeout(5_000)).watermark_ms == 60_000


@pytest.mark.parametrize("has_sample", [False, True])
def test_one_late_record_does_not_set_the_delay(has_sample):
    clock, timeout = InputWatermark(), PartitionIdleTimeout(5_000)
    epochs = [QUIET] * has_sample + [last(DAY_MS), last(DAY_MS - HOUR_MS, age_ms=HOUR_MS)]
    for minute, progress in enumerate(epochs):
        clock = clock.after_epoch(progress, minute * MINUTE_MS, timeout)
    assert clock.delay_ms == 0


@pytest.mark.parametrize("outage_ms", [0, MINUTE_MS])
def test_an_idle_watermark_makes_up_for_an_outage_but_not_for_a_slow_producer(outage_ms):
    timeout = PartitionIdleTimeout(5_000)
    clock = InputWatermark.from_takeover(1, 0, 0).after_epoch(QUIET, 0, timeout)
    clock = clock.after_epoch(Progress(), 0, timeout)
    old = last(DAY_MS, age_ms=HOUR_MS)._replace(prior_age_ms=DAY_MS)
    clock = clock.after_epoch(old, outage_ms, timeout).after_epoch(
        QUIET, outage_ms + 5_000, timeout
    )
    assert clock.watermark_ms == DAY_MS + outage_ms + 5_000


def test_a_partition_is_idle_from_the_end_of_its_backlog_although_that_is_reported_later():
    timeout = PartitionIdleTimeout(5_000)
    clock = InputWatermark().after_epoch(Progress(DAY_MS, latest_age_ms=0), 0, timeout)
    clock = clock.after_epoch(QUIET._replace(prior_age_ms=1_100), 1_100, timeout)
    assert clock.after_epoch(QUIET, 7_000, timeout).watermark_ms == DAY_MS + 7_000


def test_a_watermark_that_advances_far_behind_holds_an_idle_table_for_an_hour():
    task = Looked()
    task.epoch(last(DAY_MS), last(1, age_ms=20 * MINUTE_MS))
    assert task.epoch(QUIET, QUIET, after_ms=HOUR_MS - 1) == 20 * MINUTE_MS
    assert task.epoch(QUIET, QUIET, after_ms=1) == DAY_MS + HOUR_MS


def test_idle_time_from_before_a_takeover_counts_only_once():
    clock = InputWatermark.from_takeover(1, HOUR_MS, 0)
    timeout = PartitionIdleTimeout(5_000)
    for step, progress in enumerate([QUIET, QUIET, Progress(), QUIET, QUIET]):
        clock = clock.after_epoch(progress, step * 5_000, timeout)
    assert clock.watermark_ms == 1 + HOUR_MS + 10_000


def test_an_empty_partition_does_not_inherit_the_age_of_one_that_follows_its_topic():
    task = Looked()
    task.epoch(last(1, age_ms=DAY_MS), QUIET)
    assert task.epoch(QUIET._replace(topic_watermark_ms=DAY_MS), QUIET, after_ms=5_000) == DAY_MS


def test_a_topic_that_began_with_old_records_counts_as_live_after_some_minutes():
    clock = InputWatermark().after_epoch(last(0, age_ms=DAY_MS), 0, PartitionIdleTimeout(5_000))
    for second in range(60 * 12):
        clock = clock.after_epoch(
            last(DAY_MS + second), second * SECOND_MS, PartitionIdleTimeout(5_000)
        )
    assert clock.delay_ms == 0


def test_a_partition_watermark_stops_at_its_limit_and_catches_up_with_it():
    clock = InputWatermark().after_epoch(
        last(60_000)._replace(limit_ms=0), 0, PartitionIdleTimeout(5_000)
    )
    assert clock.watermark_ms is None
    for now_ms, limit_ms, clock_ms in (
        (1_000, 20_000, 20_000),
        (2_000, 10_000, 20_000),
        (3_000, 90_000, 60_000),
        (9_000, 90_000, 69_000),
        (50_000, 90_000, 90_000),
        (51_000, None, 111_000),
    ):
        clock = clock.after_epoch(
            QUIET._replace(limit_ms=limit_ms), now_ms, PartitionIdleTimeout(5_000)
        )
        assert clock.watermark_ms == clock_ms


def test_a_downstream_partition_takes_the_watermark_of_its_sources():
    clock = InputWatermark(50_000)
    before = clock.after_epoch(
        Progress(99_000, upstream=UpstreamWatermarkProgress()), 0, PartitionIdleTimeout(5_000)
    )
    assert before.watermark_ms == 50_000
    assert before.is_holding_back(HOUR_MS, PartitionIdleTimeout(5_000), 0)
    behind = clock.after_epoch(
        Progress(99_000, upstream=UpstreamWatermarkProgress(60_000, 0)),
        0,
        PartitionIdleTimeout(5_000),
    )
    assert behind.watermark_ms == 60_000
    assert behind.is_holding_back(HOUR_MS - 1, PartitionIdleTimeout(5_000), 0)
    assert not behind.is_holding_back(HOUR_MS, PartitionIdleTimeout(5_000), 0)


def test_table_watermarks_are_raised_together_and_lowered_only_to_what_was_read():
    read = WatermarkState({}, {BOTH: 50_000})
    raised = read.with_final_watermarks({BOTH: 80_000, frozenset({"clicks"}): 80_000})
    assert set(raised.table_watermarks.values()) == {80_000}
    assert raised.with_final_watermarks({BOTH: 70_000}).table_watermarks == {BOTH: 80_000}
    assert raised.with_tables_capped(60_000, read).watermark_ms == 60_000
    assert raised.with_tables_capped(40_000, read).table_watermarks == {
        BOTH: 50_000,
        frozenset({"clicks"}): 40_000,
    }


def test_a_regressing_watermark_breaks_inv_clock_1():
    before = WatermarkState({FAST: InputWatermark(70_000)})
    with pytest.raises(InvariantViolation, match="INV-CLOCK-1"):
        WatermarkState({FAST: InputWatermark(60_000)}).check_monotonic(before)


def test_an_implausible_timestamp_does_not_advance_the_watermark():
    assert summarize_timestamps([5, 90, 7], 50) == EventTimeSummary(7, 1, 5)
    assert summarize_timestamps([90, 91], 50) == EventTimeSummary(None, 2)
    assert summarize_timestamps([-1, -1], 50) == EventTimeSummary(None, 0)


PROGRESS = st.builds(
    Progress,
    st.none() | st.integers(0, 100_000),
    st.booleans(),
    st.none() | st.integers(0, 20_000),
    st.none() | st.integers(0, 20_000),
)


@settings(max_examples=examples(100))
@given(st.lists(st.tuples(PROGRESS, PROGRESS, st.integers(0, 9_000)), max_size=20))
def test_watermarks_never_regress(epochs):
    task = Looked()
    before_ms = None
    for fast, slow, after_ms in epochs:
        clock_ms = task.epoch(fast, slow, after_ms=after_ms)
        assert before_ms is None or clock_ms >= before_ms
        before_ms = clock_ms
