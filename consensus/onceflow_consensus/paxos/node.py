"""The public interface of the Paxos engine.

The engine takes events, and returns the work to do as a ``Ready``. It is used in exactly the same
way as the Raft engine; see ``raft/node.py``. ``onceflow_consensus.replica`` describes what both
engines have in common.
"""

from __future__ import annotations

from onceflow_consensus.errors import InvalidOptions, MessageRefusalReason, MessageRefused
from onceflow_consensus.paxos import learner
from onceflow_consensus.paxos.log_replication import handle_unreachable_acceptor
from onceflow_consensus.paxos.message_dispatch import step, tick
from onceflow_consensus.paxos.messages import (
    LOCAL_KINDS,
    MEMBER_ONLY_KINDS,
    PaxosKind,
    PaxosMessage,
)
from onceflow_consensus.paxos.proposer import start_new_ballot
from onceflow_consensus.paxos.state import PaxosState, ProposerPhase
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.confchange import (
    ConfChange,
    MembershipConfiguration,
    encode_conf_change,
)
from onceflow_consensus.raft.log import StableLog
from onceflow_consensus.raft.messages import LOCAL_THREADS, Entry, EntryKind, LogIndex
from onceflow_consensus.raft.options import RaftOptions, ReadMode
from onceflow_consensus.raft.ready import ConsensusEngine, PeerSendResult


class PaxosNode(ConsensusEngine[PaxosState, PaxosMessage]):
    """One replica of a cluster that runs Paxos."""

    _message = PaxosMessage
    _kinds = PaxosKind

    def __init__(
        self, options: RaftOptions, stable: StableLog, *, applied_index: LogIndex = 0
    ) -> None:
        """Start or restart a replica from its durable log.

        Args:
            options: the same as for Raft. This engine always behaves as if ``pre_vote``,
                ``check_quorum``, ``step_down_on_removal`` and ``refusals_tell_commit`` were
                enabled. It does not support lease reads.
            stable: the durable log.
            applied_index: the last index that the state machine has applied. Entries up to it are
                not delivered again.
        """
        if options.read_mode is ReadMode.LEASE:
            raise InvalidOptions("the Paxos engine has no lease reads; choose read_mode SAFE")
        super().__init__(PaxosState(options, stable, applied_index), options.storage)

    def tick(self, fresh_timeout_ticks: int) -> None:
        tick(self.state, fresh_timeout_ticks)

    def campaign(self) -> None:
        """Try to become the leader by starting a higher ballot.

        Do nothing if this replica is already the leader. See ``ConsensusEngine.campaign``.
        """
        if self.state.phase is not ProposerPhase.ACCEPT:
            start_new_ballot(self.state)

    def propose_conf_change(self, change: ConfChange) -> None:
        """Propose a membership change; see ``ConsensusEngine``.

        Further proposals are dropped until the change is applied.
        """
        self._propose((Entry(kind=EntryKind.CONF_CHANGE_V2, data=encode_conf_change(change)),))

    def _propose(self, entries: tuple[Entry, ...]) -> None:
        own_id = self.state.peer_id
        step(self.state, PaxosMessage(PaxosKind.PROPOSE, own_id, entries=entries))

    def apply_conf_change(self, entry: Entry) -> MembershipConfiguration | None:
        return learner.apply_conf_change(self.state, entry)

    def step(self, message: PaxosMessage) -> None:
        kind, sender = message.kind, message.sender
        if sender not in LOCAL_THREADS and kind in LOCAL_KINDS:
            raise MessageRefused(MessageRefusalReason.LOCAL_KIND, kind.value, sender)
        if kind in MEMBER_ONLY_KINDS and sender not in self.state.tracker.progress:
            raise MessageRefused(MessageRefusalReason.UNKNOWN_PEER, kind.value, sender)
        step(self.state, message)

    def read_index(self, request_context: bytes) -> None:
        step(self.state, PaxosMessage(PaxosKind.READ_INDEX, context=request_context))

    def report(self, peer_id: PeerId, report: PeerSendResult) -> None:
        if report is PeerSendResult.UNREACHABLE:
            handle_unreachable_acceptor(self.state, peer_id)
            return
        progress = self.state.tracker.progress.get(peer_id)
        if progress is not None:
            progress.handle_snapshot_report(
                is_delivered=report is PeerSendResult.SNAPSHOT_DELIVERED
            )

    def _step_local_message(self, message: PaxosMessage) -> None:
        step(self.state, message)
