"""Merges with more topics, more agents per topic, or more live input than generated plans have."""

from __future__ import annotations

import asyncio
import json
import time
from functools import partial
from itertools import product
from random import Random
from typing import Any

import onceflow
from onceflow.simulation.scheduler import START_WALL_S
from onceflow.simulation.simulation import Simulation
from simulation.workers.model import APP_ID

TOPICS = [f"t{n}" for n in range(6)]
KEYS = "a", "d"
"""A key of each of two partitions."""
PATIENCE_S = 90
_SHAPES = {
    "bursts": (40, ["computing"]),
    "pairs": (3, ["leading", "following"]),
    "lists": (2, ["listing"]),
}
"""For each merge of `older_records_arrive_live`, the length of a burst, and the agents that get it.

Each merge has only one more input, because a quiet third one would delay a record by a poll.
"""

type Agents = dict[str, tuple[list[str], set[int] | None]]
"""The topics of each agent, and the kinds of records that it selects."""


def _make_app(agents: Agents, rng: Random) -> Any:
    app = onceflow.App(APP_ID, topic_partitions=len(KEYS), retry_backoff_ms=10)
    out, counts = app.topic("out", key_type=bytes), app.Table("counts", default=int)
    failed = set()

    async def count(name, stream):
        async for key, number in stream.items():
            if rng.random() < 0.1:
                await asyncio.sleep(rng.choice([0, 0.03]))
            if rng.random() < 0.01 and number not in failed:
                failed.add(number)
                raise ConnectionError
            counts[key] += 1
            await out.send(key=key, value=[number, name, counts[key]])

    for name, (topics, kinds) in agents.items():
        select = kinds and (lambda _, headers, kinds=kinds: int(headers["kind"]) in kinds)
        source = app.topic(*topics, key_type=bytes, value_type=int, select=select)
        app.agent(source, name=name, order="time")(partial(count, name))
    return app


def many_topics_and_selections(simulation: Simulation) -> None:
    """A backlog and then live records reach their agents in time order, despite a takeover."""
    kafka, rng = simulation.kafka, simulation.scheduler.get_random("program")
    for topic in (*TOPICS, "out"):
        kafka.create_topic(topic, len(KEYS))
    agents: Agents = {
        name: (rng.sample(TOPICS, rng.choice([1, 4, 6])), rng.choice([None, {0}, {1}, {1, 2}]))
        for name in "xyz"
    }
    agents["x"] = TOPICS, agents["x"][1]
    workers = [simulation.add_worker(partial(_make_app, agents, rng)) for _ in range(2)]
    expected = {key.encode(): [] for key in KEYS}

    def read_results() -> dict[bytes, list[Any]]:
        records = kafka.records("out")
        return {key: [json.loads(e.value) for e in records if e.key == key] for key in expected}

    for number in range(120):
        key, topic, kind = rng.choice([*expected]), rng.choice(TOPICS), rng.randrange(4)
        kafka.append(topic, key, b"%d" % number, headers=[("kind", b"%d" % kind)])
        for name, (topics, kinds) in agents.items():
            if topic in topics and (kinds is None or kind in kinds):
                expected[key].append([number, name, len(expected[key]) + 1])
        simulation.sleep(rng.choice([0.002, 0.002, 0.05]))
        if number in (59, 79):
            workers[number == 79].start()
        if number == 99:
            workers[0].kill()
        if number in (59, 119) and not simulation.wait_until(
            lambda: read_results() == expected, PATIENCE_S
        ):
            simulation.report_problem("merge: wrong results", f"{read_results()} != {expected}")
            return


def _make_counting_app(rng: Random) -> Any:
    """The agents of a merge number their records with one counter. One awaits meanwhile."""
    app = onceflow.App(APP_ID, topic_partitions=1, commit_interval_ms=50)
    for shape in _SHAPES:
        _declare_counters(app, shape, rng)
    return app


def _declare_counters(app: Any, shape: str, rng: Random) -> None:
    out = app.topic(f"{shape}-out", key_type=str)
    counts = app.Table(f"{shape}-counts", default=int)

    async def count(name, number):
        before = counts["a"]
        if name == "slow":
            await asyncio.sleep(rng.choice([0.005, 0.06]))
        counts["a"] = before + 1
        await out.send(key="a", value=[name, number, before])

    async def read(name, stream):
        async for number in stream:
            time.sleep(0.002)  # noqa: ASYNC251 - computing makes a reader yield between records
            if name == "leading":
                await asyncio.sleep(0.02)
            await count(name, number)

    async def read_lists(name, stream):
        async for numbers in stream.take(5, within=0.2):
            for number in numbers:
                await count(name, number)

    for name in [*_SHAPES[shape][1], "slow"]:
        topic = f"{shape}-older" if name == "slow" else shape
        agent = app.agent(app.topic(topic, key_type=str, value_type=int), name=f"{shape}-{name}")
        agent(partial(read_lists if name == "listing" else read, name))


def older_records_arrive_live(simulation: Simulation) -> None:
    """No update is lost if an older record begins between two newer ones, and its agent awaits."""
    kafka, rng = simulation.kafka, simulation.scheduler.get_random("program")
    for shape, suffix in product(_SHAPES, ["", "-older", "-out"]):
        kafka.create_topic(shape + suffix, 1)
    simulation.add_worker(partial(_make_counting_app, rng)).start()
    expected = {shape: [] for shape in _SHAPES}

    def append(shape: str, names: list[str], suffix: str = "", age_ms: int = 0) -> None:
        number = len(expected[shape])
        now_ms = round((START_WALL_S + simulation.scheduler.now) * 1000)
        kafka.append(shape + suffix, b"a", b"%d" % number, timestamp_ms=now_ms - age_ms)
        expected[shape] += [[name, number] for name in names]

    def is_done() -> bool:
        return all(len(kafka.records(f"{e}-out")) >= len(expected[e]) for e in _SHAPES)

    for shape, (burst, names) in [*_SHAPES.items()] * 4:
        for _ in range(burst):
            append(shape, names)
        for _ in range(3):
            simulation.sleep(rng.uniform(0.005, 0.04))
            append(shape, ["slow"], "-older", age_ms=5000)
        simulation.wait_until(is_done, PATIENCE_S)
    for shape, records in expected.items():
        found = [json.loads(each.value) for each in kafka.records(f"{shape}-out")]
        if sorted(each[:2] for each in found) != sorted(records):
            simulation.report_problem("merge: wrong results", f"{found} != {records}")
        elif lost := [each for place, each in enumerate(found) if each[2] != place]:
            simulation.report_problem("merge: lost update", f"{lost[0]} in {shape} is outdated")


MERGE_SCENARIOS = {
    each.__name__: each for each in (many_topics_and_selections, older_records_arrive_live)
}
