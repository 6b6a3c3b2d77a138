"""Keys that contain the names of internal topics, for `test_key_scopes`."""

from __future__ import annotations

import asyncio
from functools import partial

import faust
import pytest

from onceflow.engine.metadata import kinds
from onceflow.output_name_suffix import INPUT_TOPICS_VARIABLE, SUFFIX_VARIABLE
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.advice import shop as advice
from simulation.advice.restores import save
from simulation.advice.upgrades import CUTOVER

_NEW_KEYS = "get new idempotency keys"


class Shop(advice.Shop):
    """Lists the keys of the calls of callbacks and agents."""

    def __init__(self, simulation, patch):
        super().__init__(simulation, patch)
        self.patch = patch
        self.keys = []

    async def call(self, *_):
        self.keys.append(faust.current_event().idempotency_key())

    def callbacks(self, app, table="sums"):
        sums = app.Table(table, default=int, on_window_close=self.call).tumbling(1, grace=0)
        holds = app.Timers("holds", on_due=self.call, grace=0)

        @app.agent(app.topic("payments", key_type=str, idle_after=1), name="add")
        async def add(stream):
            async for event in stream.events():
                sums[event.key] += 1
                holds.set(event.key, at=event.timestamp + 1)

    def key_order(self, app, name):
        @app.agent(advice.topic(app, "payments"), name=name, concurrency=2, in_order="key")
        async def charge(stream):
            async for cents in stream:
                await self.call()
                await asyncio.sleep(cents)

    def charge(self, seconds):
        self.kafka.append("payments", b"ann", b"%d" % seconds)
        self.sleep(3)

    def add_version(self, version, table="sums", **settings):
        self.deploy(partial(self.callbacks, table=table), version, **settings)
        return self.add_machine(version)

    def run_worker(self, worker, *, pays=False):
        self.start(worker)
        if pays:
            self.kafka.append("payments", b"ann", b"1")
        self.sleep(10)
        self.stop()

    def list_names(self):
        return sorted({"".join(each.partition("-changelog")[:2]) for each in self.keys})


def restores(shop):
    """The second restore is of a savepoint that the restored application has created."""
    first = shop.add_version(1)
    shop.run_worker(first)
    restore = save(shop)
    shop.run_worker(first, pays=True)
    second = shop.add_version(2, "totals2")
    shop.worker = second
    output = shop.run(f"{restore} --renamed totals2=sums") + shop.output
    restore = save(shop, "tuesday")
    shop.run_worker(second)
    shop.worker = shop.add_version(3, "totals2")
    output += shop.run(restore) + shop.output
    shop.run_worker(shop.worker)
    assert len(shop.keys) == 6, shop.keys
    return shop.list_names(), len({*shop.keys}), _NEW_KEYS in output


def later_versions(shop):
    for version in (1, 2, 3):
        shop.run_worker(shop.add_version(version), pays=version == 1)
    assert len(shop.keys) == 6, shop.keys
    return shop.list_names(), len({*shop.keys})


def blue_green(shop):
    shop.start(shop.add_version(1))
    settings = {"upgrade_from": "shop", "renamed": "totals2=sums", "shadow_calls": "allow"}
    shop.start(shop.add_version(2, "totals2", **settings))
    shop.run(CUTOVER)
    shop.pay()
    shop.sleep(10)
    return shop.list_names()


def copy(shop):
    shop.run_worker(shop.add_version(1), pays=True)
    shop.patch.setenv(SUFFIX_VARIABLE, "_b")
    shop.patch.setenv(INPUT_TOPICS_VARIABLE, "payments")
    shop.run_worker(shop.add_version(1))
    assert len(shop.keys) == 4, shop.keys
    return shop.list_names(), len({*shop.keys})


def version_that_has_run(shop):
    """It has no stored names, like every version that began on 0.6.0."""
    shop.run_worker(shop.add_version(1))
    restore = save(shop)
    second = shop.add_version(2)
    shop.run_worker(second)
    shop.kafka.append("shop-v2-onceflow-positions", *kinds.CALLBACK_NAMES.encode(None, None))
    shop.run_worker(second, pays=True)
    output = shop.run(f"{restore} --accept repeated_calls")
    shop.run_worker(second)
    return shop.list_names(), f"holds, sums {_NEW_KEYS}" in output


def rollback(shop):
    """A worker of 0.6.0 has ignored the stored names, and may have been killed in a call."""
    shop.run_worker(shop.add_version(1))
    second = shop.add_version(2)
    shop.run_worker(second)
    for each in [*shop.kafka.records(backup := "shop-v2-onceflow-positions")]:
        if each.value and b"has_key_ranges" in each.value:
            shop.kafka.append(backup, each.key, each.value.replace(b',"has_key_ranges":true', b""))
    for _ in range(2):
        shop.run_worker(second, pays=True)
    return shop.list_names()


def rename_after_a_kill(shop, *, is_rolling=False):
    shop.simulation.is_expected_exit = lambda _: True
    shop.deploy(partial(shop.key_order, name="charge"))
    old = shop.start()
    shop.deploy(partial(shop.key_order, name="bill"))
    new = shop.add_machine()
    if is_rolling:
        shop.start(new)
    shop.charge(50)
    old.kill()
    if not is_rolling:
        shop.start(new)
    shop.sleep(30)
    cause = "deployment is refused" if is_rolling else "has unfinished records"
    return any(cause in str(each.error) for each in new.exits), len(shop.keys)


rolling_rename_with_a_kill = partial(rename_after_a_kill, is_rolling=True)


def restore_after_a_rename(shop):
    shop.deploy(partial(shop.key_order, name="charge"))
    shop.start()
    restore = save(shop)
    shop.charge(0)
    shop.stop()
    shop.deploy(partial(shop.key_order, name="bill"))
    return _NEW_KEYS in shop.run(f"{restore} --accept repeated_calls --accept stale_state")


def play(name: str) -> tuple:
    """Run the scenario with this name, and return its result and any unexpected exits."""
    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(0, directory)
        result = simulation.run(lambda: globals()[name](Shop(simulation, patch)))
        return result, *simulation.problems
