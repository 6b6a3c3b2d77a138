"""The state of one Raft replica, and the methods that change its role and term.

The modules for elections, replication and reads decide when to call these methods. All outgoing
messages go through ``post``, which decides whether a message must wait until the state is durable.

``TRANSITIONS`` lists every legal role change. Any other change is a bug and stops the replica. The
diagram in the package's README is generated from that table.

``ReadQueue`` holds reads until a quorum confirms the leadership. Paxos uses it too. Reads are
numbered in order of arrival, and each heartbeat carries the number of the newest read. A response
proves that its sender still followed this leader after that read arrived. Once a quorum has
confirmed a number, that read and all earlier reads are confirmed.

This module must not import anything that does I/O, nor the modules that call it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from enum import Enum
from typing import Any

import msgspec

from onceflow_consensus.errors import invariant
from onceflow_consensus.quorum.majority import JointVoters, PeerId
from onceflow_consensus.raft.log import AppliedIndexTracker, RaftLog, StableLog
from onceflow_consensus.raft.messages import (
    AFTER_PERSIST_KINDS,
    EMPTY_HARD_STATE,
    NO_PEER,
    HardState,
    LogIndex,
    Message,
    MessageKind,
    Term,
)
from onceflow_consensus.raft.options import RaftOptions
from onceflow_consensus.raft.progress_tracker import ProgressTracker

_NUMBER_BYTES = 8


class ConfirmedRead(msgspec.Struct, frozen=True, gc=False):
    """A linearizable read that may be served once the log is applied up to ``index``.

    ``request_context`` is the id that the caller passed to ``read_index``.
    """

    index: LogIndex
    request_context: bytes


class PendingRead[M](msgspec.Struct, frozen=True, gc=False):
    """A read request that waits until a quorum confirms that this replica still leads.

    The read may be served only after the log is applied up to ``index``. That index is at
    least the commit index at the time when the request arrived.
    """

    request: M
    index: LogIndex


class ReadQueue[M]:
    """Reads waiting for a quorum to confirm leadership. Each term starts with an empty queue."""

    def __init__(self) -> None:
        self._acked: dict[PeerId, int] = {}
        self._confirmed_count = 0
        self._unconfirmed: deque[PendingRead[M]] = deque()

    def __len__(self) -> int:
        return len(self._unconfirmed)

    def add(self, read: PendingRead[M]) -> None:
        """Queue a read for confirmation. Reads are numbered in order of arrival."""
        self._unconfirmed.append(read)

    def build_confirm_context(self) -> bytes:
        """Return the number of the newest pending read as bytes, or ``b""`` if none is pending.

        Reads are numbered in order of arrival. The leader sends the number in a message's
        ``context`` field. A peer echoes it to confirm the leadership for all reads up to that
        number.
        """
        if not self._unconfirmed:
            return b""
        number = self._confirmed_count + len(self._unconfirmed)
        return number.to_bytes(_NUMBER_BYTES, "big")

    def acknowledge(self, peer_id: PeerId, context: bytes) -> None:
        """Record that a peer has confirmed this replica's leadership.

        ``context`` encodes the number of a pending read. The confirmation counts for that read and
        all earlier reads.
        """
        number = int.from_bytes(context, "big")
        self._acked[peer_id] = max(self._acked.get(peer_id, 0), number)

    def take_confirmed(self, voters: JointVoters) -> list[PendingRead[M]]:
        """Return the reads that a quorum has confirmed, oldest first, and drop them."""
        newly = voters.committed_index(self._acked) - self._confirmed_count
        confirmed = [self._unconfirmed.popleft() for _ in range(min(newly, len(self)))]
        self._confirmed_count += len(confirmed)
        return confirmed


class Role(Enum):
    """A replica's role in the current term."""

    __hash__ = object.__hash__  # see EntryKind

    FOLLOWER = "StateFollower"
    PRE_CANDIDATE = "StatePreCandidate"
    CANDIDATE = "StateCandidate"
    LEADER = "StateLeader"


class RoleChangeCause(Enum):
    """The cause of a replica's role change."""

    HIGHER_TERM = "a message of a higher term"
    LEADER_HEARD = "the leader of this term is heard"
    PRE_CAMPAIGN = "no leader is heard: ask whether an election can be won"
    CAMPAIGN = "an election is called"
    ELECTED = "a quorum votes for it"
    OUTVOTED = "a quorum votes against it"
    CHANGE_LEARNED = "it learns that a membership change is committed"
    QUORUM_LOST = "no quorum is heard for an election timeout"
    REMOVED = "it is no longer a voter"


_ANY = tuple(Role)
_NOT_LEADER = (Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE)

