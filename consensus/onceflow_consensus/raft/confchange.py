"""Cluster configurations and membership changes.

A ``MembershipConfiguration`` lists the voters and the learners (non-voting members). The module
``proposals`` decides when a new configuration takes effect.

Changes are pure functions that return the next configuration or raise an error (Raft thesis,
chapter 4; etcd-raft's confchange). A single voter can be added or removed directly, because every
old majority then overlaps every new majority. Larger changes go through a joint configuration,
which needs a majority of the old voters and a majority of the new voters. Adding or removing the
same peer twice is not an error, because a retry may propose it again.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, replace
from enum import Enum

from onceflow_consensus.errors import ConfChangeRefusalReason, ConfChangeRefused, invariant
from onceflow_consensus.quorum.majority import JointVoters, PeerId

_NOBODY: frozenset[PeerId] = frozenset()
_NO_VOTERS = JointVoters()


@dataclass(frozen=True, slots=True)
class MembershipConfiguration:
    """The cluster membership that is active on a replica.

    Fields:
        voters: the members that vote. A joint configuration has both an old and a new set of
            voters.
        learners: the members that receive the log but do not vote.
        learners_next: old voters that become learners when the joint configuration ends. Until
            then, they still vote in the old set.
        auto_leave: whether the leader ends the joint configuration automatically.
    """

    voters: JointVoters = _NO_VOTERS
    learners: frozenset[PeerId] = _NOBODY
    learners_next: frozenset[PeerId] = _NOBODY
    auto_leave: bool = False

    @property
    def peer_ids(self) -> frozenset[PeerId]:
        """The ids of all voters and learners."""
        return self.voters.peer_ids | self.learners

    @property
    def is_joint(self) -> bool:
        """Whether this is a joint configuration of old and new voters."""
        return self.voters.is_joint

    def validate(self) -> MembershipConfiguration:
        invariant(
            not self.learners & self.voters.peer_ids,
            "INV-RAFT-7: nobody is a voter and a learner at once",
            learners=sorted(self.learners),
            voters=sorted(self.voters.peer_ids),
        )
        invariant(
            self.learners_next <= self.voters.outgoing,
            "INV-RAFT-7: only an outgoing voter can wait to become a learner",
            learners_next=sorted(self.learners_next),
            outgoing=sorted(self.voters.outgoing),
        )
        invariant(
            self.is_joint or not self.auto_leave,
            "INV-RAFT-7: only a joint configuration can be left by itself",
        )
        return self


EMPTY_CONFIGURATION = MembershipConfiguration()
"""The configuration of a replica that does not know any members yet.

