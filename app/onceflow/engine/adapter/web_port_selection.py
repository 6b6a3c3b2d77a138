"""Adapts Faust's web server so that several workers can run on one host.

If the default port is taken, the worker uses the next free port, as the status page does. The
worker logs the new port if the app has its own views. If the user has set a port, that port must be
free.
"""

from __future__ import annotations

from errno import EADDRINUSE

from faust.types import AppT
from faust.web.drivers import aiohttp

from onceflow.engine.adapter.faust_settings import is_setting_explicit, set_without_warning
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError
from onceflow.limits import HTTP_PORTS_TRIED_MAX
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

log = EventLogger(__name__)


class Web(aiohttp.Web):
    """Faust's web server, changed to use the next free port if the default port is taken.

    ``conf.web_port`` and ``conf.canonical_url`` hold the address that is actually used.
    """

    async def start_server(self) -> None:
        """Start listening. If the default port is taken, try the next higher port numbers.

        If the server cannot listen, stop the worker with exit code 2.
        """
        conf = self.app.conf
        wanted = conf.web_port
        is_fixed = is_setting_explicit(self.app, "web_port") or conf.web_transport.scheme != "tcp"
        last = wanted if is_fixed else wanted + HTTP_PORTS_TRIED_MAX
        await self._runner.setup()
        while True:
            try:
                await self._create_site().start()
                break
            except OSError as error:
                if error.errno != EADDRINUSE or conf.web_port >= last:
                    get_runtime(self.app).context.fail(_listen_error(error))
                    return
                set_web_port(self.app, conf.web_port + 1)
        # Most apps have no views, and nobody looks for their port.
        if conf.web_port != wanted and any(map(_is_user_view, self.views.values())):
            log.warning(
                LogEvent.WEB_PORT_TAKEN,
                taken=wanted,
                used=conf.web_port,
                action="set web_port to choose the port for the app's web views",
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


def _is_user_view(view: object) -> bool:
    return not type(view).__module__.startswith("faust.web.")


def _listen_error(error: OSError) -> ConfigError:
    config_error = ConfigError(
        f"Faust's web server cannot listen on its port: {error.strerror}. No records were "
        "processed. Stop the process that uses the port, set a different web_port, or set "
        "web_enabled=False if the app has no web views."
    )
    config_error.__cause__ = error
    return config_error
