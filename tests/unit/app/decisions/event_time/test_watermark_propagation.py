from __future__ import annotations

from onceflow.decisions.event_time.watermark_propagation import (
    _MARKS_MAX,
    Look,
    Marks,
    SourceClocks,
)
from onceflow.decisions.event_time.watermarks import HOLD_MS_MAX, Followed, Holder, Patience
from onceflow.ids import Partition

ONE, TWO = Partition("orders", 0), Partition("orders", 1)
PATIENCE = Patience(5_000)


class Looked:
    """Two sources, looked at once a second."""

    def __init__(self):
        self.now_ms = 0
        self.clocks = SourceClocks.none()

    def look(self, one, two, *, age_ms=0, after_ms=1_000):
        self.now_ms += after_ms
        looks = {ONE: one, TWO: two}
        self.clocks = self.clocks.looked(looks, self.now_ms, lambda _: age_ms, PATIENCE)
        return self.clocks.clock_ms


def test_a_source_whose_clock_stands_still_holds_the_others_back_for_an_hour():
    sources = Looked()
    busy, quiet = Look(9, 90_000, is_read=False), Look(5, 1_000, is_read=True)
    assert sources.look(busy, quiet) == 1_000
    assert sources.look(busy, quiet, after_ms=HOLD_MS_MAX - 1) == 1_000
    assert sources.clocks.awaited() == Holder(TWO, 1_000)
    assert sources.look(busy, quiet) == 90_000


def test_a_source_with_unread_records_is_always_waited_for():
    sources = Looked()
    busy, unread = Look(9, 90_000, is_read=False), Look(5, 1_000, is_read=False)
    for _ in range(9):
        assert sources.look(busy, unread, after_ms=HOLD_MS_MAX) == 1_000


def test_a_source_that_was_never_used_holds_live_data_back_for_seconds_only():
    busy, unused = Look(9, 90_000, is_read=False), Look(None, None, is_read=True)
    for age_ms, holds_ms in ((200, 5_000), (HOLD_MS_MAX, HOLD_MS_MAX)):
        sources = Looked()
        assert sources.look(busy, unused, age_ms=age_ms) is None
        assert sources.look(busy, unused, age_ms=age_ms, after_ms=holds_ms - 1) is None
        assert sources.look(busy, unused, age_ms=age_ms) == 90_000


def test_a_source_whose_clock_goes_on_without_a_record_is_not_awaited():
    sources = Looked()
    for second in range(3):
        quiet = Look(5, 1_000 * second, is_read=True)
        assert sources.look(quiet, quiet) == 1_000 * second
    assert sources.clocks.awaited() is None


def test_sources_are_quiet_since_the_last_of_them_changed():
    sources = Looked()
    one, two = Look(5, 1_000, is_read=True), Look(6, 2_000, is_read=True)
    sources.look(one, two._replace(is_read=False))
    assert sources.clocks.quiet_since_ms is None
    sources.look(one, two)
    sources.look(one, two)
    assert sources.clocks.quiet_since_ms == 2_000
    assert sources.clocks.unseen().quiet_since_ms is None
    assert sources.clocks.unseen().clock_ms == 1_000


def known(clock_ms, since_ms=None):
    return SourceClocks(clock_ms, None, since_ms, 0, {})


def test_a_clock_counts_once_the_end_is_passed_that_was_there_after_it():
    marks = Marks()
    marks.add(10, known(1_000))
    marks.add(20, known(2_000))
    marks.add(30, known(2_000, 7_000))
    assert marks.passed(9) == Followed()
    assert marks.passed(19) == Followed(1_000)
    assert marks.passed(20) == Followed(2_000)
    assert marks.passed(30) == Followed(2_000, 7_000)
    marks.unseen()
    assert marks.passed(30) == Followed(2_000)
    marks.forget(2_000)
    assert marks.passed(29) == Followed()


def test_what_kafka_left_of_a_log_lies_before_its_new_end():
    marks = Marks()
    for end, clock_ms in ((10, 1_000), (20, 2_000), (30, 3_000), (15, 3_000), (18, 4_000)):
        marks.add(end, known(clock_ms))
    assert marks.passed(14) == Followed(1_000)
    assert marks.passed(15) == Followed(3_000)
    assert marks.passed(18) == Followed(4_000)


def test_a_partition_that_is_far_behind_keeps_few_ends():
    marks = Marks()
    for end in range(10_000):
        marks.add(end, known(end))
    passed = [marks.passed(position).clock_ms for position in range(10_000)]
    assert passed == sorted(passed)
    assert all(at_ms <= position for position, at_ms in enumerate(passed))
    assert passed[-1] == 9_999
    assert len(set(passed)) <= _MARKS_MAX
