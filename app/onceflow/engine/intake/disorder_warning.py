"""Warns when records whose order matters arrive out of order and are not sorted or merged."""

from __future__ import annotations

from itertools import accumulate
from operator import sub
from typing import TYPE_CHECKING

from onceflow.decisions.order.order_plan import MERGE_GRACE_MS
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
    """Watches `OrderPlan.unsorted_topics` and ``unmerged_peers``, and warns once for each."""

    def __init__(self, graph: DataflowGraph) -> None:
        self._graph = graph
        self._latest: dict[Partition, tuple[int, int]] = {}
        """The last offset that was checked in each partition, and the highest time up to it."""
        self._warned: set[str] = set()

    def check(self, run: RecordRun, merged: MergedInputs) -> None:
        order = self._graph.order
        grace_ms, peers = order.unsorted_topics.get(run.topic), order.unmerged_peers.get(run.topic)
        offset, latest_ms = self._latest.get(run.partition, (-1, 0))
        if (grace_ms is peers is None) or run.topic in self._warned or run.offsets[0] <= offset:
            return
        latest_ms = max(latest_ms, merged.find_peer_time_ms(run.partition))
        times_ms = [latest_ms, *[each for each in get_watermark_times(run) if each >= 0]]
        self._latest[run.partition] = run.offsets[-1], max(times_ms)
        if peers and len(times_ms) > 1:
            others = [self._latest.get(Partition(each, run.number), (-1, 0)) for each in peers]
            lag_ms = max([ms for _, ms in others]) - times_ms[1]
            if lag_ms > MERGE_GRACE_MS:
                self._warn(run.topic, lag_ms, can_order=True)
                return
        if grace_ms is not None:
            lag_ms = max(map(sub, accumulate(times_ms, max), times_ms))
            if lag_ms > grace_ms:
                can_sort = run.topic in self._graph.sortable - order.sorted_topics
                self._warn(run.topic, lag_ms, can_order=can_sort)

    def _warn(self, topic: str, lag_ms: int, *, can_order: bool) -> None:
        self._warned.add(topic)
        log.warning(
            LogEvent.RECORDS_REORDERED,
            topic=topic,
            lag_s=lag_ms / 1000,
            meaning="records reach the tables of an agent out of time order, so its results can "
            "differ between live processing and a backlog",
            action=(
                'give the agent order="time"'
                if can_order
                else "have all agents of its tables read input topics through group_by()"
            )
            + ', or pass order="arrival" if the order does not matter',
        )
