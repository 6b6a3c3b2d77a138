"""Chooses the application, the Kafka and the settings that a command works on."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import Runtime
    from onceflow.operate.target import Target
    from onceflow.settings import Settings


def effective_settings(**arguments: object) -> Settings:
    """Load the settings of this process. An argument that is None counts as not given."""
    from onceflow.settings import Settings, settings_file

    given = {name: value for name, value in arguments.items() if value is not None}
    return Settings.load(given, os.environ, settings_file(os.environ, Path.cwd()))


_PATH = typer.Argument(
    metavar="MODULE:APP", help="The application, for example shop:app.", show_default=False
)
AppPath = Annotated[str, _PATH]
MaybeAppPath = Annotated[str | None, _PATH]
BrokerOption = Annotated[
    str | None,
    typer.Option(
        "--broker",
        "-b",
        help="Kafka bootstrap servers: host:port,host:port. Default: the application's broker, or "
        "ONCEFLOW_BROKER if no MODULE:APP is given.",
    ),
]


@dataclass(frozen=True, slots=True)
class TargetOptions:
    """Address of Kafka, and how long to wait for its answers."""

    broker: BrokerOption = None
    timeout_s: Annotated[
        float,
        typer.Option(
            "--timeout", min=0.5, max=600, help="Seconds to wait for each response from Kafka."
        ),
    ] = 10.0

    def target(self, app_path: str | None) -> Target:
        """Return the application and the Kafka that the options name."""
        from onceflow.engine.adapter.worker import find_app
        from onceflow.operate.target import target_of_app, target_of_broker

        if app_path is not None:
            return target_of_app(find_app(app_path), self.broker)
        broker = self.broker or os.environ.get("ONCEFLOW_BROKER")
        return target_of_broker(broker, effective_settings())

    def answering(self, app_path: str | None) -> Target:
        """Return the same as `target`, if its Kafka runs."""
        from onceflow.engine.runtime.repartition_names import adopt_names
        from onceflow.kafka.errors import require_listener

        target = self.target(app_path)
        require_listener(target.config.bootstrap_servers)
        if target.runtime is not None:
            adopt_names(target.runtime)
        return target


def operated_app(app_path: str, broker: str | None) -> Any:
    """Import an application with all of its agents and tables, and configure its Kafka clients."""
    return TargetOptions(broker).answering(app_path).app


def with_names(runtime: Runtime) -> Runtime:
    """Return the engine of a command that works without Kafka, with the topic names found there."""
    from onceflow.engine.runtime.repartition_names import adopt_names, may_lack_flag

    if may_lack_flag(runtime.context):
        adopt_names(runtime)
    return runtime


def runtime_at(app_path: str) -> Runtime:
    """Import an application with all of its agents and tables, and return its engine."""
    from onceflow.engine.adapter.worker import find_app
    from onceflow.operate.target import runtime_in

    return runtime_in(find_app(app_path))
