"""A Paxos replica that writes a state trace in the same format as a Raft replica.

The docstring of the ``tracing`` package describes the format.
"""

from __future__ import annotations

from onceflow_consensus.paxos.messages import Ballot, PaxosMessage
from onceflow_consensus.paxos.node import PaxosNode
from onceflow_consensus.paxos.state import PaxosState, PhaseChangeCause, ProposerPhase
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.log import StableLog
from onceflow_consensus.raft.messages import Entry, EntryId, LogIndex, Term
from onceflow_consensus.raft.options import RaftOptions
from onceflow_consensus.tracing.trace_line_builder import (
    PAXOS_TAG,
    StateTracer,
    TracedEngine,
    TraceWriter,
    describe_conf_changes,
)


class TracedPaxosState(StateTracer[PaxosMessage], PaxosState):
    """A Paxos state that traces every change."""

    tag = PAXOS_TAG

    def __init__(
        self, options: RaftOptions, stable: StableLog, applied_index: LogIndex, trace: TraceWriter
    ) -> None:
        super().__init__(options, stable, applied_index)
        self.start_tracing(trace)

    def get_term_vote_role(self) -> tuple[Term, PeerId, str]:
        return self.promised.number, self.promised.owner, self.phase.value

    def can_propose(self) -> bool:
        return self.phase is ProposerPhase.ACCEPT

    def trace_receive(self, message: PaxosMessage) -> None:
        self.trace_event(PAXOS_TAG, "Receive" + message.kind.value, message=message)

    def trace_proposal(self, entry: Entry, before: EntryId) -> None:
        changes = describe_conf_changes(entry)
        prop: dict[str, object] = {"index": entry.index}
        prop |= {"cc": {"changes": changes}} if changes else {}
        self.trace_event(
            PAXOS_TAG, "ChangeConf" if changes else "Replicate", prop=prop, last=before
        )

    def trace_commit(self) -> None:
        self.trace_event(PAXOS_TAG, "Decide")

    def post(self, message: PaxosMessage) -> None:
        """Queue a message and trace it."""
        super().post(message)
        self.trace_pending_changes()
        self.trace_event(PAXOS_TAG, "Send" + message.kind.value, message=message)

    def promise(self, cause: PhaseChangeCause, ballot: Ballot) -> None:
        self.trace_pending_changes()
        super().promise(cause, ballot)
        self.trace_event(
            PAXOS_TAG, "TakeBallot" if cause is PhaseChangeCause.TAKE_OVER else "Promise"
        )

    def step_down(self, cause: PhaseChangeCause) -> None:
        self.trace_pending_changes()
        super().step_down(cause)
        self.trace_event(PAXOS_TAG, "GiveUp")

    def enter_accept_phase(self) -> None:
        self.trace_pending_changes()
        super().enter_accept_phase()
        self.trace_event(PAXOS_TAG, "OpenBallot")


class TracedPaxosNode(TracedEngine[PaxosState, PaxosMessage], PaxosNode):
    """A ``PaxosNode`` that writes a state trace."""

    _traced_state = TracedPaxosState
