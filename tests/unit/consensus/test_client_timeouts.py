"""Client timeouts for unresponsive nodes."""

from __future__ import annotations

import asyncio
import time

import pytest

from harness.awaiting import until
from harness.consensus.in_process_cluster import get
from onceflow_consensus.client import ClientOptions, GroupClient
from onceflow_consensus.errors import GroupUnreachable
from onceflow_consensus.limits import MAX_FRAME_BYTES
from onceflow_consensus.transport.addresses import Address
from onceflow_consensus.transport.codec import HandshakeAccepted, encode_message
from onceflow_consensus.transport.connection import encode_frame

SILENCE_S = 0.05


async def patience_after(port, condition):
    """Ask in vain until a condition holds; return how long the next member would be waited for."""
    options = ClientOptions("any", [Address("127.0.0.1", port)], silence_s=SILENCE_S)
    async with GroupClient(options) as client:
        asking = asyncio.ensure_future(client.query(get(b"k")))
        await until(condition)
        patience_s = client._node_timeout_s
    with pytest.raises(GroupUnreachable):
        await asking
    return patience_s


async def test_the_timeout_for_unresponsive_nodes_grows_up_to_a_limit():
    writers = []

    def welcome(_reader, writer):
        writers.append(writer)
        writer.write(encode_frame(encode_message(HandshakeAccepted(1, MAX_FRAME_BYTES))))

    server = await asyncio.start_server(welcome, "127.0.0.1", 0)
    async with server:
        port = server.sockets[0].getsockname()[1]
        assert await patience_after(port, lambda: len(writers) > 5) == 8 * SILENCE_S
        for writer in writers:  # newer Pythons end a server only after its connections
            writer.close()
            await asyncio.gather(writer.wait_closed(), return_exceptions=True)


async def test_an_unreachable_node_does_not_increase_the_timeout():
    begun_s = time.monotonic()
    assert await patience_after(1, lambda: time.monotonic() > begun_s + 0.5) == SILENCE_S
