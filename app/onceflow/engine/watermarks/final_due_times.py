"""Says which windows and timers a bounded run closes at the end of its input.

Records of the present may still arrive, so the watermarks of external topics advance only to the
wall clock. Those of internal topics stay as far behind as in a live run. Together with each table's
`WatermarkHold`, that keeps a downstream window open while an open upstream window can add to it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from onceflow.decisions.event_time.end_of_input import DueTimeRange, compute_topic_lag_ms

if TYPE_CHECKING:
    from onceflow.decisions.event_time.watermarks import FeedingTopics
    from onceflow.engine.stores.state_source import StateSource
    from onceflow.engine.stores.task import Task
    from onceflow.engine.watermarks.stage_waits import StageView

_CENTURY_MS: Final = 100 * 365 * 86_400_000
"""How far ahead the report of a run looks for open entries."""

type _TableDueTimes = tuple[StateSource, FeedingTopics, DueTimeRange]


@dataclass(eq=False, slots=True)
class FinalDueTimes:
    """The due times of the entries that run a callback or emit a result, as input watermarks.

    Fields:
        present_ms: The time up to which all input has been read. None closes every window.
    """

    view: StageView
    present_ms: int | None = None

    def cap_ms(self, feeds: FeedingTopics, at_ms: int) -> int:
        """Return ``at_ms``, or the watermark that ``feeds`` have at present if that is lower."""
        if self.present_ms is None:
            return at_ms
        lag_ms = compute_topic_lag_ms(self.view.stages.graph.flow, feeds, frozenset())
        return min(at_ms, self.present_ms - lag_ms)

    def iter_closable(self, tasks: Iterable[Task]) -> Iterator[_TableDueTimes]:
        """Yield each table partition that has entries to close, with its input and their times."""
        # An entry that begins after `clock_ahead_ms` must have a wrong timestamp.
        ahead_ms = self.view.context.settings.clock_ahead_ms
        for table, feeds, dues in self._iter_stored(tasks, ahead_ms):
            if dues.first_ms <= (last_ms := self.cap_ms(feeds, dues.last_ms)):
                yield table, feeds, DueTimeRange(dues.first_ms, last_ms)

    def due_time_range(self, *tasks: Task) -> DueTimeRange | None:
        """Return when the first and the last entry to close is due, or None if there is none."""
        dues = [each for _, _, each in self.iter_closable(tasks)]
        if not dues:
            return None
        return DueTimeRange(min(each.first_ms for each in dues), max(each.last_ms for each in dues))

    def find_open_tables(self, tasks: Iterable[Task]) -> dict[str, int]:
        """Map the tables that have open entries to the time at which the first one is due."""
        flow = self.view.stages.graph.flow
        found: dict[str, int] = {}
        for table, feeds, dues in self._iter_stored(tasks, _CENTURY_MS):
            due_ms = dues.first_ms + compute_topic_lag_ms(flow, feeds, frozenset())
            found[table.name] = min(due_ms, found.get(table.name, due_ms))
        return found

    def _iter_stored(self, tasks: Iterable[Task], ahead_ms: int) -> Iterator[_TableDueTimes]:
        view = self.view
        limit_ms = view.context.mode.clock.wall_ms() + ahead_ms
        for task in tasks:
            for table, part in view.event_time_tables(task):
                # Rows without a callback stay: later runs may still need them.
                if table.closes_windows() and (found := part.due_time_range(limit_ms)) is not None:
                    dues = DueTimeRange(*map(view.stages.get_hold(table).to_input_ms, found))
                    yield table, view.feeding_topics(table, task), dues
