"""The state that all components of a node share, such as its storage and its engine.

``cluster_node`` assembles the components. A component may import this module and lower-level
components, but never ``cluster_node``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.confchange import MembershipConfiguration
from onceflow_consensus.raft.messages import NO_PEER
from onceflow_consensus.raft.ready import PeerSendResult
from onceflow_consensus.raft.state import Role
from onceflow_consensus.replica import Replica
from onceflow_consensus.server.client_connection import NodeCounters, ResponseBuffer
from onceflow_consensus.server.client_requests import ProposalQueue, QueryScheduler
from onceflow_consensus.server.data_directory import open_member_directory
from onceflow_consensus.server.log_write_queue import WriteQueue
from onceflow_consensus.server.options import ServerOptions
from onceflow_consensus.sessions import StateMachineWithSessions
from onceflow_consensus.state_machine import StateMachine
from onceflow_consensus.transport.addresses import (
    Address,
    MemberAddresses,
    create_client_tls_context,
)
from onceflow_consensus.transport.codec import CODECS
from onceflow_consensus.transport.peer_connections import NodeIdentity, PeerConnectionPool


class SharedNodeState:
    """The state that the components of one node share.

    Attributes:
        data: the node's log, snapshot files and state machine.
        replica: the consensus engine. Call ``wake`` after changing it.
        role, raft_leader: this node's role and the current leader, as the engine last reported
            them.
        failed: a future that receives the error if the node stops because of an error.
        turn: the function that runs one iteration of the main loop. ``NodeDriver`` sets it.
        writes: the queue of log writes. ``NodeDriver`` sets it.
    """

    turn: Callable[[], None]
    writes: WriteQueue

    def __init__(
        self, options: ServerOptions, machine: StateMachine, start: Callable[..., Replica]
    ) -> None:
        """Recover the node from its directory, and create its engine with ``start``.

        Raises:
            StorageError, SnapshotUnreadable: the directory cannot be used; do not start the node.
        """
        self.options = options
        self.counters = NodeCounters()
        self.outbox = ResponseBuffer(self.counters)
        self.data = open_member_directory(options, StateMachineWithSessions(machine))
        self._loop = asyncio.get_running_loop()
        self.failed: asyncio.Future[None] = self._loop.create_future()
        self.identity = NodeIdentity(options.cluster_id, options.engine.value, options.peer_id)
        self.codec = CODECS[options.engine]
        tls = None if options.peer_tls is None else create_client_tls_context(options.peer_tls)
        self.links = PeerConnectionPool(self.identity, self.codec, tls, self._on_peer_unreachable)
        self.proposals = ProposalQueue(self.counters)
        self.reads = QueryScheduler(self.counters, self._loop.time, self.data.state.query)
        self.reads.on_index_applied(self.data.applied_index)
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
        """Schedule an iteration of the node's main loop, which processes all pending events."""
        if not self.is_awake:
            self.is_awake = True
            self._loop.call_soon(self.turn)

    def run_or_stop_node_on_error(self, action: Callable[[], None]) -> None:
        """Run an action unless the node has stopped. Any exception stops the node.

        Event loop callbacks have no caller that could handle an error, and a node in an unknown
        state must not keep voting.
        """
        if self.is_stopped:
            return
        try:
            action()
        except Exception as error:  # noqa: BLE001 - the root of the member's loop
            self.fail(error)

    def fail(self, error: Exception) -> None:
        """Stop the node, and complete the future ``failed`` with the error."""
        self.is_stopped = True
        if not self.failed.done():
            self.failed.set_exception(error)

    def report(self, peer_id: PeerId, report: PeerSendResult) -> None:
        """Report to the engine whether a message or snapshot reached a peer."""
        if not self.is_stopped:
            self.run_or_stop_node_on_error(partial(self.replica.report, peer_id, report))
            self.wake()

    def _on_peer_unreachable(self, peer_id: PeerId) -> None:
        if peer_id != NO_PEER:
            self.report(peer_id, PeerSendResult.UNREACHABLE)

    def connect_to_members(self, configuration: MembershipConfiguration) -> None:
        """Keep connections open to the members of a configuration.

        If the configuration is empty, connect to all nodes whose address is known.
        """
        known = self.known_addresses
        wanted = configuration.peer_ids or frozenset(known)
        addresses: dict[PeerId, Address] = {
            peer_id: known[peer_id].peer
            for peer_id in wanted
            if peer_id in known and peer_id != self.options.peer_id
        }
        self.links.set_addresses(addresses)

    def set_leader_hint(self, raft_leader: PeerId) -> None:
        """Remember the leader's address, so that this node can redirect clients to it.

        The node includes the address in its response when it rejects a request.
        """
        known = self.known_addresses.get(raft_leader)
        self.outbox.leader_address = "" if known is None else str(known.client)

    @property
    def known_addresses(self) -> dict[PeerId, MemberAddresses]:
        """The addresses of all known nodes.

        An address in the replicated state takes precedence over an address in the node's options.
        """
        return {**self.options.members, **self.data.book}
