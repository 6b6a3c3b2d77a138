"""Routes an interactive query: answer it locally, verify ownership first, or forward it.

A *strong* response reflects every commit that completed before the query arrived (it is
linearizable per key). A stalled worker may have lost its partition without knowing. So a
worker must prove that it owns the partition before it gives a strong response.

The proof is the partition's *commit marker*: the metadata of the committed offset. The
marker identifies the worker and the transaction that made the commit. After the query has
arrived, the worker fetches the marker from Kafka. The fetch is a *stable* read: it
succeeds only while no transaction is open for the partition.

The worker may respond if the marker names this worker, the partition is not marked as
released, and the state store already contains the marker's transaction. This check is
enough, for three reasons:

- Each full commit, such as another worker's claim, replaces the marker. So the fetch sees
  every such commit that completed before the query. If Kafka is still completing one, the
  fetch waits for it. A partial commit (`decisions.commit.offset_selection`) may change the
  task's state but not this marker, so the worker also waits for its own that is in progress.
- The store contains not only the marker's transaction, but also all earlier commits. When
  the worker took over, it fenced the previous owners and then restored their changelog
  records.
- The store may change between the fetch and the key lookup, but only through a later
  commit of this worker. That commit completed after the query arrived, so the response is
  correct with or without it.

One fetch serves all queries that arrived before the fetch began. The store lags behind
Kafka by at most one commit, which is the worker's current transaction.

Two other proofs are not used. A lease would avoid the fetch, but would be wrong on a
machine whose clock stops. The worker could also wait for a commit that it began after the
query, but commits are rare when records are rare.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, StrEnum, auto

from onceflow.decisions.commit.offset_metadata_codec import CommitMarker, PartitionReleaseState
from onceflow.ids import CommitEpoch, Incarnation


class ReadConsistency(StrEnum):
    """The consistency level of an interactive query."""

    STRONG = "strong"
    """The response reflects every commit that completed before the query."""
    WEAK = "weak"
    """The last known owner of the partition responds with its committed state."""
    EVENTUAL = "eventual"
    """Any replica may respond with committed state, which may be stale.

    The response includes the age of the state.
    """


class QueryRoutingAction(Enum):
    """The action that a worker takes when it receives an interactive query for a partition."""

    ANSWER = auto()
    VERIFY_OWNERSHIP = auto()
    """Respond after verifying that this worker still owns the partition."""
    FORWARD = auto()
    WAIT = auto()
    """Wait until the partition has a known owner. The partition is being reassigned."""
    REJECT = auto()
    """Reject the query: another worker forwarded it, but this worker lacks the partition."""


@dataclass(frozen=True, slots=True)
class PartitionAvailability:
    """The facts from which a worker decides how to route a query for one table partition.

    Attributes:
        is_here: Whether the partition's store is open and restored on this worker.
        has_copy: Whether this worker has a replica of the partition. The replica may be stale.
        has_owner: Whether another worker is known to own the partition.
        was_passed_on: Whether another worker forwarded the query to this worker.
    """

    is_here: bool
    has_copy: bool = False
    has_owner: bool = False
    was_passed_on: bool = False


def choose_query_action(
    consistency: ReadConsistency, availability: PartitionAvailability
) -> QueryRoutingAction:
    """Decide how a worker handles an interactive query, such as answering or forwarding it.

    A query is forwarded at most once, so it cannot loop between workers.
    """
    if availability.is_here:
        return (
            QueryRoutingAction.VERIFY_OWNERSHIP
            if consistency is ReadConsistency.STRONG
            else QueryRoutingAction.ANSWER
        )
    if availability.has_copy and consistency is ReadConsistency.EVENTUAL:
        return QueryRoutingAction.ANSWER
    if availability.was_passed_on:
        return QueryRoutingAction.REJECT
    return QueryRoutingAction.FORWARD if availability.has_owner else QueryRoutingAction.WAIT


class PartitionOwnershipStatus(Enum):
    """The result of checking whether this worker still owns a partition.

    The check reads the metadata of the partition's committed offset.
    """

    OURS = auto()
    """This worker owns the partition, and its state store is up to date.

    The store contains every commit that was made before the ownership check.
    """
    UNAPPLIED = auto()
    """This worker made the last commit, but its state store may not contain that commit yet."""
    OTHER_OWNER = auto()
    """Another worker owns the partition."""
    UNOWNED = auto()
    """No worker owns the partition: it was released, or it never had an owner."""


def evaluate_partition_ownership(
    marker: CommitMarker | None,
    own: Incarnation,
    current_epoch: CommitEpoch,
    partial_epoch: CommitEpoch | None = None,
) -> PartitionOwnershipStatus:
    """Determine whether this worker still owns a partition, in order to answer a query.

    Args:
        marker: The metadata of the partition's committed offset, which names the owner. It must
            have been read after the query arrived, while no transaction was open for the partition.
        own: The id of this worker instance.
        current_epoch: The number of the worker's latest transaction. This transaction may be
            committed in Kafka but not yet applied to the state store. All earlier commits have
            been applied.
        partial_epoch: The worker's last partial commit that had begun when the marker was read.
    """
    if marker is None or marker.released is not PartitionReleaseState.HELD:
        return PartitionOwnershipStatus.UNOWNED
    if marker.incarnation != own:
        return PartitionOwnershipStatus.OTHER_OWNER
    return (
        PartitionOwnershipStatus.UNAPPLIED
        if partial_epoch == current_epoch or marker.is_written_by(own, current_epoch)
        else PartitionOwnershipStatus.OURS
    )


def list_partitions_left_to_query(
    queried: int, partitions: Iterable[int], *, has_rows: bool, is_scattered: bool
) -> list[int]:
    """Return the partitions that an interactive query must still search for a key.

    Args:
        queried: The partition that the key hashes to. It has already been searched.
        partitions: All partitions of the table.
        has_rows: Whether the partition ``queried`` had an entry for the key.
        is_scattered: Whether any entry of the table was ever found outside the partition that its
            key hashes to.
    """
    if has_rows and not is_scattered:
        return []
    # An entry is stored in the partition of the input record that wrote it. That can be any
    # partition if the table is not keyed by the record key.
    return [number for number in partitions if number != queried]
