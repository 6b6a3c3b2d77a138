"""What operators ask of a member: its status, changes of the membership, transfer, backup.

A change of the membership is answered when it took effect here, a transfer when another member
leads; both are refused when they were given up. One of each is under way at a time.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from dataclasses import dataclass

from onceflow_consensus.errors import ConfChangeRefused, InvalidOptions, ProposalDropped
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.confchange import (
    ChangeOp,
    ConfChange,
    SingleChange,
    change_configuration,
)
from onceflow_consensus.raft.messages import Entry, EntryKind
from onceflow_consensus.raft.state import Role
from onceflow_consensus.server.client_connection import Conversation
from onceflow_consensus.server.core import MemberCore
from onceflow_consensus.server.state_files import encode_state, new_header
from onceflow_consensus.transport.addresses import MemberAddresses, encode_book, parse_address
from onceflow_consensus.transport.codec import (
    ChangeMember,
    Done,
    GetStatus,
    Refusal,
    TakeBackup,
    Transfer,
    encode,
)

_OPS = {op.value: op for op in (ChangeOp.ADD_VOTER, ChangeOp.ADD_LEARNER, ChangeOp.REMOVE)}

_TRANSFER_TIMEOUTS = 20
"""Election timeouts after which a transfer counts as failed. The chosen member has to write down
what it lacks and then its vote, and disks are slow at times."""

_TRY_TIMEOUTS = 2
"""Election timeouts between two tries. Writes wait during the first, until the engine gives up."""


@dataclass(frozen=True, slots=True)
class _Change:
    conversation: Conversation
    request_id: int
    change: ConfChange
    index: int
    term: int


@dataclass(slots=True)
class _Handover:
    """A transfer that is under way, who asked for it, with which request, and since when."""

    to: PeerId
    askers: dict[Conversation, int]
    ticks: int = 0

    def refuse(self, refusal: Refusal, detail: str = "") -> None:
        for conversation, request_id in self.askers.items():
            conversation.refuse(request_id, refusal, 0, detail)


class Administration:
    """Administrative requests of one member."""

    def __init__(self, member: MemberCore, metrics: Callable[[], dict[str, float]]) -> None:
        self._member = member
        self._metrics = metrics
        self._change: _Change | None = None
        self._handover: _Handover | None = None
        self._backups: set[asyncio.Task[None]] = set()

    def take(
        self, conversation: Conversation, request: GetStatus | Transfer | ChangeMember | TakeBackup
    ) -> None:
        """Carry a request out, or begin to."""
        if isinstance(request, GetStatus):
            body = json.dumps(self.status()).encode()
            conversation.answer(Done(request.request_id, body))
        elif isinstance(request, TakeBackup):
            backup = asyncio.create_task(self._send_backup(conversation, request), name="backup")
            self._backups.add(backup)
            backup.add_done_callback(self._backups.discard)
        elif self._member.role is not Role.LEADER:
            conversation.refuse(request.request_id, Refusal.NOT_LEADER)
        elif isinstance(request, Transfer):
            self._transfer(conversation, request)
        else:
            self._change_member(conversation, request)

    def status(self) -> dict[str, object]:
        """Return how the member sees itself, in values that JSON has."""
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
                "refusal": member.links.refusal_of(peer_id),
                **self._addresses_of(peer_id),
                **self._progress_of(peer_id),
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

    def _addresses_of(self, peer_id: PeerId) -> dict[str, object]:
        known = self._member.known_addresses.get(peer_id)
        if known is None:
            return {"peer_address": "", "client_address": ""}
        return {"peer_address": str(known.peer), "client_address": str(known.client)}

    def _progress_of(self, peer_id: PeerId) -> dict[str, object]:
        progress = self._member.replica.status.progress.get(peer_id)
        return {} if progress is None else {"match_index": progress.match_index}

    def _transfer(self, conversation: Conversation, request: Transfer) -> None:
        member = self._member
        if request.to not in member.replica.status.configuration.voters.peer_ids:
            detail = f"node {request.to} is not a voter in this cluster"
            conversation.refuse(request.request_id, Refusal.BAD_REQUEST, 0, detail)
        elif request.to == member.options.peer_id:
            conversation.answer(Done(request.request_id))
        elif self._handover is not None and self._handover.to == request.to:
            # Who asks again after a silence wants the end of this try, not another one.
            self._handover.askers[conversation] = request.request_id
        elif self._handover is not None:
            conversation.refuse(request.request_id, Refusal.OVERLOADED)
        elif request.to not in member.links.connected:
            detail = f"node {request.to} is not connected"
            conversation.refuse(request.request_id, Refusal.NOT_TAKEN_OVER, 0, detail)
        else:
            self._handover = _Handover(request.to, {conversation: request.request_id})
            member.replica.transfer_leadership(request.to)
            member.wake()

    def _change_member(self, conversation: Conversation, request: ChangeMember) -> None:
        refusal = self._objection(request)
        if refusal:
            conversation.refuse(request.request_id, Refusal.BAD_REQUEST, 0, refusal)
            return
        if self._change is not None:
            conversation.refuse(request.request_id, Refusal.OVERLOADED)
            return
        op = _OPS[request.op]
        context = b""
        if op is not ChangeOp.REMOVE and request.peer_address:
            addresses = MemberAddresses(
                parse_address(request.peer_address), parse_address(request.client_address)
            )
            context = encode_book({request.peer_id: addresses})
        change = ConfChange((SingleChange(op, request.peer_id),), context=context)
        replica = self._member.replica
        try:
            replica.propose_conf_change(change)
        except ProposalDropped:
            conversation.refuse(request.request_id, Refusal.OVERLOADED)
            return
        status = replica.status
        self._change = _Change(
            conversation, request.request_id, change, status.last_index, status.term
        )
        self._member.wake()

    def _objection(self, request: ChangeMember) -> str:
        member = self._member
        op = _OPS.get(request.op)
        if op is None:
            return f"unknown operation {request.op!r}; use one of {sorted(_OPS)}"
        if op is ChangeOp.REMOVE:
            return ""
        if request.peer_id in member.data.removed:
            return (
                f"id {request.peer_id} belonged to a node that was removed, and reusing it is "
                "unsafe because its earlier votes still count; give the new node another id"
            )
        given = request.peer_address or request.client_address
        try:
            if given or request.peer_id not in member.known_addresses:
                parse_address(request.peer_address)
                parse_address(request.client_address)
        except InvalidOptions as error:
            return str(error)
        return ""

    def applied(self, entry: Entry) -> None:
        """Answer the change of the membership if it was decided with ``entry``."""
        change = self._change
        if change is None or entry.index < change.index:
            return
        self._change = None
        if (entry.index, entry.term) != (change.index, change.term):
            change.conversation.refuse(change.request_id, Refusal.NOT_LEADER)
        elif entry.kind is EntryKind.NORMAL:
            self._refuse_change(change)
        else:
            change.conversation.answer(Done(change.request_id))

    def _refuse_change(self, change: _Change) -> None:
        """Tell why the engine did not take a change, which it does not say itself.

        A leader that was just elected takes none until it applied what it found in its log.
        """
        try:
            change_configuration(self._member.replica.status.configuration, change.change)
        except ConfChangeRefused as refused:
            detail = f"the change is not valid for the current membership: {refused}"
            change.conversation.refuse(change.request_id, Refusal.BAD_REQUEST, 0, detail)
        else:
            change.conversation.refuse(change.request_id, Refusal.OVERLOADED)

    def take_leader(self, raft_leader: PeerId) -> None:
        """Answer the transfer if it ended."""
        handover = self._handover
        if handover is not None and raft_leader not in (0, self._member.options.peer_id):
            self._handover = None
            if raft_leader == handover.to:
                for conversation, request_id in handover.askers.items():
                    conversation.answer(Done(request_id))
            else:
                # Somebody else was elected meanwhile, who can hand over as well.
                handover.refuse(Refusal.NOT_LEADER)
        if self._change is not None and raft_leader != self._member.options.peer_id:
            self._change.conversation.refuse(self._change.request_id, Refusal.NOT_LEADER)
            self._change = None

    def tick(self) -> None:
        """Try a transfer again that the engine gave up, and give up one that takes too long.

        The engine tells the chosen member once to take over. That may be lost, and a member that
        has yet to apply a change of the membership does not heed it.
        """
        handover = self._handover
        if handover is None:
            return
        election_ticks = self._member.options.timing.election_ticks
        # Counted in ticks, so that a pause of this member takes nothing from the other's time.
        handover.ticks += 1
        if handover.ticks >= _TRANSFER_TIMEOUTS * election_ticks:
            self._handover = None
            handover.refuse(Refusal.NOT_TAKEN_OVER, f"node {handover.to} did not become the leader")
        elif handover.ticks % (_TRY_TIMEOUTS * election_ticks) == 0:
            self._member.replica.transfer_leadership(handover.to)

    async def _send_backup(self, conversation: Conversation, request: TakeBackup) -> None:
        data, link = self._member.data, conversation.link
        index = data.applied_index
        term = data.log.term_at(index) or 0
        header = new_header(self._member.options.cluster_id, index, term, data.encode_members())
        for chunk in encode_state(header, data.state.take_snapshot()):
            if not link.is_open:
                return
            link.send(encode(Done(request.request_id, chunk)))
            link.flush()
            await link.drained()
            await asyncio.sleep(0)
        link.send(encode(Done(request.request_id)))
        link.flush()

    def close(self) -> None:
        """Give up a transfer, and backups that are being sent."""
        self._handover = None
        for backup in self._backups:
            backup.cancel()
