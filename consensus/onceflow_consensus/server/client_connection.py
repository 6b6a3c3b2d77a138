"""A client's connection as the server sees it, and what a member counts.

A connection knows how much it waits for, and gathers the answers of one turn. The counts are a
plain table, so that no metrics library is needed. Must never import anything that decides what an
answer is.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass, field, fields

from onceflow_consensus.limits import MAX_CLIENT_QUEUE_BYTES
from onceflow_consensus.transport.codec import Answer, Refusal, Refused, encode
from onceflow_consensus.transport.connection import FrameLink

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
"""From a sync of a fast disk to one that is about to silence the member."""


@dataclass(slots=True)
class Counters:
    """Counts since the member started."""

    commands_total: int = 0
    """Commands of clients that were proposed here and applied."""
    entries_applied_total: int = 0
    queries_total: int = 0
    read_rounds_total: int = 0
    """Rounds that confirmed linearizable reads; each serves all reads that waited."""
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

    def as_table(self) -> dict[str, float]:
        return {each.name: getattr(self, each.name) for each in fields(self)}


@dataclass(slots=True)
class DurationCounts:
    """How long something took each time, counted by the bound that it does not exceed.

    counts: one for each of ``DURATION_BOUNDS_S``, then of what took longer. total_s: the sum.
    """

    counts: list[int] = field(default_factory=lambda: [0] * (len(DURATION_BOUNDS_S) + 1))
    total_s: float = 0.0

    def add(self, taken_s: float) -> None:
        self.counts[bisect_left(DURATION_BOUNDS_S, taken_s)] += 1
        self.total_s += taken_s


class Conversation:
    """One client.

    outstanding: commands and queries that were taken and not answered. Kept by whoever takes and
        answers them; bounded by whoever takes them.
    """

    def __init__(self, link: FrameLink, outbox: Outbox) -> None:
        self.link = link
        self.outstanding = 0
        self._outbox = outbox

    def answer(self, answer: Answer, count: int = 0) -> None:
        """Send an answer at the end of the turn; ``count`` commands or queries are answered."""
        self.outstanding -= count
        if self.link.is_open:
            self.link.send(encode(answer))
            self._outbox.unsent.append(self.link)

    def refuse(self, request_id: int, refusal: Refusal, count: int = 0, detail: str = "") -> None:
        """Send a refusal, with the leader's address as far as it is known."""
        self._outbox.count(refusal)
        leader_address = self._outbox.leader_address
        self.answer(Refused(request_id, refusal, leader_address, detail), count)


class Outbox:
    """Answers of the present turn to all clients.

    leader_address: where clients reach the leader, empty if none is known; kept by the driver.
    """

    def __init__(self, counters: Counters) -> None:
        self._counters = counters
        self.unsent: list[FrameLink] = []
        self.leader_address = ""

    def count(self, refusal: Refusal) -> None:
        name = refusal.name
        if name == "NOT_LEADER":
            self._counters.refused_not_leader_total += 1
        elif name == "OVERLOADED":
            self._counters.refused_overloaded_total += 1
        else:
            self._counters.refused_other_total += 1

    def flush(self) -> None:
        """Write the answers, all of one client in one piece. Cut off who does not read them."""
        unsent, self.unsent = self.unsent, []
        for link in unsent:
            if link.has_gathered:
                link.flush()
                if link.queued_bytes > MAX_CLIENT_QUEUE_BYTES:
                    link.abort()
