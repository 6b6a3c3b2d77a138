"""Two workers use one table with records of two producers; for `test_table_keys`."""

from __future__ import annotations

import json
from functools import partial
from random import Random

import onceflow
from onceflow.kafka.partitioner import PARTITIONERS
from onceflow.simulation.faults import FaultKind, draw_faults, inject_faults
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation

TOPICS = ("orders", "returns")
USERS = [f"user{n}" for n in range(10)]
ROUNDS = 4
FAULTS = (FaultKind.KILL, FaultKind.STOP, FaultKind.PAUSE)


def _make_app():
    options = {"session_timeout_ms": 6000, "on_error": "dead_letter", "retries_max": 0}
    app = onceflow.App("shop", topic_partitions=2, **options)
    counts, out = app.Table("counts", default=int), app.topic("out", value_serializer="json")
    orders, returns = [app.topic(e, key_type=str, value_serializer="json") for e in TOPICS]

    async def count(stream):
        async for value in stream:
            counts[value["user"]] += 1
            await out.send(value=[value["user"], counts[value["user"]]])

    app.agent(orders, name="orders")(count)
    app.agent(returns, name="returns")(count)
    return app


def _send(simulation, topic, user, partitioner="murmur2", *, has_key=True):
    number = PARTITIONERS[partitioner](user.encode(), 2)
    value = json.dumps({"user": user}).encode()
    simulation.kafka.append(topic, user.encode() if has_key else None, value, partition=number)


def _read(simulation):
    return sorted(json.loads(each.value) for each in simulation.kafka.records("out"))


def find_user_in_two_partitions():
    """Return a key that murmur2 puts into one partition, and the other partitioners do not."""
    places = [[each(user.encode(), 2) for each in PARTITIONERS.values()] for user in USERS]
    return next(u for u, (one, *others) in zip(USERS, places, strict=True) if one not in others)


def _disagree(simulation):
    """Each worker gets one record that is right by itself, at the same moment."""
    _send(simulation, "orders", find_user_in_two_partitions())
    _send(simulation, "returns", find_user_in_two_partitions(), "crc32")
    simulation.sleep(20)


def _crash(simulation, seed):
    """Keys are right, except that one record after each round has none."""

    def feed():
        for number in range(ROUNDS):
            for user in USERS:
                _send(simulation, TOPICS[number % 2], user)
                simulation.sleep(0.3)
            _send(simulation, TOPICS[number % 2], USERS[0], has_key=False)

    for topic in TOPICS:
        _send(simulation, topic, "first")
    simulation.wait_until(lambda: len(_read(simulation)) == len(TOPICS), 30)
    simulation.spawn(feed, "producer")
    inject_faults(simulation, draw_faults(Random(seed), 2, 12, FAULTS))
    expected = len(TOPICS) + ROUNDS * len(USERS)
    letters = partial(simulation.kafka.records, "shop-dead-letter")
    simulation.wait_until(
        lambda: (len(_read(simulation)), len(letters())) == (expected, ROUNDS), 90
    )


def _run(simulation, seed, story):
    for topic in (*TOPICS, "out"):
        simulation.kafka.create_topic(topic, 2)
    simulation.is_expected_exit = lambda ended: "partitioners_differ" in str(ended.error)
    workers = [simulation.add_worker(_make_app) for _ in range(2)]
    for worker in workers:
        worker.start()
    simulation.sleep(15)
    if story == "disagree":
        _disagree(simulation)
    else:
        _crash(simulation, seed)
    has_letters = "shop-dead-letter" in simulation.kafka.topics()
    return {
        "results": _read(simulation),
        "dead_letters": len(simulation.kafka.records("shop-dead-letter")) if has_letters else 0,
        "refusals": sum(simulation.is_expected_exit(e) for each in workers for e in each.exits),
    }


def play(case: str) -> dict:
    """Play "<seed> <disagree or crash>"."""
    seed, story = case.split()
    with temporary_run_directory() as directory:
        simulation = Simulation(int(seed), directory)
        found = simulation.run(partial(_run, simulation, int(seed), story))
    return (found or {}) | {"problems": [detail for _, detail in simulation.problems]}
