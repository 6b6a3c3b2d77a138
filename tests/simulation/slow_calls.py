"""Calls to a slow or unavailable service, in virtual time."""

from __future__ import annotations

import asyncio
import json
import time

import onceflow
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation

RECORDS = 40
OUTAGE_S = 30
RETRY_AFTER_S = 20


class Service:
    """Notes the time and the value of each request. Each method is one way to behave."""

    def __init__(self, simulation):
        self._scheduler = simulation.scheduler
        self.requests = []

    def note(self, value):
        """Return the seconds since the first request."""
        self.requests.append((self._scheduler.now, value))
        return self._scheduler.now - self.requests[0][0]

    async def slow_at_first(self, value):
        self.note(value)
        await asyncio.sleep(8 if value < 2 else 0.01)

    async def slow(self, value):
        self.note(value)
        await asyncio.sleep(3)

    async def down(self, value):
        if self.note(value) < OUTAGE_S:
            raise ConnectionError("refused")

    async def limited(self, value):
        self.note(value)
        if len(self.requests) == 1:
            error = OSError("too many requests")
            error.headers = {"Retry-After": str(RETRY_AFTER_S)}
            raise error

    async def rejecting_even(self, value):
        if self.note(value) < OUTAGE_S and value % 2 == 0:
            raise OSError("bad request")

    async def blocking(self, value):
        self.note(value)
        await asyncio.to_thread(time.sleep, 40)


def create_app(call, style, options, settings):
    app = onceflow.App("calls", topic_partitions=2, **settings)
    source, out = app.topic("in", value_type=int), app.topic("out", value_type=int)

    async def ahead(stream):
        async for value, _ in stream:
            await out.send(value=value)

    async def take(stream):
        async for pairs in stream.take(100, within=20):
            for value, _ in pairs:
                await out.send(value=value)

    async def plain(stream):
        async for value in stream:
            await out.send(value=value)
            await call(value)

    body = {"ahead": ahead, "take": take, "plain": plain}[style]
    app.agent(source, ahead=None if body is plain else call, **options)(body)
    return app


TRANSIENT = {"transient": onceflow.is_transient_error, "on_error": "skip"}
SCENARIOS = {
    "stop": ("slow_at_first", "ahead", {}),
    "stop with take": ("slow_at_first", "take", {}),
    "stop in key order": ("slow_at_first", "ahead", {"in_order": "key"}),
    "stop with a backlog": ("slow", "ahead", {"at_once": 4}),
    "stop too soon": ("slow_at_first", "ahead", {}),
    "join": ("slow_at_first", "ahead", {}),
    "outage": ("down", "ahead", {"at_once": 2, **TRANSIENT}),
    "plain outage": ("down", "plain", TRANSIENT),
    "retry after": ("limited", "ahead", {"rate_limit": 2}),
    "plain retry after": ("limited", "plain", {}),
    "bad records": ("rejecting_even", "ahead", {"at_once": 1, "on_error": "wait"}),
    "threads": ("blocking", "ahead", {}),
}
SETTINGS = {"stop too soon": {"drain_timeout_s": 1}}


def play(scenario):
    behaviour, style, options = SCENARIOS[scenario]
    settings = SETTINGS.get(scenario, {})
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        kafka, service, results = simulation.kafka, Service(simulation), []
        kafka.on_commit.append(
            lambda txn: results.extend(json.loads(r.value) for r in txn.records if r.topic == "out")
        )

        def start_worker():
            call = getattr(service, behaviour)
            worker = simulation.add_worker(lambda: create_app(call, style, options, settings))
            worker.start()
            return worker

        def run():
            kafka.create_topic("in", 2)
            for n in range(RECORDS):
                kafka.append("in", b"%d" % (n % 10), b"%d" % n, partition=n % 2)
            worker = start_worker()
            while not service.requests:
                simulation.sleep(0.5)
            simulation.sleep(1)
            if scenario.startswith("stop"):
                worker.stop()
            elif scenario == "join":
                start_worker()
            first_s = service.requests[0][0]
            while len(results) < RECORDS and simulation.scheduler.now < first_s + 100:
                simulation.sleep(1)
            return {
                "results": sorted(results),
                "requests": [(at_s - first_s, value) for at_s, value in service.requests],
            }

        return simulation.run(run)
