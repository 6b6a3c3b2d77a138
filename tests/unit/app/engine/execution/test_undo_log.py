"""An agent that raises after a write or send costs one abort; later records are undone."""

from __future__ import annotations

import asyncio
import operator
import random
from collections import Counter

import pytest

import onceflow
from harness.sinks.small_apps import sample
from onceflow.engine.failures import failure_handler
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver

CLICKS = 60


def aborts(app):
    return sample(app, "onceflow_transactions_total", outcome="aborted")


def sent(driver, topic):
    return sorted(int(record.value) for record in driver.outputs(topic))


async def fail_once(driver, app):
    """Let the first record fail, which makes the agent take rollback points; return the aborts."""
    await driver.feed("clicks", -1, key="first", timestamp=1.0)
    await driver.settle()
    assert aborts(app) > 0
    return aborts(app)


@pytest.mark.parametrize("on_error", ["retry", "wait", "dead_letter", "skip"])
async def test_rows_and_sends_of_failed_attempts_are_undone_without_an_abort(tmp_path, on_error):
    app = onceflow.App("shop", topic_partitions=2, retry_backoff_ms=1)
    clicks = app.topic("clicks", key_type=str, value_type=int)
    copies = app.topic("copies", value_type=int)
    seen, last = app.Table("seen", default=list), app.Table("last")
    sums = app.Table("sums", default=int).hopping(20, 10, expires=100, key_index=True)
    closing = app.Table("closing", default=int).tumbling(1_000, grace=0)
    tried = Counter()

    @app.agent(clicks, on_error=on_error)
    async def count(stream):
        async for key, click in stream.items():
            tried[click] += 1
            seen[key] = [*seen[key], click]
            last.pop(key, None)
            sums[key] += 1
            closing[key] += 1
            await copies.send(value=click)
            if click % 3 != 1 and tried[click] < 3:
                raise OSError("away")
            last[key] = click

    async with TopologyDriver(app, tmp_path) as driver:
        before = await fail_once(driver, app)
        for click in range(CLICKS):
            await driver.feed(clicks, click, key=f"k{click % 4}", timestamp=15.0)
        await driver.settle()
        assert aborts(app) == before
        is_retried = on_error in {"retry", "wait"}
        done = [click for click in range(CLICKS) if is_retried or click % 3 == 1]
        by_key = {f"k{n}": [click for click in done if click % 4 == n] for n in range(4)}

        def rows(table):
            return {key: row for key, row in driver.table(table).items() if "first" not in key}

        assert rows("seen") == by_key
        assert rows("last") == {key: found[-1] for key, found in by_key.items()}
        for table, windows in (("sums", 2), ("closing", 1)):
            counts = sorted((key, count) for (key, _), count in rows(table).items())
            assert counts == sorted([(key, len(found)) for key, found in by_key.items()] * windows)
        assert [click for click in sent(driver, "copies") if click >= 0] == done
        letters = sent(driver, "shop-dead-letter") if on_error == "dead_letter" else []
        assert len(letters) == (1 + CLICKS - len(done) if on_error == "dead_letter" else 0)


async def test_the_time_of_an_undone_record_lets_no_window_expire(tmp_path):
    app = onceflow.App("shop", topic_partitions=1, on_error="skip")
    sums = app.Table("sums", default=int).tumbling(10, expires=100)

    @app.agent(app.topic("clicks", key_type=str, value_type=int))
    async def count(stream):
        async for key, click in stream.items():
            sums[key] += 1
            if click < 0:
                raise OSError("away")

    async with TopologyDriver(app, tmp_path) as driver:
        before = await fail_once(driver, app)
        await driver.feed("clicks", 1, key="ann", timestamp=5.0)
        await driver.feed("clicks", -1, key="bob", timestamp=5_000.0)
        await driver.settle()
        assert [key for key, _ in driver.table("sums")] == ["ann"]
        assert aborts(app) == before


