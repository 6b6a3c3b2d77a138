"""Which worker answers an interactive query, and what a commit marker proves."""

from __future__ import annotations

import pytest

from onceflow.decisions.commit.marker import CommitMarker, MarkerWatermark, ReleaseState
from onceflow.decisions.query_routing import (
    OwnershipProof,
    PartitionAvailability,
    QueryAction,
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
        (ReadConsistency.WEAK, PartitionAvailability(is_here=True), QueryAction.ANSWER),
        (ReadConsistency.EVENTUAL, PartitionAvailability(is_here=True), QueryAction.ANSWER),
        (ReadConsistency.STRONG, PartitionAvailability(is_here=True), QueryAction.VERIFY_OWNERSHIP),
        (
            ReadConsistency.STRONG,
            PartitionAvailability(is_here=True, was_passed_on=True),
            QueryAction.VERIFY_OWNERSHIP,
        ),
        (
            ReadConsistency.EVENTUAL,
            PartitionAvailability(is_here=False, has_copy=True, has_owner=True),
            QueryAction.ANSWER,
        ),
        (
            ReadConsistency.WEAK,
            PartitionAvailability(is_here=False, has_copy=True, has_owner=True),
            QueryAction.FORWARD,
        ),
        (
            ReadConsistency.STRONG,
            PartitionAvailability(is_here=False, has_owner=True),
            QueryAction.FORWARD,
        ),
        (ReadConsistency.WEAK, PartitionAvailability(is_here=False), QueryAction.WAIT),
        (
            ReadConsistency.WEAK,
            PartitionAvailability(is_here=False, has_owner=True, was_passed_on=True),
            QueryAction.REJECT,
        ),
    ],
)
def test_a_query_is_answered_or_proven_or_forwarded_once_or_waits(read, at, way):
    assert choose_query_action(read, at) is way


def marker(incarnation, commit_epoch, released=ReleaseState.HELD, clock=None):
    return CommitMarker(incarnation, CommitEpoch(commit_epoch), released=released, clock=clock)


@pytest.mark.parametrize(
    ("found", "proof"),
    [
        (None, OwnershipProof.UNOWNED),
        (marker(OWN, 6), OwnershipProof.OURS),
        (marker(OWN, 7), OwnershipProof.UNAPPLIED),
        (marker(OTHER, 6), OwnershipProof.OTHER_OWNER),
        (marker(OWN, 6, ReleaseState.RELEASED), OwnershipProof.UNOWNED),
        (marker(OTHER, 9, ReleaseState.UNFINISHED), OwnershipProof.UNOWNED),
    ],
)
def test_only_an_applied_epoch_of_the_own_incarnation_is_a_proof(found, proof):
    assert evaluate_partition_ownership(found, OWN, CommitEpoch(7)) is proof


def test_a_marker_with_a_watermark_proves_the_same():
    timed = marker(OWN, 7, clock=MarkerWatermark(1_766_361_600_000))
    assert (
        evaluate_partition_ownership(timed, OWN, CommitEpoch(500_007)) is OwnershipProof.UNAPPLIED
    )
    assert evaluate_partition_ownership(timed, OWN, CommitEpoch(500_008)) is OwnershipProof.OURS


def test_other_partitions_are_queried_for_keys_that_they_may_hold():
    def left(**known):
        return list_partitions_left_to_query(1, range(3), **known)

    assert left(has_rows=True, is_scattered=False) == []
    assert left(has_rows=False, is_scattered=False) == [0, 2]
    assert left(has_rows=True, is_scattered=True) == [0, 2]
