"""One member of a group: its parts, how they start and how they stop.

``Member`` does nothing by itself once it runs; ``driver`` does.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from contextlib import AsyncExitStack

from onceflow_consensus.raft.state import Role
from onceflow_consensus.replica import Replica, start_replica
from onceflow_consensus.server.administration import Administration
from onceflow_consensus.server.core import MemberCore
from onceflow_consensus.server.driver import Driver
from onceflow_consensus.server.listener import ClientGate, PeerGate
from onceflow_consensus.server.options import ServerOptions
from onceflow_consensus.server.snapshots import Snapshots
from onceflow_consensus.state_machine import StateMachine

_HAND_OVER_CHECK_S = 0.005


class Member(MemberCore):
    """A running member. Made by ``start_member``, in the loop that it runs in."""

    def __init__(
        self, options: ServerOptions, machine: StateMachine, start: Callable[..., Replica]
    ) -> None:
        """Recover the member and put its parts together; see ``MemberCore``."""
        super().__init__(options, machine, start)
        self.snapshots = Snapshots(self)
        self.administration = Administration(self, self.metrics)
        self.driver = Driver(self, self.snapshots, self.administration)
        self.peer_gate = PeerGate(self, self.driver)
        self.client_gate = ClientGate(self, self.driver, self.administration)

    async def start(self) -> None:
        """Listen, connect to the peers, and take part."""
        await self.peer_gate.listen()
        await self.client_gate.listen()
        self.take_configuration(self.replica.status.configuration)
        self.driver.start()

    def metrics(self) -> dict[str, float]:
        """Return counts and states by name; whoever exports metrics reads them when asked."""
        status = self.replica.status
        applied_index = self.data.applied_index
        return {
            **self.counters.as_table(),
            "is_leader": float(self.role is Role.LEADER),
            "term": status.term,
            "commit_index": status.commit_index,
            "applied_index": applied_index,
            "apply_lag": max(0, status.commit_index - applied_index),
            "log_entries": self.data.log.last_index - self.data.log.first_index + 1,
            "sessions": self.data.state.session_count,
            "clients": self.client_gate.client_count,
            "connected_peers": len(self.links.connected),
            "waiting_command_bytes": self.proposals.waiting_bytes,
            "disk_wait_seconds": self.writes.oldest_wait_s,
            "disk_free_bytes": shutil.disk_usage(self.options.directory).free,
            "disk_writes_total": self.writes.writes_count,
            "disk_syncs_total": self.writes.syncs_count,
            "peer_messages_dropped_total": self.links.dropped_count,
        }

    async def _hand_over(self) -> None:
        """Let another voter lead before this one is gone, so that nobody waits for a time-out."""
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
        """Stop in order: refuse clients, hand leadership over if possible, close the log."""
        await self.client_gate.close()
        self.administration.close()
        if not self.failed.done():
            await self._hand_over()
        self.driver.stop()
        await self.peer_gate.close()
        await self.snapshots.close()
        await self.links.close()
        await self.writes.close()
        self.data.disk.close()


async def start_member(
    options: ServerOptions,
    machine: StateMachine,
    start: Callable[..., Replica] = start_replica,
) -> Member:
    """Start a member.

    Raises:
        StorageError, SnapshotUnreadable: the directory cannot be used; see the kinds.
        OSError: an address cannot be listened on.
    """
    async with AsyncExitStack() as undone:
        member = Member(options, machine, start)
        undone.push_async_callback(member.stop)
        await member.start()
        undone.pop_all()
        return member
