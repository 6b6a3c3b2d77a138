"""Checks that Faust's ``broker_producer`` names the cluster that the application reads from.

Output and input offsets commit in one transaction, so all clients use the consumer's brokers. That
is right if the setting is another address of the same cluster, which only the cluster ids show.
"""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from onceflow.errors import ConfigError, OnceflowError
from onceflow.limits import ADMIN_ATTEMPT_S
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.client_factories import AdminClientProvider

log = EventLogger(__name__)

_ADVICE = "set only broker; to write to another cluster, use onceflow.sinks.Kafka"


class SeparateBrokers(NamedTuple):
    """The different bootstrap servers that a program declares for consuming and for producing."""

    consumer: str
    producer: str


async def check_producer_cluster(clients: AdminClientProvider, brokers: SeparateBrokers) -> None:
    """Raise `ConfigError` if the brokers are two clusters, and warn if that cannot be told."""
    if clients.config.bootstrap_servers != brokers.consumer:
        return  # ONCEFLOW_BROKER or --broker replaces both.
    own = await clients.admin.fetch_cluster_id()
    config = replace(clients.config, bootstrap_servers=brokers.producer)
    try:
        with closing(clients.factories.admin(config)) as admin:
            admin.timeout_s = ADMIN_ATTEMPT_S
            other, reason = await admin.fetch_cluster_id(), "the brokers report no cluster id"
    except OnceflowError as error:
        other, reason = "", str(error)
    if not (own and other):
        log.warning(
            LogEvent.PRODUCER_CLUSTER_UNKNOWN,
            error=reason,
            meaning=f"all records are written to {brokers.consumer}, but broker_producer is "
            f"{brokers.producer}, which may be another cluster",
            action=_ADVICE,
        )
    elif own != other:
        raise ConfigError(
            f"broker_producer is the cluster {other} at {brokers.producer}, but broker_consumer is "
            f"the cluster {own} at {brokers.consumer}, and a transaction cannot span two clusters. "
            "No record was sent. Set only broker. To write to another cluster exactly once, "
            "yield the records to an onceflow.sinks.Kafka. See 'onceflow docs sinks-kafka'."
        )
