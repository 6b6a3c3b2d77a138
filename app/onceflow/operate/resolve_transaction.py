"""Lets an operator commit or roll back a prepared sink transaction, based on evidence.

Operators need this if no worker will resolve the transaction, because the application is stopped
permanently or a sink was unavailable. Nothing here runs in a worker.

The sink transaction must be committed if and only if its Kafka transaction was committed. The
evidence for a commit is a *marker* that refers to the Kafka transaction (epoch). A marker is either
the metadata of a committed offset (commit marker) or a bookkeeping row in a sink (marker row).

The rules are those that a worker applies in a failover (`decisions.commit.prepared_txn_recovery`):

- If there is such a marker, the Kafka transaction was committed.
- If there is none, the Kafka transaction was not committed. This holds only if the steps run in
  this order: list the prepared transactions, fence the worker instance, read the markers.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, StrEnum
from typing import TYPE_CHECKING

from onceflow.decisions.commit.offset_metadata_codec import (
    CommitMarker,
    CommittedOffset,
    explain_lost_offsets,
)
from onceflow.decisions.commit.prepared_txn_recovery import collect_committed_epochs
from onceflow.engine.clients.kafka_clients import read_offsets_by_owner
from onceflow.engine.delivery.sink_loss_detection import find_recorded_commits
from onceflow.errors import ConfigError, OnceflowError, Unreachable
from onceflow.ids import BranchId, CommitEpoch, Incarnation, Partition
from onceflow.kafka.committed_offsets import OffsetsPending
from onceflow.sinks.participant import MarkerRow

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime

_OPEN_TRANSACTION_TIMEOUT_S = 45.0
"""How long to wait for open Kafka transactions to end when reading committed offsets.

