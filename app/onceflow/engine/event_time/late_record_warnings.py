"""Warns about records that are late because their partition was idle.

The watermark advanced while the partition was idle; otherwise the records would have been on time.
The metric and the topic for late records do not show this cause, so it is logged.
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
    """Warns once per table about late records caused by an idle partition."""

    def __init__(self, context: WorkerContext, state: EventTimeStateView) -> None:
        self._context = context
        self._state = state
        self._warned: set[str] = set()

    def warn_if_late_due_to_idleness(
        self, watermarks: Iterable[WatermarkState], feeds: Callable[[Any], FeedingTopics]
    ) -> None:
        """Log a warning if a table had late records after an input partition was idle.

        This method also resets the counts of late records. ``feeds`` returns a table's input
        topics.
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
