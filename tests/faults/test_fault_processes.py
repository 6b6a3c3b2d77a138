"""Workers that crash, freeze, join and leave."""

from __future__ import annotations

import random
import shutil
import time

import pytest

pytestmark = [pytest.mark.faults, pytest.mark.kafka, pytest.mark.long]

PROTOCOLS = ["classic", "consumer"]
STEPS = 12


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_random_kills_of_two_workers_cause_no_loss_or_duplicates(run_app, protocol):
    chance = random.Random(protocol)
    with run_app(static=False, ONCEFLOW_GROUP_PROTOCOL=protocol) as run:
        run.feed()
        run.worker("a")
        run.worker("b")
        for name in ("a", "b", "a"):
            run.wait_more(chance.randrange(100, 250))
            run.workers[name].kill()
            run.worker(name)
            run.feed(300)
        run.finish()


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_zombie_commits_nothing_after_its_partitions_moved(run_app, protocol):
    with run_app(static=False, ONCEFLOW_GROUP_PROTOCOL=protocol) as run:
        run.feed(300)
        zombie, other = run.worker("a"), run.worker("b")
        run.until(lambda: run.is_settled)
        run.feed()
        zombie.freeze()
        other.wait_log("incarnation_fenced")
        run.wait_rows()
        zombie.thaw()
        run.feed(300)
        run.until(lambda: not zombie.running or run.is_settled)
        assert zombie.running, zombie.tail()
        run.finish()


def test_a_pause_beyond_the_transaction_timeout_but_within_the_session_is_survived(run_app):
    # A transaction may last 2 s here: Kafka aborts under the frozen worker.
    with run_app(ONCEFLOW_RECORD_TIMEOUT_S="1") as run:
        worker = run.worker()
        for _ in range(2):
            run.feed()
            run.wait_more(150)
            worker.freeze()
            time.sleep(4.5)
            worker.thaw()
        run.finish()


def test_an_agent_that_blocks_the_process_beyond_the_transaction_timeout_is_survived(
    run_app, tmp_path
):
    stall = {"FAULT_STALL_S": "4.5", "FAULT_STALL_FILE": str(tmp_path / "stalled")}
    with run_app(ONCEFLOW_RECORD_TIMEOUT_S="1", allowed={"Traceback"}, **stall) as run:
        run.feed(special={300: "stall"})
        run.worker()
        run.finish()


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_rebalance_storm_causes_no_loss_or_duplicates(run_app, protocol):
    chance = random.Random(f"storm {protocol}")
    with run_app(static=False, ONCEFLOW_GROUP_PROTOCOL=protocol) as run:
        run.worker("a")
        for _ in range(STEPS):
            run.feed(100)
            name = chance.choice("abc")
            worker = run.workers.get(name)
            if worker is None or not worker.running:
                run.worker(name)
            elif chance.random() < 0.3:
                worker.kill()
            else:
                worker.stop()
            if any(worker.running for worker in run.workers.values()):
                run.wait_more(chance.randrange(100))
        for name in "abc":
            if name not in run.workers or not run.workers[name].running:
                run.worker(name)
        run.finish()


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_scaling_from_one_to_three_and_back_causes_no_loss_or_duplicates(run_app, protocol):
    with run_app(static=False, ONCEFLOW_GROUP_PROTOCOL=protocol) as run:
        run.feed()
        run.worker("a")
        run.wait_rows(100)
        run.worker("b")
        run.worker("c")
        run.until(lambda: run.is_settled)
        run.feed()
        run.wait_more(100)
        for name in "ab":
            assert run.workers.pop(name).stop() in (0, 15)
        run.feed(100)
        run.finish()


def test_a_warm_restart_restores_nothing_and_a_lost_directory_restores_everything(run_app):
    with run_app() as run:
        run.feed()
        worker = run.worker()
        run.wait_rows()
        worker.stop()
        worker = run.worker()
        run.feed(100)
        run.wait_rows()
        worker.stop()
        worker.wait_log(r'"records":0,"changelogs"')
        shutil.rmtree(worker.directory)
        worker = run.worker()
        run.feed(100)
        run.finish()
        worker.wait_log(r'"records":\d{3,},"changelogs"')
