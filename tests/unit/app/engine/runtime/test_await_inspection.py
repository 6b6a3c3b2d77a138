"""A coroutine's own work is told apart from a wait for other code."""

from __future__ import annotations

import asyncio
import concurrent.futures

import pytest

from onceflow.engine.runtime.await_inspection import AwaitInspector


async def poll():
    while True:  # noqa: ASYNC110 - as applications do
        await asyncio.sleep(0)


async def directly(begin):
    await begin()


async def in_task_group(begin):
    async with asyncio.TaskGroup() as group:
        group.create_task(directly(begin))


WAITS = {
    "event": (lambda: asyncio.Event().wait(), True),
    "queue": (lambda: asyncio.Queue().get(), True),
    "future": (asyncio.Future, True),
    "polling": (poll, True),
    "sleep": (lambda: asyncio.sleep(3600), False),
    "thread": (lambda: asyncio.wrap_future(concurrent.futures.Future()), False),
    "socket": (lambda: asyncio.StreamReader().read(1), False),
}
WRAPPERS = {
    "directly": directly,
    "timeout": lambda begin: asyncio.wait_for(begin(), 3600),
    "gather": lambda begin: directly(lambda: asyncio.gather(begin(), asyncio.Future())),
    "task": lambda begin: directly(lambda: asyncio.ensure_future(begin())),
    "wait": lambda begin: asyncio.wait([asyncio.ensure_future(begin())]),
    "group": in_task_group,
}


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("wait", WAITS)
async def test_only_a_wait_for_other_code_is_reported(wait, wrapper):
    (begin, expected), inspector, seen = WAITS[wait], AwaitInspector("shop"), []
    task = asyncio.create_task(WRAPPERS[wrapper](begin))
    for _ in range(5):
        await asyncio.sleep(0)
        seen.append(inspector.is_waiting_for_others(task, task.get_coro()))
    task.cancel()
    await asyncio.wait([task])
    assert any(seen) == seen[-1] == expected
