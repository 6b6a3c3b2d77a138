"""Sizes the database transactions of an outbox sink, so that they end before they time out.

Sizes are in bytes, because a message may hold one row or thousands. A sink does not report whether
a failure was a timeout, so every failed write counts as one. That is cheap, because small batches
are quick and grow quickly.

This module does no I/O and reads no clock.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from onceflow.limits import PREPARE_S_MAX

_FIRST_BYTES: Final = 16 * 1024
"""The size of the first batch, while the speed of the database is unknown."""

_GROWTH_MAX: Final = 3
_SHRINK_FACTOR: Final = 4

_TARGET_SHARE: Final = 0.5
"""Batches grow until they take this share of the time after which writes fail."""

_NEAR_SHARE: Final = 0.85
"""A write that takes this share of its timeout has nearly or actually timed out."""

_TIMEOUT_S_MIN: Final = 0.25
"""A write that fails sooner, as on a refused connection, says nothing about a timeout."""

_RECOVERY_FACTOR: Final = 1.02
"""Raises the assumed timeout after each success, because the failure may have had another cause."""

_MESSAGE_S_MAX: Final = 1024.0
"""The longest timeout for one message: enough for 256 KiB of small rows at 50 rows per second."""


class OutboxBatchSizer:
    """Adapts the size and the timeout of batches to the durations of earlier writes."""

    def __init__(self) -> None:
        self._limit_bytes: float = _FIRST_BYTES
        self._fails_after_s = self._message_timeout_s = PREPARE_S_MAX

    def count_fitting(self, messages: Sequence[bytes], used_bytes: int) -> int:
        """Return how many messages fit into a batch. An empty batch accepts at least one."""
        for count, message in enumerate(messages):
            if used_bytes and used_bytes + len(message) > self._limit_bytes:
                return count
            used_bytes += len(message)
        return len(messages)

    def get_timeout_s(self, message_count: int) -> float:
        """Return the timeout of a batch. A single message is atomic, so it may get more time."""
        return self._message_timeout_s if message_count == 1 else PREPARE_S_MAX

    def record_success(self, size_bytes: int, took_s: float) -> None:
        """Adapt to a batch that the database has committed."""
        target_s = self._fails_after_s * _TARGET_SHARE
        fitting_bytes = size_bytes * target_s / max(took_s, target_s / _GROWTH_MAX)
        # Shrinking towards the target would collapse the batches of a sink with a high latency.
        if fitting_bytes > self._limit_bytes or took_s > PREPARE_S_MAX * _NEAR_SHARE:
            self._limit_bytes = fitting_bytes
        self._fails_after_s = min(PREPARE_S_MAX, self._fails_after_s * _RECOVERY_FACTOR)
        self._set_message_timeout(max(2 * took_s, self._message_timeout_s / _RECOVERY_FACTOR))

    def record_failure(self, size_bytes: int, message_count: int, took_s: float) -> None:
        """Adapt to a batch that failed for another reason than its data."""
        self._limit_bytes = min(self._limit_bytes, size_bytes / _SHRINK_FACTOR)
        if took_s >= _TIMEOUT_S_MIN:
            self._fails_after_s = min(PREPARE_S_MAX, took_s)
        if message_count == 1 and took_s > self._message_timeout_s * _NEAR_SHARE:
            self._set_message_timeout(self._message_timeout_s * _SHRINK_FACTOR)

    def _set_message_timeout(self, timeout_s: float) -> None:
        self._message_timeout_s = min(max(timeout_s, PREPARE_S_MAX), _MESSAGE_S_MAX)


class BulkBatchSizer(OutboxBatchSizer):
    """Keeps the batches of a sink with a batch policy whole, unless they time out."""

    def __init__(self, timeout_s: float) -> None:
        super().__init__()
        self._limit_bytes, self._timeout_s = float("inf"), timeout_s

    def get_timeout_s(self, message_count: int) -> float:
        del message_count
        return self._timeout_s

    def record_success(self, size_bytes: int, took_s: float) -> None:
        if took_s < self._timeout_s * _TARGET_SHARE:
            self._limit_bytes = 2 * max(self._limit_bytes, size_bytes)

    def record_failure(self, size_bytes: int, message_count: int, took_s: float) -> None:
        if message_count > 1 and took_s > self._timeout_s * _NEAR_SHARE:
            self._limit_bytes = size_bytes / _SHRINK_FACTOR
