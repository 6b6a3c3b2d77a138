"""One node of a cluster: creates, starts and stops its components.

After the start, ``NodeDriver`` in ``main_loop`` does all the work.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from contextlib import AsyncExitStack

from onceflow_consensus.raft.state import Role
from onceflow_consensus.replica import Replica, start_replica
from onceflow_consensus.server.administration import AdminRequestHandler
from onceflow_consensus.server.listener import ClientListener, PeerListener
from onceflow_consensus.server.main_loop import NodeDriver
from onceflow_consensus.server.options import ServerOptions
from onceflow_consensus.server.shared_state import SharedNodeState
from onceflow_consensus.server.snapshots import SnapshotManager
from onceflow_consensus.state_machine import StateMachine

_HAND_OVER_CHECK_S = 0.005


class ClusterNode(SharedNodeState):
    """A running node. Create it with ``start_member``, on the event loop that will run it."""

    def __init__(
        self, options: ServerOptions, machine: StateMachine, start: Callable[..., Replica]
    ) -> None:
        """Recover the node's data and create its components; see ``SharedNodeState``."""
        super().__init__(options, machine, start)
        self.snapshots = SnapshotManager(self)
        self.administration = AdminRequestHandler(self, self.metrics)
        self.driver = NodeDriver(self, self.snapshots, self.administration)
        self.peer_listener = PeerListener(self, self.driver)
        self.client_listener = ClientListener(self, self.driver, self.administration)

    async def start(self) -> None:
        """Start the listeners, connect to the peers, and start the driver."""
        await self.peer_listener.listen()
        await self.client_listener.listen()
        self.connect_to_members(self.replica.status.configuration)
        self.driver.start()

    def metrics(self) -> dict[str, float]:
        """Return the node's counters and gauges by name, for any metrics exporter."""
        status = self.replica.status
        applied_index = self.data.applied_index
        return {
            **self.counters.as_dict(),
            "is_leader": float(self.role is Role.LEADER),
            "term": status.term,
            "commit_index": status.commit_index,
            "applied_index": applied_index,
            "apply_lag": max(0, status.commit_index - applied_index),
            "log_entries": self.data.log.last_index - self.data.log.first_index + 1,
            "sessions": self.data.state.session_count,
            "clients": self.client_listener.client_count,
            "connected_peers": len(self.links.connected),
            "waiting_command_bytes": self.proposals.waiting_bytes,
            "disk_wait_seconds": self.writes.oldest_wait_s,
            "disk_free_bytes": shutil.disk_usage(self.options.directory).free,
            "disk_writes_total": self.writes.writes_count,
            "disk_syncs_total": self.writes.syncs_count,
            "peer_messages_dropped_total": self.links.dropped_count,
        }

    async def _transfer_leadership(self) -> None:
        """Hand leadership to another node before shutdown.

        The cluster then does not have to wait for an election timeout.
        """
        replica, own_id = self.replica, self.options.peer_id
        status = replica.status
        matched = {
            peer_id: progress.match_index
            for peer_id, progress in status.progress.items()
            if peer_id != own_id
            and peer_id in status.configuration.voters.peer_ids
            and peer_id in self.links.connected
        }
        if self.role is not Role.LEADER or not matched:
            return
        replica.transfer_leadership(max(matched, key=lambda peer_id: matched[peer_id]))
        self.wake()
        timing = self.options.timing
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timing.tick_ms * timing.election_ticks / 1000
        while self.role is Role.LEADER and loop.time() < deadline_s:  # noqa: ASYNC110 - rare
            await asyncio.sleep(_HAND_OVER_CHECK_S)

    async def stop(self) -> None:
        """Shut the node down gracefully.

        The node rejects client requests, transfers leadership if possible, and closes its log.
        """
        await self.client_listener.close()
        self.administration.close()
        if not self.failed.done():
            await self._transfer_leadership()
        self.driver.stop()
        await self.peer_listener.close()
        await self.snapshots.close()
        await self.links.close()
        await self.writes.close()
        self.data.disk.close()


async def start_member(
    options: ServerOptions,
    machine: StateMachine,
    start: Callable[..., Replica] = start_replica,
) -> ClusterNode:
    """Create and start a node of a cluster, which replicates the state machine ``machine``.

    ``start`` is the function that creates the node's Raft or Paxos engine.

    Raises:
        StorageError, SnapshotUnreadable: the data directory cannot be used.
        OSError: a listen address cannot be bound.
    """
    async with AsyncExitStack() as cleanup:
        member = ClusterNode(options, machine, start)
        cleanup.push_async_callback(member.stop)
        await member.start()
        cleanup.pop_all()
        return member
