"""No result of a table-table join is late for a window without a grace period."""

import json
from collections import Counter
from itertools import cycle, product
from random import Random

import pytest

import onceflow
from harness.sampling import seeds
from onceflow.engine.joins import foreign_key_join
from onceflow.kafka.partitioner import partition_for
from onceflow.simulation.runner import run_in_subprocesses, temporary_run_directory
from onceflow.simulation.simulation import Simulation

DESIGNS = [*product(["of", None], ["follow", "group_by", "callback"])]
PARTITIONS, ORDERS, TICKS = 2, 60, 8


def create_app(by, route):
    app = onceflow.App("shop", topic_partitions=PARTITIONS, commit_interval_ms=500)
    lefts, rights, seen, closed = (
        app.topic(name, key_type=str, value_serializer="json")
        for name in ("lefts", "rights", "seen", "closed")
    )
    left, right = app.Table("left"), app.Table("right").follow(rights)

    async def report(key, count):
        await closed.send(value=[int(key[1][0]), count])

    async def regroup(stream):
        async for value in stream.group_by(lambda value: value["key"], name="key"):
            left[value["key"]] = value

    async def collect(stream):
        async for key, value in stream.items():
            seconds[key] = value

    counts = app.Table("counts", default=int, on_window_close=report, late="late")
    counts = counts.tumbling(1, grace=0)
    if route == "callback":
        seconds = app.Table("seconds", on_window_close=lambda k, value: left.update({k[0]: value}))
        seconds = seconds.tumbling(1, grace=30)
        app.agent(lefts)(collect)
    else:
        left.follow(lefts) if route == "follow" else app.agent(lefts)(regroup)

    @app.agent(left.join(right, by=by, how="left"))
    async def count(stream):
        async for event in stream.events():
            if event.key.startswith("order"):
                counts[event.key] += 1
                await seen.send(key=event.key, value=int(event.timestamp))

    return app


def count_missing(kafka):
    missing = Counter(json.loads(each.value) for each in kafka.records("seen"))
    for second, count in (json.loads(each.value) for each in kafka.records("closed")):
        missing[second] -= count
    return {second: count for second, count in missing.items() if count}


def play(seed):
    """Orders arrive, and then their customer keeps changing until a worker is replaced."""
    by, route = DESIGNS[seed % len(DESIGNS)]
    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        patch.setattr(foreign_key_join, "RESPONSE_BYTES_MAX", 1)
        simulation, random = Simulation(seed, directory), Random(seed)
        kafka, start_s = simulation.kafka, int(simulation.scheduler.wall_s) - 10_000

        def append(topic, key, second, of=None):
            value = json.dumps({"key": key, "of": of, "at": second}).encode()
            number, at_ms = partition_for(key.encode(), PARTITIONS), (start_s + second) * 1000
            kafka.append(topic, key.encode(), value, partition=number, timestamp_ms=at_ms)

        def advance(second):
            for topic, key in product(["lefts", "rights"], "abcd"):
                append(topic, key, second)

        def run():
            for topic in ("lefts", "rights", "seen", "closed", "late"):
                kafka.create_topic(topic, PARTITIONS)
            workers = [simulation.add_worker(lambda: create_app(by, route)) for _ in range(3)]
            append("rights", "ann", 0)
            advance(0)
            for worker in workers[:2]:
                worker.start()
            simulation.sleep(10)
            for second in range(1, ORDERS + 1):
                append("lefts", f"order {second}", second, "ann")
                advance(second)
                simulation.sleep(random.uniform(0, 0.3))
            advance(100)
            simulation.wait_until(lambda: len(kafka.records("closed")) >= ORDERS, 20)
            first = sorted(json.loads(each.value)[0] - start_s for each in kafka.records("closed"))
            for second in range(200, 200 + 100 * TICKS, 100):
                append("rights", "ann", second)
                advance(second + 50)
                simulation.sleep(random.uniform(0.05, 0.3))
            workers[random.randrange(2)].stop()
            workers[2].start()
            simulation.sleep(30)
            last = {e.key: json.loads(e.value) - start_s for e in kafka.records("seen")}
            late = len(kafka.records("late"))
            return first, sorted(last.values()), count_missing(kafka), late, simulation.problems

        return simulation.run(run)


@pytest.mark.parametrize("turn", seeds(10, regular=1))
def test_windows_count_every_result_at_its_own_time(turn):
    drawn = range(turn * len(DESIGNS), (turn + 1) * len(DESIGNS))
    results = run_in_subprocesses("simulation.test_windows_behind_table_joins:play", drawn)
    for seed, (first, last, *wrong) in results:
        by, _ = DESIGNS[seed % len(DESIGNS)]
        assert not any(wrong), (seed, wrong)
        assert first == [*range(1, ORDERS + 1)], seed
        assert last == ([100 + 100 * TICKS] * ORDERS if by else first), seed


def create_lookup_app(by):
    app = onceflow.App("shop", topic_partitions=PARTITIONS)
    options = {"key_type": str, "value_serializer": "json"}
    orders = app.Table("orders").follow(app.topic("orders", **options))
    customers = app.Table("customers").follow(app.topic("customers", idle_after=2, **options))

    async def report(_, count):
        await app.send("closed", value=count)

    counts = app.Table("counts", default=int, on_window_close=report).tumbling(5, grace=0)

    @app.agent(orders.join(customers, by=by))
    async def count(stream):
        async for event in stream.events():
            counts[event.key] += 1

    return app


def count_live_orders(by):
    """Return the orders in closed windows, ten seconds after the 40th of a live stream."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        kafka, old_ms = simulation.kafka, int(simulation.scheduler.wall_s - 86_400) * 1000

        def run():
            for topic in ("orders", "customers", "closed"):
                kafka.create_topic(topic, PARTITIONS)
            numbers = {key: partition_for(key, PARTITIONS) for key in (b"a", b"b", b"c", b"d")}
            for key, number in numbers.items():
                kafka.append("customers", key, b"1", partition=number, timestamp_ms=old_ms)
            simulation.add_worker(lambda: create_lookup_app(by)).start()
            for n, (key, number) in zip(range(60), cycle(numbers.items())):
                kafka.append("orders", key, b'{"of": "a", "n": %d}' % n, partition=number)
                simulation.sleep(0.5)
            return sum(json.loads(each.value) for each in kafka.records("closed"))

        return simulation.run(run)


def test_old_reference_data_with_an_idle_timeout_does_not_hold_back_live_windows():
    target = "simulation.test_windows_behind_table_joins:count_live_orders"
    counts = dict(run_in_subprocesses(target, [None, "of"]))
    assert min(counts.values()) >= 40, counts
