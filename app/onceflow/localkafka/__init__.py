"""Runs Apache Kafka (KRaft mode) in child processes, for tests, the demo and the CLI.

Decides where Java and Kafka's jars come from, which ports and directories a cluster uses, how its
brokers start and stop, and when the cluster counts as ready. It sends the brokers a few requests
that aiokafka's protocol classes encode, and starts no Kafka client.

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
