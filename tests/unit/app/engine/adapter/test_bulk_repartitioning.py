"""``group_by`` forwards records in bulk, also while a commit waits for it."""

import asyncio
from operator import attrgetter, itemgetter

import faust
import msgspec
import pytest

import onceflow
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.engine.adapter.repartition import Repartitioner
from onceflow.engine.adapter.stream import Stream
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver


class Item(faust.Record):
    product: str
    number: int


class Struct(msgspec.Struct):
    product: str
    number: int

    @property
    def shelf(self):
        return faust.current_event().key


def declare():
    app, seen = onceflow.App("shop", topic_partitions=1), []
    items = app.topic("items", key_type=str, value_type=Item)

    @app.agent(items)
    async def collect(stream):
        async for key, item in stream.group_by(Item.product).items():
            seen.append((key, item.number))

    return app, items, seen


async def test_a_reader_that_catches_up_for_a_commit_forwards_in_bulk(tmp_path, monkeypatch):
    (app, items, seen), calls, rekey = declare(), [], Repartitioner.rekey_records
    runtime, forward = get_runtime(app), Stream._repartition_in_bulk

    async def fall_behind_once(*arguments):
        # Either reader of the topic can wake first.
        while not (calls or runtime.gate.closed):  # noqa: ASYNC110 - the gate has no such event
            await asyncio.sleep(0)
        return await forward(*arguments)

    def record_call(self, batch, start, stop):
        rekeyed = rekey(self, batch, start, stop)
        calls.append((runtime.gate.closed, len(rekeyed.keys)))
        return rekeyed

    @app.agent(items)
    async def run_ahead(stream):
        async for _ in stream.batches():
            runtime.inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed(items, Item("p0", 0))
        await driver.settle()
        monkeypatch.setattr(Repartitioner, "rekey_records", record_call)
        monkeypatch.setattr(Stream, "_repartition_in_bulk", fall_behind_once)
        await driver.feed_many(items, [("k", Item(f"p{n % 7}", n)) for n in range(1, 2_001)])
        await driver.settle()
    assert seen == [(f"p{n % 7}", n) for n in range(2_001)]
    is_closed, first_count = calls[0]
    assert is_closed
    assert first_count > 1
    assert sum(count for _, count in calls) == 2_000


@pytest.mark.parametrize(
    ("odd", "expected"),
    [
        (b"{", []),
        (b'{"product":null,"number":9}', [(None, 9)]),
        (b'{"product":7,"number":9}', [(7, 9)]),
    ],
)
async def test_an_odd_record_does_not_affect_its_neighbours(tmp_path, odd, expected):
    app, items, seen = declare()
    async with TopologyDriver(app, tmp_path) as driver:
        for values in ([Item("a", 0)], [Item("b", 1), odd, Item("c", 2)]):
            await driver.feed_many(items, [("k", value) for value in values])
            await driver.settle()
    assert seen == [("a", 0), ("b", 1), *expected, ("c", 2)]


@pytest.mark.parametrize(
    ("kind", "key", "expected"),
    [
        (Item, "product", "abcd"),
        (Struct, attrgetter("product"), "abcd"),
        (Struct, "shelf", "ABCD"),
        (Struct, attrgetter("shelf"), "ABCD"),
        (None, "product", "abcd"),
        (None, itemgetter("product"), "abcd"),
    ],
)
async def test_each_record_gets_its_own_key_with_or_without_an_event(tmp_path, kind, key, expected):
    app, seen = onceflow.App("shop", topic_partitions=1), []
    items = app.topic("items", key_type=str, value_type=kind)

    @app.agent(items)
    async def collect(stream):
        async for event in stream.group_by(key, name="new").events():
            seen.append(event.key)  # noqa: PERF401 - the stream never ends

    a, b, c, d = ((e.upper(), b'{"product":"%b","number":1}' % e.encode()) for e in "abcd")
    async with TopologyDriver(app, tmp_path) as driver:
        for records in ([a], [b, ("X", b"{"), c, d]):
            await driver.feed_many(items, records)
            await driver.settle()
    assert seen == [*expected]
