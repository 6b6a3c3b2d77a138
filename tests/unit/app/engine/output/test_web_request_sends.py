"""A web view that responds before its record is committed gets advice, on real servers."""

import asyncio
import socket
from contextlib import asynccontextmanager, suppress
from functools import partial

import aiohttp
import pytest
import uvicorn
from aiohttp import web
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.responses import Response
from starlette.routing import Route

import onceflow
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
async def serve_asgi(_app, listener, handle, middleware=()):
    async def order(_request):
        await handle()
        return Response()

    api = Starlette(routes=[Route("/order", order)], middleware=middleware)
    server = uvicorn.Server(uvicorn.Config(api, log_config=None, ws="none"))
    serving = asyncio.create_task(server.serve([listener]))
    yield
    server.should_exit = True
    await serving


PASS_ON = Middleware(BaseHTTPMiddleware, dispatch=lambda request, call_next: call_next(request))
SERVERS = [serve_faust, serve_asgi, partial(serve_asgi, middleware=[PASS_ON])]


def create_shop():
    app = onceflow.App("shop", strict=True, topic_partitions=1)
    orders = app.topic("orders", value_serializer="raw")

    @app.agent(orders)
    async def read(stream):
        async for _ in stream:
            pass

    return app, orders


@pytest.mark.parametrize("serve", SERVERS)
async def test_only_a_response_before_the_commit_is_reported(tmp_path, serve):
    app, _ = create_shop()
    topics = {form: app.topic(form) for form in ("awaited", "timed-out", "queued")}

    async def handle():
        committed = await topics[form].send(value=1)
        if form == "awaited":
            await committed
        elif form == "timed-out":
            with suppress(TimeoutError):
                await asyncio.wait_for(committed, 0)

    async def request():
        async with session.get(f"http://127.0.0.1:{listener.getsockname()[1]}/order") as response:
            assert (response.status, await response.read() in {b"", b"{}"}) == (200, True)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        async with TopologyDriver(app, tmp_path) as driver:
            async with serve(app, listener, handle), aiohttp.ClientSession() as session:
                for form in topics:
                    await (driver.until(request()) if form == "awaited" else request())
                    assert len(driver.outputs(form)) == (form == "awaited")
            found = [(each.selector, each.code.rpartition(":")[0]) for each in driver.advice]
    assert found == [("response_before_commit:queued", __file__)]


async def test_a_task_need_not_wait_for_the_commit(tmp_path):
    app, orders = create_shop()
    async with TopologyDriver(app, tmp_path) as driver:
        await asyncio.create_task(orders.send(value=b"1"))
        await driver.settle()
        assert (len(driver.outputs(orders)), driver.advice) == (1, [])
