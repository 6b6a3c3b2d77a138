"""Several two-phase sinks of different kinds in one epoch, MariaDB and files, under kill -9."""

from __future__ import annotations

import pytest

from harness.sinks.fault_run import SinkRun
from harness.sinks.sink_contents import FilesStore, MariadbStore
from onceflow.decisions.commit.crash_points import CrashPoint

pytestmark = [pytest.mark.faults, pytest.mark.kafka, pytest.mark.long]

POINTS = [
    CrashPoint.BEFORE_PREPARE,
    CrashPoint.DURING_PREPARE,
    CrashPoint.AFTER_PREPARE,
    CrashPoint.BEFORE_COMMIT,
    CrashPoint.AFTER_COMMIT,
    CrashPoint.BEFORE_FINISH,
    CrashPoint.DURING_FINISH,
    CrashPoint.AFTER_FINISH,
]


@pytest.fixture
def mixed(fault_kafka, mariadb_place, tmp_path):
    """Makes a run over a place of its own."""

    def make(roll_s=3600, **options):
        stores = MariadbStore(mariadb_place), FilesStore(tmp_path, roll_s)
        return SinkRun(fault_kafka, tmp_path, *stores, **options)

    return make


@pytest.mark.parametrize("point", POINTS)
def test_repeated_kills_at_a_crash_point_cause_no_loss_or_duplicates(mixed, point):
    with mixed() as run:
        run.feed(900)
        for passing in (4, 1, 2):
            run.worker(ONCEFLOW_CRASH_POINT=f"{point}:{passing}").wait_killed()
        run.worker()
        run.finish()


def test_files_appear_at_each_commit_while_workers_are_killed_at_any_time(mixed):
    with mixed(roll_s=0) as run:
        run.feed(1_800)
        run.worker("a")
        run.worker("b")
        for name, rows in (("a", 300), ("b", 700), ("a", 1_100)):
            run.wait_rows(rows)
            run.workers[name].kill()
            run.worker(name)
        run.finish()


def test_a_database_crash_and_restart_causes_no_loss_or_duplicates(mixed, mariadb):
    with mixed() as run:
        run.feed(1_500)
        run.worker()
        for rows in (200, 600):
            run.wait_rows(rows)
            mariadb.process.kill()
            mariadb.start()
        run.finish()
