"""Connects ``onceflow txn`` to the coordinator cluster, which stores the transaction log.

The cluster's address comes from ``--endpoints``, from the settings or from the application. If no
address is configured, the command uses the embedded coordinator that runs next to the application's
workers.

The engine and the consensus modules are imported inside functions, so that ``--help`` is fast.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Generator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

import typer

from onceflow.cli.coordinator_options import TlsFolder, TokenFile
from onceflow.cli.target_app_options import load_effective_settings
from onceflow.coordinator.connection_options import options_from_settings
from onceflow.errors import ConfigError, Unreachable

if TYPE_CHECKING:
    from onceflow.settings import Settings
    from onceflow_consensus.client import ClientOptions


_CLEANUP_MARGIN_S = 5.0
"""Extra seconds beyond a command's timeout, in which threads and connections can close."""

Endpoints = Annotated[
    str | None,
    typer.Option(
        "--endpoints",
        description="Client addresses of the coordinator cluster, as host:port,host:port. "
        "Default: the setting coordinator, or else the coordinator that runs next to the "
        "application's workers.",
    ),
]
TimeoutOption = Annotated[
    float,
    typer.Option(
        "--timeout", ge=0.1, description="Seconds to wait for Kafka, the sinks and the coordinator."
    ),
]


@dataclass(frozen=True, slots=True)
class CoordinatorCliOptions:
    """Command-line options for connecting to the coordinator that stores the transaction log."""

    endpoints: Endpoints = None
    cluster: Annotated[
        str | None, typer.Option("--cluster", description="Name of the coordinator cluster.")
    ] = None
    tls: TlsFolder = None
    token_file: TokenFile = None
    timeout_s: TimeoutOption = 30.0

    def run_request[Result](
        self, app: Any, request: Callable[[ClientOptions], Coroutine[None, None, Result]]
    ) -> Result:
        """Call ``request`` with the coordinator's connection options, and return its result.

        The request runs in a new event loop. An application may use an embedded coordinator instead
        of a separate cluster. If that coordinator is not running, it is started for the duration of
        the request.
        """
        settings = load_effective_settings(
            coordinator=self.endpoints,
            coordinator_cluster=self.cluster,
            coordinator_tls=self.tls and str(self.tls),
            coordinator_token_file=self.token_file and str(self.token_file),
        )
        is_named = settings.coordinator is not None or app is None
        with nullcontext(settings) if is_named else _use_app_coordinator(app) as effective_settings:
            options = options_from_settings(effective_settings, self.timeout_s)
            if options is None:
                raise ConfigError(
                    "No coordinator is configured. Nothing was done. Pass --endpoints, set "
                    "coordinator (ONCEFLOW_COORDINATOR), or specify the application with --app."
                )
            try:
                return asyncio.run(
                    asyncio.wait_for(request(options), self.timeout_s + _CLEANUP_MARGIN_S)
                )
            except TimeoutError:
                raise Unreachable(
                    f"Kafka, a sink or the coordinator did not respond within {self.timeout_s:g} "
                    "s. The command may have been applied in part; it is safe to run it again. "
                    "Check that they are available, or increase --timeout."
                ) from None


@contextmanager
def _use_app_coordinator(app: Any) -> Generator[Settings]:
    """Yield the settings for connecting to an application's coordinator.

    If the application configures no coordinator cluster, the settings point to its embedded
    coordinator. If the embedded coordinator is not running, it is started for the duration of the
    ``with`` block.
    """
    from onceflow.engine.adapter.worker import find_coordinator_directory, use_hosted_coordinator
    from onceflow.engine.runtime.runtime import get_runtime
    from onceflow.supervisor.embedded_coordinator import (
        find_running_coordinator,
        requires_token,
    )
    from onceflow.supervisor.shared_coordinator import share_coordinator

    runtime = get_runtime(app)
    if runtime.context.settings.coordinator is not None:
        yield runtime.context.settings
        return
    directory = find_coordinator_directory(app)
    running = find_running_coordinator(directory)
    with share_coordinator(directory) if running is None else nullcontext(running) as at:
        use_hosted_coordinator(app, at, has_token=running is None or requires_token(directory, at))
        yield runtime.context.settings
