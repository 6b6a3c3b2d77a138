"""Checks recorded Raft state traces for events that no correct replica could produce.

Usage: ``python -m onceflow_consensus.testing.trace_judge FILE...``. Several files are merged by
their timestamps (``ts``). The exit code is 0 if the trace is valid, 1 if it is invalid, and 2 if a
file is unreadable.

The checker replays the traces (see ``tracing``) and reports the first impossible line. It checks
each replica separately, and all replicas together against figure 3 of the Raft paper:

- A term has at most one leader, and a replica votes at most once per term.
- A new leader has every committed entry, and a committed entry never changes.
- Every received message was sent. This is checked only if the sender is in the trace.
- A replica never restarts with a lower term than it had when it voted or acknowledged entries.
- A follower commits only entries that a leader has committed. This is checked only if all voters
  are in the trace.

The checker does not trust the reported state. It derives a follower's log from the received
messages, and a leader's log from its proposals. A line is rejected if its last index, term, commit
index or vote differs from the derived value.
"""

from __future__ import annotations

import sys
from bisect import bisect_right
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from onceflow_consensus.quorum.majority import JointVoters
from onceflow_consensus.raft.state import Role
from onceflow_consensus.testing.datadriven_cases import EXIT_DIFFERENCE, EXIT_PASS, EXIT_UNREADABLE
from onceflow_consensus.testing.trace_parser import (
    ImpossibleTraceError,
    TracedEvent,
    TracedMessage,
    TraceFormatError,
    parse_trace,
)
from onceflow_consensus.text_decoding import EncodingError, decode_text

FOLLOWER_ROLE = Role.FOLLOWER.value
PRE_CANDIDATE_ROLE = Role.PRE_CANDIDATE.value
CANDIDATE_ROLE = Role.CANDIDATE.value
LEADER_ROLE = Role.LEADER.value


class TracedLog:
    """A compact model of a replica's log, as reconstructed from a trace.

    The model stores only the last index, and the index at which each term begins. The terms of
    entries before ``starts[0]`` are unknown.
    """

    def __init__(self, starts: tuple[tuple[int, int], ...], last_index: int) -> None:
        self.starts = [index for index, _ in starts]
        self._terms = [term for _, term in starts]
        self.last_index = last_index

    @property
    def last_term(self) -> int:
        """The term of the last entry."""
        return self._terms[-1]

    def term_at(self, index: int) -> int | None:
        """Return the term at an index, None where it is not known."""
        if not self.starts[0] <= index <= self.last_index:
            return None
        return self._terms[bisect_right(self.starts, index) - 1]

    def put(self, index: int, term: int) -> None:
        """Replace the entries from ``index`` on with one entry of the given term."""
        while len(self.starts) > 1 and self.starts[-1] >= index:
            self.starts.pop()
            self._terms.pop()
        if self._terms[-1] != term:
            self.starts.append(index)
            self._terms.append(term)
        self.last_index = index

    def reset_to(self, index: int, term: int) -> None:
        """Reset the log to a snapshot's position."""
        self.starts, self._terms, self.last_index = [index], [term], index


