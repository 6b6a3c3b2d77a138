"""Workers of the last release and this one run in one application and use each other's data."""

from __future__ import annotations

import random

import pytest

from harness.releases.checkouts import REPOSITORY, python_path, unpack_release
from harness.releases.shop_run import ShopRun
from harness.releases.versions import COMMITS
from harness.sinks.fault_run import SinkRun
from harness.sinks.sink_contents import FilesStore, PostgresOutbox, PostgresStore
from onceflow.decisions.commit.crash_points import CrashPoint

pytestmark = [pytest.mark.faults, pytest.mark.kafka, pytest.mark.long]

LAST_RELEASE = [*COMMITS][-1]
NAMES = "abcd"

# Workers of tests are forks of a process that has imported the present version.
ANEW = """
import os, sys
os.execv(sys.executable, [sys.executable, "-c", {program!r}, *sys.argv[1:]])
"""
PROGRAM = """
import runpy, sys
import onceflow
assert onceflow.__file__.startswith({place!r}), onceflow.__file__
sys.argv[1:1] = "-A", "harness.sinks.fault_app"
runpy.run_module("faust", run_name="__main__", alter_sys=True)
"""


@pytest.fixture
def former(tmp_path):
    """How a worker of the last release is started, in the present environment."""
    place = tmp_path / "former"
    unpack_release(LAST_RELEASE, place)
    program = place / "anew.py"
    program.write_text(ANEW.format(program=PROGRAM.format(place=str(place))))
    return {"program": str(program), "PYTHONPATH": python_path(place)}


@pytest.mark.parametrize("static", [False, True], ids=["kept-names", "given-names"])
def test_rolling_upgrade_and_rollback_cause_no_loss_or_duplicates(run_app, former, static):
    chance = random.Random(f"versions {static}")
    with run_app(static=static) as run:
        run.feed()
        for name in NAMES[:2]:
            run.worker(name, **former)
        work_together(run)  # Otherwise the new workers find a new application, not an upgrade.
        for name in NAMES[2:]:
            run.worker(name)
        run.until(lambda: run.is_settled)
        for version in ({}, former):
            for name in NAMES:
                run.feed(200)
                run.wait_more(chance.randrange(100))
                worker = run.workers[name]
                assert worker.running, worker.tail()
                if chance.random() < 0.5:
                    worker.kill()
                else:
                    assert worker.stop() in (0, 15), worker.tail()
                run.worker(name, **version)
            run.until(lambda: run.is_settled)
        assert all(worker.running for worker in run.workers.values())
        run.finish()


def feed_until(run, event, may_exit=""):
    """Keep records arriving until ``event()`` is true; fail as soon as another worker exits."""

    def has_come():
        for name, worker in run.workers.items():
            assert worker.running or name == may_exit, f"{name}: {worker.wait()}\n{worker.tail()}"
        if run.due - run.shown < 50:
            run.feed(48)
        return event()

    run.until(has_come)


def work_together(run):
    """Wait until every worker owns partitions, and has written rows to all sinks."""
    feed_until(run, lambda: run.is_settled)
    due = run.due + 48
    feed_until(run, lambda: run.shown >= due)


@pytest.mark.parametrize("first", ["old", "new"])
def test_two_releases_share_tables_and_sinks_through_kills_and_a_rollback(
    fault_kafka, postgres_place, tmp_path, former, first
):
    versions = {"old": former, "new": {}}
    [second] = versions.keys() - {first}
    point = {"old": CrashPoint.AFTER_COMMIT, "new": CrashPoint.AFTER_PREPARE}[first]
    stores = PostgresStore(postgres_place), PostgresOutbox(postgres_place), FilesStore(tmp_path, 0)
    with SinkRun(fault_kafka, tmp_path, *stores, static=False) as run:
        run.worker(first, **versions[first])
        work_together(run)
        for name, other in ((second, first), (first, second)):
            # The other release resolves the transaction that this worker leaves prepared.
            dying = run.worker(name, **versions[name], ONCEFLOW_CRASH_POINT=f"{point}:5")
            feed_until(run, lambda dying=dying: not dying.running, may_exit=name)
            run.workers.pop(name).wait_killed()
            work_together(run)
            run.worker(name, **versions[name])
            work_together(run)
            run.workers.pop(other).kill()
            work_together(run)
        run.worker(second, **versions[second])
        work_together(run)
        # A rollback and a second upgrade, each on the other release's data directory.
        for name, version in (("new", former), ("old", {})):
            assert run.workers[name].stop() in (0, 15), run.tails()
            run.worker(name, **version)
            work_together(run)
        run.finish()
        assert any(run.resolved())


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("releases", "delivery"), [("old-new-old", "outbox"), ("new-old-new", "two_phase")]
)
def test_a_whole_application_is_exact_through_rolling_restarts_with_the_last_release(
    fault_kafka, postgres_place, tmp_path, releases, delivery
):
    """Only commits without a two-phase sink omit offsets."""
    unpack_release(LAST_RELEASE, tmp_path / "old")
    first, *later = ({"old": tmp_path / "old", "new": REPOSITORY}[e] for e in releases.split("-"))
    with ShopRun(fault_kafka.bootstrap, postgres_place, tmp_path, delivery) as run:
        run.start("a", first)
        run.start("b", first)
        run.catch_up()
        for sources in later:
            assert run.workers["a"].stop() == 0, run.workers["a"].tail()
            run.start("a", sources)
            run.catch_up()
            run.workers["b"].kill()
            run.start("b", sources)
            run.catch_up()
        run.finish(later[-1])
