"""A commit costs what changed: it does not search, read or write the other partitions."""

from __future__ import annotations

import json
import operator
from collections import Counter

import onceflow
from onceflow.engine.event_time.due_entry_scan import DueEntryCollector
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.kafka.partitioner import partition_for
from onceflow.state.task_store import TaskStore
from onceflow.testing import TopologyDriver

COUNTED = {
    TaskStore: "get get_many scan scan_keys first_key last_key apply save_checkpoints",
    TablePartition: "seal",
    DueEntryCollector: "__init__",
}


def make_app(partitions):
    app = onceflow.App("shop", topic_partitions=partitions)
    orders, payments, results = (
        app.topic(name, key_type=str, value_type=int) for name in ("orders", "payments", "results")
    )

    async def report(key, cents):
        await results.send(key=key[0], value=cents)

    totals = app.Table("totals", default=int)
    recent = app.Table("recent", default=int, ttl=600)
    sales = app.Table("sales", default=int).tumbling(600, grace=10)
    visits = app.Table("visits", default=int, on_window_close=report)
    visits = visits.session(gap=5, grace=0, merge=operator.add)

    @app.agent(orders)
    async def add(stream):
        async for key, cents in stream.items():
            for table in (totals, recent, sales, visits):
                table[key] += cents

    @app.agent(app.join(orders, payments, within=(0, 5), grace=120))
    async def match(stream):
        async for _ in stream:
            pass

    return app


def count_calls(monkeypatch):
    counts = Counter()

    def wrap(name, function):
        def counted(*arguments, **options):
            counts[name] += 1
            return function(*arguments, **options)

        return counted

    for cls, names in COUNTED.items():
        for name in names.split():
            monkeypatch.setattr(cls, name, wrap(name, getattr(cls, name)))
    return counts


async def count_work_of_one_partition(partitions, directory, counts):
    keys = {partition_for(b"k%d" % n, partitions): f"k{n}" for n in range(100)}
    async with TopologyDriver(make_app(partitions), directory) as driver:
        for number in range(partitions):
            for topic in ("orders", "payments"):
                await driver.feed(topic, 1, key=keys[number], timestamp=1000)
        for at_s in range(1001, 1005):
            await driver.settle()
            if at_s == 1002:
                counts.clear()
            await driver.feed("orders", 1, key=keys[0], timestamp=at_s)
        await driver.settle()
        work = {**counts}
        await driver.advance(60)
        visits = sorted(json.loads(each.value) for each in driver.outputs("results"))
        assert visits == [1] * (partitions - 1) + [5]
        return work


async def test_the_work_on_state_does_not_grow_with_untouched_partitions(tmp_path, monkeypatch):
    counts = count_calls(monkeypatch)
    few = await count_work_of_one_partition(2, tmp_path / "few", counts)
    many = await count_work_of_one_partition(8, tmp_path / "many", counts)
    assert few["apply"] == 3
    assert "__init__" not in few, "a task is searched although nothing is due in it"
    assert many == few
