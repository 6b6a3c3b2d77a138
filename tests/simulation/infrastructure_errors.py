"""Failures that no record has caused, for `test_infrastructure_errors`."""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
from contextlib import contextmanager, nullcontext, suppress
from functools import partial

import pytest

import onceflow
from onceflow.environment import env
from onceflow.errors import DataAtRisk, Unreachable, invariant
from onceflow.ids import TaskId
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.store_damage import StoreDamage


@contextmanager
def _wrap():
    try:
        yield
    except Exception as error:
        raise ValueError("cannot process") from error


HANDLERS = {"raised": nullcontext, "caught": lambda: suppress(Exception), "wrapped": _wrap}


def _raise(error, *_, **__):
    raise error


class _FamilyWithoutMemory:
    """A column family whose lookups raise `MemoryError`."""

    def __init__(self, family):
        self._family, self.get = family, partial(_raise, MemoryError)

    def __getattr__(self, name):
        return getattr(self._family, name)


class Shop:
    """One worker whose agent sends a result for each payment, and never retries."""

    def __init__(self, simulation, handler):
        self.simulation, self.handler = simulation, handler
        simulation.is_expected_exit = lambda _: True
        simulation.kafka.create_topic("payments", 1)

    def start(self, declare):
        """Start the worker. ``declare`` returns the function for a key, and the agent's options."""
        handler = self.handler

        def make_app():
            app = onceflow.App("shop", topic_partitions=1, retries_max=0, worker_id="w")
            results = app.topic("results", value_serializer="json")
            process, options = declare(app)

            @app.agent(app.topic("payments", value_serializer="json"), **options)
            async def pay(stream):
                async for key in stream:
                    result = "failed"
                    with handler():
                        result = await process(key)
                    await results.send(value=result)

            return app

        self.worker = self.simulation.add_worker(make_app)
        self.worker.start()

    def pay(self, *keys, wait_s=5):
        for key in keys:
            self.simulation.kafka.append("payments", key.encode(), json.dumps(key).encode())
        self.simulation.sleep(wait_s)

    def restart_with_damage(self, declare, **damage):
        """Leave the keys a and b in the store, but not in the cache, and pay for them again."""
        self.start(declare)
        self.pay("a", "b")
        self.worker.stop()
        self.simulation.sleep(5)
        StoreDamage(self.simulation, self.worker, **damage).arm()
        self.pay("a", "b", wait_s=15)


def _counts(app, kind="Table"):
    counts = getattr(app, kind)("counts", default=int)

    async def count(key):
        counts[key] += 1
        return counts[key]

    return count, {}


def damaged_get(shop):
    shop.restart_with_damage(_counts)


def bad_sector(shop):
    shop.restart_with_damage(_counts, status="IO error: While pread offset 0: Input/output error")


def too_many_open_files(shop):
    shop.restart_with_damage(_counts, status="IO error: While open a file: Too many open files")


def damaged_scan(shop):
    def declare(app):
        seen = app.Table("seen")

        async def add(key):
            number = len([*seen.items()])
            seen[f"{key}{number}"] = 1
            return number

        return add, {}

    shop.restart_with_damage(declare)


def damaged_lookup(shop):
    def declare(app):
        count, _ = _counts(app)

        async def look_up(key):
            await app.tables["counts"].lookup(key)

        return (lambda pair: count(pair[0])), {"ahead": look_up}

    shop.restart_with_damage(declare)


def damaged_replica(shop):
    def declare(app):
        count, _ = _counts(app)
        rates = app.GlobalTable("rates", partitions=2)

        async def convert(key):
            return rates.get(key, 1) * await count(key)

        return convert, {}

    shop.restart_with_damage(declare)


def broken_disk(shop):
    shop.start(_counts)
    shop.pay("a")
    for key in "bcde":
        StoreDamage(shop.simulation, shop.worker).arm()
        shop.pay(key)


