"""Which worker answers an interactive query, and what a commit marker proves."""

from __future__ import annotations

import pytest

from onceflow.decisions.commit.offset_metadata_codec import (
    CommitMarker,
    MarkerWatermark,
    PartitionReleaseState,
)
from onceflow.decisions.query_routing import (
    PartitionAvailability,
    PartitionOwnershipStatus,
    QueryRoutingAction,
    ReadConsistency,
    choose_query_action,
    evaluate_partition_ownership,
    list_partitions_left_to_query,
)
from onceflow.ids import CommitEpoch, Incarnation

OWN, OTHER = Incarnation("own"), Incarnation("other")


@pytest.mark.parametrize(
    ("read", "at", "way"),
    [
        (ReadConsistency.WEAK, PartitionAvailability(is_here=True), QueryRoutingAction.ANSWER),
        (ReadConsistency.EVENTUAL, PartitionAvailability(is_here=True), QueryRoutingAction.ANSWER),
        (
            ReadConsistency.STRONG,
            PartitionAvailability(is_here=True),
            QueryRoutingAction.VERIFY_OWNERSHIP,
        ),
        (
            ReadConsistency.STRONG,
            PartitionAvailability(is_here=True, was_passed_on=True),
            QueryRoutingAction.VERIFY_OWNERSHIP,
        ),
        (
            ReadConsistency.EVENTUAL,
            PartitionAvailability(is_here=False, has_copy=True, has_owner=True),
            QueryRoutingAction.ANSWER,
        ),
        (
            ReadConsistency.WEAK,
            PartitionAvailability(is_here=False, has_copy=True, has_owner=True),
            QueryRoutingAction.FORWARD,
        ),
        (
            ReadConsistency.STRONG,
            PartitionAvailability(is_here=False, has_owner=True),
            QueryRoutingAction.FORWARD,
        ),
        (ReadConsistency.WEAK, PartitionAvailability(is_here=False), QueryRoutingAction.WAIT),
        (
            ReadConsistency.WEAK,
            PartitionAvailability(is_here=False, has_owner=True, was_passed_on=True),
            QueryRoutingAction.REJECT,
        ),
    ],
)
def test_a_query_is_answered_or_proven_or_forwarded_once_or_waits(read, at, way):
    assert choose_query_action(read, at) is way


def marker(incarnation, commit_epoch, released=PartitionReleaseState.HELD, clock=None):
    return CommitMarker(incarnation, CommitEpoch(commit_epoch), released=released, clock=clock)


@pytest.mark.parametrize(
    ("found", "proof"),
    [
        (None, PartitionOwnershipStatus.UNOWNED),
        (marker(OWN, 6), PartitionOwnershipStatus.OURS),
        (marker(OWN, 7), PartitionOwnershipStatus.UNAPPLIED),
        (marker(OTHER, 6), PartitionOwnershipStatus.OTHER_OWNER),
        (marker(OWN, 6, PartitionReleaseState.RELEASED), PartitionOwnershipStatus.UNOWNED),
        (marker(OTHER, 9, PartitionReleaseState.UNFINISHED), PartitionOwnershipStatus.UNOWNED),
    ],
)
def test_only_an_applied_epoch_of_the_own_incarnation_is_a_proof(found, proof):
    assert evaluate_partition_ownership(found, OWN, CommitEpoch(7)) is proof


def test_a_marker_with_a_watermark_proves_the_same():
    timed = marker(OWN, 7, clock=MarkerWatermark(1_766_361_600_000))
    assert (
        evaluate_partition_ownership(timed, OWN, CommitEpoch(500_007))
        is PartitionOwnershipStatus.UNAPPLIED
    )
    assert (
        evaluate_partition_ownership(timed, OWN, CommitEpoch(500_008))
        is PartitionOwnershipStatus.OURS
    )


def test_other_partitions_are_queried_for_keys_that_they_may_hold():
    def left(**known):
        return list_partitions_left_to_query(1, range(3), **known)

    assert left(has_rows=True, is_scattered=False) == []
    assert left(has_rows=False, is_scattered=False) == [0, 2]
    assert left(has_rows=True, is_scattered=True) == [0, 2]
