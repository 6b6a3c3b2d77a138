"""Calls in key order see their key's earlier records, whatever happens to uncommitted epochs."""

import asyncio
import json
from random import Random

import faust
import pytest

import onceflow
from harness.sampling import seeds
from onceflow.kafka.partitioner import partition_for
from onceflow.simulation.runner import run_in_subprocesses, temporary_run_directory
from onceflow.simulation.simulation import Simulation

RECORDS, KEYS = 300, 5


def create_app(random, batch):
    """Each answer is random, so a repeated call changes what later lookups must return."""
    app = onceflow.App("chat", topic_partitions=2, on_error="wait", commit_interval_ms=500)
    last, out = app.Table("last"), app.topic("out")

    async def answer(n):
        found = await last.lookup(str(n % KEYS))
        await asyncio.sleep(random.choice([0, 0.01, 0.1, 0.5]))
        if random.random() < 0.02:
            raise OSError("refused")
        return [found.value, random.random()]

    async def answer_all(values):
        return [await answer(each) for each in values]

    source = app.topic("in", key_type=str, value_type=int)

    @app.agent(source, ahead=answer_all if batch else answer, batch=batch, in_order="key")
    async def extend(stream):
        async for n, (prompt, answered) in stream:
            key = faust.current_event().key
            await out.send(value=[n, prompt, last.get(key)])
            last[key] = answered
            if random.random() < 0.03:
                await asyncio.sleep(20 if random.random() < 0.1 else 0)
                raise OSError("after a write")
            if random.random() < 0.02:
                last[key] = random.random()

    return app


def play(seed):
    with temporary_run_directory() as directory:
        simulation, random, results = Simulation(seed, directory), Random(seed), []
        simulation.kafka.on_commit.append(
            lambda txn: results.extend(json.loads(r.value) for r in txn.records if r.topic == "out")
        )

        def start_worker():
            worker = simulation.add_worker(lambda: create_app(random, 3 if seed % 2 else None))
            worker.start()
            return worker

        def run():
            simulation.kafka.create_topic("in", 2)
            for n in range(RECORDS):
                key = b"%d" % (n % KEYS)
                simulation.kafka.append("in", key, b"%d" % n, partition=partition_for(key, 2))
            worker, until_s = start_worker(), simulation.scheduler.now + 600
            while len(results) < RECORDS and simulation.scheduler.now < until_s:
                simulation.sleep(2)
                if results and random.random() < 0.15:
                    previous, worker = worker, start_worker()
                    simulation.sleep(random.uniform(0, 5))
                    previous.stop()
            return results

        return simulation.run(run)


@pytest.mark.parametrize("first_seed", seeds(20, regular=1))
def test_every_committed_call_has_seen_its_predecessor(first_seed):
    pair = 2 * first_seed, 2 * first_seed + 1
    for seed, results in run_in_subprocesses("simulation.test_lookups_ahead:play", pair):
        assert sorted(n for n, _, _ in results) == [*range(RECORDS)], seed
        assert [n for n, prompt, entry in results if prompt != entry] == [], seed
