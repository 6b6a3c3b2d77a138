"""Leader election for Paxos: decides when a replica may try to become the leader.

Every voter sends heartbeats to all other replicas. A reply contains the peer's own ballot,
the ballot that the peer considers elected, and whether the peer is *content*. A replica is
content if the leader appears to work:

- The leader is content if a quorum responds to it and has promised no higher ballot.
- A follower is content if the leader reports being content.

A follower starts a higher ballot on its own only if both conditions hold:

- A quorum responds to its heartbeats.
- It is not content, and neither is any peer that responds.

So a leader that loses its quorum is replaced. But a follower that only loses its link to a
working leader causes no election, because its peers are still content. The election does not
compare logs, because the elected replica fetches the entries that it lacks.

A reply's age is counted from the tick at which the heartbeat was sent, so delayed or
duplicated replies do not look recent.

The algorithm is Ballot Leader Election (Ng, Haridi and Carbone, EuroSys'23), with
contentment as in omnipaxos 0.2.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from onceflow_consensus.paxos.messages import NO_BALLOT, Ballot
from onceflow_consensus.quorum.majority import JointVoters, PeerId, VoteResult


@dataclass(frozen=True, slots=True)
class HeartbeatReply:
    """A peer's last reply to a heartbeat, with the logical time (tick) of that heartbeat."""

    ballot: Ballot
    elected: Ballot
    is_content: bool
    asked_at: int


class BallotElection:
    """One replica's view of the Paxos leader election, built from heartbeat replies.

    Attributes:
        own: the last ballot with which this replica tried to become the leader. Its number is zero
            if the replica has not tried since it started.
        elected: the highest ballot that this replica knows of. Invariant: it never decreases.
        is_content: whether the elected ballot appears to have a working leader. A new ballot counts
            as working until its leader has had time to reply.
        now: the number of ticks since the replica started.
    """

    def __init__(self, own_id: PeerId, promised: Ballot, window_ticks: int) -> None:
        self._own_id = own_id
        self._window_ticks = window_ticks
        self._replies: dict[PeerId, HeartbeatReply] = {}
        # A ballot from before the restart is not reused: the entries written under it are unknown.
        self.own = Ballot(0, own_id)
        self.elected = promised
        self.is_content = False
        self.now = 0
        self._elected_at = -window_ticks

    def observe(self, ballot: Ballot) -> None:
        """Treat ``ballot`` as the elected ballot if it is the highest one seen so far.

        A ballot with the number zero means "no ballot" and is ignored.
        """
        if ballot.number > 0 and ballot > self.elected:
            self.elected = ballot
            self._elected_at = self.now
            self.is_content = True

    def claim(self, ballot: Ballot) -> None:
        """Record the ballot with which this replica now tries to become the leader.

        The ballot must be higher than all known ballots.
        """
        self.own = ballot
        self.observe(ballot)

    def record_reply(self, peer_id: PeerId, reply: HeartbeatReply) -> None:
        """Record a peer's heartbeat reply.

        The reply is ignored if it is older than the peer's last reply, or if it answers a heartbeat
        from before this replica restarted.
        """
        known = self._replies.get(peer_id)
        if reply.asked_at > self.now or (known is not None and reply.asked_at < known.asked_at):
            return
        self._replies[peer_id] = reply
        self.observe(max(reply.ballot, reply.elected))

    def set_members(self, peer_ids: frozenset[PeerId]) -> None:
        """Update the set of peers after a membership change.

        A new peer counts as responsive until it has had time to reply.
        """
        newcomer = HeartbeatReply(NO_BALLOT, NO_BALLOT, is_content=False, asked_at=self.now)
        self._replies = {
            peer_id: self._replies.get(peer_id, newcomer) for peer_id in peer_ids - {self._own_id}
        }

    def is_peer_responsive(self, peer_id: PeerId) -> bool:
        """Return whether a peer has replied within the election timeout."""
        reply = self._replies.get(peer_id)
        return reply is not None and self.now - reply.asked_at < self._window_ticks

    def get_recent_replies(self) -> dict[PeerId, HeartbeatReply]:
        """Return the last reply of each responsive peer."""
        return {
            peer: reply for peer, reply in self._replies.items() if self.is_peer_responsive(peer)
        }

    def is_connected(self, voters: JointVoters) -> bool:
        """Return whether a quorum is responsive."""
        return self._is_quorum(voters, self.get_recent_replies())

    def has_quorum_support(self, voters: JointVoters) -> bool:
        """Return whether a quorum supports this replica's ballot.

        A peer counts if it is responsive and has not elected a higher ballot.
        """
        return self._is_quorum(
            voters,
            (
                peer
                for peer, reply in self.get_recent_replies().items()
                if reply.elected <= self.own
            ),
        )

    def has_leaderless_higher_ballot(self) -> bool:
        """Return whether this replica is blocked by a higher ballot that has no leader.

        A peer may have elected a ballot that is higher than this replica's ballot. Such a
        peer rejects all messages from this replica. The result is True if there are such
        peers, and none of them reports a working leader.
        """
        higher = [reply for reply in self.get_recent_replies().values() if reply.elected > self.own]
        return bool(higher) and not any(reply.is_content for reply in higher)

    def update_leader_health(self, voters: JointVoters, *, is_proposing: bool) -> None:
        if is_proposing and self.elected == self.own:
            self.is_content = self.has_quorum_support(voters)
            return
        reply = self.get_recent_replies().get(self.elected.owner)
        if reply is None or reply.asked_at <= self._elected_at:
            self.is_content = self.now - self._elected_at < self._window_ticks
        else:
            self.is_content = reply.ballot == self.elected and reply.is_content

    def can_take_over_leadership(self, voters: JointVoters) -> bool:
        """Return whether this replica may try to become the leader.

        The answer is False if this replica knows of a working leader, or if a peer has recently
        reported one. Otherwise the answer is True if a quorum is responding.
        """
        if self.is_content or any(reply.is_content for reply in self.get_recent_replies().values()):
            return False
        return self.is_connected(voters)

    def _is_quorum(self, voters: JointVoters, peer_ids: Iterable[PeerId]) -> bool:
        heard = dict.fromkeys(peer_ids, True) | {self._own_id: True}
        absent = dict.fromkeys(voters.peer_ids, False)
        return voters.vote_result(absent | heard) is VoteResult.WON
