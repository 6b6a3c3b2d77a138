"""The cases whose work is counted."""

from __future__ import annotations

from typing import NamedTuple

from bench.orders.workload import MODEL_STAGES, STAGES
from bench.topics import PARTITIONS

BACKLOG_EPOCH_ORDERS = 2_000


class Case(NamedTuple):
    """Stages of the orders application, and their traffic. The defaults describe a backlog."""

    stages: tuple[str, ...]
    partitions: int = PARTITIONS
    epoch_orders: int = BACKLOG_EPOCH_ORDERS
    measured_epochs: int = 3
    order_interval_ms: int = 10


WORKLOADS = {stage: Case((stage,)) for stage in STAGES + MODEL_STAGES} | {
    "whole": Case(STAGES),
    "live-4": Case(STAGES, 4, epoch_orders=50, measured_epochs=10, order_interval_ms=50),
    "live-48": Case(STAGES, 48, epoch_orders=5, measured_epochs=10, order_interval_ms=50),
}
