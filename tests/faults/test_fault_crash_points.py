"""SIGKILL at every named crash point, once and several times in a row."""

from __future__ import annotations

import pytest

from onceflow.decisions.commit.crash_points import CrashPoint

pytestmark = [pytest.mark.faults, pytest.mark.kafka, pytest.mark.long]

TAKING_OVER = [
    CrashPoint.BEFORE_CLAIM,
    CrashPoint.AFTER_CLAIM,
    CrashPoint.DURING_RESTORE,
    CrashPoint.AFTER_FENCE,
]
HANDING_OVER = [CrashPoint.BEFORE_RELEASE, CrashPoint.AFTER_RELEASE]
OF_EACH_EPOCH = [
    CrashPoint.BEFORE_PRODUCE,
    CrashPoint.AFTER_PRODUCE,
    CrashPoint.BEFORE_SEND_OFFSETS,
    CrashPoint.AFTER_SEND_OFFSETS,
    CrashPoint.BEFORE_FLUSH,
    CrashPoint.AFTER_FLUSH,
    CrashPoint.BEFORE_COMMIT,
    CrashPoint.AFTER_COMMIT,
    CrashPoint.BEFORE_APPLY,
    CrashPoint.AFTER_APPLY,
]
"""Others are passed with two-phase sinks or an outbox only, and tested with these."""


@pytest.mark.parametrize("point", OF_EACH_EPOCH)
def test_repeated_kills_at_a_crash_point_cause_no_loss_or_duplicates(run_app, point):
    with run_app() as run:
        run.feed(900)
        for passing in (6, 1, 3):
            run.worker(ONCEFLOW_CRASH_POINT=f"{point}:{passing}").wait_killed()
        run.worker()
        run.finish()


@pytest.mark.parametrize("point", TAKING_OVER)
def test_a_worker_killed_while_taking_over_causes_no_loss_or_duplicates(run_app, point, tmp_path):
    # What a half-way claim leaves open ends with the transaction's timeout, of twice this bound.
    with run_app(ONCEFLOW_RECORD_TIMEOUT_S="5") as run:
        run.feed(300)
        run.worker()
        run.wait_rows()
        for attempt in range(2):
            run.workers["a"].kill()
            # An empty data directory each time, so that there is something to restore.
            place = str(tmp_path / f"cold-{attempt}")
            run.worker(DATADIR=place, ONCEFLOW_CRASH_POINT=f"{point}:1").wait_killed()
            # Who claimed nothing leaves no marker by which to fence it: work on in between.
            run.worker()
            run.feed(100)
            run.wait_rows()
        run.finish()


@pytest.mark.parametrize("point", HANDING_OVER)
def test_a_worker_killed_while_handing_over_causes_no_loss_or_duplicates(run_app, point):
    with run_app() as run:
        run.feed()
        worker = run.worker("a", ONCEFLOW_CRASH_POINT=f"{point}:1")
        run.wait_rows(200)
        run.worker("b")
        worker.wait_killed()
        run.worker("a")
        run.until(lambda: run.is_settled)
        run.feed(100)
        run.finish()


@pytest.mark.parametrize("point", HANDING_OVER)
def test_a_worker_killed_while_stopping_causes_no_loss_or_duplicates(run_app, point):
    with run_app() as run:
        run.feed()
        worker = run.worker(ONCEFLOW_CRASH_POINT=f"{point}:1")
        run.wait_rows(200)
        worker.terminate()
        worker.wait_killed()
        run.worker()
        run.finish()
