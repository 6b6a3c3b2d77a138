"""``App(lifespan=...)`` in the test driver. `simulation.slow_agents` covers workers."""

import asyncio
from contextlib import asynccontextmanager, contextmanager

import pytest

import onceflow
from onceflow.errors import ConfigError, OnceflowError
from onceflow.testing import TopologyDriver, WorkerFailed


async def test_lifespan_surrounds_the_agents_in_one_task(tmp_path):
    steps = []

    async def lifespan(app):
        task = asyncio.current_task()
        steps.append(app)
        await app.send("in", value=1)
        yield
        steps.append(asyncio.current_task() is task)

    app = onceflow.App("lifespan", lifespan=lifespan)

    @app.agent(app.topic("in"))
    async def read(stream):
        async for value in stream:
            steps.append(str(value))  # noqa: PERF401

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.settle()
    assert steps == [app, "1", True]


class PanicException(BaseException):
    """As extensions in Rust raise it."""


@pytest.mark.parametrize("kind", [OSError, PanicException])
@pytest.mark.parametrize("when", ["before", "after"])
async def test_lifespan_errors_fail_the_test(tmp_path, when, kind):
    async def lifespan(_):
        if when == "after":
            yield
        raise kind("no model")

    app = onceflow.App("lifespan", lifespan=lifespan)
    with pytest.raises((WorkerFailed, OnceflowError), match=f"{when} its yield.*no model"):
        async with TopologyDriver(app, tmp_path):
            pass


async def test_a_lifespan_that_ends_early_stops_the_worker(tmp_path):
    lost, closed = asyncio.Event(), asyncio.Event()

    async def keep_alive():
        await lost.wait()
        raise OSError

    async def lifespan(_):
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(keep_alive())
                yield
        except* OSError:
            closed.set()

    async def run():
        async with TopologyDriver(onceflow.App("lifespan", lifespan=lifespan), tmp_path) as driver:
            lost.set()
            await closed.wait()
            await driver.settle()

    with pytest.raises((WorkerFailed, OnceflowError), match="ended while the worker was running"):
        await run()


async def _without_app():
    yield


def _synchronous(_):
    yield


@pytest.mark.parametrize(
    "wrong", [1, asyncio.sleep, asynccontextmanager(_without_app), contextmanager(_synchronous)]
)
def test_lifespan_of_the_wrong_kind_is_rejected(wrong):
    with pytest.raises(ConfigError, match="async context manager"):
        onceflow.App("lifespan", lifespan=wrong)
