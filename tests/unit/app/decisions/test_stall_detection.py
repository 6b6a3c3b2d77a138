"""What counts as standing, and for how long something may."""

from __future__ import annotations

import pytest

from onceflow.decisions.stall_detection import (
    LEAVES_AFTER,
    LOOK_S_MAX,
    SLACK_S,
    Standstill,
    Waiting,
    WaitsFor,
    patience_s,
)

PATIENCE_S = 60.0


class Looks:
    """Looks once a second at things that are where they are told to be."""

    def __init__(self):
        self.standstill = Standstill()
        self.now_s = 1000.0

    def during(self, seconds, **waiting):
        found = None
        for _ in range(int(seconds)):
            self.now_s += 1.0
            found = self.standstill.look(self.now_s, waiting, PATIENCE_S)
        return found


@pytest.fixture
def looks():
    looks = Looks()
    looks.during(1, a=Waiting(7))
    return looks


def test_what_stays_where_it_is_stands_after_the_bound_and_is_hopeless_after_a_longer_one(looks):
    assert looks.during(PATIENCE_S - 1, a=Waiting(7)) is None
    assert looks.during(1, a=Waiting(7)) == ("a", PATIENCE_S, False)
    hopeless_s = PATIENCE_S * LEAVES_AFTER
    assert looks.during(hopeless_s - PATIENCE_S - 1, a=Waiting(7)).is_hopeless is False
    assert looks.during(1, a=Waiting(7)) == ("a", hopeless_s, True)


def test_what_moves_or_has_nothing_to_do_begins_anew(looks):
    looks.during(PATIENCE_S, a=Waiting(7))
    assert looks.during(1, a=Waiting(8)) is None
    looks.during(PATIENCE_S - 1, a=Waiting(8))
    assert looks.during(1) is None
    assert looks.during(PATIENCE_S, a=Waiting(8)) is None


def test_one_thing_stands_while_others_move(looks):
    for at in range(int(PATIENCE_S)):
        found = looks.during(1, a=Waiting(7), b=Waiting(at))
    assert found == ("a", PATIENCE_S, False)


def test_what_an_agent_collects_does_not_stand_and_what_was_waited_before_is_not_forgotten(looks):
    looks.during(PATIENCE_S - 1, a=Waiting(7))
    assert looks.during(PATIENCE_S * 10, a=Waiting(7, WaitsFor.AGENT)) is None
    assert looks.during(1, a=Waiting(7)) == ("a", PATIENCE_S, False)


def test_nobody_leaves_for_what_a_fresh_process_would_wait_for_too(looks):
    long_s = PATIENCE_S * LEAVES_AFTER * 2
    assert looks.during(long_s, a=Waiting(7, WaitsFor.PATIENCE)) == ("a", long_s, False)
    # The sink is back: now it is time to move, and the wait before does not count.
    assert looks.during(1, a=Waiting(7)) == ("a", long_s + 1, False)
    assert looks.during(PATIENCE_S * LEAVES_AFTER, a=Waiting(7)).is_hopeless


def test_a_thing_that_a_fresh_process_may_mend_is_named_before_one_that_stood_longer(looks):
    looks.during(PATIENCE_S, a=Waiting(7, WaitsFor.PATIENCE), b=Waiting(1))
    both = {"a": Waiting(7, WaitsFor.PATIENCE), "b": Waiting(1)}
    assert looks.during(PATIENCE_S, **both).what == "a"
    assert looks.during(PATIENCE_S * LEAVES_AFTER, **both).what == "b"


def test_an_excuse_begins_the_longer_bound_anew(looks):
    hopeless_s = PATIENCE_S * LEAVES_AFTER
    assert looks.during(hopeless_s, a=Waiting(7)).is_hopeless
    looks.standstill.excuse()
    assert not looks.during(hopeless_s - 1, a=Waiting(7)).is_hopeless
    assert looks.during(1, a=Waiting(7)).is_hopeless


def test_a_process_that_was_suspended_has_not_waited(looks):
    looks.now_s += 100_000
    assert looks.during(1, a=Waiting(7)) is None
    assert looks.during(PATIENCE_S - LOOK_S_MAX - 1, a=Waiting(7)) is None
    assert looks.during(1, a=Waiting(7)) is not None


def test_a_record_that_is_slow_at_each_try_is_waited_for():
    assert patience_s(record_bound_s=15, retries_max=3) == SLACK_S + 5 * 15
    assert patience_s(record_bound_s=15, retries_max=1000) == SLACK_S + 12 * 15
