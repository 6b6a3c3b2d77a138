"""What happens to an agent whose work is rejected as belonging to an aborted attempt."""

from __future__ import annotations

import asyncio

import pytest

import onceflow
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import StaleAttempt
from onceflow.testing import TopologyDriver
from onceflow.testing.driver import WorkerFailed


def new_app():
    app = onceflow.App("stale", topic_partitions=1)
    topics = [app.topic(name, key_type=str, value_type=str) for name in ("words", "copies")]
    return app, *topics


async def test_a_stale_attempt_error_in_the_current_attempt_stops_the_worker(tmp_path):
    app, words, _ = new_app()

    @app.agent(words)
    async def waits_for_an_earlier_task(stream):
        async for _ in stream:
            raise StaleAttempt("the send is dropped.")

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("words", "a")
        with pytest.raises(WorkerFailed, match="waits_for_an_earlier_task was refused as work"):
            await driver.settle()


async def test_a_stale_attempt_error_in_an_aborted_attempt_ends_only_the_stale_actor(tmp_path):
    app, words, copies = new_app()
    works, refused = asyncio.Event(), []

    @app.agent(words)
    async def copy(stream):
        async for word in stream:
            await copies.send(value=word)
            if not refused:
                works.set()
                try:
                    await asyncio.Event().wait()
                except asyncio.CancelledError:
                    refused.append(word)
                    await copies.send(value="of a ghost")

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("words", "a")
        settling = asyncio.ensure_future(driver.settle())
        await works.wait()
        epochs = get_runtime(app).epochs
        epochs.inbox.post(ev.RecordFailed(epochs.machine.attempt_id))
        await settling
        assert [record.value for record in driver.outputs("copies")] == [b'"a"']
    assert refused == ["a"]
