"""What is known of a whole group, and what must therefore hold: the safety properties.

The ledger sees every replica at once. It gets what a replica holds, commits, applies, promises and
answers, compares that with everything before, and raises ``Violation`` where a property does not
hold. Each check looks only at news, so that it can be made after every event. Raft's properties are
those of the paper's figure 3; the words fit the other engine as well.

The properties of leaders and candidates (their votes, and what they count as held) are checked
against the disks of all replicas, and counted here: a bug in how an engine counts must not hide
itself.

``Machine``, the state machine of a replica, is a checksum of everything that it applied. Equal
checksums at equal positions mean equal histories, whatever was replayed, skipped or brought by a
snapshot. It is as strict as a real machine must be: entries come in order, once.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from collections.abc import Set as AbstractSet
from enum import Enum
from zlib import crc32

from onceflow_consensus.paxos.state import PaxosState
from onceflow_consensus.quorum.majority import JointVoters, PeerId
from onceflow_consensus.raft.confchange import EMPTY_CONFIGURATION, Configuration
from onceflow_consensus.raft.messages import Entry, EntryKind, LogIndex, RaftSnapshot, Term
from onceflow_consensus.raft.state import RaftState
from onceflow_consensus.testing.simulator.disks import SimulatedDisk


class Property(Enum):
    """What must hold."""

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


class Violation(Exception):  # noqa: N818 - named by what happened
    """A property does not hold. Reaction: shrink the plan, then find the bug."""

    def __init__(self, broken: Property, details: str) -> None:
        super().__init__(f"{broken.value}: {details}")
        self.broken = broken


class Ledger:
    """Everything that was ever committed, applied, voted and acknowledged in a run.

    committed: the entry at each committed index.
    highest_index: the highest of them.
    asked: writes that wait, with the replica that they were asked of. acknowledged: where those
        are that clients heard of.
    read_floors: what each read must reflect at least.
    """

    def __init__(self, first_index: LogIndex) -> None:
        self.committed: dict[LogIndex, Entry] = {}
        self.highest_index = first_index
        self.first_index = first_index
        self.asked: dict[bytes, PeerId] = {}
        self.acknowledged: dict[bytes, LogIndex] = {}
        self.read_floors: dict[bytes, LogIndex] = {}
        self._entries: dict[tuple[LogIndex, Term], tuple[Entry, Term | None]] = {}
        self._elected: dict[Term, PeerId] = {}
        self._votes: dict[Term, dict[PeerId, PeerId]] = {}
        self._committed_in: dict[Term, LogIndex] = {}
        self._machines: dict[LogIndex, tuple[int, Configuration]] = {}
        self._applied_index = 0
        self.newest_configuration = EMPTY_CONFIGURATION

    @property
    def elections(self) -> int:
        """Return how many elections were won."""
        return len(self._elected)

    def held(self, peer_id: PeerId, entries: tuple[Entry, ...], previous_term: Term | None) -> None:
        """Check entries that a replica puts into its log behind one of ``previous_term``."""
        for entry in entries:
            key = (entry.index, entry.term)
            known = self._entries.get(key)
            if known is None:
                self._entries[key] = (entry, previous_term)
            else:
                same, term_before = known
                if same is not entry and same != entry:
                    raise Violation(
                        Property.LOG_MATCHING, f"{peer_id} holds {entry}, others hold {same}"
                    )
                if term_before is None:
                    self._entries[key] = (entry, previous_term)
                elif previous_term is not None and previous_term != term_before:
                    raise Violation(
                        Property.LOG_MATCHING,
                        f"{peer_id} holds {entry} behind one of term {previous_term}, "
                        f"others behind one of term {term_before}",
                    )
            previous_term = entry.term

    def elected(self, peer_id: PeerId, term: Term, holds: Callable[[LogIndex, Term], bool]) -> None:
        """Check that a replica may lead a term; ``holds`` says which entries it has."""
        other = self._elected.setdefault(term, peer_id)
        if other != peer_id:
            raise Violation(Property.ELECTION_SAFETY, f"{other} and {peer_id} lead term {term}")
        for earlier, index in self._committed_in.items():
            if earlier < term and not holds(index, self.committed[index].term):
                raise Violation(
                    Property.COMPLETENESS,
                    f"{peer_id} leads term {term} and lacks {self.committed[index]}, committed "
                    f"in term {earlier}",
                )

    def voted(self, peer_id: PeerId, term: Term, candidate: PeerId) -> None:
        """Check a vote that a replica gives away."""
        other = self._votes.setdefault(term, {}).setdefault(peer_id, candidate)
        if other != candidate:
            raise Violation(
                Property.ONE_VOTE, f"{peer_id} votes for {other} and {candidate} in term {term}"
            )

    def supporters(self, candidate: PeerId, term: Term) -> set[PeerId]:
        votes = self._votes.get(term, {})
        return {peer_id for peer_id, chosen in votes.items() if chosen == candidate}

    def commits(self, peer_id: PeerId, term: Term, entry: Entry) -> bool:
        """Check an entry that a replica holds committed in a term; return whether it is new."""
        known = self.committed.get(entry.index)
        if known is not None:
            if known is not entry and known != entry:
                raise Violation(
                    Property.COMMITTED_FOR_EVER,
                    f"{peer_id} holds {entry} committed, {known} was committed there before",
                )
            return False
        self.committed[entry.index] = entry
        self.highest_index = max(self.highest_index, entry.index)
        self._committed_in[term] = max(self._committed_in.get(term, 0), entry.index)
        return True

    def applied(
        self, peer_id: PeerId, index: LogIndex, chain: int, configuration: Configuration
    ) -> None:
        """Check the state of a machine, which a checksum of all it applied stands for."""
        known = self._machines.setdefault(index, (chain, configuration))
        if index > self._applied_index:
            self._applied_index = index
            self.newest_configuration = configuration
        if known[0] != chain:
            raise Violation(Property.MACHINE_SAFETY, f"{peer_id} differs from others at {index}")
        if known[1] is not configuration and known[1] != configuration:
            raise Violation(
                Property.CONFIGURATION,
                f"{peer_id} has {configuration} at {index}, others have {known[1]}",
            )

    def acknowledge(self, peer_id: PeerId, entry: Entry) -> None:
        """Note that a client hears of its write, if this replica applies what was asked of it."""
        if self.asked.get(entry.data) == peer_id:
            del self.asked[entry.data]
            self.acknowledged[entry.data] = entry.index

    def answered(self, peer_id: PeerId, context: bytes, index: LogIndex) -> None:
        """Check a read that a replica may answer at an index."""
        if index < self.read_floors[context]:
            raise Violation(
                Property.READ,
                f"{peer_id} may answer {context!r} at {index}, though "
                f"{self.read_floors[context]} was committed when it was asked",
            )


def check_votes(
    peer_id: PeerId, term: Term, voters: JointVoters, supporters: AbstractSet[PeerId]
) -> None:
    """Check that who leads was given the votes of each half of the voters, its own included."""
    for half in (voters.incoming, voters.outgoing):
        if half and 2 * len(half & (supporters | {peer_id})) <= len(half):
            raise Violation(
                Property.ELECTED,
                f"{peer_id} leads term {term} of {voters} with the votes of {sorted(supporters)}",
            )


def check_own_vote(peer_id: PeerId, term: Term, disk: SimulatedDisk) -> None:
    """Check that who leads has its own vote on its disk, and cannot be elected so twice."""
    durable = disk.log.hard_state
    if durable.term < term or (durable.term == term and durable.vote != peer_id):
        raise Violation(Property.ELECTED, f"{peer_id} leads term {term}, its disk says {durable}")


def check_counted(
    state: RaftState | PaxosState,
    term: Term,
    disks: Mapping[PeerId, SimulatedDisk],
    counted: AbstractSet[PeerId],
) -> None:
    """Check that what a leader counts as held by others is durable there.

    Who has gone on to a later term since may have let go of it.
    """
    for peer_id in counted:
        index = state.tracker.progress[peer_id].match_index
        held_term = state.log.term_at(index)
        log = disks[peer_id].log
        durable_term = log.hard_state.term
        if not index or held_term is None or durable_term > term:
            continue
        is_held = index < log.first_index or log.term_at(index) == held_term
        if durable_term < term or not is_held:
            raise Violation(
                Property.COUNTED,
                f"{state.peer_id} counts {index} of term {held_term} as held by {peer_id}, whose "
                f"disk is in term {durable_term} and has term {log.term_at(index)} there",
            )


def has_change_under_way(state: RaftState | PaxosState) -> bool:
    """Whether a replica's log holds a membership change that it has not applied."""
    low = max(state.cursor.applied_index + 1, state.log.first_index)
    rest = state.log.slice(low, state.log.last_index + 1, 2**62)
    return any(entry.kind is not EntryKind.NORMAL for entry in rest)


