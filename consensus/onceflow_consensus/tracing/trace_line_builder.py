"""Builds trace lines for Raft and Paxos. The package docstring describes the format.

This module must not import anything that does I/O: the caller supplies the output
function.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, ClassVar

from onceflow_consensus.errors import MessageRefused
from onceflow_consensus.paxos.messages import PaxosMessage
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.confchange import (
    MembershipChangeOp,
    MembershipConfiguration,
    decode_conf_change,
)
from onceflow_consensus.raft.log import RaftLog, StableLog
from onceflow_consensus.raft.messages import (
    LOCAL_THREADS,
    Entry,
    EntryId,
    EntryKind,
    LogIndex,
    Message,
    Term,
)
from onceflow_consensus.raft.options import RaftOptions
from onceflow_consensus.raft.progress_tracker import ProgressTracker
from onceflow_consensus.raft.ready import ConsensusEngine, Ready, ReplicaState

TAG = "trace"
"""The tag of the trace lines that etcd-raft also writes."""

MORE_TAG = "trace-more"
"""The tag of Raft trace lines for events that etcd's Raft library does not trace."""

PAXOS_TAG = "trace-paxos"
"""The tag of the trace lines that the Paxos engine writes."""

_UNBOUNDED = 2**62

_ACTIONS = {
    MembershipChangeOp.ADD_VOTER: "AddNewServer",
    MembershipChangeOp.ADD_LEARNER: "AddLearner",
    MembershipChangeOp.REMOVE: "RemoveServer",
}
"""Maps each membership operation to the name that etcd-raft's traces use for it.

The UPDATE operation is not listed, so it does not appear in traces.
"""


class TraceWriter:
    """Writes timestamped JSON lines to an output function."""

    def __init__(self, write: Callable[[str], object], clock: Callable[[], float]) -> None:
        self._write = write
        self._clock = clock

    def write_event(self, tag: str, event: dict[str, object]) -> None:
        line = {"tag": tag, "ts": self._clock(), "event": event}
        self._write(json.dumps(line, separators=(",", ":")) + "\n")


class StateTracer[Sent: (Message, PaxosMessage)]:
    """A mixin for an engine's state class that writes a trace line for every change.

    The commit index, the log and the configuration change in many places, and those places do
    not call the tracer. Instead, the tracer compares the three with their last traced values.
    It does so before each message or role change, and at the end of each event.

    Attributes:
        arriving: the received message that is being processed, until its trace line is
            written. That line comes before the lines for the message's effects, and shows the
            state from before the message.
        tag: the tag for the events that both Raft and Paxos have, such as ``InitState``.
    """

    arriving: Sent | None = None
    tag: str
    peer_id: PeerId
    log: RaftLog
    tracker: ProgressTracker

    def start_tracing(self, trace: TraceWriter) -> None:
        self._trace = trace
        self._traced_commit = self.log.commit_index
        self._traced_last = self.log.last_id
        self._traced_configuration = self.tracker.configuration
        self.trace_event(self.tag, "InitState", prop={"terms": find_term_starts(self.log)})

    def get_term_vote_role(self) -> tuple[Term, PeerId, str]:
        """Return term, vote and role."""
        raise NotImplementedError

    def can_propose(self) -> bool:
        """Return whether this replica is the leader.

        On a leader, new log entries are traced as proposals.
        """
        raise NotImplementedError

    def trace_receive(self, message: Sent) -> None:
        """Trace a received message."""
        raise NotImplementedError

    def trace_proposal(self, entry: Entry, before: EntryId) -> None:
        """Trace a proposed entry. ``before`` is the end of the log before the proposal."""
        raise NotImplementedError

    def trace_commit(self) -> None:
        """Trace an advance of the commit index."""
        raise NotImplementedError

    def trace_pending_changes(self) -> None:
        """Trace all changes since the last line."""
        message, self.arriving = self.arriving, None
        if message is not None:
            self.trace_receive(message)
        last = self.log.last_id
        if last != self._traced_last:
            before, self._traced_last = self._traced_last, last
            if self.can_propose() and last.index > before.index:
                for entry in self.log.slice(before.index + 1, last.index + 1, _UNBOUNDED):
                    self.trace_proposal(entry, before)
        configuration = self.tracker.configuration
        if configuration != self._traced_configuration:
            changed: dict[str, object] = {"newconf": format_peer_ids(configuration.voters.incoming)}
            self.trace_event(self.tag, "ApplyConfChange", prop={"cc": changed})
            self._traced_configuration = configuration
        if self.log.commit_index != self._traced_commit:
            self._traced_commit = self.log.commit_index
            self.trace_commit()

    def trace_ready(self) -> None:
        """Write a trace line to show that the engine has returned a batch of work (``Ready``)."""
        self.trace_pending_changes()
        self.trace_event(self.tag, "Ready")

    def process_and_trace_message(self, message: Sent, take: Callable[[], None]) -> None:
        """Call ``take`` to process a message, and trace the message and its effects.

        A message that the engine rejects immediately is not traced.
        """
        if message.sender not in LOCAL_THREADS:
            self.arriving = message
        try:
            take()
        except MessageRefused:
            self.arriving = None
            raise
        self.trace_pending_changes()

    def trace_event(
        self,
        tag: str,
        name: str,
        *,
        message: Sent | None = None,
        prop: dict[str, object] | None = None,
        last: EntryId | None = None,
    ) -> None:
        """Write one trace line with the event ``name`` and the replica's state.

        Args:
            tag: The category of the line.
            name: The name of the event.
            message: The message that the event concerns, if any.
            prop: Further details of the event.
            last: The entry to show as the end of the replica's log. The default is the end of
                the log as traced so far.
        """
        last = self._traced_last if last is None else last
        term, vote, role = self.get_term_vote_role()
        event: dict[str, object] = {
            "name": name,
            "nid": str(self.peer_id),
            "state": {"term": term, "vote": str(vote), "commit": self._traced_commit},
            "role": role,
            "log": last.index,
            "logTerm": last.term,
            **build_configuration_fields(self._traced_configuration),
        }
        if message is not None:
            event["msg"] = build_message_fields(message)
        if prop:
            event["prop"] = prop
        self._trace.write_event(tag, event)


