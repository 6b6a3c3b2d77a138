"""The base class of the Raft and Paxos engines, and ``Ready``, their batch of work.

An engine does no I/O itself. Its caller, the *driver*, fetches a ``Ready`` from it and
performs the I/O. The ``Ready`` lists what to write, send and apply. It also says which
messages may be sent only after the writes are durable.

The base class, ``ConsensusEngine``, builds the ``Ready`` batches for both protocols. To
this class, Raft and Paxos differ only in their kinds of message, and in what they report
as the term and the leader.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from enum import Enum
from typing import Any, ClassVar, Protocol

import msgspec

from onceflow_consensus.errors import invariant
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.confchange import ConfChange, MembershipConfiguration
from onceflow_consensus.raft.log import AppliedIndexTracker, RaftLog
from onceflow_consensus.raft.messages import (
    APPEND_THREAD,
    APPLY_THREAD,
    Entry,
    HardState,
    LogIndex,
    RaftSnapshot,
    Term,
    encoded_bytes,
)
from onceflow_consensus.raft.options import StorageMode
from onceflow_consensus.raft.progress_tracker import FollowerProgress, ProgressTracker
from onceflow_consensus.raft.state import ConfirmedRead, Role


class SoftState(msgspec.Struct, frozen=True, gc=False):
    """The replica's role and current leader. It is informational and never persisted."""

    raft_leader: PeerId
    role: Role


class PeerSendResult(Enum):
    """The result of sending a message to a peer, which the transport reports to the engine.

    The result of every snapshot transfer must be reported. Otherwise a lost acknowledgement would
    make the leader wait forever. Reporting UNREACHABLE is optional.
    """

    UNREACHABLE = "unreachable"
    SNAPSHOT_DELIVERED = "snapshot delivered"
    SNAPSHOT_FAILED = "snapshot failed"


class ReplicaStatus(msgspec.Struct, frozen=True, gc=False):
    """A replica's current status: its role, term, log positions and known leader.

    ``progress`` has each member's replication progress. It is filled only on a leader, and must not
    be modified. With Paxos, ``term`` and ``vote`` are the number and owner of the promised ballot.
    """

    peer_id: PeerId
    term: Term
    vote: PeerId
    commit_index: LogIndex
    applied_index: LogIndex
    last_index: LogIndex
    role: Role
    raft_leader: PeerId
    transferee: PeerId
    uncommitted_bytes: int
    configuration: MembershipConfiguration
    progress: dict[PeerId, FollowerProgress]


class Ready[M](msgspec.Struct, frozen=True, gc=False):
    """A batch of work that the engine asks its caller to do: write, send and apply.

    Fields without work are empty or None.

    Fields:
        messages: messages that may be sent immediately, even before the writes are durable.
        hard_state, entries, raft_snapshot: the data to write to disk. Write the snapshot first. The
            entries replace any stored entries from their first index on.
        messages_after_persist: votes and acknowledgements. Send them only when the writes of this
            and every earlier ``Ready`` are durable.
        committed_entries: the entries to apply. With ``StorageMode.READY``, apply them after the
            writes.
        read_states: reads that may be served once their index is applied.
        soft_state: the new role and leader, if either has changed.
        must_sync: whether the writes must be synced to disk, because a vote or acknowledgement
            depends on them.
        storage_append, storage_apply: with ``StorageMode.MESSAGES``, the requests for the log
            writer and for the state machine. Execute these requests in order; the write and apply
            fields above are then only informational. Each request carries the responses to deliver
            when it is done.
    """

    messages: tuple[M, ...] = ()
    hard_state: HardState | None = None
    entries: tuple[Entry, ...] = ()
    raft_snapshot: RaftSnapshot | None = None
    messages_after_persist: tuple[M, ...] = ()
    committed_entries: tuple[Entry, ...] = ()
    read_states: tuple[ConfirmedRead, ...] = ()
    soft_state: SoftState | None = None
    must_sync: bool = False
    storage_append: M | None = None
    storage_apply: M | None = None


