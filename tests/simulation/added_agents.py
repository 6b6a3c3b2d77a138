"""Agents that are added to an application of 0.3.0, for `test_added_agents`."""

from __future__ import annotations

import asyncio
import traceback
from functools import partial

import pytest
from msgspec.structs import replace

from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.operate.target_app import build_app_target
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.advice.restores import save
from simulation.advice.shop import CARDS, Shop, topic
from simulation.advice.upgrades import CUTOVER, FINISH, ROLLBACK

BACKUP = "shop-onceflow-positions"
KEYED = {"concurrency": 8, "in_order": "key"}
SCENARIOS = {}


def scenario(function):
    SCENARIOS[function.__name__] = function
    return function


def declare_counter(app, name, source, *, is_sequential=False, **options):
    """Count the records of each key. Without key order, concurrent records read the same count."""
    counts = app.Table(f"{source}-counts", default=int, **({"ttl": 1e6} if is_sequential else {}))
    results = topic(app, f"{source}-results")

    async def count(stream):
        async for event in stream.events():
            key = event.key
            earlier = counts[key]
            await asyncio.sleep(0.02)
            counts[key] = earlier + 1
            await results.send(key=key, value=earlier + 1)

    app.agent(topic(app, source), name=name, **options)(count)


def first(app, name="shop.old"):
    declare_counter(app, name, "payments", **KEYED)


def second(app, name="shop.new", **options):
    first(app)
    declare_counter(app, name, "deposits", **KEYED, **options)


class OldShop(Shop):
    def begin(self, declare=first):
        """Run the application as 0.3.0 does, without a record."""
        self.deploy(declare, compatibility="0.3.0")
        self.start()
        self.stop()
        self.store_as_earlier_release(forgets=True)
        self.deploy(second)

    def store_as_earlier_release(self, *, forgets, without=()):
        metadata = NO_METADATA.with_records((e.key, e.value) for e in self.kafka.records(BACKUP))
        manifest = metadata.get(kinds.MANIFEST)
        agents = tuple(each for each in manifest.agents if each not in without)
        record = kinds.MANIFEST.encode(None, replace(manifest, format_version=3, agents=agents))
        self.kafka.append(BACKUP, *record, partition=0)
        for key, _ in metadata.select(kinds.AGENT_BEHAVIOR) if forgets else ():
            self.kafka.append(BACKUP, key, None, partition=0)

    def is_in_key_order(self, source):
        """Send three records per key, and return whether each has seen the earlier ones."""
        before = len(self.read(f"{source}-results")) if self.has_results(source) else 0
        for card in CARDS:
            for _ in range(3):
                self.kafka.append(source, card.encode(), b"1")
        total = before + 3 * len(CARDS)
        self.wait(lambda: self.has_results(source) and len(self.read(f"{source}-results")) >= total)
        found = self.read(f"{source}-results")[before:]
        assert len(found) == len(CARDS) * 3, found
        counts = [[count for key, count in found if key == card] for card in CARDS]
        return all(each == [*range(each[0], each[0] + 3)] for each in counts)

    def has_results(self, source):
        return f"{source}-results" in self.kafka.topics()

    def expect(self, *, is_new_ordered=True):
        """Workers and commands must agree. Without key order, the right counts would be luck."""
        self.is_in_key_order("payments")
        assert self.is_in_key_order("deposits") or not is_new_ordered

        def load_as_command():
            return build_app_target(self.make_app(version), None).app

        version = self._versions[self.worker]
        apps = [e.runtime.app for e, at in self._versions.items() if e.runtime and at == version]
        for app in (*apps, self.simulation.run_command(lambda: asyncio.to_thread(load_as_command))):
            keyed = [each.input.topics[0] for each in app.agents.values() if each.in_order]
            assert keyed == ["deposits"] * is_new_ordered

    def run_once(self, **expected):
        self.start()
        self.expect(**expected)
        self.stop()


@scenario
def restarts_and_later_deployments(shop):
    shop.begin()
    shop.run_once()
    for declare, settings in (
        (partial(second, name="moved.new"), {}),
        (partial(second, name="shop.renamed"), {}),
        (second, {"compatibility": "0.3.0"}),
    ):
        shop.deploy(declare, **settings)
        shop.run_once()


