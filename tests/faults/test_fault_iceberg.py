"""The Iceberg sink with three workers, a REST catalog and S3. Java counts the rows."""

from __future__ import annotations

import random
import re
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http import HTTPStatus
from pathlib import Path

import pytest

from harness.lake.catalog_proxy import CatalogProxy, build_error
from harness.lake.lake_run import WORKERS, LakeRun
from harness.lake.servers import serve_lake
from onceflow.decisions.commit.crash_points import CrashPoint

pytestmark = [pytest.mark.faults, pytest.mark.kafka, pytest.mark.long]

NEVER_S = "3600"
"""A commit interval that outlasts a test, so that only a flush delivers rows."""
CRASH_POINTS = (
    CrashPoint.BEFORE_OUTBOX_APPLY,
    CrashPoint.DURING_OUTBOX_APPLY,
    CrashPoint.AFTER_OUTBOX_APPLY,
)
FAULTY_COMMITS = 5
LARGE_ROW_BYTES = 300_000


@pytest.fixture(scope="module")
def lake():
    yield from serve_lake()


@pytest.fixture
def run(lake, fault_kafka, tmp_path):
    with CatalogProxy(lake) as proxy, closing(LakeRun(fault_kafka, tmp_path, lake, proxy)) as made:
        yield made


def test_sigterm_delivers_the_waiting_rows(run):
    run.start_all(INTERVAL_S=NEVER_S)
    assert run.count_delivered() == 0
    run.stop()
    run.verify()


def test_a_bounded_run_delivers_the_outbox_of_killed_workers(run):
    run.environ["INTERVAL_S"] = NEVER_S
    run.start_all()
    run.program.stop_all()
    assert run.count_delivered() == 0
    bounded = run.program.run("bounded", **run.environ)
    assert bounded.wait() == 0, bounded.tail()
    run.verify()


def test_a_cutover_delivers_the_waiting_rows_of_the_old_version(run):
    run.environ["INTERVAL_S"] = NEVER_S
    run.start_all()
    green = {"VERSION": "2", "ONCEFLOW_UPGRADE_FROM": run.group}
    for name in WORKERS:
        run.start(f"green-{name}", **green)
    assert run.count_delivered() == 0
    before = run.sent
    with ThreadPoolExecutor(1) as pool:
        cutover = pool.submit(run.execute, "upgrade", "cutover", "program:app", **green)
        run.until(cutover.done, feeding=True)
        cutover.result()
    run.group += "-v2"
    run.feed()
    run.wait_processed()

    def have_all_partitions_delivered():
        return {row["id"] for row in run.lake.read(run.table, "id")} >= {*range(before)}

    run.until(have_all_partitions_delivered)
    flushed = run.count_delivered()
    run.stop(*WORKERS)
    run.execute("upgrade", "finish", "program:app", **green)
    run.feed()
    run.wait_processed()
    run.stop()
    run.verify()
    versions = [row["version"] for row in run.lake.read(run.table, "id,version")]
    assert (versions.count(1), versions[-1]) == (flushed, 2)


def test_a_rescale_causes_no_loss_or_duplicates(run):
    run.start_all(INTERVAL_S=NEVER_S)
    run.stop()
    run.execute("rescale", "program:app", f"{run.topic}=6", "--producers-stopped")
    run.partitions = 6
    run.start_all()
    run.finish()
    properties = run.lake.load_table(run.table).properties
    numbers = {key.rpartition(".")[2] for key in properties if key.startswith("onceflow.")}
    assert numbers >= {*map(str, range(6))}


def test_the_commit_of_a_zombie_is_rejected_after_a_takeover(run):
    run.start_all()
    zombie, is_thawed, statuses = run.workers["a"], threading.Event(), []

    def suspend_before_commit(request):
        if not (request.worker == "a" and request.adds_rows):
            return request.forward()
        zombie.freeze()
        run.proxy.clear()
        is_thawed.wait()
        response = request.forward()
        statuses.append(response[0])
        return response

    run.proxy.rule = suspend_before_commit
    run.until(lambda: run.proxy.rule is not suspend_before_commit, feeding=True)
    zombie.wait_frozen()
    run.wait_delivered()
    moved = zombie.log().count('"outbox_moved"')
    zombie.thaw()
    is_thawed.set()
    run.until(lambda: statuses and zombie.log().count('"outbox_moved"') > moved)
    assert statuses == [HTTPStatus.CONFLICT]
    run.wait_shared()
    run.finish()


@pytest.mark.parametrize("fault", ["lost", "gateway_timeout", "repeated"])
def test_an_applied_commit_that_is_reported_as_failed_is_not_applied_again(run, fault):
    run.start_all()
    reported = []

    def hide_success(request):
        response = request.forward()
        if not (request.adds_rows and response[0] == HTTPStatus.OK):
            return response
        if fault == "repeated":
            response = request.forward()
        else:
            response = None if fault == "lost" else build_error(HTTPStatus.GATEWAY_TIMEOUT)
        reported.append(response and response[0])
        return response

    run.proxy.rule = hide_success
    run.until(lambda: len(reported) >= FAULTY_COMMITS, feeding=True)
    run.proxy.clear()
    run.finish()
    assert set(reported) == {{"lost": None, "gateway_timeout": 504, "repeated": 409}[fault]}
    assert run.count_logged("outbox_moved" if fault == "repeated" else "participant_unavailable")


