"""Runs Apache Kafka (KRaft mode) in child processes, for tests, the demo and the CLI.

The package finds Java and Kafka's jars, chooses ports and directories, and starts and stops the
brokers. It checks readiness with a few raw requests, which aiokafka's protocol classes encode. It
starts no Kafka client.

Must never import: ``onceflow.engine``, ``confluent_kafka``.
"""

from __future__ import annotations

from onceflow.localkafka.cluster import (
    BrokerStatus,
    ClusterStatus,
    LocalKafka,
    start_detached,
    status,
    stop_detached,
)

__all__ = [
    "BrokerStatus",
    "ClusterStatus",
    "LocalKafka",
    "start_detached",
    "status",
    "stop_detached",
]
