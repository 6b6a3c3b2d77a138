"""A send returns after its commit on any server, and at once in background work."""

import ast
import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import aiohttp
import anyio.from_thread
import mode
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
from onceflow.engine.output.background_work import is_background_task
from onceflow.engine.output.commit_wait import LOOP_WAITS
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver

OK = b"HTTP/1.0 200 OK\r\n\r\n"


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


def serve_with_threadsafe_calls(app, listener, handle):
    def run(function):
        asyncio.run_coroutine_threadsafe(function(), app.loop).result()

    return serve_asgi(app, listener, handle, run=run)


def serve_with_own_threads(app, listener, handle):
    return serve_asgi(app, listener, lambda: app.loop.run_in_executor(None, asyncio.run, handle()))


async def respond(handle, reader, writer):
    await reader.readuntil(b"\r\n\r\n")
    await handle()
    writer.write(OK)
    writer.close()


async def run_stream_server(listener, handle):
    async with await asyncio.start_server(partial(respond, handle), sock=listener) as server:
        await server.serve_forever()


async def run_accept_loop(listener, handle):
    listener.setblocking(False)
    async with asyncio.TaskGroup() as group:
        while True:
            client, _ = await asyncio.get_running_loop().sock_accept(listener)
            group.create_task(respond(handle, *await asyncio.open_connection(sock=client)))


@asynccontextmanager
async def serve_in_background_work(run, app, listener, handle):
    serving = app.add_future(run(listener, handle))  # as for an @app.task
    yield
    serving.cancel()
    await asyncio.wait([serving])


PASS_ON = Middleware(BaseHTTPMiddleware, dispatch=lambda request, call_next: call_next(request))
SERVERS = {
    "faust": serve_faust,
    "asgi": serve_asgi,
    "middleware": partial(serve_asgi, middleware=[PASS_ON]),
    "own-loop": partial(serve_asgi, run=lambda handle: asyncio.run(handle())),
    "from-thread": partial(serve_asgi, run=anyio.from_thread.run),
    "async-to-sync": serve_like_django,
    "threadsafe": serve_with_threadsafe_calls,
    "own-thread": serve_with_own_threads,
    "streams": partial(serve_in_background_work, run_stream_server),
    "accept-loop": partial(serve_in_background_work, run_accept_loop),
}


async def send_and_await_result(topic):
    assert (await (await topic.send(value=1))).offset >= 0


async def send_in_task_group(topic):
    async with asyncio.TaskGroup() as group:
        group.create_task(topic.send(value=1))


async def send_and_await_later(topic):
    sending = asyncio.create_task(topic.send(value=1))
    await asyncio.sleep(0)
    await sending


def get_agent(topic):
    return topic.app.agents[topic.get_topic_name()]


FORMS = {
    "send": (1, lambda topic: topic.send(value=1)),
    "app-send": (1, lambda topic: topic.app.send(topic, value=1)),
    "double-await": (1, send_and_await_result),
    "gather": (2, lambda topic: asyncio.gather(topic.send(value=1), topic.send(value=2))),
    "task-group": (1, send_in_task_group),
    "awaited-later": (1, send_and_await_later),
    "batch": (3, lambda topic: topic.send_batch([1, 2, 3])),
    "cast": (1, lambda topic: get_agent(topic).cast(1)),
    "ask-nowait": (1, lambda topic: get_agent(topic).ask_nowait(1, reply_to="replies")),
    "producer": (1, lambda topic: topic.app.producer.send(str(topic), None, b"1", *[None] * 3)),
}
"""The number of records, and the code that sends them."""


async def drain(stream):
    async for _ in stream:
        pass


def create_shop():
    app = onceflow.App("shop", strict=True, topic_partitions=1)
    orders = app.topic("orders")
    app.agent(orders)(drain)
    return app, orders


def let_views_wait(app):
    context = get_runtime(app).context
    context.mode = replace(context.mode, views_wait_for_commit=True)


def count_uncommitted(app):
    sender = get_runtime(app).sender
    return len(sender.waiting) + len(sender.in_epoch)


async def wait_until_queued(app, count):
    while count_uncommitted(app) < count:  # noqa: ASYNC110 - there is no event
        await asyncio.sleep(0.001)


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
    for form in ("cast", "ask-nowait"):
        app.agent(topics[form], name=form)(drain)
    uncommitted = {}

    async def handle():
        await send(topics[form])
        uncommitted[form] = count_uncommitted(app)

    async with (
        TopologyDriver(app, tmp_path) as driver,
        open_client(SERVERS[server], app, handle) as request,
    ):
        let_views_wait(app)
        for form, (count, send) in FORMS.items():  # noqa: B007 - `handle` reads them
            response = asyncio.create_task(request())
            await wait_until_queued(app, count)  # All records of a call share one commit.
            await asyncio.wait([response], timeout=0.01)  # A view that does not wait returns now.
            await driver.until(response)
            await driver.settle()
            assert len(driver.outputs(form)) == count
    assert uncommitted == dict.fromkeys(FORMS, 0)


