"""A node's main loop: feeds events to the consensus engine and does the resulting I/O.

Every event (a request, a message, a completed write, a tick) updates the engine or a
queue. The resulting work is done immediately, or ``wake`` schedules it so that several
events are processed together.

Each iteration of the loop batches its work. The waiting commands are proposed as one log
entry. The output is combined into one write per peer, one per client and one to the disk.
No task or future is created per request.

A vote or an acknowledgement waits in the write queue until its disk write is durable. If
only the commit index has changed, nothing is written, because the node can learn that
index again. This loop also applies committed entries, and immediately reports them to the
engine as applied.

If a disk write exceeds a timeout, the node stops sending messages. So a node with a
stalled disk cannot be the leader, and cannot delay an election.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from functools import partial

from onceflow_consensus.errors import (
    ConfChangeRefused,
    MessageRefused,
    ProposalDropped,
    ReadDropped,
)
from onceflow_consensus.limits import COMMIT_NOTICE_MS, DISK_STALL_MS, ELECTION_SPREAD_MAX
from onceflow_consensus.raft.confchange import decode_conf_change
from onceflow_consensus.raft.messages import Entry, EntryKind, RaftSnapshot
from onceflow_consensus.raft.ready import SoftState
from onceflow_consensus.raft.state import Role
from onceflow_consensus.replica import PeerMessage, ReplicaReady
from onceflow_consensus.server.administration import AdminRequestHandler
from onceflow_consensus.server.log_write_queue import WriteQueue
from onceflow_consensus.server.shared_state import SharedNodeState
from onceflow_consensus.server.snapshots import SnapshotManager
from onceflow_consensus.sessions import LogTimestampClock
from onceflow_consensus.storage import WriteRequest
from onceflow_consensus.transport.codec import RefusalReason

_MS = 1000

_TIMER_S = 0.001
"""The amount by which a timer may fire early, in seconds.

