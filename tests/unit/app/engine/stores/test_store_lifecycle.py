"""The next worker of a data directory learns which workers were killed there, and only those."""

from __future__ import annotations

import os

import onceflow
from onceflow.engine.stores.store_manager import WorkerLivenessFiles
from onceflow.ids import Incarnation
from onceflow.testing import TopologyDriver

OWN, NEXT = Incarnation("-own_1"), Incarnation("next")


def test_a_worker_is_dead_when_it_no_longer_holds_its_file_lock(tmp_path):
    killed, following, other_app = (
        WorkerLivenessFiles(tmp_path, app) for app in ("shop", "shop", "bank")
    )
    assert following.find_dead_workers() == frozenset()
    killed.register(OWN)
    killed.register(OWN)
    following.register(NEXT)
    assert following.find_dead_workers() == frozenset()
    os.close(killed._own[1])  # as the system does when a process ends
    assert following.find_dead_workers() == {OWN}
    assert other_app.find_dead_workers() == frozenset()
    following.remove_files([OWN, Incarnation("of another machine")])
    assert following.find_dead_workers() == frozenset()


def test_a_worker_that_stopped_cleanly_leaves_nothing(tmp_path):
    lives = WorkerLivenessFiles(tmp_path, "shop")
    lives.register(OWN)
    lives.unregister()
    lives.unregister()
    assert WorkerLivenessFiles(tmp_path, "shop").find_dead_workers() == frozenset()


def test_an_unusable_liveness_directory_does_not_stop_the_worker(tmp_path):
    (tmp_path / "lives").write_text("a file where the directory should be")
    lives = WorkerLivenessFiles(tmp_path, "shop")
    lives.register(OWN)
    assert lives.find_dead_workers() == frozenset()
    lives.unregister()


async def test_a_worker_is_recorded_as_alive_from_its_first_transaction_until_it_stops(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)

    @app.agent(app.topic("orders", value_type=int))
    async def count(stream):
        async for _ in stream:
            pass

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", 1)
        await driver.settle()
        [noted] = tmp_path.rglob("lives/*")
        assert noted.read_text() == "shop"
    assert not list(tmp_path.rglob("lives/*"))
