"""Sends records from outside the agents, as a web view does, and checks their fate."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from onceflow.errors import OnceflowError, OutcomeUnknown
from onceflow.simulation.simulation import GuaranteeViolation, Simulation
from onceflow.simulation.worker import SimulatedWorker, WorkerUnavailable
from simulation.workers.oracle import compare

TOPIC = "requests"
WAIT_S = 1.5
RECOVERY_S = 90


def is_up(worker: SimulatedWorker) -> bool:
    """Return whether a worker runs and is not stopping. A shutdown outlasts its SIGTERM fault."""
    return worker.app is not None and not worker.app.should_stop


class ExternalSender:
    """A confirmed send must be committed by then, no send twice, and none may stay unanswered."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self._sends: dict[bytes, tuple[Any, asyncio.Future]] = {}

    def run(self, times_s: tuple[float, ...]) -> None:
        simulation, start_s = self._simulation, self._simulation.scheduler.now
        simulation.kafka.create_topic(TOPIC, 1)
        for number, at_s in enumerate(times_s):
            simulation.sleep(max(0, start_s + at_s - simulation.scheduler.now))
            worker, value = simulation.workers[number % len(simulation.workers)], b"%d" % number
            if not (worker.runtime and worker.runtime.inbox.is_running):
                continue
            with suppress(WorkerUnavailable, OnceflowError):
                worker.call(partial(self._send, value), WAIT_S)
                simulation.scheduler.count_path("program.send_confirmed")
                if value not in self._list_committed():
                    simulation.report_problem("external send: lost", str(value))

    def check_all_workers(self) -> None:
        """Once the faults have ended, every worker must confirm a send, even without partitions."""
        for worker in self._simulation.workers:
            self._simulation.wait_until(partial(is_up, worker), RECOVERY_S)
            try:
                worker.call(partial(self._send, worker.name.encode()), RECOVERY_S)
            except WorkerUnavailable as error:
                self._simulation.report_problem("external send: never confirmed", str(error))
            except OutcomeUnknown:  # A fault has fenced the idle producer, unnoticed so far.
                self._simulation.scheduler.count_path("program.send_in_doubt")
            for value, (app, sent) in self._sends.items():
                if app is worker.app and not sent.done():
                    self._simulation.report_problem("external send: never confirmed", str(value))

    def check(self) -> Iterator[GuaranteeViolation]:
        return compare("external send", self._list_committed(), {*self._list_committed()})

    def _list_committed(self) -> list[bytes]:
        return [each.value for each in self._simulation.kafka.records(TOPIC)]

    async def _send(self, value: bytes, app: Any) -> None:
        sent = await app.send(TOPIC, value=value, value_serializer="raw")
        self._sends[value] = app, sent
        await asyncio.shield(sent)  # The send outlasts a caller that stops waiting.
