"""Chooses the Kafka and the application that a command works on.

``--broker`` takes precedence over the application's own broker. Without an application,
``ONCEFLOW_BROKER`` is used. Security options of librdkafka come from the application's settings or,
without an application, from the settings of this directory and environment.
"""

from __future__ import annotations

import dataclasses
import logging
from dataclasses import dataclass
from typing import Any, cast

from onceflow.decisions.commit.takeover import ResetPolicy
from onceflow.engine.adapter.transport import Transport
from onceflow.engine.runtime.runtime import Runtime, runtime_of
from onceflow.errors import ConfigError
from onceflow.kafka.configuration import ClientConfig
from onceflow.settings import BROKER_VARIABLE, Settings, bootstrap_of

CLIENT_ID = "onceflow-command"


@dataclass(frozen=True, slots=True)
class Target:
    """Kafka and application that a command works on."""

    config: ClientConfig
    settings: Settings
    runtime: Runtime | None

    @property
    def app(self) -> Any:
        """The application; None if the command names none."""
        return None if self.runtime is None else self.runtime.app

    def start_of(self, topic: str) -> ResetPolicy:
        """Return where a partition of a topic starts if it has no committed offset.

        Topics that tables follow start at their first record in any case.
        """
        if self.runtime is None or topic in self.runtime.state_registry.followed:
            return ResetPolicy.EARLIEST
        return self.runtime.context.reset_policy


def runtime_in(app: Any) -> Runtime:
    """Return the engine of an app. All agents and tables are imported, but nothing is started."""
    if not isinstance(app.transport, Transport):
        raise ConfigError(
            f"The application {app.conf.id} does not use onceflow: its broker URL is "
            f"{app.conf.broker}. Nothing was changed. Use a broker URL such as "
            "onceflow://host:9092."
        )
    if app.conf.autodiscover:
        app.discover()
    return runtime_of(app)


def target_of_app(app: Any, broker: str | None) -> Target:
    """Return the target of an application, whose own clients are for the same Kafka from now on."""
    runtime = runtime_in(app)
    config = _quiet(runtime.clients.config)
    if broker is not None:
        config = dataclasses.replace(config, bootstrap_servers=bootstrap_of(broker))
    runtime.clients.config = config
    return Target(config, runtime.context.settings, runtime)


def target_of_broker(broker: str | None, settings: Settings) -> Target:
    """Return the target of a command that names no application."""
    if not broker:
        raise ConfigError(
            "No Kafka cluster was specified. Nothing was changed. Specify an application, such as "
            f"shop:app, or a broker with --broker host:9092 or {BROKER_VARIABLE}."
        )
    options = cast("dict[str, str]", dict(settings.kafka))
    return Target(_quiet(ClientConfig(bootstrap_of(broker), options)), settings, None)


def _quiet(config: ClientConfig) -> ClientConfig:
    """Keep log lines of librdkafka off the terminal. Our errors contain its last message."""
    logger = logging.getLogger(CLIENT_ID)
    logger.propagate = False
    if not logger.handlers:
        logger.addHandler(logging.NullHandler())
    return dataclasses.replace(config, client_id=CLIENT_ID, logger=logger)
