"""Tracks the cluster membership, and each member's replication progress and vote.

``ProgressTracker`` determines whether a quorum agrees. Only its configuration records which members
are learners.

``FollowerProgress`` is the leader's view of one follower. It has three states:

- PROBE: the leader does not know how much of the follower's log matches. It sends one append per
  heartbeat interval.
- REPLICATE: the leader knows how much matches, and pipelines its appends.
- SNAPSHOT: the entries that the follower needs are compacted. No appends are sent until the
  follower has a snapshot.

``InflightAppends`` limits the number and size of unacknowledged appends. This bounds the memory for
a slow follower, and the data that is resent after a loss.
"""

from __future__ import annotations

from collections import deque
from enum import Enum

from onceflow_consensus.errors import invariant
from onceflow_consensus.quorum.majority import PeerId, VoteResult
from onceflow_consensus.raft.confchange import (
    EMPTY_CONFIGURATION,
    ConfChangeResult,
    MembershipConfiguration,
)
from onceflow_consensus.raft.messages import LogIndex


class InflightAppends:
    """Tracks and limits the append messages that a follower has not yet acknowledged.

    Each message is stored as its last log index and its size in bytes, oldest first. The newest
    message may exceed the byte limit, so that even a very large entry can be sent.

    Attributes:
        inflight_bytes: the total size of the in-flight messages.
    """

    def __init__(self, max_messages: int, max_bytes: int) -> None:
        self._max_messages = max_messages
        self._max_bytes = max_bytes
        self._window: deque[tuple[LogIndex, int]] = deque()
        self.inflight_bytes = 0

    def __len__(self) -> int:
        return len(self._window)

    @property
    def is_full(self) -> bool:
        """Whether the limit on unacknowledged messages or bytes is reached."""
        return len(self._window) >= self._max_messages or self.inflight_bytes >= self._max_bytes

    def add(self, last_index: LogIndex, message_bytes: int) -> None:
        """Start tracking an append message that was sent to the follower.

        ``last_index`` is the index of the message's last entry. It must be higher than that of
        every earlier in-flight message.
        """
        invariant(
            not self.is_full,
            "INV-RAFT-6: nothing is sent into a full window",
            messages=len(self._window),
            inflight_bytes=self.inflight_bytes,
        )
        self._window.append((last_index, message_bytes))
        self.inflight_bytes += message_bytes

    def drop_acknowledged_messages(self, index: LogIndex) -> None:
        """Drop the messages whose entries are all at or before ``index``. Idempotent."""
        while self._window and self._window[0][0] <= index:
            self.inflight_bytes -= self._window.popleft()[1]

    def clear(self) -> None:
        """Stop tracking all in-flight messages. This does not resend them."""
        self._window.clear()
        self.inflight_bytes = 0


class FollowerReplicationMode(Enum):
    """How the leader replicates to a follower."""

    PROBE = "StateProbe"
    REPLICATE = "StateReplicate"
    SNAPSHOT = "StateSnapshot"


