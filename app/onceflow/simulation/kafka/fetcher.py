"""Simulates how a consumer fetches records.

This covers the consumer's positions, its prefetched records, and the long poll on the broker.

A real consumer repeats its fetch request several times a second. A simulated request instead waits
on the broker until a partition log changes, so an idle consumer costs nothing. The consumer
replaces the request when its positions change.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from confluent_kafka import (
    OFFSET_BEGINNING,
    OFFSET_END,
    OFFSET_INVALID,
    TIMESTAMP_CREATE_TIME,
    TIMESTAMP_LOG_APPEND_TIME,
    KafkaError,
    KafkaException,
    Message,
)

from onceflow.ids import Partition
from onceflow.simulation.kafka.broker import BROKER_ID
from onceflow.simulation.kafka.client_base import BROKER_NAME, SimulatedClientCore
from onceflow.simulation.kafka.network import BrokerError, ReplyHandle, Request
from onceflow.simulation.kafka.partition_log import PartitionLog, StoredRecord

_SHORT_FETCH_PROBABILITY: Final = 0.1
"""The probability that a simulated fetch returns only a few of the available records.

A real broker does this at the end of a log segment.
"""

_SHORT_FETCH_BYTES: Final = 200

_RESET_OFFSETS: Final = {"earliest": OFFSET_BEGINNING, "latest": OFFSET_END}


class _EndOffsets(NamedTuple):
    last_stable_offset: int
    high_watermark: int


_UNKNOWN_ENDS: Final = _EndOffsets(OFFSET_INVALID, OFFSET_INVALID)


class _PartitionFetchResult(NamedTuple):
    """One partition's part of a fetch response."""

    records: list[StoredRecord]
    timestamp_type: int
    next_offset: int
    ends: _EndOffsets
    log_start_offset: int


_FetchResponse = dict[Partition, _PartitionFetchResult | int]


@dataclass(slots=True, eq=False)
class _PartitionFetchState:
    """The consumer's fetch progress in one assigned partition.

    Attributes:
        next_offset: The next offset to fetch. It may be a logical offset such as ``OFFSET_END``.
        position: The offset to fetch from if the prefetched records are dropped.
        app_offset: The offset after the last record that the application received. A seek resets it
            to ``OFFSET_INVALID``.
        version: A counter that is incremented to invalidate the prefetched records, for example by
            a seek.
        are_ends_current: Whether the partition's end offsets (``ends``) were fetched after the
            fetch position was last reset.
    """

    partition: Partition
    next_offset: int
    position: int
    app_offset: int = OFFSET_INVALID
    version: int = 0
    queued: int = 0
    ends: _EndOffsets = _UNKNOWN_ENDS
    log_start_offset: int = OFFSET_INVALID
    are_ends_current: bool = False
    eof_offset: int = OFFSET_INVALID
    is_halted: bool = False


class _PrefetchedChunk(NamedTuple):
    """Prefetched messages of one partition, and the next offset after these messages."""

    cursor: _PartitionFetchState
    version: int
    messages: list[Message]
    next_offset: int

    @property
    def is_current(self) -> bool:
        """Whether the prefetched messages may still be delivered.

        They become obsolete when their partition is paused or unassigned, or after a seek.
        """
        return self.version == self.cursor.version


