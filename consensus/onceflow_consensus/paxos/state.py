"""The state of one Paxos replica, and the methods that change its phase and promise.

The modules ``proposer``, ``acceptor`` and ``learner`` decide when to call these methods.
All outgoing messages go through ``post``, which decides whether a message must wait until
the state is durable.

The phase describes only the replica's activity as a proposer. A replica accepts and
learns entries in every phase. ``TRANSITIONS`` lists every legal phase change. Any other
change is a bug and stops the replica. The diagram in the package's README is generated
from ``TRANSITIONS``.

The durable state is the log, the decided index and the promised ballot. The ballot's
number and owner are stored as the term and vote of Raft's ``HardState``.

Sequence Paxos also needs the *accepted ballot*: the ballot in which the replica last
accepted entries. It is derived from the log. A proposer begins each ballot by appending
an entry whose term is the ballot's number. So the term of a replica's last entry is the
number of its accepted ballot. Until a replica receives that first entry of a new ballot,
its accepted ballot remains the older one.

This module must not import anything that does I/O, nor the modules that call it.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from onceflow_consensus.errors import invariant
from onceflow_consensus.paxos.elections import BallotElection
from onceflow_consensus.paxos.messages import (
    ACCEPTOR_RESPONSE_KINDS,
    AFTER_PERSIST_KINDS,
    PROPOSER_KINDS,
    Ballot,
    PaxosMessage,
)
from onceflow_consensus.quorum.majority import PeerId, VoteResult
from onceflow_consensus.raft.log import AppliedIndexTracker, RaftLog, StableLog
from onceflow_consensus.raft.messages import NO_PEER, EntryId, EntryKind, HardState, LogIndex, Term
from onceflow_consensus.raft.options import RaftOptions
from onceflow_consensus.raft.progress_tracker import ProgressTracker
from onceflow_consensus.raft.state import ConfirmedRead, ReadQueue, Role


class ProposerPhase(Enum):
    """The phase that a replica is in as a Paxos proposer."""

    __hash__ = object.__hash__  # see PaxosKind

    FOLLOW = "Follow"
    PREPARE = "Prepare"
    ACCEPT = "Accept"


class PhaseChangeCause(Enum):
    """The cause of a proposer's phase change."""

    TAKE_OVER = "it takes a higher ballot"
    PREPARED = "a quorum promised, and it holds all that they may have chosen"
    HIGHER_BALLOT = "it promises another's higher ballot"
    REFUSED = "too few are left that did not promise another ballot"
    QUORUM_LOST = "no quorum is heard"
    STALLED = "the log that it must adopt does not come"
    REMOVED = "it is no longer a voter"


_PROPOSING = (ProposerPhase.PREPARE, ProposerPhase.ACCEPT)

TRANSITIONS: dict[tuple[ProposerPhase, PhaseChangeCause], ProposerPhase] = {
    **{(phase, PhaseChangeCause.TAKE_OVER): ProposerPhase.PREPARE for phase in ProposerPhase},
    (ProposerPhase.PREPARE, PhaseChangeCause.PREPARED): ProposerPhase.ACCEPT,
    **{(phase, PhaseChangeCause.HIGHER_BALLOT): ProposerPhase.FOLLOW for phase in ProposerPhase},
    **{(phase, PhaseChangeCause.REFUSED): ProposerPhase.FOLLOW for phase in _PROPOSING},
    **{(phase, PhaseChangeCause.QUORUM_LOST): ProposerPhase.FOLLOW for phase in _PROPOSING},
    (ProposerPhase.PREPARE, PhaseChangeCause.STALLED): ProposerPhase.FOLLOW,
    **{(phase, PhaseChangeCause.REMOVED): ProposerPhase.FOLLOW for phase in _PROPOSING},
}
"""All legal phase changes, as a mapping from (phase, cause) to the next phase."""


def next_phase(phase: ProposerPhase, cause: PhaseChangeCause) -> ProposerPhase:
    """Look up the next phase in ``TRANSITIONS``."""
    invariant(
        (phase, cause) in TRANSITIONS,
        "INV-PAXOS-1: a phase changes only as the table allows",
        phase=phase.value,
        cause=cause.name,
    )
    return TRANSITIONS[phase, cause]


@dataclass(frozen=True, slots=True)
class AcceptorPromise:
    """The log positions that an acceptor reported when it promised a ballot.

    It holds the term and index of the acceptor's last entry, and its decided (commit) index.
    """

    last: EntryId
    commit_index: LogIndex


