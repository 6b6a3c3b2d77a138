"""A Raft replica that writes a state trace, as etcd-raft does.

The docstring of the ``tracing`` package describes the format.
"""

from __future__ import annotations

from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.log import StableLog
from onceflow_consensus.raft.messages import (
    Entry,
    EntryId,
    EntryKind,
    LogIndex,
    Message,
    MessageKind,
    Term,
)
from onceflow_consensus.raft.node import RaftNode
from onceflow_consensus.raft.options import RaftOptions
from onceflow_consensus.raft.state import RaftState, Role, RoleChangeCause
from onceflow_consensus.tracing.trace_line_builder import (
    MORE_TAG,
    TAG,
    StateTracer,
    TracedEngine,
    TraceWriter,
    describe_conf_changes,
)

_NAMES = {
    MessageKind.APP: "AppendEntriesRequest",
    MessageKind.HEARTBEAT: "AppendEntriesRequest",
    MessageKind.SNAP: "AppendEntriesRequest",
    MessageKind.APP_RESP: "AppendEntriesResponse",
    MessageKind.HEARTBEAT_RESP: "AppendEntriesResponse",
    MessageKind.VOTE: "RequestVoteRequest",
    MessageKind.VOTE_RESP: "RequestVoteResponse",
}
"""Maps message kinds to the names that etcd-raft's trace uses for them.

A message kind that is not listed is traced under its own name.
"""


class TracedRaftState(StateTracer[Message], RaftState):
    """A Raft state that traces every change."""

    tag = TAG

    def __init__(
        self,
        options: RaftOptions,
        stable: StableLog,
        applied_index: LogIndex,
        trace: TraceWriter,
    ) -> None:
        super().__init__(options, stable, applied_index)
        self.start_tracing(trace)

    def get_term_vote_role(self) -> tuple[Term, PeerId, str]:
        return self.term, self.vote, self.role.value

    def can_propose(self) -> bool:
        return self.role is Role.LEADER

    def trace_receive(self, message: Message) -> None:
        self._trace_message("Receive", message, {})

    def trace_proposal(self, entry: Entry, before: EntryId) -> None:
        if entry.kind is EntryKind.NORMAL:
            self.trace_event(TAG, "Replicate", prop={"index": entry.index}, last=before)
            return
        changes = describe_conf_changes(entry)
        prop: dict[str, object] = {"index": entry.index, "cc": {"changes": changes}}
        self.trace_event(TAG if changes else MORE_TAG, "ChangeConf", prop=prop, last=before)

    def trace_commit(self) -> None:
        self.trace_event(TAG if self.role is Role.LEADER else MORE_TAG, "Commit")

    def post(self, message: Message) -> None:
        """Queue a message and trace it."""
        super().post(message)
        self.trace_pending_changes()
        prop: dict[str, object] = {}
        own = self.tracker.progress.get(self.peer_id)
        if message.kind is MessageKind.APP and own is not None:
            prop = {"match": own.match_index, "next": own.next_index}
        self._trace_message("Send", message, prop)

    def become_follower(self, cause: RoleChangeCause, term: Term, raft_leader: PeerId) -> None:
        self.trace_pending_changes()
        super().become_follower(cause, term, raft_leader)
        self.trace_event(TAG, "BecomeFollower")

    def become_pre_candidate(self) -> None:
        self.trace_pending_changes()
        super().become_pre_candidate()
        self.trace_event(MORE_TAG, "BecomePreCandidate")

    def become_candidate(self) -> None:
        self.trace_pending_changes()
        super().become_candidate()
        self.trace_event(TAG, "BecomeCandidate")

    def become_leader(self) -> None:
        self.trace_pending_changes()
        super().become_leader()
        self.trace_event(TAG, "BecomeLeader")

    def _trace_message(self, direction: str, message: Message, prop: dict[str, object]) -> None:
        known = _NAMES.get(message.kind)
        name = direction + (known or message.kind.value.removeprefix("Msg"))
        tag = MORE_TAG if known is None else TAG
        self.trace_event(tag, name, message=message, prop=prop)


class TracedRaftNode(TracedEngine[RaftState, Message], RaftNode):
    """A ``RaftNode`` that writes a state trace."""

    _traced_state = TracedRaftState
