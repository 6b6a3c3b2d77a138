"""What the parts of a member share: its data, its engine, and the way to wake its loop.

``member`` puts the parts together. Each part knows this module and the parts below it, and no part
knows ``member``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.confchange import Configuration
from onceflow_consensus.raft.messages import NO_PEER
from onceflow_consensus.raft.ready import Report
from onceflow_consensus.raft.state import Role
from onceflow_consensus.replica import Replica
from onceflow_consensus.server.client_connection import Counters, Outbox
from onceflow_consensus.server.options import ServerOptions
from onceflow_consensus.server.requests import Proposals, Reads
from onceflow_consensus.server.state_files import open_member
from onceflow_consensus.server.writes import WriteQueue
from onceflow_consensus.sessions import ReplicatedState
from onceflow_consensus.state_machine import StateMachine
from onceflow_consensus.transport.addresses import Address, MemberAddresses, client_context
from onceflow_consensus.transport.codec import CODECS
from onceflow_consensus.transport.peers import Identity, PeerLinks


class MemberCore:
    """What the parts of one member share.

    data: what it has on its disk and in memory. replica: the engine; call ``wake`` after changing
    it. role, raft_leader: as the engine told them last. failed: done when the member has stopped
    because of an error, which it holds. turn, writes: put in place by the driver.
    """

    turn: Callable[[], None]
    writes: WriteQueue

    def __init__(
        self, options: ServerOptions, machine: StateMachine, start: Callable[..., Replica]
    ) -> None:
        """Recover the member from its directory; ``start`` is ``start_replica`` or alike.

        Raises:
            StorageError, SnapshotUnreadable: do not start; see there.
        """
        self.options = options
        self.counters = Counters()
        self.outbox = Outbox(self.counters)
        self.data = open_member(options, ReplicatedState(machine))
        self._loop = asyncio.get_running_loop()
        self.failed: asyncio.Future[None] = self._loop.create_future()
        self.identity = Identity(options.cluster_id, options.engine.value, options.peer_id)
        self.codec = CODECS[options.engine]
        tls = None if options.peer_tls is None else client_context(options.peer_tls)
        self.links = PeerLinks(self.identity, self.codec, tls, self._lost)
        self.proposals = Proposals(self.counters)
        self.reads = Reads(self.counters, self._loop.time, self.data.state.query)
        self.reads.applied(self.data.applied_index)
        self.replica = start(
            options.engine,
            options.engine_options(),
            self.data.log,
            applied_index=self.data.applied_index,
        )
        self.role = Role.FOLLOWER
        self.raft_leader: PeerId = NO_PEER
        self.is_awake = False
        self.is_stopped = False

    def wake(self) -> None:
        """Let a turn of the driver follow, in which everything that happened is carried on."""
        if not self.is_awake:
            self.is_awake = True
            self._loop.call_soon(self.turn)

    def guard(self, action: Callable[[], None]) -> None:
        """Do something for the member, unless it has stopped; whatever it raises stops the member.

        The loop's callbacks have nobody above them, and a member that lost its thread must not
        go on voting.
        """
        if self.is_stopped:
            return
        try:
            action()
        except Exception as error:  # noqa: BLE001 - the root of the member's loop
            self.fail(error)

    def fail(self, error: Exception) -> None:
        """Stop taking part because of an error; ``failed`` tells it."""
        self.is_stopped = True
        if not self.failed.done():
            self.failed.set_exception(error)

    def report(self, peer_id: PeerId, report: Report) -> None:
        """Tell the engine how sending to a peer went."""
        if not self.is_stopped:
            self.guard(partial(self.replica.report, peer_id, report))
            self.wake()

    def _lost(self, peer_id: PeerId) -> None:
        if peer_id != NO_PEER:
            self.report(peer_id, Report.UNREACHABLE)

    def take_configuration(self, configuration: Configuration) -> None:
        """Keep connections to the members of a configuration, and to those that were named."""
        known = self.known_addresses
        wanted = configuration.peer_ids or frozenset(known)
        addresses: dict[PeerId, Address] = {
            peer_id: known[peer_id].peer
            for peer_id in wanted
            if peer_id in known and peer_id != self.options.peer_id
        }
        self.links.set_addresses(addresses)

    def tell_leader(self, raft_leader: PeerId) -> None:
        """Let refusals name the leader."""
        known = self.known_addresses.get(raft_leader)
        self.outbox.leader_address = "" if known is None else str(known.client)

    @property
    def known_addresses(self) -> dict[PeerId, MemberAddresses]:
        """Return the addresses that the group knows, and those that this member was told."""
        return {**self.options.members, **self.data.book}
