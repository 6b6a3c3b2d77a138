"""Decides whether a changelog partition has lost records, and whether a copy of it can be used.

A *copy* is a task's state store, the replica of a global table, or a table that an upgrade carries.
All of them follow these rules, and so do the commands that read changelogs.

A changelog does not show that records are missing. The evidence is a *checkpoint*, which describes
a record that is known to be committed. A checkpoint stays true when other workers or commands
append records without updating it. Only a *repair* (``onceflow state repair``, or a reset)
invalidates checkpoints. It starts a new *generation*, and older copies are then discarded.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple
from zlib import crc32

import msgspec

from onceflow.errors import DataAtRisk
from onceflow.ids import Partition


class ChangelogLoss(StrEnum):
    """Which records a changelog partition has lost."""

    HEAD = "head"
    """The oldest records, through retention or ``DeleteRecords``."""
    TAIL = "tail"
    """Records that were the newest, as after an unclean leader election."""
    TOPIC = "topic"
    """All records, because the topic was deleted and recreated."""


class RecordFingerprint(msgspec.Struct, frozen=True, array_like=True):
    """The checksums of a changelog record, and its time. A tombstone has no ``value_crc``."""

    key_crc: int
    value_crc: int | None
    timestamp_ms: int

    @classmethod
    def of(cls, key: bytes | None, value: bytes | None, timestamp_ms: int) -> RecordFingerprint:
        return cls(crc32(key or b""), None if value is None else crc32(value), timestamp_ms)

    def has_same_content(self, other: RecordFingerprint) -> bool:
        return (self.key_crc, self.value_crc) == (other.key_crc, other.value_crc)


class ChangelogCheckpoint(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a changelog partition is known to have contained.

    Attributes:
        offset: The offset after a committed record; 0 if no record is known.
        record: That record, if its content is known. It reveals a changelog that was truncated and
            has grown past ``offset`` again.
        log_start: The log start offset at which the changelog counted as complete.
        loss: A loss that was detected, and that later records may hide.
    """

    topic_id: str
    offset: int = 0
    record: RecordFingerprint | None = None
    log_start: int = 0
    generation: int = 0
    loss: ChangelogLoss | None = None


class ChangelogRepair(msgspec.Struct, frozen=True):
    """States that a changelog partition holds its whole table from ``log_start`` on.

    ``generation`` is the Unix time of the repair in milliseconds, and grows with each repair.
    """

    topic_id: str
    generation: int
    log_start: int


class ChangelogCopy(NamedTuple):
    """How far a copy reflects its changelog partition. The default is an empty copy.

    Attributes:
        position: The next offset to read.
        checkpoint: The last record that the copy received. After a kill, it may be beyond
            ``position``.
    """

    position: int = 0
    generation: int = 0
    checkpoint: ChangelogCheckpoint | None = None


