from __future__ import annotations

from onceflow.decisions.event_time.watermark_propagation import (
    _PENDING_MAX,
    PendingWatermarks,
    SourcePartitionSnapshot,
    SourceWatermarks,
)
from onceflow.decisions.event_time.watermarks import (
    HOLD_MS_MAX,
    PartitionIdleTimeout,
    UpstreamWatermarkProgress,
    WatermarkBlockingPartition,
)
from onceflow.ids import Partition

ONE, TWO = Partition("orders", 0), Partition("orders", 1)
PATIENCE = PartitionIdleTimeout(5_000)


class Looked:
    """Two sources, looked at once a second."""

    def __init__(self, timeout=PATIENCE):
        self.now_ms, self.timeout = 0, timeout
        self.clocks = SourceWatermarks.initial()

    def look(self, one, two, *, age_ms=0, after_ms=1_000):
        self.now_ms += after_ms
        looks = {ONE: one, TWO: two}
        self.clocks = self.clocks.with_poll_result(
            looks, self.now_ms, lambda _: age_ms, lambda _: self.timeout
        )
        return self.clocks.watermark_ms


def test_a_source_with_a_stalled_watermark_holds_the_others_back_for_an_hour():
    sources = Looked()
    busy, quiet = (
        SourcePartitionSnapshot(9, 90_000, is_read=False),
        SourcePartitionSnapshot(5, 1_000, is_read=True),
    )
    assert sources.look(busy, quiet) == 1_000
    assert sources.look(busy, quiet, after_ms=HOLD_MS_MAX - 1) == 1_000
    assert sources.clocks.find_blocking_source() == WatermarkBlockingPartition(TWO, 1_000)
    assert sources.look(busy, quiet) == 90_000


def test_a_source_is_waited_for_beyond_an_hour_if_its_idle_timeout_is_longer():
    sources = Looked(PartitionIdleTimeout(2 * HOLD_MS_MAX, is_exact=True))
    busy = SourcePartitionSnapshot(9, 90_000, is_read=False)
    quiet = SourcePartitionSnapshot(5, 1_000, is_read=True)
    assert sources.look(busy, quiet) == 1_000
    assert sources.look(busy, quiet, after_ms=2 * HOLD_MS_MAX - 1) == 1_000
    assert sources.look(busy, quiet) == 90_000


def test_a_source_with_unread_records_is_always_waited_for():
    sources = Looked()
    busy, unread = (
        SourcePartitionSnapshot(9, 90_000, is_read=False),
        SourcePartitionSnapshot(5, 1_000, is_read=False),
    )
    for _ in range(9):
        assert sources.look(busy, unread, after_ms=HOLD_MS_MAX) == 1_000


def test_a_source_that_was_never_used_holds_live_data_back_for_seconds_only():
    busy, unused = (
        SourcePartitionSnapshot(9, 90_000, is_read=False),
        SourcePartitionSnapshot(None, None, is_read=True),
    )
    for age_ms, holds_ms in ((200, 5_000), (HOLD_MS_MAX, HOLD_MS_MAX)):
        sources = Looked()
        assert sources.look(busy, unused, age_ms=age_ms) is None
        assert sources.look(busy, unused, age_ms=age_ms, after_ms=holds_ms - 1) is None
        assert sources.look(busy, unused, age_ms=age_ms) == 90_000


def test_a_source_whose_watermark_advances_while_idle_is_not_awaited():
    sources = Looked()
    for second in range(3):
        quiet = SourcePartitionSnapshot(5, 1_000 * second, is_read=True)
        assert sources.look(quiet, quiet) == 1_000 * second
    assert sources.clocks.find_blocking_source() is None


