"""Adapts Faust's web server, which has no authentication, so that it exposes nothing by default.

The server listens only if the app has views, and on loopback unless the user has set ``web_bind``.
Faust's routes for tables are off unless the user enables them.

Several workers can run on one host: if the default port is taken, a worker uses the next free
port, as the status page does. If the user has set a port, that port must be free.
"""

from __future__ import annotations

from errno import EADDRINUSE
from typing import Any, Final, cast

from faust.types import AppT
from faust.web.apps import production_index
from faust.web.drivers import aiohttp

from onceflow.engine.adapter.faust_settings import is_setting_explicit, set_without_warning
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError
from onceflow.limits import HTTP_PORTS_TRIED_MAX
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

log = EventLogger(__name__)


class _DefaultAddress(str):
    """An address that differs by identity from an equal one that the user assigns."""

    __slots__ = ()


DEFAULT_BIND: Final = _DefaultAddress("127.0.0.1")

_DEFAULTS: Final = {
    "web_bind": DEFAULT_BIND,
    "web_router_enabled": False,
    "web_tables_enabled": False,
}
"""The defaults that replace Faust's, with which anyone on the network can read all tables."""


class Web(aiohttp.Web):
    """Faust's web server, changed to listen only for views, on the next free port.

    ``conf.web_port`` and ``conf.canonical_url`` hold the address that is actually used.
    """

    production_blueprints = ()
    """Faust's index page is no reason to listen, so `start_server` adds it."""

    @property
    def has_views(self) -> bool:
        """Whether the server has a route, or a blueprint that will add some."""
        blueprints = cast("Any", self.blueprints)._enabled  # noqa: SLF001 - not applied until startup
        return bool(blueprints or self.web_app.router.resources())

    async def start_server(self) -> None:
        """Start listening, if there are views. If the default port is taken, try the next ones.

        If the server cannot listen, stop the worker with exit code 2.
        """
        paths = {resource.canonical for resource in self.web_app.router.resources()}
        if paths and "/" not in paths:
            production_index.blueprint.register(self.app)
        await self._runner.setup()
        if not paths:
            return
        report_loopback_only(self.app)
        conf = self.app.conf
        wanted = conf.web_port
        is_fixed = is_setting_explicit(self.app, "web_port") or conf.web_transport.scheme != "tcp"
        last = wanted if is_fixed else wanted + HTTP_PORTS_TRIED_MAX
        while True:
            try:
                await self._create_site().start()
                break
            except OSError as error:
                if error.errno != EADDRINUSE or conf.web_port >= last:
                    get_runtime(self.app).context.fail(_listen_error(error))
                    return
                set_web_port(self.app, conf.web_port + 1)
        if conf.web_port != wanted:
            log.warning(
                LogEvent.WEB_PORT_TAKEN,
                taken=wanted,
                used=conf.web_port,
                action="set web_port to choose the port for the app's web views",
            )


def apply_web_defaults(app: AppT, conf: Any) -> None:
    """Replace Faust's defaults for the web server in ``conf``, the settings of ``app``."""
    for name, value in _DEFAULTS.items():
        if not is_setting_explicit(app, name, conf):
            set_without_warning(conf, name, value)


def report_loopback_only(app: Any) -> None:
    """Report web views that other hosts cannot reach only because that is the default."""
    conf = app.conf
    is_tcp = conf.web_enabled and conf.web_transport.scheme == "tcp"
    if not is_tcp or conf.web_bind is not DEFAULT_BIND:
        return
    has_own_server = app._web_server_service is not None  # noqa: SLF001 - set by `app.web_server`
    if has_own_server or not isinstance(app.web, Web) or app.web.has_views:
        get_runtime(app).context.diagnostics.report(
            DiagnosticKind.WEB_LOOPBACK_ONLY,
            meaning=f"the web views listen on loopback only ({DEFAULT_BIND}), so other hosts and "
            "containers cannot reach them",
        )


def set_web_port(app: AppT, port: int) -> None:
    """Set the port of the web server.

    The worker's URL is updated too, unless the app has set that URL explicitly.
    """
    conf = app.conf
    changed: dict[str, object] = {"web_port": port}
    if not is_setting_explicit(app, "canonical_url"):
        changed["canonical_url"] = f"http://{conf.web_host}:{port}"
    for name, value in changed.items():
        set_without_warning(conf, name, value)


def _listen_error(error: OSError) -> ConfigError:
    config_error = ConfigError(
        f"Faust's web server cannot listen on its port: {error.strerror}. No records were "
        "processed. Stop the process that uses the port, or set a different web_port."
    )
    config_error.__cause__ = error
    return config_error