class ExpectedReplicaState:
    """The state that a replica should have, as derived from its trace lines.

    A new object is created whenever the replica starts, which the trace shows as an ``InitState``
    line.

    Attributes:
        last_received: the last received message. Its effect on the log appears in the next trace
            line.
        granted: the peers that voted for this replica in the current election.
        acked: on a leader, maps each member to the highest index that it has acknowledged.
    """

    def __init__(self, event: TracedEvent) -> None:
        self.log = TracedLog(event.prop.terms, event.last_index)
        self.term = event.state.term
        self.vote = event.state.vote
        self.commit_index = event.state.commit_index
        self.role = event.role
        self.voters = event.voters
        self.last_received: TracedMessage | None = None
        self.granted: set[int] = set()
        self.acked: dict[int, int] = {}
        self._peer_id = event.peer_id
        self._requests: dict[int, TracedMessage] = {}
        self._entered: frozenset[int] | None = None
        self._is_by_snapshot = False
        self._proposed = 0
        if event.role != FOLLOWER_ROLE:
            event.reject("a replica starts as a follower")
        if self.log.last_term != event.last_term or event.state.commit_index > event.last_index:
            event.reject("the log that it lists is not the one that it has")

    def apply_event(self, event: TracedEvent) -> None:
        if event.name not in _PROPOSALS:
            self._proposed = 0
        change = _CHANGES.get(event.name)
        if change is None:
            self._apply_received_message()
            self._check_reported_state(event)
        else:
            change(self, event)
        if event.message is not None and event.name.startswith("Receive"):
            self._record_received_message(event, event.message)
        elif event.message is not None:
            self._check_sent_message(event, event.message)

    def _apply_received_message(self) -> None:
        message, self.last_received = self.last_received, None
        if message is None or message.term != self.term or self.role == LEADER_ROLE:
            return
        if message.kind == "MsgApp":
            self._apply_append(message)
        elif message.kind == "MsgSnap":
            self._apply_snapshot(message)

    def _apply_append(self, message: TracedMessage) -> None:
        if message.index < self.commit_index:
            return
        if self.log.term_at(message.index) != message.log_term:
            return
        for index, term in enumerate(message.entry_terms, message.index + 1):
            if self.log.term_at(index) != term:
                self.log.put(index, term)

    def _apply_snapshot(self, message: TracedMessage) -> None:
        if message.entries <= self.commit_index or self._peer_id not in message.snapshot_members:
            return
        if self.log.term_at(message.entries) != message.snapshot_term:
            self.log.reset_to(message.entries, message.snapshot_term)

    def _check_reported_state(self, event: TracedEvent, proposed_behind: int | None = None) -> None:
        self._check_reported_voters(event)
        log = (self.log.last_index, self.log.last_term)
        if proposed_behind is not None:
            log = (event.last_index, proposed_behind)
        reported = (
            event.state.term,
            event.state.vote,
            event.role,
            event.last_index,
            event.last_term,
        )
        known = (self.term, self.vote, self.role, *log)
        if reported != known:
            event.reject(
                f"(term, vote, role, last index, last term) is {reported}, must be {known}"
            )
        if event.state.commit_index != self.commit_index and event.name != "Commit":
            event.reject(
                f"commits {event.state.commit_index}, but had committed {self.commit_index}"
            )

    def _check_reported_voters(self, event: TracedEvent) -> None:
        if self._entered is None:
            if event.voters != self.voters:
                event.reject("the configuration changed without a word")
            return
        if event.voters.incoming != self._entered:
            event.reject("the configuration is not the one that was entered")
        if not self._is_by_snapshot:
            _check_conf_transition(event, self.voters)
        self.voters = event.voters
        self._entered = None
        self.acked = {
            peer_id: index
            for peer_id, index in self.acked.items()
            if peer_id in event.voters.peer_ids | event.learners
        }

    def become_follower(self, event: TracedEvent) -> None:
        """Replay a ``BecomeFollower`` trace line, and check that it is legal.

        If the term increases, the last received message must have carried the new term.
        """
        if event.state.term > self.term:
            if self.last_received is None or self.last_received.term != event.state.term:
                event.reject(f"nobody told it of term {event.state.term}")
            self.vote = 0
        elif event.state.term < self.term:
            event.reject(f"the term falls from {self.term}")
        self.term, self.role = event.state.term, FOLLOWER_ROLE
        self._check_reported_state(event)

    def become_pre_candidate(self, event: TracedEvent) -> None:
        """Replay a ``BecomePreCandidate`` trace line. The term must not change."""
        self._check_campaign_start(event, PRE_CANDIDATE_ROLE)

    def become_candidate(self, event: TracedEvent) -> None:
        """Replay a ``BecomeCandidate`` trace line.

        The replica is expected to increment its term and to vote for itself.
        """
        self.term += 1
        self.vote = self._peer_id
        self._check_campaign_start(event, CANDIDATE_ROLE)

    def _check_campaign_start(self, event: TracedEvent, role: str) -> None:
        if self.role == LEADER_ROLE:
            event.reject("a leader does not campaign")
        self._apply_received_message()
        self.role, self.granted = role, set()
        self._check_reported_state(event)

    def become_leader(self, event: TracedEvent) -> None:
        """Replay a ``BecomeLeader`` trace line, and check that a quorum voted for the replica."""
        if self.role != CANDIDATE_ROLE:
            event.reject(f"a {self.role} cannot be elected")
        if not is_quorum(self.voters, self.granted):
            event.reject(f"the votes of {sorted(self.granted)} are no quorum")
        self.role = LEADER_ROLE
        self.last_received = None
        self.acked = {event.peer_id: self.log.last_index}
        self._check_reported_state(event)

    def propose(self, event: TracedEvent) -> None:
        """Append a proposed entry to the leader's expected log."""
        self._apply_received_message()
        # A proposal has one trace line per entry, each with the state from before the proposal.
        proposed = self.log.last_index - event.last_index
        if self.role != LEADER_ROLE or not 0 <= proposed <= self._proposed:
            event.reject(f"proposes behind {event.last_index}, the log is at {self.log.last_index}")
        self._check_reported_state(event, self.log.term_at(event.last_index))
        if event.prop.index != self.log.last_index + 1:
            event.reject(f"puts {event.prop.index} behind {self.log.last_index}")
        self.log.put(event.prop.index, self.term)
        self._proposed = proposed + 1

    def apply_configuration(self, event: TracedEvent) -> None:
        """Replay an ``ApplyConfChange`` trace line, which records a membership change.

        The state in this line still has the old voters, so this method saves the new voters
        for later. They take effect with the next trace line, which must report them.
        """
        taken = self.last_received
        self._apply_received_message()
        self._check_reported_state(event)
        self._entered = event.prop.cc.newconf
        self._is_by_snapshot = taken is not None and taken.kind == "MsgSnap"

    def advance_commit_index(self, event: TracedEvent) -> None:
        """Replay a ``Commit`` trace line, and check that the new commit index is legal."""
        self._apply_received_message()
        self._check_reported_state(event)
        index = event.state.commit_index
        if not self.commit_index < index <= self.log.last_index:
            event.reject(f"commits {index} after {self.commit_index} of {self.log.last_index}")
        if self.role == LEADER_ROLE:
            holders = {peer_id for peer_id, acked in self.acked.items() if acked >= index}
            if not is_quorum(self.voters, holders):
                event.reject(f"{sorted(holders)} is no quorum for {index}")
            if self.log.term_at(index) != self.term:
                event.reject(f"commits {index} of an earlier term by counting")
        self.commit_index = index

    def _record_received_message(self, event: TracedEvent, message: TracedMessage) -> None:
        if message.to != event.peer_id:
            event.reject("the message is for another replica")
        self.last_received = message
        if message.kind == "MsgVote":
            self._requests[message.sender] = message
        if message.term != self.term or message.rejected:
            return
        if message.kind == "MsgVoteResp" and self.role == CANDIDATE_ROLE:
            self.granted.add(message.sender)
        elif message.kind == "MsgAppResp" and self.role == LEADER_ROLE:
            known = self.acked.get(message.sender, 0)
            self.acked[message.sender] = max(known, message.index)

    def _check_sent_message(self, event: TracedEvent, message: TracedMessage) -> None:
        if message.sender != event.peer_id:
            if message.kind not in {"MsgProp", "MsgReadIndex", "MsgTransferLeader"}:
                event.reject("the message is another replica's")
            return
        if message.entries != len(message.entry_terms) and message.kind != "MsgSnap":
            event.reject("the entries are not as many as their terms")
        check = _SENT.get(message.kind)
        if check is not None:
            check(self, event, message)

    def check_append_message(self, event: TracedEvent, message: TracedMessage) -> None:
        """Check an append message that this replica sent.

        The replica must be the leader, and the message must be consistent with the replica's log
        and commit index.
        """
        self.check_leader_message(event, message)
        if self.log.term_at(message.index) not in {None, message.log_term}:
            event.reject(f"it holds another entry at {message.index}")
        for index, term in enumerate(message.entry_terms, message.index + 1):
            if self.log.term_at(index) != term:
                event.reject(f"it does not hold entry {index} of term {term}")

    def check_leader_message(self, event: TracedEvent, message: TracedMessage) -> None:
        """Check that a message's sender is the leader of the message's term.

        Also check that the message's commit index does not exceed the sender's commit index.
        """
        if self.role != LEADER_ROLE or message.term != self.term:
            event.reject("only the term's leader sends this")
        if message.commit_index > self.commit_index:
            event.reject(f"tells {message.commit_index}, has committed {self.commit_index}")

    def check_acknowledgement(self, event: TracedEvent, message: TracedMessage) -> None:
        """Check an acknowledgement of log entries that this replica sent.

        The message must carry the replica's current term. It must not acknowledge an index beyond
        the end of the replica's log.
        """
        if message.term != self.term:
            event.reject("acknowledges in another term")
        if not message.rejected and message.index > self.log.last_index:
            event.reject(f"acknowledges {message.index}, its log ends at {self.log.last_index}")

    def check_vote(self, event: TracedEvent, message: TracedMessage) -> None:
        """Check that a vote is unique in its term and goes to an up-to-date candidate."""
        if message.rejected:
            return
        if message.term != self.term or self.vote not in {0, message.to}:
            event.reject(f"has voted for {self.vote} in term {self.term}")
        request = self._requests.get(message.to)
        own = (self.log.last_term, self.log.last_index)
        if message.to == self._peer_id:
            return
        if request is None or request.term != message.term:
            event.reject("nobody asked for the vote")
        if (request.log_term, request.index) < own:
            event.reject(f"votes for a log that ends before its own {own}")
        self.vote = message.to


