"""Faust's agent error callback is called for failures."""

from __future__ import annotations

import asyncio
import gc
import sys

import faust
import pytest

import onceflow
from onceflow.testing import TopologyDriver


async def test_the_apps_error_callback_runs_after_the_failure_was_handled(tmp_path):
    told = []

    class App(faust.App):
        async def _on_agent_error(self, agent, error):
            told.append((agent.name.rpartition(".")[2], repr(error)))

    app = App("telling", broker="onceflow://localhost:1?on_error=skip", topic_partitions=1)

    @app.agent(app.topic("numbers", value_type=int))
    async def divide(stream):
        async for number in stream:
            yield 1 / number

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("numbers", 0)
        await driver.settle()
    assert set(told) == {("divide", "ZeroDivisionError('division by zero')")}


@pytest.mark.parametrize(("level", "told"), [("DEBUG", ["yielded: 1.0"]), ("INFO", [])])
async def test_the_log_line_for_a_yielded_value_is_formatted_only_if_it_is_logged(
    tmp_path, caplog, level, told
):
    app = onceflow.App("telling", topic_partitions=1)

    @app.agent(app.topic("numbers", value_type=int))
    async def divide(stream):
        async for number in stream:
            yield 1 / number

    lines = []

    def format_line(severity, message, *values, **_):
        lines.append(message % values)
        return message

    divide.log.formatter = format_line
    async with TopologyDriver(app, tmp_path) as driver:
        caplog.set_level(level)
        lines.clear()
        await driver.feed("numbers", 1)
        await driver.settle()
        assert [line.rpartition("> ")[2] for line in lines if "yielded" in line] == told


def leave_at_2(number):
    return sys.exit("two") if number == 2 else number


async def call_and_leave_at_2(number):
    return leave_at_2(number)


async def plainly(stream):
    async for number in stream:
        yield leave_at_2(number)


async def behind_group_by(stream):
    async for number in stream.group_by(lambda n: str(leave_at_2(n)), name="number"):
        yield number


async def behind_a_call(stream):
    async for number, _ in stream:
        yield number


@pytest.mark.parametrize(
    ("read", "options"),
    [(plainly, {}), (behind_group_by, {}), (behind_a_call, {"ahead": call_and_leave_at_2})],
)
async def test_calling_exit_fails_only_the_record(tmp_path, read, options):
    """Otherwise the worker would exit on this record at each start."""
    app = onceflow.App("leaving", topic_partitions=1, retry_backoff_ms=1)
    out = app.topic("out", value_serializer="json")
    app.agent(app.topic("numbers", value_type=int), sink=[out], **options)(read)
    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(4):
            await driver.feed("numbers", number)
        await driver.settle()
        assert [each.value for each in driver.outputs("out")] == [b"0", b"1", b"3"]
        (letter,) = driver.outputs("leaving-dead-letter")
        assert letter.value == b"2"
        assert dict(letter.headers)["onceflow-error"] == b"SystemExit: two"


@pytest.mark.parametrize("yields", [True, False])
async def test_an_actor_that_is_replaced_before_it_began_leaves_no_warning(tmp_path, yields):
    app = onceflow.App("replaced", topic_partitions=1)

    async def work(stream):
        async for _ in stream:
            pass

    async def answer(stream):
        async for value in stream:
            yield value

    agent = app.agent(app.topic("numbers"))(answer if yields else work)
    async with TopologyDriver(app, tmp_path):
        actor = await agent._start_one(channel=agent.channel)
        actor.actor_task.cancel()
        agent._discard_actor(actor)
        await asyncio.wait([actor.actor_task])
        assert actor.actor_task.cancelled()
        del actor
        gc.collect()  # Python warns here of work that was never awaited
