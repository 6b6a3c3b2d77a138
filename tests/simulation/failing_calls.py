"""A service that refuses some or all calls, in virtual time."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from dataclasses import dataclass

import onceflow
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation

PARTITIONS = 4
OUTAGE_S = 30
CALL_S = 0.02


@dataclass(frozen=True)
class Scenario:
    """Record ``n`` has the value ``n``.

    Fields:
        style: "ahead", "key order" or "plain".
        service: "bad records" refuses those for good, "outage" all calls for `OUTAGE_S`, and
            "quota" all but ten calls per second, and "busy host" the bad records for
            ``retry_after_s``.
        until_s: the run ends then, or when every record is done that can be.
    """

    style: str
    service: str
    options: dict
    records: int = 200
    retry_after_s: int = 0
    is_bad: Callable[[int], bool] = lambda _: False
    key_of: Callable[[int], int] = lambda n: n
    until_s: float = 120


class Service:
    def __init__(self, scenario, scheduler):
        self._scenario, self._scheduler = scenario, scheduler
        self.began_s, self.refused = None, []
        self._tokens, self._filled_s = 10.0, 0.0
        self._running = self.running_max = 0

    async def call(self, argument):
        values = argument if isinstance(argument, list) else [argument]
        self.began_s = self.began_s or self._scheduler.now
        now_s = self._scheduler.now - self.began_s
        is_refused = self._refuses(values, now_s)
        self._running += 1
        self.running_max = max(self.running_max, self._running)
        try:
            await asyncio.sleep(CALL_S)
        finally:
            self._running -= 1
        if is_refused:
            self.refused.append((now_s, values[0]))
            error = ConnectionError("refused")
            if self._scenario.retry_after_s:
                error.headers = {"Retry-After": str(self._scenario.retry_after_s)}
            raise error
        return argument

    def _refuses(self, values, now_s):
        if self._scenario.service == "quota":
            tokens = min(10, self._tokens + 10 * (now_s - self._filled_s))
            self._tokens, self._filled_s = tokens - (tokens >= 1), now_s
            return tokens < 1
        if self._scenario.service == "outage":
            return now_s < OUTAGE_S
        if self._scenario.service == "busy host" and now_s >= self._scenario.retry_after_s:
            return False
        return any(map(self._scenario.is_bad, values))


def create_app(scenario, call):
    app = onceflow.App("calls", topic_partitions=PARTITIONS)
    source, out = app.topic("in", value_type=int), app.topic("out", value_type=int)

    async def receive(stream):
        async for value, _ in stream:
            await out.send(value=value)

    async def request(stream):
        async for value in stream:
            await out.send(value=await call(value))

    if scenario.style == "ahead":
        app.agent(source, ahead=call, **scenario.options)(receive)
    else:
        in_order = {"in_order": "key"} if scenario.style == "key order" else {}
        app.agent(source, **in_order, **scenario.options)(request)
    return app


WAIT, TRANSIENT = {"on_error": "wait"}, {"transient": ConnectionError}
RETRIES_ONLY = {"transient": ()}
DEAD_LETTER = {"on_error": "dead_letter"}
SLOTS = {"ahead": "at_once", "key order": "concurrency"}

# Fields: the options, the number of slots, and the Retry-After.
_FAILING = {
    "wait": (WAIT, 4, 0),
    "transient": (TRANSIENT, 4, 0),
    "two slots": (TRANSIENT, 2, 0),
    "long backoff": ({**WAIT, "retry_backoff_ms": 60_000}, 2, 0),
    "retry after": (TRANSIENT, 4, 60),
    "short retry after": (TRANSIENT, 2, 1),
    "retry after, few retries": (RETRIES_ONLY, 4, 60),
    "rate limit": ({**TRANSIENT, "rate_limit": 20, "retry_backoff_ms": 0}, 4, 0),
}
_FAILING_AHEAD = {
    "one slot": (TRANSIENT, 1, 0),
    "one slot, retry after": (WAIT, 1, 60),
    "batch": ({**TRANSIENT, "batch": 8}, 2, 0),
    "batch, retry after": ({**WAIT, "batch": 8}, 1, 60),
}
# Three partitions are blocked, or the first 30 keys and every second one after them.
BAD_RECORDS = {
    f"{style}: {name}": Scenario(
        style, "bad records", {**options, SLOTS[style]: slots}, 100, retry_after_s, is_bad
    )
    for style, is_bad, variants in [
        ("ahead", lambda n: n % PARTITIONS != 3, _FAILING | _FAILING_AHEAD),
        ("key order", lambda n: n < 30 or n % 8 < 4, _FAILING),
    ]
    for name, (options, slots, retry_after_s) in variants.items()
}

_REFUSING = {
    "default": ({}, 0),
    "retry": (RETRIES_ONLY, 0),
    "transient": (TRANSIENT, 0),
    "retry after": (RETRIES_ONLY, 20),
    "retry after, transient": (TRANSIENT, 1),
    "retry after, dead letter": (DEAD_LETTER, 20),
    "retry after, rate limit": ({**DEAD_LETTER, "rate_limit": 20}, 20),
}
OUTAGES = {
    f"outage, {style}: {name}": Scenario(style, "outage", {**options, slots: 4}, 400, after_s)
    for style, slots in SLOTS.items()
    for name, (options, after_s) in _REFUSING.items()
}
QUOTAS = {
    f"quota, {style}: {name}": Scenario(
        style, "quota", {**options, slots: 10}, 300, after_s, key_of=lambda n: n % 40
    )
    for style, slots in SLOTS.items()
    for name, options, after_s in [
        ("retry after", RETRIES_ONLY, 1),
        ("retry after, transient", TRANSIENT, 1),
        ("retry after, dead letter", DEAD_LETTER, 1),
        ("transient", TRANSIENT, 0),
    ]
}
# One customer, who has all records of one partition, is refused for a minute or for good.
BUSY_HOSTS = {
    f"{service}, {style}: one customer": Scenario(
        style,
        service,
        {**DEAD_LETTER, slots: 4},
        150,
        60,
        lambda n: n % PARTITIONS == 0,
        key_of=lambda n: n if n % PARTITIONS else 0,
    )
    for style, slots in SLOTS.items()
    for service in ("busy host", "bad records")
}
SCENARIOS = BAD_RECORDS | OUTAGES | QUOTAS | BUSY_HOSTS


def play(name):
    """Return the times of calls and results, in seconds since the first call."""
    scenario = SCENARIOS[name]
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        service, results, dead = Service(scenario, simulation.scheduler), [], []
        good = {n for n in range(scenario.records) if not scenario.is_bad(n)}
        awaited = {*range(scenario.records)} if name in BUSY_HOSTS else good

        def note(transaction):
            for each in transaction.records:
                if each.topic == "out":
                    results.append((json.loads(each.value), simulation.scheduler.now))
                elif each.topic == "calls-dead-letter":
                    dead.append(json.loads(each.value))

        def is_over():
            is_done = awaited <= {*dead, *[value for value, _ in results]}
            return is_done or simulation.scheduler.now > service.began_s + scenario.until_s

        def run():
            simulation.kafka.on_commit.append(note)
            simulation.kafka.create_topic("in", PARTITIONS)
            for n in range(scenario.records):
                key = b"%d" % scenario.key_of(n)
                simulation.kafka.append("in", key, b"%d" % n, partition=n % PARTITIONS)
            simulation.add_worker(lambda: create_app(scenario, service.call)).start()
            while service.began_s is None or not is_over():
                simulation.sleep(1)
            return {
                "missing": sorted(good - {*dead, *[value for value, _ in results]}),
                "repeated": len(results) - len(dict(results)),
                "last_result_s": max(
                    [0, *(at_s - service.began_s for n, at_s in results if n in good)]
                ),
                "dead_letters": dead,
                "refused": service.refused,
                "running_max": service.running_max,
            }

        return simulation.run(run)


def count_retries_before_a_suspect(seconds):
    """Return the calls for a record that fails after the next one has aborted a transaction."""
    calls = []

    def create():
        app = onceflow.App("calls", topic_partitions=1, commit_interval_ms=5000)

        @app.agent(app.topic("in", value_type=int), concurrency=2, transient=ConnectionError)
        async def request(stream):
            async for value in stream:
                calls.append(value)
                await asyncio.sleep(2 if calls == [0] else CALL_S)
                raise ConnectionError

        return app

    def run():
        simulation.kafka.create_topic("in", 1)
        simulation.add_worker(create).start()
        simulation.kafka.append("in", None, b"0", partition=0)
        simulation.wait_until(lambda: calls, 60)
        simulation.kafka.append("in", None, b"1", partition=0)
        simulation.sleep(seconds)
        return calls.count(0)

    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        return simulation.run(run)
