"""Pure functions that count votes and acknowledgements to find a majority.

During a membership change, a decision needs a *joint quorum*: a majority of the old voters and a
majority of the new voters (Raft thesis, section 4.3). The two sets are counted separately. Counting
their union would let two disjoint majorities decide differently.

An empty set of voters agrees to everything, so it has no effect in a joint quorum.

This module must not import an engine, or anything that does I/O.
"""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from enum import Enum

PeerId = int
"""The id of a node: a positive number below 2**64 - 2 that is never reused."""

EVERY_INDEX = 2**64 - 1
"""A stand-in for an infinite log index: an empty set of voters has acknowledged everything.

`committed_index` returns it for an empty set. A joint quorum takes the minimum over two sets of
voters, so an empty set has no effect on the result.
"""


class VoteResult(Enum):
    """Outcome of a vote."""

    PENDING = "VotePending"
    LOST = "VoteLost"
    WON = "VoteWon"


def majority_size(voter_count: int) -> int:
    """Return the number of voters that form a majority."""
    return voter_count // 2 + 1


def committed_index(voters: AbstractSet[PeerId], acked: Mapping[PeerId, int]) -> int:
    """Return the largest index that a majority of ``voters`` has acknowledged.

    ``acked`` maps each voter to the highest log index that it has acknowledged.
    """
    if not voters:
        return EVERY_INDEX
    indices = sorted([acked.get(voter, 0) for voter in voters])
    return indices[len(indices) - majority_size(len(indices))]


def vote_result(voters: AbstractSet[PeerId], votes: Mapping[PeerId, bool]) -> VoteResult:
    """Count the votes cast so far, and return whether the vote is won, lost or pending.

    Args:
        voters: the members of the quorum; votes of others are ignored.
        votes: True for yes, False for no; a missing peer has not voted.
    """
    granted = sum(1 for voter in voters if votes.get(voter, False))
    missing = sum(1 for voter in voters if voter not in votes)
    needed = majority_size(len(voters)) if voters else 0
    if granted >= needed:
        return VoteResult.WON
    if granted + missing >= needed:
        return VoteResult.PENDING
    return VoteResult.LOST


@dataclass(frozen=True, slots=True)
class JointVoters:
    """The voters of a cluster, including the old voters during a membership change.

    ``outgoing`` holds the old voters during a change, and is empty at other times. A decision needs
    a majority of the current voters and, during a change, also a majority of the old voters.
    """

    incoming: frozenset[PeerId] = frozenset()
    outgoing: frozenset[PeerId] = frozenset()

    @property
    def is_joint(self) -> bool:
        return bool(self.outgoing)

    @property
    def peer_ids(self) -> frozenset[PeerId]:
        """The ids of all voters, both incoming and outgoing."""
        return self.incoming | self.outgoing

    def committed_index(self, acked: Mapping[PeerId, int]) -> int:
        """Return the largest log index that a quorum has acknowledged.

        During a membership change, a quorum needs both a majority of the new voters and a majority
        of the old voters.
        """
        index = committed_index(self.incoming, acked)
        return min(index, committed_index(self.outgoing, acked)) if self.outgoing else index

    def vote_result(self, votes: Mapping[PeerId, bool]) -> VoteResult:
        """Count the votes, and return whether the vote is won, lost or pending.

        During a membership change, winning needs a majority of both the old and the new voters.
        """
        results = {vote_result(self.incoming, votes), vote_result(self.outgoing, votes)}
        if VoteResult.LOST in results:
            return VoteResult.LOST
        if VoteResult.PENDING in results:
            return VoteResult.PENDING
        return VoteResult.WON
