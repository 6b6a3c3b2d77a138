"""Two-phase sinks under kill -9 at every crash point, and with suspended workers.

The sinks are participants backed by a SQLite file, and a real PostgreSQL.
"""

from __future__ import annotations

import pytest

from harness.databases.postgres_server import PostgresSandbox
from harness.sinks.fault_run import SinkRun
from harness.sinks.sink_contents import PostgresStore, SqliteStore
from onceflow.decisions.commit.crash_points import CrashPoint

pytestmark = [pytest.mark.faults, pytest.mark.kafka, pytest.mark.long]

OF_OTHERS = {CrashPoint.AFTER_LIST, CrashPoint.AFTER_RAISE}
"""Passed while another worker's branches are resolved."""
OF_OWN = [
    CrashPoint.BEFORE_PREPARE,
    CrashPoint.DURING_PREPARE,
    CrashPoint.AFTER_PREPARE,
    CrashPoint.BEFORE_COMMIT,
    CrashPoint.AFTER_COMMIT,
    CrashPoint.BEFORE_FINISH,
    CrashPoint.DURING_FINISH,
    CrashPoint.AFTER_FINISH,
]
DECIDED = {
    CrashPoint.AFTER_COMMIT,
    CrashPoint.BEFORE_FINISH,
    CrashPoint.DURING_FINISH,
    CrashPoint.AFTER_FINISH,
}


@pytest.fixture(params=["sqlite", "postgres"])
def sink_run(request, fault_kafka, tmp_path):
    """Makes runs over either kind of sink."""
    return _runs(request, request.param, fault_kafka, tmp_path)


@pytest.fixture
def postgres_run(request, fault_kafka, tmp_path):
    """Makes runs over PostgreSQL."""
    return _runs(request, "postgres", fault_kafka, tmp_path)


@pytest.fixture
def sqlite_run(request, fault_kafka, tmp_path):
    """Makes runs over SQLite."""
    return _runs(request, "sqlite", fault_kafka, tmp_path)


def _runs(request, kind, kafka, directory):
    if kind == "sqlite":
        store = SqliteStore(directory)
    else:
        server = request.getfixturevalue("postgres")
        place = PostgresSandbox(server, f"place_{abs(hash(str(directory)))}")
        request.addfinalizer(place.drop)
        store = PostgresStore(place)
    return lambda **options: SinkRun(kafka, directory, store, **options)


def killed_and_started_again(make, point, passing, records=600):
    with make() as run:
        run.feed(records)
        run.worker(ONCEFLOW_CRASH_POINT=f"{point}:{passing}").wait_killed()
        run.worker()
        run.finish()
        return run.resolved()


def test_rows_in_postgresql_survive_a_kill_between_the_decision_and_their_commit(postgres_run):
    committed, _ = killed_and_started_again(postgres_run, CrashPoint.AFTER_COMMIT, 4, 400)
    assert committed == 2, "one branch in each of the two sinks"


def test_prepared_but_undecided_postgresql_rows_are_written_again(postgres_run):
    _, rolled_back = killed_and_started_again(postgres_run, CrashPoint.AFTER_PREPARE, 3, 400)
    assert rolled_back == 2, "one branch in each of the two sinks"


@pytest.mark.parametrize("point", OF_OWN)
def test_a_kill_at_any_point_of_a_two_phase_epoch_causes_no_loss_or_duplicates(sink_run, point):
    committed, rolled_back = killed_and_started_again(sink_run, point, 5)
    if point is not CrashPoint.AFTER_COMMIT and point in DECIDED:
        assert rolled_back == 0, "a decided epoch is never rolled back"
    if point not in DECIDED:
        assert committed == 0, "an undecided epoch is never committed"


@pytest.mark.parametrize("point", OF_OWN)
def test_a_worker_killed_several_times_in_a_row_causes_no_loss_or_duplicates(sink_run, point):
    with sink_run() as run:
        run.feed(900)
        for passing in (4, 1, 2):
            run.worker(ONCEFLOW_CRASH_POINT=f"{point}:{passing}").wait_killed()
        run.worker()
        run.finish()


@pytest.mark.parametrize("first", [CrashPoint.AFTER_PREPARE, CrashPoint.AFTER_COMMIT])
@pytest.mark.parametrize("point", sorted(OF_OTHERS))
def test_the_next_worker_finishes_a_branch_resolution_that_a_kill_interrupted(
    sink_run, first, point
):
    with sink_run() as run:
        run.feed()
        run.worker(ONCEFLOW_CRASH_POINT=f"{first}:6").wait_killed()
        for _ in range(2):
            run.worker(ONCEFLOW_CRASH_POINT=f"{point}:1")
            run.workers["a"].wait_killed()
            if point is CrashPoint.AFTER_LIST:
                assert run.store.prepared(), "nothing was finished before the kill"
        run.worker()
        run.finish()


@pytest.mark.parametrize("moment", ["before", "after"])
def test_a_worker_suspended_at_prepare_writes_nothing_after_another_takes_over(
    postgres_run, moment
):
    """Suspended before PREPARE, it finds its marker row fenced. Suspended after PREPARE, its branch
    is rolled back by the new owner.
    """
    with postgres_run(static=False) as run:
        run.feed(900)
        stopped = run.worker("a", SINK_STOP=f"{moment}:6")
        stopped.wait_frozen()
        run.worker("b")
        run.wait_rows()
        stopped.thaw()
        stopped.wait_log('"incarnation_replaced"')
        run.until(lambda: run.is_settled)
        run.feed(300)
        run.finish()


def test_a_database_crash_and_restart_causes_no_loss_or_duplicates(request, fault_kafka, tmp_path):
    with _runs(request, "postgres", fault_kafka, tmp_path)() as run:
        server = request.getfixturevalue("postgres")
        run.feed(1_500)
        run.worker()
        for rows in (200, 600):
            run.wait_rows(rows)
            server.process.kill()
            server.start()
        run.finish()
