"""Unread records in internal topics that the next version of the program no longer reads."""

from __future__ import annotations

import asyncio

import pytest

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.topology_description import (
    find_orphaned_topics,
    report_orphaned_records,
)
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
        await driver._wait_for_processing()
    assert len(driver.outputs("words-count-words-said-letter-repartition")) == 2
    return driver._log


@pytest.mark.parametrize(
    ("agent", "group", "is_left"),
    [("count", "letter", False), ("tally", "letter", True), ("count", "initial", True)],
)
async def test_unread_records_of_a_renamed_component_are_reported(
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
            get_runtime(app).run_housekeeping()
            await asyncio.wait(asyncio.all_tasks() - before)
            assert "words-count-words-said-letter-repartition" in caplog.text
        else:
            runtime = get_runtime(app)
            await report_orphaned_records(
                runtime.context, runtime.clients, runtime.offset_backup.store.snapshot
            )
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
        runtime = get_runtime(app)
        await report_orphaned_records(
            runtime.context, runtime.clients, runtime.offset_backup.store.snapshot
        )
        assert "records_left_behind" not in caplog.text


async def test_unread_casts_to_a_renamed_agent_are_reported(tmp_path, caplog):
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
                await driver._wait_for_processing()
            else:
                runtime = get_runtime(app)
                await report_orphaned_records(
                    runtime.context, runtime.clients, runtime.offset_backup.store.snapshot
                )
    [line] = [each for each in caplog.messages if each.startswith("records_left_behind")]
    assert line.count("words-words.count") == 1


def test_internal_topics_without_a_reader_are_detected():
    app = counting("tally", "letter")
    read = ["words-said", "words-tally-words-said-letter-repartition"]
    gone = ["words-count-words-said-letter-repartition", "words-words.count", "words-paid-pairs"]
    assert find_orphaned_topics(get_runtime(app), [*read, *gone, "unknown"]) == {*gone}