A replica with this configuration cannot become the leader.
"""


def create_configuration(
    voters: frozenset[PeerId], learners: frozenset[PeerId] = _NOBODY
) -> MembershipConfiguration:
    return MembershipConfiguration(JointVoters(voters), learners).validate()


_HEADER = struct.Struct("<BBH")
_CHANGE = struct.Struct("<BQ")
_FORMAT = 1


class MembershipChangeOp(Enum):
    """The kind of membership change for one peer, such as adding or removing it.

    The values are the letters that etcd-raft's test cases use for these operations.
    """

    ADD_VOTER = "v"
    ADD_LEARNER = "l"
    REMOVE = "r"
    UPDATE = "u"


class ConfChangeTransition(Enum):
    """Specifies how a membership change moves from the old voters to the new voters.

    The change may pass through a joint configuration, in which the old and the new voters
    decide together.

    - IMPLICIT enters a joint configuration, and the leader leaves it automatically.
    - EXPLICIT enters a joint configuration, and stays there until an empty change is proposed.
    - AUTO applies a change with a single operation directly. For a change with several
      operations, it behaves like IMPLICIT.
    """

    AUTO = 0
    IMPLICIT = 1
    EXPLICIT = 2


@dataclass(frozen=True, slots=True)
class SinglePeerChange:
    """One step of a membership change, such as adding or removing one peer.

    A step whose ``peer_id`` is 0 is ignored.
    """

    op: MembershipChangeOp
    peer_id: PeerId


@dataclass(frozen=True, slots=True)
class ConfChange:
    """A proposed membership change: a list of operations, such as adding or removing a peer.

    An empty change has a special meaning. It ends the joint configuration, in which old and new
    voters decide together.
    """

    changes: tuple[SinglePeerChange, ...] = ()
    transition: ConfChangeTransition = ConfChangeTransition.AUTO
    context: bytes = b""

    @property
    def leaves_joint_configuration(self) -> bool:
        return self.transition is ConfChangeTransition.AUTO and not self.changes

    @property
    def enters_joint_configuration(self) -> bool:
        """Whether the change needs a phase in which the old and new voters decide together."""
        return self.transition is not ConfChangeTransition.AUTO or len(self.changes) > 1


LEAVE_JOINT = ConfChange()
"""The membership change that ends a joint configuration, so that only the new voters remain."""

_OPS = tuple(MembershipChangeOp)


def encode_conf_change(change: ConfChange) -> bytes:
    """Encode a membership change as the data of a log entry.

    The special change ``LEAVE_JOINT`` is encoded as ``b""``.
    """
    if change == LEAVE_JOINT:
        return b""
    parts = [_HEADER.pack(_FORMAT, change.transition.value, len(change.changes))]
    parts.extend(_CHANGE.pack(_OPS.index(item.op), item.peer_id) for item in change.changes)
    return b"".join([*parts, change.context])


def decode_conf_change(data: bytes) -> ConfChange:
    """Decode the membership change in an entry's data."""
    if not data:
        return LEAVE_JOINT
    invariant(len(data) >= _HEADER.size, "INV-RAFT-17: a configuration entry is whole", data=data)
    version, transition, count = _HEADER.unpack_from(data)
    end = _HEADER.size + count * _CHANGE.size
    invariant(
        version == _FORMAT and transition < len(ConfChangeTransition) and len(data) >= end,
        "INV-RAFT-17: a configuration entry is of a known format",
        data=data,
    )
    packed: list[tuple[int, int]] = list(_CHANGE.iter_unpack(data[_HEADER.size : end]))
    invariant(
        all(op < len(_OPS) for op, _ in packed),
        "INV-RAFT-17: a configuration entry holds known operations",
        data=data,
    )
    changes = tuple(SinglePeerChange(_OPS[op], peer_id) for op, peer_id in packed)
    return ConfChange(changes, ConfChangeTransition(transition), data[end:])


@dataclass(frozen=True, slots=True)
class ConfChangeResult:
    """The configuration that results from a membership change.

    ``fresh`` holds the added members. The leader must reset its record of how much of the log they
    have. A peer that is removed and added again in the same change counts as added, because it may
    have lost its log.
    """

    configuration: MembershipConfiguration
    fresh: frozenset[PeerId] = frozenset()


class _ConfigurationBuilder:
    """A mutable copy of a configuration, to which a membership change is applied.

    ``members`` holds the peers whose replication progress is tracked.
    """

    def __init__(self, before: MembershipConfiguration) -> None:
        self.incoming = set(before.voters.incoming)
        self.outgoing = before.voters.outgoing
        self.learners = set(before.learners)
        self.learners_next = set(before.learners_next)
        self.members = set(before.peer_ids)
        self.fresh: set[PeerId] = set()

    def make_voter(self, peer_id: PeerId) -> None:
        self._track_member(peer_id)
        self.learners.discard(peer_id)
        self.learners_next.discard(peer_id)
        self.incoming.add(peer_id)

    def make_learner(self, peer_id: PeerId) -> None:
        if peer_id in self.learners:
            return
        self._track_member(peer_id)
        self.incoming.discard(peer_id)
        # An outgoing voter remains a voter until the joint configuration is left: a peer must not
        # be voter and learner at once.
        target = self.learners_next if peer_id in self.outgoing else self.learners
        target.add(peer_id)

    def remove(self, peer_id: PeerId) -> None:
        self.incoming.discard(peer_id)
        self.learners.discard(peer_id)
        self.learners_next.discard(peer_id)
        if peer_id not in self.outgoing:
            self.members.discard(peer_id)

    def build_result(self, *, auto_leave: bool = False) -> ConfChangeResult:
        configuration = MembershipConfiguration(
            JointVoters(frozenset(self.incoming), self.outgoing),
            frozenset(self.learners),
            frozenset(self.learners_next),
            auto_leave,
        )
        return ConfChangeResult(configuration.validate(), frozenset(self.fresh & self.members))

    def _track_member(self, peer_id: PeerId) -> None:
        if peer_id not in self.members:
            self.members.add(peer_id)
            self.fresh.add(peer_id)


