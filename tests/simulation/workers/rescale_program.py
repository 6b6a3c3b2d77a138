"""Builds the program of a design for `rescales`.

Each agent keeps the number of each key's last record in a table. All results go to the topic
``out``, as lists that begin with the name of their agent or table.
"""

from __future__ import annotations

import asyncio
import json
import operator
from collections import defaultdict
from math import inf

import faust

import onceflow
from onceflow.simulation.sinks import SimulatedDatabase
from simulation.workers.rescale_design import (
    FIRST,
    GAP_MS,
    GRACE_MS,
    GROUPED,
    INPUT,
    JOIN_MS,
    TIMER_MS,
    WINDOW_MS,
    Agent,
    Design,
    Event,
)

_WORK_S = 0.015
"""The time for a record, so that a backlog takes several commits."""


class Service:
    """Sees all attempts of all workers, whether or not they commit."""

    def __init__(self) -> None:
        self.attempts = 0
        self.idempotency_keys = defaultdict[tuple[str, int], set[str]](set)
        self._failed = set[Event]()

    def call(self, agent: Agent, event: Event) -> Event:
        """Return the event that the agent is to process."""
        self.attempts += 1
        if agent.style not in ("take", "batches"):
            key = faust.current_event().idempotency_key()
            self.idempotency_keys[agent.name, event.number].add(key)
        return event

    def fail_if(self, agent: Agent, event: Event, *failures: str) -> None:
        if agent.name == FIRST and event.failure in failures and event not in self._failed:
            if event.failure != "always":
                self._failed.add(event)
            raise OSError(event)


def make_app(design: Design, partitions: int, service: Service, database: SimulatedDatabase):
    app = onceflow.App(design.app_id, topic_partitions=partitions, **design.settings)
    events = json_topic(app, INPUT)
    for agent in design.agents:
        source, options = events, _get_style_options(agent, service)
        tables = {each: _declare_timed(app, f"{agent.name}-{each}") for each in agent.timed}
        tables["last"] = app.Table(f"{agent.name}-last")
        if agent.name == FIRST:
            sinks = [database.sink(each) for each in ("two_phase", "outbox") if design.has(each)]
            options |= {"sink": sinks, "retries_max": 3, "retry_backoff_ms": 5}
            if design.has("prices"):
                tables["prices"] = app.Table("prices").follow(json_topic(app, "prices"))
                options |= {"after": [tables["prices"]], "wait": inf}
        elif agent.name == GROUPED:
            source = app.group_by(events, lambda e: Event(*e).get_key(GROUPED), name="group")
            options |= {"order": "time"} if design.has("sorted") else {}
        body = _make_body(agent, service, json_topic(app, "out"), **tables)
        app.agent(source, name=agent.name, **options)(_make_loop(agent.style, body))
    if design.has("join"):
        _declare_join(app, events, json_topic(app, "out"))
    return app


def json_topic(app: onceflow.App, name: str):
    return app.topic(name, key_type=str, value_serializer="json")


def _get_style_options(agent: Agent, service: Service) -> dict:
    async def call(fields: list) -> int:
        service.call(agent._replace(name=f"{agent.name} ahead"), Event(*fields))
        await asyncio.sleep(fields[0] % 4 * 0.05)
        return fields[0]

    options = {"ahead": {"ahead": call}, "key order": {"concurrency": 3, "in_order": "key"}}
    return options.get(agent.style, {})


def _declare_timed(app: onceflow.App, name: str):
    out, grace = json_topic(app, "out"), GRACE_MS / 1000

    async def fire(key: str, number: int) -> None:
        await out.send(value=[name, key, number])

    async def close(key: tuple, numbers: list[int]) -> None:
        await out.send(value=[name, key[0], *sorted(numbers)])

    if name.endswith("timers"):
        return app.Timers(name, on_due=fire, grace=grace)
    table = app.Table(name, default=list, on_window_close=close, late=json_topic(app, "late"))
    if name.endswith("windows"):
        return table.tumbling(WINDOW_MS / 1000, grace=grace)
    return table.session(gap=GAP_MS / 1000, grace=grace, merge=operator.add)


def _declare_join(app: onceflow.App, events, out) -> None:
    receipts, within = json_topic(app, "receipts"), (0, JOIN_MS / 1000)

    @app.agent(app.join(events, receipts, within=within, grace=1, name="paid"), name="pairs")
    async def report(stream):
        async for left, right in stream:
            if (event := Event(*left)).is_regular:
                await out.send(value=["pairs", event.key, event.number, Event(*right).number])


def _make_loop(style: str, body):  # noqa: C901 - one loop for each style
    async def plain(stream):
        async for fields in stream:
            yield await body(Event(*fields))

    async def ahead(stream):
        async for fields, number in stream:
            yield await body(Event(*fields)._replace(number=number))

    async def take(stream):
        async for values in stream.take(3, within=0.1):
            for fields in values:
                yield await body(Event(*fields))

    async def batches(stream):
        async for batch in stream.batches():
            for value in batch.values:
                yield await body(Event(*json.loads(value)))

    return {"ahead": ahead, "take": take, "batches": batches}.get(style, plain)


def _make_body(agent, service, out, *, last, prices=None, windows=None, sessions=None, timers=None):
    async def process(received: Event) -> dict:
        event = service.call(agent, received)
        key, number, previous, price = event.get_key(agent.name), event.number, None, None
        service.fail_if(agent, event, "once", "always")
        await asyncio.sleep(number % 4 * 0.1 if agent.style == "key order" else _WORK_S)
        if key is not None:
            previous, last[key] = last.get(key), number
        if prices is not None and event.is_regular:
            price = prices.get(received.key, [None])[0]
        update_timed(key, event)
        await out.send(value=[agent.name, number, previous, price])
        service.fail_if(agent, event, "once after effects")
        return {"number": number}

    def update_timed(key: str, event: Event) -> None:
        if windows is not None and event.kind in ("regular", f"{agent.name}-windows"):
            windows[key] += [event.number]
        if sessions is not None and event.kind in ("regular", f"{agent.name}-sessions"):
            sessions[key] += [event.number]
        if timers is not None and event.is_regular:
            timers.set(key, (event.at_ms + TIMER_MS) / 1000, event.number)
            if event.number % 4 == 0:
                timers.cancel(key)

    return process
