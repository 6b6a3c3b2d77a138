"""Failures of the coordinator's transaction log while workers are killed.

A cluster of three real nodes stores the log. Exactly-once processing never depends on it.
"""

from __future__ import annotations

import pytest

from harness.kafka.fault_rules import Fault
from harness.kafka.wire_format import Api
from harness.sinks.proxied_run import ProxiedRun
from harness.sinks.sink_contents import FilesStore, PostgresStore
from onceflow.decisions.commit.crash_points import CrashPoint

pytestmark = [pytest.mark.faults, pytest.mark.kafka, pytest.mark.long]

AROUND_THE_DECISION = (CrashPoint.AFTER_PREPARE, CrashPoint.AFTER_COMMIT)


def test_partitions_of_a_killed_worker_resume_after_its_session_timeout(
    fault_kafka, tmp_path, postgres_place
):
    """The kill falls between prepare and commit: both sinks have prepared, and Kafka got no commit
    request.
    """
    store = PostgresStore(postgres_place)
    with ProxiedRun(fault_kafka, tmp_path, store, members=1, static=False) as run:
        run.feed()
        for name in "ab":
            run.worker(name)
        run.wait_rows()
        run.until(lambda: run.is_settled)
        undecided = run.networks["a"].kafka.rule(
            Api.END_TXN, Fault.HOLD_REQUEST, where=lambda request: bool(request.is_commit)
        )
        run.feed()
        undecided.wait_hit()
        assert len(store.prepared()) >= 2, "killed before it had prepared in both sinks"
        run.workers["a"].kill()
        run.wait_rows()
        run.worker("a")
        run.until(lambda: run.is_settled)
        run.finish()


@pytest.fixture
def recorded(fault_kafka, tmp_path, postgres_place):
    """A run with rows in PostgreSQL and in files, and a group of three."""
    stores = PostgresStore(postgres_place), FilesStore(tmp_path, 3_600)
    with ProxiedRun(fault_kafka, tmp_path, *stores) as run:
        run.feed(900)
        yield run


def crash(run, point, passing):
    run.worker(ONCEFLOW_CRASH_POINT=f"{point}:{passing}").wait_killed()


def test_a_coordinator_without_a_majority_blocks_neither_epochs_nor_recovery(recorded):
    lost = [recorded.group.some(0), recorded.group.some(1)]
    recorded.worker()
    recorded.wait_rows(200)
    for member in lost:
        recorded.group.kill(member)
    recorded.wait_rows(400)
    recorded.workers["a"].kill()
    recorded.feed(600)
    for point in AROUND_THE_DECISION:
        crash(recorded, point, 3)
    recorded.worker()
    recorded.wait_rows(700)
    for member in lost:
        recorded.group.start(member)
    recorded.finish()


def test_coordinator_leader_changes_alter_no_decision(recorded):
    recorded.worker()
    for turn in range(6):
        recorded.group.move_leadership(turn)
        if turn == 3:
            recorded.workers["a"].kill()
            recorded.feed(600)
            crash(recorded, CrashPoint.AFTER_PREPARE, 2)
            recorded.worker()
        recorded.wait_rows(100 * (turn + 1))
    recorded.finish()


def test_replacing_coordinator_nodes_one_by_one_alters_no_decision(recorded):
    recorded.worker()
    for turn, member in enumerate((1, 2, 3)):
        recorded.wait_rows(200 * (turn + 1))
        recorded.group.replace(member)
        if turn == 1:
            recorded.workers["a"].kill()
            recorded.feed(600)
            crash(recorded, CrashPoint.AFTER_COMMIT, 2)
            recorded.worker()
    recorded.finish()


@pytest.mark.parametrize("point", AROUND_THE_DECISION)
def test_recovery_works_after_the_coordinator_lost_its_data(recorded, point):
    crash(recorded, point, 5)
    recorded.group.wipe()
    recorded.worker()
    recorded.wait_rows(400)
    recorded.group.wipe()
    recorded.feed(300)
    recorded.finish()
