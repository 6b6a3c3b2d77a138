"""Resolves the application, Kafka cluster and settings that a command operates on."""

from __future__ import annotations

import gc
import os
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from onceflow.limits import STARTING_OBJECTS_MAX

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime
    from onceflow.operate.target_app import CommandTarget
    from onceflow.settings import Settings


def load_effective_settings(**arguments: object) -> Settings:
    """Load the settings from ``arguments``, the environment and the settings file.

    Arguments that are None are ignored.
    """
    from onceflow.environment import env
    from onceflow.settings import Settings, settings_file

    overrides = {name: value for name, value in arguments.items() if value is not None}
    return Settings.load(
        overrides,
        os.environ,
        settings_file(os.environ, Path.cwd()),
        container_bytes=env.memory_limit(),
    )


def _import_app(app_path: str) -> Any:
    """Import an application, after exempting the libraries from garbage collection.

    Collecting their classes and functions at exit would take a seventh of a short command. The
    objects of the application are created later, and so are still finalized.
    """
    from onceflow.engine.adapter.worker import import_app

    if gc.get_threshold()[0] == STARTING_OBJECTS_MAX:  # not embedded in another program
        gc.freeze()
    return import_app(app_path)


_APP_PATH_ARGUMENT = typer.Argument(
    metavar="MODULE:APP", description="The application, for example shop:app.", show_default=False
)
AppPath = Annotated[str, _APP_PATH_ARGUMENT]
MaybeAppPath = Annotated[str | None, _APP_PATH_ARGUMENT]
BrokerOption = Annotated[
    str | None,
    typer.Option(
        "--broker",
        "-b",
        description="Kafka bootstrap servers: host:port,host:port. Default: the application's "
        "broker, or ONCEFLOW_BROKER if no MODULE:APP is given.",
    ),
]


@dataclass(frozen=True, slots=True)
class KafkaConnectionOptions:
    """Options for the Kafka bootstrap servers and the request timeout."""

    broker: BrokerOption = None
    timeout_s: Annotated[
        float,
        typer.Option(
            "--timeout", ge=0.5, le=600, description="Seconds to wait for each response from Kafka."
        ),
    ] = 10.0

    def resolve_app_and_cluster(
        self, app_path: str | None, offline_after_s: float | None = None, *, warns: bool = True
    ) -> CommandTarget:
        """Return the Kafka cluster and the application that a command should operate on.

        The application is imported from ``app_path``. If ``app_path`` is None, the result has no
        application. See `build_app_target` for ``offline_after_s``. With ``warns``, print why
        topics that match a pattern are not read.
        """
        from onceflow.cli.console_output import print_message
        from onceflow.observe.diagnostic_kinds import DiagnosticKind
        from onceflow.operate.target_app import build_app_target, build_broker_target

        if app_path is not None:
            target = build_app_target(_import_app(app_path), self.broker, offline_after_s)
            of_patterns = DiagnosticKind.PATTERN_TOPIC_REJECTED, DiagnosticKind.PATTERN_RECORDS_LOST
            for each in target.runtime.context.diagnostics.found if target.runtime else ():
                if warns and each.name in of_patterns:
                    print_message(f"warning: {each}")
            return target
        broker = self.broker or os.environ.get("ONCEFLOW_BROKER")
        return build_broker_target(broker, load_effective_settings())

    def connect_to_app_and_cluster(self, app_path: str | None) -> CommandTarget:
        """Return the selected application and Kafka cluster, and check that Kafka is up.

        If the application's repartition topics already exist in Kafka, the application is
        configured to use their existing names.
        """
        from onceflow.engine.runtime.repartition_topic_names import adopt_repartition_names
        from onceflow.kafka.errors import check_local_broker_listens

        target = self.resolve_app_and_cluster(app_path)
        check_local_broker_listens(target.config.bootstrap_servers)
        if target.runtime is not None:
            adopt_repartition_names(target.runtime)
        return target


def load_connected_app(app_path: str, broker: str | None) -> Any:
    """Import an application, including its agents and tables, and configure its Kafka clients."""
    return KafkaConnectionOptions(broker).connect_to_app_and_cluster(app_path).app


def load_stopped_app(app_path: str, broker: str | None) -> Any:
    """Like `load_connected_app`, but wait until workers that have exited count as stopped."""
    import asyncio

    from onceflow.cli.console_output import print_message
    from onceflow.operate.stopped_app.session_expiry import wait_for_sessions_to_expire

    application = load_connected_app(app_path, broker)
    asyncio.run(wait_for_sessions_to_expire(application, print_message))
    return application


def adopt_stored_facts(application: Any) -> None:
    """Give an application the stored facts and topology, before its codecs or agents run."""
    import asyncio

    from onceflow.engine.runtime.repartition_topic_names import load_stored_topology
    from onceflow.engine.runtime.runtime import get_runtime

    runtime = get_runtime(application)
    load_stored_topology(runtime)
    asyncio.run(runtime.history.load_for_command())


def adopt_existing_topic_names(runtime: EngineRuntime) -> EngineRuntime:
    """Make ``runtime`` use the names that its repartition topics already have in Kafka.

    These names have a long or a short form, depending on how the application was first
    started (see `repartition_topic_names`). Kafka is queried only if the application could be
    using the wrong form. Otherwise no broker is needed, so commands that normally work
    offline can call this function too.

    If the form is wrong, the process restarts with the correct form. Otherwise ``runtime`` is
    modified in place, and also returned.
    """
    from onceflow.engine.runtime.repartition_topic_names import (
        adopt_repartition_names,
        may_need_other_repartition_names,
    )

    if may_need_other_repartition_names(runtime.context):
        adopt_repartition_names(runtime)
    return runtime


def load_runtime(app_path: str) -> EngineRuntime:
    """Import an application, including its agents and tables, and return its runtime."""
    from onceflow.operate.target_app import prepare_runtime

    return prepare_runtime(_import_app(app_path))
