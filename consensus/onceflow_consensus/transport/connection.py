"""A TCP connection that carries checksummed frames, and batches its writes.

A frame is::

    length of the body (4) | CRC32C of the body (4) | body

Numbers are little-endian. A frame whose length exceeds the limit is rejected before it is buffered.
A checksum mismatch closes the connection, because later bytes cannot be trusted either. The
checksum is needed because TCP's own checksum fails to detect roughly one in ten thousand damaged
segments. Damaged entries would otherwise be acknowledged and stored.

``FramedConnection`` is an asyncio protocol and needs no task. It delivers received frames from its
callback. Outgoing frames are buffered until ``flush``, normally once per event loop iteration.
Callers should check ``queued_bytes`` before they send large amounts.
"""

from __future__ import annotations

import asyncio
import socket
import struct
import sys
from asyncio import Protocol as StreamCallbacks
from collections.abc import Callable
from typing import cast

from onceflow_consensus.errors import FrameRefused
from onceflow_consensus.limits import KEEPALIVE_S, UNACKED_MS
from onceflow_consensus.storage.record_format import crc32c

_HEADER = struct.Struct("<II")
HEADER_BYTES = _HEADER.size


def encode_frame(body: bytes) -> bytes:
    """Return the frame that carries ``body``."""
    return _HEADER.pack(len(body), crc32c(body)) + body


class FrameReader:
    """Splits a byte stream into frame bodies.

    The pieces of an incomplete frame are buffered and joined once, so a large frame is copied only
    once.
    """

    def __init__(self, max_body_bytes: int, max_first_bytes: int | None = None) -> None:
        """Create a reader. ``max_first_bytes`` sets a separate size limit for the first frame."""
        self._max_body_bytes = max_body_bytes
        self._limit_bytes = max_body_bytes if max_first_bytes is None else max_first_bytes
        self._held: list[bytes] = []
        self._held_bytes = 0
        self._needed_bytes = HEADER_BYTES

    def feed(self, data: bytes) -> list[bytes]:
        """Add received bytes, and return the bodies of all frames that are now complete.

        The bodies are returned in order of arrival.
        """
        if self._held:
            self._held.append(data)
            self._held_bytes += len(data)
            if self._held_bytes < self._needed_bytes:
                return []
            data = b"".join(self._held)
            self._held = []
        bodies: list[bytes] = []
        offset, available = 0, len(data)
        self._needed_bytes = HEADER_BYTES
        while available - offset >= HEADER_BYTES:
            length, checksum = cast("tuple[int, int]", _HEADER.unpack_from(data, offset))
            if length > self._limit_bytes:
                raise FrameRefused(
                    f"a frame announces {length} bytes, but the limit is {self._limit_bytes}; the "
                    "frame is discarded and the connection is closed"
                )
            start = offset + HEADER_BYTES
            if available - start < length:
                self._needed_bytes = HEADER_BYTES + length
                break
            offset = start + length
            body = data[start:offset]
            if crc32c(body) != checksum:
                raise FrameRefused(
                    f"a frame of {length} bytes failed its checksum; the frame is discarded and "
                    "the connection is closed. Its content will be sent again."
                )
            bodies.append(body)
            self._limit_bytes = self._max_body_bytes
        if offset < available:
            self._held = [data[offset:] if offset else data]
        self._held_bytes = available - offset
        return bodies


class FramedConnection(StreamCallbacks):
    """A connection that sends and receives checksummed frames.

    Args:
        frames: splits the received bytes into frames.
        on_bodies: receives this connection and the bodies of the frames that arrived together.
        on_closed: called once when the connection has ended, with the error if there was one.
        on_opened: called when the connection is established, which with TLS is after the handshake.
    """

    def __init__(
        self,
        frames: FrameReader,
        on_bodies: Callable[[FramedConnection, list[bytes]], None],
        on_closed: Callable[[FramedConnection, Exception | None], None],
        on_opened: Callable[[FramedConnection], None] | None = None,
    ) -> None:
        """Prepare the protocol for a new connection."""
        self.on_bodies = on_bodies
        self._on_closed = on_closed
        self._on_opened = on_opened
        self._reader = frames
        self._transport: asyncio.Transport | None = None
        self._send_buffer: list[bytes] = []
        self._refusal: FrameRefused | None = None
        self._writable = asyncio.Event()
        self._writable.set()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Enable keepalive and send any buffered frames; see ``asyncio.Protocol``."""
        self._transport = cast("asyncio.Transport", transport)
        connected = cast("socket.socket | None", transport.get_extra_info("socket"))
        if connected is not None:
            _enable_keepalive(connected)
        if self._send_buffer:
            self.flush()
        if self._on_opened is not None:
            self._on_opened(self)

    def data_received(self, data: bytes) -> None:
        """Pass the completed frames to ``on_bodies``; see ``asyncio.Protocol``."""
        try:
            bodies = self._reader.feed(data)
            if bodies:
                self.on_bodies(self, bodies)
        except FrameRefused as refusal:
            self.close_with_error(refusal)

    def connection_lost(self, exc: Exception | None) -> None:
        """Discard unsent frames and call the ``on_closed`` callback; see ``asyncio.Protocol``."""
        self._transport = None
        self._send_buffer = []
        self._writable.set()
        self._on_closed(self, exc or self._refusal)

    def pause_writing(self) -> None:
        """Make ``wait_writable`` wait; see ``asyncio.Protocol``."""
        self._writable.clear()

    def resume_writing(self) -> None:
        """Wake the callers of ``wait_writable``; see ``asyncio.Protocol``."""
        self._writable.set()

    @property
    def is_open(self) -> bool:
        return self._transport is not None and not self._transport.is_closing()

    @property
    def queued_bytes(self) -> int:
        """The number of bytes in the transport's write buffer."""
        return 0 if self._transport is None else self._transport.get_write_buffer_size()

    @property
    def has_buffered_frames(self) -> bool:
        """Whether ``flush`` has anything to write."""
        return bool(self._send_buffer)

    def send(self, body: bytes) -> None:
        """Buffer a frame until the next ``flush``."""
        self._send_buffer.append(encode_frame(body))

    def flush(self) -> None:
        """Write all buffered frames in one call."""
        gathered = self._send_buffer
        if gathered and self._transport is not None:
            self._send_buffer = []
            self._transport.write(gathered[0] if len(gathered) == 1 else b"".join(gathered))

    async def wait_writable(self) -> None:
        """Wait until the write buffer has drained enough, or the connection has closed."""
        await self._writable.wait()

    def close_with_error(self, refusal: FrameRefused) -> None:
        """Close the connection because it delivered an invalid frame."""
        self._refusal = refusal
        self.close()

    def close(self) -> None:
        """Send the buffered data, then close the connection. Idempotent."""
        if self._transport is not None:
            self.flush()
            self._transport.close()

    def abort(self) -> None:
        """Close the connection immediately, discarding buffered data. Idempotent."""
        if self._transport is not None:
            self._transport.abort()


def _enable_keepalive(connected: socket.socket) -> None:
    """Enable TCP keepalive and timeouts, so that a dead connection is closed quickly.

    After a network partition, reconnecting is faster than waiting for the old connection's
    retransmissions, whose delays keep growing.
    """
    connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if sys.platform == "linux":
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNACKED_MS)
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
