"""Liveness and readiness for each combination of reported states."""

from __future__ import annotations

import json
import threading

import pytest

from onceflow.errors import Fenced
from onceflow.ids import TaskId
from onceflow.observe.health import HeartbeatSource, TaskState, WorkerHealth, WorkerState

A, B = TaskId(4, 0), TaskId(4, 1)


class Clock:
    def __init__(self) -> None:
        self.at_s = 1000.0

    def __call__(self) -> float:
        return self.at_s


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def health(clock: Clock) -> WorkerHealth:
    return WorkerHealth(poll_timeout_s=30.0, loop_timeout_s=10.0, clock=clock)


def reasons(document: dict) -> list[str]:
    return [each["reason"] for each in document["reasons"]]


def test_a_starting_worker_is_live_but_not_ready(health: WorkerHealth) -> None:
    assert health.check_liveness().ok
    verdict = health.check_readiness()
    assert not verdict.ok
    assert reasons(verdict.document) == ["no_assignment_yet"]


@pytest.mark.parametrize(
    ("beats", "after_s", "expected"),
    [
        ([], 10.0, []),
        ([], 10.1, ["event_loop_stalled"]),
        ([HeartbeatSource.POLL], 10.1, ["event_loop_stalled"]),
        ([HeartbeatSource.LOOP], 10.0, []),
        (
            [HeartbeatSource.LOOP, HeartbeatSource.POLL],
            30.1,
            ["poll_thread_stalled", "event_loop_stalled"],
        ),
    ],
)
def test_liveness_depends_only_on_heartbeats(
    health: WorkerHealth,
    clock: Clock,
    beats: list[HeartbeatSource],
    after_s: float,
    expected: list[str],
) -> None:
    for beat in beats:
        health.record_heartbeat(beat)
    clock.at_s += after_s
    verdict = health.check_liveness()
    assert verdict.ok == (expected == [])
    assert reasons(verdict.document) == expected


def test_a_heartbeat_restores_liveness(health: WorkerHealth, clock: Clock) -> None:
    clock.at_s += 20.0
    assert not health.check_liveness().ok
    health.record_heartbeat(HeartbeatSource.LOOP)
    assert health.check_liveness().ok


@pytest.mark.parametrize("state", [TaskState.TAKING_OVER, TaskState.RESTORING])
def test_one_task_that_does_not_run_keeps_the_worker_from_being_ready(
    health: WorkerHealth, clock: Clock, state: TaskState
) -> None:
    health.set_assigned_tasks([A, B])
    health.task(A, TaskState.RUNNING)
    health.task(B, state, remaining_records=120)
    clock.at_s += 3.0
    verdict = health.check_readiness()
    assert not verdict.ok
    (reason,) = verdict.document["reasons"]
    assert reason["what"] == "task 4_1"
    assert reason["why"] == f"{state.value} for 3.0 s, changelog records remaining: 120"
    assert reason["do"]
    assert health.check_liveness().ok


def test_ready_when_all_assigned_tasks_run_also_when_none_is_assigned(health: WorkerHealth) -> None:
    health.set_assigned_tasks([])
    assert health.check_readiness().ok
    health.set_assigned_tasks([A])
    assert not health.check_readiness().ok
    health.task(A, TaskState.RUNNING)
    assert health.check_readiness().ok


def test_a_retained_task_keeps_running_and_a_revoked_task_is_removed(health: WorkerHealth) -> None:
    health.set_assigned_tasks([A, B])
    health.task(A, TaskState.RUNNING)
    health.task(B, TaskState.RUNNING)
    health.set_assigned_tasks([A])
    health.task(B, TaskState.RESTORING)
    assert health.check_readiness().ok
    assert list(health.check_readiness().document["tasks"]) == ["4_0"]


@pytest.mark.parametrize(
    ("state", "ready"),
    [(WorkerState.RUNNING, True), (WorkerState.STOPPING, False)],
)
def test_a_stopping_worker_is_not_ready(
    health: WorkerHealth, state: WorkerState, *, ready: bool
) -> None:
    health.set_assigned_tasks([])
    health.worker(state)
    assert health.check_readiness().ok is ready
    assert health.check_liveness().ok


def test_the_first_fatal_error_is_reported_without_secrets(health: WorkerHealth) -> None:
    health.set_assigned_tasks([])
    health.record_fatal_error(Fenced("another incarnation, sasl.password=hunter2"))
    health.record_fatal_error(ValueError("a consequence"))
    document = health.check_readiness().document
    assert reasons(document) == ["fatal_error"]
    assert "another incarnation" in document["reasons"][0]["why"]
    assert "hunter2" not in json.dumps(document)


def test_documents_are_json_and_include_the_age_of_the_last_commit(
    health: WorkerHealth, clock: Clock
) -> None:
    assert health.check_readiness().document["last_commit_age_s"] is None
    health.committed()
    clock.at_s += 1.5
    document = json.loads(json.dumps(health.check_readiness().document))
    assert document["last_commit_age_s"] == 1.5
    assert document["heartbeats"]["poll"] == {"age_s": 1.5, "bound_s": 30.0}
    json.dumps(health.check_liveness().document)


def test_concurrent_updates_and_probes_are_thread_safe() -> None:
    health = WorkerHealth()
    tasks = [TaskId(64, number) for number in range(64)]

    def report() -> None:
        for number in range(300):
            health.set_assigned_tasks(tasks[: number % 64])
            health.task(tasks[0], TaskState.RUNNING)

    threads = [threading.Thread(target=report) for _ in range(2)]
    for thread in threads:
        thread.start()
    while any(thread.is_alive() for thread in threads):
        health.check_readiness()
    assert health.check_liveness().ok


def test_an_outage_of_the_output_fails_readiness_but_leaves_the_worker_active(clock):
    health = WorkerHealth(clock=clock)
    health.set_assigned_tasks([])
    health.set_outbox_stall("db", "locked")
    health.set_failing_commits("aborted")
    for verdict, is_ok in [(health.active(), True), (health.check_readiness(), False)]:
        listed = [each["reason"] for each in verdict.document["warnings" if is_ok else "reasons"]]
        assert (verdict.ok, listed) == (is_ok, ["stands_still", "outbox_stalled"])
    health.set_outbox_stall("db", "")
    health.set_stall_reason("no progress")
    assert reasons(health.active().document) == ["stands_still"]
