"""Finds the windows that an idle timeout would have closed before a record of a backlog.

A window's callback may write a table that another input reads. If the window's own input is quiet,
the idle timeout closes the window in live processing. No time passes in a backlog, so the timestamp
of the other input's record stands in for the wall clock.

If an agent uses the callback's table, no idle timeout applies: its record shows that the grace
period is over. The exception is a producer that is declared or known to be slower than another.

Unlike an overdue timer (`overdue_entries`), such a window does not fire alone. The table's
watermark advances to it, so that it stays closed and an older record is reported as late.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Final

from onceflow.decisions.dataflow import AGENT, Access
from onceflow.decisions.event_time.watermark_holds import NO_HOLD
from onceflow.decisions.event_time.watermarks import HOLD_MS_MAX, InputWatermark, Progress
from onceflow.engine.metadata import kinds
from onceflow.engine.watermarks.idle_timeout import get_idle_timeout
from onceflow.engine.watermarks.per_record_watermarks import UNKNOWN_MS, ReaderWatermark

if TYPE_CHECKING:
    from onceflow.decisions.commit.state_machine_events import PartitionStartPosition
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.event_time.timer_queues import DueTimeQueue
    from onceflow.engine.execution.cursor import SubscriptionCursor
    from onceflow.engine.stores.task import Task
    from onceflow.engine.topology.dataflow_graph import DataflowGraph
    from onceflow.engine.watermarks.task_watermarks import TaskWatermarks
    from onceflow.ids import Partition
    from onceflow.kafka.records import RecordRun

_SCAN_AGE_MS: Final = 2_000
"""How far a record may close windows beyond a `ScanLimit`, because it cannot wait for a scan."""


def restore_resume_times(
    tasks: Iterable[Task], starts: Mapping[Partition, PartitionStartPosition], backup: OffsetBackup
) -> None:
    """Set `Task.resumed_empty_ms`. It is stored, because a rebalance may interrupt the backlog."""
    for task in tasks:
        for partition in sorted(starts.keys() & task.watermarks.inputs.keys()):
            at_ms = backup.store.get(kinds.RESUMED_EMPTY, partition) or 0
            if task.watermarks.inputs[partition].base_ms is None and not starts[partition].is_first:
                at_ms = task.taken_over_ms
                backup.store.put(kinds.RESUMED_EMPTY, partition, at_ms)
            task.resumed_empty_ms[partition] = at_ms


@dataclass(eq=False)
class OverdueWindowFinder:
    """Finds the overdue windows or sessions of one table partition, during one epoch.

    Fields:
        cursors: The subscriptions whose records are in time order with all others of the table.
        readers: The streams that feed the table.
    """

    context: WorkerContext
    graph: DataflowGraph
    watermarks: TaskWatermarks
    task: Task
    table: str
    queue: DueTimeQueue
    cursors: Sequence[SubscriptionCursor]
    readers: Sequence[ReaderWatermark]

    def find_due_ms(
        self, cursor: SubscriptionCursor, run: RecordRun, index: int, record_ms: int
    ) -> int | None:
        """Return the input watermark that closes the first window, if a record must follow it."""
        if cursor.merge is not None and run.merge_times:  # An initial load is not in time order.
            record_ms = min(record_ms, run.merge_times[index])
        if scanned_ms := self.watermarks.upstream.scans.get_limit_ms(run.partition.topic):
            record_ms = min(record_ms, scanned_ms + _SCAN_AGE_MS)
        is_strict = cursor in self._strict_cursors
        if not is_strict and (record_ms > self._backlog_end_ms or cursor not in self.cursors):
            return None
        hold = self.watermarks.stages.graph.holds.get(self.table, NO_HOLD)
        due_ms = self.queue.first_due_ms(hold.to_table_ms(record_ms - 1))
        if due_ms is None or (cursor.merge is not None and cursor.merge.is_overtaking):
            return None
        due_ms = hold.to_input_ms(due_ms)
        for each in [each for each in self.readers if each.time_ms < due_ms]:
            next_ms = UNKNOWN_MS if each.latest is None else each.latest.next_ms
            if not each.cursor.readers or UNKNOWN_MS < next_ms <= due_ms:
                return None  # A merge may go ahead of an agent that is still in its set-up.
            if not (is_strict or self._has_passed(each, due_ms, record_ms)):
                return None
        return due_ms

    def _uses_results(self, cursor: SubscriptionCursor) -> bool:
        """Return whether an agent uses a table that the window's callback can write."""
        flow = self.graph.flow
        written = flow.downstream_tables[self.table] - {self.table}
        return not written.isdisjoint(flow.get_targets(AGENT + cursor.owner, Access.USES))

    @cached_property
    def _strict_cursors(self) -> list[SubscriptionCursor]:
        """The subscriptions whose records close windows without an idle timeout.

        There are none if a producer is declared or known to be slower than another.
        """
        topics = set[str]().union(*self._sources.values())
        timeouts = [get_idle_timeout(self.context, each) for each in topics]
        if any(each.is_exact for each in timeouts):
            return []
        delays_ms = [ms for each, ms in self._all_delays_ms.items() if each.topic in topics] or [0]
        if max(delays_ms) - min(delays_ms) > self.context.settings.idle_after_ms:
            return []
        return [*filter(self._uses_results, self.cursors)]

    @cached_property
    def _backlog_end_ms(self) -> int:
        """Newer records are live, so the real idle timeout has had its chance before them."""
        idle_after_ms = self.context.settings.idle_after_ms
        return max(self.task.taken_over_ms, self.context.mode.clock.wall_ms() - idle_after_ms)

    def _has_passed(self, reader: ReaderWatermark, due_ms: int, record_ms: int) -> bool:
        """Return whether idleness would have taken a reader to ``due_ms`` by ``record_ms``."""
        partition, watermarks = reader.input.partition, self.watermarks
        is_direct = watermarks.is_watermark_record_driven(reader.input)
        last_ms = reader.time_ms if is_direct and reader.time_ms != UNKNOWN_MS else due_ms
        for topic in self._sources[partition]:
            timeout = get_idle_timeout(self.context, topic)
            guess_ms = 0 if timeout.is_exact else self._guess_delay_ms(partition, last_ms)
            delay_ms = self._measured_delays_ms.get(partition, guess_ms)
            idle = InputWatermark(last_ms, last_ms, last_ms + delay_ms, (delay_ms,))
            after = idle.after_epoch(Progress(is_caught_up=True), record_ms, timeout)
            if (after.watermark_ms or 0) <= due_ms:
                return False
        return True

    def _guess_delay_ms(self, partition: Partition, last_ms: int) -> int:
        """Take old records for historical input, unless a short outage explains their age."""
        age_ms = self.context.mode.clock.age_ms(last_ms)
        is_new = last_ms < self.task.resumed_empty_ms.get(partition, 0)
        return 0 if is_new and age_ms < HOLD_MS_MAX else age_ms

    @cached_property
    def _sources(self) -> dict[Partition, set[str]]:
        """Maps each input of the table to the external topics in which its records originate."""
        flow, partitions = self.graph.flow, [each.input.partition for each in self.readers]
        own = flow.sources.keys() | self.graph.origins.keys()
        return {e: flow.find_upstream_topics({e.topic}) - own or {e.topic} for e in partitions}

    @cached_property
    def _all_delays_ms(self) -> dict[Partition, int]:
        return {
            partition: at.delay_ms
            for task in self.watermarks.tasks_with_watermarks()
            for partition, at in task.watermarks.inputs.items()
            if at.ages_ms
        }

    @cached_property
    def _measured_delays_ms(self) -> dict[Partition, int]:
        """Maps each input to its own delay, or else to the highest one among its sources."""
        measured_ms = self._all_delays_ms
        return {
            each: measured_ms.get(each, max(found_ms))
            for each, topics in self._sources.items()
            if (found_ms := [ms for other, ms in measured_ms.items() if other.topic in topics])
        }
