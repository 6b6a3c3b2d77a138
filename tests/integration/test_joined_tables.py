"""Joins of tables on a real Kafka, with partitions on two workers, one of which is killed."""

from __future__ import annotations

import json
import random
import time
from itertools import pairwise

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from harness.releases.checkouts import python_path, unpack_release
from harness.waiting import until
from harness.workers.app_workers import Program

pytestmark = pytest.mark.kafka

SOURCE = """
    import os, sys
    if os.environ.pop("NEW_INTERPRETER", ""):  # A forked worker has already imported onceflow.
        os.execv(sys.executable, [sys.executable, *sys.argv])
    import onceflow
    from onceflow.engine.joins import foreign_key_join

    foreign_key_join.RESPONSE_BYTES_MAX = 2_000

    app = onceflow.App(os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=3)

    def topic(name):
        return app.topic(f"{app.conf.id}-{name}", key_type=str, value_serializer="json")

    orders = app.Table("orders").follow(topic("orders"))
    customers = app.Table("customers", partitions=2).follow(topic("customers"))
    enriched = topic("enriched")

    @app.agent(orders.join(customers, by="customer", how="left"))
    async def enrich(stream):
        async for order_id, pair in stream.items():
            await enriched.send(key=order_id, value=pair)
"""
ORDERS, CUSTOMERS = [f"o{n}" for n in range(60)], ["c1", "c2", "c3", "c4"]


def create_topics(kafka, app_id):
    counts = {f"{app_id}-orders": 3, f"{app_id}-customers": 2, f"{app_id}-enriched": 3}
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    topics = [NewTopic(name, count, 1) for name, count in counts.items()]
    for made in admin.create_topics(topics).values():
        made.result()


def test_the_last_results_are_the_join_of_the_last_rows_although_a_worker_dies(
    kafka, unique, tmp_path
):
    app_id, drawn = unique("tables"), random.Random(7)
    create_topics(kafka, app_id)
    program = Program(tmp_path, SOURCE, bootstrap=kafka.bootstrap, app_id=app_id, static=True)
    last = {}

    def change(purpose, keys, made):
        """Change rows; a few of them are deleted."""
        rows = []
        for key in keys:
            value = last[key] = None if drawn.random() < 0.1 else made()
            rows.append((key.encode(), value and json.dumps(value).encode(), None, None))
        program.send(f"{app_id}-{purpose}", rows)

    def change_some():
        change("customers", drawn.choices(CUSTOMERS, k=6), lambda: {"n": drawn.random()})
        change(
            "orders",
            drawn.choices(ORDERS, k=100),
            lambda: {
                "n": drawn.random(),
                "customer": drawn.choice([*CUSTOMERS[:2] * 4, *"xy", None]),
            },
        )
        change("customers", drawn.choices(CUSTOMERS, k=6), lambda: {"n": drawn.random()})

    def results():
        found = {}
        for _, key, value in program.read(f"{app_id}-enriched", 3):
            found.setdefault(key.decode(), [None]).append(value and json.loads(value))
        return found

    def are_joined():
        wanted = {
            key: [last[key], last.get(last[key]["customer"])] for key in ORDERS if last.get(key)
        }
        return {key: each[-1] for key, each in results().items() if each[-1]} == wanted

    try:
        change_some()
        first = program.start("one")
        program.start("two")
        until(are_joined, program.tails)
        change_some()
        program.wait_values(f"{app_id}-enriched", len(program.read(f"{app_id}-enriched", 3)) + 1, 3)
        first.kill()
        change_some()
        program.start("one")
        until(are_joined, program.tails)
        for each in results().values():
            assert all(one or other for one, other in pairwise(each)), "taken back twice"
    finally:
        program.stop_all()


@pytest.mark.long
def test_a_release_without_entry_times_shares_the_join(kafka, unique, tmp_path):
    app_id, release = unique("tables"), tmp_path / "release"
    unpack_release("0.5.0", release)
    create_topics(kafka, app_id)
    source = SOURCE.replace("value=pair", "value=[pair, stream.current_event.timestamp]")
    source += '    print("IMPORTED", onceflow.__file__, flush=True)\n'
    program = Program(tmp_path, source, bootstrap=kafka.bootstrap, app_id=app_id)
    earlier = {"PYTHONPATH": python_path(release), "NEW_INTERPRETER": "1"}
    start_s = int(time.time()) - 1000

    def change(turn):
        """Change a customer, and then move all orders to it. Return the times of the results."""
        customer, at_s = CUSTOMERS[turn % 2], start_s + 100 * turn
        order = {"customer": customer}
        program.send(f"{app_id}-customers", [(customer, b"%d" % turn, None, at_s * 1000)])
        rows = [(key, json.dumps(order), None, (at_s + n) * 1000) for n, key in enumerate(ORDERS)]
        program.send(f"{app_id}-orders", rows)

        def read():
            last = {k.decode(): json.loads(v) for _, k, v in program.read(f"{app_id}-enriched", 3)}
            return [last.get(key, [None, None]) for key in ORDERS]

        until(lambda: all(pair == [order, turn] for pair, _ in read()), program.tails)
        return [each - at_s for _, each in read()]

    try:
        old = program.start("old", **earlier)
        change(1)
        assert f"IMPORTED {release}" in old.log()
        new = program.start("new")
        until(lambda: "task_restored" in new.log(), program.tails)
        change(2)
        new.stop()
        change(3)
        old.stop()
        program.start("new")
        assert change(4) == [*range(len(ORDERS))]
    finally:
        program.stop_all()
