"""The nodes of a cluster in one event loop, connected over loopback sockets, for server tests."""

from __future__ import annotations

import json
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

import msgspec

from harness.awaiting import until
from onceflow.localkafka.cluster_config import find_free_ports
from onceflow_consensus.client import ClientOptions, GroupClient
from onceflow_consensus.kv import Get, GetValueResponse, KeyValueMachine, Put
from onceflow_consensus.raft.state import Role
from onceflow_consensus.replica import Engine
from onceflow_consensus.server import ServerOptions, Start, start_member
from onceflow_consensus.server.options import ClusterTimingOptions
from onceflow_consensus.transport.addresses import Address, MemberAddresses

if TYPE_CHECKING:
    from pathlib import Path

CLUSTER = "tested"
WAIT_S = 3600.0
"""For calls that require a timeout; the test's own timeout expires first."""

SLOW_ELECTIONS = ClusterTimingOptions(tick_ms=200, election_ticks=500)
"""No node campaigns on its own for minutes, so a slow machine causes no extra election."""


def local_addresses(peer_port: int, client_port: int) -> MemberAddresses:
    return MemberAddresses(Address("127.0.0.1", peer_port), Address("127.0.0.1", client_port))


def put(key: bytes, value: bytes) -> bytes:
    return msgspec.msgpack.encode(Put(key, value))


def get(key: bytes) -> bytes:
    return msgspec.msgpack.encode(Get(key))


class InProcessCluster:
    """The nodes of a cluster, by id. Their ``options`` may be changed before they start.

    They use ``SLOW_ELECTIONS`` unless a test is about timing: the first node leads, and ``elect``
    makes another node the leader.
    """

    def __init__(self, directory: Path, size: int = 3, **given) -> None:
        ports = find_free_ports(2 * size)
        self.addresses = {
            number + 1: local_addresses(*ports[2 * number : 2 * number + 2])
            for number in range(size)
        }
        self.directory = directory
        self.given = {"timing": SLOW_ELECTIONS, **given}
        self.running = {}

    def options(self, peer_id: int, **changes) -> ServerOptions:
        options = ServerOptions(
            peer_id,
            CLUSTER,
            self.directory / str(peer_id),
            self.addresses[peer_id],
            dict(self.addresses),
            **self.given,
        )
        return replace(options, **changes)

    async def start(self, *peer_ids: int, **changes) -> None:
        """Start the given nodes; without ids, start all and elect the first."""
        for peer_id in peer_ids or self.addresses:
            options = self.options(peer_id, **changes)
            self.running[peer_id] = await start_member(options, KeyValueMachine())
        if not peer_ids and self.given["timing"] is SLOW_ELECTIONS:
            await self.elect(min(self.running))

    async def elect(self, peer_id: int):
        """Make a running node the leader and return it."""
        chosen = self.running[peer_id]
        others = len(self.running) - 1
        # A vote sent without a connection is lost, and is not requested again soon.
        await until(lambda: all(self._connected(each) == others for each in self.running.values()))
        if chosen.raft_leader:
            for each in self.running.values():
                expire_election_timeout(each)
        if self.given.get("engine") is Engine.PAXOS:
            # A node that hears no quorum abandons its ballot on the next tick, even if it is asked
            # to lead later.
            await until(lambda: all(self._heard(each) == others for each in self.running.values()))
        chosen.replica.campaign()
        chosen.wake()
        await until(lambda: chosen.role is Role.LEADER)
        return chosen

    def _connected(self, member) -> int:
        return len(self.running.keys() & {*member.links.connected})

    @staticmethod
    def _heard(member) -> int:
        return len(member.replica.state.elections.get_recent_replies())

    async def join(self, peer_id: int, **changes) -> None:
        """Start a node that waits to be added; the others do not know its address."""
        ports = find_free_ports(2)
        members = {**self.addresses, peer_id: local_addresses(*ports)}
        options = ServerOptions(
            peer_id,
            CLUSTER,
            self.directory / str(peer_id),
            members[peer_id],
            members,
            Start.JOIN,
            **self.given,
        )
        joining = await start_member(replace(options, **changes), KeyValueMachine())
        self.running[peer_id] = joining
        self.joined = members[peer_id]

    async def stop(self, *peer_ids: int) -> None:
        for peer_id in peer_ids:
            await self.running.pop(peer_id).stop()

    async def close(self) -> None:
        """Stop all nodes, the leader last, since it would otherwise wait for a successor."""
        for member in sorted(self.running.values(), key=lambda each: each.role is Role.LEADER):
            if member.role is Role.LEADER:
                await until(lambda links=member.links: not links.connected)
            await member.stop()

    async def leader(self):
        return await until(
            lambda: next((each for each in self.running.values() if each.role is Role.LEADER), None)
        )

    def client(self, *peer_ids: int, **options) -> GroupClient:
        chosen = peer_ids or self.addresses
        addresses = [self.addresses[peer_id].client for peer_id in chosen]
        return GroupClient(ClientOptions(CLUSTER, addresses, **{"timeout_s": WAIT_S, **options}))


@asynccontextmanager
async def open_in_process_cluster(directory: Path, size: int = 3, **given):
    members = InProcessCluster(directory, size, **given)
    try:
        yield members
    finally:
        await members.close()


def expire_election_timeout(member) -> None:
    """Let an election timeout pass on a ``SLOW_ELECTIONS`` node without making it campaign."""
    for _ in range(SLOW_ELECTIONS.election_ticks):
        member.replica.tick(2 * SLOW_ELECTIONS.election_ticks)
        member.administration.tick()
    member.wake()


async def read(client: GroupClient, key: bytes, *how) -> bytes:
    return msgspec.msgpack.decode(await client.query(get(key), *how), type=GetValueResponse).value


async def status(client: GroupClient, make) -> dict:
    return json.loads((await client.ask(make)).body)
