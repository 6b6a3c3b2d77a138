"""Concurrent steps fail as sequential ones would."""

import asyncio

import pytest

from onceflow.engine.context.concurrent_requests import run_concurrently


async def test_the_error_of_the_earliest_step_is_raised_and_later_steps_are_cancelled():
    second_failed, never = asyncio.Event(), asyncio.Future()

    async def first():
        await second_failed.wait()
        raise KeyError

    async def second():
        second_failed.set()
        raise ValueError

    with pytest.raises(KeyError):
        await run_concurrently(first(), second(), never)
    assert never.cancelled()
