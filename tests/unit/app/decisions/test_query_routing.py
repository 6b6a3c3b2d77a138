"""Who answers a question about a row, and what a marker proves."""

from __future__ import annotations

import pytest

from onceflow.decisions.commit.marker import Handover, Marker, MarkerClock
from onceflow.decisions.query_routing import (
    Proof,
    Read,
    Standing,
    Way,
    judge,
    left_to_ask,
    way_of,
)
from onceflow.ids import CommitEpoch, Incarnation

OWN, OTHER = Incarnation("own"), Incarnation("other")


@pytest.mark.parametrize(
    ("read", "at", "way"),
    [
        (Read.WEAK, Standing(is_here=True), Way.ANSWER),
        (Read.EVENTUAL, Standing(is_here=True), Way.ANSWER),
        (Read.STRONG, Standing(is_here=True), Way.PROVE),
        (Read.STRONG, Standing(is_here=True, was_passed_on=True), Way.PROVE),
        (Read.EVENTUAL, Standing(is_here=False, has_copy=True, has_owner=True), Way.ANSWER),
        (Read.WEAK, Standing(is_here=False, has_copy=True, has_owner=True), Way.PASS_ON),
        (Read.STRONG, Standing(is_here=False, has_owner=True), Way.PASS_ON),
        (Read.WEAK, Standing(is_here=False), Way.WAIT),
        (Read.WEAK, Standing(is_here=False, has_owner=True, was_passed_on=True), Way.REFUSE),
    ],
)
def test_a_question_is_answered_proven_passed_on_once_or_waits(read, at, way):
    assert way_of(read, at) is way


def marker(incarnation, commit_epoch, released=Handover.HELD, clock=None):
    return Marker(incarnation, CommitEpoch(commit_epoch), released=released, clock=clock)


@pytest.mark.parametrize(
    ("found", "proof"),
    [
        (None, Proof.NOBODYS),
        (marker(OWN, 6), Proof.OURS),
        (marker(OWN, 7), Proof.UNAPPLIED),
        (marker(OTHER, 6), Proof.OTHERS),
        (marker(OWN, 6, Handover.RELEASED), Proof.NOBODYS),
        (marker(OTHER, 9, Handover.UNFINISHED), Proof.NOBODYS),
    ],
)
def test_only_an_applied_epoch_of_the_own_incarnation_is_a_proof(found, proof):
    assert judge(found, OWN, CommitEpoch(7)) is proof


def test_a_marker_with_a_clock_proves_the_same():
    timed = marker(OWN, 7, clock=MarkerClock(1_766_361_600_000))
    assert judge(timed, OWN, CommitEpoch(500_007)) is Proof.UNAPPLIED
    assert judge(timed, OWN, CommitEpoch(500_008)) is Proof.OURS


def test_other_partitions_are_asked_for_keys_that_may_lie_there():
    def left(**known):
        return left_to_ask(1, range(3), **known)

    assert left(has_rows=True, is_scattered=False) == []
    assert left(has_rows=False, is_scattered=False) == [0, 2]
    assert left(has_rows=True, is_scattered=True) == [0, 2]
