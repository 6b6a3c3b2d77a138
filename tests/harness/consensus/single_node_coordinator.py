"""A single-node coordinator that runs in the test's event loop."""

from __future__ import annotations

from contextlib import asynccontextmanager

from onceflow.coordinator.cluster_state_machine import ClusterStateMachine
from onceflow.localkafka.cluster_config import find_free_ports
from onceflow_consensus.client import ClientOptions
from onceflow_consensus.server import ServerOptions, start_member
from onceflow_consensus.transport.addresses import Address, MemberAddresses

HOST = "127.0.0.1"
CLUSTER = "recorded"


@asynccontextmanager
async def coordinator_group(folder, client_port=0):
    """Run the coordinator and yield its client port; pass ``client_port`` to reuse a port."""
    # Clients connect to the advertised addresses, so these must be the real ones.
    peer_port, free_port = find_free_ports(2)
    addresses = MemberAddresses(Address(HOST, peer_port), Address(HOST, client_port or free_port))
    options = ServerOptions(1, CLUSTER, folder, addresses, {1: addresses})
    member = await start_member(options, ClusterStateMachine())
    try:
        yield member.client_listener.port
    finally:
        await member.stop()


def build_client_options(port, **options):
    return ClientOptions(CLUSTER, [Address(HOST, port)], **{"timeout_s": 60.0} | options)
