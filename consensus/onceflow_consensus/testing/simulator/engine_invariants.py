"""Starts the simulated Raft and Paxos engines, and checks their internal invariants.

Most of the simulator uses only the engines' public interface, as a server does. This module also
inspects their internal state, votes and acknowledgements. Most checks apply to both engines,
because a Paxos ballot number works like a Raft term.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import cast

from onceflow_consensus.paxos.messages import PaxosKind
from onceflow_consensus.paxos.node import PaxosNode
from onceflow_consensus.paxos.state import PaxosState, ProposerPhase
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.confchange import MembershipConfiguration
from onceflow_consensus.raft.log import RaftLog, StableLog
from onceflow_consensus.raft.messages import LogIndex, MessageKind, Term
from onceflow_consensus.raft.node import RaftNode
from onceflow_consensus.raft.options import RaftOptions
from onceflow_consensus.raft.state import RaftState, Role
from onceflow_consensus.replica import Engine, PeerMessage, Replica, start_replica
from onceflow_consensus.testing.simulator.disks import SimulatedDisk
from onceflow_consensus.testing.simulator.fault_plan import SimulationSetup
from onceflow_consensus.testing.simulator.safety_checker import (
    CheckedProperty,
    SafetyPropertyChecker,
    SafetyViolation,
    check_candidate_applied_changes,
    check_leader_has_majority,
    check_match_indices,
    check_own_vote_is_durable,
)
from onceflow_consensus.tracing.trace_line_builder import TraceWriter
from onceflow_consensus.tracing.traced_replica_factory import start_traced_replica

_MAX_INFLIGHT_BYTES = 10**7

type _EngineState = "RaftState | PaxosState"

ENGINES = tuple(engine.value for engine in Engine)
"""The names of all engines."""

_VOTES = frozenset({MessageKind.VOTE_RESP, PaxosKind.PROMISE})
_ACKNOWLEDGEMENTS = frozenset({MessageKind.APP_RESP, PaxosKind.ACCEPTED})


def _contains_entry(log: RaftLog | StableLog, index: LogIndex, term: Term) -> bool:
    """Return whether a log contains the entry with this index and term.

    If ``index`` has been compacted into a snapshot, return True for any term.
    """
    return index < log.first_index or log.term_at(index) == term


def _get_log_rank(log: StableLog) -> tuple[Term, LogIndex]:
    """Return the term and index of a log's last entry.

    Of two logs, the log with the higher pair is more up to date.
    """
    return log.term_at(log.last_index) or 0, log.last_index


def _build_raft_options(peer_id: PeerId, setup: SimulationSetup) -> RaftOptions:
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


class EngineInvariantChecker:
    """Starts simulated replicas, and checks their log, term and quorum invariants.

    ``disks`` holds each replica's disk. A destroyed disk stays there with its last content, because
    earlier commits relied on that content. ``trace``, if given, receives each replica's state
    changes.
    """

    def __init__(
        self,
        engine: str,
        ledger: SafetyPropertyChecker,
        disks: Mapping[PeerId, SimulatedDisk],
        trace: TraceWriter | None = None,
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
        self, peer_id: PeerId, setup: SimulationSetup, stable: StableLog, applied_index: LogIndex
    ) -> Replica:
        """Start a replica from the content of its disk."""
        options = _build_raft_options(peer_id, setup)
        if self._trace is None:
            node = start_replica(self._engine, options, stable, applied_index=applied_index)
        else:
            node = start_traced_replica(
                self._engine, options, stable, self._trace, applied_index=applied_index
            )
        self._nodes[peer_id] = cast("RaftNode | PaxosNode", node)
        state = self.get_state(peer_id)
        term, promised = state.term, self._promised_terms.get(peer_id, 0)
        if term < promised:
            raise SafetyViolation(
                CheckedProperty.KEPT_PROMISE,
                f"{peer_id} starts again in term {term} and had promised in {promised}",
            )
        self._seen_terms[peer_id] = term
        self._seen_commits[peer_id] = applied_index
        self._check_acked_entries_kept(state)
        return node

    def forget_leader(self, peer_id: PeerId) -> None:
        """Make a Raft replica forget its leader. Do nothing for Paxos."""
        node = self._nodes[peer_id]
        if isinstance(node, RaftNode):
            node.forget_leader()

    def get_log_adoption_sources(self) -> set[PeerId]:
        """Return the replicas from which Paxos proposers are currently fetching the log.

        In the prepare phase, a proposer adopts the log of one acceptor before it can lead.
        """
        states = [node.state for node in self._nodes.values() if isinstance(node, PaxosNode)]
        return {state.proposal.source for state in states if state.phase is ProposerPhase.PREPARE}

    def get_state(self, peer_id: PeerId) -> _EngineState:
        """Return a replica's internal engine state."""
        return self._nodes[peer_id].state

    def check_outgoing_message(self, message: PeerMessage, disk: SimulatedDisk) -> None:
        """Check that a replica sends a vote or acknowledgement only after writing it to disk."""
        if message.rejected:
            return
        if message.kind in _VOTES:
            self._check_vote(message, disk)
        elif message.kind in _ACKNOWLEDGEMENTS:
            self._check_acknowledgement(message, disk)

    def is_leading(self, peer_id: PeerId) -> bool:
        """Whether a replica believes that it leads."""
        return self.get_state(peer_id).role is Role.LEADER

    def get_term_before(self, peer_id: PeerId, index: LogIndex) -> Term | None:
        """Return the term of the entry before ``index``, or None if it is no longer known."""
        return self.get_state(peer_id).log.term_at(index - 1)

    def check_replica(self, peer_id: PeerId) -> None:
        """Check a replica's term, leadership and commit index after an event."""
        state = self.get_state(peer_id)
        term, leads = state.term, state.role is Role.LEADER
        if term < self._seen_terms[peer_id]:
            raise SafetyViolation(CheckedProperty.ONE_VOTE, f"the term of {peer_id} fell to {term}")
        self._seen_terms[peer_id] = term
        self._check_acked_entries_kept(state)
        if self._led_terms.get(peer_id) != term and leads:
            self._led_terms[peer_id] = term
            self._check_new_leader(state)
        commit_index = state.log.commit_index
        seen = self._seen_commits[peer_id]
        if commit_index != seen:
            if commit_index < seen:
                raise SafetyViolation(
                    CheckedProperty.COMMITTED_FOR_EVER,
                    f"{peer_id} held {seen} committed and holds {commit_index}",
                )
            low = max(seen, self.ledger.first_index, state.log.first_index - 1) + 1
            if low <= commit_index:
                self._record_committed_entries(state, low, commit_index)
            self._seen_commits[peer_id] = commit_index
            if leads:
                self._check_match_indices(state)
        if isinstance(state, RaftState) and state.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
            check_candidate_applied_changes(state)

    def _check_acked_entries_kept(self, state: _EngineState) -> None:
        """Check that a replica still has the log entries that it acknowledged in this term."""
        term, index = self._acknowledged.get(state.peer_id, (0, 0))
        if index > state.log.last_index and term == state.term:
            raise SafetyViolation(
                CheckedProperty.KEPT_PROMISE,
                f"{state.peer_id} acknowledged {index} in term {term}, and its log ends at "
                f"{state.log.last_index}",
            )

    def _check_new_leader(self, state: _EngineState) -> None:
        peer_id, term = state.peer_id, state.term
        self.ledger.record_election(peer_id, term, partial(_contains_entry, state.log))
        supporters = self.ledger.get_voters_for_candidate(peer_id, term)
        check_leader_has_majority(peer_id, term, state.tracker.configuration.voters, supporters)
        check_own_vote_is_durable(peer_id, term, self._disks[peer_id])
        self._check_match_indices(state)

    def _check_match_indices(self, state: _EngineState) -> None:
        counted = state.tracker.progress.keys() & self._disks.keys()
        if isinstance(state, RaftState):
            # Skip the leader: only entries of its own term count, and it syncs those first.
            counted -= {state.peer_id}
        check_match_indices(state, state.term, self._disks, counted)

    def _record_committed_entries(self, state: _EngineState, low: LogIndex, high: LogIndex) -> None:
        for entry in state.log.slice(low, high + 1, 2**62):
            if self.ledger.record_commit(state.peer_id, state.term, entry):
                self._check_commit_is_durable(state, entry.index, entry.term)

    def _check_commit_is_durable(self, state: _EngineState, index: LogIndex, term: Term) -> None:
        holders = {
            peer_id: index
            for peer_id, disk in self._disks.items()
            if _contains_entry(disk.log, index, term)
        }
        configuration = state.tracker.configuration
        if configuration.voters.committed_index(holders) < index:
            raise SafetyViolation(
                CheckedProperty.DURABLE_QUORUM,
                f"{state.peer_id} holds {index} of term {term} committed among "
                f"{configuration.voters}, it is durable at {sorted(holders)}",
            )
        for peer_id in configuration.voters.peer_ids - holders.keys():
            # A replica with these members could campaign after a crash, with what its disk holds.
            log = self._disks[peer_id].log
            if log.newest_snapshot.configuration == configuration:
                self._check_cannot_be_elected(peer_id, configuration, index)

    def _check_cannot_be_elected(
        self, peer_id: PeerId, configuration: MembershipConfiguration, index: LogIndex
    ) -> None:
        """Check that a replica that lacks a committed entry cannot win an election.

        ``peer_id`` is that replica, and ``index`` is the entry's index. Raise ``SafetyViolation``
        if a quorum could vote for the replica.
        """
        ranks = {
            voter: _get_log_rank(self._disks[voter].log)
            for voter in configuration.voters.peer_ids
            if voter in self._nodes
        }
        supporters = {voter: index for voter, rank in ranks.items() if rank <= ranks[peer_id]}
        if configuration.voters.committed_index(supporters) >= index:
            raise SafetyViolation(
                CheckedProperty.SAFE_COMMIT,
                f"{index} is committed, and {peer_id}, which lacks it, could still lead with "
                f"{sorted(supporters)}",
            )

    def _check_vote(self, message: PeerMessage, disk: SimulatedDisk) -> None:
        """Check that a replica's vote is on its disk, and is its only vote in that term."""
        sender, to, term = message.sender, message.to, message.term
        self._promised_terms[sender] = max(term, self._promised_terms.get(sender, 0))
        self.ledger.record_vote(sender, term, to)
        durable = disk.log.hard_state
        if (durable.term, durable.vote) != (term, to) and durable.term <= term:
            raise SafetyViolation(
                CheckedProperty.KEPT_PROMISE,
                f"{sender} votes for {to} in term {term}, its disk says {durable}",
            )

    def _check_acknowledgement(self, message: PeerMessage, disk: SimulatedDisk) -> None:
        """Check that a replica has written the acknowledged entries to its disk.

        The check is skipped if the term on the disk differs from the acknowledgement's term.
        """
        last_index = disk.log.last_index
        if disk.log.hard_state.term == message.term and last_index < message.index:
            raise SafetyViolation(
                CheckedProperty.KEPT_PROMISE,
                f"{message.sender} acknowledges {message.index}, its disk ends at {last_index}",
            )
        before = self._acknowledged.get(message.sender, (0, 0))
        self._acknowledged[message.sender] = max(before, (message.term, message.index))
