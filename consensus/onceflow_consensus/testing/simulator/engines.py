"""The door to what is tested: how a replica of each engine starts, and what its insides must obey.

Everything else in the simulator speaks to replicas only as a server does. What an engine keeps
inside, and what its messages promise, is known here alone. Both engines keep a log whose entries
name the term (or ballot) in which they were proposed, so that most properties are the same.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import TypeAlias, cast

from onceflow_consensus.paxos.messages import PaxosKind
from onceflow_consensus.paxos.node import PaxosNode
from onceflow_consensus.paxos.state import PaxosState, Phase
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.confchange import Configuration
from onceflow_consensus.raft.log import RaftLog, StableLog
from onceflow_consensus.raft.messages import LogIndex, MessageKind, Term
from onceflow_consensus.raft.node import RaftNode
from onceflow_consensus.raft.options import RaftOptions
from onceflow_consensus.raft.state import RaftState, Role
from onceflow_consensus.replica import Engine, PeerMessage, Replica, start_replica
from onceflow_consensus.testing.simulator.disks import SimulatedDisk
from onceflow_consensus.testing.simulator.plan import Setup
from onceflow_consensus.testing.simulator.safety_checker import (
    Ledger,
    Property,
    Violation,
    check_candidate,
    check_counted,
    check_own_vote,
    check_votes,
)
from onceflow_consensus.tracing.factory import start_traced_replica
from onceflow_consensus.tracing.lines import Trace

_MAX_INFLIGHT_BYTES = 10**7

_EngineState: TypeAlias = "RaftState | PaxosState"

ENGINES = tuple(engine.value for engine in Engine)
"""The engines by their names."""

_VOTES = frozenset({MessageKind.VOTE_RESP, PaxosKind.PROMISE})
_ACKNOWLEDGEMENTS = frozenset({MessageKind.APP_RESP, PaxosKind.ACCEPTED})


def _holds(log: RaftLog | StableLog, index: LogIndex, term: Term) -> bool:
    """Whether a log holds an entry, or a snapshot that stands for it."""
    return index < log.first_index or log.term_at(index) == term


def _rank(log: StableLog) -> tuple[Term, LogIndex]:
    """Return what logs are compared by when a leader is elected, or a log is adopted."""
    return log.term_at(log.last_index) or 0, log.last_index


def _options(peer_id: PeerId, setup: Setup) -> RaftOptions:
    return RaftOptions(
        peer_id,
        election_ticks=setup.election_ticks,
        heartbeat_ticks=1,
        storage=setup.storage,
        pre_vote=setup.pre_vote,
        check_quorum=setup.check_quorum,
        max_message_bytes=setup.max_message_bytes,
        max_inflight_messages=setup.max_inflight_messages,
        max_inflight_bytes=_MAX_INFLIGHT_BYTES,
        max_applying_bytes=setup.max_applying_bytes,
    )


class EngineRules:
    """What any engine must obey, in terms of logs, terms (numbers of ballots) and quorums.

    ``disks`` are those of all replicas, the lost ones as they were when they were lost: what they
    had made durable had been durable. ``trace`` is where replicas tell what they go through.
    """

    def __init__(
        self,
        engine: str,
        ledger: Ledger,
        disks: Mapping[PeerId, SimulatedDisk],
        trace: Trace | None = None,
    ) -> None:
        self.ledger = ledger
        self._engine = Engine(engine)
        self._trace = trace
        self._disks = disks
        self._nodes: dict[PeerId, RaftNode | PaxosNode] = {}
        self._seen_terms: dict[PeerId, Term] = {}
        self._promised_terms: dict[PeerId, Term] = {}
        self._seen_commits: dict[PeerId, LogIndex] = {}
        self._led_terms: dict[PeerId, Term] = {}
        self._acknowledged: dict[PeerId, tuple[Term, LogIndex]] = {}

    def start(
        self, peer_id: PeerId, setup: Setup, stable: StableLog, applied_index: LogIndex
    ) -> Replica:
        """Start a replica from what its disk holds."""
        options = _options(peer_id, setup)
        if self._trace is None:
            node = start_replica(self._engine, options, stable, applied_index=applied_index)
        else:
            node = start_traced_replica(
                self._engine, options, stable, self._trace, applied_index=applied_index
            )
        self._nodes[peer_id] = cast("RaftNode | PaxosNode", node)
        state = self.state_of(peer_id)
        term, promised = state.term, self._promised_terms.get(peer_id, 0)
        if term < promised:
            raise Violation(
                Property.KEPT_PROMISE,
                f"{peer_id} starts again in term {term} and had promised in {promised}",
            )
        self._seen_terms[peer_id] = term
        self._seen_commits[peer_id] = applied_index
        self._check_kept(state)
        return node

    def forget_leader(self, peer_id: PeerId) -> None:
        """Make a replica forget who leads, if the engine can."""
        node = self._nodes[peer_id]
        if isinstance(node, RaftNode):
            node.forget_leader()

    def adopted(self) -> set[PeerId]:
        """Return the replicas whose logs others are adopting, if the engine does such a thing."""
        states = [node.state for node in self._nodes.values() if isinstance(node, PaxosNode)]
        return {state.proposal.source for state in states if state.phase is Phase.PREPARE}

    def state_of(self, peer_id: PeerId) -> _EngineState:
        """Return what a replica keeps inside."""
        return self._nodes[peer_id].state

    def promise(self, message: PeerMessage, disk: SimulatedDisk) -> None:
        """Check a message that leaves: what it promises, if anything, has to be durable."""
        if message.rejected:
            return
        if message.kind in _VOTES:
            self._check_vote(message, disk)
        elif message.kind in _ACKNOWLEDGEMENTS:
            self._check_acknowledgement(message, disk)

    def is_leading(self, peer_id: PeerId) -> bool:
        """Whether a replica believes that it leads."""
        return self.state_of(peer_id).role is Role.LEADER

    def term_before(self, peer_id: PeerId, index: LogIndex) -> Term | None:
        """Return the term of the entry below ``index``, None if it is not known any more."""
        return self.state_of(peer_id).log.term_at(index - 1)

    def observe(self, peer_id: PeerId) -> None:
        """Check a replica after an event: what it leads, and what it holds committed."""
        state = self.state_of(peer_id)
        term, leads = state.term, state.role is Role.LEADER
        if term < self._seen_terms[peer_id]:
            raise Violation(Property.ONE_VOTE, f"the term of {peer_id} fell to {term}")
        self._seen_terms[peer_id] = term
        self._check_kept(state)
        if self._led_terms.get(peer_id) != term and leads:
            self._led_terms[peer_id] = term
            self._check_elected(state)
        commit_index = state.log.commit_index
        seen = self._seen_commits[peer_id]
        if commit_index != seen:
            if commit_index < seen:
                raise Violation(
                    Property.COMMITTED_FOR_EVER,
                    f"{peer_id} held {seen} committed and holds {commit_index}",
                )
            low = max(seen, self.ledger.first_index, state.log.first_index - 1) + 1
            if low <= commit_index:
                self._observe_commits(state, low, commit_index)
            self._seen_commits[peer_id] = commit_index
            if leads:
                self._check_counted(state)
        if isinstance(state, RaftState) and state.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
            check_candidate(state)

    def _check_kept(self, state: _EngineState) -> None:
        """Check that what was acknowledged in the present term is still there."""
        term, index = self._acknowledged.get(state.peer_id, (0, 0))
        if index > state.log.last_index and term == state.term:
            raise Violation(
                Property.KEPT_PROMISE,
                f"{state.peer_id} acknowledged {index} in term {term}, and its log ends at "
                f"{state.log.last_index}",
            )

    def _check_elected(self, state: _EngineState) -> None:
        peer_id, term = state.peer_id, state.term
        self.ledger.elected(peer_id, term, partial(_holds, state.log))
        supporters = self.ledger.supporters(peer_id, term)
        check_votes(peer_id, term, state.tracker.configuration.voters, supporters)
        check_own_vote(peer_id, term, self._disks[peer_id])
        self._check_counted(state)

    def _check_counted(self, state: _EngineState) -> None:
        counted = state.tracker.progress.keys() & self._disks.keys()
        if isinstance(state, RaftState):
            # Only entries of its own term decide, and those it writes first.
            counted -= {state.peer_id}
        check_counted(state, state.term, self._disks, counted)

    def _observe_commits(self, state: _EngineState, low: LogIndex, high: LogIndex) -> None:
        for entry in state.log.slice(low, high + 1, 2**62):
            if self.ledger.commits(state.peer_id, state.term, entry):
                self._check_durable(state, entry.index, entry.term)

    def _check_durable(self, state: _EngineState, index: LogIndex, term: Term) -> None:
        holders = {
            peer_id: index for peer_id, disk in self._disks.items() if _holds(disk.log, index, term)
        }
        configuration = state.tracker.configuration
        if configuration.voters.committed_index(holders) < index:
            raise Violation(
                Property.DURABLE_QUORUM,
                f"{state.peer_id} holds {index} of term {term} committed among "
                f"{configuration.voters}, it is durable at {sorted(holders)}",
            )
        for peer_id in configuration.voters.peer_ids - holders.keys():
            # A replica with these members could campaign after a crash, with what its disk holds.
            log = self._disks[peer_id].log
            if log.newest_snapshot.configuration == configuration:
                self._check_cannot_lead(peer_id, configuration, index)

    def _check_cannot_lead(
        self, peer_id: PeerId, configuration: Configuration, index: LogIndex
    ) -> None:
        """Check that a replica that lacks a committed entry would not be elected."""
        ranks = {
            voter: _rank(self._disks[voter].log)
            for voter in configuration.voters.peer_ids
            if voter in self._nodes
        }
        supporters = {voter: index for voter, rank in ranks.items() if rank <= ranks[peer_id]}
        if configuration.voters.committed_index(supporters) >= index:
            raise Violation(
                Property.SAFE_COMMIT,
                f"{index} is committed, and {peer_id}, which lacks it, could still lead with "
                f"{sorted(supporters)}",
            )

    def _check_vote(self, message: PeerMessage, disk: SimulatedDisk) -> None:
        """Check that a vote is durable and the only one of its term."""
        sender, to, term = message.sender, message.to, message.term
        self._promised_terms[sender] = max(term, self._promised_terms.get(sender, 0))
        self.ledger.voted(sender, term, to)
        durable = disk.log.hard_state
        if (durable.term, durable.vote) != (term, to) and durable.term <= term:
            raise Violation(
                Property.KEPT_PROMISE,
                f"{sender} votes for {to} in term {term}, its disk says {durable}",
            )

    def _check_acknowledgement(self, message: PeerMessage, disk: SimulatedDisk) -> None:
        """Check that acknowledged entries are durable, unless their term is over."""
        last_index = disk.log.last_index
        if disk.log.hard_state.term == message.term and last_index < message.index:
            raise Violation(
                Property.KEPT_PROMISE,
                f"{message.sender} acknowledges {message.index}, its disk ends at {last_index}",
            )
        before = self._acknowledged.get(message.sender, (0, 0))
        self._acknowledged[message.sender] = max(before, (message.term, message.index))