TRANSITIONS: dict[tuple[Role, RoleChangeCause], Role] = {
    **{(role, RoleChangeCause.HIGHER_TERM): Role.FOLLOWER for role in _ANY},
    (Role.PRE_CANDIDATE, RoleChangeCause.LEADER_HEARD): Role.FOLLOWER,
    (Role.CANDIDATE, RoleChangeCause.LEADER_HEARD): Role.FOLLOWER,
    **{(role, RoleChangeCause.PRE_CAMPAIGN): Role.PRE_CANDIDATE for role in _NOT_LEADER},
    **{(role, RoleChangeCause.CAMPAIGN): Role.CANDIDATE for role in _NOT_LEADER},
    (Role.CANDIDATE, RoleChangeCause.ELECTED): Role.LEADER,
    (Role.PRE_CANDIDATE, RoleChangeCause.OUTVOTED): Role.FOLLOWER,
    (Role.CANDIDATE, RoleChangeCause.OUTVOTED): Role.FOLLOWER,
    (Role.PRE_CANDIDATE, RoleChangeCause.CHANGE_LEARNED): Role.FOLLOWER,
    (Role.CANDIDATE, RoleChangeCause.CHANGE_LEARNED): Role.FOLLOWER,
    (Role.LEADER, RoleChangeCause.QUORUM_LOST): Role.FOLLOWER,
    (Role.LEADER, RoleChangeCause.REMOVED): Role.FOLLOWER,
}
"""All legal role changes, as a mapping from (role, cause) to the next role."""


def next_role(role: Role, cause: RoleChangeCause) -> Role:
    """Look up the next role in ``TRANSITIONS``."""
    invariant(
        (role, cause) in TRANSITIONS,
        "INV-RAFT-1: a role changes only as the table allows",
        role=role.value,
        cause=cause.name,
    )
    return TRANSITIONS[role, cause]


def render_mermaid_state_diagram(
    transitions: Mapping[Any, Enum] = TRANSITIONS, begin: Enum = Role.FOLLOWER
) -> str:
    """Render a transition table as a Mermaid state diagram."""
    lines = ["stateDiagram-v2", f"    [*] --> {begin.value.removeprefix('State')}"]
    for (state, cause), target in transitions.items():
        source = state.value.removeprefix("State")
        lines.append(f"    {source} --> {target.value.removeprefix('State')}: {cause.value}")
    return "\n".join(lines)


_WITHOUT_TERM = frozenset({MessageKind.PROP, MessageKind.READ_INDEX})
"""The kinds of Raft requests that are sent without a term number.

They need no term, because they are forwarded to whichever replica is currently the leader.
"""

_FOR_ANOTHER_TERM = frozenset(
    {
        MessageKind.VOTE,
        MessageKind.VOTE_RESP,
        MessageKind.PRE_VOTE,
        MessageKind.PRE_VOTE_RESP,
    }
)
"""The kinds of messages that may carry a term other than the sender's current term.

These are the vote requests and vote responses. For example, a pre-vote (a trial election) carries
the next term.
"""


