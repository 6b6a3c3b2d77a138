"""Records on their way within an application whose next program does not read them."""

from __future__ import annotations

import asyncio

import pytest

import onceflow
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.engine.runtime.topology_description import warn_of_left, without_reader
from onceflow.testing import TopologyDriver


def counting(agent, group):
    """Return a program that counts words, which it sends to itself by their first letter."""
    app = onceflow.App("words", topic_partitions=1)
    counts = app.Table("counts", default=int)

    @app.agent(app.topic("words-said", key_type=str, value_serializer="json"), name=agent)
    async def count(stream):
        async for word in stream.group_by(lambda word: word[0], name=group):
            counts[word] += 1

    return app


async def forward(directory, log=None):
    """Stop when words were sent on, and not counted; return what the next one goes on with."""
    app = counting("count", "letter")
    driver = TopologyDriver(app, directory)
    driver._log = log or driver._log
    async with driver:
        for word in ("ant", "bee"):
            await driver.feed("words-said", word, key=word)
        await driver._process()
    assert len(driver.outputs("count-words-said-letter-repartition")) == 2
    return driver._log


@pytest.mark.parametrize(
    ("agent", "group", "is_left"),
    [("count", "letter", False), ("tally", "letter", True), ("count", "initial", True)],
)
async def test_records_for_a_renamed_part_are_told(
    tmp_path, caplog, monkeypatch, agent, group, is_left
):
    log = await forward(tmp_path)
    app = counting(agent, group)
    driver = TopologyDriver(app, tmp_path)
    driver._log = log
    async with driver:
        assert driver.table("counts") == ({} if is_left else {"ant": 1, "bee": 1})
        if is_left:
            monkeypatch.setattr("onceflow.engine.runtime.runtime.TRIM_INTERVAL_S", 0.0)
            before = asyncio.all_tasks()
            runtime_of(app).watch()
            await asyncio.wait(asyncio.all_tasks() - before)
            assert "count-words-said-letter-repartition" in caplog.text
        else:
            await warn_of_left(runtime_of(app))
            assert "records_left_behind" not in caplog.text
    # The way out that the warning names.
    driver = TopologyDriver(counting("count", "letter"), tmp_path)
    driver._log = log
    async with driver:
        assert driver.table("counts") == {"ant": 1, "bee": 1}
        caplog.clear()
    driver = TopologyDriver(app := counting(agent, group), tmp_path)
    driver._log = log
    async with driver:
        await warn_of_left(runtime_of(app))
        assert "records_left_behind" not in caplog.text


async def test_what_was_cast_to_a_renamed_agent_is_told(tmp_path, caplog):
    log = None
    for name in ("words.count", "words.tally"):
        app = onceflow.App("words", topic_partitions=1)

        @app.agent(name=name)
        async def count(stream):
            async for _ in stream:
                pass

        @app.agent(app.topic("words-said", value_serializer="json"), name="words.pass_on")
        async def pass_on(stream, count=count):
            async for word in stream:
                await count.cast(word)

        driver = TopologyDriver(app, tmp_path)
        driver._log = log = log or driver._log
        async with driver:
            if name == "words.count":
                await driver.feed("words-said", "ant")
                await driver._process()
            else:
                await warn_of_left(runtime_of(app))
    assert caplog.text.count("records_left_behind") == caplog.text.count("words-words.count") == 1


def test_topics_within_an_application_that_it_does_not_read():
    app = counting("tally", "letter")
    read = ["words-said", "tally-words-said-letter-repartition"]
    gone = ["count-words-said-letter-repartition", "words-words.count", "words-paid-pairs"]
    assert without_reader(runtime_of(app), [*read, *gone, "unknown"]) == {*gone}
