"""A replica's fixed configuration: its id, its timing in ticks, its limits and its features.

Nothing here changes while a replica runs.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from onceflow_consensus import limits
from onceflow_consensus.errors import InvalidOptions
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.messages import APPLY_THREAD


class StorageMode(Enum):
    """Selects whether the engine's caller writes to disk synchronously or asynchronously.

    With READY, the writes are part of each ``Ready``, and must be finished before ``advance`` is
    called. With MESSAGES, the engine sends the work as messages to the local log writer and state
    machine, which may lag behind. The leader then writes in parallel with its followers.
    """

    READY = "ready"
    MESSAGES = "messages"


class ReadMode(Enum):
    """How a leader confirms that it is still the leader before it serves a read.

    SAFE asks a quorum with a round of heartbeats. LEASE relies on time: after a quorum has
    confirmed the leader, no other leader can be elected for one election timeout. That holds only
    if all clocks run at the same rate. A paused or slow clock allows stale reads.
    """

    SAFE = "safe"
    LEASE = "lease-based"


@dataclass(frozen=True, slots=True)
class RaftOptions:
    """Options of one replica.

    Fields:
        peer_id: the replica's id. It must never be reused, even after the replica's removal.
        election_ticks: the minimum election timeout; the driver adds a random part. It must exceed
            ``heartbeat_ticks``, or followers campaign between heartbeats.
        heartbeat_ticks: ticks between a leader's heartbeats.
        storage: see ``StorageMode``.
        read_mode: see ``ReadMode``. LEASE needs ``check_quorum``.
        pre_vote: whether a candidate checks that it could win before it disrupts the cluster with a
            new term.
        check_quorum: whether a leader steps down when it no longer hears from a quorum. If False,
            a partitioned leader keeps acting as the leader. The option also makes replicas ignore
            vote requests while they have an active leader.
        forward_proposals: whether a follower forwards proposals to its leader.
        validate_conf_changes: whether a leader replaces an invalid membership change with an empty
            entry. If False, the log may get a change that no replica can apply.
        step_down_on_removal: whether a leader steps down when it is removed or becomes a learner.
        refusals_tell_commit: whether a vote rejection carries the commit index. A removed leader
            may leave before the remaining voter learns that the removal is committed. If this
            option is False, the cluster can then be stuck forever.
        max_message_bytes: the size limit of the entries in one append. A single entry may exceed
            it.
        max_inflight_messages, max_inflight_bytes: the limits on unacknowledged appends per
            follower.
        max_uncommitted_bytes: the limit on data that is proposed but not yet applied. Further
            proposals are dropped.
        max_applying_bytes: the limit on committed entries that were passed to the state machine but
            not yet reported as applied.
        max_pending_reads: the limit on reads that wait for confirmation. Further reads are dropped.
    """

    peer_id: PeerId
    election_ticks: int = limits.ELECTION_TICKS
    heartbeat_ticks: int = limits.HEARTBEAT_TICKS
    storage: StorageMode = StorageMode.READY
    read_mode: ReadMode = ReadMode.SAFE
    pre_vote: bool = True
    check_quorum: bool = True
    forward_proposals: bool = True
    validate_conf_changes: bool = True
    step_down_on_removal: bool = True
    refusals_tell_commit: bool = True
    max_message_bytes: int = limits.MAX_MESSAGE_BYTES
    max_inflight_messages: int = limits.MAX_INFLIGHT_MESSAGES
    max_inflight_bytes: int = limits.MAX_INFLIGHT_BYTES
    max_uncommitted_bytes: int = limits.MAX_UNCOMMITTED_BYTES
    max_applying_bytes: int = limits.MAX_APPLYING_BYTES
    max_pending_reads: int = limits.MAX_PENDING_READS

    def __post_init__(self) -> None:
        """Validate the options and their combinations."""
        rules = (
            (0 < self.peer_id < APPLY_THREAD, "peer_id must be above 0 and below 2**64 - 2"),
            (self.heartbeat_ticks > 0, "heartbeat_ticks must be at least 1"),
            (
                self.election_ticks > self.heartbeat_ticks,
                "election_ticks must exceed heartbeat_ticks, or followers keep starting elections",
            ),
            (self.max_inflight_messages > 0, "max_inflight_messages must be at least 1"),
            (
                self.max_inflight_bytes >= self.max_message_bytes,
                "max_inflight_bytes must hold at least one message of max_message_bytes",
            ),
            (self.max_uncommitted_bytes > 0, "max_uncommitted_bytes must be at least 1"),
            (self.max_applying_bytes > 0, "max_applying_bytes must be at least 1"),
            (self.max_pending_reads > 0, "max_pending_reads must be at least 1"),
            (
                self.check_quorum or self.read_mode is not ReadMode.LEASE,
                "lease reads need check_quorum: without it a partitioned leader serves stale reads",
            ),
        )
        for holds, sentence in rules:
            if not holds:
                raise InvalidOptions(sentence)
