"""Async I/O on a real Kafka: commits continue during calls, and kills lose nothing."""

from __future__ import annotations

import json
import random

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from harness.waiting import until
from harness.workers.app_workers import Program

pytestmark = [pytest.mark.kafka]

SOURCE = """
    import asyncio
    import os
    import random
    from pathlib import Path

    import onceflow

    app = onceflow.App(os.environ["APP"], broker=os.environ["BROKER"])
    orders = app.topic(f"{app.conf.id}-in", key_type=str, value_serializer="json", partitions=2)
    out = app.topic(f"{app.conf.id}-out", key_type=str, value_serializer="json", partitions=2)
    sums = app.Table("sums", default=int, partitions=2)
    place = Path(os.environ["PLACE"])

    async def rate(order):
        with open(place / "called", "a") as called:
            called.write(f"{order}\\n")
        while order == "slow" and not (place / "free").exists():
            await asyncio.sleep(0.01)
        await asyncio.sleep(random.random() / 50)
        return order

    @app.agent(orders, ahead=rate, at_once=200)
    async def decide(stream):
        async for key, (order, rated) in stream.items():
            assert order == rated
            sums[key] += 1
            await out.send(key=key, value=[order, sums[key]])
"""


@pytest.fixture
def program(tmp_path, kafka, unique):
    made = Program(tmp_path, SOURCE, bootstrap=kafka.bootstrap, app_id=unique("slow"), static=True)
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    admin.create_topics([NewTopic(f"{made.app_id}-in", 2, 1)])[f"{made.app_id}-in"].result(20)
    yield made
    made.stop_all()


def send(program, rows):
    """Give (key, value); a key is the number of its partition."""
    program.send(
        f"{program.app_id}-in",
        [(key.encode(), json.dumps(value).encode(), int(key), None) for key, value in rows],
    )


def outputs(program, wanted):
    """What the agent sent, by key."""
    rows = program.wait_values(f"{program.app_id}-out", wanted, partitions=2)
    found = {"0": [], "1": []}
    for _, key, value in rows:
        found[key.decode()].append(json.loads(value))
    return found


def test_commits_continue_during_an_async_call_and_a_kill_repeats_the_call(program, tmp_path):
    send(program, [("0", "slow"), ("0", "behind"), ("1", "quick")])
    worker = program.start("a", PLACE=str(tmp_path))
    assert outputs(program, 1) == {"0": [], "1": [["quick", 1]]}
    called = tmp_path / "called"
    until(lambda: called.read_text().split().count("slow") == 1)
    worker.kill()
    program.start("a", PLACE=str(tmp_path))
    until(lambda: called.read_text().split().count("slow") == 2)
    (tmp_path / "free").touch()
    assert outputs(program, 3) == {"0": [["slow", 1], ["behind", 2]], "1": [["quick", 1]]}
    assert called.read_text().split().count("quick") == 1


@pytest.mark.long
@pytest.mark.faults
def test_random_kills_keep_order_and_sums(program, tmp_path):
    chance, count = random.Random(0), 1500
    send(program, [(str(n % 2), n) for n in range(count)])
    done = 0
    while done < count:
        worker = program.start("a", PLACE=str(tmp_path))
        done = min(count, done + chance.randrange(50, 400))
        outputs(program, done)
        worker.kill()
    program.start("a", PLACE=str(tmp_path))
    found = outputs(program, count)
    for key, rows in found.items():
        assert rows == [[n, turn + 1] for turn, n in enumerate(range(int(key), count, 2))]
