"""Records which commits a two-phase sink must have, and finds those that it has lost.

A commit marker names only the last sink commit of the partition's present owner, so each takeover
erases what the markers knew. The *sink commit history* of a partition outlives its owners. It is a
list of checkpoints, each of which says: a sink that has this commit has the rows of all records
below this offset.

That statement holds because a database loses only its most recent writes, and because a worker adds
a checkpoint only if the sink still had the previous one *after* the new one was written. A sink
that has the newest checkpoint is therefore complete. Otherwise, the newest checkpoint that it does
have bounds the lost offsets.

A takeover adds a *takeover checkpoint*: a marker row with a random id and no epoch. Operators can
then delete all older marker rows, even if the new owner never writes a row. The loss of such a
checkpoint alone is harmless.

Older checkpoints are thinned out, so a reported range may begin before the first lost row.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec import Struct, field, structs

from onceflow.decisions.commit.offset_metadata_codec import NO_COMMIT_EPOCH, CommitMarker
from onceflow.ids import BranchId, CommitEpoch, Incarnation, Partition

CHECKPOINTS_MAX: Final = 24
"""The number of checkpoints per partition and sink. They take less than 1 KB in Kafka."""


class SinkCheckpoint(NamedTuple):
    """A commit in a sink, and the offset below which a partition's rows were then complete."""

    commit: BranchId
    offset: int


class SinkHistory(Struct, frozen=True):
    """The checkpoints of one partition in one sink, oldest first.

    ``start`` is the lowest offset that can have rows in the sink.
    """

    start: int
    checkpoints: tuple[SinkCheckpoint, ...] = ()

    @property
    def end(self) -> int:
        """The offset of the newest checkpoint."""
        return self.checkpoints[-1].offset if self.checkpoints else self.start

    def with_checkpoint(self, new: SinkCheckpoint) -> SinkHistory:
        """Return the history with one more checkpoint, and without a redundant one."""
        kept = [*self.checkpoints, new]
        if new.commit.commit_epoch and [each.offset for each in kept[-3:]] == [new.offset] * 3:
            del kept[-2]
        elif len(kept) > CHECKPOINTS_MAX:
            del kept[_find_least_useful(kept)]
        return SinkHistory(self.start, tuple(kept))

    def find_lost(self, has_commit: Callable[[BranchId], bool]) -> tuple[list[BranchId], range]:
        """Return the commits that the sink lacks, and offsets that cover their rows."""
        lost: list[SinkCheckpoint] = []
        start = self.start
        for each in reversed(self.checkpoints):
            if has_commit(each.commit):
                start = each.offset
                break
            if each.commit.commit_epoch:
                lost.append(each)
        return [each.commit for each in lost], range(start, lost[0].offset if lost else start)


def _find_least_useful(checkpoints: Sequence[SinkCheckpoint]) -> int:
    """Return the index of the checkpoint whose removal leaves the smallest gap for its age.

    The last commit with rows is kept, because only its absence proves a loss.
    """
    offsets = [each.offset for each in checkpoints]
    last = max((n for n, each in enumerate(checkpoints) if each.commit.commit_epoch), default=0)
    return min(
        (n for n in range(1, len(offsets) - 1) if n != last),
        key=lambda n: (offsets[n + 1] - offsets[n - 1]) / (offsets[-1] - offsets[n + 1] + 1),
    )


class SinkCommitHistory(Struct, frozen=True):
    """The checkpoints of one partition in all two-phase sinks. This is a stored format.

    Fields:
        scope: The scope of the marker rows. A copy of the Kafka cluster has another one.
        as_of: The partition's owner, and its last sink commit that needs no further checkpoint.
    """

    scope: str
    as_of: BranchId
    sinks: dict[str, SinkHistory]

    def with_commit(self, commit: BranchId, offset: int, sinks: Sequence[str]) -> SinkCommitHistory:
        """Return the history with the owner's last commit in ``sinks``, if that commit is new."""
        is_known = commit.incarnation == self.as_of.incarnation and commit <= self.as_of
        if is_known or not commit.commit_epoch:
            return self
        added = self.with_checkpoint(SinkCheckpoint(commit, offset), sinks)
        return structs.replace(added, as_of=commit)

    def with_checkpoint(self, new: SinkCheckpoint, sinks: Sequence[str]) -> SinkCommitHistory:
        """Return the history with one more checkpoint in each of ``sinks``."""
        changed = {
            name: each.with_checkpoint(new) for name, each in self.sinks.items() if name in sinks
        }
        return structs.replace(self, sinks=self.sinks | changed)


def resume_history(
    stored: SinkCommitHistory | None,
    marker: CommitMarker | None,
    offset: int,
    scope: str,
    sinks: Sequence[str],
) -> SinkCommitHistory:
    """Combine a partition's stored history with its commit marker, which may be newer.

    A history does not apply after the offsets were reset.
    """
    nobody = BranchId(Incarnation(""), NO_COMMIT_EPOCH)
    if marker is None:
        return SinkCommitHistory(scope, nobody, dict.fromkeys(sinks, SinkHistory(offset)))
    if (
        stored is None
        or stored.scope != scope
        or any(h.end > offset for h in stored.sinks.values())
    ):
        stored = SinkCommitHistory(scope, nobody, {})
    unrecorded = SinkHistory(offset if stored.as_of.incarnation == marker.incarnation else 0)
    kept = structs.replace(
        stored, sinks={name: stored.sinks.get(name, unrecorded) for name in sinks}
    )
    last = BranchId(marker.incarnation, marker.with_participants)
    return kept.with_commit(last, offset, marker.participants)


class SinkLoss(Struct, frozen=True):
    """The commits that a sink lacks, and the input offsets that cover their rows."""

    commits: set[BranchId] = field(default_factory=set[BranchId])
    offsets: dict[Partition, range] = field(default_factory=dict[Partition, range])

    @property
    def last_epochs(self) -> dict[Incarnation, CommitEpoch]:
        """The epoch that each affected marker row should show."""
        return dict(sorted(self.commits))


def find_sink_loss(
    histories: Mapping[Partition, SinkHistory],
    required: Iterable[BranchId],
    has_commit: Callable[[BranchId], bool],
) -> SinkLoss:
    """Compare a sink with the histories of partitions, and with further ``required`` commits."""
    loss = SinkLoss({each for each in required if each.commit_epoch and not has_commit(each)})
    for partition, history in histories.items():
        commits, offsets = history.find_lost(has_commit)
        if offsets:
            loss.commits.update(commits)
            loss.offsets[partition] = offsets
    return loss


def explain_sink_losses(losses: Mapping[str, SinkLoss], scope: str) -> str:
    """Return the error message for sinks that have lost commits, given by name."""
    parts: list[str] = []
    for name, loss in sorted(losses.items()):
        offsets = ", ".join(
            f"{partition.topic}[{partition.number}] {at[0]} to {at[-1]}"
            for partition, at in sorted(loss.offsets.items())
        )
        rows = ", ".join(
            f"('{scope}', '{name}', '{incarnation}', {epoch}, 'active')"
            for incarnation, epoch in loss.last_epochs.items()
        )
        parts.append(
            f"Committed rows are missing in the sink {name}. Affected input offsets: "
            f"{offsets or 'unknown'}. Expected marker rows: {rows}."
        )
    return (
        f"{' '.join(parts)} The database was restored from a backup or failed over to a lagging "
        "replica, or a prepared transaction was rolled back manually. Continuing would hide the "
        "loss. Stop all workers, and follow 'onceflow docs disaster-recovery'. "
        "If the target is new "
        "and meant to be empty, give the sink a new name instead."
    )