class FollowerProgress:
    """The leader's view of one follower's replication progress.

    Attributes:
        match_index: the highest log index that the follower has acknowledged as durable.
        next_index: the index of the next entry to send. Invariant: ``match_index < next_index``.
        sent_commit_index: the highest commit index that the follower may have received. It shows
            whether an empty append would give the follower a newer commit index.
        pending_snapshot_index: the index of the snapshot that is being sent, or zero.
        is_recently_active: whether the follower has responded since the last quorum check.
        is_flow_paused: whether sending is paused until the follower responds to an append or
            heartbeat.
    """

    def __init__(
        self, match_index: LogIndex, next_index: LogIndex, inflights: InflightAppends
    ) -> None:
        invariant(
            match_index < next_index,
            "INV-RAFT-5: the next entry lies above what matches",
            match_index=match_index,
            next_index=next_index,
        )
        self.match_index = match_index
        self.next_index = next_index
        self.sent_commit_index: LogIndex = 0
        self.state = FollowerReplicationMode.PROBE
        self.pending_snapshot_index: LogIndex = 0
        self.is_recently_active = False
        self.is_flow_paused = False
        self.inflights = inflights

    @property
    def is_paused(self) -> bool:
        """Whether the leader must wait before it sends more entries to this follower."""
        return self.is_flow_paused or self.state is FollowerReplicationMode.SNAPSHOT

    def become_probe(self) -> None:
        """Switch to the PROBE state, to find out how much of the follower's log matches."""
        floor = self.match_index
        if self.state is FollowerReplicationMode.SNAPSHOT:
            floor = max(floor, self.pending_snapshot_index)
        self._reset_state(FollowerReplicationMode.PROBE)
        self.next_index = floor + 1
        self._lower_sent_commit_index()

    def become_replicate(self) -> None:
        """Start pipelining appends, because the logs match up to ``match_index``."""
        self._reset_state(FollowerReplicationMode.REPLICATE)
        self.next_index = self.match_index + 1

    def become_snapshot(self, snapshot_index: LogIndex) -> None:
        """Pause appends until the snapshot at ``snapshot_index`` has been delivered."""
        self._reset_state(FollowerReplicationMode.SNAPSHOT)
        self.pending_snapshot_index = snapshot_index
        self.next_index = snapshot_index + 1
        self.sent_commit_index = snapshot_index

    def abandon_snapshot(self) -> None:
        """Abandon a failed snapshot transfer, and switch back to the PROBE state.

        In that state, the leader searches for the last entry on which both logs agree. The search
        starts after ``match_index``, the last index that the follower acknowledged.
        """
        self.pending_snapshot_index = 0
        self.become_probe()

    def handle_snapshot_report(self, *, is_delivered: bool) -> None:
        """Stop waiting for a snapshot transfer, because it has succeeded or failed.

        The leader then probes the follower to find out how much of its log matches.
        """
        if self.state is FollowerReplicationMode.SNAPSHOT:
            if is_delivered:
                self.become_probe()
            else:
                self.abandon_snapshot()
            # Pause until the follower responds to the snapshot or to a heartbeat.
            self.is_flow_paused = True

    def resume(self, first_index: LogIndex) -> None:
        """Resume replication after the follower has acknowledged entries.

        ``first_index`` is the oldest index that is still in the leader's log. It matters if the
        follower is waiting for a snapshot. Replication then resumes only if the follower already
        has all entries before ``first_index``.
        """
        if self.state is FollowerReplicationMode.REPLICATE:
            self.inflights.drop_acknowledged_messages(self.match_index)
        elif self.state is FollowerReplicationMode.PROBE:
            self.become_replicate()
        elif self.match_index + 1 >= first_index:
            # The follower caught up by itself or by a snapshot, perhaps not the one under way.
            self.become_probe()
            self.become_replicate()

    def record_sent_entries(self, count: int, message_bytes: int) -> None:
        """Record that an append message with ``count`` entries was sent to the follower."""
        invariant(
            self.state is not FollowerReplicationMode.SNAPSHOT,
            "INV-RAFT-18: no append is sent while a snapshot is under way",
            pending_snapshot_index=self.pending_snapshot_index,
        )
        if self.state is FollowerReplicationMode.PROBE:
            self.is_flow_paused = self.is_flow_paused or count > 0
            return
        if count > 0:
            self.next_index += count
            self.inflights.add(self.next_index - 1, message_bytes)
        self.is_flow_paused = self.inflights.is_full

    def can_advance_follower_commit(self, commit_index: LogIndex) -> bool:
        """Return whether sending ``commit_index`` could advance the follower's commit index.

        The index must be higher than the commit index that was last sent. The follower must also
        have been sent entries beyond that earlier index, or it would have nothing new to commit.
        """
        return (
            commit_index > self.sent_commit_index and self.sent_commit_index < self.next_index - 1
        )

    def acknowledged(self, index: LogIndex) -> bool:
        """Record that the follower has stored the log up to ``index``.

        Return False, and change nothing, if the follower had already acknowledged that index.
        """
        if index <= self.match_index:
            return False
        self.match_index = index
        self.next_index = max(self.next_index, index + 1)
        self.is_flow_paused = False
        return True

    def rejected(self, index: LogIndex, match_hint: LogIndex) -> bool:
        """Go back to earlier entries (lower ``next_index``) after the follower rejected an append.

        Args:
            index: the index just before the first entry of the rejected append.
            match_hint: the highest index at which the two logs may agree.

        Returns:
            False if the rejection is stale and was ignored.
        """
        if self.state is FollowerReplicationMode.REPLICATE:
            if index <= self.match_index:
                return False
            self.next_index = self.match_index + 1
            self._lower_sent_commit_index()
            return True
        # Only one probe is in flight, so any other index belongs to an older probe.
        if self.next_index - 1 != index:
            return False
        self.next_index = max(min(index, match_hint + 1), self.match_index + 1)
        self._lower_sent_commit_index()
        self.is_flow_paused = False
        return True

    def _reset_state(self, state: FollowerReplicationMode) -> None:
        self.is_flow_paused = False
        self.pending_snapshot_index = 0
        self.state = state
        self.inflights.clear()

    def _lower_sent_commit_index(self) -> None:
        self.sent_commit_index = min(self.sent_commit_index, self.next_index - 1)


