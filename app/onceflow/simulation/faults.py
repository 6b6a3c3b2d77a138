"""Faults: what can go wrong in a run, drawn from a seed and injected at chosen moments.

A fault is plain data, so that a failing run can be repeated with fewer of them. Most faults wait
for a named point in the commit protocol, because uniformly drawn times rarely fall between two
steps that are a millisecond apart.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from random import Random
from typing import Final, assert_never

from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.limits import COMMIT_S_MAX
from onceflow.simulation.kafka import Fate
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import Database
from onceflow.simulation.worker import Worker


class FaultKind(StrEnum):
    """The kinds of fault. Each lasts for the fault's duration."""

    KILL = "kill"
    """SIGKILL; the worker restarts after the duration."""
    STOP = "stop"
    """SIGTERM, and so a rebalance; the worker restarts after the duration."""
    PAUSE = "pause"
    """SIGSTOP. After a long pause the worker is a zombie."""
    LOST_DISK = "lost_disk"
    STALE_DISK = "stale_disk"
    """Two kills; after the second, the data directory is as it was after the first."""
    COMMIT_REQUEST_LOST = "commit_request_lost"
    COMMIT_RESPONSE_LOST = "commit_response_lost"
    COMMIT_REQUEST_LATE = "commit_request_late"
    """The client retries an EndTxn request, and the original arrives afterwards."""
    UNKNOWN_COMMIT = "unknown_commit"
    """The broker commits, but no response arrives before the client gives up."""
    UNKNOWN_ABORT = "unknown_abort"
    """The client gives up on a commit whose request has never reached the broker."""
    BROKER_OUTAGE = "broker_outage"
    LONG_BROKER_OUTAGE = "long_broker_outage"
    """An outage that outlasts every timeout of a worker."""
    NETWORK_PARTITION = "network_partition"
    """One worker cannot reach the broker."""
    LOSSY_NETWORK = "lossy_network"
    SINK_OUTAGE = "sink_outage"
    LOSSY_SINK = "lossy_sink"
    """Calls to the databases take effect, but some of their responses are lost."""
    CLOCK_AHEAD = "clock_ahead"
    CLOCK_BEHIND = "clock_behind"
    GARBAGE_COLLECTION = "garbage_collection"
    """The garbage collector runs, and finalizes abandoned generators."""


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault.

    Attributes:
        at_s: When it happens, in seconds after the call of `inject`.
        worker: The index of the affected worker, modulo the number of workers.
        point: If set, the fault waits until a worker reaches this point, and affects that worker.
    """

    kind: FaultKind
    at_s: float
    worker: int = 0
    duration_s: float = 0.0
    point: str | None = None


POINT_WAIT_S: Final = 1.5
"""How long a fault waits for its point. If no worker reaches it, the fault happens anyway."""

SKEW_S: Final = 20.0
"""The error of a skewed wall clock."""

_LOSS: Final = 0.1
_AIMED_SHARE: Final = 0.7
_DURATIONS_S: Final = (0.02, 0.02, 0.2, 0.2, 0.2, 1.0, 1.0, 4.0, 4.0, 12.0)
"""From shorter than a commit interval to longer than the default session timeout."""

_LONG_DURATIONS_S: Final = {
    FaultKind.PAUSE: (0.2, 1.0, 4.0, 8.0, 12.0, 12.0, 35.0),
    FaultKind.STALE_DISK: (0.2, 1.0, 2.0, 4.0),
    FaultKind.NETWORK_PARTITION: (0.02, 0.2, 1.0, 4.0, 8.0, 12.0),
    FaultKind.LONG_BROKER_OUTAGE: (20.0, 40.0, 70.0, 130.0, 320.0),
    FaultKind.UNKNOWN_COMMIT: (COMMIT_S_MAX + 2,),
    FaultKind.UNKNOWN_ABORT: (COMMIT_S_MAX + 2,),
}
"""For the kinds that are most dangerous when they outlast a restart, a session or a timeout."""

_OF_SINKS: Final = (FaultKind.SINK_OUTAGE, FaultKind.LOSSY_SINK)

_FATES: Final = {
    FaultKind.COMMIT_REQUEST_LOST: Fate.REQUEST_LOST,
    FaultKind.COMMIT_RESPONSE_LOST: Fate.RESPONSE_LOST,
    FaultKind.COMMIT_REQUEST_LATE: Fate.REQUEST_LATE,
    FaultKind.UNKNOWN_COMMIT: Fate.RESPONSE_LOST,
    FaultKind.UNKNOWN_ABORT: Fate.REQUEST_LOST,
}


def draw_faults(
    random: Random, workers: int, duration_s: float, kinds: Sequence[FaultKind] = (*FaultKind,)
) -> list[Fault]:
    """Draw faults for a period. A run has only a few kinds, so that they repeat and overlap."""
    chosen = [*random.choices(kinds, k=3), *({FaultKind.KILL} & {*kinds})]
    faults = [
        Fault(
            kind := random.choice(chosen),
            round(random.uniform(0.0, duration_s), 3),
            random.randrange(workers),
            random.choice(_LONG_DURATIONS_S.get(kind, _DURATIONS_S)),
            random.choice([*CrashPoint]).value if random.random() < _AIMED_SHARE else None,
        )
        for _ in range(random.choice((0, 1, 2, 2, 3, 5)))
    ]
    return sorted(faults, key=lambda fault: fault.at_s)


def inject(
    simulation: Simulation,
    faults: Sequence[Fault],
    databases: Sequence[Database] = (),
    workers: Sequence[Worker] = (),
) -> None:
    """Inject faults concurrently. Blocks until all have ended; workers may still be restarting.

    The faults are aimed at the given workers, or by default at all.
    """
    targets = workers or simulation.workers
    injections = [_Injection(simulation, fault, databases, targets) for fault in faults]
    for thread in [simulation.spawn(each.run, "fault") for each in injections]:
        thread.join()


class _Injection:
    """The course of one fault."""

    def __init__(
        self,
        simulation: Simulation,
        fault: Fault,
        databases: Sequence[Database],
        workers: Sequence[Worker],
    ) -> None:
        self._simulation = simulation
        self._workers = workers
        self._fault = fault
        self._databases = databases
        self._begun = simulation.scheduler.event()
        self._repair: Callable[[], object] = lambda: None

    def run(self) -> None:
        simulation, fault = self._simulation, self._fault
        simulation.sleep(fault.at_s)
        if fault.point is not None:
            simulation.environment.on_reach.append(self._on_reach)
            self._begun.wait(POINT_WAIT_S)
            simulation.environment.on_reach.remove(self._on_reach)
        if not self._begun.is_set():
            self._begin(self._workers[fault.worker % len(self._workers)])
        simulation.sleep(fault.duration_s)
        simulation.scheduler.trace("repair", fault.kind.value)
        self._repair()

    def _on_reach(self, point: str) -> None:
        if point == self._fault.point and not self._begun.is_set():
            scheduler = self._simulation.scheduler
            for worker in self._workers:
                if worker.process is scheduler.current:
                    scheduler.count(f"fault_at.{point}")
                    self._begin(worker)

    def _begin(self, worker: Worker) -> None:
        """Begin the fault. On a thread of the worker, the last step may block or never return."""
        self._begun.set()
        self._simulation.scheduler.trace("fault", self._fault.kind.value, worker.name)
        targets = self._databases if self._fault.kind in _OF_SINKS else worker.process
        if targets:
            self._simulation.scheduler.count(f"fault.{self._fault.kind}")
        damage, self._repair = self._steps(worker)
        damage()

    def _steps(self, worker: Worker) -> tuple[Callable[[], object], Callable[[], object]]:  # noqa: C901, PLR0911, PLR0912 - a table
        """Return the functions that begin and end the fault."""
        kind, network = self._fault.kind, self._simulation.kafka.network
        process, nothing = worker.process, self._repair
        match kind:
            case FaultKind.KILL | FaultKind.STOP | FaultKind.LOST_DISK:
                ends = {FaultKind.KILL: worker.kill, FaultKind.STOP: worker.stop}
                return partial(self._shut_down, worker, ends.get(kind, worker.lose_disk)), nothing
            case FaultKind.STALE_DISK:
                return worker.back_up_disk, worker.restore_disk
            case FaultKind.PAUSE:
                return worker.pause, worker.resume
            case (
                FaultKind.COMMIT_REQUEST_LOST
                | FaultKind.COMMIT_RESPONSE_LOST
                | FaultKind.COMMIT_REQUEST_LATE
            ):
                if process is None:
                    return nothing, nothing
                return partial(network.disturb_next, process, "EndTxn", _FATES[kind]), nothing
            case FaultKind.UNKNOWN_COMMIT | FaultKind.UNKNOWN_ABORT:
                if process is None:
                    return nothing, nothing
                disturb = partial(network.disturb_all, process, "EndTxn")
                return partial(disturb, _FATES[kind]), partial(disturb, None)
            case FaultKind.BROKER_OUTAGE | FaultKind.LONG_BROKER_OUTAGE:
                return network.stop_broker, network.start_broker
            case FaultKind.NETWORK_PARTITION:
                if process is None:
                    return nothing, nothing
                return partial(network.isolate, process), partial(network.heal, process)
            case FaultKind.LOSSY_NETWORK:
                return _assigning([network], "loss", _LOSS, 0.0)
            case FaultKind.SINK_OUTAGE:
                return _assigning(self._databases, "is_available", False, True)
            case FaultKind.LOSSY_SINK:
                return _assigning(self._databases, "loss", _LOSS * 3, 0.0)
            case FaultKind.CLOCK_AHEAD | FaultKind.CLOCK_BEHIND:
                skew_s = SKEW_S if kind is FaultKind.CLOCK_AHEAD else -SKEW_S
                return partial(worker.set_skew, skew_s), partial(worker.set_skew, 0.0)
            case FaultKind.GARBAGE_COLLECTION:
                return gc.collect, nothing
            case _:
                assert_never(kind)

    def _shut_down(self, worker: Worker, end: Callable[[], None]) -> None:
        worker.restart_s = self._fault.duration_s
        end()


def _assigning(
    targets: Sequence[object], attribute: str, during: object, after: object
) -> tuple[Callable[[], object], Callable[[], object]]:
    def assign(value: object) -> None:
        for target in targets:
            setattr(target, attribute, value)

    return partial(assign, during), partial(assign, after)
