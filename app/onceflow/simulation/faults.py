"""Chooses random faults, such as crashes and outages, and injects them into a simulation.

The seed determines the faults. A fault is plain data, so that a failing simulation can be repeated
with fewer faults.

A fault begins at a chosen time, or when a worker reaches a named step of the commit protocol (a
crash point). Most faults use a crash point, because a random time rarely falls between two steps
that are a millisecond apart.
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
from onceflow.engine.execution.record_event import current_record
from onceflow.limits import COMMIT_S_MAX
from onceflow.simulation.kafka import Fate
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase
from onceflow.simulation.store_damage import StoreDamage
from onceflow.simulation.worker import SimulatedWorker


class FaultKind(StrEnum):
    """The kinds of fault that a simulation can inject, such as crashes and outages.

    Most faults last for their `Fault.duration_s`. The others happen once, such as a lost request.
    """

    KILL = "kill"
    """The worker receives SIGKILL, and restarts when the fault ends."""
    STOP = "stop"
    """The worker receives SIGTERM, and restarts when the fault ends.

    The shutdown causes a rebalance.
    """
    PAUSE = "pause"
    """The worker is suspended with SIGSTOP until the fault ends.

    After a long pause, the worker is a zombie: it resumes without knowing that it has lost its
    partitions.
    """
    LOST_DISK = "lost_disk"
    STALE_DISK = "stale_disk"
    """The worker restarts with an outdated copy of its data directory.

    When the fault begins, the worker is killed and the copy is taken. When the fault ends, the
    worker is killed again and the copy is restored.
    """
    DAMAGED_STORE = "damaged_store"
    """A read of one of the worker's state stores finds a damaged block."""
    COMMIT_REQUEST_LOST = "commit_request_lost"
    COMMIT_RESPONSE_LOST = "commit_response_lost"
    COMMIT_REQUEST_LATE = "commit_request_late"
    """An EndTxn request is delayed, and reaches the broker after the client's retry."""
    UNKNOWN_COMMIT = "unknown_commit"
    """The broker commits, but no response arrives before the client times out."""
    UNKNOWN_ABORT = "unknown_abort"
    """A commit request never reaches the broker, and the client times out.

    The client cannot determine whether the transaction was committed.
    """
    ABORTABLE_ERROR = "abortable_error"
    """The open transaction must be aborted, while the worker keeps its partitions and caches."""
    BROKER_OUTAGE = "broker_outage"
    LONG_BROKER_OUTAGE = "long_broker_outage"
    """The broker is down for long enough that a worker's timeouts expire."""
    NETWORK_PARTITION = "network_partition"
    """One worker cannot reach the broker."""
    LOSSY_NETWORK = "lossy_network"
    SINK_OUTAGE = "sink_outage"
    LOSSY_SINK = "lossy_sink"
    """Calls to the databases take effect, but some of their responses are lost."""
    SLOW_SINK = "slow_sink"
    """The databases take so long for each row that only small batches are written in time."""
    SINK_LOSES_COMMITS = "sink_loses_commits"
    """The databases fail over to lagging replicas, which may rightly stop the workers."""
    CLOCK_AHEAD = "clock_ahead"
    CLOCK_BEHIND = "clock_behind"
    GARBAGE_COLLECTION = "garbage_collection"
    """The garbage collector runs, and finalizes abandoned generators."""


SURVIVABLE_FAULTS: Final = tuple(
    each
    for each in FaultKind
    if each not in {FaultKind.SINK_LOSES_COMMITS, FaultKind.ABORTABLE_ERROR}
)
"""The kinds of fault that are drawn by default. No application needs an operator after them."""


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault to inject into a simulation, such as a worker crash or a broker outage.

    Attributes:
        at_s: When the fault begins, in seconds after the call of `inject_faults`.
        worker: The index of the affected worker, modulo the number of workers.
        point: The name of a step in the commit protocol (a crash point), or None. If set, the fault
            is delayed until any worker reaches this step, and then affects that worker.
    """

    kind: FaultKind
    at_s: float
    worker: int = 0
    duration_s: float = 0.0
    point: str | None = None


POINT_WAIT_S: Final = 1.5
"""How long a simulated fault waits for a worker to reach a chosen step of a commit.

If no worker reaches that step (the crash point) in time, the fault is injected anyway.
"""

SKEW_S: Final = 20.0
"""The number of seconds by which a clock fault sets a worker's wall clock ahead or back."""

_GOOD_READS: Final = (0, 0, 1, 2, 3, 5, 8, 13, 21, 55)
"""How many reads may succeed before a store is damaged."""

