"""One partition of an agent with no error options, whose service is down from some record on."""

from __future__ import annotations

import asyncio
import json
from functools import partial

import onceflow
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation

RECORDS = 10
WAITING = 5
OUTAGE_S = 400
"""Longer than any wait for evidence, and than a stall after which a worker exits."""

STYLES = {
    "plain": {},
    "plain after a write": {},
    "lists": {},
    "concurrent": {"concurrency": 4},
    "key order": {"concurrency": 4, "in_order": "key"},
    "ahead": {},
    "ahead in batches": {"batch": 4},
    "ahead with lists": {},
    "ahead of a call": {},
    "function sink": {},
    "function sink of timers": {},
    "callback": {},
}


def create_app(style, call):  # noqa: C901 - all styles
    app = onceflow.App("calls", topic_partitions=1)
    source, out = app.topic("in", value_type=int), app.topic("out", value_type=int)
    declare = partial(app.agent, source, **STYLES[style])

    async def push(value):
        await out.send(value=await call(value))

    async def request(stream):
        async for value in stream:
            await push(value)

    async def send_and_request(stream):
        async for value in stream:
            await out.send(value=value)
            await call(value)

    async def request_lists(stream):
        async for values in stream.take(4, within=0.1):
            for value in values:
                await push(value)

    async def receive(stream):
        async for value, _ in stream:
            await out.send(value=value)

    async def receive_and_request(stream):
        async for value, _ in stream:
            await push(value)

    async def receive_lists(stream):
        async for pairs in stream.take(4, within=0.1):
            for value, _ in pairs:
                await out.send(value=value)

    async def pass_on(stream):
        async for value in stream:
            yield value

    async def set_timers(stream):
        async for event in stream.events():
            timers.set(event.key, at=event.timestamp + 5 + event.value, value=event.value)

    if style == "ahead of a call":
        declare(ahead=partial(asyncio.sleep, 0.01))(receive_and_request)
    elif style.startswith("ahead"):
        declare(ahead=call)(receive_lists if style == "ahead with lists" else receive)
    elif style == "function sink":
        declare(sink=[push])(pass_on)
    elif style == "function sink of timers":
        timers = app.Timers("due", on_due=lambda _, value: [value], clock="wall", sink=[push])
        declare()(set_timers)
    elif style == "callback":
        timers = app.Timers("due", on_due=lambda _, value: push(value), clock="wall")
        declare()(set_timers)
    else:
        agents = {"plain after a write": send_and_request, "lists": request_lists}
        declare()(agents.get(style, request))
    return app


def play(style):
    """Return the results at the end of the outage and after it, and the other outcomes."""
    refused, is_down = [], True

    async def call(argument):
        await asyncio.sleep(0.02)
        if is_down and max(argument if isinstance(argument, list) else [argument]) >= WAITING:
            refused.append(argument)
            raise ConnectionRefusedError
        return argument

    def note(transaction):
        for each in transaction.records:
            if each.topic in committed:
                committed[each.topic].append(json.loads(each.value))

    def run():
        nonlocal is_down
        simulation.kafka.on_commit.append(note)
        simulation.kafka.create_topic("in", 1)
        for n in range(RECORDS):
            simulation.kafka.append("in", b"%d" % n, b"%d" % n, partition=0)
        simulation.add_worker(partial(create_app, style, call)).start()
        simulation.wait_until(lambda: refused, 60)
        simulation.sleep(OUTAGE_S)
        during, is_down = sorted(committed["out"]), False
        simulation.sleep(15)
        return {
            "during": during,
            "after": sorted(committed["out"]),
            "dead_letters": committed["calls-dead-letter"],
            "problems": [str(each) for each in simulation.problems],
            "refused": len(refused),
        }

    committed = {"out": [], "calls-dead-letter": []}
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        return simulation.run(run)
