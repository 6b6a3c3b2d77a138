"""Server-side client connections, and a node's counters.

A connection counts its outstanding requests and buffers the responses of one event loop iteration.
The counters are plain numbers, so no metrics library is needed. This module must not import the
code that computes responses.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass, field, fields

from onceflow_consensus.limits import MAX_CLIENT_QUEUE_BYTES
from onceflow_consensus.transport.codec import (
    NodeResponse,
    RefusalReason,
    RefusalResponse,
    encode_message,
)
from onceflow_consensus.transport.connection import FramedConnection

DURATION_BOUNDS_S = (
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    10.0,
)
"""The upper bounds of the buckets in the histogram of disk write durations, in seconds.

They range from a fast sync to a disk stall.
"""


@dataclass(slots=True)
class NodeCounters:
    """Event counters of a node, since its start."""

    commands_total: int = 0
    """The number of client commands that this node has proposed and applied."""
    entries_applied_total: int = 0
    queries_total: int = 0
    read_rounds_total: int = 0
    """How often the leadership was confirmed in order to serve linearizable reads.

    A single confirmation can serve many reads.
    """
    refused_not_leader_total: int = 0
    refused_overloaded_total: int = 0
    refused_other_total: int = 0
    proposals_dropped_total: int = 0
    peer_messages_received_total: int = 0
    peer_messages_refused_total: int = 0
    connections_refused_total: int = 0
    elections_won_total: int = 0
    leader_changes_total: int = 0
    snapshots_taken_total: int = 0
    snapshots_sent_total: int = 0
    snapshots_received_total: int = 0
    snapshot_failures_total: int = 0
    disk_stalls_total: int = 0
    turns_total: int = 0

    def as_dict(self) -> dict[str, float]:
        return {each.name: getattr(self, each.name) for each in fields(self)}


@dataclass(slots=True)
class DurationHistogram:
    """A histogram of durations.

    Fields:
        counts: one count per bucket of ``DURATION_BOUNDS_S``, followed by the overflow bucket.
        total_s: the sum of all durations.
    """

    counts: list[int] = field(default_factory=lambda: [0] * (len(DURATION_BOUNDS_S) + 1))
    total_s: float = 0.0

    def add(self, taken_s: float) -> None:
        self.counts[bisect_left(DURATION_BOUNDS_S, taken_s)] += 1
        self.total_s += taken_s


class ClientConnection:
    """The server side of one client's connection.

    Attributes:
        outstanding: accepted commands and queries that have no response yet. The request handlers
            increment it and enforce its limit.
    """

    def __init__(self, link: FramedConnection, outbox: ResponseBuffer) -> None:
        self.link = link
        self.outstanding = 0
        self._outbox = outbox

    def send_response(self, response: NodeResponse, count: int = 0) -> None:
        """Queue a response to the client, to be sent with the next flush.

        ``count`` is the number of outstanding commands or queries that the response completes.
        """
        self.outstanding -= count
        if self.link.is_open:
            self.link.send(encode_message(response))
            self._outbox.unsent.append(self.link)

    def send_refusal(
        self, request_id: int, refusal: RefusalReason, count: int = 0, detail: str = ""
    ) -> None:
        """Queue a response that rejects a request, with the leader's address if it is known.

        ``count`` is subtracted from ``outstanding``. It is the number of already accepted
        commands or queries that this response rejects.
        """
        self._outbox.count_refusal(refusal)
        leader_address = self._outbox.leader_address
        self.send_response(RefusalResponse(request_id, refusal, leader_address, detail), count)


class ResponseBuffer:
    """Tracks the client connections with unsent responses, and flushes them together.

    Attributes:
        leader_address: the leader's client address, or empty if unknown. The driver updates it.
    """

    def __init__(self, counters: NodeCounters) -> None:
        self._counters = counters
        self.unsent: list[FramedConnection] = []
        self.leader_address = ""

    def count_refusal(self, refusal: RefusalReason) -> None:
        name = refusal.name
        if name == "NOT_LEADER":
            self._counters.refused_not_leader_total += 1
        elif name == "OVERLOADED":
            self._counters.refused_overloaded_total += 1
        else:
            self._counters.refused_other_total += 1

    def flush(self) -> None:
        """Send each client its buffered responses in one write.

        A client is disconnected if too many unread responses have piled up for it.
        """
        unsent, self.unsent = self.unsent, []
        for link in unsent:
            if link.has_buffered_frames:
                link.flush()
                if link.queued_bytes > MAX_CLIENT_QUEUE_BYTES:
                    link.abort()
