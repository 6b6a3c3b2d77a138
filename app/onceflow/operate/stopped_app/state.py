"""The offsets, changelogs and metadata from which commands plan a change of state."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from onceflow.decisions.rescale_plan import RescaleState
from onceflow.decisions.upgrade.cutover import SHADOW_STAGES
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords
from onceflow.engine.metadata.upgrade_records import find_role
from onceflow.engine.runtime.topology_description import Topology
from onceflow.ids import Partition
from onceflow.kafka.cli_transaction_writer import SAFE_BATCH_BYTES
from onceflow.operate.stopped_app.conditions import StoppedApp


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
class StoppedAppState(StoppedApp):
    """The current state of a stopped application, from which a command plans its changes.

    Attributes:
        bounds: The start and end offsets of the partitions that still exist.
        directories: The directories on this machine that contain state stores.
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

    bounds: Mapping[Partition, OffsetBounds]
    changelogs: Sequence[ChangelogInfo] = ()
    directories: Sequence[Path] = ()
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

    @property
    def is_standby(self) -> bool:
        """Whether another version of a blue/green upgrade is the active one."""
        return find_role(self.metadata).stage in SHADOW_STAGES

    def is_rewind(self, partition: Partition, before: int, after: int) -> bool:
        """Return whether moving an offset may make the application read a record again.

        A negative offset lies in the backlog of a rescale. The workers have then read some records
        from before the offset at which the partition itself continues.
        """
        backlog = self.rescale.backlogs.get(partition) if self.rescale else None
        return after < (backlog.resume if backlog and before < 0 <= after else before)
