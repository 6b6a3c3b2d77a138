"""Counts the dead letters that are neither replayed, discarded nor obsolete, for a gauge.

The count comes from Kafka alone, so it survives restarts and rebalances. Only a worker that has
partition 0 of an input counts. It reads each dead letter and receipt once, on a thread, and only up
to the last stable offset, so it never waits for a transaction. While the queue is empty, a count
costs two admin requests.

A reset or restore can make dead letters obsolete, or withdraw receipts. No worker runs meanwhile,
so the next count starts from the beginning.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Generator, Mapping
from contextlib import closing
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from onceflow.engine.failures.dead_letter_receipts import receipt_topic_name
from onceflow.engine.failures.dead_letter_tally import DeadLetterTally
from onceflow.engine.metadata.cross_version_dead_letters import ObsoleteDeadLetters
from onceflow.errors import ConfigError, DataAtRisk, OnceflowError
from onceflow.ids import Partition
from onceflow.kafka.blocking_admin_requests import LogStartAndEndOffsets
from onceflow.kafka.changelog_reader import drop_records_from_offset, poll_until_end
from onceflow.observe import metric_definitions
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.kafka.records import RecordRun

log = EventLogger(__name__)

_INTERVAL_S: Final = 30.0
"""The time between two counts. The alert waits far longer."""

_AFTER_FAILURE_S: Final = 600.0
"""The time until the next attempt after a lasting error. Brokers log every denied request."""

WAITING_MAX: Final = 10_000
"""Reading pauses while this many dead letters wait, which bounds memory and traffic."""

_READER_OPTIONS: Final = {"queued.max.messages.kbytes": "4096"}
"""A small prefetch buffer. Options also keep the reader from taking the consumer of takeovers."""

_Bounds = Mapping[Partition, LogStartAndEndOffsets]


@dataclass(eq=False)
class WaitingDeadLetterCounter:
    """Updates ``onceflow_dead_letters_waiting`` in the background."""

    context: WorkerContext
    clients: KafkaClients
    offset_backup: OffsetBackup

    def __post_init__(self) -> None:
        self._start_over("")
        self._due_s = -math.inf
        self._task: asyncio.Task[None] | None = None
        self._has_warned = self._is_stopped = False

    def _start_over(self, queue_id: str) -> None:
        self._tally = DeadLetterTally(str(self.context.app.conf.id), queue_id)
        self._positions: dict[Partition, int] = {}

    def schedule_count_if_due(self, now_s: float, assigned: frozenset[Partition]) -> None:
        """Start a count if one is due; called about once a second."""
        if self._task is not None or now_s < self._due_s or self._is_stopped:
            return
        if self.context.mode.counts_dead_letters and any(each.number == 0 for each in assigned):
            self._due_s = now_s + _INTERVAL_S
            self._task = asyncio.ensure_future(self._update_gauge())
        elif self._due_s > -math.inf:
            self._due_s = -math.inf
            self.context.metrics.remove_gauges(queue=self.context.dead_letter_topic)

    def stop(self) -> None:
        """Abandon a running count. Its thread ends after the current poll."""
        self._is_stopped = True
        if self._task is not None:
            self._task.cancel()

    async def _update_gauge(self) -> None:
        metrics, queue = self.context.metrics, self.context.dead_letter_topic
        try:
            metrics.update(metric_definitions.DEAD_LETTERS_WAITING, await self._count(), queue)
        except DataAtRisk:  # The queue was recreated on brokers without topic ids.
            self._start_over("")
        except (ConfigError, ValueError, TypeError) as error:  # A denial, or a foreign receipt.
            self._due_s += _AFTER_FAILURE_S
            metrics.remove_gauges(queue=queue)
            self._warn_once(error)
        except OnceflowError:
            pass  # The last count stays until Kafka responds again. Processing reports outages.
        finally:
            self._task = None

    async def _count(self) -> int:
        admin, name = self.clients.admin, self.context.dead_letter_topic
        queue = (await admin.describe_topics([name])).get(name)
        if queue is None:
            return 0
        if queue.topic_id != self._tally.queue_id:
            self._start_over(queue.topic_id)
        letters = await self._fetch_bounds(name, queue.partition_count)
        waiting = self._tally.waiting
        if not (waiting or self._find_unread(letters)):
            return 0
        topic = receipt_topic_name(name)
        receipts = await self._fetch_bounds(topic, len(await admin.describe_topics([topic])))
        starts = {each.number: at.low for each, at in letters.items()}
        for deleted in [each for each in waiting if each[1] < starts.get(each[0], 0)]:
            del waiting[deleted]
        if self._find_unread({**letters, **receipts}):
            obsolete = ObsoleteDeadLetters(self.offset_backup.store.snapshot)
            await asyncio.to_thread(self._read, letters, receipts, obsolete)
        return min(WAITING_MAX, self._count_waiting())

    def _count_waiting(self) -> int:
        # The other version has emitted the output of a record that failed in shadow mode.
        is_shadow = self.context.upgrade_policy.is_shadow
        return sum(is_shadow or not each.is_shadow for each in self._tally.waiting.values())

    async def _fetch_bounds(self, topic: str, count: int) -> _Bounds:
        """Return the log start and last stable offsets of the partitions that have had records."""
        admin, partitions = self.clients.admin, [Partition(topic, n) for n in range(count)]
        ends = await admin.last_stable_offsets(partitions) if partitions else {}
        used = [each for each, end in ends.items() if end > 0]
        bounds = await admin.fetch_watermarks(used) if used else {}
        return {each: LogStartAndEndOffsets(at.low, ends[each]) for each, at in bounds.items()}

    def _find_unread(self, bounds: _Bounds) -> dict[Partition, int]:
        starts = {each: max(at.low, self._positions.get(each, 0)) for each, at in bounds.items()}
        return {each: start for each, start in starts.items() if start != bounds[each].high}

    def _read(self, letters: _Bounds, receipts: _Bounds, obsolete: ObsoleteDeadLetters) -> None:
        """Add the unread records to the tally. This call does blocking I/O."""
        tally = self._tally
        for run in self._iter_unread(receipts):
            tally.add_receipts(run)
        with closing(self._iter_unread(letters)) as runs:
            # Those from shadow mode may not count, and must not hide later ones.
            while self._count_waiting() < WAITING_MAX and (run := next(runs, None)):
                tally.add_dead_letters(run, obsolete)

    def _iter_unread(self, bounds: _Bounds) -> Generator[RecordRun]:
        """Yield the unread records. Each run counts as read once it is yielded."""
        if not (starts := self._find_unread(bounds)):
            return
        positions = self._positions
        with closing(self.clients.open_reader(starts, bounds, options=_READER_OPTIONS)) as reader:
            for runs in poll_until_end(reader):
                if self._is_stopped:
                    return
                for polled in runs:
                    for run in drop_records_from_offset([polled], bounds[polled.partition].high):
                        positions[run.partition] = run.offsets[-1] + 1
                        yield run
        positions |= {each: bounds[each].high for each in starts}

    def _warn_once(self, error: Exception) -> None:
        if not self._has_warned:
            self._has_warned, queue = True, self.context.dead_letter_topic
            log.warning(
                LogEvent.DEAD_LETTERS_NOT_COUNTED,
                error=str(error),
                meaning="the metric onceflow_dead_letters_waiting is missing, so its alert cannot "
                "fire; processing is not affected",
                action=f"allow the workers Read and Describe on the topics {queue} and "
                f"{receipt_topic_name(queue)}",
            )
