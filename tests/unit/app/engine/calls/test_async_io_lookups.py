"""With ``in_order="key"``, a lookup in an ``ahead=`` function sees the key's earlier records."""

import asyncio
import json

import faust
import pytest

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver

RECORDS = 12


@pytest.fixture
async def app():
    return onceflow.App("lookups", topic_partitions=2, retry_backoff_ms=1)


@pytest.fixture
def source(app):
    return app.topic("in", key_type=str, value_type=int)


async def run(app, tmp_path, keys=("ann",)):
    """Return the output values, and the number of commits."""
    async with TopologyDriver(app, tmp_path) as driver:
        for key in keys:
            for n in range(RECORDS):
                await driver.feed("in", n, key=key, timestamp=1000 + n)
        await driver.settle()
        values = [json.loads(each.value) for each in driver.outputs("out")]
        return values, get_runtime(app).inbox.commits


def increment(table, key, _):
    table[key] += 1


def counter(**options):
    return lambda app: app.Table("seen", default=int, **options)


KINDS = {
    "plain": (counter(), increment),
    "ttl": (counter(ttl=3600), increment),
    "tumbling": (lambda app: counter()(app).tumbling(3600, grace=60), increment),
    "sliding": (lambda app: counter()(app).sliding(3600, merge=int.__add__), increment),
    "session": (lambda app: counter()(app).session(60, merge=int.__add__), increment),
    "set": (lambda app: app.SetTable("seen"), lambda table, key, n: table[key].add(n)),
}


@pytest.mark.parametrize("kind", KINDS)
async def test_a_lookup_sees_earlier_records_without_a_commit(app, source, tmp_path, kind):
    create, update = KINDS[kind]
    seen, out = create(app), app.topic("out", partitions=1)

    async def count(_):
        rows = (await seen.lookup(faust.current_event().key)).rows
        return len(rows) if kind == "set" else sum(each.value for each in rows)

    @app.agent(source, ahead=count, in_order="key")
    async def note(stream):
        async for key, (n, earlier) in stream.items():
            update(seen, key, n)
            await out.send(value=[n, earlier])

    values, commits = await run(app, tmp_path, ["ann", "bob", "eve"])
    assert sorted(values) == sorted(3 * [[n, n] for n in range(RECORDS)])
    assert commits < RECORDS / 2


async def test_a_lookup_sees_a_deletion_and_no_half_done_record(app, source, tmp_path):
    last, out = app.Table("last"), app.topic("out", partitions=1)

    async def look_up(_):
        await asyncio.sleep(0.001)
        return (await last.lookup("ann", read="strong")).value

    @app.agent(source, ahead=look_up, in_order="key")
    async def note(stream):
        async for key, (n, found) in stream.items():
            before, last["ann"] = last.get("ann"), "half done"
            await asyncio.sleep(0.002)
            last["ann"] = n if key == "ann" else before
            if key == "ann" and n % 2:
                del last["ann"]
            await out.send(value=[key, found])

    values, _ = await run(app, tmp_path, ["ann", "bob"])
    expected = [n - 1 if n % 2 else None for n in range(RECORDS)]
    assert [found for key, found in values if key == "ann"] == expected
    assert "half done" not in [found for _, found in values]


async def test_a_table_that_is_first_looked_up_later_is_complete(app, source, tmp_path):
    first, out = app.Table("first"), app.topic("out", partitions=1)
    app.Table("second")

    async def look_up(n):
        table = first if n < RECORDS / 2 else faust.current_event().app.tables["second"]
        return (await table.lookup("ann")).value

    @app.agent(source, ahead=look_up, in_order="key")
    async def note(stream):
        async for n, found in stream:
            first["ann"] = faust.current_event().app.tables["second"]["ann"] = n
            await out.send(value=[found])

    values, _ = await run(app, tmp_path)
    assert values == [[None], *[[n] for n in range(RECORDS - 1)]]


@pytest.mark.parametrize("is_changed", [False, True])
async def test_an_abort_repeats_only_the_calls_whose_lookups_change(
    app, source, tmp_path, is_changed
):
    history, out = app.Table("history", default=list), app.topic("out", partitions=1)
    called, failures = [], []

    async def look_up(n):
        called.append(n)
        if n == 1:
            raise OSError("refused")
        return (await history.lookup("ann")).value or []

    @app.agent(source, ahead=look_up, in_order="key", retries_max=1)
    async def extend(stream):
        async for n, prompt in stream:
            if not (n == 3 and failures and is_changed):
                history["ann"] = [*history["ann"], n]
            await out.send(value=[n, prompt])
            if n == 6 and not failures:
                failures.append(n)
                raise OSError("after a send")

    values, _ = await run(app, tmp_path)
    absent = {1, 3} if is_changed else {1}
    prompts = {n: [each for each in range(n) if each not in absent] for n in range(RECORDS)}
    assert values == [[n, prompt] for n, prompt in prompts.items() if n != 1]
    assert sorted(called) == sorted([*range(RECORDS), 1, *([4, 5, 6] if is_changed else [])])
