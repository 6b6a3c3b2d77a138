"""How an offset becomes committed, and what markers prove.

The rules by which positions go into a transaction (INV-EPOCH-2, INV-EPOCH-5), and by which an
unknown outcome is decided from markers alone.
"""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field, replace
from enum import Enum, StrEnum, auto
from typing import TYPE_CHECKING

from onceflow.decisions.commit.effects import PositionToCommit
from onceflow.decisions.commit.marker import (
    NO_COMMIT_EPOCH,
    NOTHING_KEPT,
    CommittedOffset,
    Handover,
    Kept,
    Marker,
    MarkerClock,
    commit_attempts,
    kept_after,
)
from onceflow.errors import invariant
from onceflow.ids import CommitEpoch, Incarnation, Offset, Partition

if TYPE_CHECKING:
    from onceflow.decisions.commit.events import Drained, Start


@dataclass(frozen=True, slots=True)
class Claimed:
    """A partition's committed position, as our last committed transaction wrote it."""

    offset: Offset
    attempts: int = 0
    released: Handover = Handover.HELD
    is_noted: bool = False
    """Whether we noted the last of ``attempts``, and made no progress since."""
    outlived: int = 0
    """How many of ``attempts`` we noted, and they failed without killing us. Markers leave them
    out: the next owner would take them for deaths, and give the record up for agents that never
    failed on it."""
    kept: Kept = NOTHING_KEPT
    """The last record that we wrote about it into the topic of positions."""
    clock: MarkerClock | None = field(default=None, compare=False)
    """Event time in the partition. No reason for a commit: it moves on while nothing happens."""


class EpochKind(Enum):
    """The purpose of a transaction."""

    RECORDS = auto()
    CLAIM = auto()
    """The first after an assignment: start offsets, no effects of records."""
    RELEASE = auto()
    """The last one before partitions are handed over, when no records are left to commit."""


@dataclass(frozen=True, slots=True)
class PendingTransaction:
    """A transaction between its drain and its outcome."""

    kind: EpochKind
    commit_epoch: CommitEpoch
    positions: Mapping[Partition, Claimed]
    """Of all claimed partitions, and of those being claimed. Invariant: never empty."""
    with_participants: CommitEpoch = NO_COMMIT_EPOCH
    """k of its markers: our last epoch with participants if this one is committed."""
    participants: tuple[str, ...] = ()
    """The participants of that epoch."""
    released: Handover = Handover.RELEASED
    """What the markers say of partitions that are handed over."""

    def check_covers(self, claimed: AbstractSet[Partition]) -> None:
        """Check that no claimed partition is left out."""
        invariant(
            self.positions.keys() >= claimed,
            "INV-EPOCH-5: every transaction must include every claimed partition",
            claimed=claimed,
            positions=self.positions,
        )

    def with_clocks(self, clocks: Mapping[Partition, MarkerClock]) -> PendingTransaction:
        """Return the same transaction with the clocks that its seal computed."""
        positions = dict(self.positions)
        for partition, clock in clocks.items():
            last = positions[partition].clock
            invariant(
                last is None or clock.clock_ms >= last.clock_ms,
                "INV-CLOCK-3: a committed watermark must never decrease",
                partition=partition,
                committed=last,
                sealed=clock,
            )
            positions[partition] = replace(positions[partition], clock=clock)
        return replace(self, positions=positions)


def claims(starts: Mapping[Partition, Start]) -> dict[Partition, Claimed]:
    """Return the positions of partitions that are to be claimed."""
    return {
        each: Claimed(
            start.offset,
            start.attempts,
            kept=Kept(start.offset, is_last=True),
            clock=start.clock,
        )
        for each, start in starts.items()
    }


def drained_positions(
    committed: Mapping[Partition, Claimed],
    drained: Drained,
    noted: AbstractSet[Partition],
    *,
    is_outlived: bool = False,
) -> dict[Partition, Claimed]:
    """Return the positions after a drained epoch.

    Args:
        committed: those before it.
        drained: what was read.
        noted: partitions whose first record is tried alone next.
        is_outlived: whether an attempt was dropped since the last commit: what that had noted has
            killed nobody.
    """
    invariant(
        committed.keys() == drained.offsets.keys(),
        "INV-EPOCH-5: an epoch must have offsets for exactly the claimed partitions",
        claimed=set(committed),
        drained=set(drained.offsets),
    )
    positions: dict[Partition, Claimed] = {}
    for partition, last in committed.items():
        offset = drained.offsets[partition]
        is_over = is_outlived and last.is_noted
        is_same = offset == last.offset and partition not in noted and not is_over
        if is_same and not drained.is_look_due:
            positions[partition] = last
            continue
        invariant(
            offset >= last.offset,
            "INV-EPOCH-2: committed offsets must never decrease",
            partition=partition,
            committed=last.offset,
            drained=offset,
        )
        moved, is_noted = offset > last.offset, partition in noted
        attempts = commit_attempts(last.attempts, moved=moved, noted=is_noted)
        is_noted = is_noted or (last.is_noted and not moved and not is_over)
        kept = kept_after(last.kept, offset, is_look_due=drained.is_look_due)
        positions[partition] = Claimed(
            offset,
            attempts,
            is_noted=is_noted,
            outlived=0 if moved else last.outlived + is_over,
            kept=kept,
            clock=last.clock,
        )
    return positions


