"""Liveness and readiness of a worker that warms up."""

from __future__ import annotations

import pytest

from onceflow.ids import TaskId
from onceflow.observe.health import TaskState, WorkerHealth


@pytest.fixture
def health() -> WorkerHealth:
    health = WorkerHealth(clock=lambda: 0.0)
    health.set_warm_up_progress("3 stores are catching up")
    return health


def test_a_worker_that_warms_up_is_live_but_not_ready(health):
    assert health.check_liveness().ok
    assert not health.check_readiness().ok


def test_the_only_reason_has_the_latest_progress_and_names_the_timeout(health):
    health.set_warm_up_progress("2 stores are catching up")
    [reason] = health.check_readiness().document["reasons"]
    assert (reason["reason"], reason["why"]) == ("warming_up", "2 stores are catching up")
    assert "warm_up_timeout_s" in reason["do"]


def test_a_warm_worker_is_ready_only_when_its_tasks_run(health):
    health.set_warm_up_progress("")
    [reason] = health.check_readiness().document["reasons"]
    assert reason["reason"] == "no_assignment_yet"
    health.set_assigned_tasks([TaskId(4, 0)])
    assert not health.check_readiness().ok
    health.task(TaskId(4, 0), TaskState.RUNNING)
    assert health.check_readiness().ok