class ReplicaState(Protocol):
    """The part of an engine's state that ``ConsensusEngine`` uses."""

    peer_id: PeerId
    log: RaftLog
    cursor: AppliedIndexTracker
    messages: list[Any]
    messages_after_persist: list[Any]
    read_states: list[ConfirmedRead]

    tracker: ProgressTracker
    transferee: PeerId
    uncommitted_bytes: int

    @property
    def hard_state(self) -> HardState:
        """The state that must be persisted."""
        ...

    @property
    def term(self) -> Term:
        """The highest Raft term seen so far. With Paxos, the number of the promised ballot."""
        ...

    @property
    def vote(self) -> PeerId:
        """The peer that this replica voted for in ``term``.

        With Paxos, this is the proposer of the promised ballot.
        """
        ...

    @property
    def role(self) -> Role:
        """The replica's role in the current term, as reported to users."""
        ...

    @property
    def raft_leader(self) -> PeerId:
        """The current leader, or ``NO_PEER`` if none is known."""
        ...


class ConsensusEngine[S: ReplicaState, M](ABC):
    """Base class of the Raft and Paxos engines.

    An engine does no I/O. It returns its pending work as a ``Ready``, and the driver reports when
    that work is done.
    """

    _message: ClassVar[Any]
    """The class of the engine's messages."""
    _kinds: ClassVar[Any]
    """The enum of the engine's message kinds."""

    def __init__(self, state: S, storage: StorageMode) -> None:
        self.state = state
        self._writes_by_ready = storage is StorageMode.READY
        self._prev_soft_state = self._soft_state
        self._prev_hard_state = state.hard_state
        self._on_advance: list[M] = []

    @property
    def _soft_state(self) -> SoftState:
        return SoftState(self.state.raft_leader, self.state.role)

    def _has_leader_or_term_changed(self) -> bool:
        """Whether role, leader, term or vote changed since the last ``Ready``."""
        state, soft, hard = self.state, self._prev_soft_state, self._prev_hard_state
        return (
            state.raft_leader != soft.raft_leader
            or state.role is not soft.role
            or state.term != hard.term
            or state.vote != hard.vote
        )

    @abstractmethod
    def _step_local_message(self, message: M) -> None:
        """Process a message that this replica addressed to itself."""

    @abstractmethod
    def _propose(self, entries: tuple[Entry, ...]) -> None:
        """Propose entries atomically: either all are appended or none."""

    @abstractmethod
    def tick(self, fresh_timeout_ticks: int) -> None:
        """Advance the replica's logical clock by one tick.

        ``fresh_timeout_ticks`` is a randomized election timeout. The engine uses it only when it
        needs a new timeout; see ``message_dispatch.tick``.
        """

    @abstractmethod
    def step(self, message: M) -> None:
        """Process a message from a peer or a local thread.

        Raises:
            MessageRefused: the message is unexpected or inconsistent; drop it.
            ProposalDropped, ReadDropped: a forwarded request was dropped.
        """

    @abstractmethod
    def campaign(self) -> None:
        """Start an election without waiting for the election timeout."""

    @abstractmethod
    def read_index(self, request_context: bytes) -> None:
        """Ask which log index must be applied before a linearizable read can be served.

        The answer appears in a later ``Ready``, as a ``ConfirmedRead`` with the same
        ``request_context``. The request may be lost, so retry it after a timeout.

        Raises:
            ReadDropped: the request was dropped; retry after a backoff.
        """

    @abstractmethod
    def report(self, peer_id: PeerId, report: PeerSendResult) -> None:
        """Report to the engine whether a message or snapshot reached a peer.

        The call is idempotent, and has an effect only on a leader.
        """

    @abstractmethod
    def propose_conf_change(self, change: ConfChange) -> None:
        """Propose a membership change. The change takes effect when its log entry is applied.

        If the change is invalid for the leader's configuration, the leader appends an empty entry
        instead, unless the option ``validate_conf_changes`` is off.

        Raises:
            ProposalDropped: the change is not in the log; back off, or retry at the leader.
        """

    @abstractmethod
    def apply_conf_change(self, entry: Entry) -> MembershipConfiguration | None:
        """Activate a committed membership change. Call this method when applying its log entry.

        Returns:
            The new configuration, or None if a snapshot from the leader already covers the
            entry. After a result of None, do not apply the remaining entries of the batch.
        """

    def propose(self, *payloads: bytes) -> None:
        """Propose entries atomically: either all are appended or none.

        Raises:
            ProposalDropped: no entry is in the log; back off, or retry at the leader.
        """
        self._propose(tuple(Entry(data=payload) for payload in payloads))

    def transfer_leadership(self, transferee: PeerId) -> None:
        """Transfer leadership to ``transferee``. The attempt aborts after an election timeout."""
        self._step_local_message(self._message(kind=self._kinds.TRANSFER_LEADER, sender=transferee))

    @property
    def status(self) -> ReplicaStatus:
        """The replica's own view of its state."""
        state = self.state
        return ReplicaStatus(
            peer_id=state.peer_id,
            term=state.term,
            vote=state.vote,
            commit_index=state.log.commit_index,
            applied_index=state.cursor.applied_index,
            last_index=state.log.last_index,
            role=state.role,
            raft_leader=state.raft_leader,
            transferee=state.transferee,
            uncommitted_bytes=state.uncommitted_bytes,
            configuration=state.tracker.configuration,
            progress=state.tracker.progress if state.raft_leader == state.peer_id else {},
        )

    def has_ready(self) -> bool:
        """Return whether ``ready()`` has work for the caller, such as messages to send."""
        # Called after every step, so it avoids allocating objects for the comparison.
        state = self.state
        unstable = state.log.unstable
        return bool(
            state.messages
            or state.messages_after_persist
            or state.read_states
            or state.log.commit_index != self._prev_hard_state.commit_index
            or self._has_leader_or_term_changed()
            or unstable.next_snapshot_to_write() is not None
            or unstable.in_progress_offset < unstable.offset + len(unstable.entries)
            or state.cursor.has_next(allow_unstable=self._writes_by_ready)
        )

    def ready(self) -> Ready[M]:
        """Return the next batch of work for the caller: what to write, send and apply.

        With ``StorageMode.READY``, finish that work and call ``advance`` before you call this
        method again.
        """
        invariant(
            not self._on_advance, "INV-RAFT-11: one Ready is finished before the next is taken"
        )
        state, previous = self.state, self._prev_hard_state
        hard_state, soft_state = state.hard_state, self._soft_state
        entries, received = (
            state.log.unstable.next_entries(),
            state.log.unstable.next_snapshot_to_write(),
        )
        committed = state.cursor.next_entries(allow_unstable=self._writes_by_ready)
        promises = tuple(state.messages_after_persist)
        changed = hard_state if hard_state != previous else None
        append, apply = None, None
        if self._writes_by_ready:
            promises = self._defer_local_responses(promises, received, committed)
        else:
            append = self._build_storage_append_request(entries, changed, received, promises)
            apply = self._build_apply_request(committed)
        ready: Ready[M] = Ready(
            messages=tuple(state.messages),
            hard_state=changed,
            entries=entries,
            raft_snapshot=received,
            messages_after_persist=promises,
            committed_entries=committed,
            read_states=tuple(state.read_states),
            soft_state=soft_state if soft_state != self._prev_soft_state else None,
            must_sync=bool(entries)
            or received is not None
            or (hard_state.term, hard_state.vote) != (previous.term, previous.vote),
            storage_append=append,
            storage_apply=apply,
        )
        self._prev_soft_state, self._prev_hard_state = soft_state, hard_state
        state.messages, state.messages_after_persist, state.read_states = [], [], []
        state.log.unstable.mark_write_in_progress()
        if committed:
            size_bytes = encoded_bytes(committed)
            state.cursor.mark_applying(
                committed[-1].index, size_bytes, allow_unstable=self._writes_by_ready
            )
        return ready

    def _defer_local_responses(
        self,
        promises: tuple[Any, ...],
        received: RaftSnapshot | None,
        committed: tuple[Entry, ...],
    ) -> tuple[M, ...]:
        """Return the ``promises`` that are addressed to peers, and defer the rest.

        ``promises`` are votes and acknowledgements that must wait for a disk write. A replica
        addresses some of them to itself, such as its own vote in an election. ``advance``
        delivers the deferred promises once the writes are durable.

        ``advance`` also delivers up to two reports, which this method builds. One confirms the
        disk write, and the other confirms that the ``committed`` entries are applied.
        """
        own_id = self.state.peer_id
        reports = (
            self._build_storage_append_response(received),
            self._build_apply_response(committed),
        )
        self._on_advance = [item for item in promises if item.to == own_id]
        self._on_advance.extend(item for item in reports if item is not None)
        return tuple(item for item in promises if item.to != own_id)

    def _build_storage_append_response(self, received: RaftSnapshot | None) -> M | None:
        """Build the completion message for the pending log write, or None if none is pending.

        The message is delivered back to the engine once the write is durable.
        """
        last = self.state.log.unstable.last_id
        if not last.index and received is None:
            return None
        # The term and index let the engine ignore this report if the entry is replaced meanwhile.
        return self._message(
            kind=self._kinds.STORAGE_APPEND_RESP,
            to=self.state.peer_id,
            sender=APPEND_THREAD,
            term=self.state.hard_state.term,
            log_term=last.term,
            index=last.index,
            raft_snapshot=received,
        )

    def _build_apply_response(self, entries: tuple[Entry, ...]) -> M | None:
        """Build the message that reports ``entries`` as applied.

        Return None if there are no entries.
        """
        if not entries:
            return None
        return self._message(
            kind=self._kinds.STORAGE_APPLY_RESP,
            to=self.state.peer_id,
            sender=APPLY_THREAD,
            entries=entries,
        )

    def _build_storage_append_request(
        self,
        entries: tuple[Entry, ...],
        hard_state: HardState | None,
        received: RaftSnapshot | None,
        promises: tuple[M, ...],
    ) -> M | None:
        """Build the message that asks the log writer to persist data.

        ``promises`` contains the votes and acknowledgements to deliver once the data is durable.
        Return None if there is nothing to write or deliver.
        """
        if not entries and hard_state is None and received is None and not promises:
            return None
        report = self._build_storage_append_response(received)
        return self._message(
            kind=self._kinds.STORAGE_APPEND,
            to=APPEND_THREAD,
            sender=self.state.peer_id,
            term=0 if hard_state is None else hard_state.term,
            vote=0 if hard_state is None else hard_state.vote,
            commit_index=0 if hard_state is None else hard_state.commit_index,
            entries=entries,
            raft_snapshot=received,
            responses=promises if report is None else (*promises, report),
        )

    def _build_apply_request(self, entries: tuple[Entry, ...]) -> M | None:
        """Build the message that asks the state machine to apply entries.

        Return None if there are no entries.
        """
        report = self._build_apply_response(entries)
        if report is None:
            return None
        return self._message(
            kind=self._kinds.STORAGE_APPLY,
            to=APPLY_THREAD,
            sender=self.state.peer_id,
            entries=entries,
            responses=(report,),
        )

    def advance(self) -> None:
        """Report that the last ``Ready`` has been persisted, sent and applied."""
        invariant(self._writes_by_ready, "INV-RAFT-11: local threads report by their responses")
        reports, self._on_advance = self._on_advance, []
        for report in reports:
            self._step_local_message(report)
