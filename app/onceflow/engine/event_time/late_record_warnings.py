"""Warns of records that are late because event time went on while nothing came.

Late records are counted, and may have a topic of their own. But a program cannot see that the cause
is a silence: the records would have been in time if they had come without a pause.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.decisions.event_time.watermarks import Feeds, TaskClock
    from onceflow.engine.clients.context import Context
    from onceflow.engine.event_time.state_view import StateView

log = EventLogger(__name__)


class LateWarnings:
    """Warns once per table."""

    def __init__(self, context: Context, state: StateView) -> None:
        self._context = context
        self._state = state
        self._warned: set[str] = set()

    def judged(self, clocks: Iterable[TaskClock], feeds: Callable[[Any], Feeds]) -> None:
        """Look at an epoch's late records."""
        late = self._context.take_late()
        for source in self._state.sources() if late else ():
            if source.name not in late or source.name in self._warned:
                continue
            topics = feeds(source)
            silent = {
                partition.topic
                for clock in clocks
                for partition, at in clock.inputs.items()
                if partition.topic in topics and at.goes_on
            }
            if silent:
                self._warned.add(source.name)
                log.warning(
                    LogEvent.LATE_AFTER_SILENCE,
                    table=source.name,
                    records=late[source.name],
                    topics=sorted(silent),
                    meaning="these records are late because the watermark advanced and closed "
                    "their windows while the partition was idle; further late records are counted "
                    "in onceflow_late_records_total",
                    action="increase the topic's idle timeout, as in app.topic(..., "
                    "idle_after=600), or the table's grace=",
                )
