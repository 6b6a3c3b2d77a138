"""A consumer group's committed offsets, and its pending offsets in open transactions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import count
from typing import Final, NamedTuple

from confluent_kafka import KafkaError

from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.simulation.kafka.network import BrokerError, ReplyHandle
from onceflow.simulation.scheduler import Scheduler

METADATA_BYTES_MAX: Final = 4096
"""Kafka's default ``offset.metadata.max.bytes``."""

Offsets = dict[Partition, OffsetAndMetadata]


class _OffsetCommitRecord(NamedTuple):
    """A record in the ``__consumer_offsets`` topic, which commits one partition's offset.

    ``position`` is the record's place in that topic. For each partition, the record written last
    wins. The order in which the transactions commit does not matter.
    """

    position: int
    committed: OffsetAndMetadata


class GroupOffsets:
    """The committed and pending offsets of one consumer group on the simulated broker.

    Offsets in a transaction pass through three states. They are *pending* while the transaction is
    open. They are *decided* once the transaction coordinator has accepted the commit. They are
    *visible* to clients once the commit marker has been written.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._positions = count()
        self._visible: dict[Partition, _OffsetCommitRecord] = {}
        self._decided: dict[Partition, _OffsetCommitRecord] = {}
        self._pending: dict[int, dict[Partition, _OffsetCommitRecord]] = {}
        self._stable_reads: list[tuple[Sequence[Partition], ReplyHandle[Offsets]]] = []

    def get_decided_offsets(self) -> Offsets:
        """Return the group's committed offsets, including those that clients cannot see yet.

        A transaction's offsets count as committed once the coordinator accepts the commit.
        Clients see them only after the transaction marker has been written.
        """
        return {partition: write.committed for partition, write in self._decided.items()}

    def commit_offsets(self, offsets: Mapping[Partition, OffsetAndMetadata]) -> None:
        """Commit offsets outside a transaction."""
        writes = self._create_offset_commit_records(offsets)
        _merge_offset_commit_records(self._visible, writes)
        _merge_offset_commit_records(self._decided, writes)

    def add_pending_offsets(
        self, producer_id: int, offsets: Mapping[Partition, OffsetAndMetadata]
    ) -> None:
        """Add offsets to the open transaction of a producer."""
        writes = self._create_offset_commit_records(offsets)
        self._pending.setdefault(producer_id, {}).update(writes)

    def mark_pending_offsets_committed(self, producer_id: int) -> Offsets:
        """Mark the offsets in a producer's open transaction as committed, and return them.

        Clients cannot see the offsets until `apply_control_record` is called.
        """
        writes = self._pending.get(producer_id, {})
        _merge_offset_commit_records(self._decided, writes)
        return {partition: write.committed for partition, write in writes.items()}

    def apply_control_record(self, producer_id: int, *, is_commit: bool) -> None:
        """Make a producer's pending offsets visible on a commit, or drop them on an abort.

        Then answer the offset requests that were waiting for the transaction to end.
        """
        writes = self._pending.pop(producer_id, {})
        if is_commit:
            _merge_offset_commit_records(self._visible, writes)
        waiting, self._stable_reads = self._stable_reads, []
        for partitions, reply in waiting:
            if reply.is_awaited:
                self.read_offsets_when_stable(partitions, reply)

    def read_visible_offsets(self, partitions: Sequence[Partition]) -> Offsets:
        """Return the committed offsets that clients can see (OffsetFetch).

        Partitions without a committed offset are left out.
        """
        return {p: self._visible[p].committed for p in partitions if p in self._visible}

    def read_offsets_when_stable(
        self, partitions: Sequence[Partition], reply: ReplyHandle[Offsets]
    ) -> None:
        """Respond with the committed offsets once no open transaction affects them."""
        if any(p in writes for writes in self._pending.values() for p in partitions):
            self._scheduler.count_path("kafka.pending_offsets_read")
            # Kafka responds with UNSTABLE_OFFSET_COMMIT, and librdkafka silently retries. Delaying
            # the response has the same effect with fewer events.
            self._stable_reads.append((partitions, reply))
        else:
            reply.send(self.read_visible_offsets(partitions))

    def delete_topic_offsets(self, topic: str) -> None:
        """Delete the offsets of a deleted topic."""
        for writes in (self._visible, self._decided, *self._pending.values()):
            for partition in [each for each in writes if each.topic == topic]:
                del writes[partition]

    def delete_all_offsets(self) -> None:
        """Delete the offsets of a deleted group."""
        for writes in (self._visible, self._decided, *self._pending.values()):
            writes.clear()

    def _create_offset_commit_records(
        self, offsets: Mapping[Partition, OffsetAndMetadata]
    ) -> dict[Partition, _OffsetCommitRecord]:
        # confluent_kafka sends the metadata with a terminating zero byte.
        if any(len(each.metadata.encode()) + 1 > METADATA_BYTES_MAX for each in offsets.values()):
            raise BrokerError(KafkaError.OFFSET_METADATA_TOO_LARGE)
        position = next(self._positions)
        return {
            partition: _OffsetCommitRecord(position, each) for partition, each in offsets.items()
        }


def _merge_offset_commit_records(
    into: dict[Partition, _OffsetCommitRecord], writes: Mapping[Partition, _OffsetCommitRecord]
) -> None:
    for partition, write in writes.items():
        if partition not in into or into[partition].position < write.position:
            into[partition] = write
