"""The door of the Paxos engine: events in, ``Ready`` out.

It is driven exactly as ``raft/node.py`` says; ``onceflow_consensus.replica`` describes what both
engines have in common.
"""

from __future__ import annotations

from onceflow_consensus.errors import InvalidOptions, MessageRefused, RefusalReason
from onceflow_consensus.paxos import learner
from onceflow_consensus.paxos.log_replication import handle_unreachable
from onceflow_consensus.paxos.messages import FROM_MEMBERS, LOCAL_KINDS, PaxosKind, PaxosMessage
from onceflow_consensus.paxos.proposer import take_over
from onceflow_consensus.paxos.state import PaxosState, Phase
from onceflow_consensus.paxos.step import step, tick
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.confchange import ConfChange, Configuration, encode_conf_change
from onceflow_consensus.raft.log import StableLog
from onceflow_consensus.raft.messages import LOCAL_THREADS, Entry, EntryKind, LogIndex
from onceflow_consensus.raft.options import RaftOptions, ReadMode
from onceflow_consensus.raft.ready import EngineDoor, Report


class PaxosNode(EngineDoor[PaxosState, PaxosMessage]):
    """One replica of a group that runs Paxos."""

    _message = PaxosMessage
    _kinds = PaxosKind

    def __init__(
        self, options: RaftOptions, stable: StableLog, *, applied_index: LogIndex = 0
    ) -> None:
        """Start, or start again, from what ``stable`` holds.

        Args:
            options: as for Raft. ``pre_vote``, ``check_quorum``, ``step_down_on_removal`` and
                ``refusals_tell_commit`` are what this engine always does, and cannot be switched
                off; leases do not exist.
            stable: the durable log.
            applied_index: what the state machine holds already; entries up to it are not handed
                out again.
        """
        if options.read_mode is ReadMode.LEASE:
            raise InvalidOptions("the Paxos engine has no lease reads; choose read_mode SAFE")
        super().__init__(PaxosState(options, stable, applied_index), options.storage)

    def tick(self, fresh_timeout_ticks: int) -> None:
        tick(self.state, fresh_timeout_ticks)

    def campaign(self) -> None:
        """Take a ballot, unless this replica leads already; see ``EngineDoor``."""
        if self.state.phase is not Phase.ACCEPT:
            take_over(self.state)

    def propose_conf_change(self, change: ConfChange) -> None:
        """See ``EngineDoor``; the change seals the log until it is applied."""
        self._propose((Entry(kind=EntryKind.CONF_CHANGE_V2, data=encode_conf_change(change)),))

    def _propose(self, entries: tuple[Entry, ...]) -> None:
        own_id = self.state.peer_id
        step(self.state, PaxosMessage(PaxosKind.PROPOSE, own_id, entries=entries))

    def apply_conf_change(self, entry: Entry) -> Configuration | None:
        return learner.apply_conf_change(self.state, entry)

    def step(self, message: PaxosMessage) -> None:
        kind, sender = message.kind, message.sender
        if sender not in LOCAL_THREADS and kind in LOCAL_KINDS:
            raise MessageRefused(RefusalReason.LOCAL_KIND, kind.value, sender)
        if kind in FROM_MEMBERS and sender not in self.state.tracker.progress:
            raise MessageRefused(RefusalReason.UNKNOWN_PEER, kind.value, sender)
        step(self.state, message)

    def read_index(self, request_context: bytes) -> None:
        step(self.state, PaxosMessage(PaxosKind.READ_INDEX, context=request_context))

    def report(self, peer_id: PeerId, report: Report) -> None:
        if report is Report.UNREACHABLE:
            handle_unreachable(self.state, peer_id)
            return
        progress = self.state.tracker.progress.get(peer_id)
        if progress is not None:
            progress.take_report(is_delivered=report is Report.SNAPSHOT_DELIVERED)

    def _take(self, message: PaxosMessage) -> None:
        step(self.state, message)
