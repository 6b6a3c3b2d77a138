"""The public interface of the Raft engine, which takes events and returns work to do.

The work comes as a ``Ready``: the data to write, the messages to send and the entries to apply.
With ``StorageMode.READY``, the caller runs this loop::

    node.step(message) / node.tick(timeout) / node.propose(data) ...
    while node.has_ready():
        ready = node.ready()
        send(ready.messages)
        write and sync (ready.raft_snapshot, ready.entries, ready.hard_state)
        send(ready.messages_after_persist)
        apply(ready.committed_entries)      # node.apply_conf_change for membership changes
        node.advance()

With ``StorageMode.MESSAGES``, the caller does not call ``advance``. The work goes as messages to
two local threads, the log writer and the state machine. When a thread has finished, the caller
passes its responses to ``step``.
"""

from __future__ import annotations

from onceflow_consensus.errors import MessageRefusalReason, MessageRefused, invariant
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft import proposals
from onceflow_consensus.raft.confchange import (
    ConfChange,
    ConfChangeTransition,
    MembershipConfiguration,
    encode_conf_change,
)
from onceflow_consensus.raft.log import StableLog
from onceflow_consensus.raft.message_dispatch import step, tick
from onceflow_consensus.raft.messages import (
    LOCAL_KINDS,
    LOCAL_THREADS,
    RESPONSE_KINDS,
    Entry,
    EntryKind,
    LogIndex,
    Message,
    MessageKind,
)
from onceflow_consensus.raft.options import RaftOptions
from onceflow_consensus.raft.ready import ConsensusEngine, PeerSendResult
from onceflow_consensus.raft.state import RaftState


class RaftNode(ConsensusEngine[RaftState, Message]):
    """One replica of a cluster that runs Raft."""

    _message = Message
    _kinds = MessageKind

    def __init__(
        self, options: RaftOptions, stable: StableLog, *, applied_index: LogIndex = 0
    ) -> None:
        """Start or restart a replica from its durable log."""
        super().__init__(RaftState(options, stable, applied_index), options.storage)

    def tick(self, fresh_timeout_ticks: int) -> None:
        tick(self.state, fresh_timeout_ticks)

    def set_election_timeout(self, timeout_ticks: int) -> None:
        """Set the election timeout, which applies until the role or term changes."""
        self.state.election_timeout_ticks = timeout_ticks

    def campaign(self) -> None:
        step(self.state, Message(MessageKind.HUP, sender=self.state.peer_id))

    def propose_conf_change(self, change: ConfChange, *, as_v1: bool = False) -> None:
        """Propose a membership change; see ``ConsensusEngine.propose_conf_change``.

        If another change is still pending, the leader ignores this change and appends an empty
        entry.

        Args:
            change: the membership change.
            as_v1: write the log entry in the older format. That format holds only one operation,
                and does not support joint configurations.
        """
        invariant(
            not as_v1
            or (len(change.changes) == 1 and change.transition is ConfChangeTransition.AUTO),
            "INV-RAFT-20: the older form holds one operation without a transition",
        )
        kind = EntryKind.CONF_CHANGE if as_v1 else EntryKind.CONF_CHANGE_V2
        self._propose((Entry(kind=kind, data=encode_conf_change(change)),))

    def _propose(self, entries: tuple[Entry, ...]) -> None:
        proposal = Message(MessageKind.PROP, sender=self.state.peer_id, entries=entries)
        step(self.state, proposal)

    def apply_conf_change(self, entry: Entry) -> MembershipConfiguration | None:
        return proposals.apply_conf_change(self.state, entry)

    def step(self, message: Message) -> None:
        if message.sender not in LOCAL_THREADS:
            reason = None
            if message.kind in LOCAL_KINDS:
                reason = MessageRefusalReason.LOCAL_KIND
            elif (
                message.kind in RESPONSE_KINDS and message.sender not in self.state.tracker.progress
            ):
                reason = MessageRefusalReason.UNKNOWN_PEER
            if reason is not None:
                raise MessageRefused(reason, message.kind.value, message.sender)
        step(self.state, message)

    def read_index(self, request_context: bytes) -> None:
        request = Message(MessageKind.READ_INDEX, entries=(Entry(data=request_context),))
        step(self.state, request)

    def forget_leader(self) -> None:
        """Make a follower forget its leader, so that it can support a new candidate immediately.

        The follower then grants pre-votes (trial votes) without waiting for the election timeout.
        """
        step(self.state, Message(MessageKind.FORGET_LEADER))

    def report(self, peer_id: PeerId, report: PeerSendResult) -> None:
        is_snapshot = report is not PeerSendResult.UNREACHABLE
        kind = MessageKind.SNAP_STATUS if is_snapshot else MessageKind.UNREACHABLE
        failed = report is PeerSendResult.SNAPSHOT_FAILED
        step(self.state, Message(kind, sender=peer_id, rejected=failed))

    def _step_local_message(self, message: Message) -> None:
        step(self.state, message)
