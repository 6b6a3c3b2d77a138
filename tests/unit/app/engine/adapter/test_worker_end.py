"""A worker's process exits as soon as nothing is left to do."""

from __future__ import annotations

import asyncio
import threading

import faust
import pytest

import onceflow
from harness.driver.rebalancing import RebalanceDriver
from harness.driver.table_driver import make_app
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.engine.adapter import worker as worker_module
from onceflow.engine.adapter.worker import Worker
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.stores import store_manager
from onceflow.engine.tasks import task_manager
from onceflow.errors import TopologyError
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver


@pytest.fixture
def worker():
    loop = asyncio.new_event_loop()
    yield Worker(make_app(), loop=loop, override_logging=False)
    loop.close()


def test_tasks_left_behind_may_end_by_themselves_and_nothing_waits_longer(worker, monkeypatch):
    monkeypatch.setattr(worker_module, "LEFT_TASKS_S", 3600.0)
    done = []

    async def left(depth):
        await asyncio.sleep(0)
        if depth:
            left_too.append(asyncio.ensure_future(left(depth - 1)))
        done.append(depth)

    left_too = [worker.loop.create_task(left(2))]
    worker._gather_all()
    worker.loop.run_until_complete(worker._sentinel_task())
    assert done == [2, 1, 0]


def test_tasks_that_do_not_end_are_cancelled_and_may_tidy_up(worker, monkeypatch):
    monkeypatch.setattr(worker_module, "LEFT_TASKS_S", 0.0)
    done = []

    async def endless():
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            done.append("tidy")

    task = worker.loop.create_task(endless())
    worker._gather_all()
    monkeypatch.setattr(worker_module, "LEFT_TASKS_S", 3600.0)
    worker.loop.run_until_complete(worker._sentinel_task())
    assert (done, task.cancelled()) == (["tidy"], True)


async def test_a_rejected_start_exits_with_the_exit_code_of_the_error():
    class Declaring(faust.Service):
        async def on_start(self):
            raise TopologyError("three replicas on one broker")

    app, left = make_app(), []
    get_runtime(app).context.exit_with_error = lambda error, code: left.append((str(error), code))
    worker = Worker(app, Declaring(), override_logging=False)
    with pytest.raises(TopologyError):
        await worker.start()
    assert left == [("three replicas on one broker", 2)]
    await worker.stop()


async def test_a_stopped_worker_leaves_no_task_behind():
    runtime = get_runtime(make_app())
    epochs = runtime.create_epoch_driver()
    epochs.start()
    epochs.inbox.post(ev.StopRequested())
    await epochs.inbox.stopped.wait()
    await runtime.inbox.cancel_jobs()
    assert epochs._loop_task.done()


async def test_a_worker_that_fails_in_a_rebalance_leaves_no_store_open(tmp_path, monkeypatch):
    """A partition that comes back while its store is still being closed."""
    closing, ending = threading.Event(), threading.Event()
    close_stores, close_all = store_manager._close_stores, task_manager.TaskManager.close_all

    def close_late(stores):
        closing.set()
        assert ending.wait(60)
        close_stores(stores)

    async def end(self):
        ending.set()
        await close_all(self)

    monkeypatch.setattr(store_manager, "_close_stores", close_late)
    monkeypatch.setattr(task_manager.TaskManager, "close_all", end)

    def counting():
        app = onceflow.App("killed", topic_partitions=1)
        counts = app.Table("counts", default=int)

        @app.agent(app.topic("clicks", key_type=str, value_type=str))
        async def count(stream):
            async for event in stream.events():
                counts[event.key] += 1

        return app

    app = counting()
    group, driver = RebalanceDriver(app), TopologyDriver(app, tmp_path)
    async with driver:
        await group.lose(Partition("clicks", 0))
        assert await asyncio.to_thread(closing.wait, 60)
        group.assign(Partition("clicks", 0))
        driver._on_worker_exit(RuntimeError("killed"), 9)
    async with TopologyDriver(counting(), tmp_path) as driver:
        await driver.feed("clicks", "", key="a")
        await driver.settle()
        assert driver.table("counts") == {"a": 1}
