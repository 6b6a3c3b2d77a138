from __future__ import annotations

import pytest

from onceflow.decisions.event_time.topic_delay import SiblingSnapshot, TopicDelayEstimator
from onceflow.decisions.event_time.watermarks import PartitionIdleTimeout

START_S = 1_000_000


def list_lags_s(ages_s, *, has_records=True, has_own_samples=False, has_senders=False):
    """Poll once a second a sibling whose watermark has these ages."""
    estimator = TopicDelayEstimator(
        PartitionIdleTimeout(5_000), has_own_samples=has_own_samples, has_senders=has_senders
    )
    lags_s = []
    for now_s, age_s in enumerate(ages_s, START_S):
        sibling = SiblingSnapshot(now_s * has_records, (now_s - age_s) * 1000)
        estimator.add_poll({0: sibling}, now_s * 1000, now_s * 1000)
        at_ms = estimator.get_watermark_ms(now_s * 1000)
        lags_s.append(at_ms and now_s - at_ms // 1000)
    return lags_s


@pytest.mark.parametrize(("age_s", "wait_s", "lag_s"), [(0, 5, 0), (20, 40, 20), (-900, 5, 0)])
def test_a_partition_follows_its_topic_after_twice_the_delay(age_s, wait_s, lag_s):
    assert list_lags_s([age_s] * (wait_s + 9)) == [None] * wait_s + [lag_s] * 9


@pytest.mark.parametrize(
    "ages_s",
    [
        range(900),
        range(86_400, 0, -100),
        [*range(86_400, 86_500), *range(100)],
        [*range(300), 0, 1],
    ],
    ids=["pause", "backfill", "stray record", "next file"],
)
def test_a_topic_that_does_not_keep_up_with_the_clock_is_not_followed(ages_s):
    assert set(list_lags_s(ages_s)) == {None}


def test_only_records_overrule_a_measured_delay():
    assert list_lags_s([0] * 9, has_own_samples=True, has_records=False)[-1] is None
    assert list_lags_s([0] * 9, has_own_samples=True)[-1] == 0


def test_the_waits_of_a_topic_and_of_its_senders_do_not_add_up():
    assert list_lags_s([86_400] * 6 + [2], has_senders=True)[-1] == 2


def test_a_paused_topic_is_followed_once_a_sibling_has_advanced_without_a_record():
    assert set(list_lags_s(range(4, 300), has_records=False)) == {None}
    lags_s = list_lags_s([*range(4, 13), *range(12, 30)], has_records=False)
    assert lags_s == [None] * 9 + [12] * 18, "the sibling need not commit again"


@pytest.mark.parametrize(("input_age_s", "lag_s"), [(30, 30), (86_400, None)])
def test_results_end_a_pause_only_if_they_are_ahead_of_the_input(input_age_s, lag_s):
    estimator = TopicDelayEstimator(
        PartitionIdleTimeout(5_000), has_own_samples=False, has_senders=False
    )
    for now_s in range(START_S, START_S + 25):
        siblings = {
            "input": SiblingSnapshot(7, (now_s - input_age_s) * 1000),
            "results": SiblingSnapshot(now_s, (now_s - 33) * 1000, gets_results=True),
        }
        estimator.add_poll(siblings, now_s * 1000, now_s * 1000)
    at_ms = estimator.get_watermark_ms(now_s * 1000)
    assert (at_ms and now_s - at_ms // 1000) == lag_s
