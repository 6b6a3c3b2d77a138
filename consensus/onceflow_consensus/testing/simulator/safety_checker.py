"""Checks the safety properties of a simulated cluster.

``SafetyPropertyChecker`` has a view of all replicas. It compares each replica's entries, commits,
applied state, votes and read results with everything recorded before, and raises
``SafetyViolation`` if a property fails. Checks are incremental, so they can run after every event.
The properties are those of figure 3 in the Raft paper, and apply to Paxos too.

The votes and match indices of leaders and candidates are checked against the disks of all replicas.
Votes are counted independently here, so that a counting bug in an engine cannot hide itself.

``ChecksumStateMachine`` keeps a checksum of all applied entries. If two replicas have the same
checksum at the same index, their states come from the same entries. This holds even if entries were
replayed, skipped or restored from a snapshot. Like a real state machine, this class requires
entries in order and exactly once.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from collections.abc import Set as AbstractSet
from enum import Enum
from zlib import crc32

from onceflow_consensus.paxos.state import PaxosState
from onceflow_consensus.quorum.majority import JointVoters, PeerId
from onceflow_consensus.raft.confchange import EMPTY_CONFIGURATION, MembershipConfiguration
from onceflow_consensus.raft.messages import Entry, EntryKind, LogIndex, RaftSnapshot, Term
from onceflow_consensus.raft.state import RaftState
from onceflow_consensus.testing.simulator.disks import SimulatedDisk


class CheckedProperty(Enum):
    """The properties that the simulator checks."""

    ELECTION_SAFETY = "at most one replica leads a term"
    ELECTED = "who leads has the durable votes of a quorum"
    COUNTED = "what a leader counts as held is durable where it is held"
    ONE_VOTE = "a replica votes once in a term, also across crashes"
    LOG_MATCHING = "logs that agree at a position agree below it"
    COMPLETENESS = "who leads holds everything that was committed in earlier terms"
    COMMITTED_FOR_EVER = "a position that was committed never changes"
    SAFE_COMMIT = "who lacks a committed entry cannot be elected any more"
    DURABLE_QUORUM = "what is committed is durable at a quorum"
    KEPT_PROMISE = "what is promised is durable at whoever promises"
    MACHINE_SAFETY = "all replicas apply the same entries in the same order"
    APPLIED_ONCE = "entries are applied in order, once"
    READ = "a read reflects everything that was committed before it was asked for"
    ACKNOWLEDGED = "an acknowledged write is never lost"
    CONFIGURATION = "a replica's members are those of its log"
    DAMAGE_SEEN = "damage to acknowledged data is noticed"
    STARTS_AGAIN = "a replica starts again after a crash"
    OWN_INVARIANT = "no replica stops by an invariant of its own"
    COMES_TO_REST = "a replica that is told nothing more has nothing more to do"
    PROGRESS = "a healed group makes progress"


class SafetyViolation(Exception):  # noqa: N818 - named by what happened
    """The simulated cluster has violated a correctness property.

    To find the bug, first shrink the simulation plan to the actions that cause the violation.
    """

    def __init__(self, broken: CheckedProperty, details: str) -> None:
        super().__init__(f"{broken.value}: {details}")
        self.broken = broken


class SafetyPropertyChecker:
    """Records what all simulated replicas commit, apply and vote, and detects conflicts.

    Attributes:
        committed: maps each committed index to its entry.
        highest_index: the highest committed index.
        pending_writes: maps each unacknowledged write to the replica that it was sent to.
        acknowledged: maps each acknowledged client write to its log index.
        read_floors: maps each read to the highest committed index at its start. The read must
            reflect at least that index.
    """

    def __init__(self, first_index: LogIndex) -> None:
        self.committed: dict[LogIndex, Entry] = {}
        self.highest_index = first_index
        self.first_index = first_index
        self.pending_writes: dict[bytes, PeerId] = {}
        self.acknowledged: dict[bytes, LogIndex] = {}
        self.read_floors: dict[bytes, LogIndex] = {}
        self._entries: dict[tuple[LogIndex, Term], tuple[Entry, Term | None]] = {}
        self._elected: dict[Term, PeerId] = {}
        self._votes: dict[Term, dict[PeerId, PeerId]] = {}
        self._committed_in: dict[Term, LogIndex] = {}
        self._machines: dict[LogIndex, tuple[int, MembershipConfiguration]] = {}
        self._applied_index = 0
        self.newest_configuration = EMPTY_CONFIGURATION

    @property
    def elections(self) -> int:
        """The number of elections won."""
        return len(self._elected)

    def check_log_matching(
        self, peer_id: PeerId, entries: tuple[Entry, ...], previous_term: Term | None
    ) -> None:
        """Check Raft's log matching property for the entries that a replica appends.

        ``previous_term`` is the term of the entry that precedes the new entries.
        """
        for entry in entries:
            key = (entry.index, entry.term)
            known = self._entries.get(key)
            if known is None:
                self._entries[key] = (entry, previous_term)
            else:
                same, term_before = known
                if same is not entry and same != entry:
                    raise SafetyViolation(
                        CheckedProperty.LOG_MATCHING, f"{peer_id} holds {entry}, others hold {same}"
                    )
                if term_before is None:
                    self._entries[key] = (entry, previous_term)
                elif previous_term is not None and previous_term != term_before:
                    raise SafetyViolation(
                        CheckedProperty.LOG_MATCHING,
                        f"{peer_id} holds {entry} behind one of term {previous_term}, "
                        f"others behind one of term {term_before}",
                    )
            previous_term = entry.term

    def record_election(
        self, peer_id: PeerId, term: Term, holds: Callable[[LogIndex, Term], bool]
    ) -> None:
        """Record a new leader, and check Raft's election safety and leader completeness.

        ``holds(index, term)`` returns whether the leader's log contains an entry.
        """
        other = self._elected.setdefault(term, peer_id)
        if other != peer_id:
            raise SafetyViolation(
                CheckedProperty.ELECTION_SAFETY, f"{other} and {peer_id} lead term {term}"
            )
        for earlier, index in self._committed_in.items():
            if earlier < term and not holds(index, self.committed[index].term):
                raise SafetyViolation(
                    CheckedProperty.COMPLETENESS,
                    f"{peer_id} leads term {term} and lacks {self.committed[index]}, committed "
                    f"in term {earlier}",
                )

    def record_vote(self, peer_id: PeerId, term: Term, candidate: PeerId) -> None:
        """Record a vote, and check that it is the replica's only one in that term."""
        other = self._votes.setdefault(term, {}).setdefault(peer_id, candidate)
        if other != candidate:
            raise SafetyViolation(
                CheckedProperty.ONE_VOTE,
                f"{peer_id} votes for {other} and {candidate} in term {term}",
            )

    def get_voters_for_candidate(self, candidate: PeerId, term: Term) -> set[PeerId]:
        votes = self._votes.get(term, {})
        return {peer_id for peer_id, chosen in votes.items() if chosen == candidate}

    def record_commit(self, peer_id: PeerId, term: Term, entry: Entry) -> bool:
        """Record that a replica considers an entry committed.

        Raise if a different entry was committed at that index. Return whether the entry is newly
        committed.
        """
        known = self.committed.get(entry.index)
        if known is not None:
            if known is not entry and known != entry:
                raise SafetyViolation(
                    CheckedProperty.COMMITTED_FOR_EVER,
                    f"{peer_id} holds {entry} committed, {known} was committed there before",
                )
            return False
        self.committed[entry.index] = entry
        self.highest_index = max(self.highest_index, entry.index)
        self._committed_in[term] = max(self._committed_in.get(term, 0), entry.index)
        return True

    def record_applied_state(
        self, peer_id: PeerId, index: LogIndex, chain: int, configuration: MembershipConfiguration
    ) -> None:
        """Record a replica's state at an index, and check that all replicas agree on it.

        ``chain`` is the checksum of all entries up to ``index``.
        """
        known = self._machines.setdefault(index, (chain, configuration))
        if index > self._applied_index:
            self._applied_index = index
            self.newest_configuration = configuration
        if known[0] != chain:
            raise SafetyViolation(
                CheckedProperty.MACHINE_SAFETY, f"{peer_id} differs from others at {index}"
            )
        if known[1] is not configuration and known[1] != configuration:
            raise SafetyViolation(
                CheckedProperty.CONFIGURATION,
                f"{peer_id} has {configuration} at {index}, others have {known[1]}",
            )

    def acknowledge_write(self, peer_id: PeerId, entry: Entry) -> None:
        """Count a write as acknowledged if its client sent it to the replica ``peer_id``.

        Call this when that replica has applied ``entry``. Every replica applies the entry, but
        only the replica that received the write responds to the client.
        """
        if self.pending_writes.get(entry.data) == peer_id:
            del self.pending_writes[entry.data]
            self.acknowledged[entry.data] = entry.index

    def check_read_index(self, peer_id: PeerId, context: bytes, index: LogIndex) -> None:
        """Check that a read reflects all entries that were committed before the read began.

        ``context`` is the id of the read. ``index`` is the log index at which the replica may serve
        it.
        """
        if index < self.read_floors[context]:
            raise SafetyViolation(
                CheckedProperty.READ,
                f"{peer_id} may answer {context!r} at {index}, though "
                f"{self.read_floors[context]} was committed when it was asked",
            )


