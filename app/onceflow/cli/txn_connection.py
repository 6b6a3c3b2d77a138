"""Connections of ``onceflow txn`` to the transaction register.

A replicated group keeps the register. It is named by ``--endpoints``, by the settings, or by the
application. If none names it, it is the group that the workers of the application host. Engine and
group are imported in functions, so that ``--help`` is quick.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Generator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

import typer

from onceflow.cli.meta_options import TlsFolder, TokenFile
from onceflow.cli.target import effective_settings
from onceflow.coordinator.connection_options import client_options
from onceflow.errors import ConfigError, Unreachable

if TYPE_CHECKING:
    from onceflow.settings import Settings
    from onceflow_consensus.client import ClientOptions

Result = TypeVar("Result")

_BEYOND_S = 5.0
"""Extra time of a whole command over a single call, for closing threads and connections."""

Endpoints = Annotated[
    str | None,
    typer.Option(
        "--endpoints",
        help="Client addresses of the coordinator cluster, as host:port,host:port. Default: the "
        "setting coordinator, or else the coordinator that runs next to the application's workers.",
    ),
]
Wait = Annotated[
    float,
    typer.Option(
        "--timeout", min=0.1, help="Seconds to wait for Kafka, the sinks and the coordinator."
    ),
]


@dataclass(frozen=True, slots=True)
class Reach:
    """Options with which a command connects to the group that keeps the register."""

    endpoints: Endpoints = None
    cluster: Annotated[
        str | None, typer.Option("--cluster", help="Name of the coordinator cluster.")
    ] = None
    tls: TlsFolder = None
    token_file: TokenFile = None
    timeout_s: Wait = 30.0

    def ask(
        self, app: Any, question: Callable[[ClientOptions], Coroutine[None, None, Result]]
    ) -> Result:
        """Ask the group with the register, in a new event loop.

        If the workers of the application host the group and none of them runs, this process hosts
        it meanwhile.
        """
        settings = effective_settings(
            coordinator=self.endpoints,
            coordinator_cluster=self.cluster,
            coordinator_tls=self.tls and str(self.tls),
            coordinator_token_file=self.token_file and str(self.token_file),
        )
        is_named = settings.coordinator is not None or app is None
        with nullcontext(settings) if is_named else _group_of(app) as found:
            options = client_options(found, self.timeout_s)
            if options is None:
                raise ConfigError(
                    "No coordinator is configured. Nothing was done. Pass --endpoints, set "
                    "coordinator (ONCEFLOW_COORDINATOR), or specify the application with --app."
                )
            try:
                return asyncio.run(asyncio.wait_for(question(options), self.timeout_s + _BEYOND_S))
            except TimeoutError:
                raise Unreachable(
                    f"Kafka, a sink or the coordinator did not respond within {self.timeout_s:g} "
                    "s. The command may have been applied in part; it is safe to run it again. "
                    "Check that they are available, or increase --timeout."
                ) from None


@contextmanager
def _group_of(app: Any) -> Generator[Settings]:
    """Yield settings with the group that an app names, or else with one that is hosted for it."""
    from onceflow.engine.adapter.worker import group_directory, use_group
    from onceflow.engine.runtime.runtime import runtime_of
    from onceflow.supervisor.embedded_coordinator import hosted_group, in_directory, present_address

    runtime = runtime_of(app)
    if runtime.context.settings.coordinator is not None:
        yield runtime.context.settings
        return
    directory = group_directory(app)
    present = present_address(directory)
    with hosted_group(in_directory(directory)) if present is None else nullcontext(present) as at:
        use_group(app, at)
        yield runtime.context.settings
