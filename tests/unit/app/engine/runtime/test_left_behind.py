"""Unread records in internal topics that the next version of the program no longer reads."""

from __future__ import annotations

import asyncio

import pytest

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.topology_description import (
    find_orphaned_topics,
)
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver, WorkerFailed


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


async def start(app, directory, log):
    """Run a program on what an earlier one has left, and return its counts."""
    driver = TopologyDriver(app, directory)
    driver._log = log
    async with driver:
        return driver.table("counts")


@pytest.mark.parametrize(("agent", "group"), [("tally", "letter"), ("count", "initial")])
async def test_a_rename_is_refused_until_the_records_are_processed(tmp_path, agent, group):
    log = await forward(tmp_path)
    with pytest.raises(WorkerFailed, match="wait in words-count-words-said-letter-repartition"):
        await start(counting(agent, group), tmp_path, log)
    for app in counting("count", "letter"), counting(agent, group):
        assert await start(app, tmp_path, log) == {"ant": 1, "bee": 1}


async def test_a_running_worker_finds_the_records_that_its_start_has_not(tmp_path, monkeypatch):
    async def accept(_components):
        """The start cannot see a group_by() that only a running agent reveals."""

    log = await forward(tmp_path)
    monkeypatch.setattr("onceflow.engine.runtime.runtime.refuse_harmful_deployment", accept)
    driver = TopologyDriver(app := counting("tally", "letter"), tmp_path)
    driver._log = log
    with pytest.raises(ConfigError, match="records_left_behind:words-count-words-said-letter"):  # noqa: PT012
        async with driver:
            monkeypatch.setattr("onceflow.engine.runtime.runtime.TRIM_INTERVAL_S", 0.0)
            before = asyncio.all_tasks()
            get_runtime(app).run_housekeeping()
            await asyncio.wait(asyncio.all_tasks() - before)
            await driver.feed("words-said", "cat", key="cat")
            await driver.settle()


async def test_unread_casts_to_a_renamed_agent_are_refused(tmp_path):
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

        if log is not None:
            with pytest.raises(WorkerFailed, match=r"wait in words-words\.count"):
                await start(app, tmp_path, log)
            continue
        async with TopologyDriver(app, tmp_path) as driver:
            await driver.feed("words-said", "ant")
            await driver._wait_for_processing()
        log = driver._log


def test_internal_topics_without_a_reader_are_detected():
    app = counting("tally", "letter")
    read = ["words-said", "words-tally-words-said-letter-repartition"]
    gone = ["words-count-words-said-letter-repartition", "words-words.count", "words-paid-pairs"]
    assert find_orphaned_topics(get_runtime(app), [*read, *gone, "unknown"]) == {*gone}
