"""Records that cannot be decoded, found by agents that read columns or keys: one each is blamed."""

from __future__ import annotations

from random import Random

import pyarrow as pa
import pytest

import onceflow
from harness.awaiting import until
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver

NUMBERS = pa.schema([("n", pa.int64())])


def application(**topic):
    """Return an app, its topic of records, and the topic of what was processed."""
    app = onceflow.App("odd", topic_partitions=1, retry_backoff_ms=60_000)  # a retry takes for ever
    return app, app.topic("in", **topic), app.topic("done", value_type=int)


async def decode_first(batch, done, _):
    await done.send_batch(batch.to_arrow(NUMBERS)["n"].to_pylist())


async def send_first(batch, done, _):
    await done.send(value=-1)
    await decode_first(batch, done, _)


async def aggregate(batch, done, revenue):
    revenue.update(batch)
    await decode_first(batch, done, revenue)


@pytest.mark.parametrize("process", [decode_first, send_first, aggregate])
@pytest.mark.parametrize("seed", range(3))
async def test_only_the_undecodable_record_is_dead_lettered(process, seed, tmp_path):
    draw = Random(seed)
    app, records, done = application(value_serializer="json")
    revenue = app.windowed_aggregate(
        "revenue", onceflow.Windows(10), aggregates=("count", "sum"), value="n"
    )

    @app.agent(records)
    async def read(stream):
        async for batch in stream.batches():
            await process(batch, done, revenue)

    # With one output for both agents, they would be merged, and each batch would have one record.
    offsets = app.topic("offsets", value_type=int)

    @app.agent(records)
    async def beside(stream):
        async for event in stream.events():
            await offsets.send(value=event.offset)

    bad = {0, 39} if seed == 0 else set(draw.sample(range(40), 6))
    async with TopologyDriver(app, tmp_path) as driver:
        aborts = get_runtime(app).epochs.machine.attempt_id.attempt
        for number in range(40):
            value = {"n": "odd" if number in bad else number}
            await driver.feed("in", value, key="k", timestamp=5)
            if draw.random() < 0.1:
                await driver.settle()
        await driver.settle()
        aborts = get_runtime(app).epochs.machine.attempt_id.attempt - aborts
        found = [int(each.value) for each in driver.outputs("done")]
        read_beside = [int(each.value) for each in driver.outputs("offsets")]
        letters = [
            int(dict(e.headers)["onceflow-offset"]) for e in driver.outputs("odd-dead-letter")
        ]
        assert sorted(letters) == sorted(bad)
        assert [each for each in found if each >= 0] == [n for n in range(40) if n not in bad]
        assert read_beside == [*range(40)]
        assert aborts == (len(bad) if process is send_first else 0)


async def test_an_epoch_that_ends_before_the_record_does_not_contain_its_dead_letter(tmp_path):
    app, records, done = application(value_serializer="json")
    handed_out = []

    @app.agent(records)
    async def read(stream):
        async for batch in stream.batches():
            handed_out.append(batch.offsets)
            if len(handed_out) == 2:
                raise ConnectionError  # and all that is not committed comes again
            get_runtime(app).inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))
            await decode_first(batch, done, None)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("in", [(None, {"n": n if n != 3 else "odd"}) for n in range(10)])
        await driver.settle()
        assert handed_out[:2] == [[*range(10)], [0, 1, 2]]
        assert len(driver.outputs("odd-dead-letter")) == 1
        assert [int(each.value) for each in driver.outputs("done")] == [0, 1, 2, *range(4, 10)]


async def test_a_batch_is_not_redelivered_if_later_records_were_processed(tmp_path):
    app, records, done = application(value_serializer="json")
    begun, later, gate = [], [], get_runtime(app).gate

    @app.agent(records, concurrency=2)
    async def read(stream):
        async for batch in stream.batches():
            begun.append(batch.offsets)
            if len(begun) == 1:
                await until(lambda: later and sum(each.in_progress for each in gate.cursors) == 1)
                get_runtime(app).inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))
            if len(begun) == 3:
                raise ConnectionError  # and all that is not committed comes again
            await decode_first(batch, done, None)
            later.append(batch)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("in", [(None, {"n": n if n != 3 else "odd"}) for n in range(5)])
        await until(lambda: begun)
        await driver.feed_many("in", [(None, {"n": n}) for n in range(5, 10)])
        await driver.settle()
        assert begun[:2] == [[*range(5)], [*range(5, 10)]]
        found = sorted(int(each.value) for each in driver.outputs("done"))
        assert found == [0, 1, 2, *range(4, 10)]


async def test_an_undecodable_key_is_not_retried(tmp_path):
    app, records, done = application(key_type=int, key_serializer="json", value_type=int)

    @app.agent(records)
    async def read(stream):
        async for key, value in stream.items():
            await done.send(value=key + value)

    async with TopologyDriver(app, tmp_path) as driver:
        for key in (b"1", b"{", b"2"):
            await driver.feed("in", 1, key=key)
        await driver.settle()
        assert [each.value for each in driver.outputs("done")] == [b"2", b"3"]
        assert [each.key for each in driver.outputs("odd-dead-letter")] == [b"{"]
