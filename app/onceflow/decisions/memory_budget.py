"""Divides the memory budget of a worker process among its buffers and caches.

Every size here makes work wait, spill or commit sooner. Limits that reject work do not depend on
the budget, so no budget makes a program fail. For the same reason, epochs do not grow with a large
budget: a two-phase sink limits the rows of a transaction.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

_MIB: Final = 1 << 20

DEFAULT_BUDGET_BYTES: Final = 1024 * _MIB
"""The largest default budget. In a larger container, the application may need the rest itself."""

_CONTAINER_SHARE: Final = 0.8
"""The default budget's part of a container. The rest is for the kernel and the application."""

_RUNTIME_BYTES: Final = 200 * _MIB
"""The allowance for Python, the libraries and their threads."""

BUDGET_BYTES_MIN: Final = 300 * _MIB
"""Buffers stop shrinking at this budget, because the runtime takes most of it."""

CLIENT_FETCH_BYTES_MIN: Final = 1_000_000
"""librdkafka rejects a smaller fetch, because this is a consumer's ``message.max.bytes``."""

_EXPANSION: Final = 24
"""The assumed memory per fetched byte. librdkafka decompresses a whole fetch at once, whatever its
queue limits are, and adds about 300 bytes per record."""


def choose_default_budget(container_bytes: int | None, processes: int) -> int:
    """Return the budget of each of the worker processes that share a container."""
    if container_bytes is None:
        return DEFAULT_BUDGET_BYTES
    share_mib = int(container_bytes * _CONTAINER_SHARE) // processes // _MIB
    return min(DEFAULT_BUDGET_BYTES, max(1, share_mib) * _MIB)


@dataclass(frozen=True, slots=True)
class BufferSizes:
    """The parts of a memory budget. The first four are the defaults of settings.

    Attributes:
        prefetch_bytes: The decompressed bytes that the input consumer may queue.
        prefetch_records: The records that it may queue.
        fetch_bytes: The compressed bytes that it may request from all brokers together.
    """

    state_memory_bytes: int
    in_flight_bytes: int
    in_flight_records: int
    commit_bytes: int
    prefetch_bytes: int
    prefetch_records: int
    fetch_bytes: int

    @property
    def total_bytes(self) -> int:
        """The memory of a worker whose buffers are all full."""
        cached = (self.state_memory_bytes + self.in_flight_bytes) * 3 // 2
        fetched = self.prefetch_bytes + self.fetch_bytes * _EXPANSION
        return _RUNTIME_BYTES + cached + fetched + self.commit_bytes

    def with_full_fetches(self) -> BufferSizes:
        """Return a copy that does not limit fetches."""
        return replace(self, fetch_bytes=1 << 62)


def divide_budget(budget_bytes: int) -> BufferSizes:
    """Return the sizes for a budget. Above the default, only state stores and fetches grow."""
    buffers_bytes = max(budget_bytes, BUDGET_BYTES_MIN) - _RUNTIME_BYTES
    scale = min(1.0, buffers_bytes / (DEFAULT_BUDGET_BYTES - _RUNTIME_BYTES))
    surplus_bytes = max(0, budget_bytes - DEFAULT_BUDGET_BYTES)
    return BufferSizes(
        # The tables' entry caches add half of this size.
        state_memory_bytes=int(256 * scale) * _MIB + surplus_bytes // 2,
        in_flight_bytes=int(128 * scale) * _MIB,
        in_flight_records=int(200 * scale) * 1000,
        commit_bytes=int(64 * scale) * _MIB,
        prefetch_bytes=int(64 * scale) * _MIB,
        prefetch_records=int(200 * scale) * 1000,
        fetch_bytes=(int(120 * scale) * _MIB + surplus_bytes // 4) // _EXPANSION,
    )


DEFAULT_BUFFER_SIZES: Final = divide_budget(DEFAULT_BUDGET_BYTES)
