"""Faust's web server, where several workers of a host serve the same views."""

from __future__ import annotations

import aiohttp
import faust
import pytest

from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError

DEFAULT_PORT = 6066


@pytest.fixture
async def serve():
    """Start the web server of an app, mostly with a view; return its settings and how it left."""
    servers = []

    async def start(*, has_view=True, **options):
        app = faust.App("viewed", broker="onceflow://localhost:1", web_bind="127.0.0.1", **options)

        async def port(web, request):
            return web.json(app.conf.web_port)

        if has_view:
            app.page("/port")(port)

        left = []
        get_runtime(app).context.exit_with_error = lambda error, code: left.append((error, code))
        app.web.init_server()
        servers.append(app.web)
        await app.web.start_server()
        return app.conf, left

    yield start
    for server in servers:
        await server.stop_server()


async def seen_at(port):
    async with (
        aiohttp.ClientSession() as session,
        session.get(f"http://127.0.0.1:{port}/port") as response,
    ):
        return await response.json()


async def test_workers_of_one_host_serve_their_views_each_at_a_port_of_its_own(serve, caplog):
    first, _ = await serve()
    second, left = await serve()
    assert DEFAULT_PORT <= first.web_port < second.web_port
    assert second.canonical_url.port == second.web_port
    assert [await seen_at(each.web_port) for each in (first, second)] == [
        first.web_port,
        second.web_port,
    ]
    assert not left
    assert "web_port_taken" in caplog.text


async def test_an_app_without_views_does_not_log_a_web_port(serve, caplog):
    first, _ = await serve()
    caplog.clear()  # another program may have the port that the first one wants
    second, left = await serve(has_view=False)
    assert first.web_port < second.web_port
    assert not left
    assert "web_port_taken" not in caplog.text


async def test_a_configured_port_that_is_in_use_stops_the_worker(serve):
    first, _ = await serve()
    second, left = await serve(web_port=first.web_port)
    [(error, exit_code)] = left
    assert isinstance(error, ConfigError)
    assert exit_code == 2
    assert str(first.web_port) in str(error)
    assert second.web_port == first.web_port


async def test_an_explicit_canonical_url_is_kept(serve):
    await serve()
    conf, _ = await serve(canonical_url="http://shop.example")
    assert str(conf.canonical_url) == "http://shop.example"
