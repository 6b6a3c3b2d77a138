"""Predicts whether Kafka accepts a record of a given size, without sending the record.

Two limits apply. The producer's ``message.max.bytes`` limits a record before compression. The
topic's ``max.message.bytes`` limits a batch after compression. Producers keep their batches below
that limit, so only a record that is alone in its batch can exceed it.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sized
from typing import Final

from onceflow.columns.lazy_pyarrow import pa
from onceflow.kafka.records import Headers

TOPIC_LIMIT_CONFIG: Final = "max.message.bytes"

type RecordContents = tuple[bytes | None, bytes | None, Headers]
"""The key, value and headers of a record."""

_PRODUCER_DEFAULT_BYTES: Final = 1_000_000
"""librdkafka's default for ``message.max.bytes``."""

_RECORD_OVERHEAD_BYTES: Final = 36
"""What librdkafka adds to a record's key, value and headers before it checks its limit."""

_BATCH_HEADER_BYTES: Final = 61
"""The header of a record batch, which is never compressed."""

_ESTIMATE_ERROR_BYTES: Final = 256
"""Covers the framing that a rough size omits, such as the bounds of a window in its key."""

_LZ4_BLOCK_BYTES, _LZ4_BLOCK_HEADER_BYTES, _LZ4_FRAME_BYTES = 65_536, 4, 11
"""Kafka's LZ4 frames consist of blocks that are compressed independently."""

_ROOM_STEP_BYTES: Final = 65_536

_GZIP_FORMAT: Final = 16 + zlib.MAX_WBITS

_OTHER_LZ4_SHARE: Final = 0.97
"""The share of a compressed LZ4 block that counts. Versions of LZ4 differ by about 0.3 %."""

_OTHER_IMPLEMENTATION_SHARE: Final = 0.75
"""The share of a compressed size that counts if librdkafka's compressor may do better than ours."""


class RecordSizeLimit:
    """The limits on the size of one topic's records.

    Fields:
        is_enforced: false in tests without a broker, where the real limits are unknown.
        topic_bytes: the topic's ``max.message.bytes``; None if it is unknown.
        safe_bytes: a record whose key and value have roughly this size or less is certain to fit.
            It is half of the limit, so that callers may compare it with a cheap estimate.
    """

    __slots__ = (
        "_codec",
        "_has_shortcut",
        "_level",
        "is_enforced",
        "producer_bytes",
        "safe_bytes",
        "topic",
        "topic_bytes",
    )

    def __init__(
        self, topic: str, options: Mapping[str, object], *, is_enforced: bool = True
    ) -> None:
        """Create the limit from ``options``, the application's librdkafka settings."""
        self.topic = topic
        self.is_enforced = is_enforced
        self.producer_bytes = int(str(options.get("message.max.bytes", _PRODUCER_DEFAULT_BYTES)))
        codec = options.get("compression.codec", options.get("compression.type", "lz4"))
        self._codec = str(codec).lower()
        self._level = int(str(options.get("compression.level", -1)))
        self._has_shortcut = True
        self.set_topic_limit(None)

    def set_topic_limit(self, topic_bytes: int | None) -> None:
        self.topic_bytes = topic_bytes
        lowest_bytes = min(self.producer_bytes, topic_bytes or self.producer_bytes)
        self.safe_bytes = lowest_bytes // 2 - _ESTIMATE_ERROR_BYTES if self._has_shortcut else 0

    def raise_producer_limit(self, size_bytes: int) -> None:
        """Accept records of this size from now on. ``safe_bytes`` may stay as it is."""
        self.producer_bytes = max(self.producer_bytes, size_bytes)

    def set_shortcut(self, *, has_shortcut: bool) -> None:
        """Without the shortcut, ``safe_bytes`` is 0, so that callers check every record."""
        self._has_shortcut = has_shortcut
        self.set_topic_limit(self.topic_bytes)

    @property
    def is_limited_by_topic(self) -> bool:
        """Whether the topic may reject a record that the producer accepts."""
        most_bytes = self.producer_bytes + _BATCH_HEADER_BYTES
        return self.topic_bytes is not None and self.topic_bytes < most_bytes

    def describe_excess(
        self, key: bytes | None, value: bytes | None, headers: Headers | None = None
    ) -> str:
        """Return a phrase with a record's size and the limit that it exceeds; "" if it may fit."""
        if not self.is_enforced:
            return ""
        packed = b"".join(
            [_pack_bytes(name.encode()) + _pack_bytes(data) for name, data in headers or ()]
        )
        size_bytes = len(key or b"") + len(value or b"") + len(packed) + _RECORD_OVERHEAD_BYTES
        if size_bytes > self.producer_bytes:
            return (
                f"{size_bytes} bytes, but the limit is {self.producer_bytes} bytes (the setting "
                "kafka.message.max.bytes)"
            )
        if self.topic_bytes is None or size_bytes + _BATCH_HEADER_BYTES <= self.topic_bytes:
            return ""
        # The first record of a batch begins with its attributes and two deltas, which are all 0.
        fields = bytes(3), _pack_bytes(key), _pack_bytes(value), _pack_varint(len(headers or ()))
        record = _pack_bytes(b"".join([*fields, packed]))
        batch_bytes = _BATCH_HEADER_BYTES + min(len(record), self._measure_compressed(record))
        if batch_bytes <= self.topic_bytes:
            return ""
        return (
            f"{size_bytes} bytes, and at least {batch_bytes} bytes as sent with compression.type="
            f"{self._codec}, but the limit is {self.topic_bytes} bytes ({TOPIC_LIMIT_CONFIG} of "
            f"{self.topic})"
        )

    def _measure_compressed(self, record: bytes) -> int:
        """Return the compressed size of a record, or less if it cannot be computed exactly."""
        level = self._level if self._level > 0 else None
        match self._codec:
            case "none":
                return len(record)
            case "gzip":
                return len(
                    zlib.compress(record, min(self._level, zlib.Z_BEST_COMPRESSION), _GZIP_FORMAT)
                )
            case "lz4":
                codec, starts = pa.Codec("lz4_raw", level), range(0, len(record), _LZ4_BLOCK_BYTES)
                blocks = (record[start : start + _LZ4_BLOCK_BYTES] for start in starts)
                return _LZ4_FRAME_BYTES + sum(
                    _LZ4_BLOCK_HEADER_BYTES + _estimate_lz4_block(block, codec.compress(block))
                    for block in blocks
                )
            case _:  # Snappy's implementations differ widely, but none does better than Zstandard.
                codec = pa.Codec("zstd", (level or 3) if self._codec == "zstd" else None)
                return int(len(codec.compress(record)) * _OTHER_IMPLEMENTATION_SHARE)


