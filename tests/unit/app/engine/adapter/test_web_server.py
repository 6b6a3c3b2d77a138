"""Faust's web server exposes nothing by default, and the workers of a host share the ports."""

from __future__ import annotations

import aiohttp
import faust
import pytest
from yarl import URL

from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError
from onceflow.localkafka.cluster_config import find_free_ports

DEFAULT_PORT = 6066


@pytest.fixture
async def serve():
    """Start the web server of an app, mostly with a view; return the app and how it left."""
    servers = []

    async def start(*, has_view=True, prepare=lambda app: None, **options):
        app = faust.App("viewed", broker="onceflow://localhost:1", **options)
        app.Table("spent", default=int)

        async def port(web, request):
            return web.json(app.conf.web_port)

        if has_view:
            app.page("/port")(port)

        prepare(app)
        left = []
        get_runtime(app).context.exit_with_error = lambda error, code: left.append((error, code))
        app.web.init_server()
        servers.append(app.web)
        await app.web.start_server()
        return app, left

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
    assert DEFAULT_PORT <= first.conf.web_port < second.conf.web_port
    assert second.conf.canonical_url.port == second.conf.web_port
    assert [await seen_at(each.conf.web_port) for each in (first, second)] == [
        first.conf.web_port,
        second.conf.web_port,
    ]
    assert not left
    assert "web_port_taken" in caplog.text


def list_hosts(app):
    return [host for host, *_ in app.web._runner.addresses]


def list_diagnostics(app):
    return [each.name for each in get_runtime(app).context.diagnostics.found]


async def request(app, path):
    url = f"http://127.0.0.1:{app.conf.web_port}{path}"
    async with aiohttp.ClientSession() as session, session.get(url) as response:
        return response.status, await response.text()


async def test_by_default_only_the_views_answer_and_only_on_loopback(serve):
    app, _ = await serve()
    assert list_hosts(app) == ["127.0.0.1"]
    paths = {each.canonical for each in app.web.web_app.router.resources()}
    assert {path: await request(app, path) for path in paths} == {
        "/": (200, '{"status":"OK"}'),
        "/port": (200, str(app.conf.web_port)),
    }
    for path in ("/table/", "/table/spent/", "/table/spent/ann/", "/router/"):
        assert (await request(app, path))[0] == 404
    assert list_diagnostics(app) == ["web_loopback_only"]


@pytest.mark.parametrize("options", [{}, {"web_cors_options": {"*": {}}}])
async def test_an_app_without_views_does_not_listen(serve, options):
    app, left = await serve(has_view=False, **options)
    assert (list_hosts(app), list_diagnostics(app), left) == ([], [], [])


async def answer(view, _request):
    return view.json("view")


def add_blueprint(app):
    blueprint = faust.web.Blueprint("shop")
    blueprint.route("/order")(answer)
    app.web.blueprints.add("/shop", blueprint)


@pytest.mark.parametrize(
    ("prepare", "path"), [(lambda app: app.page("/")(answer), "/"), (add_blueprint, "/shop/order")]
)
async def test_any_view_starts_the_server(serve, prepare, path):
    app, _ = await serve(has_view=False, prepare=prepare)
    assert await request(app, path) == (200, '"view"')


async def test_the_table_routes_can_be_enabled(serve):
    app, _ = await serve(has_view=False, web_tables_enabled=True)
    status, text = await request(app, "/table/")
    assert (status, "spent" in text) == (200, True)


@pytest.mark.parametrize(
    ("options", "assigned", "bind", "count"),
    [
        ({}, None, "127.0.0.1", 1),
        ({"web_enabled": False}, None, "127.0.0.1", 0),
        ({"web_bind": "127.0.0.1"}, None, "127.0.0.1", 0),
        ({"web_bind": "0.0.0.0"}, None, "0.0.0.0", 0),
        ({}, "127.0.0.1", "127.0.0.1", 0),
        ({}, "0.0.0.0", "0.0.0.0", 0),  # as `faust worker --web-bind` does
    ],
)
def test_a_check_reports_only_views_on_the_default_address(options, assigned, bind, count):
    app = faust.App("viewed", broker="onceflow://localhost:1", **options)
    add_blueprint(app)
    if assigned:
        app.conf.web_bind = assigned
    for check in get_runtime(app).context.declaration_checks:
        check()
    assert (app.conf.web_bind, list_diagnostics(app)) == (bind, ["web_loopback_only"] * count)


async def test_a_request_is_forwarded_over_loopback_and_a_failure_names_web_bind(serve):
    def forward(app):
        @app.page("/port")
        async def relay(view, incoming):
            return await app.router._relay_request(target, view.web, incoming)

    owner, _ = await serve(web_host="worker.invalid")
    app, _ = await serve(has_view=False, prepare=forward, web_host="worker.invalid")
    async with app.http_client:
        target = owner.conf.canonical_url
        assert await seen_at(app.conf.web_port) == owner.conf.web_port
        target = URL(f"http://127.0.0.1:{find_free_ports(1)[0]}")
        status, text = await request(app, "/port")
    assert (status, "web_bind" in text) == (503, True)


async def test_a_configured_port_that_is_in_use_stops_the_worker(serve):
    first, _ = await serve()
    second, left = await serve(web_port=first.conf.web_port)
    [(error, exit_code)] = left
    assert isinstance(error, ConfigError)
    assert exit_code == 2
    assert str(first.conf.web_port) in str(error)
    assert second.conf.web_port == first.conf.web_port


async def test_an_explicit_canonical_url_is_kept(serve):
    await serve()
    app, _ = await serve(canonical_url="http://shop.example")
    assert str(app.conf.canonical_url) == "http://shop.example"