class _LongPollFetchRequest:
    """A Fetch request that waits on the broker until records arrive or end offsets change.

    Attributes:
        unchanged_until_s: The time at which a change in a partition log last woke this
            request, or None if that has not happened. Until that time, the consumer had
            nothing new to fetch.
    """

    def __init__(
        self, client: SimulatedClientCore, cursors: Iterable[_PartitionFetchState]
    ) -> None:
        self.unchanged_until_s: float | None = None
        self._client = client
        self._wanted = {
            each.partition: (each.next_offset, each.ends if each.are_ends_current else None)
            for each in cursors
        }
        self._is_read_committed = client.settings.get("isolation.level") != "read_uncommitted"
        self._reply: ReplyHandle[_FetchResponse] | None = None
        self._watched: list[PartitionLog] = []

    @property
    def is_waiting(self) -> bool:
        return self._reply is not None and self._reply.is_awaited

    def handle(self, reply: ReplyHandle[_FetchResponse]) -> None:
        self.stop_watching_logs()
        response = self._read_partitions()
        if response:
            reply.send(response)
        elif reply.is_awaited:
            self._reply = reply
            self._watched = [*map(self._client.broker.get_log, self._wanted)]
            for log in self._watched:
                log.watchers[self._on_log_change] = None

    def stop_watching_logs(self) -> None:
        for log in self._watched:
            del log.watchers[self._on_log_change]
        self._reply, self._watched = None, []

    def _on_log_change(self) -> None:
        if self._reply is not None and self.is_waiting and self._client.process.is_alive:
            self.unchanged_until_s = self._client.scheduler.now
            self.handle(self._reply)
        else:
            self.stop_watching_logs()

    def _read_partitions(self) -> _FetchResponse:
        response: _FetchResponse = {}
        for partition, (offset, known) in self._wanted.items():
            try:
                fetched = self._read_log(self._client.broker.get_log(partition), offset, known)
            except BrokerError as error:
                response[partition] = error.code
            else:
                if fetched is not None:
                    response[partition] = fetched
        return response

    def _read_log(
        self, log: PartitionLog, offset: int, known: _EndOffsets | None
    ) -> _PartitionFetchResult | None:
        ends = _EndOffsets(log.last_stable_offset, log.high_watermark)
        end = ends.last_stable_offset if self._is_read_committed else ends.high_watermark
        if offset < 0:
            offset = self._resolve_logical_offset(log, offset, end)
        if not log.start_offset <= offset <= log.high_watermark:
            raise BrokerError(KafkaError.OFFSET_OUT_OF_RANGE)
        network = self._client.broker.network
        is_stalled = (
            log.partition in network.stalled_partitions
            and self._client.process not in network.unstalled_processes
        )
        if (offset >= end or is_stalled) and ends == known:
            return None
        size_bytes = int(self._client.settings.get("max.partition.fetch.bytes", 1_048_576))
        if network.random.random() < _SHORT_FETCH_PROBABILITY:
            size_bytes = _SHORT_FETCH_BYTES
        records, offset = log.read(offset, size_bytes, is_read_committed=self._is_read_committed)
        limit = network.fetch_records_max.get(log.partition.topic)
        limit = 0 if is_stalled else limit
        if limit is not None and len(records) > limit:
            records, offset = records[:limit], records[limit].offset
        kind = TIMESTAMP_LOG_APPEND_TIME if log.topic.has_append_time else TIMESTAMP_CREATE_TIME
        return _PartitionFetchResult(records, kind, offset, ends, log.start_offset)

    def _resolve_logical_offset(self, log: PartitionLog, offset: int, end: int) -> int:
        """Convert a logical offset, such as ``OFFSET_END``, to a real offset.

        A real client needs a separate request for this.
        """
        if offset == OFFSET_BEGINNING:
            return log.start_offset
        if offset == OFFSET_END:
            return end
        offsets = self._client.broker.offsets[self._client.settings["group.id"]]
        committed = offsets.read_visible_offsets([log.partition]).get(log.partition)
        return OFFSET_INVALID if committed is None else committed.offset or 0