def check_leader_has_majority(
    peer_id: PeerId, term: Term, voters: JointVoters, supporters: AbstractSet[PeerId]
) -> None:
    """Check that a leader was elected by a majority, counting its own vote.

    In a joint configuration, it needs a majority of both the old and the new voters.
    """
    for half in (voters.incoming, voters.outgoing):
        if half and 2 * len(half & (supporters | {peer_id})) <= len(half):
            raise SafetyViolation(
                CheckedProperty.ELECTED,
                f"{peer_id} leads term {term} of {voters} with the votes of {sorted(supporters)}",
            )


def check_own_vote_is_durable(peer_id: PeerId, term: Term, disk: SimulatedDisk) -> None:
    """Check that a leader's vote for itself is on its disk.

    Otherwise it could forget the election in a crash, and win the same term again.
    """
    durable = disk.log.hard_state
    if durable.term < term or (durable.term == term and durable.vote != peer_id):
        raise SafetyViolation(
            CheckedProperty.ELECTED, f"{peer_id} leads term {term}, its disk says {durable}"
        )


def check_match_indices(
    state: RaftState | PaxosState,
    term: Term,
    disks: Mapping[PeerId, SimulatedDisk],
    counted: AbstractSet[PeerId],
) -> None:
    """Check that followers really have on disk the entries that the leader thinks they have.

    ``state`` and ``term`` belong to the leader. ``counted`` is the set of followers to check.
    """
    for peer_id in counted:
        index = state.tracker.progress[peer_id].match_index
        held_term = state.log.term_at(index)
        log = disks[peer_id].log
        durable_term = log.hard_state.term
        # A follower in a later term may have truncated those entries.
        if not index or held_term is None or durable_term > term:
            continue
        is_held = index < log.first_index or log.term_at(index) == held_term
        if durable_term < term or not is_held:
            raise SafetyViolation(
                CheckedProperty.COUNTED,
                f"{state.peer_id} counts {index} of term {held_term} as held by {peer_id}, whose "
                f"disk is in term {durable_term} and has term {log.term_at(index)} there",
            )


