"""Stores the results of async I/O calls (``ahead=``), and estimates their memory use.

An agent may mutate the list or dict that it receives as a result. After an abort, the agent
receives the result again and must not see those changes. A mutable result is therefore pickled on
first delivery, and restored from that copy if it has changed.
"""

from __future__ import annotations

import gc
import pickle
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from datetime import date, datetime
from decimal import Decimal
from sys import getrefcount, getsizeof
from types import NoneType
from typing import Any, Final
from uuid import UUID

from onceflow.engine.execution.uncommitted_writes import SpeculativeLookups
from onceflow.errors import ProcessingError
from onceflow.kafka.records import RecordRun

_IMMUTABLE_TYPES: Final = frozenset(
    {NoneType, bool, int, float, str, bytes, Decimal, date, datetime, UUID, object}
)
"""Classes whose objects cannot be changed."""

_SAMPLE_SIZE: Final = 1_000
_DEPTH: Final = 20
"""The maximum depth to which `estimate_memory_bytes` follows nested objects.

That function samples about `_SAMPLE_SIZE` objects per level, which takes 0.2 ms.
"""

[_LISTED] = [getrefcount(each) for each in [object()]]
"""The `getrefcount` of an object that only a list refers to."""


class AsyncCallResult:
    """The result of the async I/O call (``ahead=``) for one input record.

    Fields:
        size_bytes: the approximate size of the result in memory.
        log_offset: the record's offset in Kafka; None if no call has produced the result.
        speculation: the lookups of the call, if they may have seen uncommitted writes.
    """

    __slots__ = ("_pickled", "_value", "log_offset", "size_bytes", "speculation")

    def __init__(
        self,
        value: Any,
        size_bytes: int,
        log_offset: int | None = None,
        speculation: SpeculativeLookups | None = None,
    ) -> None:
        self.log_offset, self.speculation = log_offset, speculation
        self._value = value
        self._pickled: bytes | None = None
        """A pickled copy of the call's result, made when the agent first receives the result.

        It is None until then, and empty bytes if the result cannot be pickled.
        """
        self.size_bytes = size_bytes

    def get_unmodified_value(self) -> Any:
        """Return the async call's result in its original state.

        The agent may have mutated the result before a transaction abort. Such changes are undone.
        """
        value = self._value
        if value.__class__ in _IMMUTABLE_TYPES:
            return value
        if self._pickled is None:
            self._pickled = _try_pickle(value)
        elif _try_pickle(value) != self._pickled:
            value = self._value = pickle.loads(self._pickled)  # noqa: S301 - written here
        return value

    @property
    def is_unrestorable(self) -> bool:
        """Whether the agent may have mutated the result, with no way to restore the original.

        When the agent first receives a result, a pickled copy is kept in case the record is
        reprocessed. A result that cannot be pickled has no such copy, so reprocessing must repeat
        the async I/O call.
        """
        return self._pickled == b""


@dataclass(slots=True)
class PendingAsyncCall:
    """An input record whose async I/O call (``ahead=``) has not completed.

    Fields:
        tried: the number of times that the call has failed.
        is_called: whether the call is in flight.
    """

    run: RecordRun
    index: int
    tried: int = 0
    is_called: bool = False

    @property
    def key(self) -> bytes | None:
        return self.run.keys[self.index]

    @property
    def log_offset(self) -> int:
        """The record's offset in Kafka, which sorting does not change."""
        return self.run.get_log_offset(self.index)


@dataclass(slots=True)
class PartitionAsyncCalls:
    """The async I/O calls (``ahead=``) of one agent for the records of one partition.

    Fields:
        pending: maps offsets to the records whose calls have not completed.
        results: maps the offsets of uncommitted records to their call results.
        stop: an (offset, error message) pair, or None. The worker stops with that error once all
            records before the offset are committed.
    """

    pending: dict[int, PendingAsyncCall] = field(default_factory=dict[int, PendingAsyncCall])
    results: dict[int, AsyncCallResult] = field(default_factory=dict[int, AsyncCallResult])
    stop: tuple[int, str] | None = None


def split_batch_result(returned: Any, count: int) -> Sequence[Any]:
    """Return one result per value from what a batch function has returned for ``count`` values."""
    results = returned
    if hasattr(returned, "to_pylist"):
        results = returned.to_pylist()
    elif hasattr(returned, "__array_interface__") and getattr(returned, "ndim", 0):
        # A view of a row would keep the whole array alive, and hide it from the memory budget.
        is_plain = returned.ndim == 1 and returned.dtype.kind not in "mMV"
        results = returned.tolist() if is_plain else [row.copy() for row in returned]
    if not isinstance(results, list | tuple) or len(results) != count:
        raise ProcessingError(
            f"The ahead= function returned {returned!r:.200} for a list of length {count}. With "
            "batch=, it must return a list with one result per value, in the same order, or such "
            "a NumPy or Arrow array."
        )
    return results


def _try_pickle(value: Any) -> bytes:
    try:
        return pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
    except Exception:  # noqa: BLE001 - any class may refuse in its own way
        return b""


def estimate_memory_bytes(values: Iterable[Any]) -> int:
    """Estimate how much memory would be freed if these values were dropped.

    Shared objects, such as the program's clients and caches, are not counted.
    """
    size, share, found = 0, 1, [*values]
    for _ in range(_DEPTH):
        size += share * sum(map(getsizeof, found))
        found = gc.get_referents(*found)
        if len(found) > _SAMPLE_SIZE:
            # A dict's keys and values alternate, so an odd step samples both.
            step = len(found) // _SAMPLE_SIZE | 1
            found, share = found[::step], share * step
        found = [each for each in found if getrefcount(each) <= _LISTED + 1]
        if not found:
            break
    return size
