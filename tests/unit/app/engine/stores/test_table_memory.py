"""Tables stay within ``state_memory_bytes``, and a worker says when that is too little."""

from __future__ import annotations

import operator
from collections import Counter

import pytest

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.state.task_store import TaskStore
from onceflow.testing import TopologyDriver

MIB = 2**20


def make_app():
    app = onceflow.App("memory", topic_partitions=4, state_memory_bytes="16MiB")
    return app, app.topic("events", key_type=str, value_serializer="json")


@pytest.mark.parametrize("layout", ["plain", "tumbling", "sliding", "session"])
async def test_rows_in_memory_take_half_of_the_budget_at_most(tmp_path, layout):
    app, events = make_app()
    table, small = app.Table("texts", default=str), app.Table("small", default=int)
    texts = {
        "plain": lambda: table,
        "tumbling": lambda: table.tumbling(3_600),
        "sliding": lambda: table.sliding(3_600, merge=operator.add),
        "session": lambda: table.session(3_600, merge=operator.add),
    }[layout]()
    lengths = Counter()

    @app.agent(events)
    async def append(stream):
        async for key, length in stream.items():
            texts[key] += "x" * length
            small[key] += 1
            lengths[key] = len(texts[key] if layout == "plain" else texts[key].value())

    async with TopologyDriver(app, tmp_path) as driver:
        for turn in range(6):
            for number in range(100):
                await driver.feed(events, 50_000, key=f"{turn % 3}-{number}", timestamp=10 + turn)
            await driver.settle()
            cells = [cell for part in table.parts.values() for cell in part.by_store_key.values()]
            assert sum(len(cell.row or b"") for cell in cells) <= 8 * MIB
        assert sum(len(part.by_store_key) for part in small.parts.values()) == 300
    assert Counter(lengths.values()) == {100_000: 300}


async def test_buffered_records_of_all_partitions_of_a_join_count_together(tmp_path):
    app, events = make_app()
    answers = app.topic("answers", key_type=str, value_serializer="json")
    paired = Counter()

    @app.agent(app.join(events, answers, within=(0, 900)))
    async def pair(stream):
        async for event in stream.events():
            paired[int(event.key)] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(400):  # 5 MB per partition
            await driver.feed(events, "x" * 50_000, key=str(number), timestamp=10)
        await driver.settle()
        parts = app.tables["events-answers"].parts.values()
        rows = [
            row for at in parts for shelf in at.segments.values() for row in shelf.rows.values()
        ]
        assert 0 < sum(row.size_bytes for row in rows) <= 8 * MIB
        for number in range(400):
            await driver.feed(answers, 1, key=str(number), timestamp=11)
        await driver.settle()
    assert paired == Counter(range(400))


async def test_a_worker_warns_when_indexes_outgrow_the_cache(tmp_path, caplog, monkeypatch):
    app, events = make_app()
    counts, sizes = app.Table("counts", default=int), TaskStore.read_table_sizes

    @app.agent(events)
    async def count(stream):
        async for key, value in stream.items():
            counts[key] += value

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many(events, [(str(number), 1) for number in range(800)])
        await driver.settle()
        tasks = get_runtime(app).tasks
        measured = [
            part.store.read_table_sizes()["counts"].index_bytes for part in counts.parts.values()
        ]
        assert 900 < sum(measured) < 1_100
        warnings = []
        for factor in (1, 7_000, 10_000, 11_000, 25_000):  # as with so many times the rows

            def grown(store, factor=factor):
                return {
                    name: each._replace(index_bytes=each.index_bytes * factor)
                    for name, each in sizes(store).items()
                }

            monkeypatch.setattr(TaskStore, "read_table_sizes", grown)
            tasks.update_metrics()
            warnings.append(caplog.text.count("state_memory_low"))
    assert warnings == [0, 0, 1, 1, 2]
    assert "state_memory_bytes=" in caplog.text