def readiness(shop):
    def check(point):
        if point == "during_restore" and shop.worker.runtime.context.health.check_readiness().ok:
            shop.simulation.report_problem("ready", "during the rebuild")

    shop.simulation.environment.on_reach.append(check)
    shop.restart_with_damage(_counts)
    assert shop.simulation.scheduler.paths["point.during_restore"]
    assert shop.worker.runtime.context.health.check_readiness().ok


def _fail_once(shop, fail):
    failures = [fail]

    async def process(key):
        if failures:
            failures.pop()()
        return key

    shop.start(lambda _: (process, {}))
    shop.pay("a", wait_s=15)


def violation(shop):
    _fail_once(shop, lambda: invariant(False, "INV-STATE-3: violated"))


def outage(shop):
    def fail():
        raise Unreachable("the database is down")

    _fail_once(shop, fail)


def store_without_memory(shop):
    shop.start(_counts)
    shop.pay("a")
    families = shop.worker.runtime.tasks.get_store(TaskId(1, 0))._families
    families["counts"] = _FamilyWithoutMemory(families["counts"])
    shop.pay("b", wait_s=15)


def _send_copies(shop, errors, **options):
    def declare(app):
        copies = app.topic("copies")

        async def copy(key):
            client = shop.worker.runtime.sender.transaction._client
            with pytest.MonkeyPatch.context() as patch:
                if errors:
                    patch.setattr(client, "produce", partial(_raise, errors.pop()))
                await copies.send(value=key, **options)
            return key

        return copy, {}

    shop.start(declare)
    shop.pay("a", wait_s=20)


def client_bug(shop):
    _send_copies(shop, [SystemError("error return without exception set")], partition=0)


def invalid_argument(shop):
    _send_copies(shop, [], partition="first")


def _exit_repeatedly(shop, end, after_exit):
    """End six processes while they work on the first record."""
    working = []

    async def process(key):
        working.append(key)
        await asyncio.sleep(1)
        if key == "poison":
            env.signal_self(signal.SIGKILL)
        return key

    shop.start(lambda _: (process, {}))
    shop.worker.on_exit.append(lambda _: after_exit())
    shop.pay("a", "b", wait_s=0)
    for _ in range(6):
        working.clear()
        shop.simulation.wait_until(lambda: working, 60)
        end(shop.worker.runtime)
        shop.simulation.wait_until(lambda: shop.worker.process is None, 60)
    shop.simulation.sleep(30)


def _fail(runtime):
    runtime.gate.loop.post(lambda: runtime.context.fail(DataAtRisk("a sink has lost rows")))


def exits_with_new_disks(shop):
    _exit_repeatedly(shop, _fail, lambda: shutil.rmtree(shop.worker.directory, ignore_errors=True))


def _isolated(shop, end):
    def isolate_and_end(runtime):
        shop.simulation.kafka.network.isolate(shop.worker.process)
        end(runtime)

    _exit_repeatedly(shop, isolate_and_end, lambda: None)


def exits_without_kafka(shop):
    _isolated(shop, _fail)


def stops_without_kafka(shop):
    _isolated(shop, lambda _: shop.worker.stop())


def poison_pill_after_exits(shop):
    _exit_repeatedly(shop, _fail, lambda: None)
    shop.pay("poison", "c", wait_s=40)


def play(request: str) -> str:
    """Run "SCENARIO HANDLER", and describe the results, dead letters, rebuilds and exits."""
    name, handler = request.split()
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        shop = Shop(simulation, HANDLERS[handler])
        simulation.run(lambda: globals()[name](shop))
    results, dead = (
        [str(json.loads(each.value)) for each in simulation.kafka.records(topic)]
        for topic in ("results", "shop-dead-letter")
    )
    paths = simulation.scheduler.paths
    exits = {type(each.error).__name__ for each in shop.worker.exits if each.error}
    words = [
        *results,
        *(f"dead:{each}" for each in dead),
        *["rebuilt"] * paths["log.store_rebuilt"],
    ]
    words += ["blamed"] * paths["log.record_failed"]
    return " ".join([*words, *sorted(exits), *map(str, simulation.problems)])