A running worker's transaction ends within milliseconds. A crashed worker's transaction
stays open until the worker is fenced or the transaction times out (30 s by default).
"""


class EvidenceFencingMode(Enum):
    """Whether to fence a worker before checking if its Kafka transaction committed.

    Without fencing, the worker could still commit after the check. So ``READ_ONLY`` can prove
    a commit, but only ``FENCE`` can prove an abort.
    """

    READ_ONLY = "look_only"
    FENCE = "fence"


class TxnOutcomeVerdict(StrEnum):
    """Says whether a prepared sink transaction should be committed, rolled back or left alone.

    The verdict depends on whether the matching Kafka transaction was committed.
    """

    COMMIT = "commit"
    ABORT = "abort"
    UNDECIDED = "undecided"
    """Nothing proves a commit or an abort.

    Either the worker is not fenced and may still commit, or Kafka has deleted commit markers.
    """
    NOTHING_LEFT = "nothing_left"
    """There is nothing to resolve.

    No sink has the transaction prepared, and nothing shows that it was committed.
    """


@dataclass(frozen=True, slots=True)
class TxnCommitEvidence:
    """The evidence that decides whether to commit or roll back a prepared sink transaction.

    The evidence comes from Kafka and from the two-phase-commit sinks. It shows whether the matching
    Kafka transaction was committed. "The worker" below is the worker instance that began both
    transactions.

    Attributes:
        markers: The offset metadata (commit markers) that the worker committed, by partition.
        prepared_in: The sinks in which the sink transaction is prepared.
        rows: The worker's bookkeeping row (marker row) in each sink. The row records the worker's
            last commit in that sink.
        earlier: The worker's older sink transactions that are still prepared.
        fencing: ``FENCE`` if the evidence can prove an abort. For that, the command must list
            the prepared transactions, then fence the worker, and then read ``markers`` and
            ``rows``. The value is ``READ_ONLY`` if the worker was not fenced, or if Kafka has
            deleted commit markers.
        is_in_history: Whether a sink commit history has the transaction. That is the only evidence
            if a replica holds it as prepared after its partitions were taken over.
    """

    branch: BranchId
    markers: Mapping[Partition, CommitMarker]
    prepared_in: frozenset[str]
    rows: Mapping[str, MarkerRow | None]
    earlier: frozenset[BranchId]
    fencing: EvidenceFencingMode
    is_in_history: bool = False

    @property
    def proofs(self) -> list[str]:
        """Descriptions of the evidence that the Kafka transaction was committed.

        The list is empty if there is no such evidence.
        """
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
        if self.is_in_history and not found:
            return ["the offset backup records it as committed"]
        return found

    @property
    def verdict(self) -> TxnOutcomeVerdict:
        """The outcome (commit, abort or neither) that the evidence supports."""
        if self.proofs:
            return TxnOutcomeVerdict.COMMIT
        if not self.prepared_in:
            return TxnOutcomeVerdict.NOTHING_LEFT
        return (
            TxnOutcomeVerdict.ABORT
            if self.fencing is EvidenceFencingMode.FENCE
            else TxnOutcomeVerdict.UNDECIDED
        )


async def gather_commit_evidence(
    runtime: EngineRuntime, branch: BranchId, fencing: EvidenceFencingMode
) -> TxnCommitEvidence:
    """Collect the evidence for whether to commit the prepared sink transaction ``branch``.

    The sink transaction must commit if the matching Kafka transaction has committed. The
    evidence for that comes from the metadata of committed offsets, and from the sinks. The
    two-phase-commit sinks must already be started.

    If ``fencing`` is ``FENCE``, this call also fences the worker that began the transaction,
    so that the worker cannot commit after the evidence was read.
    """
    incarnation = branch.incarnation
    listed = await runtime.participants.list_prepared_transactions(frozenset({incarnation}))
    if fencing is EvidenceFencingMode.FENCE:
        await runtime.branches.fence([incarnation])
    markers = await _read_all_commit_markers(runtime)
    if explain_lost_offsets(markers) is not None:
        # Kafka deleted markers. So a missing marker proves nothing, not even after a fence.
        fencing = EvidenceFencingMode.READ_ONLY
    rows = await runtime.participants.read_marker_rows([incarnation])
    return TxnCommitEvidence(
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
        branch in await _read_recorded_commits(runtime),
    )


async def _read_recorded_commits(runtime: EngineRuntime) -> frozenset[BranchId]:
    backup = runtime.offset_backup
    try:
        if backup.topic not in await runtime.clients.admin.describe_topics([backup.topic]):
            return frozenset()
        return find_recorded_commits(await backup.read_stable_metadata())
    except ConfigError:
        return frozenset()  # The command has fewer ACLs than the workers, and relies on markers.


async def fetch_committed_epochs(
    runtime: EngineRuntime,
) -> dict[Incarnation, frozenset[CommitEpoch]]:
    """Return the transactions that Kafka is known to have committed, by worker instance.

    Each transaction is given by its number (epoch). The numbers come from the metadata of the
    committed offsets, which names only transactions that wrote rows to sinks. Later commits
    overwrite that metadata, so older transactions are missing from the result.
    """
    return collect_committed_epochs(await _read_all_commit_markers(runtime))


async def resolve_prepared_transaction(
    runtime: EngineRuntime, evidence: TxnCommitEvidence, wanted: TxnOutcomeVerdict
) -> dict[str, str]:
    """Commit or roll back a prepared sink transaction in every sink that has it.

    Returns:
        The result for each sink, by name: ``committed``, ``rolled_back`` or ``missing``.
        ``missing`` means that the prepared transaction disappeared from the sink before it
        could be committed.
    """
    branches = [(name, evidence.branch) for name in sorted(evidence.prepared_in)]
    if wanted is TxnOutcomeVerdict.COMMIT:
        missing = {
            name for name, _ in await runtime.participants.commit_prepared_transactions(branches)
        }
        return {name: "missing" if name in missing else "committed" for name, _ in branches}
    await runtime.participants.roll_back_prepared_transactions(branches)
    return {name: "rolled_back" for name, _ in branches}


async def _read_all_commit_markers(runtime: EngineRuntime) -> Mapping[Partition, CommittedOffset]:
    """Read the committed offset and its metadata (commit marker) for every partition.

    The partitions of internal topics are included.
    """
    partitions = await runtime.clients.admin.list_partitions()
    try:
        return await read_offsets_by_owner(
            runtime.clients, partitions, time.monotonic() + _OPEN_TRANSACTION_TIMEOUT_S
        )
    except OffsetsPending as pending:
        raise Unreachable(
            "Open transactions include offsets of the consumer group, so the committed offsets are "
            "not known yet. Nothing was done. The transaction of a crashed worker times out after "
            "30 s by default; try again then."
        ) from pending


def check_outcome_matches_evidence(evidence: TxnCommitEvidence, wanted: TxnOutcomeVerdict) -> None:
    """Raise if the evidence does not support the requested outcome."""
    if wanted is evidence.verdict:
        return
    because = "; ".join(evidence.proofs) or (
        "no commit marker and no marker row shows the transaction as committed, "
        + (
            "but Kafka has deleted some of the commit markers"
            if evidence.verdict is TxnOutcomeVerdict.UNDECIDED
            else "and its worker was fenced before they were read"
        )
    )
    raise OnceflowError(
        f"The evidence says {evidence.verdict.value}, not {wanted.value}: {because}. Nothing was "
        "done. An outcome that contradicts the evidence can lose or duplicate rows. --force "
        "applies it anyway, and records it permanently as a heuristic outcome. See "
        "'onceflow docs in-doubt'."
    )