The event loop's clock has a resolution of one millisecond.
"""


class NodeDriver:
    """Runs one node's consensus engine: feeds it ticks and messages, and does its I/O.

    The driver sends the engine's messages, writes its log, and applies committed entries.
    """

    def __init__(
        self,
        member: SharedNodeState,
        snapshots: SnapshotManager,
        administration: AdminRequestHandler,
    ) -> None:
        self._member = member
        self._snapshots = snapshots
        self._administration = administration
        self._loop = asyncio.get_running_loop()
        self._log_clock = LogTimestampClock(0, 0)
        self._random = random.Random()  # noqa: S311 - spreads timeouts, protects nothing
        self._tick_timer: asyncio.TimerHandle | None = None
        self._notice_timer: asyncio.TimerHandle | None = None
        # The term in which this member last learned of a leader, or lost one.
        self._led_term = member.replica.status.term
        member.turn = self._run_scheduled_iteration
        member.writes = WriteQueue(
            member.data.log, self.deliver_persisted_responses, self.on_batch_written, member.fail
        )

    def start(self) -> None:
        self._tick_timer = self._loop.call_later(self._tick_s, self._on_tick_timer)
        self._member.wake()

    def stop(self) -> None:
        """Stop processing and cancel the timers. Idempotent."""
        self._member.is_stopped = True
        for timer in (self._tick_timer, self._notice_timer):
            if timer is not None:
                timer.cancel()

    def handle_peer_messages(self, messages: list[PeerMessage]) -> None:
        """Pass a peer's messages to the engine, and immediately do the work that it returns."""
        self._member.run_or_stop_node_on_error(partial(self._pass_messages_to_engine, messages))

    def _pass_messages_to_engine(self, messages: list[PeerMessage]) -> None:
        replica, counters = self._member.replica, self._member.counters
        counters.peer_messages_received_total += len(messages)
        for message in messages:
            try:
                replica.step(message)
            except MessageRefused:
                counters.peer_messages_refused_total += 1
            except ProposalDropped, ReadDropped:
                # A forwarded request. The forwarding peer's own timeout notifies the requester.
                counters.proposals_dropped_total += 1
        self._process_work_unless_scheduled()

    def deliver_persisted_responses(self, promises: tuple[PeerMessage, ...]) -> None:
        """Deliver the responses that had to wait for a disk write, which is now complete.

        These responses (``promises``) are votes and acknowledgements. A response that is
        addressed to this node goes to the local engine, and the others go to peers.
        """
        links, own_id = self._member.links, self._member.options.peer_id
        for promise in promises:
            if promise.to == own_id:
                self._member.replica.step(promise)
            else:
                links.queue(promise)

    def on_batch_written(self, deliver: Callable[[], None]) -> None:
        """Handle a completed disk write.

        Call ``deliver``, which releases the messages that waited for the write. Then immediately
        execute any work that the consensus engine has pending.
        """
        self._member.run_or_stop_node_on_error(deliver)
        self._member.run_or_stop_node_on_error(self._process_work_unless_scheduled)

    def process_requests_now(self) -> None:
        """Process the pending requests now, instead of in the next event loop iteration.

        The node normally waits for the next iteration, so that the requests of several clients
        form one batch. Call this method when only one client is connected, because there is then
        nothing to wait for.
        """
        self._member.run_or_stop_node_on_error(self._process_work_unless_scheduled)

    def _process_work_unless_scheduled(self) -> None:
        if not self._member.is_awake and not self._member.is_stopped:
            self._process_pending_work()

    @property
    def _tick_s(self) -> float:
        return self._member.options.timing.tick_ms / _MS

    @property
    def _now_ms(self) -> int:
        return int(self._loop.time() * _MS)

    def _on_tick_timer(self) -> None:
        self._member.run_or_stop_node_on_error(self._process_tick)

    def _process_tick(self) -> None:
        member = self._member
        self._tick_timer = self._loop.call_later(self._tick_s, self._on_tick_timer)
        election_ticks = member.options.timing.election_ticks
        self._member.replica.tick(
            election_ticks + self._random.randrange(self._election_timeout_spread * election_ticks)
        )
        member.reads.tick()
        self._administration.tick()
        is_stalled = member.writes.oldest_wait_s > DISK_STALL_MS / _MS
        if is_stalled and not member.links.is_muted:
            member.counters.disk_stalls_total += 1
        member.links.is_muted = is_stalled
        self._member.wake()

    @property
    def _election_timeout_spread(self) -> int:
        """The limit on the random part of the election timeout, in base timeouts.

        For example, 2 adds a random delay of up to twice the base timeout. The value is 1 while a
        leader is known, and grows with each failed election.
        """
        if self._member.raft_leader:
            return 1
        # Grow with each failed election. On a slow disk, an election's two syncs can outlast the
        # timeout, so elections would interrupt each other forever.
        return min(1 + self._member.replica.status.term - self._led_term, ELECTION_SPREAD_MAX)

    def _run_scheduled_iteration(self) -> None:
        self._member.is_awake = False
        self._member.run_or_stop_node_on_error(self._process_pending_work)

    def _process_pending_work(self) -> None:
        member, replica = self._member, self._member.replica
        member.counters.turns_total += 1
        member.proposals.propose(replica, self._log_clock.to_log_time(self._now_ms))
        member.reads.request_read_index(replica)
        while replica.has_ready():
            self._execute_engine_work(replica.ready())
        member.links.flush()
        member.outbox.flush()
        if self._notice_timer is None:
            self._schedule_commit_index_send()

    def _schedule_commit_index_send(self) -> None:
        """Set a timer that sends the new commit index to the followers.

        The leader delays this update briefly, in case it can be sent along with new entries.
        """
        oldest_s = self._member.links.oldest_deferred_append_s
        if oldest_s is not None:
            due_s = oldest_s + COMMIT_NOTICE_MS / _MS
            self._notice_timer = self._loop.call_at(due_s, self._send_deferred_commit_indices)

    def _send_deferred_commit_indices(self) -> None:
        # Notices that were deferred after the timer was set keep waiting. Under load each one is
        # superseded by an append with entries, so none is ever sent.
        self._notice_timer = None
        if self._member.is_stopped:
            return
        links = self._member.links
        links.queue_deferred_appends(self._loop.time() - COMMIT_NOTICE_MS / _MS + _TIMER_S)
        links.flush()
        self._schedule_commit_index_send()

    def _execute_engine_work(self, ready: ReplicaReady) -> None:
        member = self._member
        if ready.soft_state is not None:
            self._handle_role_or_leader_change(ready.soft_state)
        for message in ready.messages:
            if message.raft_snapshot is not None:
                self._snapshots.send(message)
            else:
                member.links.queue(message)
        if ready.storage_append is not None:
            if ready.must_sync:
                # Send first, so that the followers write in parallel with this node.
                member.links.flush()
            self._persist_entries_and_state(ready)
            # Acknowledge an inline write before applying any entries.
            member.links.flush()
        for read_state in ready.read_states:
            member.reads.on_read_index_confirmed(read_state.request_context, read_state.index)
        if ready.read_states:
            member.reads.on_index_applied(member.data.applied_index)
        if ready.storage_apply is not None:
            self._apply_entries(ready.storage_apply)

    def _handle_role_or_leader_change(self, soft_state: SoftState) -> None:
        member = self._member
        was_leading = member.role is Role.LEADER
        member.role = soft_state.role
        is_changed = soft_state.raft_leader != member.raft_leader
        member.raft_leader = soft_state.raft_leader
        # Set this first, so that the rejections below name the new leader.
        member.set_leader_hint(member.raft_leader)
        if is_changed:
            self._led_term = self._member.replica.status.term
            member.counters.leader_changes_total += 1
            member.reads.reject_pending_reads(RefusalReason.NOT_LEADER)
            self._administration.on_leader_changed(member.raft_leader)
        if member.role is Role.LEADER and not was_leading:
            member.counters.elections_won_total += 1
            self._log_clock = LogTimestampClock(member.data.state.log_time_ms, self._now_ms)
        elif was_leading and member.role is not Role.LEADER:
            member.proposals.reject_pending_commands(RefusalReason.NOT_LEADER)

    def _persist_entries_and_state(self, ready: ReplicaReady) -> None:
        append = ready.storage_append
        if append is None:
            return
        writes = self._member.writes
        if not ready.must_sync:
            writes.deliver_after_pending_writes(append.responses)
            return
        received = ready.raft_snapshot
        request = WriteRequest(
            entries=ready.entries, hard_state=ready.hard_state, raft_snapshot=received
        )
        then = None if received is None else partial(self._install_snapshot, received)
        writes.submit(request, append.responses, then)

    def _install_snapshot(self, received: RaftSnapshot) -> None:
        """Load the state from a received snapshot. The snapshot must already be on disk."""
        member = self._member
        member.data.load_snapshot(received)
        member.counters.snapshots_received_total += 1
        member.connect_to_members(received.configuration)
        member.set_leader_hint(member.raft_leader)
        self._snapshots.reset_log_size()
        member.reads.on_index_applied(member.data.applied_index)

    def _apply_entries(self, work: PeerMessage) -> None:
        member = self._member
        for entry in work.entries:
            if entry.kind is EntryKind.NORMAL:
                outcomes = member.data.state.apply(entry.index, entry.data)
                member.proposals.on_entry_applied(entry.index, entry.term, outcomes)
            elif not self._apply_conf_change(entry):
                # The state is about to be replaced by a snapshot that reflects the rest.
                break
            member.data.applied_index = entry.index
            member.counters.entries_applied_total += 1
            self._administration.on_entry_applied(entry)
        # Respond to clients before the bookkeeping below.
        member.outbox.flush()
        self._snapshots.on_entries_applied(work.entries)
        for response in work.responses:
            self._member.replica.step(response)
        member.reads.on_index_applied(member.data.applied_index)

    def _apply_conf_change(self, entry: Entry) -> bool:
        """Apply the membership change in ``entry``, and return whether to keep applying entries.

        Return False, without applying the change, if a snapshot that this node has received already
        covers the entry. The caller must then skip the rest of the batch too.
        """
        member = self._member
        try:
            configuration = self._member.replica.apply_conf_change(entry)
        except ConfChangeRefused:
            # Every node rejects the change in the same way, so it counts as applied.
            configuration = self._member.replica.status.configuration
        else:
            if configuration is None:
                return False
            member.data.apply_membership_change(decode_conf_change(entry.data))
        member.connect_to_members(configuration)
        return True