def find_term_starts(log: RaftLog) -> list[tuple[LogIndex, Term]]:
    """Return the index at which each term begins in the log, as (index, term) pairs.

    The scan starts one position before the log's first entry, so the first pair always has
    the index ``log.first_index - 1``.
    """
    starts: list[tuple[LogIndex, Term]] = []
    for index in range(log.first_index - 1, log.last_index + 1):
        term = log.term_at(index) or 0
        if not starts or starts[-1][1] != term:
            starts.append((index, term))
    return starts


def format_peer_ids(peer_ids: Iterable[PeerId]) -> list[str]:
    """Return replica ids as sorted strings, as they appear in a trace."""
    return [str(peer_id) for peer_id in sorted(peer_ids)]


def build_configuration_fields(configuration: MembershipConfiguration) -> dict[str, object]:
    """Convert a cluster membership into the fields of a trace line."""
    voters = configuration.voters
    return {
        "conf": [format_peer_ids(voters.incoming), format_peer_ids(voters.outgoing)],
        "learners": format_peer_ids(configuration.learners),
        "learnersNext": format_peer_ids(configuration.learners_next),
        "autoLeave": configuration.auto_leave,
    }


def describe_conf_changes(entry: Entry) -> list[dict[str, str]]:
    """Return an entry's membership changes as trace fields; empty for a normal entry."""
    if entry.kind is EntryKind.NORMAL:
        return []
    return [
        {"nid": str(change.peer_id), "action": _ACTIONS[change.op]}
        for change in decode_conf_change(entry.data).changes
        if change.op in _ACTIONS
    ]


def build_message_fields(message: Message | PaxosMessage) -> dict[str, object]:
    """Convert a message into the ``msg`` object of a trace line."""
    received = message.raft_snapshot
    fields: dict[str, object] = {
        "type": message.kind.value,
        "term": message.term,
        "from": str(message.sender),
        "to": str(message.to),
        "entries": len(message.entries) if received is None else received.index,
        "logTerm": message.log_term,
        "index": message.index,
        "commit": message.commit_index,
        "vote": str(message.vote),
        "reject": message.rejected,
        "rejectHint": message.reject_hint,
        "entryTerms": [entry.term for entry in message.entries],
        "context": message.context.hex(),
    }
    if received is not None:
        fields["snapshotTerm"] = received.term
        fields["snapshotMembers"] = format_peer_ids(received.configuration.peer_ids)
    return fields


class TracedEngine[S: ReplicaState, Sent: (Message, PaxosMessage)](ConsensusEngine[S, Sent]):
    """A mixin that adds tracing to a consensus engine class.

    In the list of base classes, it must come before the engine class.
    """

    _traced_state: ClassVar[Callable[..., Any]]
    """Creates the engine's state object, in a variant that traces every change."""

    def __init__(
        self,
        options: RaftOptions,
        stable: StableLog,
        trace: TraceWriter,
        *,
        applied_index: LogIndex = 0,
    ) -> None:
        """Start or restart a traced replica; see the engine's class for the other arguments."""
        start: Any = super().__init__
        start(options, stable, applied_index=applied_index)
        self.state = self._traced_state(options, stable, applied_index, trace)
        self._traced: StateTracer[Sent] = self.state

    def tick(self, fresh_timeout_ticks: int) -> None:
        super().tick(fresh_timeout_ticks)
        self._traced.trace_pending_changes()

    def step(self, message: Sent) -> None:
        self._traced.process_and_trace_message(message, partial(super().step, message))

    def apply_conf_change(self, entry: Entry) -> MembershipConfiguration | None:
        configuration = super().apply_conf_change(entry)
        self._traced.trace_pending_changes()
        return configuration

    def ready(self) -> Ready[Sent]:
        ready = super().ready()
        self._traced.trace_ready()
        return ready

    def advance(self) -> None:
        """Report that the last batch of work is done, as ``ConsensusEngine.advance`` does.

        The engine then processes the messages that it sent to itself. This override traces each of
        these messages separately.
        """
        reports, self._on_advance = self._on_advance, []
        super().advance()
        for report in reports:
            self._on_advance = [report]
            self._traced.process_and_trace_message(report, super().advance)
