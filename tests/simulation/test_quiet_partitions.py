"""A quiet partition of a live topic holds back no timers, but one of historical input does."""

from __future__ import annotations

import pytest

from onceflow.simulation.runner import run_in_subprocesses

REGULAR = (
    "silent_at_first_start direct",
    "pause_in_history group_by",
    "short_timeout_of_an_empty_partition group_by",
    "long_timeout_of_an_empty_partition group_by",
    "short_timeout_of_an_empty_partition two_topics",
    "long_timeout_of_an_empty_sender send",
    "expired_transaction_marker direct",
)
OTHERS = (
    *(
        f"{scenario} {route}"
        for scenario in ("silent_across_a_takeover", "late_records", "broker_outage")
        for route in ("group_by", "send")
    ),
    "pause_in_history direct",
    "expired_transaction_marker send",
    "restarts_within_the_timeout direct",
    "restarts_within_the_timeout group_by",
    "pause_in_history send",
    "timeout_of_over_an_hour send",
    "short_timeout_of_an_empty_partition send",
    "long_timeout_of_an_empty_partition send",
    "long_timeout_of_an_empty_partition two_topics",
)


@pytest.mark.parametrize(
    "scenarios", [REGULAR, pytest.param(OTHERS, marks=pytest.mark.long)], ids=["regular", "others"]
)
def test_timers_fire_neither_late_nor_early(scenarios):
    results = run_in_subprocesses("simulation.quiet_partitions:play", scenarios)
    failures = [f"{name}: {failure}" for name, failure in results if failure != ""]
    assert not failures, "\n".join(failures)
