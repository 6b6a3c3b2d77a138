"""A merge with more topics, and more agents per topic, than generated plans have."""

from __future__ import annotations

import asyncio
import json
from functools import partial
from random import Random
from typing import Any

import onceflow
from onceflow.simulation.simulation import Simulation
from simulation.workers.model import APP_ID

TOPICS = [f"t{n}" for n in range(6)]
KEYS = "a", "d"
"""A key of each of two partitions."""
PATIENCE_S = 90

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


MERGE_SCENARIOS = {each.__name__: each for each in (many_topics_and_selections,)}
