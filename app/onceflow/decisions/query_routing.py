"""Routes an interactive query: answer it locally, verify ownership first, or forward it.

A *strong* response reflects every commit that completed before the query arrived, as if there were
one copy of the entry (linearizable per key). It needs proof of ownership, because a stalled worker
may have lost its partition without knowing. The proof is the partition's commit marker, read from
Kafka after the query arrived and with a stable read, that is, while no transaction with that
partition is open:

- Each commit replaces the marker within its transaction. The read therefore sees every commit that
  completed before the query, and blocks on one that Kafka is still completing. A read that is not
  stable proves nothing, because it may miss such a commit.
- If the marker names this worker and an epoch that its store has, the store has that commit and all
  earlier ones: it was restored from the previous owners' changelogs after fencing them.
- Anything written to the store before the lookup comes from later commits of this worker. They
  completed after the query arrived, so the response may or may not include them.

A lease would save the read, but would be wrong on a machine whose clock stops. A commit of this
worker that began after the query would also be proof, but there is none when records are rare.

One read covers all queries that arrived before it began. Only the worker's current transaction can
be committed and not yet in its store.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, StrEnum, auto

from onceflow.decisions.commit.commit_marker import CommitMarker, PartitionReleaseState
from onceflow.ids import CommitEpoch, Incarnation


class ReadConsistency(StrEnum):
    """The consistency level of an interactive query."""

    STRONG = "strong"
    """The response reflects every commit that completed before the query."""
    WEAK = "weak"
    """The response is committed state from the last known owner."""
    EVENTUAL = "eventual"
    """Any replica may respond with committed state, which may be stale.

    The response includes the age of the state.
    """


class QueryRoutingAction(Enum):
    """The action that a worker takes on a query for a partition."""

    ANSWER = auto()
    VERIFY_OWNERSHIP = auto()
    """Respond after verifying that this worker still owns the partition."""
    FORWARD = auto()
    WAIT = auto()
    """The partition has no known owner, because it is being reassigned."""
    REJECT = auto()
    """Another worker forwarded the query, but this worker does not have the partition."""


@dataclass(frozen=True, slots=True)
class PartitionAvailability:
    """A worker's knowledge of where one partition of a table is available.

    Attributes:
        is_here: whether its store is open and restored here.
        has_copy: whether this worker has a replica of it, which may be stale.
        has_owner: whether another worker is known to own it.
        was_passed_on: whether another worker forwarded the query.
    """

    is_here: bool
    has_copy: bool = False
    has_owner: bool = False
    was_passed_on: bool = False


def choose_query_action(
    consistency: ReadConsistency, availability: PartitionAvailability
) -> QueryRoutingAction:
    """Return the action for a query. A query is forwarded at most once, so it cannot loop."""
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
    """Who owns a partition, according to the metadata of its committed offset.

    That metadata, the commit marker, is read while no transaction is open for the partition.
    """

    OURS = auto()
    """This worker owns the partition, and its state store is up to date.

    The store contains every commit that was made before the ownership check.
    """
    UNAPPLIED = auto()
    """This worker made the last commit, but may not have applied it to the store yet."""
    OTHER_OWNER = auto()
    """Another worker owns the partition."""
    UNOWNED = auto()
    """No worker owns the partition: it was released, or it never had an owner."""


def evaluate_partition_ownership(
    marker: CommitMarker | None, own: Incarnation, current_epoch: CommitEpoch
) -> PartitionOwnershipStatus:
    """Determine whether this worker still owns a partition.

    The answer comes from the commit marker, the metadata of the partition's committed offset.

    Args:
        marker: the result of a stable read that began after the query arrived.
        own: the incarnation of the worker.
        current_epoch: the worker's latest epoch, the only one that may be committed but not yet in
            the store.
    """
    if marker is None or marker.released is not PartitionReleaseState.HELD:
        return PartitionOwnershipStatus.UNOWNED
    if marker.incarnation != own:
        return PartitionOwnershipStatus.OTHER_OWNER
    return (
        PartitionOwnershipStatus.UNAPPLIED
        if marker.is_written_by(own, current_epoch)
        else PartitionOwnershipStatus.OURS
    )


def list_partitions_left_to_query(
    queried: int, partitions: Iterable[int], *, has_rows: bool, is_scattered: bool
) -> list[int]:
    """Return the partitions that still have to be queried for a key.

    An entry is stored in the partition of the record that wrote it. Most tables use the record key
    as their key, so only the key's own partition has the entry.

    Args:
        queried: the partition that the key hashes to, which has already responded.
        partitions: all partitions of the table.
        has_rows: whether that partition had an entry.
        is_scattered: whether any entry of the table was seen outside its key's partition.
    """
    if has_rows and not is_scattered:
        return []
    return [number for number in partitions if number != queried]
