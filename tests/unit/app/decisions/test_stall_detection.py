"""What counts as a stall, and after how long."""

from __future__ import annotations

import pytest

from onceflow.decisions.stall_detection import (
    CHECK_GAP_S_MAX,
    EXIT_FACTOR,
    SLACK_S,
    StallDetector,
    WaitCause,
    WaitingItemStatus,
    compute_stall_timeout_s,
)

PATIENCE_S = 60.0


class Looks:
    """Looks once a second at things that are where they are told to be."""

    def __init__(self):
        self.standstill = StallDetector()
        self.now_s = 1000.0

    def during(self, seconds, **waiting):
        found = None
        for _ in range(int(seconds)):
            self.now_s += 1.0
            found = self.standstill.check_for_stall(self.now_s, waiting, PATIENCE_S)
        return found


@pytest.fixture
def looks():
    looks = Looks()
    looks.during(1, a=WaitingItemStatus(7))
    return looks


def test_no_progress_is_a_stall_after_the_timeout_and_fatal_after_a_longer_one(looks):
    assert looks.during(PATIENCE_S - 1, a=WaitingItemStatus(7)) is None
    assert looks.during(1, a=WaitingItemStatus(7)) == ("a", PATIENCE_S, False)
    hopeless_s = PATIENCE_S * EXIT_FACTOR
    assert looks.during(hopeless_s - PATIENCE_S - 1, a=WaitingItemStatus(7)).should_exit is False
    assert looks.during(1, a=WaitingItemStatus(7)) == ("a", hopeless_s, True)


def test_progress_or_idleness_resets_the_stall_timer(looks):
    looks.during(PATIENCE_S, a=WaitingItemStatus(7))
    assert looks.during(1, a=WaitingItemStatus(8)) is None
    looks.during(PATIENCE_S - 1, a=WaitingItemStatus(8))
    assert looks.during(1) is None
    assert looks.during(PATIENCE_S, a=WaitingItemStatus(8)) is None


def test_one_item_can_stall_while_others_progress(looks):
    for at in range(int(PATIENCE_S)):
        found = looks.during(1, a=WaitingItemStatus(7), b=WaitingItemStatus(at))
    assert found == ("a", PATIENCE_S, False)


def test_time_spent_collecting_in_an_agent_pauses_the_stall_timer_without_a_reset(looks):
    looks.during(PATIENCE_S - 1, a=WaitingItemStatus(7))
    assert looks.during(PATIENCE_S * 10, a=WaitingItemStatus(7, WaitCause.AGENT)) is None
    assert looks.during(1, a=WaitingItemStatus(7)) == ("a", PATIENCE_S, False)


def test_a_worker_does_not_exit_for_a_stall_that_a_restart_would_not_fix(looks):
    long_s = PATIENCE_S * EXIT_FACTOR * 2
    assert looks.during(long_s, a=WaitingItemStatus(7, WaitCause.EXTERNAL)) == ("a", long_s, False)
    # The sink is back: now it is time to move, and the wait before does not count.
    assert looks.during(1, a=WaitingItemStatus(7)) == ("a", long_s + 1, False)
    assert looks.during(PATIENCE_S * EXIT_FACTOR, a=WaitingItemStatus(7)).should_exit


def test_a_stall_that_a_restart_may_fix_is_reported_before_an_older_one(looks):
    looks.during(PATIENCE_S, a=WaitingItemStatus(7, WaitCause.EXTERNAL), b=WaitingItemStatus(1))
    both = {"a": WaitingItemStatus(7, WaitCause.EXTERNAL), "b": WaitingItemStatus(1)}
    assert looks.during(PATIENCE_S, **both).item == "a"
    assert looks.during(PATIENCE_S * EXIT_FACTOR, **both).item == "b"


def test_excusing_a_stall_restarts_the_fatal_timeout(looks):
    hopeless_s = PATIENCE_S * EXIT_FACTOR
    assert looks.during(hopeless_s, a=WaitingItemStatus(7)).should_exit
    looks.standstill.reset_exit_countdown()
    assert not looks.during(hopeless_s - 1, a=WaitingItemStatus(7)).should_exit
    assert looks.during(1, a=WaitingItemStatus(7)).should_exit


def test_time_while_the_process_was_suspended_does_not_count_as_a_stall(looks):
    looks.now_s += 100_000
    assert looks.during(1, a=WaitingItemStatus(7)) is None
    assert looks.during(PATIENCE_S - CHECK_GAP_S_MAX - 1, a=WaitingItemStatus(7)) is None
    assert looks.during(1, a=WaitingItemStatus(7)) is not None


def test_a_record_that_is_slow_at_each_try_is_waited_for():
    assert compute_stall_timeout_s(record_timeout_s=15, retries_max=3) == SLACK_S + 5 * 15
    assert compute_stall_timeout_s(record_timeout_s=15, retries_max=1000) == SLACK_S + 12 * 15
