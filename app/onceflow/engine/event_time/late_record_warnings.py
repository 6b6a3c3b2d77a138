"""Warns when records are late only because their partition had been idle.

An idle partition does not hold back the watermark. So windows may close while the
partition is idle, and its next records then arrive too late. Neither the late-records
metric nor the topic for late records shows this cause, so this module logs it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.decisions.event_time.watermarks import FeedingTopics, WatermarkState
    from onceflow.engine.clients.worker_context import WorkerContext
    from onceflow.engine.event_time.state_registry_protocol import EventTimeStateView

log = EventLogger(__name__)


class LateRecordWarner:
    """Warns once per table if records are late after an input partition was idle.

    While a partition is idle, the watermark can advance without it and close windows. When
    the partition's records arrive after all, they may be late for those windows.
    """

    def __init__(self, context: WorkerContext, state: EventTimeStateView) -> None:
        self._context = context
        self._state = state
        self._warned: set[str] = set()

    def warn_if_late_due_to_idleness(
        self, watermarks: Iterable[WatermarkState], feeds: Callable[[Any], FeedingTopics]
    ) -> None:
        """Warn, once per table, about late records that an idle partition may have caused.

        While an input partition is idle, the watermark advances without it and closes
        windows. Records that arrive on the partition afterwards may then be late.

        ``feeds`` returns a table's input topics. The call also resets the counts of late
        records.
        """
        late = self._context.pop_late_record_counts()
        for source in self._state.list_state_sources() if late else ():
            if source.name not in late or source.name in self._warned:
                continue
            topics = feeds(source)
            idle_topics = {
                partition.topic
                for watermark_state in watermarks
                for partition, at in watermark_state.inputs.items()
                if partition.topic in topics and at.has_advanced_while_idle
            }
            if idle_topics:
                self._warned.add(source.name)
                log.warning(
                    LogEvent.LATE_AFTER_SILENCE,
                    table=source.name,
                    records=late[source.name],
                    topics=sorted(idle_topics),
                    meaning="these records are late because the watermark advanced and closed "
                    "their windows while the partition was idle; further late records are counted "
                    "in onceflow_late_records_total",
                    action="increase the topic's idle timeout, as in app.topic(..., "
                    "idle_after=600), or the table's grace=",
                )