class Fetcher:
    """Fetches and buffers the records of a consumer's assigned partitions.

    Attributes:
        chunks: the prefetched messages.
    """

    def __init__(self, client: SimulatedClientCore) -> None:
        self.chunks: deque[_PrefetchedChunk] = deque()
        self.cursors: dict[Partition, _PartitionFetchState] = {}
        self._client = client
        self._has_eof = str(client.settings.get("enable.partition.eof")).lower() == "true"
        # As in librdkafka, a partition stays paused when it is assigned again.
        self._paused: set[Partition] = set()
        self._is_suspended = False
        self._is_refresh_due = False
        self._poll: _LongPollFetchRequest | None = None
        self._request: Request[_FetchResponse] | None = None
        self._last_response_s: float | None = None

    def add_partitions(self, offsets: Mapping[Partition, int]) -> None:
        """Start fetching each of these partitions at its given offset."""
        if not offsets.keys().isdisjoint(self.cursors):
            raise KafkaException(KafkaError(KafkaError._CONFLICT, "Partition is already assigned"))
        self.cursors |= {
            p: _PartitionFetchState(p, offset, offset) for p, offset in offsets.items()
        }
        self._cancel_and_reschedule_fetch()

    def remove_partitions(self, partitions: Iterable[Partition]) -> None:
        """Stop fetching partitions."""
        for partition in partitions:
            if partition not in self.cursors:
                text = f"{partition} can't be unassigned since it is not in the current assignment"
                raise KafkaException(KafkaError(KafkaError._INVALID_ARG, text))
            self._discard_prefetched_records(self.cursors.pop(partition))

    def pause(self, partitions: Iterable[Partition]) -> None:
        """Pause fetching from these partitions, and drop their prefetched records."""
        for partition in partitions:
            self._paused.add(partition)
            if partition in self.cursors:
                self._discard_prefetched_records(self.cursors[partition])

    def resume(self, partitions: Iterable[Partition]) -> None:
        """Resume fetching from paused partitions."""
        self._paused.difference_update(partitions)
        self._cancel_and_reschedule_fetch()

    def seek(self, partition: Partition, offset: int) -> None:
        """Move the position of a partition to another offset."""
        cursor = self.cursors.get(partition)
        if cursor is None or cursor.is_halted:
            is_known = any(each.topic == partition.topic for each in self.cursors)
            code = KafkaError._STATE if is_known else KafkaError._UNKNOWN_PARTITION
            raise KafkaException(KafkaError(code, f"Failed to seek to offset {offset}"))
        cursor.position, cursor.app_offset = offset, OFFSET_INVALID
        cursor.eof_offset = OFFSET_INVALID
        self._discard_prefetched_records(cursor)

    def suspend_for_rebalance(self) -> None:
        """Drop all prefetched records, and stop fetching until `resume_after_rebalance`."""
        self._is_suspended = True
        for cursor in self.cursors.values():
            self._discard_prefetched_records(cursor)

    def resume_after_rebalance(self) -> None:
        """Resume delivery after a rebalance callback."""
        self._is_suspended = False
        self._cancel_and_reschedule_fetch()

    def take_messages(self, count: int) -> list[Message]:
        """Take up to ``count`` prefetched messages of one partition, and advance its position."""
        chunk = self.chunks.popleft()
        if len(chunk.messages) > count:
            rest = chunk.messages[count:]
            self.chunks.appendleft(chunk._replace(messages=rest))
            next_offset = rest[0].offset() or 0
            chunk = chunk._replace(messages=chunk.messages[:count], next_offset=next_offset)
        chunk.cursor.queued -= len(chunk.messages)
        if chunk.next_offset >= 0:
            chunk.cursor.position = chunk.cursor.app_offset = chunk.next_offset
        return chunk.messages

    def build_statistics(self) -> dict[str, Any]:
        """Return the ``brokers`` and ``topics`` sections of a statistics document."""
        topics: dict[str, Any] = {}
        for (topic, number), cursor in self.cursors.items():
            block = topics.setdefault(topic, {"topic": topic, "partitions": {}})
            block["partitions"][str(number)] = {
                "partition": number,
                "desired": True,
                "broker": BROKER_ID,
                "fetch_state": "none" if cursor.is_halted else "active",
                "fetchq_cnt": cursor.queued,
                "app_offset": cursor.app_offset,
                "next_offset": cursor.next_offset,
                "ls_offset": cursor.ends.last_stable_offset,
                "hi_offset": cursor.ends.high_watermark,
            }
        self._update_last_response_time()
        now = self._client.scheduler.now
        idle_us = (
            -1 if self._last_response_s is None else int((now - self._last_response_s) * 1_000_000)
        )
        state = "UP" if self._client.data.is_up else "DOWN"
        broker = {"nodeid": BROKER_ID, "state": state, "rxidle": idle_us}
        return {"brokers": {BROKER_NAME: broker}, "topics": topics}

    def _update_last_response_time(self) -> None:
        """Update the time of the last fetch response, which the client's statistics report."""
        # A real broker sends regular empty responses, so a waiting request counts as just answered.
        if self._poll is not None and self._poll.is_waiting:
            self._last_response_s = self._client.scheduler.now
        elif self._poll is not None and self._poll.unchanged_until_s is not None:
            self._last_response_s = self._poll.unchanged_until_s

    def _discard_prefetched_records(self, cursor: _PartitionFetchState) -> None:
        """Drop a partition's prefetched records and the fetch in flight."""
        cursor.version += 1
        cursor.next_offset, cursor.queued, cursor.are_ends_current = cursor.position, 0, False
        if self.chunks:
            self.chunks = deque(chunk for chunk in self.chunks if chunk.is_current)
        self._cancel_and_reschedule_fetch()

    def _cancel_and_reschedule_fetch(self) -> None:
        if self._poll is not None:
            self._update_last_response_time()
            self._poll.stop_watching_logs()
            self._client.data.cancel(self._request)
            self._poll = self._request = None
        if not self._is_refresh_due:
            self._is_refresh_due = True
            self._client.process.call_later(0.0, self._run_scheduled_fetch)

    def _run_scheduled_fetch(self) -> None:
        self._is_refresh_due = False
        self._fetch()

    def _fetch(self) -> None:
        cursors = [c for p, c in self.cursors.items() if not c.is_halted and p not in self._paused]
        if cursors and not self._is_suspended:
            self._poll = _LongPollFetchRequest(self._client, cursors)
            request = Request("Fetch", self._poll.handle, self._on_response, self._on_error)
            self._request = self._client.data.send(request)

    def _on_error(self, code: int) -> None:
        self._on_response(dict.fromkeys(self.cursors, code))

    def _on_response(self, response: _FetchResponse) -> None:
        self._poll = self._request = None
        self._last_response_s = self._client.scheduler.now
        for partition, fetched in response.items():
            if isinstance(fetched, int):
                self._on_partition_error(self.cursors[partition], fetched)
            else:
                self._on_records(self.cursors[partition], fetched)
        self._fetch()
        self._client.wake()

    def _on_records(self, cursor: _PartitionFetchState, fetched: _PartitionFetchResult) -> None:
        messages = [_to_message(record, fetched.timestamp_type) for record in fetched.records]
        has_advanced = 0 <= cursor.next_offset < fetched.next_offset or bool(messages)
        cursor.next_offset = fetched.next_offset
        cursor.ends, cursor.are_ends_current = fetched.ends, True
        cursor.log_start_offset = fetched.log_start_offset
        if has_advanced:
            self._enqueue(cursor, messages, fetched.next_offset)
        elif cursor.position < 0 and not cursor.queued:
            cursor.position = fetched.next_offset
        is_uncommitted = self._client.settings.get("isolation.level") == "read_uncommitted"
        end = fetched.ends.high_watermark if is_uncommitted else fetched.ends.last_stable_offset
        if self._has_eof and cursor.next_offset == end != cursor.eof_offset:
            cursor.eof_offset = end
            self._enqueue_error(cursor, KafkaError(KafkaError._PARTITION_EOF))

    def _on_partition_error(self, cursor: _PartitionFetchState, code: int) -> None:
        error = KafkaError(code)
        if code == KafkaError.OFFSET_OUT_OF_RANGE:
            self._client.scheduler.count_path("kafka.offset_out_of_range")
            reset = self._client.settings.get("auto.offset.reset", "latest")
            if reset in _RESET_OFFSETS:
                cursor.next_offset, cursor.are_ends_current = _RESET_OFFSETS[reset], False
                return
            text = (
                f"fetch failed due to requested offset not available on the broker: {error.str()}"
            )
            error = KafkaError(KafkaError._AUTO_OFFSET_RESET, text)
        cursor.is_halted = True
        self._enqueue_error(cursor, error)

    def _enqueue_error(self, cursor: _PartitionFetchState, error: KafkaError) -> None:
        message = Message(*cursor.partition, cursor.next_offset, error=error)
        self._enqueue(cursor, [message], OFFSET_INVALID)

    def _enqueue(
        self, cursor: _PartitionFetchState, messages: list[Message], next_offset: int
    ) -> None:
        if messages or cursor.queued:
            cursor.queued += len(messages)
            self.chunks.append(_PrefetchedChunk(cursor, cursor.version, messages, next_offset))
        else:
            # The fetch skipped only control records and aborted records.
            self.chunks = deque(chunk for chunk in self.chunks if chunk.cursor is not cursor)
            cursor.position = cursor.app_offset = next_offset


def _to_message(record: StoredRecord, timestamp_type: int) -> Message:
    topic, number, offset, key, value, timestamp_ms, headers = record
    own_headers: Any = headers and [*headers]
    timestamp = timestamp_type, timestamp_ms
    return Message(topic, number, offset, key, value, own_headers, None, timestamp)
