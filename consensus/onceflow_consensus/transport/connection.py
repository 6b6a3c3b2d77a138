"""One TCP connection of frames, whose writes of a loop turn go out together.

A frame is::

    length of the body (4) | CRC32C of the body (4) | body

Numbers are little-endian. A body is bounded, and a frame that claims more is refused before
anything of it is kept. A frame whose checksum does not fit ends the connection, because nothing
behind it can be trusted either. TCP's own checksum misses one damaged segment in some ten thousand,
and a damaged append would be acknowledged and stored.

``FrameLink`` is an asyncio protocol without a task of its own: bytes that arrive are handed over in
the callback, and frames to send are gathered and written once. Whoever holds a link asks
``queued_bytes`` before it sends much.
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
from onceflow_consensus.storage.records import crc32c

_HEADER = struct.Struct("<II")
HEADER_BYTES = _HEADER.size


def encode_frame(body: bytes) -> bytes:
    """Return the frame that carries ``body``."""
    return _HEADER.pack(len(body), crc32c(body)) + body


class FrameReader:
    """Cuts a byte stream into bodies.

    What does not make a whole frame yet is held in pieces and joined once, so that a large frame
    is copied once however many pieces it arrives in.
    """

    def __init__(self, max_body_bytes: int, max_first_bytes: int | None = None) -> None:
        """Begin a stream; its first body may have another bound than the others."""
        self._max_body_bytes = max_body_bytes
        self._limit_bytes = max_body_bytes if max_first_bytes is None else max_first_bytes
        self._held: list[bytes] = []
        self._held_bytes = 0
        self._needed_bytes = HEADER_BYTES

    def feed(self, data: bytes) -> list[bytes]:
        """Take what arrived; return the bodies that it completes, in order."""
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


class FrameLink(StreamCallbacks):
    """A connection.

    on_bodies: gets the link and the frames that arrived together.
    on_closed: is told once that the connection has ended, with the error if there was one.
    on_opened: is told that it stands: with TLS, when both sides have shown what they must.
    """

    def __init__(
        self,
        frames: FrameReader,
        on_bodies: Callable[[FrameLink, list[bytes]], None],
        on_closed: Callable[[FrameLink, Exception | None], None],
        on_opened: Callable[[FrameLink], None] | None = None,
    ) -> None:
        """Be ready for a connection, what arrives over which ``frames`` cuts."""
        self.on_bodies = on_bodies
        self._on_closed = on_closed
        self._on_opened = on_opened
        self._reader = frames
        self._transport: asyncio.Transport | None = None
        self._gathered: list[bytes] = []
        self._refusal: FrameRefused | None = None
        self._writable = asyncio.Event()
        self._writable.set()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport; see ``asyncio.Protocol``."""
        self._transport = cast("asyncio.Transport", transport)
        connected = cast("socket.socket | None", transport.get_extra_info("socket"))
        if connected is not None:
            _notice_silence(connected)
        if self._gathered:
            self.flush()
        if self._on_opened is not None:
            self._on_opened(self)

    def data_received(self, data: bytes) -> None:
        """Hand over the frames that ``data`` completes; see ``asyncio.Protocol``."""
        try:
            bodies = self._reader.feed(data)
            if bodies:
                self.on_bodies(self, bodies)
        except FrameRefused as refusal:
            self.refuse(refusal)

    def connection_lost(self, exc: Exception | None) -> None:
        """Tell whoever holds the link; see ``asyncio.Protocol``."""
        self._transport = None
        self._gathered = []
        self._writable.set()
        self._on_closed(self, exc or self._refusal)

    def pause_writing(self) -> None:
        """Make ``drained`` wait; see ``asyncio.Protocol``."""
        self._writable.clear()

    def resume_writing(self) -> None:
        """Let ``drained`` go on; see ``asyncio.Protocol``."""
        self._writable.set()

    @property
    def is_open(self) -> bool:
        return self._transport is not None and not self._transport.is_closing()

    @property
    def queued_bytes(self) -> int:
        """Bytes that were written and have not left this process."""
        return 0 if self._transport is None else self._transport.get_write_buffer_size()

    @property
    def has_gathered(self) -> bool:
        """Whether ``flush`` has anything to write."""
        return bool(self._gathered)

    def send(self, body: bytes) -> None:
        """Gather a frame; it leaves with ``flush``."""
        self._gathered.append(encode_frame(body))

    def flush(self) -> None:
        """Write what was gathered, in one piece."""
        gathered = self._gathered
        if gathered and self._transport is not None:
            self._gathered = []
            self._transport.write(gathered[0] if len(gathered) == 1 else b"".join(gathered))

    async def drained(self) -> None:
        """Wait until the other side has read most of what was written, or the link has ended."""
        await self._writable.wait()

    def refuse(self, refusal: FrameRefused) -> None:
        """Close the connection because of what came over it."""
        self._refusal = refusal
        self.close()

    def close(self) -> None:
        """Close the connection after what was written has left. Idempotent."""
        if self._transport is not None:
            self.flush()
            self._transport.close()

    def abort(self) -> None:
        """Close the connection at once. Idempotent."""
        if self._transport is not None:
            self._transport.abort()


def _notice_silence(connected: socket.socket) -> None:
    """End the connection when the other side is gone without a word.

    After a partition TCP repeats what was lost ever more rarely; a fresh connection is there at
    once. Who sends nothing is asked for a sign of life.
    """
    connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if sys.platform == "linux":
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNACKED_MS)
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
