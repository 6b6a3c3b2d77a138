"""A worker that was killed is known to the next one of its data directory, and no other is."""

from __future__ import annotations

import os

import onceflow
from onceflow.engine.stores.store_manager import Lives
from onceflow.ids import Incarnation
from onceflow.testing import TopologyDriver

OWN, NEXT = Incarnation("-own_1"), Incarnation("next")


def test_a_worker_is_dead_when_it_holds_its_file_no_more(tmp_path):
    killed, following, other_app = (Lives(tmp_path, app) for app in ("shop", "shop", "bank"))
    assert following.dead() == frozenset()
    killed.begin(OWN)
    killed.begin(OWN)
    following.begin(NEXT)
    assert following.dead() == frozenset()
    os.close(killed._own[1])  # as the system does when a process ends
    assert following.dead() == {OWN}
    assert other_app.dead() == frozenset()
    following.forget([OWN, Incarnation("of another machine")])
    assert following.dead() == frozenset()


def test_a_worker_that_ended_in_order_leaves_nothing(tmp_path):
    lives = Lives(tmp_path, "shop")
    lives.begin(OWN)
    lives.end()
    lives.end()
    assert Lives(tmp_path, "shop").dead() == frozenset()


def test_a_place_that_takes_no_notes_stops_no_worker(tmp_path):
    (tmp_path / "lives").write_text("a file where the directory should be")
    lives = Lives(tmp_path, "shop")
    lives.begin(OWN)
    assert lives.dead() == frozenset()
    lives.end()


async def test_a_worker_is_noted_from_its_first_transaction_to_its_end(tmp_path):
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
