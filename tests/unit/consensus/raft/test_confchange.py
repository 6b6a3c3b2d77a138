"""Membership changes: validation, the wire format, and malformed changes."""

from __future__ import annotations

import pytest

from onceflow_consensus.errors import ConfChangeRefusalReason, ConfChangeRefused, InvariantViolation
from onceflow_consensus.quorum.majority import JointVoters
from onceflow_consensus.raft.confchange import (
    EMPTY_CONFIGURATION,
    LEAVE_JOINT,
    ConfChange,
    ConfChangeTransition,
    MembershipChangeOp,
    MembershipConfiguration,
    SinglePeerChange,
    change_configuration,
    create_configuration,
    decode_conf_change,
    encode_conf_change,
)

THREE = create_configuration(frozenset({1, 2, 3}))


def change(text, transition=ConfChangeTransition.AUTO, context=b""):
    singles = tuple(
        SinglePeerChange(MembershipChangeOp(word[0]), int(word[1:])) for word in text.split()
    )
    return ConfChange(singles, transition, context)


@pytest.mark.parametrize(
    "original",
    [
        LEAVE_JOINT,
        change("v1"),
        change("v1 l2 r3 u4", ConfChangeTransition.EXPLICIT, b"who asked"),
        change("", ConfChangeTransition.IMPLICIT),
        ConfChange(context=b"only a context"),
    ],
)
def test_a_change_survives_the_log(original):
    assert decode_conf_change(encode_conf_change(original)) == original


@pytest.mark.parametrize(
    "data",
    [
        b"\x01",
        b"\x02\x00\x00\x00",
        b"\x01\x09\x00\x00",
        b"\x01\x00\x01\x00",
        b"\x01\x00\x01\x00\x09" + b"\x00" * 8,
    ],
)
def test_a_damaged_change_stops_the_replica(data):
    with pytest.raises(InvariantViolation, match="INV-RAFT-17"):
        decode_conf_change(data)


@pytest.mark.parametrize(
    ("before", "wanted", "refusal"),
    [
        (EMPTY_CONFIGURATION, change("v1 v2"), ConfChangeRefusalReason.ZERO_VOTERS),
        (THREE, LEAVE_JOINT, ConfChangeRefusalReason.NOT_JOINT),
        (THREE, change("r1 r2 r3"), ConfChangeRefusalReason.NO_VOTERS_LEFT),
        (
            create_configuration(frozenset({1})),
            change("r1"),
            ConfChangeRefusalReason.NO_VOTERS_LEFT,
        ),
    ],
)
def test_a_change_that_does_not_fit_is_rejected(before, wanted, refusal):
    with pytest.raises(ConfChangeRefused) as caught:
        change_configuration(before, wanted)
    assert caught.value.refusal is refusal


def test_only_leaving_is_possible_while_joint():
    joint = change_configuration(THREE, change("v4", ConfChangeTransition.EXPLICIT)).configuration
    assert joint.voters == JointVoters(frozenset({1, 2, 3, 4}), frozenset({1, 2, 3}))
    assert not joint.auto_leave
    for wanted, refusal in [
        (change("v5"), ConfChangeRefusalReason.SIMPLE_WHILE_JOINT),
        (change("v5 v6"), ConfChangeRefusalReason.ALREADY_JOINT),
    ]:
        with pytest.raises(ConfChangeRefused) as caught:
            change_configuration(joint, wanted)
        assert caught.value.refusal is refusal
    after = change_configuration(joint, LEAVE_JOINT).configuration
    assert after == create_configuration(frozenset({1, 2, 3, 4}))


def test_two_voters_go_through_a_joint_configuration_that_is_left_by_itself():
    joint = change_configuration(THREE, change("r1 l2")).configuration
    assert joint.auto_leave
    assert joint.learners_next == {2}
    assert joint.learners == frozenset()
    after = change_configuration(joint, LEAVE_JOINT).configuration
    assert after == create_configuration(frozenset({3}), frozenset({2}))


def test_a_peer_removed_and_added_in_one_change_starts_from_scratch():
    outcome = change_configuration(
        create_configuration(frozenset({1, 2})), change("r2 v2 u1", ConfChangeTransition.AUTO)
    )
    # Three operations go through a joint configuration, which keeps the outgoing voter's progress.
    assert outcome.fresh == frozenset()
    learners = create_configuration(frozenset({1}), frozenset({2}))
    again = change_configuration(learners, change("r2 l2", ConfChangeTransition.IMPLICIT))
    assert again.fresh == {2}


@pytest.mark.parametrize(
    "broken",
    [
        MembershipConfiguration(JointVoters(frozenset({1})), learners=frozenset({1})),
        MembershipConfiguration(JointVoters(frozenset({1})), learners_next=frozenset({1})),
        MembershipConfiguration(JointVoters(frozenset({1})), auto_leave=True),
    ],
)
def test_a_configuration_that_no_change_makes_is_a_violation(broken):
    with pytest.raises(InvariantViolation, match="INV-RAFT-7"):
        broken.validate()
