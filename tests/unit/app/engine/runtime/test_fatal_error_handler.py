"""A fatal error in an application that is embedded in another program, such as a web server."""

from __future__ import annotations

import sys
from functools import partial

import pytest

import onceflow
from onceflow.engine.runtime.fatal_error_handler import RaisingCrashEvent, exit_on_fatal_error
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ApplicationEnded, DataAtRisk, Unanswered
from onceflow.testing import TopologyDriver


def make_counting():
    app = onceflow.App("counting", topic_partitions=1, on_error="stop")
    words = app.topic("words", key_type=str, value_type=str)
    seen = app.topic("seen", key_type=str, value_type=str)
    counts = app.Table("counts", default=int)

    @app.agent(words)
    async def count(stream):
        async for word in stream:
            counts[word] += 1
            await seen.send(key=word, value=word)
            if word == "bad":
                raise ValueError(word)

    return app, words, counts


@pytest.fixture
async def ended(tmp_path, monkeypatch):
    """An application that has ended at its second record, and the driver that has its topics."""
    monkeypatch.setattr(sys, "excepthook", sys.__excepthook__)
    app, words, counts = make_counting()
    runtime = get_runtime(app)
    async with TopologyDriver(app, tmp_path) as driver:
        runtime.context.is_embedded, runtime.context.exit_with_error = (
            True,
            partial(exit_on_fatal_error, runtime.context, runtime.sender, runtime.inbox),
        )
        app._crashed = RaisingCrashEvent(app)
        await driver.feed(words, "good", key="a")
        await driver.settle()
        for word in ("bad", "later"):
            await driver.feed(words, word, key="a")
        with pytest.raises(DataAtRisk, match="bad"):
            await app.wait_until_stopped()
        await runtime.inbox.ending
        yield app, words, counts, driver


async def test_a_failed_application_commits_nothing_more(ended):
    *_, driver = ended
    assert [record.value for record in driver.outputs("seen")] == [b'"good"']


async def test_a_failed_application_rejects_further_requests(ended):
    app, words, counts, _ = ended
    with pytest.raises(ApplicationEnded, match="bad"):
        await words.send(key="a", value="more")
    with pytest.raises(Unanswered, match="has stopped") as refused:
        await counts.lookup("good")
    assert refused.value.status == 503
    health = get_runtime(app).context.health
    for verdict in (health.check_liveness(), health.check_readiness()):
        assert not verdict.ok
        assert [each["reason"] for each in verdict.document["reasons"]] == ["fatal_error"]


async def test_a_program_that_does_not_handle_the_error_has_its_exit_code(ended, capsys):
    error = DataAtRisk("another topic")
    with pytest.raises(SystemExit) as left:
        sys.excepthook(DataAtRisk, error, None)
    assert left.value.code == error.exit_code == 4
    assert "another topic" in capsys.readouterr().err
    sys.excepthook(ValueError, ValueError("of the program"), None)