class BallotProgress:
    """The promises, rejections and log entries that a proposer has collected for its ballot.

    Before it can lead, a proposer copies the most up-to-date log among the acceptors. On a
    follower, this object is empty.

    Attributes:
        promises: maps each acceptor to its promise. This replica's own promise is included once it
            is durable.
        refusals: the acceptors that rejected the ballot.
        best_promise: the promise with the most up-to-date log so far. Its entries are copied once a
            quorum has promised.
        source: the acceptor whose log is being copied.
        fetched: the last entry that was copied.
        requested: the value of ``fetched`` when more entries were last requested.
        stalled_ticks: the number of ticks since copying last made progress.
    """

    def __init__(self) -> None:
        self.promises: dict[PeerId, AcceptorPromise] = {}
        self.refusals: set[PeerId] = set()
        self.best_promise: PaxosMessage | None = None
        self.source: PeerId = NO_PEER
        self.fetched = EntryId()
        self.requested: EntryId | None = None
        self.stalled_ticks = 0

    def best_acceptor(self) -> PeerId:
        """Return the acceptor with the most up-to-date log, among those that promised."""
        return max(self.promises, key=lambda peer: _get_log_rank(self.promises[peer].last))


def _get_log_rank(last: EntryId) -> tuple[int, int]:
    return last.term, last.index


def is_more_up_to_date(one: EntryId, other: EntryId) -> bool:
    """Return whether one log is more up to date than another log.

    ``one`` and ``other`` identify the last entries of the two logs.
    """
    return _get_log_rank(one) > _get_log_rank(other)


