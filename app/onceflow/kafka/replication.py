"""The rules that make the topics of an application as durable as its input."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

IN_SYNC_CONFIG: Final = "min.insync.replicas"

REPLICAS_ENOUGH: Final = 3
"""With this many replicas, two can acknowledge each write while one broker is down."""

REPLICATION_REMEDY: Final = (
    "Add replicas with 'kafka-reassign-partitions.sh --execute', or set topic_replication_factor=1 "
    "to accept the risk. See 'onceflow docs reference/kafka#replication'."
)


def build_in_sync_config(replicas: int, config: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return what a topic with ``config`` lacks to keep an acknowledged write on two brokers."""
    is_lacking = int((config or {}).get(IN_SYNC_CONFIG, 1)) == 1
    return {IN_SYNC_CONFIG: "2"} if is_lacking and replicas >= REPLICAS_ENOUGH else {}
