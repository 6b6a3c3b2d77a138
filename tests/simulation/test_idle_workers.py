"""Idle workers commit rarely and send few requests, but close their windows on time."""

from __future__ import annotations

import pytest

from onceflow.simulation.runner import run_in_subprocesses

REGULAR = (
    "window_then_timer 1",
    "window_then_timer 2",
    "restart_with_an_unmeasured_topic",
    "quiet_partition_beside_an_unused_source",
    "timers_beside_a_failing_record",
    "timers_beside_a_failing_record_and_a_trickle",
)
OTHERS = ("takeover 2", "partitions_return 2", "worker_without_notices 2")


@pytest.mark.parametrize(
    "scenarios", [REGULAR, pytest.param(OTHERS, marks=pytest.mark.long)], ids=["regular", "others"]
)
def test_idle_workers_are_quiet_and_punctual(scenarios):
    results = run_in_subprocesses("simulation.idle_workers:play", scenarios)
    failures = [f"{name}: {failure}" for name, failure in results if failure != ""]
    assert not failures, "\n".join(failures)