class PaxosState:
    """The complete state of one Paxos replica.

    Attributes:
        promised: the highest ballot that this replica has promised. Invariant: the ballot
            never decreases, and each ballot number is promised to only one proposer. The
            replica persists the ballot before sending a promise or acceptance for that ballot.
        phase: the replica's activity as a proposer.
        leader_id: the leader of the promised ballot, if that leader was active recently.
        elections: the state of the leader election.
        log: the replica's log.
        cursor: tracks how far the state machine has applied the log.
        tracker: the cluster membership, and the proposer's view of each acceptor's log.
        configuration_index: the index of the entry or snapshot that set the current membership.
        proposal: the promises and rejections for this replica's ballot; see ``BallotProgress``.
        seal_index: the index of the last membership change in the proposer's log. Nothing more is
            proposed until that change is applied.
        transferee: the target of the current leadership transfer.
        transfer_ticks: the number of ticks since that transfer began.
        uncommitted_bytes: the payload bytes that this proposer has proposed but not yet applied.
        reads: the reads that wait for a quorum to confirm the leadership.
        early_reads: the reads that wait for the ballot's first entry to be decided.
        next_snapshot_tick: the earliest tick at which another snapshot may be sent to a proposer.
        silence_ticks: the number of ticks since the last message from the promised ballot's
            proposer.
        contested_ticks: the number of ticks for which this replica has had a reason to start a
            higher ballot.
        election_timeout_ticks: the current election timeout, or None until the next tick sets it.
    """

    def __init__(self, options: RaftOptions, stable: StableLog, applied_index: LogIndex) -> None:
        self.options = options
        self.peer_id = options.peer_id
        self.phase = ProposerPhase.FOLLOW
        self.leader_id: PeerId = NO_PEER
        self.log = RaftLog(stable)
        self.cursor = AppliedIndexTracker(self.log, options.max_applying_bytes)
        self.tracker = ProgressTracker(options.max_inflight_messages, options.max_inflight_bytes)
        self.messages: list[PaxosMessage] = []
        self.messages_after_persist: list[PaxosMessage] = []
        self.read_states: list[ConfirmedRead] = []
        stored, configuration = stable.initial_state()
        self.tracker.restore(configuration, self.log.last_index)
        self.configuration_index: LogIndex = max(applied_index, self.log.commit_index)
        self.promised = Ballot(stored.term, stored.vote)
        # Applied entries are decided, even if the decided index was not persisted before a crash.
        decided_index = max(stored.commit_index, applied_index, self.log.commit_index)
        invariant(
            decided_index <= self.log.last_index,
            "INV-PAXOS-2: what is known to be decided lies within the stored log",
            decided_index=decided_index,
            last_index=self.log.last_index,
        )
        self.log.commit_to(decided_index)
        self.cursor.applied_to(max(applied_index, self.cursor.applied_index), 0)
        self.elections = BallotElection(self.peer_id, self.promised, options.election_ticks)
        self.silence_ticks = 0
        self.next_snapshot_tick = 0
        self._reset_ballot_state()

    @property
    def hard_state(self) -> HardState:
        """The state that must be persisted: the promised ballot and the decided index."""
        return HardState(self.promised.number, self.promised.owner, self.log.commit_index)

    @property
    def term(self) -> Term:
        """The number of the promised ballot."""
        return self.promised.number

    @property
    def vote(self) -> PeerId:
        """The replica whose ballot this replica has promised to follow, like a vote in Raft."""
        return self.promised.owner

    @property
    def role(self) -> Role:
        """The role reported to users: a replica counts as leader only in the accept phase.

        At all other times, the replica is reported as a follower.
        """
        return Role.LEADER if self.phase is ProposerPhase.ACCEPT else Role.FOLLOWER

    @property
    def raft_leader(self) -> PeerId:
        """The current leader, or ``NO_PEER`` if none is known."""
        return self.leader_id

    @property
    def is_voter(self) -> bool:
        """Whether this replica is a voter in its current configuration."""
        return self.peer_id in self.tracker.voters

    @property
    def other_members(self) -> list[PeerId]:
        """The ids of all other members, including learners."""
        return [peer_id for peer_id in self.tracker.progress if peer_id != self.peer_id]

    def tally_promises(self) -> VoteResult:
        """Return whether this replica's ballot has won a quorum, has lost, or is still pending."""
        proposal = self.proposal
        votes = dict.fromkeys(proposal.refusals, False) | dict.fromkeys(proposal.promises, True)
        result = self.tracker.configuration.voters.vote_result(votes)
        # The quorum must include this replica's durable promise. Otherwise it could reuse the
        # ballot number after a restart, with a different log.
        if result is VoteResult.WON and self.peer_id not in proposal.promises:
            return VoteResult.PENDING
        return result

    def post(self, message: PaxosMessage) -> None:
        """Queue a message for sending.

        Promises and acceptances are held back until the replica's current state is durable.
        """
        kind = message.kind
        is_right = (
            (message.term, message.sender) == (self.promised.number, self.promised.owner)
            if kind in PROPOSER_KINDS
            else kind not in ACCEPTOR_RESPONSE_KINDS or message.term == self.promised.number
        )
        invariant(
            is_right,
            "INV-PAXOS-3: an owner speaks, and an acceptor answers, in the promised ballot only",
            kind=kind.value,
            term=message.term,
            promised=self.promised,
        )
        if kind in AFTER_PERSIST_KINDS:
            self.messages_after_persist.append(message)
            return
        invariant(
            message.to != self.peer_id,
            "INV-PAXOS-4: a replica promises to itself only what is durable",
            kind=kind.value,
        )
        self.messages.append(message)

    def promise(self, cause: PhaseChangeCause, ballot: Ballot) -> None:
        """Promise to reject all ballots below ``ballot``, and update the proposer phase."""
        invariant(
            ballot.number > self.promised.number,
            "INV-PAXOS-5: a promise is never taken back, and given to one owner per number",
            promised=self.promised,
            ballot=ballot,
        )
        self.phase = next_phase(self.phase, cause)
        self.promised = ballot
        self.elections.observe(ballot)
        self.leader_id = NO_PEER
        self.silence_ticks = 0
        self._reset_ballot_state()

    def step_down(self, cause: PhaseChangeCause) -> None:
        """Stop proposing. The promise and the accepted entries are kept."""
        self.phase = next_phase(self.phase, cause)
        self.leader_id = NO_PEER
        self.elections.is_content = False
        self._reset_ballot_state()

    def enter_accept_phase(self) -> None:
        """Enter the accept phase and become the leader."""
        self.phase = next_phase(self.phase, PhaseChangeCause.PREPARED)
        self.leader_id = self.peer_id

    def _reset_ballot_state(self) -> None:
        self.proposal = BallotProgress()
        # No entry counts as accepted until it is acknowledged, not even by this replica: its log
        # may be truncated and extended before the ballot is opened.
        self.tracker.reset(self.peer_id, 0)
        self.election_timeout_ticks: int | None = None
        self.contested_ticks = 0
        self.transferee: PeerId = NO_PEER
        self.transfer_ticks = 0
        self.seal_index: LogIndex = 0
        self.uncommitted_bytes = 0
        self.reads = ReadQueue[PaxosMessage]()
        self.early_reads: list[PaxosMessage] = []

    def find_last_conf_change(self, low: LogIndex, high: LogIndex) -> LogIndex:
        """Return the index of the last membership change in ``(low, high]``, or 0."""
        found = 0
        low = max(low, self.log.first_index - 1)
        while low < high:
            page = self.log.slice(low + 1, high + 1, self.options.max_applying_bytes)
            for entry in page:
                if entry.kind is not EntryKind.NORMAL:
                    found = entry.index
            low += len(page)
        return found

    @property
    def has_unapplied_change(self) -> bool:
        """Whether a membership change is decided (committed) but not yet applied.

        The replica must apply the change before it proposes anything, because the change may remove
        this replica or alter the quorum.
        """
        return bool(self.find_last_conf_change(self.cursor.applied_index, self.log.commit_index))
