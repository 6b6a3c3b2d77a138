"""Warns of sessions and timers that were stored with a longer grace period or session gap.

They keep their times in the timer index, so a downstream window may close before their results
arrive. The manifest has no grace periods, and a timer table does not store its own. So the check
compares the last entries of the index with their rows. It misses sessions that have since grown by
more than the difference.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Final

from onceflow.engine.stores.table_base import StoredTable
from onceflow.observe.log_events import LogEvent

if TYPE_CHECKING:
    from onceflow.decisions.dataflow import Dataflow
    from onceflow.engine.clients.worker_context import WorkerContext
    from onceflow.engine.stores.state_source import StateSource
    from onceflow.engine.stores.task import Task
    from onceflow.engine.stores.window_expiry import ExpiringPartition

_SAMPLED_ROWS_MAX: Final = 32

_OVERDUE_MARGIN_MS: Final = 1_000
"""How far past the watermark a timer that was set in the past may be due; see `timer_due_ms`."""


class ShortenedGraceWarner:
    """Checks each task once, before its first commit on this worker."""

    def __init__(self, context: WorkerContext) -> None:
        self._context = context

    def check(
        self, task: Task, tables: Sequence[tuple[StateSource, ExpiringPartition]], flow: Dataflow
    ) -> None:
        """Report the task's tables whose stored entries may fire too late for other tables."""
        watermark_ms = max(each.watermark_ms or 0 for each in task.watermarks.inputs.values())
        for table, part in tables:
            owner = table.unmatched_join if isinstance(table, StoredTable) else None
            name = table.name if owner is None else owner.name
            readers = flow.find_event_time_readers(name) - {table.name}
            if readers and (excess_ms := _measure_excess_ms(part, watermark_ms)) > 0:
                self._report(name, ", ".join(sorted(readers)), excess_ms)

    def _report(self, table: str, readers: str, excess_ms: int) -> None:
        self._context.diagnostics.report(
            LogEvent.GRACE_SHORTENED,
            table=table,
            meaning=f"stored sessions or timers fire {excess_ms / 1000} s later than the current "
            f"grace period and gap imply, so their results may be late for {readers}",
            action=f"until they have fired, give {readers} a grace period that also covers the "
            f"time that was removed from {table}",
        )


def _measure_excess_ms(part: ExpiringPartition, watermark_ms: int) -> int:
    sample = islice(part.iter_last_index_times(), _SAMPLED_ROWS_MAX)
    pending = takewhile(lambda times: times[0] > watermark_ms + _OVERDUE_MARGIN_MS, sample)
    return max((stored_ms - wanted_ms for stored_ms, wanted_ms in pending), default=0)
