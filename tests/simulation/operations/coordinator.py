"""A coordinator of one node in memory: the real state machine, without consensus and sockets."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from itertools import count

from onceflow.coordinator import transaction_log_client
from onceflow.coordinator.cluster_state_machine import ClusterStateMachine
from onceflow.simulation.scheduler import Scheduler

ADDRESS = "coordinator.invalid:7400"
_LATENCY_S = 0.002


class MemoryCoordinator:
    """Takes the place of every `GroupClient` through which the transaction log is reached."""

    def __init__(self, scheduler: Scheduler, patch) -> None:
        self.machine = ClusterStateMachine()
        self._scheduler, self._indexes = scheduler, count(1)
        patch.setattr(transaction_log_client, "GroupClient", lambda _: nullcontext(self))

    async def submit(self, command: bytes) -> bytes:
        await asyncio.sleep(_LATENCY_S)
        now_ms = int(self._scheduler.wall_s * 1000)
        return self.machine.apply_batch(next(self._indexes), now_ms, [command])[0]

    async def query(self, question: bytes, _consistency: object) -> bytes:
        await asyncio.sleep(_LATENCY_S)
        return self.machine.query(question)