_LOSS: Final = 0.1
_LOST_COMMITS: Final = (1, 1, 2, 3, 5, 9)
_SLOW_ROW_S: Final = 1.5
_AT_POINT_PROBABILITY: Final = 0.7
_DURATIONS_S: Final = (0.02, 0.02, 0.2, 0.2, 0.2, 1.0, 1.0, 4.0, 4.0, 12.0)
"""The default durations of simulated faults. One is chosen at random for each fault.

The shortest is less than a commit interval. The longest is more than a session timeout.
"""

_LONG_DURATIONS_S: Final = {
    FaultKind.PAUSE: (0.2, 1.0, 4.0, 8.0, 12.0, 12.0, 35.0),
    FaultKind.SLOW_SINK: (1.0, 12.0, 30.0),
    FaultKind.DAMAGED_STORE: (4.0,),
    FaultKind.STALE_DISK: (0.2, 1.0, 2.0, 4.0),
    FaultKind.NETWORK_PARTITION: (0.02, 0.2, 1.0, 4.0, 8.0, 12.0),
    FaultKind.LONG_BROKER_OUTAGE: (20.0, 40.0, 70.0, 130.0, 320.0),
    FaultKind.UNKNOWN_COMMIT: (COMMIT_S_MAX + 2,),
    FaultKind.UNKNOWN_ABORT: (COMMIT_S_MAX + 2,),
}
"""The possible durations of certain fault kinds, used instead of ``_DURATIONS_S``.

These faults matter most when they last longer than a restart or a timeout.
"""

_SINK_FAULTS: Final = (
    FaultKind.SINK_LOSES_COMMITS,
    FaultKind.SINK_OUTAGE,
    FaultKind.SLOW_SINK,
    FaultKind.LOSSY_SINK,
)

_FATES: Final = {
    FaultKind.COMMIT_REQUEST_LOST: Fate.REQUEST_LOST,
    FaultKind.COMMIT_RESPONSE_LOST: Fate.RESPONSE_LOST,
    FaultKind.COMMIT_REQUEST_LATE: Fate.REQUEST_LATE,
    FaultKind.UNKNOWN_COMMIT: Fate.RESPONSE_LOST,
    FaultKind.UNKNOWN_ABORT: Fate.REQUEST_LOST,
}


def draw_faults(
    random: Random, workers: int, duration_s: float, kinds: Sequence[FaultKind] = SURVIVABLE_FAULTS
) -> list[Fault]:
    """Choose random faults that begin within ``duration_s`` seconds, sorted by time."""
    # Use only a few kinds, so that faults of one kind repeat and overlap.
    chosen = [*random.choices(kinds, k=3), *({FaultKind.KILL} & {*kinds})]
    faults = [
        Fault(
            kind := random.choice(chosen),
            round(random.uniform(0.0, duration_s), 3),
            random.randrange(workers),
            random.choice(_LONG_DURATIONS_S.get(kind, _DURATIONS_S)),
            random.choice([*CrashPoint]).value if random.random() < _AT_POINT_PROBABILITY else None,
        )
        for _ in range(random.choice((0, 1, 2, 2, 3, 5)))
    ]
    return sorted(faults, key=lambda fault: fault.at_s)


def inject_faults(
    simulation: Simulation,
    faults: Sequence[Fault],
    databases: Sequence[SimulatedDatabase] = (),
    workers: Sequence[SimulatedWorker] = (),
) -> None:
    """Inject faults into a simulation concurrently, and block until all have ended.

    Workers may still be restarting afterwards. An empty ``workers`` means all workers.
    """
    targets = workers or simulation.workers
    injections = [_FaultInjector(simulation, fault, databases, targets) for fault in faults]
    for thread in [simulation.spawn(each.run, "fault") for each in injections]:
        thread.join()


