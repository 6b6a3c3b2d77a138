"""Passes log writes to the writer thread, and holds messages until the data is durable.

A vote or an acknowledgement (a "promise") may be sent only once the data behind it is on
disk. So each promise waits for its write. Writes complete in the order in which they were
submitted. A promise that has no write of its own still depends on all earlier writes, so
it waits for the newest write in flight.

A small write skips the thread if no other write is in flight, because passing it to the
thread and back would take about as long as the disk sync. Such a write blocks the event
loop, but the node would have to wait for it anyway. If the disk turns out to be slow, all
writes go to the thread for a while.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from onceflow_consensus.errors import StorageFailed
from onceflow_consensus.limits import QUICK_WRITE_BYTES, SLOW_DISK_BACKOFF_MS, SLOW_WRITE_MS
from onceflow_consensus.raft.messages import payload_bytes
from onceflow_consensus.replica import PeerMessage
from onceflow_consensus.server.client_connection import DurationHistogram
from onceflow_consensus.storage.durable_log import DurableLog, LogWriter, WriteRequest

if TYPE_CHECKING:
    Then = Callable[[], None] | None


_AVERAGE_WINDOW = 8
"""The approximate number of samples in the moving average of log write durations."""

_AVERAGE_AFTER_SLOW_S = 0.9 * SLOW_WRITE_MS / 1000
"""The reset value of the average write duration, used after the disk was found to be slow.

A disk counts as slow when the average exceeds ``SLOW_WRITE_MS``. The reset value is just below that
limit, so that one or two writes reveal a disk that is still slow.
"""


@dataclass(slots=True)
class _InFlightWrite:
    submitted_s: float
    promises: list[PeerMessage]
    then: Then


class WriteQueue:
    """Writes to a replica's log, and holds back messages until their writes are durable.

    Args:
        log: the log to write to.
        on_durable: called with the messages that may now be delivered, in order.
        run: called on the event loop when the writer thread has synced a batch of writes. It
            receives a function that completes these writes, and must call that function.
        on_failed: called once with the disk error. The node then stops.

    Attributes:
        durations: a histogram of the time from submitting a write until it is durable.
    """

    def __init__(
        self,
        log: DurableLog,
        on_durable: Callable[[tuple[PeerMessage, ...]], None],
        run: Callable[[Callable[[], None]], None],
        on_failed: Callable[[StorageFailed], None],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._log = log
        self._on_durable = on_durable
        self._in_flight: deque[_InFlightWrite] = deque()
        self._average_s = 0.0
        self._use_thread_until_s = 0.0
        self.durations = DurationHistogram()
        self.writes_count = 0
        self.syncs_count = 0
        call = self._loop.call_soon_threadsafe

        def on_written(batch: list[WriteRequest]) -> None:
            call(run, partial(self._on_writes_durable, batch))

        def on_write_failed(failure: StorageFailed) -> None:
            call(on_failed, failure)

        self._writer = LogWriter(log, on_written, on_write_failed)

    @property
    def oldest_wait_s(self) -> float:
        """The age of the oldest in-flight write, or zero if there is none."""
        if not self._in_flight:
            return 0.0
        return self._loop.time() - self._in_flight[0].submitted_s

    def submit(
        self, request: WriteRequest, promises: tuple[PeerMessage, ...], then: Then = None
    ) -> None:
        """Write a request to the log.

        Once the write is durable, ``then`` is called and the messages in ``promises`` (votes and
        acknowledgements) are delivered.
        """
        self.writes_count += 1
        if then is None and not self._in_flight and self._should_write_on_event_loop(request):
            self._write_on_event_loop(request, promises)
            return
        self._in_flight.append(_InFlightWrite(self._loop.time(), [*promises], then))
        self._writer.submit(request)

    def _should_write_on_event_loop(self, request: WriteRequest) -> bool:
        """Return whether to write on the event loop instead of the writer thread."""
        is_plain = request.raft_snapshot is None and request.own_snapshot is None
        return (
            is_plain
            and payload_bytes(request.entries) <= QUICK_WRITE_BYTES
            and self._loop.time() >= self._use_thread_until_s
        )

    def _write_on_event_loop(
        self, request: WriteRequest, promises: tuple[PeerMessage, ...]
    ) -> None:
        # No write is in flight, so the writer thread is not using the log.
        begin_s = self._loop.time()
        self._log.persist([request])
        end_s = self._loop.time()
        # Cap outliers at four times the limit, because a single pause means little.
        taken_s = min(end_s - begin_s, 4 * SLOW_WRITE_MS / 1000)
        self._average_s += (taken_s - self._average_s) / _AVERAGE_WINDOW
        if self._average_s > SLOW_WRITE_MS / 1000:
            self._average_s = _AVERAGE_AFTER_SLOW_S
            self._use_thread_until_s = end_s + SLOW_DISK_BACKOFF_MS / 1000
        self.syncs_count += 1
        self.durations.add(end_s - begin_s)
        self._log.taken(request)
        self._on_durable(promises)

    def deliver_after_pending_writes(self, promises: tuple[PeerMessage, ...]) -> None:
        """Hold back votes and acknowledgements until the writes in flight are durable.

        Use this for messages (``promises``) that need no write of their own, but may depend on
        an earlier write. If no write is in flight, they are delivered at once.
        """
        if self._in_flight:
            self._in_flight[-1].promises.extend(promises)
        else:
            self._on_durable(promises)

    def _on_writes_durable(self, batch: list[WriteRequest]) -> None:
        self.syncs_count += 1
        now_s = self._loop.time()
        for request in batch:
            item = self._in_flight.popleft()
            self.durations.add(now_s - item.submitted_s)
            self._log.taken(request)
            if item.then is not None:
                item.then()
            self._on_durable(tuple(item.promises))

    async def close(self) -> None:
        """Finish the in-flight writes and mark the log as closed cleanly."""
        await asyncio.to_thread(self._writer.close)
