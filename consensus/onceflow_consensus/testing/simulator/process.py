"""A simulated process: its lifecycle, clock, inbox and crashes.

A process can be paused, can crash at any moment, and restarts from the content of its disk. The
module ``replica`` implements its behaviour while it runs.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum

from onceflow_consensus.errors import ConfChangeRefused, ConsensusError, StorageError, StorageFailed
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.confchange import MembershipConfiguration
from onceflow_consensus.raft.messages import Entry
from onceflow_consensus.raft.ready import PeerSendResult
from onceflow_consensus.replica import PeerMessage
from onceflow_consensus.storage.durable_log import WriteRequest
from onceflow_consensus.testing.simulator.disks import SimulatedDisk
from onceflow_consensus.testing.simulator.environment import TICK_MS, ProcessEnvironment
from onceflow_consensus.testing.simulator.safety_checker import (
    CheckedProperty,
    ChecksumStateMachine,
    SafetyViolation,
)

_MAX_DOWN_MS = 60
_FOUND_AFTER_MS = (0, 1, 2, 4, 8)
_IN_ORDER_SHARE = 0.5


class ProcessState(Enum):
    """Whether a simulated process is running, paused, down or lost.

    A LOST process never restarts, because its disk is gone or corrupt.
    """

    RUNNING = "running"
    PAUSED = "paused"
    DOWN = "down"
    LOST = "lost"


class CrashPoint(Enum):
    """The points at which a simulated process can crash while it writes and applies entries."""

    BEFORE_WRITE = "before a write"
    BEFORE_SYNC = "between write and sync"
    AFTER_SYNC = "after the sync, before anything that rests on it is sent"
    BEFORE_APPLY = "after sending, before applying"
    BEFORE_ADVANCE = "after applying, before telling so"


class CrashedError(Exception):
    """Raised to stop the work of a simulated process at its planned crash point."""


class SimulatedProcess:
    """The simulated process that hosts a replica.

    Attributes:
        life: whether the process is running, paused, down or permanently lost.
        incarnation: the number of crashes so far. Events that were scheduled before a crash are
            ignored.
        armed: the point at which the process will crash next, or None.
        is_disk_failing: whether the next write fails.
        inbox: the messages that arrived during a pause.
        deferred_callbacks: the other events that became due during a pause, such as completed
            writes.
        unsynced: the writes in progress. Any part of them may survive a crash.
        tick_ms: the tick interval. The clock drifts if this differs from ``TICK_MS``.
        slow_ms: the extra latency of each write.
    """

    def __init__(
        self, peer_id: PeerId, disk: SimulatedDisk, environment: ProcessEnvironment
    ) -> None:
        self.peer_id = peer_id
        self.disk = disk
        self.environment = environment
        self.rng = environment.choice
        self.incarnation = 0
        self.tick_ms = TICK_MS
        self.slow_ms = 0
        self.start()

    def start(self) -> None:
        """Start the process from the content of its disk."""
        environment = self.environment
        self.life = ProcessState.RUNNING
        begun = self.disk.log.newest_snapshot
        self.machine = ChecksumStateMachine(
            self.peer_id, environment.ledger, self._apply_conf_change, begun
        )
        self.armed: CrashPoint | None = None
        self.is_disk_failing = False
        self.inbox: list[PeerMessage] = []
        self.deferred_callbacks: list[tuple[Callable[..., object], object]] = []
        self.unsynced: list[WriteRequest] = []
        self.reset_pending_work()
        self.node = environment.rules.start(
            self.peer_id, environment.setup, self.disk.log, self.machine.index
        )
        environment.schedule(self.rng.randint(1, self.tick_ms), self.tick, self.incarnation)

    def reset_pending_work(self) -> None:
        """Discard the work that was pending when the process last crashed."""

    def run_pending_work(self) -> None:
        """Process all work that is currently pending."""

    def tick(self, incarnation: int) -> SimulatedProcess | None:
        """Advance the engine's clock by one tick, and schedule the next tick.

        Return this process if the engine ticked, and None otherwise. A paused process skips the
        tick, but still schedules the next one.

        ``incarnation`` is the process's crash count at the time when this call was scheduled. If
        the process has crashed since then, the call does nothing.
        """
        if incarnation != self.incarnation:
            return None
        self.environment.schedule(self.tick_ms, self.tick, incarnation)
        if self.life is ProcessState.PAUSED:
            return None
        self.tick_engine_once()
        return self

    def tick_engine_once(self) -> None:
        election_ticks = self.environment.setup.election_ticks
        self.node.tick(election_ticks + int(self.rng.random() * election_ticks))
        self.check_invariants()

    def receive(self, message: PeerMessage) -> None:
        """Process a message from the network, or buffer it while the process is paused."""
        if self.life is ProcessState.PAUSED:
            self.inbox.append(message)
        elif self.life is ProcessState.RUNNING:
            self.step(message)

    def _deliver_after_pause(self, message: PeerMessage) -> SimulatedProcess:
        """Deliver a message that arrived while this process was paused, and return ``self``."""
        self.receive(message)
        return self

    def step(self, message: PeerMessage) -> None:
        """Pass a message to the engine.

        If the engine rejects the message, count the rejection instead of raising the error.
        """
        try:
            self.node.step(message)
        except ConsensusError:
            self.environment.counts["messages refused"] += 1
        self.check_invariants()

    def check_invariants(self) -> None:
        """Check the replica's safety invariants. Call this after every event."""
        self.environment.rules.check_replica(self.peer_id)

    def resume(self, incarnation: int) -> SimulatedProcess | None:
        """Resume a paused process, and deliver the events that it missed.

        ``incarnation`` is the crash count that the process had when this call was scheduled. If
        the process has crashed since then, or is not paused, do nothing and return None.
        Otherwise return the process.
        """
        if incarnation != self.incarnation or self.life is not ProcessState.PAUSED:
            return None
        self.life = ProcessState.RUNNING
        inbox, self.inbox = self.inbox, []
        late, self.deferred_callbacks = self.deferred_callbacks, []
        is_in_order = self.rng.random() < _IN_ORDER_SHARE
        for position, message in enumerate(inbox):
            delay_ms = position if is_in_order else self.rng.choice(_FOUND_AFTER_MS)
            self.environment.schedule(delay_ms, self._deliver_after_pause, message)
        for done, argument in late:
            done(argument)
        return self

    def crash(self, requests: list[WriteRequest] | None = None) -> None:
        """Crash the process while the disk writes in ``requests`` are in progress.

        Any part of these writes may survive. ``requests`` defaults to all unsynced writes of the
        process.
        """
        requests = self.unsynced if requests is None else requests
        environment = self.environment
        self.life = ProcessState.DOWN
        self.incarnation += 1
        environment.counts["crashes"] += 1
        if requests:
            environment.counts["crashes between write and sync"] += 1
        try:
            self.disk.crash(requests, self.rng)
        except StorageError as error:
            raise SafetyViolation(
                CheckedProperty.STARTS_AGAIN, f"{self.peer_id} cannot read its disk: {error}"
            ) from error
        self.unsynced = []
        if self.disk.torn_bytes:
            environment.counts["torn tails"] += 1

    def restart(self, incarnation: int) -> SimulatedProcess | None:
        """Restart a crashed process from its disk. Return self, or None if not restarted.

        A restart is scheduled in advance, and ``incarnation`` is the process's crash count at that
        time. Do nothing if the process has crashed again since then, or if it is not down.
        """
        if incarnation != self.incarnation or self.life is not ProcessState.DOWN:
            return None
        self.environment.counts["restarts"] += 1
        self.start()
        return self

    def schedule_snapshot_report(self, message: PeerMessage, report: PeerSendResult) -> None:
        """Schedule a report to the engine on whether a snapshot was delivered.

        Do nothing if the message carries no snapshot.
        """
        environment = self.environment
        if message.raft_snapshot is not None:
            pending = (self.incarnation, message.to, report)
            environment.schedule(self.rng.randint(2, 20), self.deliver_send_report, pending)

    def deliver_send_report(
        self, pending: tuple[int, PeerId, PeerSendResult]
    ) -> SimulatedProcess | None:
        incarnation, peer_id, report = pending
        if incarnation != self.incarnation:
            return None
        if self.life is ProcessState.PAUSED:
            self.deferred_callbacks.append((self.deliver_send_report, pending))
            return None
        self.node.report(peer_id, report)
        self.check_invariants()
        return self

    def run_with_crash_handling(self, work: Callable[[], object]) -> None:
        """Call ``work``, and schedule a restart if a simulated crash or disk failure occurs."""
        try:
            work()
        except CrashedError:
            self.environment.schedule(
                self.rng.randint(1, _MAX_DOWN_MS), self.restart, self.incarnation
            )
        except StorageFailed:
            self.environment.counts["disk failures"] += 1
            self.crash([])
            self.environment.schedule(
                self.rng.randint(1, _MAX_DOWN_MS), self.restart, self.incarnation
            )

    def _apply_conf_change(self, entry: Entry) -> MembershipConfiguration | None:
        try:
            changed = self.node.apply_conf_change(entry)
        except ConfChangeRefused as refused:
            raise SafetyViolation(
                CheckedProperty.CONFIGURATION, f"{entry} is committed: {refused}"
            ) from refused
        if changed is not None:
            self.environment.counts["membership changes applied"] += 1
        self.check_invariants()
        return changed
