"""The cases whose work is counted."""

from __future__ import annotations

from typing import NamedTuple

from bench.orders.workload import COUNTED_STAGES, MODEL_STAGES, STAGES
from bench.topics import PARTITIONS

BACKLOG_EPOCH_ORDERS = 2_000


class Case(NamedTuple):
    """Stages of the orders application, and their traffic. The defaults describe a backlog."""

    stages: tuple[str, ...]
    partitions: int = PARTITIONS
    epoch_orders: int = BACKLOG_EPOCH_ORDERS
    measured_epochs: int = 3
    order_interval_ms: int = 10
    epochs_per_poll: int = 1


def _live(partitions: int, epoch_orders: int) -> Case:
    return Case(STAGES, partitions, epoch_orders, 10, order_interval_ms=50, epochs_per_poll=5)


REGULAR_WORKLOADS = {stage: Case((stage,)) for stage in STAGES + MODEL_STAGES + COUNTED_STAGES} | {
    "whole": Case(STAGES),
    "live-4": _live(4, epoch_orders=50),
    "live-48": _live(48, epoch_orders=5),
}
WORKLOADS = REGULAR_WORKLOADS | {"live-480": _live(480, epoch_orders=5)}
