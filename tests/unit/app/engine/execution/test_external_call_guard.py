"""External calls of code that processes a record are blocked in shadow mode."""

from __future__ import annotations

import asyncio
import logging
import os
import smtplib
import socket
import subprocess
import sys
import threading
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import urlopen

import aiohttp
import grpc
import httpx2
import psycopg
import pymysql
import pytest
import requests
import uvloop
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor

import onceflow
from onceflow.decisions.upgrade.cutover import UpgradeRole, UpgradeStage
from onceflow.engine.queries.table_lookup import TableLookups
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.observe.log_events import LogEvent
from onceflow.schemas.registry import RegistryClient
from onceflow.testing import TopologyDriver

HOST = "127.0.0.1"


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.paths.append(self.path)
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    do_POST = do_GET  # noqa: N815

    def log_message(self, *_):
        pass


@pytest.fixture
def service():
    with ThreadingHTTPServer((HOST, 0), Handler) as server:
        server.paths, server.port = [], server.server_port
        server.url = f"http://{HOST}:{server.port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def shop(**options):
    app = onceflow.App("shop-v2", topic_partitions=1, on_error="dead_letter", **options)
    return app, app.topic("orders", value_type=int)


def assume(app, stage):
    """Give a running application a role, without another version."""
    succession = get_runtime(app).context.upgrade
    succession.latest_role = UpgradeRole(stage, "", succession.latest_role.number + 1)
    succession.adopt_latest_role()


@asynccontextmanager
async def standby(app, directory):
    async with TopologyDriver(app, directory) as driver:
        assume(app, UpgradeStage.SHADOW)
        yield driver


async def expect_stop(driver, match="--with-calls"):
    await driver.feed("orders", 1)
    with pytest.raises(ConfigError, match=match) as stopped:
        await driver.settle()
    assert stopped.value.exit_code == 2


def in_thread(service):
    def call():
        with suppress(ConfigError):
            urlopen(service.url).close()

    thread = threading.Thread(target=call)
    thread.start()
    thread.join()


async def with_aiohttp(service):
    async with aiohttp.ClientSession() as session:
        await session.get(service.url)


async def with_httpx(service):
    async with httpx2.AsyncClient(verify=False) as client:
        await client.get(service.url)


async def with_datagram(service):
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        sender.sendto(b"1", (HOST, service.port))


def with_grpc(service):
    with grpc.insecure_channel(f"{HOST}:{service.port}") as channel:
        channel.unary_unary("/charge")(b"", timeout=1)


CALLS = {
    "aiohttp": with_aiohttp,
    "asyncio": lambda s: asyncio.open_connection(HOST, s.port),
    "datagram": with_datagram,
    "executor": lambda s: asyncio.get_running_loop().run_in_executor(None, urlopen, s.url),
    "grpc": with_grpc,
    "httpx": with_httpx,
    "program": lambda _: subprocess.run(["/bin/true"], check=True),
    "psycopg": lambda s: psycopg.connect(host=HOST, port=s.port, connect_timeout=2),
    "psycopg async": lambda s: psycopg.AsyncConnection.connect(host=HOST, port=s.port),
    "pymysql": lambda s: pymysql.connect(host=HOST, port=s.port, read_timeout=1),
    "requests": lambda s: requests.get(s.url, timeout=5),
    "shell": lambda _: os.system("true"),
    "smtplib": lambda s: smtplib.SMTP(HOST, s.port, timeout=1),
    "task": lambda s: asyncio.create_task(with_aiohttp(s)),
    "thread": in_thread,
    "to_thread": lambda s: asyncio.to_thread(urlopen, s.url),
    "urllib": lambda s: urlopen(s.url),
}


