"""Resolves the Kafka cluster and the application that a CLI command operates on.

If the command names an application, the broker and librdkafka's security options come from the
application's settings. Otherwise the broker comes from ``ONCEFLOW_BROKER``, and the security
options come from the settings in the current directory and environment. ``--broker`` always takes
precedence.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections.abc import Callable, Coroutine
from contextlib import closing
from dataclasses import dataclass
from typing import Any, cast

from onceflow.decisions.commit.partition_takeover import OffsetResetPolicy
from onceflow.engine.adapter.transport import Transport
from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.runtime.runtime import EngineRuntime, get_runtime
from onceflow.engine.topology.pattern_resolver import PatternResolver
from onceflow.errors import ConfigError, OnceflowError
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.errors import check_local_broker_listens
from onceflow.settings import BROKER_VARIABLE, Settings, bootstrap_of

CLIENT_ID = "onceflow-command"


@dataclass(frozen=True, slots=True)
class CommandTarget:
    """The Kafka cluster and, optionally, the application that a command operates on."""

    config: ClientConfig
    settings: Settings
    runtime: EngineRuntime | None

    @property
    def app(self) -> Any:
        """The application, or None if the command was run without one."""
        return None if self.runtime is None else self.runtime.app

    def get_reset_policy(self, topic: str) -> OffsetResetPolicy:
        """Return where reading starts in a partition of ``topic`` that has no committed offset.

        A topic that is materialized into a table, or has joined a pattern, is always read from its
        first record.
        """
        if self.runtime is None or topic in self.runtime.state_registry.materialized_topics:
            return OffsetResetPolicy.EARLIEST
        if topic in self.runtime.context.topology.joined_ms:
            return OffsetResetPolicy.EARLIEST
        return self.runtime.context.reset_policy


def prepare_runtime(app: Any) -> EngineRuntime:
    """Import all of an application's agents and tables, and return its unstarted runtime."""
    runtime = _discover_agents(app)
    runtime.state_registry.declare_hidden_state()
    return runtime


def _discover_agents(app: Any) -> EngineRuntime:
    if not isinstance(app.transport, Transport):
        raise ConfigError(
            f"The application {app.conf.id} does not use onceflow: its broker URL is "
            f"{app.conf.broker}. Nothing was changed. Use a broker URL such as "
            "onceflow://host:9092."
        )
    if app.conf.autodiscover:
        app.discover()
    return get_runtime(app)


async def _resolve_patterns(runtime: EngineRuntime) -> None:
    clients, creator = runtime.clients, runtime.topic_creator
    # The application's own backup stays unread, because a replay runs it on in-memory topics.
    backup = OffsetBackup(runtime.app.conf.id, clients, creator)
    dependence = dataclasses.replace(runtime.dependence, offset_backup=backup)
    resolver = PatternResolver(dependence, clients, creator)
    if rescale := await backup.read_rescale_state():
        clients.admin.counts = rescale.old_partition_counts_in_use
    runtime.context.diagnostics.is_logged = False
    try:
        await resolver.resolve()
    finally:
        runtime.context.diagnostics.is_logged = True
    runtime.context.declaration_checks.append(resolver.check_placeholders)


def _read_from_kafka(
    runtime: EngineRuntime,
    read: Callable[[EngineRuntime], Coroutine[None, None, None]],
    offline_after_s: float | None,
) -> None:
    clients = runtime.clients
    try:
        check_local_broker_listens(clients.config.bootstrap_servers)
        with closing(clients.admin) as admin:
            admin.timeout_s = offline_after_s or admin.timeout_s
            asyncio.run(read(runtime))
    except OnceflowError:
        if offline_after_s is None:
            raise
    finally:
        clients.discard_closed_admin_client()


def build_app_target(
    app: Any, broker: str | None, offline_after_s: float | None = None
) -> CommandTarget:
    """Return the Kafka connection settings and the runtime that a CLI command uses for ``app``.

    ``broker``, if given, overrides the application's broker. The runtime's Kafka clients are
    reconfigured to use the returned connection settings.

    The topology can depend on the topics that match a pattern. With ``offline_after_s``, a
    cluster that does not respond in that time causes no error, and the application counts as new.
    """
    runtime = _discover_agents(app)
    config = _silence_client_logs(runtime.clients.config)
    if broker is not None:
        config = dataclasses.replace(config, bootstrap_servers=bootstrap_of(broker))
    runtime.clients.config = config
    runtime.state_registry.declare_hidden_state()
    if runtime.context.topology.patterns:
        _read_from_kafka(runtime, _resolve_patterns, offline_after_s)
    return CommandTarget(config, runtime.context.settings, runtime)


def build_broker_target(broker: str | None, settings: Settings) -> CommandTarget:
    """Return the Kafka connection for a command that names a broker, but no application."""
    if not broker:
        raise ConfigError(
            "No Kafka cluster was specified. Nothing was changed. Specify an application, such as "
            f"shop:app, or a broker with --broker host:9092 or {BROKER_VARIABLE}."
        )
    options = cast("dict[str, str]", dict(settings.kafka))
    return CommandTarget(
        _silence_client_logs(ClientConfig(bootstrap_of(broker), options)), settings, None
    )


def _silence_client_logs(config: ClientConfig) -> ClientConfig:
    """Return a client configuration that suppresses librdkafka's log output.

    onceflow's errors include librdkafka's last log message anyway.
    """
    logger = logging.getLogger(CLIENT_ID)
    logger.propagate = False
    if not logger.handlers:
        logger.addHandler(logging.NullHandler())
    return dataclasses.replace(config, client_id=CLIENT_ID, logger=logger)