def release(
    positions: Mapping[Partition, Claimed], leaving: AbstractSet[Partition]
) -> dict[Partition, Claimed]:
    """Return the same positions, with ``leaving`` marked as handed over.

    An attempt that we noted has not killed us, and may not have begun: it is taken back, since the
    next owner would count it as a death.
    """
    return {
        partition: replace(
            position,
            released=Handover.RELEASED,
            attempts=position.attempts - position.is_noted,
            is_noted=False,
            kept=Kept(position.offset, is_last=True),
        )
        if partition in leaving
        else position
        for partition, position in positions.items()
    }


def without_attempts(positions: Mapping[Partition, Claimed]) -> dict[Partition, Claimed]:
    """Return the same positions, with no crash counted against their next records."""
    return {
        partition: replace(position, attempts=0, is_noted=False, outlived=0)
        for partition, position in positions.items()
    }


def to_send(
    pending: PendingTransaction, own: Incarnation, committed: Mapping[Partition, Claimed]
) -> dict[Partition, PositionToCommit]:
    """Return offsets and marker texts of a transaction, and what to keep of its positions."""
    invariant(
        pending.positions and all(at.offset >= 0 for at in pending.positions.values()),
        "INV-EPOCH-5: every transaction must have at least one explicit offset, and none may be "
        "negative",
        positions=pending.positions,
    )
    resting = {p: at for p, at in pending.positions.items() if at.kept.is_last}
    invariant(
        all(at.kept.offset == at.offset for at in resting.values()),
        "INV-KEPT-1: a final offset in the offset backup must equal the committed offset",
        positions=pending.positions,
    )
    # If one comes to rest, keep all: a position that stays the last one needs the last marker.
    rests = any(at != committed.get(partition) for partition, at in resting.items())
    return {
        partition: PositionToCommit(
            at.offset,
            Marker(
                own,
                pending.commit_epoch,
                pending.with_participants,
                at.released if at.released is Handover.HELD else pending.released,
                at.attempts - at.outlived,
                pending.participants,
                at.clock,
            ).encode(),
            at.kept if rests or at.kept is not committed[partition].kept else None,
        )
        for partition, at in pending.positions.items()
    }


class Verdict(StrEnum):
    """What markers prove about a transaction of unknown outcome."""

    COMMITTED = "committed"
    NOT_COMMITTED = "not_committed"
    FENCED = "fenced"
    """Another incarnation committed on a partition that we hold."""
    FOREIGN_CHANGE = "foreign_change"
    """The group's offsets are neither what we committed nor what we tried to commit."""


@dataclass(frozen=True, slots=True)
class Proof:
    """A verdict and the partition that shows it."""

    verdict: Verdict
    partition: Partition | None = None
    found: CommittedOffset | None = None

    def explain(self) -> str:
        """Return what was found, what it means, and what to do."""
        where = ""
        if self.partition is not None:
            where = f" of {self.partition.topic}[{self.partition.number}]"
        if self.verdict is Verdict.FENCED:
            return (
                f"this worker was fenced: the committed offset{where} was written by another "
                f"worker while this one considered itself the owner: {self.found}"
            )
        return (
            f"the committed offset{where} is not what this worker committed: {self.found}. The "
            "group's offsets were changed while the worker was running, or Kafka lost a commit. "
            "Continuing could lose or duplicate records. Find out who changed the offsets "
            "(kafka-consumer-groups.sh), stop all workers, then reset the application. See "
            "app/docs/troubleshooting.md."
        )


def judge(
    markers: Mapping[Partition, CommittedOffset],
    pending: PendingTransaction | None,
    committed: Mapping[Partition, Claimed],
    identity: tuple[Incarnation, CommitEpoch],
) -> Proof:
    """Decide by markers that were read stable, after we fenced ourselves."""
    own, last_epoch = identity
    if pending is not None:
        names = {
            partition: _is_ours(found, own, pending.commit_epoch, pending.positions[partition])
            for partition, found in markers.items()
        }
        if names and all(names.values()):
            return Proof(Verdict.COMMITTED)
        if any(names.values()):
            # A transaction commits all its offsets or none: the others are from later writers.
            return _overwritten({p: markers[p] for p, named in names.items() if not named}, own)
    changed = {
        partition: found
        for partition, found in markers.items()
        if partition in committed and not _is_ours(found, own, last_epoch, committed[partition])
    }
    return _overwritten(changed, own) if changed else Proof(Verdict.NOT_COMMITTED)


def _overwritten(changed: Mapping[Partition, CommittedOffset], own: Incarnation) -> Proof:
    """Judge offsets that are not as we left them: only other incarnations may have written them."""
    for partition, found in changed.items():
        if found.marker is None or found.marker.incarnation == own:
            return Proof(Verdict.FOREIGN_CHANGE, partition, found)
    return Proof(Verdict.FENCED, *next(iter(changed.items())))


def _is_ours(
    found: CommittedOffset, own: Incarnation, commit_epoch: CommitEpoch, expected: Claimed
) -> bool:
    marker = found.marker
    return (
        marker is not None and marker.is_of(own, commit_epoch) and found.offset == expected.offset
    )