@scenario
def explicit_release(shop):
    shop.begin()
    shop.deploy(second, compatibility="0.3.0")
    shop.run_once()
    shop.kafka.delete_topic(BACKUP)
    shop.run_once()


@scenario
def one_record_at_a_time(shop):
    """Such an agent has no pending topic that would show its key order."""
    shop.begin()
    shop.deploy(partial(second, is_sequential=True))
    shop.run_once()
    shop.run_once()


@scenario
def rolling_restart(shop):
    """A rolling restart cannot add an input, so another agent already reads that of the new one."""

    def with_reader(declare, app):
        declare(app)

        @app.agent(topic(app, "deposits"), name="shop.reader")
        async def read(stream):
            async for _ in stream:
                pass

    shop.begin(partial(with_reader, first))
    shop.deploy(partial(with_reader, first))
    workers = [shop.start(shop.add_machine()) for _ in range(3)]
    shop.deploy(partial(with_reader, second))
    for each in workers * 2:
        shop.stop(each)
        shop.start(each)
        shop.sleep(6)
        if each is workers[-1]:
            shop.expect()
    assert not [e for each in workers for e in each.exits if e.code]


@scenario
def reset_and_rescale(shop):
    shop.begin()
    shop.run_once()
    shop.run("reset MODULE:APP --to latest --execute")
    shop.run_once()
    keys = "--record-key payments-counts=same --record-key deposits-counts=same"
    shop.run(f"rescale MODULE:APP deposits=4 {keys} --producers-stopped --execute")
    shop.run_once()


def restore_elsewhere(shop, restore):
    for name in [each for each in shop.kafka.topics() if each.startswith("shop-")]:
        shop.kafka.delete_topic(name)
    shop.worker = shop.add_machine()
    shop.run(f"{restore} --to latest")
    assert "shop-old-pending-repartition" not in shop.kafka.topics()
    shop.run_once()


@scenario
def savepoint_with_the_agent(shop):
    shop.begin()
    shop.run_once()
    restore = save(shop)
    shop.run(f"{restore} --to latest")
    shop.run_once()
    restore_elsewhere(shop, restore)


@scenario
def savepoint_from_before_the_agent(shop):
    shop.begin()
    shop.deploy(first)
    restore = save(shop)
    shop.deploy(second)
    restore_elsewhere(shop, restore)


@scenario
def blue_green_upgrades(shop):
    def third(app):
        first(app, "shop.booking")
        declare_counter(app, "refunds.new", "deposits", **KEYED)

    shop.begin()
    shop.deploy(first)
    old = shop.start()
    for version, declare, settings in (
        (2, second, {"upgrade_from": "shop"}),
        (3, third, {"upgrade_from": "shop-v2", "renamed": "shop.booking=shop.old"}),
    ):
        shop.deploy(declare, version, **settings)
        new = shop.start(shop.add_machine(version))
        for command in (CUTOVER, ROLLBACK, CUTOVER) if version == 2 else (CUTOVER,):
            shop.run(command)
            shop.sleep(10)
        shop.expect()
        shop.stop(old)
        shop.run(FINISH)
        old = new


@scenario
def rollback_to_an_earlier_release(shop):
    """That release runs the agent without its pending topic, and leaves newer records alone."""
    shop.begin()
    shop.run_once()
    shop.store_as_earlier_release(forgets=False, without=["shop.new-pending"])
    shop.run_once()


@scenario
def known_agents_keep_their_behavior(shop):
    shop.begin(second)
    shop.run_once(is_new_ordered=False)
    shop.deploy(partial(second, name="shop.renamed"))
    shop.run_once(is_new_ordered=False)
    shop.deploy(first)
    shop.start()
    shop.stop()
    shop.deploy(second)
    shop.run_once(is_new_ordered=False)


@scenario
def key_order_is_added_to_an_agent(shop):
    def before(app):
        first(app)
        declare_counter(app, "shop.new", "deposits")

    shop.begin(before)
    shop.deploy(before)
    shop.start()
    shop.stop()
    shop.deploy(second)
    shop.run_once()


def play(name: str) -> str:
    """Run the scenario with this name, and describe its failure; "" if it passes."""
    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(0, directory)
        try:
            simulation.run(lambda: SCENARIOS[name](OldShop(simulation, patch)))
        except AssertionError:
            return traceback.format_exc(-4)
        return " ".join(map(str, simulation.problems))
