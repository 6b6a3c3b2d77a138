"""Administrative requests: status, membership changes, leadership transfers, backups.

A membership change gets its response when it is applied on this node. A leadership transfer gets
its response when another node has become the leader. A change or transfer that is abandoned gets a
rejection. At most one membership change and one leadership transfer are in progress at a time.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from dataclasses import dataclass

from onceflow_consensus.errors import ConfChangeRefused, InvalidOptions, ProposalDropped
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.confchange import (
    ConfChange,
    MembershipChangeOp,
    SinglePeerChange,
    change_configuration,
)
from onceflow_consensus.raft.messages import Entry, EntryKind
from onceflow_consensus.raft.state import Role
from onceflow_consensus.server.client_connection import ClientConnection
from onceflow_consensus.server.data_directory import create_state_header, encode_state_file
from onceflow_consensus.server.shared_state import SharedNodeState
from onceflow_consensus.transport.addresses import (
    MemberAddresses,
    encode_address_book,
    parse_address,
)
from onceflow_consensus.transport.codec import (
    AdminResponse,
    BackupRequest,
    ChangeMemberRequest,
    RefusalReason,
    StatusRequest,
    TransferLeadershipRequest,
    encode_message,
)

_OPS = {
    op.value: op
    for op in (
        MembershipChangeOp.ADD_VOTER,
        MembershipChangeOp.ADD_LEARNER,
        MembershipChangeOp.REMOVE,
    )
}

_TRANSFER_TIMEOUTS = 20
"""The time limit for a leadership transfer, as a number of election timeouts.

It allows for a slow disk on the target, which must write its missing entries and then its vote.
"""

_TRANSFER_RETRY_TIMEOUTS = 2
"""The interval between attempts to transfer leadership, in election timeouts.