@pytest.mark.parametrize("cause", ["pause", "last pause", "session", "batch", "long ago"])
async def test_effects_that_cannot_be_undone_abort_the_epoch(tmp_path, monkeypatch, cause):
    monkeypatch.setattr(failure_handler, "_UNDO_S", -1.0 if cause == "long ago" else 1_000.0)
    app = onceflow.App("shop", topic_partitions=1, on_error="skip")
    copies = app.topic("copies", value_type=int)
    counts = app.Table("counts", default=int)
    visits = app.Table("visits", default=int).session(60, merge=operator.add)

    @app.agent(app.topic("clicks", key_type=str, value_type=int))
    async def count(stream):
        async for key, click in stream.items():
            counts[key] += 1
            if cause == "pause":
                await asyncio.sleep(0)
            elif cause == "session":
                visits[key] += 1
            elif cause == "batch":
                await copies.send_batch([click])
            counts[key] += 1
            if cause == "last pause":
                await asyncio.sleep(0)
            if click < 0:
                raise OSError("away")

    async with TopologyDriver(app, tmp_path) as driver:
        before = await fail_once(driver, app)
        await driver.feed_many("clicks", [("ann", 1), ("ann", -1), ("ann", 2)])
        await driver.settle()
        assert aborts(app) > before
        assert driver.table("counts") == {"ann": 4}
        assert [*driver.table("visits").values()] == ([2] if cause == "session" else [])
        assert sent(driver, "copies") == ([1, 2] if cause == "batch" else [])


@pytest.mark.parametrize("seed", range(12))
async def test_agents_that_share_a_table_and_fail_at_any_step_count_each_record_once(
    tmp_path, seed
):
    """The same topic or two; they pause at random, so that one reads what the other has written."""
    chance = random.Random(seed)
    app = onceflow.App("shop", topic_partitions=2, retry_backoff_ms=1, commit_records=25)
    topics = [app.topic(name, key_type=str, value_type=int) for name in ("left", "right")]
    totals = app.topic("totals", key_type=str, value_type=int)
    counts = app.Table("counts", default=int)

    async def count(stream):
        async for key, one in stream.items():
            await step()
            counts[key] = total = counts[key] + one
            await totals.send(key=key, value=total)
            await step()
            counts[f"{key} again"] += 1
            await step()

    async def step():
        if chance.random() < 0.02:
            await asyncio.sleep(0)
        if chance.random() < 0.05:
            raise OSError("away")

    read = topics if seed % 2 else topics[:1]
    order = "time" if seed < 2 else "arrival"  # Merged agents never overlap.
    for number, topic in enumerate((read * 2)[:2]):
        app.agent(topic, name=f"count-{number}", on_error="wait", order=order)(count)
    async with TopologyDriver(app, tmp_path, settle_s=100) as driver:
        for topic in read:
            await driver.feed_many(topic, [(f"k{number % 3}", 1) for number in range(150)])
        await driver.settle()
        assert set(driver.table("counts").values()) == {100}
        assert sent(driver, "totals") == sorted([*range(1, 101)] * 3)
        assert get_runtime(app).gate.undo is None


async def test_isolated_retries_of_a_suspect_do_not_shorten_later_epochs(tmp_path):
    app, shortened = onceflow.App("shop", topic_partitions=1, retry_backoff_ms=1), []
    counts = app.Table("counts", default=int)

    @app.agent(app.topic("clicks", key_type=str, value_type=int))
    async def count(stream):
        async for key, click in stream.items():
            counts[key] += click
            raise OSError("away")

    async with TopologyDriver(app, tmp_path) as driver:
        get_runtime(app).epochs.pacer.record_abort = shortened.append
        assert await fail_once(driver, app) == 4
    assert len(shortened) == 1


async def test_a_late_record_is_set_aside_although_the_first_agent_to_see_it_fails(tmp_path):
    app = onceflow.App("shop", topic_partitions=1, on_error="skip")
    clicks = app.topic("clicks", key_type=str, value_type=int)
    counts = app.Table("counts", default=int, late="late").tumbling(10, grace=0)

    @app.agent(clicks)
    async def fails(stream):
        async for key, click in stream.items():
            counts[key] += 1
            if click < 0:
                raise OSError("away")

    @app.agent(clicks)
    async def count(stream):
        async for event in stream.events():
            counts[event.key] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        await fail_once(driver, app)
        for click, at_s in ((1, 2_000.0), (-2, 5.0)):
            await driver.feed(clicks, click, key="ann", timestamp=at_s)
            await driver.settle()
        assert sent(driver, "late") == [-2]


async def test_the_same_error_object_fails_one_record_after_the_other(tmp_path):
    """As each await of a failed future raises it. The second one went unnoticed."""
    app, error = onceflow.App("shop", topic_partitions=1, on_error="skip"), OSError("away")
    copies = app.topic("copies", value_type=int)

    @app.agent(app.topic("clicks", value_type=int))
    async def copy(stream):
        async for click in stream:
            if click < 0:
                raise error
            await copies.send(value=click)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("clicks", [(None, click) for click in (-1, -2, 1, -3, 2)])
        await driver.settle()
        assert (sent(driver, "copies"), aborts(app)) == ([1, 2], 0)
