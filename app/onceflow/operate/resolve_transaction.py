"""Resolves a prepared transaction by hand: collects the evidence, and ends the branches.

Operators need this if no worker will do it, because the application is stopped for good or a sink
was away. The rules are those of a takeover (`decisions.commit.branch_recovery`):

- A marker or a marker row that names the epoch proves that the epoch was committed.
- If none names it, the epoch was not committed. This is proof only in this order: list the
  branches, fence the incarnation, read the markers.

Nothing here runs in a worker.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, StrEnum
from typing import TYPE_CHECKING

from onceflow.decisions.commit.branch_recovery import epochs_named
from onceflow.decisions.commit.marker import CommittedOffset, Marker, unknown
from onceflow.engine.clients.kafka_clients import read_by_owner
from onceflow.errors import OnceflowError, Unreachable
from onceflow.ids import BranchId, CommitEpoch, Incarnation, Partition
from onceflow.kafka.offsets import Pending
from onceflow.sinks.participant import MarkerRow

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import Runtime

_PENDING_S = 45.0
"""Longest wait for open transactions. After a fence, only living workers have some, for
milliseconds."""


class Fencing(Enum):
    """Whether to fence the incarnation before reading the markers."""

    LOOK_ONLY = "look_only"
    FENCE = "fence"


class TxnVerdict(StrEnum):
    """Outcome of an epoch, according to the evidence."""

    COMMIT = "commit"
    ABORT = "abort"
    UNDECIDED = "undecided"
    """No proof of a commit, but the epoch may still be committed: its worker is not fenced."""
    NOTHING_LEFT = "nothing_left"
    """No sink has a prepared branch, and nothing proves a commit. There is nothing to resolve."""


@dataclass(frozen=True, slots=True)
class Evidence:
    """Evidence about one epoch in Kafka and in the two-phase sinks (participants).

    Attributes:
        markers: markers that name the incarnation, by partition.
        prepared_in: participants that have the branch prepared.
        rows: the marker row of the incarnation in each participant.
        earlier: prepared branches of earlier epochs of the incarnation.
        fencing: whether the incarnation was fenced after the branches were listed and before the
            markers were read.
    """

    branch: BranchId
    markers: Mapping[Partition, Marker]
    prepared_in: frozenset[str]
    rows: Mapping[str, MarkerRow | None]
    earlier: frozenset[BranchId]
    fencing: Fencing

    @property
    def proofs(self) -> list[str]:
        """Proofs that Kafka committed the epoch, as text; empty if there is none."""
        commit_epoch = self.branch.commit_epoch
        found = [
            f"the marker of {partition.topic}[{partition.number}] names it"
            for partition, marker in sorted(self.markers.items(), key=lambda item: item[0])
            if marker.with_participants == commit_epoch
        ]
        found += [
            f"the marker row of {name} shows it as committed"
            for name, row in sorted(self.rows.items())
            if row is not None and row.commit_epoch == commit_epoch
        ]
        return found

    @property
    def verdict(self) -> TxnVerdict:
        """Outcome that follows from the evidence."""
        if self.proofs:
            return TxnVerdict.COMMIT
        if not self.prepared_in:
            return TxnVerdict.NOTHING_LEFT
        return TxnVerdict.ABORT if self.fencing is Fencing.FENCE else TxnVerdict.UNDECIDED


async def gather_evidence(runtime: Runtime, branch: BranchId, fencing: Fencing) -> Evidence:
    """Collect the evidence about a branch. The participants of the runtime must be started."""
    incarnation = branch.incarnation
    listed = await runtime.participants.branches(frozenset({incarnation}))
    if fencing is Fencing.FENCE:
        await runtime.branches.fence([incarnation])
    markers = await _read_markers(runtime)
    if unknown(markers) is not None:
        # Kafka deleted markers. So a missing marker proves nothing, not even after a fence.
        fencing = Fencing.LOOK_ONLY
    rows = await runtime.participants.marker_rows([incarnation])
    return Evidence(
        branch,
        {
            partition: at.marker
            for partition, at in markers.items()
            if at.marker is not None and at.marker.incarnation == incarnation
        },
        frozenset(name for name, each in listed if each == branch),
        {name: row for (name, _), row in rows.items()},
        frozenset(each for _, each in listed if each < branch),
        fencing,
    )


async def committed_epochs(runtime: Runtime) -> dict[Incarnation, frozenset[CommitEpoch]]:
    """Return the epochs with sink rows that markers prove as committed, by incarnation."""
    return epochs_named(await _read_markers(runtime))


async def end_branch(runtime: Runtime, evidence: Evidence, wanted: TxnVerdict) -> dict[str, str]:
    """Commit the branch, or roll it back, in every participant that has it prepared.

    Returns:
        The result by participant: ``committed``, ``rolled_back`` or ``missing``. Missing means that
        the branch was prepared, but had disappeared before the commit.
    """
    at = [(name, evidence.branch) for name in sorted(evidence.prepared_in)]
    if wanted is TxnVerdict.COMMIT:
        missing = {name for name, _ in await runtime.participants.commit_branches(at)}
        return {name: "missing" if name in missing else "committed" for name, _ in at}
    await runtime.participants.roll_back_branches(at)
    return {name: "rolled_back" for name, _ in at}


async def _read_markers(runtime: Runtime) -> Mapping[Partition, CommittedOffset]:
    """Read the stable markers of all partitions, including topics that the app created itself."""
    partitions = await runtime.clients.admin.partitions()
    try:
        return await read_by_owner(runtime.clients, partitions, time.monotonic() + _PENDING_S)
    except Pending as pending:
        raise Unreachable(
            "Open transactions include offsets of the consumer group, so the committed offsets are "
            "not known yet. Nothing was done. The transaction of a crashed worker times out after "
            "30 s by default; try again then."
        ) from pending


def refuse_contradiction(evidence: Evidence, wanted: TxnVerdict) -> None:
    """Refuse an outcome that the evidence does not support."""
    if wanted is evidence.verdict:
        return
    because = "; ".join(evidence.proofs) or (
        "no commit marker and no marker row shows the transaction as committed, "
        + (
            "but Kafka has deleted some of the commit markers"
            if evidence.verdict is TxnVerdict.UNDECIDED
            else "and its worker was fenced before they were read"
        )
    )
    raise OnceflowError(
        f"The evidence says {evidence.verdict.value}, not {wanted.value}: {because}. Nothing was "
        "done. An outcome that contradicts the evidence can lose or duplicate rows. --force "
        "applies it anyway, and records it permanently as a heuristic outcome. See "
        "app/docs/in-doubt.md."
    )
