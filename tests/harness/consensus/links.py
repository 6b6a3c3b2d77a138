"""A network between nodes in which a test can cut each direction of each pair separately.

Every node is reached through a proxy port. The first frame of a connection identifies the sender,
so all nodes know each other by the same addresses, as in production, yet each pair has its own
link. A cut link closes its connections and rejects new ones until it is healed. A *silent* link
keeps them open and forwards nothing, like a network that drops every packet.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from typing import Self

from harness.loop_thread import close_listener, yield_to_loop
from onceflow_consensus.errors import FrameRefused
from onceflow_consensus.limits import MAX_FRAME_BYTES
from onceflow_consensus.transport.codec import decode_hello
from onceflow_consensus.transport.connection import FrameReader

UNKNOWN_SENDER = 0
"""The sender id for connections whose first frame cannot be decoded, as with TLS."""

_READ_BYTES = 256 * 1024


class LinkState(Enum):
    """How a link treats traffic."""

    WHOLE = "passes them on"
    CUT = "closes connections"
    SILENT = "keeps connections open and passes nothing on"


@dataclass(eq=False)
class Link:
    """The connections that one node opens to another."""

    state: LinkState = LinkState.WHOLE
    tasks: set[asyncio.Task] = field(default_factory=set)
    speaking: asyncio.Event = field(default_factory=asyncio.Event)

    def __post_init__(self) -> None:
        self.speaking.set()

    def become(self, state: LinkState) -> None:
        self.state = state
        if state is LinkState.SILENT:
            self.speaking.clear()
            return
        self.speaking.set()
        if state is LinkState.CUT:
            for task in self.tasks:
                task.cancel()


class NodeProxy:
    """A proxy port in front of a node, with one link for each connecting node."""

    def __init__(self, target_port: int) -> None:
        self.port = 0
        self._target_port = target_port
        self._links: dict[int, Link] = {}
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task] = set()

    async def open(self) -> Self:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    def link(self, sender: int) -> Link:
        return self._links.setdefault(sender, Link())

    async def _serve(self, reader, writer) -> None:
        task = asyncio.current_task()
        self._tasks.add(task)
        link = None
        try:
            first = await self._first_bytes(reader)
            link = self.link(_decode_sender(first or b""))
            link.tasks.add(task)
            if first is not None and link.state is not LinkState.CUT:
                await self._pass_on(link, first, reader, writer)
        except asyncio.CancelledError, OSError:
            pass  # the link was cut, or the member was killed
        finally:
            self._tasks.discard(task)
            if link is not None:
                link.tasks.discard(task)
            writer.transport.abort()

    async def _first_bytes(self, reader) -> bytes | None:
        """Read the bytes that identify the sender; None if the connection closes first."""
        return await reader.read(_READ_BYTES) or None

    async def _pass_on(self, link: Link, first: bytes, reader, writer) -> None:
        try:
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self._target_port)
        except OSError:
            return
        try:
            await link.speaking.wait()
            far_writer.write(first)
            async with asyncio.TaskGroup() as group:
                group.create_task(_copy(link, reader, far_writer))
                group.create_task(_copy(link, far_reader, writer))
        finally:
            far_writer.transport.abort()

    async def close(self) -> None:
        await close_listener(self._server)
        while tasks := list(self._tasks):
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        await yield_to_loop()  # sockets close in later loop iterations
        await self._server.wait_closed()


class SingleLinkProxy(NodeProxy):
    """A proxy with one link for all clients, for any server, even one that sends first."""

    def become(self, state: LinkState) -> None:
        self.link(UNKNOWN_SENDER).become(state)

    async def _first_bytes(self, reader) -> bytes | None:
        return b""


async def _copy(link: Link, source, sink) -> None:
    with suppress(OSError):
        while data := await source.read(_READ_BYTES):
            await link.speaking.wait()
            sink.write(data)
            await sink.drain()
    sink.close()


def _decode_sender(first: bytes) -> int:
    try:
        bodies = FrameReader(MAX_FRAME_BYTES).feed(first)
        return decode_hello(bodies[0]).sender if bodies else UNKNOWN_SENDER
    except FrameRefused:
        return UNKNOWN_SENDER