def is_quorum(voters: JointVoters, agreeing: Collection[int]) -> bool:
    """Return whether the agreeing replicas form a quorum."""
    # Independent of the engine's code, so that a bug in the engine cannot hide itself.
    halves = [half for half in (voters.incoming, voters.outgoing) if half]
    return bool(halves) and all(2 * len(half.intersection(agreeing)) > len(half) for half in halves)


def _check_conf_transition(event: TracedEvent, before: JointVoters) -> None:
    """Check that a traced membership change is a legal step from the voters ``before``.

    A change of more than one voter must go through a joint configuration, in which the old and new
    voters decide together.
    """
    after = event.voters
    if after.is_joint or before.is_joint:
        is_step = after.outgoing == (frozenset() if before.is_joint else before.incoming)
        is_step = is_step and (not before.is_joint or after.incoming == before.incoming)
    else:
        is_step = len(before.incoming ^ after.incoming) <= 1
    if not is_step:
        event.reject(f"no single change leads from {before} to {after}")


_PROPOSALS = frozenset({"Replicate", "ChangeConf"})

_CHANGES: dict[str, Callable[[ExpectedReplicaState, TracedEvent], None]] = {
    "BecomeFollower": ExpectedReplicaState.become_follower,
    "BecomePreCandidate": ExpectedReplicaState.become_pre_candidate,
    "BecomeCandidate": ExpectedReplicaState.become_candidate,
    "BecomeLeader": ExpectedReplicaState.become_leader,
    "Replicate": ExpectedReplicaState.propose,
    "ChangeConf": ExpectedReplicaState.propose,
    "ApplyConfChange": ExpectedReplicaState.apply_configuration,
    "Commit": ExpectedReplicaState.advance_commit_index,
}

