"""A bounded queue of the reports that a worker has not yet sent to the coordinator.

The queue overflows if the coordinator is unavailable for a long time. It then drops the oldest
report of the lowest priority. The highest priority goes to heuristic outcomes: cases in which
a sink and Kafka may disagree about whether a transaction committed.

Offsets and lease renewals are not queued, because only their latest values matter.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping
from dataclasses import dataclass, field

from onceflow.coordinator.messages import (
    Aborted,
    Begun,
    Committed,
    Ended,
    Heuristic,
    OffsetsMoved,
    Prepared,
    TxnLogChange,
)
from onceflow.coordinator.transaction_log_state import TxnStep
from onceflow.ids import CommitEpoch, Incarnation, Offset, Partition
from onceflow.limits import COORDINATOR_BACKLOG_MAX, COORDINATOR_REPORT_CHANGES_MAX

IMPORTANCE: dict[type[TxnStep | Heuristic], int] = {
    Begun: 0,
    Prepared: 1,
    Ended: 2,
    Aborted: 3,
    Committed: 3,
    Heuristic: 4,
}
"""The priority of each type of report that a worker queues for the coordinator.

A full queue drops the lowest priority first. ``Ended`` outranks ``Prepared``: if an ``Ended``
report were lost, a finished transaction would be shown as in doubt.
"""


@dataclass(frozen=True, slots=True)
class _UnreportedOffset:
    offset: int
    incarnation: str
    commit_epoch: int
    marker: str


@dataclass(slots=True)
class ReportBacklog:
    """A bounded queue of the reports that a worker has not yet sent to the coordinator.

    Fields:
        dropped: the number of reports that were discarded because the queue was full.
    """

    room: int = COORDINATOR_BACKLOG_MAX
    dropped: int = 0
    _waiting: dict[int, TxnStep | Heuristic] = field(default_factory=dict[int, TxnStep | Heuristic])
    _by_importance: defaultdict[int, deque[int]] = field(
        default_factory=lambda: defaultdict[int, deque[int]](deque)
    )
    _pending_offsets: dict[Partition, _UnreportedOffset] = field(
        default_factory=dict["Partition", _UnreportedOffset]
    )
    _offsets_in_flight: dict[Partition, _UnreportedOffset] = field(
        default_factory=dict["Partition", _UnreportedOffset]
    )
    _next: int = 1

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def has_offsets(self) -> bool:
        return bool(self._pending_offsets or self._offsets_in_flight)

    def add(self, change: TxnStep | Heuristic) -> tuple[int, int | None]:
        """Queue a report. If the queue is full, drop the least important report.

        Return the sequence numbers of the new report and of the dropped report (None if there is
        none).
        """
        number = self._next
        self._next += 1
        self._waiting[number] = change
        self._by_importance[IMPORTANCE[type(change)]].append(number)
        return number, (
            self._drop_least_important_change() if len(self._waiting) > self.room else None
        )

    def _drop_least_important_change(self) -> int:
        least = min(each for each, numbers in self._by_importance.items() if numbers)
        number = self._by_importance[least].popleft()
        del self._waiting[number]
        self.dropped += 1
        return number

    def add_offsets(
        self,
        incarnation: Incarnation,
        commit_epoch: CommitEpoch,
        marker: str,
        offsets: Mapping[Partition, Offset],
    ) -> None:
        """Queue a transaction's committed offsets, keeping only the latest for each partition.

        ``marker`` is the metadata of these offsets.
        """
        for partition, offset in offsets.items():
            self._pending_offsets[partition] = _UnreportedOffset(
                offset, incarnation, commit_epoch, marker
            )

    def peek_batch(self) -> dict[int, TxnStep | Heuristic]:
        """Return the next batch of reports to send, keyed by sequence number.

        Each report stays in the queue until ``acknowledge`` is called for it.
        """
        taken: dict[int, TxnStep | Heuristic] = {}
        for number, change in self._waiting.items():
            if len(taken) == COORDINATOR_REPORT_CHANGES_MAX:
                break
            taken[number] = change
        return taken

    def acknowledge(self, number: int) -> None:
        """Remove the report with this sequence number, after the coordinator has received it.

        Nothing happens if the report was already dropped from a full queue.
        """
        change = self._waiting.pop(number, None)
        if change is not None:
            self._by_importance[IMPORTANCE[type(change)]].remove(number)

    def take_offsets(self) -> list[TxnLogChange]:
        """Return the unsent offsets, grouped into one report per transaction.

        The offsets stay in the backlog until ``acknowledge_offsets`` is called.
        """
        self._offsets_in_flight, self._pending_offsets = (
            self._offsets_in_flight | self._pending_offsets,
            {},
        )
        epochs: defaultdict[tuple[str, int, str], list[tuple[str, int, int]]] = defaultdict(list)
        for (topic, number), moved in self._offsets_in_flight.items():
            key = (moved.incarnation, moved.commit_epoch, moved.marker)
            epochs[key].append((topic, number, moved.offset))
        return [OffsetsMoved(*key, rows) for key, rows in epochs.items()]

    def acknowledge_offsets(self) -> None:
        """Remove the offsets that ``take_offsets`` returned, so they are not resent."""
        self._offsets_in_flight = {}