class RaftState:
    """The complete state of one Raft replica.

    Attributes:
        term: the highest term seen. Invariant: it never decreases, and is durable before any vote
            or acknowledgement of that term is sent.
        vote: the candidate that this replica voted for in ``term``. Invariant: one vote per term.
        role: the replica's role, such as follower or leader.
        raft_leader: the leader of ``term``, if it is known.
        log: the replica's log.
        cursor: tracks how far the state machine has applied the log.
        tracker: the cluster membership, each member's progress, and the votes of an election.
        configuration_index: the index of the entry or snapshot that set the current membership.
        messages: the outgoing messages that may be sent immediately.
        messages_after_persist: the outgoing messages that must wait until the current state is
            durable.
        transferee: the target of a leadership transfer; set only on a leader.
        pending_conf_index: the log must be applied up to this index before a new membership change
            is accepted. It is at or after the last change in the log, so only one change is in
            progress at a time.
        uncommitted_bytes: the payload bytes that the leader has proposed in this term but not yet
            applied.
        reads: the reads that wait for a quorum to confirm the leadership.
        early_reads: the reads that wait for the leader's first commit in its term.
        read_states: this replica's confirmed reads, for the next ``Ready``.
        election_elapsed_ticks: on a leader, the ticks since the last quorum check. On other
            replicas, the ticks since the last message from the leader or the last granted vote.
        heartbeat_elapsed_ticks: on a leader, the ticks since the last heartbeat.
        election_timeout_ticks: the current election timeout, or None until the next tick sets it.
    """

    def __init__(self, options: RaftOptions, stable: StableLog, applied_index: LogIndex) -> None:
        self.options = options
        self.peer_id = options.peer_id
        self.role = Role.FOLLOWER
        self.raft_leader: PeerId = NO_PEER
        self.log = RaftLog(stable)
        self.cursor = AppliedIndexTracker(self.log, options.max_applying_bytes)
        self.tracker = ProgressTracker(options.max_inflight_messages, options.max_inflight_bytes)
        self.messages: list[Message] = []
        self.messages_after_persist: list[Message] = []
        self.read_states: list[ConfirmedRead] = []
        hard_state, configuration = stable.initial_state()
        self.tracker.restore(configuration, self.log.last_index)
        self.configuration_index: LogIndex = max(applied_index, self.log.commit_index)
        self.term: Term = hard_state.term
        self.vote: PeerId = hard_state.vote
        if hard_state != EMPTY_HARD_STATE:
            # A state machine may have stored more than the last commit index that was written:
            # applied entries are committed nonetheless.
            self._load_commit_index(max(hard_state.commit_index, applied_index))
        self.cursor.applied_to(max(applied_index, self.cursor.applied_index), 0)
        self._reset(self.term)

    @property
    def hard_state(self) -> HardState:
        """The state that must be persisted: term, vote and commit index."""
        return HardState(self.term, self.vote, self.log.commit_index)

    @property
    def is_learner(self) -> bool:
        """Whether this replica is a learner in its current configuration."""
        return self.peer_id in self.tracker.configuration.learners

    @property
    def is_promotable(self) -> bool:
        """Whether this replica may start an election.

        The replica must be a voter. If it has received a snapshot, that snapshot must already be on
        disk.
        """
        return (
            self.peer_id in self.tracker.progress
            and not self.is_learner
            and self.log.unstable.raft_snapshot is None
        )

    def post(self, message: Message) -> None:
        """Queue a message for sending.

        Responses to appends and vote requests, including rejections, wait until the current state
        is durable. All other messages may be sent before that.
        """
        if message.kind in _WITHOUT_TERM:
            is_right = message.term == 0
        elif message.kind in _FOR_ANOTHER_TERM:
            is_right = message.term > 0
        else:
            is_right = message.term == self.term
        invariant(
            is_right,
            "INV-RAFT-9: every message carries its term, but requests carry none",
            kind=message.kind,
            term=message.term,
        )
        if message.kind in AFTER_PERSIST_KINDS:
            self.messages_after_persist.append(message)
            return
        invariant(
            message.to != self.peer_id,
            "INV-RAFT-8: a replica promises to itself only what is durable",
            kind=message.kind,
        )
        self.messages.append(message)

    def become_follower(self, cause: RoleChangeCause, term: Term, raft_leader: PeerId) -> None:
        """Become a follower in ``term``. ``raft_leader`` is ``NO_PEER`` if it is unknown."""
        self.role = next_role(self.role, cause)
        self._reset(term)
        self.raft_leader = raft_leader

    def become_pre_candidate(self) -> None:
        """Start a pre-vote, a trial election that checks whether this replica could win.

        The term and the vote do not change, so losing the pre-vote has no effect.
        """
        self.role = next_role(self.role, RoleChangeCause.PRE_CAMPAIGN)
        self.tracker.votes = {}
        self.raft_leader = NO_PEER

    def become_candidate(self) -> None:
        """Become a candidate: increment the term and vote for this replica."""
        self.role = next_role(self.role, RoleChangeCause.CAMPAIGN)
        self._reset(self.term + 1)
        self.vote = self.peer_id

    def become_leader(self) -> None:
        """Become the leader of the current term, and reset the followers' progress."""
        self.role = next_role(self.role, RoleChangeCause.ELECTED)
        self._reset(self.term)
        self.raft_leader = self.peer_id
        own = self.tracker.progress[self.peer_id]
        own.become_replicate()
        own.is_recently_active = True
        # The log may contain an unapplied membership change. Assuming that it does only delays the
        # next change until the existing entries are applied.
        self.pending_conf_index = self.log.last_index

    def _reset(self, term: Term) -> None:
        invariant(
            term >= self.term,
            "INV-RAFT-16: the term never falls",
            term=term,
        )
        if term != self.term:
            self.term = term
            self.vote = NO_PEER
        self.raft_leader = NO_PEER
        self.election_elapsed_ticks = 0
        self.heartbeat_elapsed_ticks = 0
        self.election_timeout_ticks: int | None = None
        self.transferee: PeerId = NO_PEER
        self.tracker.reset(self.peer_id, self.log.last_index)
        self.pending_conf_index: LogIndex = 0
        self.uncommitted_bytes = 0
        self.reads = ReadQueue[Message]()
        self.early_reads: list[Message] = []

    def _load_commit_index(self, commit_index: LogIndex) -> None:
        invariant(
            self.log.commit_index <= commit_index <= self.log.last_index,
            "INV-RAFT-13: what is known to be committed lies within the stored log",
            commit_index=commit_index,
            first_index=self.log.first_index,
            last_index=self.log.last_index,
        )
        self.log.commit_to(commit_index)
