"""A timer or session that one epoch creates and deletes is not written. Any other deletion is."""

import operator
import random

import pytest

import onceflow
from onceflow.state.window_key_codec import GRACE_KEY, to_changelog_key
from onceflow.testing import TopologyDriver

KINDS = ["plain", "global", "ttl", "window", "session", "timer"]
AT_S = 1_700_000_000


def declare(kind):
    app = onceflow.App("shop", topic_partitions=1)
    table = {
        "plain": lambda: app.Table("state"),
        "global": lambda: app.GlobalTable("state"),
        "ttl": lambda: app.Table("state", ttl=3_600),
        "window": lambda: app.Table("state").tumbling(3_600, grace=1),
        "session": lambda: app.Table("state").session(gap=60, grace=1, merge=operator.add),
        "timer": lambda: app.Timers("state", on_due=lambda _key, _value: None),
    }[kind]()

    @app.agent(app.topic("steps", key_type=str, value_type=int))
    async def apply(stream):
        async for key, number in stream.items():
            if kind == "timer":
                table.set(key, AT_S + 60 * number) if number else table.cancel(key)
            elif number:
                table[key] = number
            elif key in table:
                del table[key]

    return app


async def commit(driver, steps):
    for key, number in steps:
        await driver.feed("steps", number, key=key, timestamp=AT_S)
    await driver.settle()


def read_changelog(driver):
    records = driver.outputs("shop-state-changelog")
    return [each for each in records if each.key != to_changelog_key(GRACE_KEY)]


@pytest.mark.parametrize("kind", ["session", "timer"])
async def test_an_entry_that_lives_within_one_epoch_is_not_written(tmp_path, kind):
    async with TopologyDriver(declare(kind), tmp_path) as driver:
        await commit(driver, [("a", 2), ("a", 1), ("a", 0)])
        assert read_changelog(driver) == []


@pytest.mark.parametrize("kind", KINDS)
async def test_the_changelog_has_exactly_the_live_entries(tmp_path, kind):
    app, draw, model = declare(kind), random.Random(1), {}
    rows_per_key = 2 if kind in ("session", "timer") else 1  # with the index entry
    async with TopologyDriver(app, tmp_path) as driver:
        for _ in range(20):
            steps = [(draw.choice("abcd"), draw.choice([0, 0, 1, 2])) for _ in range(12)]
            model.update(steps)
            await commit(driver, steps)
            latest = {each.key: each.value for each in read_changelog(driver)}
            restored = [key.split(b'"')[1].decode() for key, value in latest.items() if value]
            live = [key for key, number in model.items() if number]
            assert sorted(restored) == sorted(live * rows_per_key)
            assert len(driver.table("state")) == len(live)