_SENT: dict[str, Callable[[ExpectedReplicaState, TracedEvent, TracedMessage], None]] = {
    "MsgApp": ExpectedReplicaState.check_append_message,
    "MsgHeartbeat": ExpectedReplicaState.check_leader_message,
    "MsgSnap": ExpectedReplicaState.check_leader_message,
    "MsgAppResp": ExpectedReplicaState.check_acknowledgement,
    "MsgVoteResp": ExpectedReplicaState.check_vote,
}


_PROMISES = frozenset({"MsgVoteResp", "MsgAppResp"})
_UNKNOWN_LOG = ((0, 0),)


class _ClusterTraceChecker:
    """Checks the properties that span all replicas of a trace."""

    def __init__(self, peer_ids: frozenset[int]) -> None:
        self._peer_ids = peer_ids
        self._replicas: dict[int, ExpectedReplicaState] = {}
        self._sent: set[TracedMessage] = set()
        self._leader_of: dict[int, int] = {}
        self._votes: dict[tuple[int, int], int] = {}
        self._promised: dict[int, int] = {}
        self._committed = TracedLog(_UNKNOWN_LOG, 0)
        self._committed_by: dict[int, int] = {}

    def apply_event(self, event: TracedEvent) -> None:
        if event.name == "InitState":
            self._on_init_state(event)
            return
        model = self._replicas.get(event.peer_id)
        if model is None:
            event.reject("its InitState is missing")
        committed_before = model.commit_index
        model.apply_event(event)
        if event.name == "BecomeLeader":
            self._check_new_leader(event, model)
        elif event.name == "Commit":
            self._check_commit(event, model, committed_before)
        elif event.message is not None and event.name.startswith("Send"):
            self._sent.add(event.message)
        elif event.message is not None:
            self._check_received_message(event, event.message)

    def _on_init_state(self, event: TracedEvent) -> None:
        promised = self._promised.get(event.peer_id, 0)
        if event.state.term < promised:
            event.reject(f"starts in term {event.state.term}, but had promised in {promised}")
        model = ExpectedReplicaState(event)
        self._replicas[event.peer_id] = model
        # For entries committed before the trace begins, trust the replica's initial state.
        self._check_committed_entries_agree(event, model, 0)
        self._extend_committed_log(model)

    def _check_new_leader(self, event: TracedEvent, model: ExpectedReplicaState) -> None:
        other = self._leader_of.setdefault(event.state.term, event.peer_id)
        if other != event.peer_id:
            event.reject(f"replica {other} leads term {event.state.term} already")
        # A leader may be elected late, so it need not have the commits of later terms.
        known = max(
            (i for term, i in self._committed_by.items() if term < event.state.term), default=0
        )
        for index in [*self._committed.starts[1:], known]:
            if index <= known and self._conflicts_with_committed(model, index):
                event.reject(f"lacks entry {index}, which is committed")

    def _check_commit(self, event: TracedEvent, model: ExpectedReplicaState, before: int) -> None:
        self._check_committed_entries_agree(event, model, before)
        if model.role == LEADER_ROLE or not self._are_all_voters_traced(model):
            self._extend_committed_log(model)
        elif model.commit_index > self._committed.last_index:
            event.reject(f"commits {event.state.commit_index}, which no leader has committed")

    def _check_committed_entries_agree(
        self, event: TracedEvent, model: ExpectedReplicaState, before: int
    ) -> None:
        for index in range(before + 1, min(model.commit_index, self._committed.last_index) + 1):
            if self._conflicts_with_committed(model, index):
                event.reject(f"another entry {index} is committed already")

    def _conflicts_with_committed(self, model: ExpectedReplicaState, index: int) -> bool:
        committed = self._committed.term_at(index)
        if index < model.log.starts[0] or not committed:
            return False
        return model.log.term_at(index) != committed

    def _extend_committed_log(self, model: ExpectedReplicaState) -> None:
        for index in range(self._committed.last_index + 1, model.commit_index + 1):
            self._committed.put(index, model.log.term_at(index) or 0)
            self._committed_by[model.term] = index

    def _are_all_voters_traced(self, model: ExpectedReplicaState) -> bool:
        return model.voters.peer_ids <= self._peer_ids

    def _check_received_message(self, event: TracedEvent, message: TracedMessage) -> None:
        if message not in self._sent and message.sender in self._peer_ids:
            event.reject(f"receives what nobody sent: {message}")
        if message.kind not in _PROMISES or message.rejected:
            return
        promised = self._promised.get(message.sender, 0)
        self._promised[message.sender] = max(promised, message.term)
        if message.kind == "MsgVoteResp":
            vote = (message.sender, message.term)
            other = self._votes.setdefault(vote, message.to)
            if other != message.to:
                event.reject(f"replica {message.sender} has voted for {other} in that term")


