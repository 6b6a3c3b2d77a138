"""Workers of an earlier release and this one run in one application and use each other's data."""

from __future__ import annotations

import random

import pytest

from harness.releases.checkouts import python_path, unpack_release

pytestmark = [pytest.mark.faults, pytest.mark.kafka, pytest.mark.long]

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


@pytest.fixture(params=["9f9b64b"])
def former(request, tmp_path):
    """How a worker of a former version is started, in the present environment."""
    place = tmp_path / "former"
    unpack_release(request.param, place)
    program = place / "anew.py"
    program.write_text(ANEW.format(program=PROGRAM.format(place=str(place))))
    return {"program": str(program), "PYTHONPATH": python_path(place)}


@pytest.mark.parametrize("static", [False, True], ids=["kept-names", "given-names"])
def test_rolling_upgrade_and_rollback_cause_no_loss_or_duplicates(run_app, former, static):
    chance = random.Random(f"versions {static}")
    with run_app(static=static) as run:
        run.feed()
        for name in NAMES:
            run.worker(name, **(former if name in "ab" else {}))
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
