"""A simulated replica, which drives its engine in the same way as a real server.

For each batch of work (``Ready``), the replica sends messages, writes to its disk and waits for the
sync. It then sends the messages that depend on the write, applies entries, and reports completion.
With simulated storage threads, writes are batched while a sync is in progress. The replica may
crash between any two of these steps.

The replica also sends legal messages that the real leader code never sends. An append may start at
any position in the log, and a snapshot may arrive at any time. This tests that followers do not
depend on the habits of this implementation's leader.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from onceflow_consensus.paxos.messages import PaxosKind, PaxosMessage
from onceflow_consensus.paxos.state import PaxosState
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.messages import (
    EMPTY_HARD_STATE,
    Entry,
    EntryId,
    HardState,
    LogIndex,
    Message,
    MessageKind,
)
from onceflow_consensus.raft.options import StorageMode
from onceflow_consensus.raft.ready import PeerSendResult
from onceflow_consensus.raft.state import RaftState
from onceflow_consensus.replica import PeerMessage, ReplicaReady
from onceflow_consensus.storage.durable_log import WriteRequest
from onceflow_consensus.testing.simulator.process import (
    CrashedError,
    CrashPoint,
    ProcessState,
    SimulatedProcess,
)
from onceflow_consensus.testing.simulator.safety_checker import CheckedProperty, SafetyViolation

_NO_LIMIT = 2**62


def send_overlapping_append(
    state: RaftState | PaxosState, message: PeerMessage, distance: int, count: int
) -> None:
    """Make a leader send an append request that starts earlier in the log than ``message``.

    The request goes to the same peer, which may already have some of its entries. It starts
    up to ``distance`` entries earlier than ``message``, and carries up to ``count`` entries.
    """
    log, to = state.log, message.to
    index = max(log.first_index - 1, message.index - distance)
    previous = EntryId(log.term_at(index) or 0, index)
    entries = log.slice(index + 1, min(index + count, log.last_index) + 1, _NO_LIMIT)
    if isinstance(state, RaftState):
        state.post(_build_raft_append(state, to, previous, entries))
    elif to in state.proposal.promises:
        state.post(_build_paxos_append(state, to, previous, entries))


def _build_raft_append(
    state: RaftState, to: PeerId, previous: EntryId, entries: tuple[Entry, ...]
) -> Message:
    return Message(
        kind=MessageKind.APP,
        sender=state.peer_id,
        to=to,
        term=state.term,
        entries=entries,
        commit_index=state.log.commit_index,
        index=previous.index,
        log_term=previous.term,
    )


def _build_paxos_append(
    state: PaxosState, to: PeerId, previous: EntryId, entries: tuple[Entry, ...]
) -> PaxosMessage:
    return PaxosMessage(
        kind=PaxosKind.ACCEPT,
        sender=state.peer_id,
        to=to,
        term=state.promised.number,
        entries=entries,
        commit_index=state.log.commit_index,
        index=previous.index,
        log_term=previous.term,
    )


def send_snapshot(state: RaftState | PaxosState, to: PeerId) -> None:
    """Make a leader send its newest snapshot, whether it is needed or not."""
    newest = state.log.latest_snapshot()
    if newest is None:
        return
    own_id = state.peer_id
    if isinstance(state, RaftState):
        state.post(Message(MessageKind.SNAP, to, own_id, state.term, raft_snapshot=newest))
    elif to in state.proposal.promises:
        number = state.promised.number
        state.post(PaxosMessage(PaxosKind.SNAP, own_id, to, number, raft_snapshot=newest))


_THREAD_DELAYS_MS = (0, 0, 0, 1, 3)
_CRASH_SHARE = 0.2
_MAX_ROUNDS = 1000
_MAX_DISTANCE = 4


class SimulatedReplica(SimulatedProcess):
    """A simulated process that drives a consensus engine."""

    def reset_pending_work(self) -> None:
        self._uses_threads = self.environment.setup.storage is StorageMode.MESSAGES
        self._waiting: ReplicaReady | None = None
        self._to_write: list[PeerMessage] = []
        self._being_written: list[PeerMessage] = []
        self._to_apply: list[PeerMessage] = []

    def run_pending_work(self) -> None:
        if self.life is not ProcessState.RUNNING:
            return
        self.run_with_crash_handling(self._process_all_engine_work)

    def _process_all_engine_work(self) -> None:
        node = self.node
        environment = self.environment
        rounds = 0
        while self._waiting is None and node.has_ready():
            rounds += 1
            if rounds > _MAX_ROUNDS:
                raise SafetyViolation(
                    CheckedProperty.COMES_TO_REST,
                    f"{self.peer_id} still has work after {rounds} rounds",
                )
            ready = node.ready()
            entries = ready.entries
            if entries:
                environment.ledger.check_log_matching(
                    self.peer_id,
                    entries,
                    environment.rules.get_term_before(self.peer_id, entries[0].index),
                )
            for read in ready.read_states:
                environment.counts["reads confirmed"] += 1
                environment.ledger.check_read_index(self.peer_id, read.request_context, read.index)
            if ready.messages:
                self._send(ready.messages)
            if self._uses_threads:
                self._pass_work_to_storage_threads(ready)
            else:
                self._begin_ready(ready)

    def _send(self, messages: Sequence[PeerMessage]) -> None:
        environment = self.environment
        for message in messages:
            environment.rules.check_outgoing_message(message, self.disk)
        ordinary = messages
        if any(message.raft_snapshot is not None for message in messages):
            ordinary = [
                message for message in messages if self._check_snapshot_includes_receiver(message)
            ]
        if environment.network.below_share:
            ordinary = [item for item in ordinary if not self._maybe_replace_append(item)]
        for message in environment.network.send(ordinary):
            self.schedule_snapshot_report(message, PeerSendResult.SNAPSHOT_FAILED)

    def _maybe_replace_append(self, message: PeerMessage) -> bool:
        """At random, replace a leader's append with one that starts earlier in the log.

        This tests how a follower handles entries that it may already have. Return True if the
        append was replaced, in which case the caller must not send ``message``.
        """
        rules, fuzz = self.environment.rules, self.rng
        is_append = bool(message.entries) and rules.is_leading(self.peer_id)
        if not is_append or fuzz.random() >= self.environment.network.below_share:
            return False
        self.environment.counts["appends from further below"] += 1
        distance, count = fuzz.randint(1, _MAX_DISTANCE), fuzz.randint(1, _MAX_DISTANCE)
        send_overlapping_append(rules.get_state(self.peer_id), message, distance, count)
        return True

    def _check_snapshot_includes_receiver(self, message: PeerMessage) -> bool:
        """Return whether ``message`` may be sent.

        It may not be sent if it carries a snapshot that does not yet list the receiver as a member.
        In that case, report the transfer as failed and take a new snapshot.
        """
        received = message.raft_snapshot
        if received is None or message.to in received.configuration.peer_ids:
            return True
        self.schedule_snapshot_report(message, PeerSendResult.SNAPSHOT_FAILED)
        self.compact(0)
        return False

    def _crash_if_armed(self, point: CrashPoint, *requests: WriteRequest) -> None:
        if self.armed is point:
            self.environment.counts[f"crashes {point.value}"] += 1
            self.crash(list(requests))
            raise CrashedError

    def _maybe_crash_in_snapshot_install(self, requests: list[WriteRequest]) -> None:
        """At random, crash the replica if the requests install a snapshot.

        Such a write gets extra crashes because it has the most steps that can be interrupted.
        """
        is_installing = any(request.raft_snapshot is not None for request in requests)
        if is_installing and self.rng.random() < _CRASH_SHARE:
            self.environment.counts["crashes while a snapshot is installed"] += 1
            self.crash(requests)
            raise CrashedError

    # Storage written by ``Ready``.

    def _begin_ready(self, ready: ReplicaReady) -> None:
        if ready.entries or ready.hard_state is not None or ready.raft_snapshot is not None:
            request = WriteRequest(ready.entries, ready.hard_state, ready.raft_snapshot)
            self._crash_if_armed(CrashPoint.BEFORE_WRITE)
            self._crash_if_armed(CrashPoint.BEFORE_SYNC, request)
            self._maybe_crash_in_snapshot_install([request])
            delay_ms = self._draw_write_delay_ms()
            if delay_ms:
                self.unsynced, self._waiting = [request], ready
                self.environment.schedule(delay_ms, self._on_log_write_synced, self.incarnation)
                return
            self.persist([request])
        self._send_and_apply_after_write(ready)

    def _draw_write_delay_ms(self) -> int:
        times_ms = self.environment.setup.write_ms
        return times_ms[int(self.rng.random() * len(times_ms))] + self.slow_ms

    def _on_log_write_synced(self, incarnation: int) -> SimulatedReplica | None:
        if incarnation != self.incarnation:
            return None
        if self.life is ProcessState.PAUSED:
            self.deferred_callbacks.append((self._on_log_write_synced, incarnation))
            return None
        ready, requests = self._waiting, self.unsynced
        self._waiting, self.unsynced = None, []
        if ready is not None:
            self.run_with_crash_handling(
                lambda: (self.persist(requests), self._send_and_apply_after_write(ready))
            )
        return self

    def _send_and_apply_after_write(self, ready: ReplicaReady) -> None:
        self._crash_if_armed(CrashPoint.AFTER_SYNC)
        if ready.messages_after_persist:
            self._send(ready.messages_after_persist)
        self._crash_if_armed(CrashPoint.BEFORE_APPLY)
        if ready.committed_entries:
            self.machine.apply(ready.committed_entries)
        self._crash_if_armed(CrashPoint.BEFORE_ADVANCE)
        self.node.advance()
        self.check_invariants()

    # Storage written by messages to two local threads.

    def _pass_work_to_storage_threads(self, ready: ReplicaReady) -> None:
        if ready.storage_append is not None:
            self._to_write.append(ready.storage_append)
        if ready.storage_apply is not None:
            self._to_apply.append(ready.storage_apply)
            self._schedule_storage_thread(self._run_apply_thread)
        if self._to_write and not self._being_written:
            self._begin_write_batch()

    def _schedule_storage_thread(self, thread: Callable[[int], object]) -> None:
        """Run a step of a simulated storage thread after a random delay.

        The delay lets other events happen first.
        """
        delay_ms = self.rng.choice(_THREAD_DELAYS_MS) + self.slow_ms
        self.environment.schedule(delay_ms, thread, self.incarnation)

    def _begin_write_batch(self) -> None:
        self._being_written, self._to_write = self._to_write, []
        self.unsynced = [_build_write_request(message) for message in self._being_written]
        self._crash_if_armed(CrashPoint.BEFORE_WRITE)
        self._crash_if_armed(CrashPoint.BEFORE_SYNC, *self.unsynced)
        self._maybe_crash_in_snapshot_install(self.unsynced)
        self.environment.schedule(
            self._draw_write_delay_ms(), self._on_batch_synced, self.incarnation
        )

    def _on_batch_synced(self, incarnation: int) -> SimulatedReplica | None:
        if incarnation != self.incarnation:
            return None
        if self.life is ProcessState.PAUSED:
            self.deferred_callbacks.append((self._on_batch_synced, incarnation))
            return None
        self.run_with_crash_handling(self._finish_write_batch)
        return self

    def _finish_write_batch(self) -> None:
        requests, self.unsynced = self.unsynced, []
        written, self._being_written = self._being_written, []
        self.persist(requests)
        self._crash_if_armed(CrashPoint.AFTER_SYNC)
        for message in written:
            for response in message.responses:
                if response.to == self.peer_id:
                    self.step(response)
                else:
                    self._send((response,))
        if self._to_write:
            self._begin_write_batch()

    def _run_apply_thread(self, incarnation: int) -> SimulatedReplica | None:
        if incarnation != self.incarnation:
            return None
        if self.life is ProcessState.PAUSED:
            self.deferred_callbacks.append((self._run_apply_thread, incarnation))
            return None
        work, self._to_apply = self._to_apply, []
        self.run_with_crash_handling(lambda: self._apply_committed_entries(work))
        return self

    def _apply_committed_entries(self, work: list[PeerMessage]) -> None:
        self._crash_if_armed(CrashPoint.BEFORE_APPLY)
        for message in work:
            self.machine.apply(message.entries)
            self._crash_if_armed(CrashPoint.BEFORE_ADVANCE)
            for response in message.responses:
                self.step(response)

    # Shared by both storage modes.

    def persist(self, requests: list[WriteRequest]) -> None:
        if self.is_disk_failing:
            self.is_disk_failing = False
            self.disk.fail(requests, self.rng)
        else:
            self.disk.persist(requests)
        for request in requests:
            if request.raft_snapshot is not None:
                self.environment.counts["snapshots installed"] += 1
                self.machine.restore(request.raft_snapshot)

    def compact(self, kept_entries: int) -> None:
        """Take a snapshot, and compact the log except for the last ``kept_entries`` entries."""
        if self.unsynced or self.machine.index <= self.disk.log.newest_snapshot.index:
            return
        self.run_with_crash_handling(
            lambda: self._snapshot_and_compact_to(self.machine.index - kept_entries)
        )

    def _snapshot_and_compact_to(self, index: LogIndex) -> None:
        own = WriteRequest(own_snapshot=self.machine.take_snapshot())
        self._crash_if_armed(CrashPoint.BEFORE_SYNC, own)
        self.persist([own])
        self.environment.counts["snapshots taken"] += 1
        log = self.disk.log
        compaction = log.compaction_to(min(index, self.node.status.applied_index))
        self._crash_if_armed(CrashPoint.BEFORE_WRITE, compaction)
        self.persist([compaction])


def _build_write_request(message: PeerMessage) -> WriteRequest:
    hard_state = HardState(message.term, message.vote, message.commit_index)
    return WriteRequest(
        message.entries,
        hard_state if hard_state != EMPTY_HARD_STATE else None,
        message.raft_snapshot,
    )