def check_candidate(state: RaftState) -> None:
    """Check that a candidate has applied every membership change that it knows to be committed."""
    low, high = state.cursor.applied_index + 1, state.log.commit_index
    if low <= high and any(
        entry.kind is not EntryKind.NORMAL for entry in state.log.slice(low, high + 1, 2**62)
    ):
        raise Violation(
            Property.CONFIGURATION,
            f"{state.peer_id} campaigns in term {state.term} and has a change of the members "
            f"between {low} and {high} left to apply",
        )


_CHAIN_BYTES = 4
_MASK = 2**32 - 1


class Machine:
    """What one replica has applied.

    index, term: the last entry applied. configuration: the members in force there.
    begun: the state that it starts from.
    reconfigure: puts a membership entry into force; None means that a snapshot overtook it.
    """

    def __init__(
        self,
        peer_id: PeerId,
        ledger: Ledger,
        reconfigure: Callable[[Entry], Configuration | None],
        begun: RaftSnapshot,
    ) -> None:
        self._peer_id = peer_id
        self._ledger = ledger
        self._reconfigure = reconfigure
        # A replica that starts again is handed nothing that its state holds already.
        self.restore(begun)
        self._restored_index: LogIndex = 0
        self._is_overtaken = False

    def restore(self, received: RaftSnapshot) -> None:
        """Become the state of a snapshot."""
        self.index, self.term = received.index, received.term
        self.configuration = received.configuration
        self._chain = int.from_bytes(received.data, "little")
        self._restored_index = received.index
        self._is_overtaken = False
        if received.index:
            self._ledger.applied(self._peer_id, self.index, self._chain, self.configuration)

    def state(self) -> RaftSnapshot:
        data = self._chain.to_bytes(_CHAIN_BYTES, "little")
        return RaftSnapshot(self.index, self.term, self.configuration, data)

    def apply(self, entries: tuple[Entry, ...]) -> None:
        """Apply committed entries.

        Those that a snapshot brought already are skipped: they were handed out before it.
        """
        for entry in entries:
            # Of what was handed out before a snapshot came, nothing is applied any more.
            if self._is_overtaken or entry.index <= self._restored_index:
                continue
            if entry.index != self.index + 1:
                raise Violation(
                    Property.APPLIED_ONCE,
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
            self._ledger.applied(self._peer_id, self.index, self._chain, self.configuration)
            self._ledger.acknowledge(self._peer_id, entry)
