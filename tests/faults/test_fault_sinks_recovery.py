"""What the replicated record of decisions goes through while workers are killed.

The record is kept by a group of three real members; what is exactly-once never hangs on it.
"""

from __future__ import annotations

import pytest

from harness.kafka.fault_rules import Fault
from harness.kafka.wire_format import Api
from harness.sinks.proxied_run import SystemsRun
from harness.sinks.sink_contents import FilesStore, PostgresStore
from onceflow.decisions.commit.crash_points import CrashPoint

pytestmark = [pytest.mark.faults, pytest.mark.kafka, pytest.mark.long]

AROUND_THE_DECISION = (CrashPoint.AFTER_PREPARE, CrashPoint.AFTER_COMMIT)


def test_partitions_of_a_killed_worker_go_on_when_its_session_is_over(
    fault_kafka, tmp_path, postgres_place
):
    """Killed between prepare and decide: both sinks have prepared, Kafka was never asked."""
    store = PostgresStore(postgres_place)
    with SystemsRun(fault_kafka, tmp_path, store, members=1, static=False) as run:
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
    with SystemsRun(fault_kafka, tmp_path, *stores) as run:
        run.feed(900)
        yield run


def crash(run, point, passing):
    run.worker(ONCEFLOW_CRASH_POINT=f"{point}:{passing}").wait_killed()


def test_a_group_without_majority_stops_no_epoch_and_no_recovery(recorded):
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


def test_leadership_that_moves_around_changes_no_decision(recorded):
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


def test_members_that_are_replaced_one_by_one_change_no_decision(recorded):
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
def test_a_group_that_lost_its_data_is_not_needed_to_recover(recorded, point):
    crash(recorded, point, 5)
    recorded.group.wipe()
    recorded.worker()
    recorded.wait_rows(400)
    recorded.group.wipe()
    recorded.feed(300)
    recorded.finish()
