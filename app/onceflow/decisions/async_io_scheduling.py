"""Decides when async I/O calls start, and when their records reach the agent.

An agent's ``ahead=`` function is called for records before the agent receives them, for
example to query an external service. These calls run concurrently.

Calls start in offset order, round-robin across partitions. If calls are ordered by key, a
record's call waits for the calls of all earlier records with that key. Agents receive the
records of a partition in order. A record may therefore have to wait for an earlier record,
even though its own call has completed. A completed record can *hold* its key until the agents
have processed it, so that the key's next call sees its effects.

A call's result stays in memory until its record is committed. All partitions share one
memory budget. A partition may start a call only while it uses less memory than is still
free. So a stalled partition can take at most about half of the budget, and cannot starve
the other partitions. As an exception, a call can exceed the budget if the agent has
nothing else to read.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from typing import NamedTuple

from onceflow.ids import MIN_OFFSET, Partition


class AsyncCallRecords(NamedTuple):
    """Identifies the records of one async I/O call, by partition and offsets (ascending)."""

    partition: Partition
    offsets: list[int]


@dataclass(slots=True)
class ResultMemoryBudget:
    """The memory that is still available for the results of async I/O calls.

    All agents of a worker share this budget.
    """

    free_bytes: float


@dataclass(slots=True)
class _PartitionCallQueue:
    """The queued, running and completed async I/O calls of one partition.

    Fields:
        uncommitted: the offsets of all uncommitted records, in order.
        completed: maps the offset of each finished record to the size of its result. A record
            is finished when it needs no further call.
        size_bytes: the total size of the results in ``completed``.
        ready: a heap of the offsets whose calls may start.
        keys: the key of each record that is unfinished or in ``holding``, by offset. It is used
            only if calls are ordered by key.
        holding: the offset of the finished record that holds each key.
        awaited: the keys in ``holding`` for which another record waits.
        waiting_by_key: for each key, the offsets that wait for the key's current call.
        batch_limits: maps the offset of each record whose call failed to the maximum batch
            size for the retry.
        retries: the offsets in ``ready`` that wait for a retry.
        running: the number of calls in flight.
        urgent_offset: the offset of the record that the agent is waiting for. This record's
            call may start even if the memory budget is used up.
    """

    uncommitted: deque[int] = field(default_factory=deque[int])
    completed: dict[int, int] = field(default_factory=dict[int, int])
    size_bytes: int = 0
    ready: list[int] = field(default_factory=list[int])
    keys: dict[int, bytes] = field(default_factory=dict[int, bytes])
    waiting_by_key: dict[bytes, deque[int]] = field(default_factory=dict[bytes, deque[int]])
    holding: dict[bytes, int] = field(default_factory=dict[bytes, int])
    awaited: dict[bytes, None] = field(default_factory=dict[bytes, None])
    batch_limits: dict[int, int] = field(default_factory=dict[int, int])
    retries: set[int] = field(default_factory=set[int])
    running: int = 0
    urgent_offset: int | None = None


class AsyncCallScheduler:
    """Decides the order in which the async I/O calls of one agent start.

    Args:
        concurrency: the maximum number of calls in flight.
        batch_size: the maximum number of records per call.
        budget: the memory budget for call results, which all agents of the worker share.
    """

    def __init__(self, concurrency: int, batch_size: int, budget: ResultMemoryBudget) -> None:
        self._concurrency = concurrency
        self._batch_size = batch_size
        self._budget = budget
        self.reserved = 0
        """The number of slots that are taken by something other than the calls in flight."""
        self.last_offsets: dict[Partition, int] | None = None
        """While the worker drains, the last offset of each partition whose call may start."""
        self._average_bytes = 0.0
        """The moving average of the size of call results.

        It is used to estimate how much memory the calls in flight will need.
        """
        self._partitions: dict[Partition, _PartitionCallQueue] = {}
        self._ready_partitions: dict[Partition, None] = {}
        """The partitions that have a call ready to start, in round-robin order."""

    @property
    def running(self) -> int:
        """The number of calls in flight."""
        return sum([line.running for line in self._partitions.values()])

    def add_record(self, partition: Partition, offset: int, key: bytes | None = None) -> bool:
        """Queue an async call for the next record of a partition, and return True.

        Return False and queue nothing if the record was already added. If ``key`` is given, the
        call waits for the calls of earlier records with that key.
        """
        calls = self._partitions.setdefault(partition, _PartitionCallQueue())
        if calls.uncommitted and offset <= calls.uncommitted[-1]:
            # The record was read again after an abort.
            return False
        calls.uncommitted.append(offset)
        self._enqueue(partition, offset, key)
        return True

    def add_record_without_call(self, partition: Partition, offset: int) -> None:
        """Add the next record of a partition as completed, unless it was already added."""
        calls = self._partitions.setdefault(partition, _PartitionCallQueue())
        if not calls.uncommitted or offset > calls.uncommitted[-1]:
            calls.uncommitted.append(offset)
            self.mark_record_completed(partition, offset)

    def _enqueue(self, partition: Partition, offset: int, key: bytes | None) -> None:
        calls = self._partitions[partition]
        if key is not None:
            calls.keys[offset] = key
            if key in calls.waiting_by_key:
                calls.waiting_by_key[key].append(offset)
                if key in calls.holding:
                    calls.awaited[key] = None
                return
            calls.waiting_by_key[key] = deque()
        self._mark_record_ready_for_call(partition, offset)

    def _mark_record_ready_for_call(self, partition: Partition, offset: int) -> None:
        heappush(self._partitions[partition].ready, offset)
        self._ready_partitions.setdefault(partition)

    def may_call(self, partition: Partition, offset: int) -> bool:
        """Return False if the worker drains, and the record is left to the next owner."""
        return self.last_offsets is None or offset <= self.last_offsets.get(partition, MIN_OFFSET)

    def start_next_call(self, *, only_retries: bool = False) -> AsyncCallRecords | None:
        """Start the next call and return its records, or None if no call may start now."""
        running = self.running
        if running + self.reserved >= self._concurrency:
            return None
        for partition in self._ready_partitions:
            calls = self._partitions[partition]
            ready = sorted(calls.retries) if only_retries else calls.ready
            if not (ready and self.may_call(partition, ready[0])):
                continue
            if (has_room := self._has_room(calls, running)) or ready[0] == calls.urgent_offset:
                break
        else:
            return None
        offsets, limit = list[int](), self._batch_size if has_room else 1
        while ready and self.may_call(partition, ready[0]):
            limit = min(limit, calls.batch_limits.get(ready[0], limit))
            if len(offsets) >= limit:
                break
            offsets.append(heappop(ready))
        return (
            self.start_call(partition, offsets) if only_retries else self._start(partition, offsets)
        )

    def _has_room(self, calls: _PartitionCallQueue, running: int) -> bool:
        left_bytes = self._budget.free_bytes - running * self._average_bytes
        return calls.size_bytes + calls.running * self._average_bytes < left_bytes

    def list_startable_partitions(self) -> list[Partition]:
        """Return the partitions that have a record to call for, and memory for its result."""
        running = self.running
        return [e for e in self._ready_partitions if self._has_room(self._partitions[e], running)]

    def iter_ready(self, partition: Partition, is_newest_first: bool) -> Iterator[int]:  # noqa: FBT001
        """Yield the offsets whose calls may start, roughly in order."""
        ready = self._partitions[partition].ready
        offsets = reversed(ready) if is_newest_first else ready
        return (each for each in offsets if self.may_call(partition, each))

    def start_call(self, partition: Partition, offsets: list[int]) -> AsyncCallRecords:
        """Start a call for these ready records, out of turn."""
        ready = self._partitions[partition].ready
        for offset in offsets:
            ready.remove(offset)
        heapify(ready)
        return self._start(partition, offsets)

    def _start(self, partition: Partition, offsets: list[int]) -> AsyncCallRecords:
        calls = self._partitions[partition]
        del self._ready_partitions[partition]
        if calls.ready:
            self._ready_partitions[partition] = None
        calls.retries.difference_update(offsets)
        calls.running += 1
        return AsyncCallRecords(partition, offsets)

    def on_call_returned(self, partition: Partition, size_bytes: int = 0) -> None:
        """Record that an async call has returned or failed, so that another call may start.

        ``size_bytes`` is the size of the call's result.
        """
        self._partitions[partition].running -= 1
        self._average_bytes += (size_bytes - self._average_bytes) / 8

    def mark_record_completed(
        self, partition: Partition, offset: int, size_bytes: int = 0, *, holds_key: bool = False
    ) -> None:
        """Mark a record's async call as complete, so that the agent can receive the record.

        ``size_bytes`` is the size of the call's result, which counts against the memory budget.
        """
        calls = self._partitions[partition]
        calls.completed[offset] = size_bytes
        self._charge_budget(calls, size_bytes)
        calls.batch_limits.pop(offset, None)
        if offset in calls.keys:
            waiting = calls.waiting_by_key[key := calls.keys[offset]]
            # An earlier record whose call is repeated must not wait for this record's commit.
            if holds_key and min(waiting, default=offset) >= offset:
                calls.holding[key] = offset
                if waiting:
                    calls.awaited[key] = None
            else:
                self._release_key(partition, offset)

    def is_holding_keys(self, partition: Partition) -> bool:
        """Return whether a finished record of the partition holds its key."""
        return partition in self._partitions and bool(self._partitions[partition].holding)

    def release_held_keys(self) -> None:
        """Let the calls start that wait for their predecessors to be processed."""
        for partition, calls in self._partitions.items():
            for offset in sorted(calls.holding.values()):
                self._release_key(partition, offset)

    def list_awaiting_partitions(self) -> list[Partition]:
        """Return the partitions in which a call waits for a record that holds its key."""
        return [partition for partition, calls in self._partitions.items() if calls.awaited]

    def list_awaited_keys(self, partition: Partition, end_offset: int) -> list[bytes]:
        """Return the keys that records before ``end_offset`` hold, and that a call waits for."""
        calls = self._partitions[partition]
        return [key for key in calls.awaited if calls.holding[key] < end_offset]

    def release_key(self, partition: Partition, key: bytes) -> None:
        """Let a key's next call start before the commit of the record that holds the key."""
        self._release_key(partition, self._partitions[partition].holding[key])

    def _release_key(self, partition: Partition, offset: int) -> None:
        calls = self._partitions[partition]
        key = calls.keys.pop(offset)
        calls.holding.pop(key, None)
        calls.awaited.pop(key, None)
        if calls.waiting_by_key[key]:
            self._mark_record_ready_for_call(partition, calls.waiting_by_key[key].popleft())
        else:
            del calls.waiting_by_key[key]

    def _charge_budget(self, calls: _PartitionCallQueue, size_bytes: int) -> None:
        calls.size_bytes += size_bytes
        self._budget.free_bytes -= size_bytes

    def requeue_completed_record(
        self, partition: Partition, offset: int, key: bytes | None = None
    ) -> None:
        """Discard the result of a record's completed async call, and queue the call again."""
        calls = self._partitions[partition]
        self._charge_budget(calls, -calls.completed.pop(offset))
        if key is not None and key in calls.holding:
            if calls.holding[key] == offset:
                del calls.holding[key]
                calls.awaited.pop(key, None)
            self._mark_record_ready_for_call(partition, offset)
        else:
            self._enqueue(partition, offset, key)

    @property
    def blocked_partitions(self) -> list[Partition]:
        """The partitions that cannot start a call because the memory budget is used up.

        The value is valid only after `start_next_call` has returned None.
        """
        return [*self._ready_partitions] if self.running < self._concurrency else []

    def exempt_record_from_memory_budget(self, partition: Partition, offset: int) -> None:
        """Let a record's async call start even if the memory budget is used up.

        Use this for the record that the agent is waiting for. The agent cannot continue
        until that call has finished.
        """
        calls = self._partitions.get(partition)
        if calls is not None:
            calls.urgent_offset = offset

    def schedule_retry(self, partition: Partition, offset: int, together: int) -> None:
        """Queue the record at ``offset`` for a retry, after its async call has failed.

        The retry may be a batch call. ``together`` is the maximum number of records in the
        batch.
        """
        self._partitions[partition].batch_limits[offset] = together
        self._partitions[partition].retries.add(offset)
        self._mark_record_ready_for_call(partition, offset)

    def put_back(self, partition: Partition, offset: int) -> None:
        """Queue a record again as if no call had been made for it."""
        self._mark_record_ready_for_call(partition, offset)

    def count_deliverable(self, partition: Partition, offsets: Sequence[int]) -> int:
        """Return how many of the records at ``offsets`` can be delivered to the agent now.

        Counting stops at the first record whose async call has not completed.
        """
        calls = self._partitions.get(partition)
        if calls is None:
            return 0
        return next(
            (n for n, each in enumerate(offsets) if each not in calls.completed), len(offsets)
        )

    def get_first_uncommitted_offset(self, partition: Partition) -> int | None:
        """Return the partition's first uncommitted offset, or None if there is none."""
        calls = self._partitions.get(partition)
        return calls.uncommitted[0] if calls is not None and calls.uncommitted else None

    def pop_committed_offsets(self, partition: Partition, offset: int) -> list[int]:
        """Stop tracking the records below the committed ``offset``, and return their offsets.

        The memory of their results returns to the budget. The removal stops at the first record
        whose async call has not completed.
        """
        calls, gone = self._partitions.get(partition), list[int]()
        while calls is not None and calls.uncommitted and calls.uncommitted[0] < offset:
            if calls.uncommitted[0] not in calls.completed:
                break
            gone.append(calls.uncommitted.popleft())
            self._charge_budget(calls, -calls.completed.pop(gone[-1]))
            if (key := calls.keys.get(gone[-1])) is not None and calls.holding.get(key) == gone[-1]:
                self._release_key(partition, gone[-1])
        return gone

    def cancel_queued_calls(self, partitions: Iterable[Partition]) -> None:
        """Cancel the queued async calls of these partitions.

        Records whose calls have already completed can still be delivered to the agent.
        """
        for partition in partitions:
            self._ready_partitions.pop(partition, None)
            calls = self._partitions.get(partition)
            if calls is not None:
                self._partitions[partition] = _PartitionCallQueue(
                    calls.uncommitted, calls.completed, calls.size_bytes
                )

    def drop_partitions(self, partitions: Iterable[Partition]) -> None:
        """Forget partitions that this worker lost."""
        for partition in partitions:
            self._ready_partitions.pop(partition, None)
            calls = self._partitions.pop(partition, None)
            if calls is not None:
                self._charge_budget(calls, -calls.size_bytes)
