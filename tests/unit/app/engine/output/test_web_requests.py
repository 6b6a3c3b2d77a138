"""The sends of a web view return after their commit, on real servers."""

import asyncio
import socket
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial

import aiohttp
import anyio.from_thread
import pytest
import uvicorn
from aiohttp import web
from asgiref.sync import async_to_sync, sync_to_async
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.responses import Response
from starlette.routing import Route

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver


@asynccontextmanager
async def serve_faust(app, listener, handle):
    @app.page("/order")
    async def order(view, _request):
        await handle()
        return view.json({})

    runner = web.AppRunner(app.web.web_app)
    await runner.setup()
    await web.SockSite(runner, listener).start()
    yield
    await runner.cleanup()


@asynccontextmanager
async def serve_asgi(_app, listener, handle, middleware=(), run=None):
    async def order(_request):
        await handle()
        return Response()

    def order_in_thread(_request):
        run(handle)
        return Response()

    api = Starlette(
        routes=[Route("/order", order_in_thread if run else order)], middleware=middleware
    )
    server = uvicorn.Server(uvicorn.Config(api, log_config=None, ws="none"))
    serving = asyncio.create_task(server.serve([listener]))
    yield
    server.should_exit = True
    await serving


def serve_like_django(app, listener, handle):
    return serve_asgi(app, listener, sync_to_async(async_to_sync(handle), thread_sensitive=False))


PASS_ON = Middleware(BaseHTTPMiddleware, dispatch=lambda request, call_next: call_next(request))
SERVERS = {
    "faust": serve_faust,
    "asgi": serve_asgi,
    "middleware": partial(serve_asgi, middleware=[PASS_ON]),
    "own-loop": partial(serve_asgi, run=lambda handle: asyncio.run(handle())),
    "from-thread": partial(serve_asgi, run=anyio.from_thread.run),
    "async-to-sync": serve_like_django,
}


async def send_and_await_result(topic):
    assert (await (await topic.send(value=1))).offset >= 0


async def send_in_task_group(topic):
    async with asyncio.TaskGroup() as group:
        group.create_task(topic.send(value=1))


FORMS = {
    "send": (1, lambda topic: topic.send(value=1)),
    "app-send": (1, lambda topic: topic.app.send(topic, value=1)),
    "double-await": (1, send_and_await_result),
    "gather": (2, lambda topic: asyncio.gather(topic.send(value=1), topic.send(value=2))),
    "task-group": (1, send_in_task_group),
    "batch": (3, lambda topic: topic.send_batch([1, 2, 3])),
}
"""The number of records, and the code that sends them."""


def create_shop():
    app = onceflow.App("shop", strict=True, topic_partitions=1)
    orders = app.topic("orders")

    @app.agent(orders)
    async def read(stream):
        async for _ in stream:
            pass

    return app, orders


def let_views_wait(app):
    context = get_runtime(app).context
    context.mode = replace(context.mode, views_wait_for_commit=True)


@asynccontextmanager
async def open_client(serve, app, handle):
    """Serve ``handle`` as a view, and yield a function that requests it."""

    async def request():
        async with session.get(f"http://127.0.0.1:{listener.getsockname()[1]}/order") as response:
            await response.read()
            assert response.status == 200

    with socket.create_server(("127.0.0.1", 0)) as listener:
        async with serve(app, listener, handle), aiohttp.ClientSession() as session:
            yield request


@pytest.mark.parametrize("server", SERVERS)
async def test_a_views_sends_are_committed_when_they_return(tmp_path, server):
    app, _ = create_shop()
    topics = {form: app.topic(form) for form in FORMS}
    sender = get_runtime(app).sender
    uncommitted = {}

    async def handle():
        await send(topics[form])
        uncommitted[form] = len(sender.waiting) + len(sender.in_epoch)

    async with (
        TopologyDriver(app, tmp_path) as driver,
        open_client(SERVERS[server], app, handle) as request,
    ):
        let_views_wait(app)
        for form, (count, send) in FORMS.items():  # noqa: B007 - `handle` reads them
            response = asyncio.create_task(request())
            # All records of a call are queued before the first commit.
            while len(sender.waiting) + len(sender.in_epoch) < count:  # noqa: ASYNC110 - no event
                await asyncio.sleep(0.001)
            await driver.until(response)
            assert len(driver.outputs(form)) == count
    assert uncommitted == dict.fromkeys(FORMS, 0)


async def test_a_send_without_a_commit_times_out(tmp_path):
    app, orders = create_shop()

    async def handle():
        with pytest.raises(TimeoutError, match=r"orders was not committed.*send_soon"):
            await orders.send(value=1)

    async with TopologyDriver(app, tmp_path), open_client(serve_faust, app, handle) as request:
        let_views_wait(app)
        context = get_runtime(app).context
        context.settings = context.settings.model_copy(update={"record_timeout_s": 0.01})
        await request()


async def test_tasks_and_plain_threads_do_not_wait_for_the_commit(tmp_path):
    app, orders = create_shop()
    async with TopologyDriver(app, tmp_path) as driver:
        let_views_wait(app)
        await asyncio.create_task(orders.send(value=1))
        await asyncio.to_thread(asyncio.run, orders.send(value=2))
        assert not driver.outputs(orders)
        await driver.settle()
        assert len(driver.outputs(orders)) == 2


async def test_a_test_can_commit_after_the_response(tmp_path):
    app, orders = create_shop()
    handle = partial(orders.send, value=1)
    async with (
        TopologyDriver(app, tmp_path) as driver,
        open_client(serve_faust, app, handle) as request,
    ):
        await request()
        await driver.settle()
        assert len(driver.outputs(orders)) == 1