class ProgressTracker:
    """Tracks each member's replication progress, and the votes of an election."""

    def __init__(self, max_inflight_messages: int, max_inflight_bytes: int) -> None:
        self._max_inflight_messages = max_inflight_messages
        self._max_inflight_bytes = max_inflight_bytes
        self.configuration: MembershipConfiguration = EMPTY_CONFIGURATION
        self.progress: dict[PeerId, FollowerProgress] = {}
        self.votes: dict[PeerId, bool] = {}

    @property
    def voters(self) -> frozenset[PeerId]:
        """All voters. In a joint configuration, these are both the old and the new voters."""
        return self.configuration.voters.peer_ids

    @property
    def is_singleton(self) -> bool:
        """Whether the cluster has a single voter and is not changing to a new set of voters."""
        return len(self.voters) == 1 and not self.configuration.is_joint

    def install(self, outcome: ConfChangeResult, last_index: LogIndex) -> None:
        """Switch to the cluster membership in ``outcome``.

        Existing members keep their replication progress. ``last_index`` is the end of the local
        log, where replication to new members starts.
        """
        known = self.progress
        self.configuration = outcome.configuration
        # A new member starts as recently active. It has had no time to respond, and the leader must
        # not conclude that it has lost its quorum.
        self.progress = {
            peer_id: known[peer_id]
            if peer_id in known and peer_id not in outcome.fresh
            else self._create_progress(last_index)
            for peer_id in sorted(outcome.configuration.peer_ids)
        }

    def restore(self, configuration: MembershipConfiguration, last_index: LogIndex) -> None:
        """Set the cluster membership from storage or a snapshot, and reset all progress."""
        self.configuration = configuration.validate()
        self.progress = {
            peer_id: self._create_progress(last_index) for peer_id in sorted(configuration.peer_ids)
        }

    def reset(self, own_id: PeerId, last_index: LogIndex) -> None:
        """Discard all votes, and reset the replication progress of every member.

        ``last_index`` is the end of the local log.
        """
        self.votes = {}
        for peer_id in self.progress:
            match_index = last_index if peer_id == own_id else 0
            self.progress[peer_id] = FollowerProgress(
                match_index, last_index + 1, self._create_inflight_window()
            )

    def committed_index(self) -> LogIndex:
        """Return the highest index that a quorum has made durable."""
        acked = {peer_id: item.match_index for peer_id, item in self.progress.items()}
        return self.configuration.voters.committed_index(acked)

    def record_vote(self, peer_id: PeerId, *, is_granted: bool) -> VoteResult:
        """Record a peer's vote, and return whether the election is won, lost or pending.

        Only the first vote of each peer counts.
        """
        self.votes.setdefault(peer_id, is_granted)
        return self.configuration.voters.vote_result(self.votes)

    def is_quorum_active(self) -> bool:
        """Return whether a quorum has been active since `clear_activity` was last called."""
        heard = {peer_id: item.is_recently_active for peer_id, item in self.progress.items()}
        return self.configuration.voters.vote_result(heard) is VoteResult.WON

    def clear_activity(self, own_id: PeerId) -> None:
        """Mark all other members as inactive until they respond again.

        The leader's next quorum check then counts only members that responded after this call.
        """
        for peer_id, item in self.progress.items():
            if peer_id != own_id:
                item.is_recently_active = False

    def _create_progress(self, last_index: LogIndex) -> FollowerProgress:
        progress = FollowerProgress(0, max(last_index, 1), self._create_inflight_window())
        progress.is_recently_active = True
        return progress

    def _create_inflight_window(self) -> InflightAppends:
        return InflightAppends(self._max_inflight_messages, self._max_inflight_bytes)