async def test_the_requests_of_a_views_join_share_a_commit(tmp_path):
    app, _ = create_shop()

    @app.agent(app.topic("numbers"))
    async def double(stream):
        async for number in stream:
            yield 2 * number

    async def handle():
        assert await double.join([1, 2, 3]) == [2, 4, 6]

    async with (
        TopologyDriver(app, tmp_path) as driver,
        open_client(serve_faust, app, handle) as request,
    ):
        let_views_wait(app)
        response = asyncio.create_task(request())
        await wait_until_queued(app, 3)
        await driver.until(response)


async def run_in_task_group(work):
    async with asyncio.TaskGroup() as group:
        group.create_task(work())


async def run_in_service(work):
    await type("Loader", (mode.Service,), {"on_start": lambda _: work()})().start()


NESTINGS = {
    "directly": lambda work: work(),
    "task": lambda work: asyncio.create_task(work()),
    "gather": lambda work: asyncio.gather(work()),
    "wait": lambda work: asyncio.wait([asyncio.create_task(work())]),
    "task-group": run_in_task_group,
}


async def run_cell(work):
    cell = compile("await work()", "<cell>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    await eval(cell, {"work": work})


@pytest.mark.parametrize("place", ["script", "task", "timer", "service", "lifespan", "cell"])
async def test_background_work_sends_without_a_commit(tmp_path, place):
    begin, end = asyncio.Event(), asyncio.Event()

    async def send_twice():
        await orders.send(value=1)
        await orders.send(value=2)

    async def work():
        await begin.wait()
        begin.clear()
        for nest in NESTINGS.values():
            await nest(send_twice)
        end.set()

    async def lifespan(app):
        if place == "lifespan":
            let_views_wait(app)
            await send_twice()
        yield

    app = onceflow.App("shop", topic_partitions=1, lifespan=lifespan)
    orders = app.topic("orders")
    app.agent(orders)(drain)
    if place in {"task", "timer"}:
        (app.task if place == "task" else app.timer(0.01))(work)
    async with TopologyDriver(app, tmp_path) as driver:
        let_views_wait(app)
        begin.set()
        if place in {"script", "lifespan"}:
            await work()
        elif place in {"service", "cell"}:
            detached = asyncio.create_task((run_cell if place == "cell" else run_in_service)(work))
            detached.add_done_callback(asyncio.Task.result)
        await end.wait()
        assert count_uncommitted(app) == 2 * len(NESTINGS)
        await driver.settle()


@pytest.mark.parametrize("pool", ["default", "own"])
async def test_a_commit_and_an_agents_thread_do_not_wait_for_each_other(tmp_path, pool):
    app, orders = create_shop()

    @app.agent(app.topic("carts"))
    async def check_out(stream):
        async for cents in stream:
            await app.loop.run_in_executor(executor, asyncio.run, orders.send(value=cents))

    with ThreadPoolExecutor(1) as own:
        executor = own if pool == "own" else None
        async with TopologyDriver(app, tmp_path) as driver:
            let_views_wait(app)
            await driver.feed("carts", 7)
            await driver.settle()
            assert len(driver.outputs(orders)) == 1
            # The same thread waits when it works for other code.
            job = app.loop.run_in_executor(executor, asyncio.run, orders.send(value=8))
            assert (await driver.until(job)).done()


@pytest.mark.parametrize("count", [LOOP_WAITS - 1, LOOP_WAITS])
async def test_a_loop_that_waits_for_each_commit_is_reported(tmp_path, count):
    app, orders = create_shop()

    async def handle():
        for number in range(count):
            await orders.send(value=number)

    async with (
        TopologyDriver(app, tmp_path) as driver,
        open_client(serve_faust, app, handle) as request,
    ):
        let_views_wait(app)
        await driver.until(asyncio.create_task(request()))
        actions = [str(each) for each in driver.advice if each.name == "send_loop_waits"]
    assert ["@app.task" in each for each in actions] == [True] * (count == LOOP_WAITS)


async def is_background():
    return is_background_task()


def test_a_loop_on_the_main_thread_is_a_script_except_in_a_wsgi_request():
    def application(_environ, start_response):
        start_response("200 OK", [])
        return asyncio.run(is_background())

    assert asyncio.run(is_background())
    assert not application({}, lambda *_: None)


def test_a_request_of_pythons_own_server_is_no_script():
    seen = SimpleNamespace(is_background=None)

    class Handler(BaseHTTPRequestHandler):
        def handle(self):
            seen.is_background = asyncio.run(is_background())

    with (
        HTTPServer(("127.0.0.1", 0), Handler) as server,
        socket.create_connection(server.server_address),
    ):
        server.handle_request()
    assert seen.is_background is False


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