def test_a_failed_commit_that_takes_effect_just_before_its_retry_is_applied_once(run):
    run.start_all()
    lock, held, retries = threading.Lock(), [], []

    def apply_late(request):
        if not request.adds_rows:
            return request.forward()
        with lock:
            if not held:
                held.append(request)
                return build_error(HTTPStatus.GATEWAY_TIMEOUT)
            if request.worker != held[0].worker:  # It would make the held commit conflict.
                return build_error(HTTPStatus.SERVICE_UNAVAILABLE)
            late, response = held.pop().forward(), request.forward()
            if late[0] == HTTPStatus.OK:
                retries.append(response[0])
            return response

    run.proxy.rule = apply_late
    run.until(lambda: len(retries) >= FAULTY_COMMITS, feeding=True)
    run.proxy.clear()
    run.finish()
    assert set(retries) == {HTTPStatus.CONFLICT}


def test_offsets_survive_compaction_and_snapshot_expiry(run):
    run.start_all()
    with ThreadPoolExecutor(1) as pool:
        for _ in range(3):
            run.until(lambda sent=run.sent: run.count_delivered() > sent + 24, feeding=True)
            compaction = pool.submit(run.lake.compact, run.table)
            run.until(compaction.done, feeding=True)
            assert compaction.result()["rewritten"] > 1
            assert compaction.result()["expired"] > 0
    run.wait_delivered()
    run.program.stop_all()
    run.lake.compact(run.table)
    [snapshot] = run.lake.load_table(run.table).snapshots()
    assert snapshot.summary.operation.value == "replace"
    run.start_all()
    run.finish()


def test_twenty_kills_cause_no_loss_or_duplicates(run, request):
    chance, committed = random.Random(request.config.getoption("fault_seed")), set()

    def record_committers(commit):
        if commit.adds_rows:
            committed.add(commit.worker)
        return commit.forward()

    run.proxy.rule = record_committers
    for name in WORKERS:
        run.start(name, ONCEFLOW_WORKER_ID=name)
    for turn in range(10):
        name = WORKERS[turn % len(WORKERS)]
        run.until(lambda name=name: name in committed, feeding=True)
        run.feed()
        time.sleep(chance.uniform(0, 1.5))
        run.workers.pop(name).kill()
        point = CRASH_POINTS[turn % len(CRASH_POINTS)]
        run.start(name, ONCEFLOW_WORKER_ID=name, ONCEFLOW_CRASH_POINT=point)
        crashing = run.workers.pop(name)
        run.until(lambda worker=crashing: not worker.running, feeding=True)
        if turn % 4 == 0:  # Once per crash point, the others take over before the restart.
            run.wait_shared()
        committed.discard(name)
        run.start(name, ONCEFLOW_WORKER_ID=name)
    run.wait_shared()
    run.finish()
    assert [worker.wait() for worker in run.program.workers].count(signal.SIGKILL) == 20


def read_peak_bytes(worker):
    status = Path(f"/proc/{worker.pid}/status").read_text()
    return int(re.findall(r"VmHWM:\s*(\d+) kB", status)[0]) * 1024


def process_for_a_minute(run, records):
    """Add large rows to the outbox, ``records`` at a time; return their bytes per worker."""
    steps = 30
    for _ in range(steps):
        next_s = time.monotonic() + 60 / steps
        run.feed(records, LARGE_ROW_BYTES)
        run.wait_processed()
        time.sleep(max(0, next_s - time.monotonic()))
    return steps * records * LARGE_ROW_BYTES // len(WORKERS)


def test_processing_goes_on_in_bounded_memory_during_an_outage_of_two_minutes(run):
    run.start_all()
    run.wait_delivered()
    delivered = run.sent
    with run.lake.s3.stopped():
        # While the catalog answers, workers keep reading the outbox and starting uploads.
        process_for_a_minute(run, 30)
        peaks = {worker: read_peak_bytes(worker) for worker in run.workers.values()}
        added_bytes = process_for_a_minute(run, 50)
        for worker, peak_bytes in peaks.items():
            assert read_peak_bytes(worker) - peak_bytes < added_bytes / 2
            worker.wait_log('"participant_unavailable"')
        assert run.count_delivered() == delivered
    run.finish()


def test_processing_goes_on_while_the_catalog_hangs_for_two_minutes(run):
    run.start_all()
    with run.lake.java.stopped():
        end_s = time.monotonic() + 120
        run.until(lambda: time.monotonic() > end_s, feeding=True)
        run.wait_processed()
        for worker in run.workers.values():
            worker.wait_log('"participant_unavailable"')
    run.finish()
