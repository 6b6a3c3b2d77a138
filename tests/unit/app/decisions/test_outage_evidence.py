"""Telling a bad record from an outage by the agent's other calls."""

from itertools import count
from random import Random

import pytest

from onceflow.decisions.outage_evidence import (
    WAIT_S_MIN,
    FailureCause,
    OutageEvidence,
    TransientFailure,
)
from onceflow.ids import Partition

OUTAGE, QUOTA, UNKNOWN = map(TransientFailure, FailureCause)
PARTITION = Partition("in", 0)
DAY_S = 86_400


class Agent:
    def __init__(self):
        self.evidence, self.now_s, self.others = OutageEvidence(), 0.0, count(1000)

    def call(self, offset, failure=None, took_s=0.1, passed=()):
        """Make a call, and return whether its record is at fault."""
        call = self.evidence.begin((PARTITION, offset), self.now_s)
        call.passed = set(passed)
        self.now_s += took_s
        self.evidence.end(call, self.now_s, failure, has_succeeded=failure is None)
        return self.evidence.is_at_fault((PARTITION, offset))

    def succeed(self, calls=1, took_s=0.1, passed=()):
        for _ in range(calls):
            self.call(next(self.others), took_s=took_s, passed=passed)

    def fail_until_blamed(self, offsets, failure, between=lambda: None):
        """Retry the records every second. Return the seconds until one is blamed, or None."""
        start_s = self.now_s
        while self.now_s - start_s < DAY_S / 4:
            if any(self.call(each, failure) for each in offsets):
                return self.now_s - start_s
            between()
            self.now_s += 1
        return None


def about(seconds):
    return pytest.approx(seconds, abs=3)


@pytest.mark.parametrize("failure", [OUTAGE, QUOTA, UNKNOWN])
def test_a_record_that_fails_among_successes_is_at_fault(failure):
    agent = Agent()
    assert agent.fail_until_blamed([0], failure, agent.succeed) == about(WAIT_S_MIN[failure.cause])


def test_a_named_error_is_never_put_down_to_a_record():
    agent = Agent()
    assert agent.fail_until_blamed([0], OUTAGE._replace(is_named=True), agent.succeed) is None


def test_a_retry_after_is_believed_for_an_hour_beyond_its_delay():
    agent, refusal = Agent(), QUOTA._replace(retry_after_s=7200)
    assert agent.fail_until_blamed([0], refusal, agent.succeed) == about(3 * 3600)


def test_cache_hits_do_not_show_that_the_service_is_up():
    agent = Agent()
    assert agent.fail_until_blamed([0], QUOTA, lambda: agent.succeed(took_s=0.0001)) is None


@pytest.mark.parametrize("failure", [OUTAGE, QUOTA, UNKNOWN])
@pytest.mark.parametrize("records", [1, 2, 3])
@pytest.mark.parametrize("strikes", [0, 10])
def test_successes_from_before_an_outage_blame_no_record(failure, records, strikes):
    agent = Agent()
    for _ in range(strikes + 1):
        agent.call(0, failure)
        agent.succeed(3)
    assert agent.fail_until_blamed(range(records), failure) is None


def test_an_outage_does_not_shorten_the_wait_in_a_partial_recovery():
    agent = Agent()
    for _ in range(600):
        agent.call(0, OUTAGE, took_s=1)
    assert agent.fail_until_blamed([0], OUTAGE, agent.succeed) > 0.85 * WAIT_S_MIN[OUTAGE.cause]


@pytest.mark.parametrize(("passed", "is_blamed"), [("", False), ("ac", False), ("abc", True)])
def test_only_a_success_at_all_call_sites_is_evidence(passed, is_blamed):
    agent, failure = Agent(), OUTAGE._replace(sites=frozenset("ab"))
    blamed_s = agent.fail_until_blamed([0], failure, lambda: agent.succeed(passed=passed))
    assert (blamed_s is not None) == is_blamed


@pytest.mark.parametrize("took_s", [0.0001, 0.1])
def test_one_recovered_record_does_not_make_the_others_fail_alone(took_s):
    agent = Agent()
    for offset in range(4):
        agent.call(offset, UNKNOWN)
    agent.call(3, took_s=took_s)
    assert agent.fail_until_blamed(range(3), UNKNOWN) is None


@pytest.mark.parametrize("failure", [OUTAGE, QUOTA, UNKNOWN])
def test_without_other_calls_a_record_waits_without_limit(failure):
    assert Agent().fail_until_blamed([0], failure) is None


def test_slow_successes_from_before_an_outage_are_no_evidence():
    agent = Agent()
    running = [agent.evidence.begin((PARTITION, n), 0) for n in range(1, 50)]
    for each in running:
        each.passed = set()

    def finish_one():
        if running:
            agent.evidence.end(running.pop(), agent.now_s, has_succeeded=True)

    assert agent.fail_until_blamed([0], QUOTA, finish_one) is None


@pytest.mark.parametrize("rate", [0.1, 0.5, 0.9, 0.99])
def test_random_failures_blame_no_record(rate):
    agent, rng = Agent(), Random(0)
    slots = [next(agent.others) for _ in range(5)]
    for turn in range(20_000):
        has_failed = rng.random() < rate
        assert not agent.call(slots[turn % 5], QUOTA if has_failed else None, took_s=10)
        if not has_failed:
            slots[turn % 5] = next(agent.others)
