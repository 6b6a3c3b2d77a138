"""Computes the offsets and offset metadata (commit markers) that a transaction commits.

The module checks that offsets never decrease (INV-EPOCH-2). It also checks that each transaction
has a position for every partition of the worker (INV-EPOCH-5); `offset_selection` decides which of
them are written. If a commit's outcome is unknown, the module determines it from the markers.
"""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field, replace
from enum import Enum, StrEnum, auto
from typing import TYPE_CHECKING

from onceflow.decisions.commit.offset_metadata_codec import (
    NO_BACKUP,
    NO_COMMIT_EPOCH,
    CommitMarker,
    CommittedOffset,
    MarkerWatermark,
    OffsetBackupState,
    PartitionReleaseState,
    compute_attempt_count_on_commit,
    compute_next_backup_state,
)
from onceflow.decisions.commit.state_machine_effects import PositionToCommit
from onceflow.errors import invariant
from onceflow.ids import CommitEpoch, Incarnation, Offset, Partition, is_explicit_offset

if TYPE_CHECKING:
    from onceflow.decisions.commit.state_machine_events import (
        EpochOutputsProduced,
        PartitionStartPosition,
        RecordsDrained,
    )


@dataclass(frozen=True, slots=True)
class OwnedPartitionPosition:
    """The offset and metadata that this worker last committed for one of its partitions."""

    offset: Offset
    attempts: int = 0
    released: PartitionReleaseState = PartitionReleaseState.HELD
    is_attempt_recorded: bool = False
    """Whether ``attempts`` already includes an attempt that has not finished yet.

    An attempt on a possible poison pill is counted in advance, because it may crash the process.
    """
    survived_attempts: int = 0
    """The number of attempts at this offset that were aborted without crashing this process.

    The offset metadata holds an attempt count, which the partition's next owner reads as a
    count of crashes. Survived attempts are therefore subtracted before the count is
    committed. Otherwise the next owner would treat the record as a poison pill, and
    withhold it even from agents that never failed on it.
    """
    backup: OffsetBackupState = NO_BACKUP
    """The last offset backup record that this worker wrote for the partition."""
    watermark: MarkerWatermark | None = field(default=None, compare=False)
    """The partition's watermark.

    The watermark advances even while the partition is idle. An idle partition should not
    cause commits, so this field is ignored when positions are compared.
    """


class TransactionPurpose(Enum):
    """The purpose of a transaction."""

    RECORDS = auto()
    CLAIM = auto()
    """The first transaction on newly assigned partitions.

    It commits only the start offsets, and thereby records this worker as the owner.
    """
    RELEASE = auto()
    """A transaction without records, in which the worker cleanly releases partitions."""


@dataclass(frozen=True, slots=True)
class PendingTransaction:
    """A Kafka transaction whose records are processed, but whose outcome is not known yet."""

    kind: TransactionPurpose
    commit_epoch: CommitEpoch
    positions: Mapping[Partition, OwnedPartitionPosition]
    """The offset and metadata of each partition of this worker after the commit. Never empty."""
    with_participants: CommitEpoch = NO_COMMIT_EPOCH
    """The number of the latest transaction that wrote to two-phase sinks.

    If this pending transaction writes to the sinks, the value is its own number.
    """
    participants: tuple[str, ...] = ()
    """The names of the sinks that took part in the latest two-phase commit.

    The field ``with_participants`` holds that transaction's number.
    """
    released: PartitionReleaseState = PartitionReleaseState.RELEASED
    """The value that marks a partition as released, in this transaction's offset metadata.

    The value is UNFINISHED if the two-phase sinks still have to commit, and RELEASED otherwise. It
    is not used for partitions that the worker keeps.
    """
    new_sort_states: frozenset[Partition] = frozenset()
    """The partitions whose sort state has changed. The engine adds it to their markers."""
    omitted: frozenset[Partition] = frozenset()
    """The unchanged partitions whose offsets the transaction does not write."""

    @property
    def written(self) -> Mapping[Partition, OwnedPartitionPosition]:
        """The positions that the transaction writes to Kafka."""
        return {p: at for p, at in self.positions.items() if p not in self.omitted}

    def check_includes_partitions(self, claimed: AbstractSet[Partition]) -> None:
        """Check that the transaction has a position for every partition of this worker."""
        invariant(
            self.positions.keys() >= claimed,
            "INV-EPOCH-5: every transaction must account for every claimed partition",
            claimed=claimed,
            positions=self.positions,
        )

    def with_progress(self, sealed: EpochOutputsProduced) -> PendingTransaction:
        """Return a copy of this transaction with the epoch's watermarks and new sort states."""
        positions = dict(self.positions)
        for partition, watermark in sealed.watermarks.items():
            last = positions[partition].watermark
            if watermark == last:
                continue
            invariant(
                last is None or watermark.clock_ms >= last.clock_ms,
                "INV-CLOCK-3: a committed watermark must never decrease",
                partition=partition,
                committed=last,
                sealed=watermark,
            )
            positions[partition] = replace(positions[partition], watermark=watermark)
        return replace(self, positions=positions, new_sort_states=sealed.new_sort_states)