class _FaultInjector:
    """Injects one fault into a simulation.

    It waits for the fault's time or crash point, applies the fault, and later repairs it.
    """

    def __init__(
        self,
        simulation: Simulation,
        fault: Fault,
        databases: Sequence[SimulatedDatabase],
        workers: Sequence[SimulatedWorker],
    ) -> None:
        self._simulation = simulation
        self._workers = workers
        self._fault = fault
        self._databases = databases
        self._begun = simulation.scheduler.create_event()
        self._repair: Callable[[], object] = lambda: None

    def run(self) -> None:
        simulation, fault = self._simulation, self._fault
        simulation.sleep(fault.at_s)
        if fault.point is not None:
            simulation.environment.on_reach.append(self._on_crash_point_reached)
            self._begun.wait(POINT_WAIT_S)
            simulation.environment.on_reach.remove(self._on_crash_point_reached)
        if not self._begun.is_set():
            self._begin_fault(self._workers[fault.worker % len(self._workers)])
        simulation.sleep(fault.duration_s)
        simulation.scheduler.trace("repair", fault.kind.value)
        self._repair()

    def _on_crash_point_reached(self, point: str) -> None:
        if point == self._fault.point and not self._begun.is_set():
            scheduler = self._simulation.scheduler
            for worker in self._workers:
                if worker.process is scheduler.current:
                    scheduler.count_path(f"fault_at.{point}")
                    self._begin_fault(worker)

    def _begin_fault(self, worker: SimulatedWorker) -> None:
        """Apply the fault to a worker.

        The fault may pause or kill the worker. If one of that worker's threads makes this call, the
        call may therefore block or never return.
        """
        self._begun.set()
        self._simulation.scheduler.trace("fault", self._fault.kind.value, worker.name)
        targets = self._databases if self._fault.kind in _SINK_FAULTS else worker.process
        if targets:
            self._simulation.scheduler.count_path(f"fault.{self._fault.kind}")
        damage, self._repair = self._get_fault_actions(worker)
        damage()

    def _get_fault_actions(  # noqa: C901, PLR0911, PLR0912 - a table
        self, worker: SimulatedWorker
    ) -> tuple[Callable[[], object], Callable[[], object]]:
        """Return the functions that begin and end the fault."""
        kind, network = self._fault.kind, self._simulation.kafka.network
        process, nothing = worker.process, self._repair
        match kind:
            case FaultKind.KILL | FaultKind.STOP | FaultKind.LOST_DISK:
                ends = {FaultKind.KILL: worker.kill, FaultKind.STOP: worker.stop}
                return partial(
                    self._shut_down_worker, worker, ends.get(kind, worker.lose_disk)
                ), nothing
            case FaultKind.STALE_DISK:
                return worker.back_up_disk, worker.restore_disk
            case FaultKind.DAMAGED_STORE:
                damage = self._draw_store_damage(worker)
                return damage.arm, damage.disarm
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
            case FaultKind.ABORTABLE_ERROR:
                return partial(self._simulation.kafka.fail_transactions, process), nothing
            case FaultKind.BROKER_OUTAGE | FaultKind.LONG_BROKER_OUTAGE:
                return network.stop_broker, network.start_broker
            case FaultKind.NETWORK_PARTITION:
                if process is None:
                    return nothing, nothing
                return partial(network.isolate, process), partial(network.heal, process)
            case FaultKind.LOSSY_NETWORK:
                return _create_attribute_toggle_actions([network], "loss", _LOSS, 0.0)
            case FaultKind.SINK_OUTAGE:
                return _create_attribute_toggle_actions(
                    self._databases, "is_available", False, True
                )
            case FaultKind.LOSSY_SINK:
                return _create_attribute_toggle_actions(self._databases, "loss", _LOSS * 3, 0.0)
            case FaultKind.SLOW_SINK:
                return _create_attribute_toggle_actions(self._databases, "row_s", _SLOW_ROW_S, 0.0)
            case FaultKind.SINK_LOSES_COMMITS:
                return self._fail_over_databases, nothing
            case FaultKind.CLOCK_AHEAD | FaultKind.CLOCK_BEHIND:
                skew_s = SKEW_S if kind is FaultKind.CLOCK_AHEAD else -SKEW_S
                return partial(worker.set_clock_skew, skew_s), partial(worker.set_clock_skew, 0.0)
            case FaultKind.GARBAGE_COLLECTION:
                return gc.collect, nothing
            case _:
                assert_never(kind)

    def _fail_over_databases(self) -> None:
        random = self._simulation.scheduler.get_random(f"failover.{self._fault.at_s}")
        for database in self._databases:
            database.lose_last_commits(random.choice(_LOST_COMMITS))

    def _draw_store_damage(self, worker: SimulatedWorker) -> StoreDamage:
        simulation = self._simulation
        random = simulation.scheduler.get_random(f"damage {self._fault.at_s}")
        if random.randrange(2):  # Few reads of user code get past the caches, so aim at them.
            return StoreDamage(simulation, worker, random.randrange(3), is_counted=current_record)
        return StoreDamage(simulation, worker, random.choice(_GOOD_READS))

    def _shut_down_worker(self, worker: SimulatedWorker, end: Callable[[], None]) -> None:
        worker.restart_s = self._fault.duration_s
        end()


def _create_attribute_toggle_actions(
    targets: Sequence[object], attribute: str, during: object, after: object
) -> tuple[Callable[[], object], Callable[[], object]]:
    def set_attribute_on_targets(value: object) -> None:
        for target in targets:
            setattr(target, attribute, value)

    return partial(set_attribute_on_targets, during), partial(set_attribute_on_targets, after)