@pytest.mark.parametrize("name", CALLS)
async def test_a_call_stops_the_worker_although_the_agent_catches_the_error(
    name, service, tmp_path
):
    app, orders = shop()

    @app.agent(orders)
    async def charge(stream):
        async for _ in stream:
            with suppress(Exception):
                if (pending := CALLS[name](service)) is not None:
                    await pending

    async with standby(app, tmp_path) as driver:
        await expect_stop(driver, "Agent .*charge tried to .* --with-calls")
    assert service.paths == []


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
@pytest.mark.parametrize("client", ["aiohttp", "httpx", "requests", "stream", "new"])
def test_a_connection_that_was_opened_earlier_is_blocked(client, new_loop, service, tmp_path):
    async def run():
        app, orders = shop()
        _, writer = await asyncio.open_connection(HOST, service.port)
        async with httpx2.AsyncClient(verify=False) as pool:
            calls = {
                "aiohttp": lambda: app.http_client.get(service.url),
                "httpx": lambda: pool.get(service.url),
                "requests": lambda: asyncio.to_thread(session.get, service.url),
                "stream": lambda: asyncio.sleep(0, writer.write(b"GET / HTTP/1.1\r\n\r\n")),
                "new": lambda: with_httpx(service),
            }

            @app.agent(orders)
            async def charge(stream):
                async for _ in stream:
                    await calls[client]()

            with requests.Session() as session, closing(writer):
                async with standby(app, tmp_path) as driver:
                    await calls[client]()
                    await expect_stop(driver)

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(run())
    assert len(service.paths) <= 1


@pytest.mark.parametrize("place", ["ahead", "sink", "timer", "helper task"])
async def test_all_code_that_works_for_a_record_is_guarded(place, service, tmp_path):
    app, orders = shop()
    queue = asyncio.Queue()

    async def call(*_):
        await with_aiohttp(service)

    async def drain():
        with suppress(ConfigError):
            await call(await queue.get())

    timers = app.Timers("due", on_due=call)
    options = {"ahead": {"ahead": call}, "sink": {"sink": [call]}}.get(place, {})

    @app.agent(orders, **options)
    async def charge(stream):
        helper = asyncio.create_task(drain())
        try:
            async for event in stream.events():
                if place == "timer":
                    timers.set("ann", event.timestamp - 1)
                elif place == "helper task":
                    queue.put_nowait(1)
                    await helper
                yield 1
        finally:
            helper.cancel()

    async with TopologyDriver(app, tmp_path) as driver:
        context = get_runtime(app).context
        context.mode = replace(context.mode, on_repeated_call=context.fail)
        get_runtime(app).call_guard.apply_role()
        assert app.is_shadow
        await expect_stop(driver, "A replay or an audit .* --with-calls")
    assert service.paths == []


async def test_calls_that_are_not_effects_of_a_record_are_allowed(service, tmp_path):
    app, orders = shop()
    logger = logging.Logger("charges")  # noqa: LOG001
    handler = logging.Handler()
    handler.emit = lambda _: urlopen(f"{service.url}/log").close()
    logger.addHandler(handler)
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(OTLPSpanExporter(f"{service.url}/span")))

    @app.agent(orders)
    async def charge(stream):
        async for _ in stream:
            logger.warning("charged")
            provider.get_tracer("shop").start_span("charge").end()
            await asyncio.get_running_loop().run_in_executor(None, int)

    async with standby(app, tmp_path) as driver:
        await driver.feed("orders", 1)
        await driver.settle()
        # The pool's thread was started for a record, and now works for somebody else.
        (await asyncio.to_thread(urlopen, f"{service.url}/task")).close()
    provider.shutdown()
    assert service.paths == ["/log", "/span", "/task"]