def build_first_commit_positions(
    starts: Mapping[Partition, PartitionStartPosition],
) -> dict[Partition, OwnedPartitionPosition]:
    """Return the offsets and metadata for the first commit on newly assigned partitions."""
    return {
        each: OwnedPartitionPosition(
            start.offset,
            start.attempts,
            backup=OffsetBackupState(start.offset, is_last=True),
            watermark=start.watermark,
        )
        for each, start in starts.items()
    }


def advance_positions(
    committed: Mapping[Partition, OwnedPartitionPosition],
    drained: RecordsDrained,
    isolating: AbstractSet[Partition],
    *,
    was_aborted: bool = False,
) -> dict[Partition, OwnedPartitionPosition]:
    """Return the offset and metadata to commit for each partition, after processing records.

    A possible poison pill may crash the worker. An attempt to process such a record is
    therefore counted in advance, in the offset metadata.

    Args:
        committed: the offsets and metadata of the previous commit.
        drained: the event with the offsets that processing has reached.
        isolating: the partitions whose next record is a possible poison pill. That record
            will be processed alone after this commit.
        was_aborted: whether a transaction was aborted since the last commit. If so, an attempt
            that was counted in advance has ended without a crash, and must not count as one.
    """
    invariant(
        committed.keys() == drained.offsets.keys(),
        "INV-EPOCH-5: an epoch must have offsets for exactly the claimed partitions",
        claimed=committed.keys(),
        drained=drained.offsets.keys(),
    )
    positions = dict(committed)
    for partition, last in committed.items():
        offset = drained.offsets[partition]
        has_survived = was_aborted and last.is_attempt_recorded
        is_same = offset == last.offset and partition not in isolating and not has_survived
        if is_same and not drained.is_backup_due:
            continue
        invariant(
            offset >= last.offset,
            "INV-EPOCH-2: committed offsets must never decrease",
            partition=partition,
            committed=last.offset,
            drained=offset,
        )
        moved, is_recorded = offset > last.offset, partition in isolating
        attempts = compute_attempt_count_on_commit(
            last.attempts, moved=moved, is_isolating=is_recorded
        )
        is_recorded = is_recorded or (last.is_attempt_recorded and not moved and not has_survived)
        backup = compute_next_backup_state(last.backup, offset, is_backup_due=drained.is_backup_due)
        positions[partition] = OwnedPartitionPosition(
            offset,
            attempts,
            is_attempt_recorded=is_recorded,
            survived_attempts=0 if moved else last.survived_attempts + has_survived,
            backup=backup,
            watermark=last.watermark,
        )
    return positions