class RecordSizeLimits(dict[str, RecordSizeLimit]):
    """Maps any topic name to its limit. A limit is updated in place, so callers may keep it."""

    def __init__(self, options: Mapping[str, object]) -> None:
        super().__init__()
        self._options = options
        self._is_enforced = True

    def disable(self) -> None:
        """Accept records of any size."""
        self._is_enforced = False
        for limit in self.values():
            limit.is_enforced = False

    def __missing__(self, topic: str) -> RecordSizeLimit:
        return self.setdefault(
            topic, RecordSizeLimit(topic, self._options, is_enforced=self._is_enforced)
        )


def measure_record_room_bytes(key: bytes | None, value: bytes | None, headers: Headers) -> int:
    """Return a limit, for a producer or a topic, that a record fits even if it does not compress.

    It is rounded up, so that records of similar sizes need the same limit.
    """
    size_bytes = len(key or b"") + len(value or b"")
    size_bytes += sum(len(name.encode()) + len(data or b"") + 10 for name, data in headers)
    return (
        size_bytes + size_bytes // 100
    ) // _ROOM_STEP_BYTES * _ROOM_STEP_BYTES + 2 * _ROOM_STEP_BYTES


def _estimate_lz4_block(block: bytes, compressed: Sized) -> int:
    """Return a lower bound of a block's size. A block that does not shrink is sent as it is."""
    return len(block) if len(compressed) >= len(block) else int(len(compressed) * _OTHER_LZ4_SHARE)


def _pack_bytes(data: bytes | None) -> bytes:
    """Prefix ``data`` with its length, as in Kafka's record format. None has the length -1."""
    return b"\x01" if data is None else _pack_varint(len(data)) + data


def _pack_varint(number: int) -> bytes:
    """Encode a number that is not negative as a zigzag varint."""
    packed, rest = bytearray(), number << 1
    while rest >> 7:
        packed.append(rest & 0x7F | 0x80)
        rest >>= 7
    return bytes([*packed, rest])