def change_configuration(before: MembershipConfiguration, change: ConfChange) -> ConfChangeResult:
    """Return the configuration that results from applying ``change`` to ``before``.

    Raises:
        ConfChangeRefused: the change is invalid for ``before``.
    """
    if change.leaves_joint_configuration:
        return leave_joint_configuration(before)
    if change.enters_joint_configuration:
        auto_leave = change.transition is not ConfChangeTransition.EXPLICIT
        return enter_joint_configuration(before, change.changes, auto_leave=auto_leave)
    return apply_single_voter_change(before, change.changes)


def apply_single_voter_change(
    before: MembershipConfiguration, changes: tuple[SinglePeerChange, ...]
) -> ConfChangeResult:
    """Apply a change that affects at most one voter, without a joint configuration."""
    if before.is_joint:
        raise ConfChangeRefused(ConfChangeRefusalReason.SIMPLE_WHILE_JOINT)
    draft = _apply_peer_changes(before, changes)
    if len(draft.incoming ^ before.voters.incoming) > 1:
        raise ConfChangeRefused(ConfChangeRefusalReason.TOO_MANY_VOTERS)
    return draft.build_result()


def enter_joint_configuration(
    before: MembershipConfiguration, changes: tuple[SinglePeerChange, ...], *, auto_leave: bool
) -> ConfChangeResult:
    """Start a membership change in which the old and the new voters decide together."""
    if before.is_joint:
        raise ConfChangeRefused(ConfChangeRefusalReason.ALREADY_JOINT)
    if not before.voters.incoming:
        raise ConfChangeRefused(ConfChangeRefusalReason.ZERO_VOTERS)
    joint = JointVoters(before.voters.incoming, before.voters.incoming)
    draft = _apply_peer_changes(replace(before, voters=joint), changes)
    return draft.build_result(auto_leave=auto_leave)


def leave_joint_configuration(before: MembershipConfiguration) -> ConfChangeResult:
    """End a joint configuration, so that only the new voters remain.

    The old voters that are listed in ``learners_next`` become learners.
    """
    if not before.is_joint:
        raise ConfChangeRefused(ConfChangeRefusalReason.NOT_JOINT)
    after = MembershipConfiguration(
        JointVoters(before.voters.incoming), before.learners | before.learners_next
    )
    return ConfChangeResult(after.validate())


def _apply_peer_changes(
    before: MembershipConfiguration, changes: tuple[SinglePeerChange, ...]
) -> _ConfigurationBuilder:
    draft = _ConfigurationBuilder(before)
    for change in changes:
        if change.peer_id == 0:
            continue
        if change.op is MembershipChangeOp.ADD_VOTER:
            draft.make_voter(change.peer_id)
        elif change.op is MembershipChangeOp.ADD_LEARNER:
            draft.make_learner(change.peer_id)
        elif change.op is MembershipChangeOp.REMOVE:
            draft.remove(change.peer_id)
    if not draft.incoming:
        raise ConfChangeRefused(ConfChangeRefusalReason.NO_VOTERS_LEFT)
    return draft