def mark_positions_released(
    positions: Mapping[Partition, OwnedPartitionPosition], leaving: AbstractSet[Partition]
) -> dict[Partition, OwnedPartitionPosition]:
    """Return a copy of ``positions`` with the partitions in ``leaving`` marked as released.

    The mark shows the next owner that this worker did not crash.
    """
    # Undo an attempt that was counted in advance, or the next owner would mistake it for a crash.
    return {
        partition: replace(
            position,
            released=PartitionReleaseState.RELEASED,
            attempts=position.attempts - position.is_attempt_recorded,
            is_attempt_recorded=False,
            backup=OffsetBackupState(position.offset, is_last=True),
        )
        if partition in leaving
        else position
        for partition, position in positions.items()
    }


def reset_attempt_counts(
    positions: Mapping[Partition, OwnedPartitionPosition],
) -> dict[Partition, OwnedPartitionPosition]:
    """Return a copy of ``positions`` with the poison-pill attempt counts reset to zero."""
    return {
        partition: replace(position, attempts=0, is_attempt_recorded=False, survived_attempts=0)
        for partition, position in positions.items()
    }


def has_new_final_backup(
    positions: Mapping[Partition, OwnedPartitionPosition],
    committed: Mapping[Partition, OwnedPartitionPosition],
) -> bool:
    """Return whether committing ``positions`` writes a final record to the offset backup."""
    return any(at != committed.get(p) for p, at in positions.items() if at.backup.is_last)


def build_commit_offsets(
    pending: PendingTransaction,
    own: Incarnation,
    committed: Mapping[Partition, OwnedPartitionPosition],
) -> dict[Partition, PositionToCommit]:
    """Return the offset and encoded metadata of each partition that ``pending`` writes.

    ``own`` is this worker's instance id. ``committed`` holds the offsets and metadata of the
    previous commit.

    Offsets are also copied to the offset backup topic, but not at every commit. If a
    partition's copy is due, its entry in the result includes the backup to write.
    """
    written = pending.written
    invariant(
        written and all(is_explicit_offset(at.offset) for at in written.values()),
        "INV-EPOCH-5: every transaction must have at least one explicit offset, and none may be "
        "a placeholder",
        positions=pending.positions,
    )
    invariant(
        all(at.backup.offset == at.offset for at in written.values() if at.backup.is_last),
        "INV-KEPT-1: a final offset in the offset backup must equal the committed offset",
        positions=pending.positions,
    )
    # If one backup becomes final, write all: a final backup needs the latest marker.
    becomes_final = has_new_final_backup(written, committed)
    return {
        partition: PositionToCommit(
            at.offset,
            CommitMarker(
                own,
                pending.commit_epoch,
                pending.with_participants,
                at.released if at.released is PartitionReleaseState.HELD else pending.released,
                at.attempts - at.survived_attempts,
                pending.participants,
                at.watermark,
            ).encode(),
            at.backup if becomes_final or at.backup is not committed[partition].backup else None,
        )
        for partition, at in written.items()
    }


class TransactionVerdict(StrEnum):
    """The verdict on a Kafka commit whose outcome the worker did not learn.

    The worker finds out by reading the committed offsets and their metadata.
    """

    COMMITTED = "committed"
    NOT_COMMITTED = "not_committed"
    UNKNOWN = "unknown"
    """The worker has lost all partitions whose offsets the transaction wrote."""
    FENCED = "fenced"
    """Another worker instance has committed an offset for one of this worker's partitions."""
    FOREIGN_CHANGE = "foreign_change"
    """The committed offsets were changed from outside, or Kafka has lost a commit.

    The offsets match neither this worker's last commit nor its attempted commit.
    """