async def test_lookups_and_the_schema_registry_are_not_blocked(service, tmp_path):
    app, orders = shop()
    table = app.Table("spent", default=int)

    async def ask_owner(_):
        await asyncio.create_task(with_aiohttp(service))
        return {"partition": None, "as_of": {}}

    async def balance(_):
        await table.lookup("ann")

    @app.agent(orders, ahead=balance)
    async def charge(stream):
        async for _ in stream:
            with closing(RegistryClient(service.url)) as registry, suppress(Exception):
                await asyncio.to_thread(registry.fetch_latest, "orders")

    async with standby(app, tmp_path) as driver:
        get_runtime(app).lookup_client.look_up = TableLookups(ask_owner).look_up
        await driver.feed("orders", 1)
        await driver.settle()
    assert service.paths[0] == "/"
    assert "/subjects/orders" in service.paths[-1]


@pytest.mark.parametrize("permission", ["setting", "upgrade", "cutover"])
async def test_calls_can_be_permitted(permission, service, tmp_path):
    app, orders = shop(shadow_calls="allow" if permission == "setting" else "refuse")

    @app.agent(orders)
    async def charge(stream):
        async for _ in stream:
            await with_aiohttp(service)

    async with standby(app, tmp_path) as driver:
        get_runtime(app).context.upgrade.allows_calls = permission == "upgrade"
        if permission == "cutover":
            assert "send" in vars(socket.socket)
            assume(app, UpgradeStage.ACTIVE)
            assert "send" not in vars(socket.socket)
        await driver.feed("orders", 1)
        await driver.settle()
    assert service.paths == ["/"]


async def test_a_library_that_is_imported_later_is_guarded(service, tmp_path, monkeypatch):
    (tmp_path / "psycopg2.py").write_text("def _connect(dsn): return dsn")
    monkeypatch.syspath_prepend(tmp_path)
    app, orders = shop()

    @app.agent(orders)
    async def charge(stream):
        async for _ in stream:
            __import__("psycopg2")._connect(service.url)

    try:
        async with standby(app, tmp_path / "data") as driver:
            await expect_stop(driver, "access a database")
    finally:
        del sys.modules["psycopg2"]


async def test_a_driver_that_cannot_be_guarded_is_reported(tmp_path, monkeypatch, caplog):
    monkeypatch.setitem(sys.modules, "pyodbc", sys)
    app, _ = shop()
    async with standby(app, tmp_path):
        assert LogEvent.CALLS_NOT_BLOCKED in caplog.text


async def test_async_calls_are_made_only_for_records_that_this_version_processes(tmp_path):
    app, orders = shop()
    called, seen = [], asyncio.Queue()

    async def rate(order):
        called.append(order)
        return app.is_shadow

    @app.agent(orders, ahead=rate)
    async def charge(stream):
        async for pair in stream:
            seen.put_nowait(pair)

    async with standby(app, tmp_path) as driver:
        get_runtime(app).context.upgrade.limits = {Partition("orders", 0): 2}
        await driver.feed_many("orders", [(None, number) for number in range(4)])
        assert [await seen.get(), await seen.get()] == [(0, True), (1, True)]
        assert called == [0, 1]
        assume(app, UpgradeStage.ACTIVE)
        await driver.feed("orders", 4)
        await driver.settle()
    assert [seen.get_nowait() for _ in range(3)] == [(2, False), (3, False), (4, False)]
    assert called == [0, 1, 2, 3, 4]


async def test_a_version_that_becomes_inactive_drops_its_waiting_calls(tmp_path):
    app, orders = shop()
    called, seen, may_return = asyncio.Queue(), [], asyncio.Event()

    async def rate(order):
        called.put_nowait(order)
        await may_return.wait()

    @app.agent(orders, ahead=rate, at_once=1)
    async def charge(stream):
        async for order, _ in stream:
            seen.append(order)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("orders", [(None, 0), (None, 1)])
        assert await called.get() == 0
        assume(app, UpgradeStage.INACTIVE)
        assert not get_runtime(app).intake.calls.is_busy
        may_return.set()
        assume(app, UpgradeStage.ACTIVE)
        await driver.feed("orders", 2)
        await driver.settle()
    assert seen == [0, 1, 2]
