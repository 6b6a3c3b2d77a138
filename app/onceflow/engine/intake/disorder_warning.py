"""Warns when records whose order matters arrive out of order in a topic that is not sorted."""

from __future__ import annotations

from itertools import accumulate
from operator import sub
from typing import TYPE_CHECKING

from onceflow.engine.execution.uncommitted_records import get_watermark_times
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.intake.merged_inputs import MergedInputs
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

log = EventLogger(__name__)


class DisorderWarner:
    """Watches the topics in `OrderPlan.unsorted_topics`, and warns once for each."""

    def __init__(self, graph: DataflowGraph) -> None:
        self._graph = graph
        self._latest: dict[Partition, tuple[int, int]] = {}
        """The last offset that was checked in each partition, and the highest time up to it."""
        self._warned: set[str] = set()

    def check(self, run: RecordRun, merged: MergedInputs) -> None:
        grace_ms = self._graph.order.unsorted_topics.get(run.topic)
        offset, latest_ms = self._latest.get(run.partition, (-1, 0))
        if grace_ms is None or run.topic in self._warned or run.offsets[0] <= offset:
            return
        latest_ms = max(latest_ms, merged.find_peer_time_ms(run.partition))
        times_ms = [latest_ms, *[each for each in get_watermark_times(run) if each >= 0]]
        self._latest[run.partition] = run.offsets[-1], max(times_ms)
        if (lag_ms := max(map(sub, accumulate(times_ms, max), times_ms))) > grace_ms:
            self._warned.add(run.topic)
            can_sort = run.topic in self._graph.sortable - self._graph.order.sorted_topics
            log.warning(
                LogEvent.RECORDS_REORDERED,
                topic=run.topic,
                lag_s=lag_ms / 1000,
                meaning="records reach an order-sensitive agent out of time order, so its results "
                "can differ between live processing and a backlog",
                action=(
                    'give the agent order="time"'
                    if can_sort
                    else "have all agents of its tables read input topics through group_by()"
                )
                + ', or pass order="arrival" if the order does not matter',
            )