@dataclass(frozen=True, slots=True)
class TransactionOutcomeEvidence:
    """The result of checking the committed offsets after a Kafka commit with an unknown outcome.

    The offsets should match either that commit or the worker's previous commit. If they match
    neither, the verdict is ``FENCED`` or ``FOREIGN_CHANGE``.

    Fields:
        verdict: what happened to the commit.
        partition: a partition whose offset matches neither commit, or None.
        found: the committed offset that was found for ``partition``.
    """

    verdict: TransactionVerdict
    partition: Partition | None = None
    found: CommittedOffset | None = None

    def explain(self) -> str:
        """Return the error message for a committed offset that this worker did not expect.

        Either another worker has fenced this one, or the offsets were changed or lost. In the
        second case, the message also says what the operator must do.
        """
        where = ""
        if self.partition is not None:
            where = f" of {self.partition.topic}[{self.partition.number}]"
        if self.verdict is TransactionVerdict.FENCED:
            return (
                f"this worker was fenced: the committed offset{where} was written by another "
                f"worker while this one considered itself the owner: {self.found}"
            )
        return (
            f"the committed offset{where} is not what this worker committed: {self.found}. The "
            "group's offsets were changed while the worker was running, or Kafka lost a commit. "
            "Continuing could lose or duplicate records. Find out who changed the offsets "
            "(kafka-consumer-groups.sh), stop all workers, then start from scratch with empty "
            "tables: 'onceflow reset MODULE:APP --execute'. See 'onceflow docs troubleshooting'."
        )


def determine_commit_outcome(
    markers: Mapping[Partition, CommittedOffset],
    pending: PendingTransaction | None,
    committed: Mapping[Partition, OwnedPartitionPosition],
    identity: tuple[Incarnation, Mapping[Partition, CommitEpoch]],
) -> TransactionOutcomeEvidence:
    """Determine whether a Kafka transaction committed, after its outcome was lost.

    Each transaction writes a *commit marker* into the metadata of its offsets. The marker
    names the worker instance and the transaction. So the markers in Kafka show which
    transaction committed last.

    The caller must first fence the transaction's producer. It must then fetch ``markers`` with
    a stable read, which waits for open transactions.

    Args:
        markers: the committed offsets and their metadata, as Kafka has them now.
        pending: the transaction whose outcome is unknown, if there is one.
        committed: the offsets of this worker's last known commit.
        identity: this worker's instance id, and the last known commit that wrote each partition.
    """
    own, last_epochs = identity
    verdict, unchanged = TransactionVerdict.NOT_COMMITTED, frozenset(committed)
    if pending is not None:
        names = {
            partition: _matches_own_commit(
                found, own, pending.commit_epoch, pending.positions[partition]
            )
            for partition, found in markers.items()
            if partition not in pending.omitted
        }
        if not names:
            verdict = TransactionVerdict.UNKNOWN
        elif all(names.values()):
            verdict, unchanged = TransactionVerdict.COMMITTED, pending.omitted
        elif any(names.values()):
            # A transaction commits all its offsets or none: the others are from later writers.
            return _classify_changed_offsets(
                {p: markers[p] for p, named in names.items() if not named}, own
            )
    changed = {
        partition: found
        for partition, found in markers.items()
        if partition in unchanged
        and not _matches_own_commit(found, own, last_epochs[partition], committed[partition])
    }
    return (
        _classify_changed_offsets(changed, own) if changed else TransactionOutcomeEvidence(verdict)
    )


def _classify_changed_offsets(
    changed: Mapping[Partition, CommittedOffset], own: Incarnation
) -> TransactionOutcomeEvidence:
    """Determine why the committed offsets differ from the offsets that this worker expected.

    A worker instance writes its id into the metadata of every offset that it commits. The ids
    in the changed offsets decide the verdict:

    - FENCED, if every changed offset has the id of another instance.
    - FOREIGN_CHANGE, if any changed offset has this instance's id, or no id. In that case,
      the offsets were changed from outside, or Kafka has lost a commit.
    """
    for partition, found in changed.items():
        if found.marker is None or found.marker.incarnation == own:
            return TransactionOutcomeEvidence(TransactionVerdict.FOREIGN_CHANGE, partition, found)
    return TransactionOutcomeEvidence(TransactionVerdict.FENCED, *next(iter(changed.items())))


def _matches_own_commit(
    found: CommittedOffset,
    own: Incarnation,
    commit_epoch: CommitEpoch,
    expected: OwnedPartitionPosition,
) -> bool:
    marker = found.marker
    return (
        marker is not None
        and marker.is_written_by(own, commit_epoch)
        and found.offset == expected.offset
    )
