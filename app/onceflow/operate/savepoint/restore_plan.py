"""The request and the plan of ``onceflow savepoint restore``; see `restore`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from onceflow.decisions.harms import Harm, list_refusals
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords
from onceflow.engine.runtime.topology_description import SinkNode
from onceflow.errors import DataAtRisk
from onceflow.ids import Partition, is_same_topic
from onceflow.kafka.cli_transaction_writer import OutgoingRecord
from onceflow.operate.reset.planning import ResetPlan, ResetStartPosition, join_refusals
from onceflow.operate.savepoint.files import Savepoint
from onceflow.operate.savepoint.manifest import InputKind, SavedInput
from onceflow.operate.stopped_app.state import StoppedAppState


@dataclass(frozen=True, slots=True)
class RestoreRequest:
    """The options that the user passed to ``onceflow savepoint restore``.

    Attributes:
        start_at: Where to read the input instead of at the cut.
        at_end: The user's topics that no other producer than the application writes.
        drop: The savepoint's tables, joins and topics to leave out.
        renamed: Maps the names of tables, joins, agents and topics to those in the savepoint.
        skips_replayed: Whether the agents skip the copies that ``dlq replay`` has written.
        accepted: The names of the harms that the user accepts.
    """

    start_at: ResetStartPosition | None = None
    time_ms: int | None = None
    offsets: Mapping[Partition, int] = field(default_factory=dict[Partition, int])
    at_end: frozenset[str] = frozenset()
    drop: frozenset[str] = frozenset()
    renamed: Mapping[str, str] = field(default_factory=dict[str, str])
    skips_replayed: bool = False
    accepted: frozenset[str] = frozenset()


class OffsetSource(StrEnum):
    """How the start offset of a partition was found. The values appear in JSON output."""

    SAVEPOINT = "savepoint"
    ANCHOR = "anchor"
    OPTION = "option"
    END = "end"
    """The application reads from the end, where the records in flight are appended."""


class RestoredInput(NamedTuple):
    """A saved partition, and the offset at which its counterpart is read."""

    saved: SavedInput
    offset: int
    source: OffsetSource

    @property
    def is_moved(self) -> bool:
        """Whether offsets in the savepoint may stand for other records now."""
        return self.source is not OffsetSource.SAVEPOINT

    @property
    def appended_count(self) -> int:
        in_flight = self.saved.in_flight
        return in_flight.rows if in_flight and self.source is OffsetSource.END else 0


class SupersededRange(NamedTuple):
    """The offsets of an output partition that have results from after the cut, without ``end``."""

    partition: Partition
    start: int
    end: int
    is_exact: bool


@dataclass
class RestorePlan:
    """The changes that a restore will make. The steps of `plan_restore` fill it in.

    Attributes:
        tables, topics: Map the names in the savepoint to those in the application.
        changelogs: Maps the changelogs of those tables in the application to the saved ones.
        foreign_tables: The global tables that another program writes. They stay as they are.
        counts: The partition counts of the inputs and changelogs, including missing ones.
        topic_ids: The ids of those that exist.
        repeated_topics: The output topics that get results again, each with the number of offsets
            that it has gained since the cut, if that is known.
        repeated_nodes: The nodes of the topology that get records again.
        later_failures: Where the dead letters from after the cut begin, for former versions.
        revives_dead_letters: Whether dead letters stop being obsolete, which undoes their effects.
        withdrawn_receipts: The tombstones that let dead letters be replayed again.
        original: The present metadata of the saved application, if the restore is beside it.
        state: The application before the restore. Missing partitions appear as empty ones.
        reset: The offsets to commit, and the changes that a restore shares with a reset.
    """

    app_id: str
    savepoint: Savepoint
    request: RestoreRequest
    is_same_cluster: bool
    refusals: list[str] = field(default_factory=list[str])
    harms: list[Harm] = field(default_factory=list[Harm])
    warnings: list[str] = field(default_factory=list[str])
    tables: dict[str, str] = field(default_factory=dict[str, str])
    topics: dict[str, str] = field(default_factory=dict[str, str])
    changelogs: dict[str, str] = field(default_factory=dict[str, str])
    foreign_tables: set[str] = field(default_factory=set[str])
    counts: dict[str, int] = field(default_factory=dict[str, int])
    topic_ids: dict[str, str] = field(default_factory=dict[str, str])
    inputs: dict[Partition, RestoredInput] = field(default_factory=dict[Partition, RestoredInput])
    repeated_topics: dict[str, int | None] = field(default_factory=dict[str, int | None])
    repeated_nodes: frozenset[str] = frozenset()
    repeated_sinks: list[SinkNode] = field(default_factory=list[SinkNode])
    superseded: list[SupersededRange] = field(default_factory=list[SupersededRange])
    later_failures: dict[Partition, int] = field(default_factory=dict[Partition, int])
    revives_dead_letters: bool = False
    withdrawn_receipts: list[OutgoingRecord] = field(default_factory=list[OutgoingRecord])
    original: MetadataRecords = NO_METADATA
    state: StoppedAppState = field(init=False)
    reset: ResetPlan = field(init=False)

    @property
    def is_same_app_id(self) -> bool:
        return self.app_id == self.savepoint.manifest.app_id

    @property
    def is_beside_original(self) -> bool:
        """Whether the saved application is another one on the same cluster."""
        return self.is_same_cluster and not self.is_same_app_id

    @property
    def new_names(self) -> dict[str, str]:
        return {old: new for new, old in self.request.renamed.items()}

    def repeats_records_in(self, partition: Partition) -> bool:
        """Return whether other consumers already have the records in flight of an input."""
        saved = self.inputs[partition].saved
        return saved.kind is InputKind.LOOP and saved.partition == partition

    def is_same_topic(self, partition: Partition, saved: SavedInput | None = None) -> bool:
        """Return whether a partition is the very one that was saved, by default as its input."""
        if saved is None and partition in self.inputs:
            saved = self.inputs[partition].saved
        topic_id = self.topic_ids.get(partition.topic)
        if saved is None or topic_id is None or saved.partition != partition:
            return False
        return self.is_same_cluster and is_same_topic(topic_id, saved.topic_id)

    def list_refusals(self) -> list[str]:
        """Return all that blocks the restore, including the harms that are not accepted."""
        return [*self.refusals, *list_refusals(self.harms, self.request.accepted)]

    def refuse(self, reason: str) -> None:
        if reason not in self.refusals:
            self.refusals.append(reason)


def check_restore_allowed(plan: RestorePlan) -> None:
    """Raise `DataAtRisk` if anything blocks the restore."""
    if plan.list_refusals():
        raise DataAtRisk(
            f"{plan.app_id} cannot be restored from {plan.savepoint.location}"
            f"{join_refusals(plan.refusals, plan.harms, plan.request.accepted)} Nothing was "
            "changed. See 'onceflow docs savepoints'."
        )