def check_trace(events: Sequence[TracedEvent]) -> None:
    group = _ClusterTraceChecker(
        frozenset(event.peer_id for event in events if event.name == "InitState")
    )
    for event in events:
        group.apply_event(event)


def main(arguments: Sequence[str]) -> int:
    """Check the trace files in ``arguments`` together and print the verdict.

    Returns:
        The exit code: 0 if the trace is valid, 1 if a line shows illegal Raft behaviour, and 2 if a
        file is unreadable or holds no trace.
    """
    if not arguments:
        sys.stderr.write("usage: python -m onceflow_consensus.testing.trace_judge FILE...\n")
        return EXIT_UNREADABLE
    events: list[TracedEvent] = []
    try:
        for name in arguments:
            events += parse_trace(decode_text(Path(name).read_bytes()), f"{name}, line")
    except (OSError, EncodingError, TraceFormatError) as error:
        sys.stderr.write(f"unreadable: {error}\n")
        return EXIT_UNREADABLE
    if not events:
        sys.stderr.write("unreadable: no line is one of a trace\n")
        return EXIT_UNREADABLE
    if len(arguments) > 1:
        events.sort(key=lambda event: event.ts)
    try:
        check_trace(events)
    except ImpossibleTraceError as error:
        sys.stdout.write(f"invalid: {error}\n")
        return EXIT_DIFFERENCE
    replicas = len({event.peer_id for event in events})
    sys.stdout.write(f"valid: {len(events)} lines of {replicas} replicas\n")
    return EXIT_PASS


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