def test_sources_count_as_idle_from_the_last_change_of_any_of_them():
    sources = Looked()
    one, two = (
        SourcePartitionSnapshot(5, 1_000, is_read=True),
        SourcePartitionSnapshot(6, 2_000, is_read=True),
    )
    sources.look(one, two._replace(is_read=False))
    assert sources.clocks.idle_since_ms is None
    sources.look(one, two)
    sources.look(one, two)
    assert sources.clocks.idle_since_ms == 2_000
    assert sources.clocks.with_failed_poll().idle_since_ms is None
    assert sources.clocks.with_failed_poll().watermark_ms == 1_000


def test_the_hour_also_ends_for_a_source_that_advances_far_behind_the_wall_clock():
    busy = SourcePartitionSnapshot(9, 90_000, is_read=False)
    for age_ms, quiet_ms, expected_ms in ((60_000, 0, 90_000), (0, 0, 3), (60_000, None, 3)):
        sources = Looked()
        for at_ms in (1, 2, 3):
            quiet = SourcePartitionSnapshot(5, at_ms, is_read=True, quiet_ms=quiet_ms)
            found_ms = sources.look(busy, quiet, age_ms=age_ms, after_ms=HOLD_MS_MAX // 2)
            assert found_ms == (expected_ms if at_ms == 3 else at_ms)


def test_delayed_sources_still_advance_after_all_have_been_quiet_for_an_hour():
    sources = Looked()
    for at_ms in range(1, 5):
        quiet = SourcePartitionSnapshot(5, at_ms, is_read=True, quiet_ms=0)
        assert sources.look(quiet, quiet, age_ms=60_000, after_ms=HOLD_MS_MAX) == at_ms


def test_the_hour_of_a_source_lasts_through_restarts_and_failed_polls():
    sources, busy = Looked(), SourcePartitionSnapshot(9, 90_000, is_read=False)
    quiet = SourcePartitionSnapshot(5, 1_000, is_read=True, quiet_ms=HOLD_MS_MAX)
    assert sources.look(busy, quiet) == 1_000
    sources.clocks = sources.clocks.with_failed_poll()
    assert sources.look(busy, quiet, after_ms=5_000) == 1_000
    assert sources.look(busy, quiet, after_ms=5_000) == 90_000


def known(clock_ms, since_ms=None):
    return SourceWatermarks(clock_ms, None, since_ms, 0, {})


def test_an_upstream_watermark_applies_once_its_end_offset_is_passed():
    marks = PendingWatermarks()
    marks.add(10, known(1_000))
    marks.add(20, known(2_000))
    marks.add(30, known(2_000, 7_000))
    assert marks.progress_at(9) == UpstreamWatermarkProgress()
    assert marks.progress_at(19) == UpstreamWatermarkProgress(1_000)
    assert marks.progress_at(20) == UpstreamWatermarkProgress(2_000)
    assert marks.progress_at(30) == UpstreamWatermarkProgress(2_000, 7_000)
    marks.clear_idle_state()
    assert marks.progress_at(30) == UpstreamWatermarkProgress(2_000)
    marks.discard_reached_watermarks(2_000)
    assert marks.progress_at(29) == UpstreamWatermarkProgress()


def test_a_truncated_log_replaces_the_end_offsets_recorded_beyond_its_new_end():
    marks = PendingWatermarks()
    for end, clock_ms in ((10, 1_000), (20, 2_000), (30, 3_000), (15, 3_000), (18, 4_000)):
        marks.add(end, known(clock_ms))
    assert marks.progress_at(14) == UpstreamWatermarkProgress(1_000)
    assert marks.progress_at(15) == UpstreamWatermarkProgress(3_000)
    assert marks.progress_at(18) == UpstreamWatermarkProgress(4_000)


def test_a_lagging_partition_stores_a_limited_number_of_end_offsets():
    marks = PendingWatermarks()
    for end in range(10_000):
        marks.add(end, known(end))
    passed = [marks.progress_at(position).watermark_ms for position in range(10_000)]
    assert passed == sorted(passed)
    assert all(at_ms <= position for position, at_ms in enumerate(passed))
    assert passed[-1] == 9_999
    assert len(set(passed)) <= _PENDING_MAX