The leader accepts no writes during an attempt. An unsuccessful attempt is aborted after one
election timeout.
"""


@dataclass(frozen=True, slots=True)
class _PendingMemberChange:
    conversation: ClientConnection
    request_id: int
    change: ConfChange
    index: int
    term: int


@dataclass(slots=True)
class _PendingLeadershipTransfer:
    """A leadership transfer in progress: its target, the waiting requests, and its age in ticks."""

    to: PeerId
    askers: dict[ClientConnection, int]
    ticks: int = 0

    def reject_all(self, refusal: RefusalReason, detail: str = "") -> None:
        for connection, request_id in self.askers.items():
            connection.send_refusal(request_id, refusal, 0, detail)


class AdminRequestHandler:
    """Executes the administrative requests that one node receives."""

    def __init__(self, member: SharedNodeState, metrics: Callable[[], dict[str, float]]) -> None:
        self._member = member
        self._metrics = metrics
        self._pending_change: _PendingMemberChange | None = None
        self._pending_transfer: _PendingLeadershipTransfer | None = None
        self._backups: set[asyncio.Task[None]] = set()

    def handle_request(
        self,
        connection: ClientConnection,
        request: StatusRequest | TransferLeadershipRequest | ChangeMemberRequest | BackupRequest,
    ) -> None:
        """Start executing an administrative request. The response may be sent later."""
        if isinstance(request, StatusRequest):
            body = json.dumps(self.build_status()).encode()
            connection.send_response(AdminResponse(request.request_id, body))
        elif isinstance(request, BackupRequest):
            backup = asyncio.create_task(self._send_backup(connection, request), name="backup")
            self._backups.add(backup)
            backup.add_done_callback(self._backups.discard)
        elif self._member.role is not Role.LEADER:
            connection.send_refusal(request.request_id, RefusalReason.NOT_LEADER)
        elif isinstance(request, TransferLeadershipRequest):
            self._start_leadership_transfer(connection, request)
        else:
            self._propose_member_change(connection, request)

    def build_status(self) -> dict[str, object]:
        """Return this node's view of the cluster as JSON-compatible values."""
        member = self._member
        status = member.replica.status
        configuration = status.configuration
        voters = configuration.voters.peer_ids
        members = [
            {
                "id": peer_id,
                "role": "voter" if peer_id in voters else "learner",
                "is_leader": peer_id == status.raft_leader,
                "is_connected": peer_id in member.links.connected
                or peer_id == member.options.peer_id,
                "refusal": member.links.get_connect_error(peer_id),
                **self._describe_addresses(peer_id),
                **self._describe_replication_progress(peer_id),
            }
            for peer_id in sorted(configuration.peer_ids)
        ]
        return {
            "id": status.peer_id,
            "cluster_id": member.options.cluster_id,
            "engine": member.options.engine.value,
            "role": status.role.value,
            "term": status.term,
            "leader": status.raft_leader or None,
            "commit_index": status.commit_index,
            "applied_index": member.data.applied_index,
            "first_index": member.data.log.first_index,
            "last_index": status.last_index,
            "is_joint": configuration.is_joint,
            "members": members,
            "metrics": self._metrics(),
        }

    def _describe_addresses(self, peer_id: PeerId) -> dict[str, object]:
        known = self._member.known_addresses.get(peer_id)
        if known is None:
            return {"peer_address": "", "client_address": ""}
        return {"peer_address": str(known.peer), "client_address": str(known.client)}

    def _describe_replication_progress(self, peer_id: PeerId) -> dict[str, object]:
        progress = self._member.replica.status.progress.get(peer_id)
        return {} if progress is None else {"match_index": progress.match_index}

    def _start_leadership_transfer(
        self, connection: ClientConnection, request: TransferLeadershipRequest
    ) -> None:
        member = self._member
        if request.to not in member.replica.status.configuration.voters.peer_ids:
            detail = f"node {request.to} is not a voter in this cluster"
            connection.send_refusal(request.request_id, RefusalReason.BAD_REQUEST, 0, detail)
        elif request.to == member.options.peer_id:
            connection.send_response(AdminResponse(request.request_id))
        elif self._pending_transfer is not None and self._pending_transfer.to == request.to:
            # A client that retries after a timeout waits for the current attempt.
            self._pending_transfer.askers[connection] = request.request_id
        elif self._pending_transfer is not None:
            connection.send_refusal(request.request_id, RefusalReason.OVERLOADED)
        elif request.to not in member.links.connected:
            detail = f"node {request.to} is not connected"
            connection.send_refusal(request.request_id, RefusalReason.NOT_TAKEN_OVER, 0, detail)
        else:
            self._pending_transfer = _PendingLeadershipTransfer(
                request.to, {connection: request.request_id}
            )
            member.replica.transfer_leadership(request.to)
            member.wake()

    def _propose_member_change(
        self, connection: ClientConnection, request: ChangeMemberRequest
    ) -> None:
        refusal = self._find_member_change_error(request)
        if refusal:
            connection.send_refusal(request.request_id, RefusalReason.BAD_REQUEST, 0, refusal)
            return
        if self._pending_change is not None:
            connection.send_refusal(request.request_id, RefusalReason.OVERLOADED)
            return
        op = _OPS[request.op]
        context = b""
        if op is not MembershipChangeOp.REMOVE and request.peer_address:
            addresses = MemberAddresses(
                parse_address(request.peer_address), parse_address(request.client_address)
            )
            context = encode_address_book({request.peer_id: addresses})
        change = ConfChange((SinglePeerChange(op, request.peer_id),), context=context)
        replica = self._member.replica
        try:
            replica.propose_conf_change(change)
        except ProposalDropped:
            connection.send_refusal(request.request_id, RefusalReason.OVERLOADED)
            return
        status = replica.status
        self._pending_change = _PendingMemberChange(
            connection, request.request_id, change, status.last_index, status.term
        )
        self._member.wake()

    def _find_member_change_error(self, request: ChangeMemberRequest) -> str:
        member = self._member
        op = _OPS.get(request.op)
        if op is None:
            return f"unknown operation {request.op!r}; use one of {sorted(_OPS)}"
        if op is MembershipChangeOp.REMOVE:
            return ""
        if request.peer_id in member.data.removed:
            return (
                f"id {request.peer_id} belonged to a node that was removed, and reusing it is "
                "unsafe because its earlier votes still count; give the new node another id"
            )
        any_address = request.peer_address or request.client_address
        try:
            if any_address or request.peer_id not in member.known_addresses:
                parse_address(request.peer_address)
                parse_address(request.client_address)
        except InvalidOptions as error:
            return str(error)
        return ""

    def on_entry_applied(self, entry: Entry) -> None:
        """Respond to a pending membership change request, if ``entry`` decides its outcome.

        The change was proposed at a certain log index. Once the entry at that index is applied,
        it is known whether the change was committed or another entry took its place.
        """
        change = self._pending_change
        if change is None or entry.index < change.index:
            return
        self._pending_change = None
        if (entry.index, entry.term) != (change.index, change.term):
            change.conversation.send_refusal(change.request_id, RefusalReason.NOT_LEADER)
        elif entry.kind is EntryKind.NORMAL:
            self._reject_dropped_member_change(change)
        else:
            change.conversation.send_response(AdminResponse(change.request_id))

    def _reject_dropped_member_change(self, change: _PendingMemberChange) -> None:
        """Report to the client that the engine dropped its membership change, and why.

        The engine drops a change by appending an empty log entry in its place.
        """
        try:
            change_configuration(self._member.replica.status.configuration, change.change)
        except ConfChangeRefused as refused:
            detail = f"the change is not valid for the current membership: {refused}"
            change.conversation.send_refusal(
                change.request_id, RefusalReason.BAD_REQUEST, 0, detail
            )
        else:
            # The client should retry: a new leader drops valid changes until it has applied its
            # log.
            change.conversation.send_refusal(change.request_id, RefusalReason.OVERLOADED)

    def on_leader_changed(self, raft_leader: PeerId) -> None:
        """Complete or reject the pending admin requests after the leader has changed."""
        transfer = self._pending_transfer
        if transfer is not None and raft_leader not in (0, self._member.options.peer_id):
            self._pending_transfer = None
            if raft_leader == transfer.to:
                for connection, request_id in transfer.askers.items():
                    connection.send_response(AdminResponse(request_id))
            else:
                # Another node was elected meanwhile. The client can request the transfer there.
                transfer.reject_all(RefusalReason.NOT_LEADER)
        if self._pending_change is not None and raft_leader != self._member.options.peer_id:
            self._pending_change.conversation.send_refusal(
                self._pending_change.request_id, RefusalReason.NOT_LEADER
            )
            self._pending_change = None

    def tick(self) -> None:
        """Retry the pending leadership transfer, or fail it if it has taken too long."""
        transfer = self._pending_transfer
        if transfer is None:
            return
        election_ticks = self._member.options.timing.election_ticks
        # Counted in ticks, so that a pause of this node does not use up the target's time.
        transfer.ticks += 1
        if transfer.ticks >= _TRANSFER_TIMEOUTS * election_ticks:
            self._pending_transfer = None
            transfer.reject_all(
                RefusalReason.NOT_TAKEN_OVER, f"node {transfer.to} did not become the leader"
            )
        elif transfer.ticks % (_TRANSFER_RETRY_TIMEOUTS * election_ticks) == 0:
            # The request may have been lost, or ignored because of an unapplied membership change.
            self._member.replica.transfer_leadership(transfer.to)

    async def _send_backup(self, connection: ClientConnection, request: BackupRequest) -> None:
        data, link = self._member.data, connection.link
        index = data.applied_index
        term = data.log.term_at(index) or 0
        header = create_state_header(
            self._member.options.cluster_id, index, term, data.encode_members()
        )
        for chunk in encode_state_file(header, data.state.take_snapshot()):
            if not link.is_open:
                return
            link.send(encode_message(AdminResponse(request.request_id, chunk)))
            link.flush()
            await link.wait_writable()
            await asyncio.sleep(0)
        link.send(encode_message(AdminResponse(request.request_id)))
        link.flush()

    def close(self) -> None:
        """Abandon the pending transfer, and cancel running backups."""
        self._pending_transfer = None
        for backup in self._backups:
            backup.cancel()
