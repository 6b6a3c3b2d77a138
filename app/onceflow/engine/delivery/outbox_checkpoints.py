"""Stores an outbox's checkpoints, and the offsets of its dead letters, as metadata records.

Both must survive a database that loses commits, so they are in the offset backup topic. The owner
of a partition writes them in its ordinary Kafka transactions.

The dead-lettered offsets are bitmaps, one record for each block of offsets that has any. A bit is
committed together with its dead-letter record, and a block is deleted with its messages.

A worker without the sink writes a *removal record* with the outbox's topic id. If that topic is
then deleted, its checkpoints do not apply to a later sink of the same name.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Final

from onceflow.decisions.outbox_checkpoint import OutboxCheckpoint
from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords
from onceflow.engine.metadata.values import DeadLetterBitmap
from onceflow.environment import env
from onceflow.ids import Partition, is_same_topic

_BLOCK_OFFSETS: Final = 4096
"""The offsets in one bitmap, which then has at most 1 KiB of text."""

CHECKPOINT_INTERVAL_S = 30.0
"""How often changed checkpoints are written. The offset backup has the same rate."""

type _Blocks = dict[tuple[int, int], int]
"""Maps a partition number and a block number to a bitmap."""


def encode_removals(
    metadata: MetadataRecords, declared: Mapping[str, str]
) -> Iterator[MetadataRecord]:
    """Yield removal records for undeclared outboxes, and tombstones for those that are back.

    ``declared`` maps the application's outbox topics to their ids.
    """
    for partition, at in sorted(metadata.scan(kinds.OUTBOX_CHECKPOINT).items()):
        topic, removed_id = partition.topic, metadata.get(kinds.OUTBOX_REMOVAL, partition)
        if topic not in declared and removed_id != at.topic_id:
            yield kinds.OUTBOX_REMOVAL.encode(partition, at.topic_id)
        elif topic in declared and removed_id == declared[topic]:
            yield kinds.OUTBOX_REMOVAL.encode(partition, None)


def _encode_block(partition: Partition, topic_id: str, block: int, bits: int) -> MetadataRecord:
    bitmap = DeadLetterBitmap(topic_id, bits) if bits else None
    return kinds.OUTBOX_DEAD_LETTERS.encode((partition, block), bitmap)


def _find_blocks(metadata: MetadataRecords, topic: str, topic_id: str) -> _Blocks:
    return {
        (partition.number, block): at.bits
        for (partition, block), at in metadata.scan(kinds.OUTBOX_DEAD_LETTERS).items()
        if partition.topic == topic and is_same_topic(at.topic_id, topic_id)
    }


def list_dead_lettered(
    metadata: MetadataRecords, topic: str, topic_id: str
) -> Iterator[tuple[int, int]]:
    """Yield the partition number and offset of each outbox message that has a dead letter."""
    for (number, block), bits in _find_blocks(metadata, topic, topic_id).items():
        for bit in range(bits.bit_length()):
            if bits >> bit & 1:
                yield number, block * _BLOCK_OFFSETS + bit


def encode_dead_letter_cutoff(
    metadata: MetadataRecords, partition: Partition, topic_id: str, end: int
) -> Iterator[MetadataRecord]:
    """Yield records that clear the dead-lettered offsets from a partition's ``end`` onwards.

    A partition that has lost its last messages gives their offsets to new ones.
    """
    for (number, block), bits in _find_blocks(metadata, partition.topic, topic_id).items():
        kept = max(0, end - block * _BLOCK_OFFSETS)
        if number == partition.number and bits >> kept:
            yield _encode_block(partition, topic_id, block, bits & ((1 << kept) - 1))


class OutboxCheckpointStore:
    """Keeps the checkpoints and dead-lettered offsets of the partitions that a worker delivers."""

    def __init__(self, backup: OffsetBackup, topic: str, retention_ms: int) -> None:
        self.backup = backup
        self._topic = topic
        self._topic_id = ""
        self._retention_ms = retention_ms
        self._owned: dict[int, OutboxCheckpoint] = {}
        self._stored: dict[int, OutboxCheckpoint | None] = {}
        self._stored_s = float("-inf")
        self._blocks: _Blocks = {}
        self._trimmed_to: dict[int, int] = {}
        self._uncommitted: tuple[dict[int, OutboxCheckpoint], _Blocks] = ({}, {})

    def get(self, number: int) -> OutboxCheckpoint | None:
        """Return the newest checkpoint that this worker knows for any partition."""
        partition = Partition(self._topic, number)
        return self._owned.get(number) or self.backup.store.get(kinds.OUTBOX_CHECKPOINT, partition)

    def get_applicable(self, number: int, scope: str, topic_id: str) -> OutboxCheckpoint | None:
        """Like `get`, but ignore the checkpoint of a sink that was removed with its topic."""
        at = self.get(number)
        if at is None or at.scope != scope or is_same_topic(at.topic_id, topic_id):
            return at
        removed_id = self.backup.store.get(kinds.OUTBOX_REMOVAL, Partition(self._topic, number))
        return None if removed_id == at.topic_id else at

    async def assign(self, numbers: frozenset[int], first: OutboxCheckpoint) -> None:
        """Own exactly these partitions. ``first`` is for partitions without a checkpoint.

        Raises:
            OffsetsPending: an open transaction hides the records of the last owner; try again.
        """
        self._owned = {number: at for number, at in self._owned.items() if number in numbers}
        self._topic_id, added = first.topic_id, numbers - self._owned.keys()
        metadata = NO_METADATA
        if added and self.backup.is_enabled:
            metadata = await self.backup.read_metadata()
        for number in sorted(added):
            at = self._stored[number] = metadata.get(
                kinds.OUTBOX_CHECKPOINT, Partition(self._topic, number)
            )
            is_ours = at is not None and is_same_topic(at.topic_id, first.topic_id)
            self._owned[number] = replace(at, identity=first.identity) if at and is_ours else first
        for key, bits in _find_blocks(metadata, self._topic, first.topic_id).items():
            self._blocks[key] = self._blocks.get(key, 0) | bits

    def record_progress(self, number: int, offset: int) -> int:
        """Record the offset in an owned partition's progress row, and return the previous one."""
        before = self._owned[number]
        self._owned[number] = before.move_to(offset, wall_ms(), self._retention_ms)
        return before.offset

    def find_expired_offsets(self) -> dict[int, int]:
        """Return the offsets before which the messages have outlived the retention."""
        at_ms = wall_ms() - self._retention_ms
        expired = {number: at.find_offset_applied_by(at_ms) for number, at in self._owned.items()}
        return {n: offset for n, offset in expired.items() if offset > 0}

    def record_trim(self, offsets: Mapping[int, int]) -> None:
        """Record that the messages before these offsets are deleted."""
        self._trimmed_to.update(offsets)

    def find_dead_lettered(self, number: int, offsets: Iterable[int]) -> int | None:
        """Return the index of the first offset that has a committed dead letter, if any."""
        for index, offset in enumerate(offsets if self._blocks else ()):
            block, bit = divmod(offset, _BLOCK_OFFSETS)
            if self._blocks.get((number, block), 0) >> bit & 1:
                return index
        return None

    def is_commit_due(self) -> bool:
        """Return whether a checkpoint should be written, even if the worker is idle."""
        is_time = env.monotonic() - self._stored_s > CHECKPOINT_INTERVAL_S
        for number, at in self._owned.items():
            stored = self._stored[number]
            if stored is None or stored.has_row != at.has_row or at.offset < stored.offset:
                return True
            if is_time and at != stored:
                return True
        return False

    def build_records(
        self, dead_letters: Iterable[tuple[int, int]], *, is_release: bool
    ) -> list[MetadataRecord]:
        """Return the metadata records for the transaction that is about to commit.

        ``dead_letters`` has the partition number and offset of each dead letter in the transaction.
        """
        changed: dict[int, OutboxCheckpoint] = {}
        blocks: _Blocks = {}
        if is_release or self.is_commit_due():
            changed = {n: at for n, at in self._owned.items() if at != self._stored[n]}
            blocks = {
                (number, block): 0
                for number, block in self._blocks
                if (block + 1) * _BLOCK_OFFSETS <= self._trimmed_to.get(number, 0)
            }
        for number, offset in dead_letters:
            key = number, offset // _BLOCK_OFFSETS
            blocks[key] = blocks.get(key, self._blocks.get(key, 0)) | 1 << offset % _BLOCK_OFFSETS
        self._uncommitted = changed, blocks
        return [
            *(
                kinds.OUTBOX_CHECKPOINT.encode(Partition(self._topic, n), at)
                for n, at in changed.items()
            ),
            *(
                _encode_block(Partition(self._topic, number), self._topic_id, block, bits)
                for (number, block), bits in blocks.items()
            ),
        ]

    def mark_committed(self) -> None:
        """Record that the result of the last `build_records` call is committed."""
        changed, blocks = self._uncommitted
        self.discard_uncommitted()
        if changed:
            self._stored.update(changed)
            self._stored_s = env.monotonic()
        for key, bits in blocks.items():
            if bits:
                self._blocks[key] = self._blocks.get(key, 0) | bits
            else:
                self._blocks.pop(key, None)

    def discard_uncommitted(self) -> None:
        self._uncommitted = {}, {}