def has_pending_conf_change(state: RaftState | PaxosState) -> bool:
    """Whether a replica's log holds a membership change that it has not applied."""
    low = max(state.cursor.applied_index + 1, state.log.first_index)
    rest = state.log.slice(low, state.log.last_index + 1, 2**62)
    return any(entry.kind is not EntryKind.NORMAL for entry in rest)


def check_candidate_applied_changes(state: RaftState) -> None:
    """Check that a candidate has applied all membership changes up to its commit index."""
    low, high = state.cursor.applied_index + 1, state.log.commit_index
    if low <= high and any(
        entry.kind is not EntryKind.NORMAL for entry in state.log.slice(low, high + 1, 2**62)
    ):
        raise SafetyViolation(
            CheckedProperty.CONFIGURATION,
            f"{state.peer_id} campaigns in term {state.term} and has a change of the members "
            f"between {low} and {high} left to apply",
        )


_CHAIN_BYTES = 4
_MASK = 2**32 - 1


class ChecksumStateMachine:
    """A state machine that keeps a running checksum of the applied entries.

    Two replicas with the same checksum at the same index have applied the same entries.

    Args:
        reconfigure: a function that applies a membership change. It returns None if a snapshot
            already covers the change.
        begun: the snapshot from which the state machine starts.

    Attributes:
        index, term: the position of the last applied entry.
        configuration: the cluster membership as of that entry.
    """

    def __init__(
        self,
        peer_id: PeerId,
        ledger: SafetyPropertyChecker,
        reconfigure: Callable[[Entry], MembershipConfiguration | None],
        begun: RaftSnapshot,
    ) -> None:
        self._peer_id = peer_id
        self._ledger = ledger
        self._reconfigure = reconfigure
        # After a restart, the engine must not deliver entries that the state already contains.
        self.restore(begun)
        self._restored_index: LogIndex = 0
        self._is_overtaken = False

    def restore(self, received: RaftSnapshot) -> None:
        """Replace the state with that of a snapshot."""
        self.index, self.term = received.index, received.term
        self.configuration = received.configuration
        self._chain = int.from_bytes(received.data, "little")
        self._restored_index = received.index
        self._is_overtaken = False
        if received.index:
            self._ledger.record_applied_state(
                self._peer_id, self.index, self._chain, self.configuration
            )

    def take_snapshot(self) -> RaftSnapshot:
        data = self._chain.to_bytes(_CHAIN_BYTES, "little")
        return RaftSnapshot(self.index, self.term, self.configuration, data)

    def apply(self, entries: tuple[Entry, ...]) -> None:
        """Add committed entries to the running checksum.

        A snapshot may be restored while entries from the consensus engine still wait to be
        applied. The entries that the snapshot covers are skipped.
        """
        for entry in entries:
            # Skip entries that were delivered before a snapshot arrived.
            if self._is_overtaken or entry.index <= self._restored_index:
                continue
            if entry.index != self.index + 1:
                raise SafetyViolation(
                    CheckedProperty.APPLIED_ONCE,
                    f"{self._peer_id} is to apply {entry.index} after {self.index}",
                )
            if entry.kind is not EntryKind.NORMAL:
                configuration = self._reconfigure(entry)
                if configuration is None:
                    self._is_overtaken = True
                    return
                self.configuration = configuration
            self._chain = crc32(entry.data, (self._chain + entry.index) & _MASK)
            self.index, self.term = entry.index, entry.term
            self._ledger.record_applied_state(
                self._peer_id, self.index, self._chain, self.configuration
            )
            self._ledger.acknowledge_write(self._peer_id, entry)
