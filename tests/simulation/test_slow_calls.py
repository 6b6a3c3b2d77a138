"""Stops, rebalances and outages cost few calls, and no records."""

from collections import Counter
from itertools import pairwise

import pytest

from onceflow.simulation.runner import run_in_subprocesses
from simulation.slow_calls import OUTAGE_S, RECORDS, RETRY_AFTER_S, SCENARIOS


@pytest.fixture(scope="module")
def requests_of():
    outcomes = dict(run_in_subprocesses("simulation.slow_calls:play", [*SCENARIOS]))

    def get(scenario):
        assert outcomes[scenario]["results"] == [*range(RECORDS)]
        return outcomes[scenario]["requests"]

    return get


@pytest.mark.parametrize("how", ["", " with take", " in key order", " with a backlog"])
def test_a_graceful_stop_repeats_no_call(requests_of, how):
    assert len(requests_of(f"stop{how}")) == RECORDS


def test_a_stop_cancels_calls_after_the_drain_time(requests_of):
    assert len(requests_of("stop too soon")) == 2 * RECORDS


def test_a_rebalance_repeats_only_the_calls_of_the_partition_that_moves(requests_of):
    by_partition = Counter(value % 2 for _, value in requests_of("join"))
    assert sorted(by_partition.values()) == [RECORDS // 2, RECORDS]


@pytest.mark.parametrize("scenario", ["outage", "plain outage"])
def test_a_transient_error_is_waited_for_without_a_retry_storm(requests_of, scenario):
    assert sum(at_s < OUTAGE_S for at_s, _ in requests_of(scenario)) <= 40


def test_retry_after_delays_only_its_record_and_the_rate_limit_spaces_calls(requests_of):
    *others, (retried_s, retried) = requests_of("retry after")
    assert retried == others[0][1]
    assert retried_s >= RETRY_AFTER_S
    gaps_s = [b[0] - a[0] for a, b in pairwise(others)]
    assert gaps_s == pytest.approx([0.5] * (RECORDS - 1), abs=0.05)


def test_retry_after_delays_the_retry_of_a_plain_agent(requests_of):
    (_, refused), *others = requests_of("plain retry after")
    assert min(at_s for at_s, value in others if value == refused) >= RETRY_AFTER_S


def test_records_that_keep_failing_leave_slots_for_other_partitions(requests_of):
    assert max(at_s for at_s, value in requests_of("bad records") if value % 2) < OUTAGE_S / 2


def test_every_concurrent_call_gets_a_thread(requests_of):
    assert len(requests_of("threads")) == RECORDS
