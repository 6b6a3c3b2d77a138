"""The committed offsets of one consumer group, and those that open transactions hold pending."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import count
from typing import Final, NamedTuple

from confluent_kafka import KafkaError

from onceflow.ids import Partition
from onceflow.kafka.offsets import Committed
from onceflow.simulation.kafka.network import BrokerError, Reply
from onceflow.simulation.scheduler import Scheduler

METADATA_BYTES_MAX: Final = 4096
"""Kafka's default ``offset.metadata.max.bytes``."""

Offsets = dict[Partition, Committed]


class _Write(NamedTuple):
    """An offset and its position in the offsets topic. The last write wins, not the last commit."""

    position: int
    committed: Committed


class GroupOffsets:
    """The offsets of one group.

    A transaction's offsets are *decided* when its coordinator accepts the commit. Clients see them
    only when the control record has been written.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._positions = count()
        self._visible: dict[Partition, _Write] = {}
        self._decided: dict[Partition, _Write] = {}
        self._pending: dict[int, dict[Partition, _Write]] = {}
        self._stable_reads: list[tuple[Sequence[Partition], Reply[Offsets]]] = []

    def decided(self) -> Offsets:
        """Return the offsets of all decided commits."""
        return {partition: write.committed for partition, write in self._decided.items()}

    def commit_offsets(self, offsets: Mapping[Partition, Committed]) -> None:
        """Commit offsets outside a transaction."""
        writes = self._writes(offsets)
        _merge(self._visible, writes)
        _merge(self._decided, writes)

    def add_pending(self, producer_id: int, offsets: Mapping[Partition, Committed]) -> None:
        """Add offsets to the open transaction of a producer."""
        writes = self._writes(offsets)
        self._pending.setdefault(producer_id, {}).update(writes)

    def decide(self, producer_id: int) -> Offsets:
        """Record that a producer's pending offsets are committed, and return them."""
        writes = self._pending.get(producer_id, {})
        _merge(self._decided, writes)
        return {partition: write.committed for partition, write in writes.items()}

    def complete(self, producer_id: int, *, is_commit: bool) -> None:
        """Apply the control record of a producer's transaction."""
        writes = self._pending.pop(producer_id, {})
        if is_commit:
            _merge(self._visible, writes)
        waiting, self._stable_reads = self._stable_reads, []
        for partitions, reply in waiting:
            if reply.is_awaited:
                self.read_stable(partitions, reply)

    def read_latest(self, partitions: Sequence[Partition]) -> Offsets:
        """Return the visible offsets of those partitions that have one (OffsetFetch)."""
        return {p: self._visible[p].committed for p in partitions if p in self._visible}

    def read_stable(self, partitions: Sequence[Partition], reply: Reply[Offsets]) -> None:
        """Respond as soon as none of the partitions has a pending offset.

        Kafka responds with ``UNSTABLE_OFFSET_COMMIT``, and librdkafka silently asks again every few
        milliseconds. Holding the response back has the same effect with fewer events.
        """
        if any(p in writes for writes in self._pending.values() for p in partitions):
            self._scheduler.count("kafka.pending_offsets_read")
            self._stable_reads.append((partitions, reply))
        else:
            reply.send(self.read_latest(partitions))

    def forget_topic(self, topic: str) -> None:
        """Delete the offsets of a deleted topic."""
        for writes in (self._visible, self._decided, *self._pending.values()):
            for partition in [each for each in writes if each.topic == topic]:
                del writes[partition]

    def forget_all(self) -> None:
        """Delete the offsets of a deleted group."""
        for writes in (self._visible, self._decided, *self._pending.values()):
            writes.clear()

    def _writes(self, offsets: Mapping[Partition, Committed]) -> dict[Partition, _Write]:
        # confluent_kafka sends the metadata with a terminating zero byte.
        if any(len(each.metadata.encode()) + 1 > METADATA_BYTES_MAX for each in offsets.values()):
            raise BrokerError(KafkaError.OFFSET_METADATA_TOO_LARGE)
        position = next(self._positions)
        return {partition: _Write(position, each) for partition, each in offsets.items()}


def _merge(into: dict[Partition, _Write], writes: Mapping[Partition, _Write]) -> None:
    for partition, write in writes.items():
        if partition not in into or into[partition].position < write.position:
            into[partition] = write
