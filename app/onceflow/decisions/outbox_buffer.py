"""Collects the polled messages of an outbox until they are due to be written to its sink.

The buffer is only a cache of the topic. A worker discards it after any failure or rebalance, and
reads again from the sink's progress. The interval therefore counts from a message's timestamp, or
frequent rebalances could postpone the delivery forever.

This module does no I/O and reads no clock.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from onceflow.limits import OUTBOX_MESSAGE_BYTES_MAX

_OVERHEAD_BYTES: Final = 80
"""The memory that Python needs for a message and its offset, besides the message's bytes."""


class OutboxBuffer:
    """The messages for the next transaction of a sink.

    Attributes:
        messages: Maps each partition number to the offsets and the messages.
        oldest_ms: The timestamp of the oldest message, or None if the buffer is empty.
    """

    def __init__(self, interval_s: float, size_bytes: int) -> None:
        self.messages: dict[int, tuple[list[int], list[bytes]]] = {}
        self.oldest_ms: int | None = None
        self._interval_s = interval_s
        self._room_bytes = size_bytes
        self._largest_bytes = 0
        self._due_s = float("inf")

    def add(self, number: int, offsets: Sequence[int], messages: Sequence[bytes]) -> None:
        """Append consecutive messages of one partition."""
        known_offsets, known_messages = self.messages.setdefault(number, ([], []))
        known_offsets += offsets
        known_messages += messages
        sizes = [*map(len, messages)]
        self._room_bytes -= sum(sizes) + len(sizes) * _OVERHEAD_BYTES
        self._largest_bytes = max(self._largest_bytes, *sizes)

    def record_timestamp(self, timestamp_ms: int, wall_ms: int, monotonic_s: float) -> None:
        """Let the interval begin no later than at a message's timestamp, or than now."""
        began_ms = min(timestamp_ms, wall_ms)
        self.oldest_ms = began_ms if self.oldest_ms is None else min(self.oldest_ms, began_ms)
        self._due_s = min(self._due_s, monotonic_s + self._interval_s - (wall_ms - began_ms) / 1000)

    def is_due(self, monotonic_s: float) -> bool:
        """Return whether the oldest message has waited for the whole interval."""
        return monotonic_s >= self._due_s

    @property
    def is_full(self) -> bool:
        return self._room_bytes <= 0

    def estimate_missing_messages(self) -> int:
        """Return how many further messages probably fill the buffer."""
        return max(1, int(self._room_bytes // (self._largest_bytes or OUTBOX_MESSAGE_BYTES_MAX)))