@dataclass(frozen=True, slots=True)
class ChangelogStatus:
    """A changelog partition as it is now, and what the application has recorded about it.

    Attributes:
        is_permanent: Whether the table has no windows. Retention may delete old windows.
        has_retention: Whether the topic's settings may have deleted the records before ``low``.
        checkpoint: The recorded checkpoint, if it belongs to this topic and generation.
    """

    topic_id: str
    low: int
    high: int
    is_permanent: bool
    has_retention: bool = False
    is_recreated: bool = False
    checkpoint: ChangelogCheckpoint | None = None
    repair: ChangelogRepair | None = None

    @property
    def generation(self) -> int:
        return 0 if self.repair is None else self.repair.generation

    @property
    def complete_from(self) -> int:
        """The log start offset up to which deleted records do not count as lost."""
        if (known := self.repair or self.checkpoint) is not None:
            return known.log_start
        # The records were deleted before the first checkpoint: under Faust, or before a reset.
        return 0 if self.has_retention else self.low

    @property
    def has_lost_head(self) -> bool:
        return self.is_permanent and self.low > self.complete_from

    @property
    def may_have_lost_head(self) -> bool:
        """Whether records were deleted, at any time, without a repair afterwards."""
        return self.is_permanent and self.low > (self.repair.log_start if self.repair else 0)

    def is_superseded(self, copy: ChangelogCopy) -> bool:
        """Return whether the changelog was repaired after ``copy`` was made."""
        return copy.generation < self.generation

    def has_records_before(self, position: int, offset: int) -> bool:
        """Return whether a copy at ``position`` has all records before ``offset``."""
        # The offset after a worker's last record holds a transaction marker.
        is_last = self.checkpoint is not None and 0 < self.checkpoint.offset == position
        return position + is_last >= offset

    def list_checkpoints(self, copy: ChangelogCopy) -> list[ChangelogCheckpoint]:
        """Return the checkpoints that the changelog must satisfy, with the highest first."""
        if self.is_superseded(copy):
            copy = ChangelogCopy()
        recorded, own = self.checkpoint, copy.checkpoint
        if recorded and not recorded.loss and own and own.record and own.offset >= recorded.offset:
            recorded = None  # A truncation would have removed the later record too.
        known = [recorded, own, ChangelogCheckpoint(self.topic_id, copy.position)]
        return sorted(filter(None, known), key=lambda each: -each.offset)

    def merge_checkpoints(self, copy: ChangelogCopy) -> ChangelogCheckpoint:
        """Return the checkpoint that combines the recorded one with that of ``copy``."""
        known = self.list_checkpoints(copy)
        return msgspec.structs.replace(
            known[0],
            log_start=self.complete_from,
            generation=self.generation,
            loss=next((each.loss for each in known if each.loss), None),
        )


def may_miss_tombstones(caught_up_ms: int, now_ms: int, trusted_for_ms: int) -> bool:
    """Return whether compaction may have removed a tombstone written after ``caught_up_ms``.

    ``trusted_for_ms`` is half of the changelog's ``delete.retention.ms``.
    """
    return now_ms - caught_up_ms >= trusted_for_ms


def is_explained_by_compaction(
    offset: int,
    missing: RecordFingerprint,
    records: Iterable[tuple[int, RecordFingerprint]],
    *,
    is_old: bool,
) -> bool:
    """Return whether compaction can have removed the record that is missing at ``offset``.

    Compaction removes a record together with all earlier records of its key. A later record of the
    key remains, unless the last one was a tombstone that has expired.

    Args:
        offset: The offset of the missing record.
        missing: The missing record.
        records: The offsets and records from somewhere before ``offset`` to the changelog's end.
        is_old: Whether a tombstone that followed the record may have expired.
    """
    may_be_deleted = is_old or missing.value_crc is None
    for at, record in records:
        if record.key_crc == missing.key_crc:
            return at >= offset
        if at > offset and may_be_deleted:
            break
    return may_be_deleted


_DESCRIPTIONS = {
    ChangelogLoss.HEAD: "has lost its oldest records, through retention or a deletion",
    ChangelogLoss.TAIL: "has lost committed records at its end, as in an unclean leader election",
    ChangelogLoss.TOPIC: "was deleted and recreated",
}


def describe_losses(losses: Mapping[Partition, ChangelogLoss]) -> str:
    """Return a sentence that names each changelog partition and its loss."""
    parts = (f"{p.topic}[{p.number}] {_DESCRIPTIONS[loss]}" for p, loss in sorted(losses.items()))
    return f"The changelog {'; '.join(parts)}."


def build_loss_error(app_id: str, losses: Mapping[Partition, ChangelogLoss]) -> DataAtRisk:
    """Return the error with which a worker or a command refuses incomplete changelogs."""
    is_recreated = ChangelogLoss.TOPIC in losses.values()
    mirrored = "A move to a mirrored cluster needs other steps. " if is_recreated else ""
    return DataAtRisk(
        f"{describe_losses(losses)} If the table's entries were restored from it, their values "
        "would be lost. Keep all data directories, because a state store may be the only complete "
        f"copy. Stop the workers of {app_id}, and run 'onceflow state repair MODULE:APP --execute' "
        "for that application on their machines. To reprocess the input instead, run 'onceflow "
        f"reset MODULE:APP --execute'. {mirrored}See 'onceflow docs disaster-recovery'."
    )
