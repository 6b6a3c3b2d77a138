"""What a command that locks out the workers commits when it has finished."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

from onceflow.decisions.rescale_plan import RescaleState
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.ids import Incarnation, Partition
from onceflow.kafka.cli_transaction_writer import SAFE_BATCH_BYTES
from onceflow.operate.stopped_app.guards import RESET_GUARD


class TableResetMode(StrEnum):
    """Whether the reset empties the tables."""

    EMPTIED = "emptied"
    KEPT = "kept"


class CommittedOffsetChange(NamedTuple):
    """A partition's committed offset before and after a reset."""

    partition: Partition
    before: int | None
    after: int


class PreservedOffsetMetadata(NamedTuple):
    """The metadata that is kept for a partition when a reset does not empty the tables.

    Fields:
        marker: The encoded offset metadata (commit marker), which includes the watermark. ""
            if no metadata is known.
        tables: The materialized tables that have received all records of the partition so
            far, or None if unknown. The names come from the ``OffsetBackupRecord``.
        delay_ms, held_ms: See ``OffsetBackupRecord``. A reset does not keep them.
    """

    marker: str = ""
    tables: tuple[str, ...] | None = None
    delay_ms: int | None = None
    held_ms: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class LockoutPlan:
    """The offsets, metadata records and local stores that `lock_out_workers` changes.

    Attributes:
        moves: The changes of committed offsets, sorted by partition.
        topic_ids: The current Kafka id of each topic. Empty if the application has no offset backup
            topic.
        directories: The directories on this machine whose state stores are removed.
        to_fence: The worker instances that must be fenced, because they did not release their
            partitions.
        known_topics: The topics whose metadata record in the offset backup topic is deleted.
        has_past: Whether the application has a state history, which ends here.
        notes: Additional (key, value) records to write to the offset backup topic.
        first_id_records: The records that preserve the topic ids on which idempotency keys depend.
        key_range_records: The records that preserve what the replaced backups imply for those keys.
        table_records: The records that describe the tables that are not emptied.
        guard: The guard prefix of the command that executes this plan.
        backs_up_guard: Whether the guard is also written to the offset backup. A rescale needs the
            old backup until its last step, and its progress record keeps workers out instead.
    """

    app_id: str
    moves: Sequence[CommittedOffsetChange]
    stays: Mapping[Partition, PreservedOffsetMetadata]
    tables: TableResetMode
    topic_ids: Mapping[str, str]
    directories: Sequence[Path] = ()
    to_fence: Sequence[Incarnation] = ()
    known_topics: frozenset[str] = frozenset()
    has_past: bool = False
    notes: Sequence[tuple[bytes, bytes | None]] = ()
    first_id_records: Sequence[MetadataRecord] = ()
    key_range_records: Sequence[MetadataRecord] = ()
    table_records: Sequence[MetadataRecord] = ()
    rescale: RescaleState | None = None
    batch_bytes: int = SAFE_BATCH_BYTES
    guard: str = RESET_GUARD
    backs_up_guard: bool = True
