"""Decides which conditions hold for an application, and what that means for a command."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Final

from onceflow.decisions.commit.offset_metadata_codec import (
    CommitMarker,
    OffsetBackupRecord,
    PartitionReleaseState,
    parse_marker,
)
from onceflow.ids import Incarnation, Partition
from onceflow.kafka.admin import GroupMember
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.operate.progress_reporting import PrintLine
from onceflow.operate.stopped_app.guards import (
    UNFINISHED_ADVICE,
    parse_marker_or_none,
    strip_offset_guard,
)
from onceflow.operate.stopped_app.requirements import Condition, Refuse, Requirements, Warn

_OPEN_TRANSACTION_ADVICE: Final = (
    "wait for the transaction to time out (30 s by default). If it stays open, it is a hanging "
    "transaction: run 'onceflow txn end-forgotten MODULE:APP'"
)


@dataclass(frozen=True, slots=True)
class StoppedApp:
    """The evidence on whether an application is stopped.

    Attributes:
        committed: The consumer group's committed offsets and their metadata. Input
            partitions are included even if they have no offset.
        kept: The backup of each partition's committed offset, from the offset backup topic.
        open_on: The changelog partitions that have an open transaction.
        is_pending: Whether an open transaction includes offsets of the consumer group.
        in_doubt: The transactions that sinks have prepared, or None if the sinks were not asked.
    """

    committed: Mapping[Partition, OffsetAndMetadata]
    _: KW_ONLY
    app_id: str
    kept: Mapping[Partition, OffsetBackupRecord] = field(
        default_factory=dict[Partition, OffsetBackupRecord]
    )
    members: Sequence[GroupMember] = ()
    open_on: Sequence[Partition] = ()
    is_pending: bool = False
    in_doubt: Sequence[str] | None = ()

    @property
    def guards(self) -> set[str]:
        """The guards of interrupted commands, also if Kafka has expired the offsets."""
        found = {p: at.metadata for p, at in self.kept.items()}
        found |= {p: at.metadata for p, at in self.committed.items() if at.metadata}
        return {each for each in found.values() if strip_offset_guard(each) != each}

    @property
    def last_owners(self) -> dict[Partition, Incarnation]:
        """The worker instance that committed each offset. Other metadata raises `DataAtRisk`."""
        markers = {p: parse_marker(at.metadata) for p, at in self.committed.items()}
        return {p: marker.incarnation for p, marker in markers.items() if marker}

    @property
    def unreleased_owners(self) -> list[Incarnation]:
        """The worker instances that did not release their partitions, and so may still write."""
        markers, held = self._iter_unfinished_markers(), PartitionReleaseState.HELD
        return sorted({each.incarnation for each in markers if each.released is held})

    def require(self, requirements: Requirements, report: PrintLine = lambda _: None) -> None:
        """Raise the error of the first condition that refuses the command, or report warnings."""
        warnings: list[str] = []
        for condition, cell in requirements.cells.items():
            reasons = [*self._describe(condition, ())]
            if reasons and isinstance(cell, Refuse):
                text = "; ".join(self.find_refusals(requirements))
                raise cell.error(requirements.refusal.format(app_id=self.app_id, reasons=text))
            if isinstance(cell, Warn):
                warnings += [f"warning: {each}. {cell.consequence}" for each in reasons]
        for each in warnings:
            report(each)

    def find_refusals(
        self,
        requirements: Requirements,
        conditions: Iterable[Condition] = Condition,
        finishes: Collection[str] = (),
    ) -> list[str]:
        """Return the reasons, each with advice, for which ``conditions`` refuse a command.

        ``finishes`` has the guard prefixes of the interrupted commands that this one completes.
        """
        refusing = [each for each in conditions if isinstance(requirements.cells[each], Refuse)]
        return [reason for each in refusing for reason in self._describe(each, finishes)]

    def _describe(self, condition: Condition, finishes: Collection[str]) -> Iterator[str]:
        match condition:
            case Condition.RUNNING_WORKER:
                return self._describe_running_workers()
            case Condition.OPEN_TRANSACTION:
                return self._describe_open_transactions()
            case Condition.SINK_IN_DOUBT:
                return self._describe_sinks_in_doubt()
            case Condition.UNFINISHED_COMMAND:
                return self._describe_unfinished_commands(finishes)

    def _describe_running_workers(self) -> Iterator[str]:
        if self.members:
            who = ", ".join(f"{each.client_id}@{each.host}" for each in self.members)
            yield (
                f"active members are in the group {self.app_id} ({who}): stop all workers. A "
                "killed worker leaves the consumer group after its session timeout (10 s by "
                "default)"
            )

    def _describe_open_transactions(self) -> Iterator[str]:
        if self.is_pending:
            yield (
                "an open transaction includes offsets of the consumer group, so the committed "
                f"offsets are not known yet: {_OPEN_TRANSACTION_ADVICE}"
            )
        if self.open_on:
            names = ", ".join(f"{each.topic}[{each.number}]" for each in self.open_on)
            yield f"a transaction is open on {names}: {_OPEN_TRANSACTION_ADVICE}"

    def _describe_sinks_in_doubt(self) -> Iterator[str]:
        if self.in_doubt:
            yield (
                f"transactions of two-phase-commit sinks are in doubt ({len(self.in_doubt)} in "
                f"total, including {', '.join(self.in_doubt[:5])}): start a worker, which resolves "
                "them, and stop it again, or use 'onceflow txn list --app MODULE:APP' and "
                "'onceflow txn resolve MODULE:APP TRANSACTION OUTCOME'"
            )
        elif self.in_doubt is None and (
            sinks := sorted(
                {name for e in self._iter_unfinished_markers() for name in e.participants}
            )
        ):
            yield (
                "a worker did not stop gracefully or left during a commit, so transactions of "
                f"{', '.join(sinks)} may be in doubt: start a worker, which resolves them, and "
                "stop it again"
            )

    def _describe_unfinished_commands(self, finishes: Collection[str]) -> Iterator[str]:
        guards = self.guards
        for prefix, advice in UNFINISHED_ADVICE.items():
            if prefix not in finishes and any(each.startswith(prefix) for each in guards):
                yield advice

    def _iter_unfinished_markers(self) -> Iterator[CommitMarker]:
        for each in (*self.kept.values(), *self.committed.values()):
            marker = parse_marker_or_none(each.metadata)
            if marker and marker.released is not PartitionReleaseState.RELEASED:
                yield marker
