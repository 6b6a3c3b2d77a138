"""The offsets, changelogs and metadata from which commands plan a change of state."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from onceflow.decisions.commit.offset_metadata_codec import (
    OffsetBackupRecord,
)
from onceflow.decisions.rescale_plan import RescaleState
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords
from onceflow.engine.runtime.topology_description import Topology
from onceflow.ids import Partition
from onceflow.kafka.admin import GroupMember
from onceflow.kafka.cli_transaction_writer import SAFE_BATCH_BYTES
from onceflow.kafka.committed_offsets import OffsetAndMetadata


class OffsetBounds(NamedTuple):
    """The range within which a reset can set a partition's committed offset.

    ``low`` and ``high`` are the start and end offsets. ``at_time`` is the first offset at or after
    the time that the user requested, or None.
    """

    low: int
    high: int
    at_time: int | None = None


class ChangelogInfo(NamedTuple):
    """The name, partitions and size of a table's changelog topic.

    ``offsets`` is the size: end offset minus start offset, summed over all partitions.
    ``partitions`` is empty if the topic does not exist.
    """

    table: str
    topic: str
    partitions: Sequence[Partition]
    offsets: int


@dataclass(frozen=True, slots=True)
class StoppedAppState:
    """The current state of a stopped application, from which a reset is planned.

    Attributes:
        committed: The consumer group's committed offsets and their metadata. Input
            partitions are included even if they have no offset.
        bounds: The start and end offsets of the partitions that still exist.
        open_on: The changelog partitions that have an open transaction.
        is_pending: Whether an open transaction includes offsets of the consumer group.
        directories: The directories on this machine that contain state stores.
        kept: The backup of each partition's committed offset, from the offset backup topic.
        topic_ids: The current Kafka id of each topic. Empty if the application has no offset
            backup topic.
        followed: The topics that are materialized into tables.
        between: The internal repartition topics that can be found without running the
            application.
        of_followers: The internal topics of joins that involve a materialized table.
        made_again: The partitions whose saved offset is obsolete, because their topic was
            deleted and recreated.
        known_topics: The topics that the application has used, according to the offset
            backup topic.
        has_past: Whether the application has a state history, that is, a topic of replay
            checkpoints.
        metadata: All records of the offset backup topic.
        compacted: The input topics that are compacted.
    """

    committed: Mapping[Partition, OffsetAndMetadata]
    bounds: Mapping[Partition, OffsetBounds]
    members: Sequence[GroupMember] = ()
    open_on: Sequence[Partition] = ()
    is_pending: bool = False
    in_doubt: Sequence[str] = ()
    changelogs: Sequence[ChangelogInfo] = ()
    directories: Sequence[Path] = ()
    kept: Mapping[Partition, OffsetBackupRecord] = field(
        default_factory=dict["Partition", "OffsetBackupRecord"]
    )
    topic_ids: Mapping[str, str] = field(default_factory=dict[str, str])
    followed: frozenset[str] = frozenset()
    between: frozenset[str] = frozenset()
    of_followers: frozenset[str] = frozenset()
    topology: Topology | None = None
    made_again: frozenset[Partition] = frozenset()
    known_topics: frozenset[str] = frozenset()
    has_past: bool = False
    metadata: MetadataRecords = NO_METADATA
    compacted: frozenset[str] = frozenset()
    rescale: RescaleState | None = None
    batch_bytes: int = SAFE_BATCH_BYTES
