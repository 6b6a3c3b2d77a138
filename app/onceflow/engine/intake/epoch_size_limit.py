"""Ends an epoch when it reaches the record limit that `decisions.commit.epoch_sizing` computes.

Records are counted per batch. So while there is a limit, agents get small batches, and only one at
a time from each partition. The partitions therefore take turns.

The limit applies only to the topics whose records were in an epoch that timed out. If a sink timed
out, these are the topics that produced rows.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.epoch_sizing import TIMEOUT_S_MIN, EpochSizer
from onceflow.limits import PREPARE_S_MAX
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.execution.cursor import SubscriptionCursor
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.engine.execution.input_partition import InputPartition
    from onceflow.ids import Partition
    from onceflow.kafka.records import RecordRun

log = EventLogger(__name__)

_BATCHES_MIN: Final = 4
"""A full epoch has at least this many batches, because the last one may exceed the limit."""


@dataclass(eq=False)
class EpochSizeLimiter:
    """Keeps epochs small enough for a slow sink or broker, once a commit has timed out."""

    context: WorkerContext
    gate: RecordDeliveryGate
    inbox: CommitEventInbox
    get_cursors: Callable[[Partition], list[SubscriptionCursor]]

    def __post_init__(self) -> None:
        self._sizer: EpochSizer | None = None
        self._topics: set[str] = set()
        self._finished: Counter[str] = Counter()
        """The number of records that the current epoch has read from each topic."""

    def _get_limit(self, topic: str) -> int | None:
        return self._sizer.limit if self._sizer is not None and topic in self._topics else None

    def _count_limited_records(self) -> int:
        return sum(self._finished[topic] for topic in self._topics)

    def on_epoch_opened(self) -> None:
        self._finished.clear()
        self.gate.is_epoch_full = False

    def count_deliverable(self, at: InputPartition) -> int:
        """Return how many records at the head of a partition's queue may be delivered now."""
        run = at.queue[0].run
        limit = self._get_limit(run.topic)
        # The commit waits for an agent that awaits a reply, so the request must get through.
        if limit is None or run.topic in self.gate.awaited_topics:
            return len(run)
        must_wait = self.gate.is_epoch_full or any(
            any(cursor.iter_unfinished_batches(at.partition))
            for cursor in self.get_cursors(at.partition)
        )
        return 0 if must_wait else max(1, limit // _BATCHES_MIN)

    def on_records_finished(self, run: RecordRun) -> None:
        """Count a batch that all its agents have read; request a commit if the epoch is full."""
        self._finished[run.topic] += len(run)
        limit = self._get_limit(run.topic)
        if limit is not None and self.inbox.is_open and self._count_limited_records() >= limit:
            self.gate.is_epoch_full = True
            self.inbox.post(ev.CommitDue(ev.CommitReason.RECORDS))

    def on_commit_failed(self, partitions: Iterable[Partition], took_s: float) -> None:
        """Limit the topics of ``partitions`` if the failure after ``took_s`` may be a timeout."""
        topics = {each.topic for each in partitions}
        if took_s < TIMEOUT_S_MIN or not topics:
            return
        if self._sizer is None:
            settings = self.context.settings
            timeout_s = min(PREPARE_S_MAX, settings.record_timeout_s)
            self._sizer = EpochSizer(settings.commit_records, timeout_s)
        self._topics = topics if self._sizer.limit is None else self._topics | topics
        self._sizer.record_timeout(self._count_limited_records(), took_s)
        log.info(
            LogEvent.EPOCH_SIZE_LIMITED,
            records=self._sizer.limit,
            topics=sorted(self._topics),
            failed_after_s=round(took_s, 2),
            meaning="a sink or broker did not finish a commit in time; transactions are now "
            "smaller, and grow again as far as the commit duration allows",
        )

    def on_committed(self, took_s: float, inputs: Iterable[InputPartition]) -> None:
        """Let epochs grow after a commit that waited ``took_s`` for sinks and brokers."""
        if self._sizer is None or self._sizer.limit is None:
            return
        if not any(at.is_held_by_sink for at in inputs):  # or the epoch lacked the slow records
            self._sizer.record_commit(self._count_limited_records(), took_s)
