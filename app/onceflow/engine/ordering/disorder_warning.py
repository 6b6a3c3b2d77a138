"""Warns if an order that matters is not restored, and again when records do arrive out of order."""

from __future__ import annotations

from itertools import accumulate
from operator import sub
from typing import TYPE_CHECKING, Final

from onceflow.decisions.order.order_gaps import list_order_gaps
from onceflow.decisions.order.order_plan import MERGE_GRACE_MS, OrderPlan
from onceflow.engine.execution.uncommitted_records import get_watermark_times
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.ordering.merged_inputs import MergedInputs
    from onceflow.engine.topology.dataflow_graph import DataflowGraph
    from onceflow.observe.diagnostics import DiagnosticReporter

log = EventLogger(__name__)

_REQUEST_ORDER: Final = (
    'give the agent order="time", or order="arrival" if the order does not matter'
)
_ORDER_INPUT: Final = (
    "if the input was late, none. Otherwise omit timestamp= in sends to this topic, and declare "
    "time= on the input, by whose event time it is sorted"
)
_SEPARATE_PRODUCERS: Final = "give the producers outside the application a topic of their own"


def report_order_gaps(plan: OrderPlan, diagnostics: DiagnosticReporter) -> None:
    for gap in list_order_gaps(plan):
        diagnostics.report(
            DiagnosticKind.ORDER_NOT_GUARANTEED,
            topic=gap.topic,
            cause=gap.cause.value,
            meaning=gap.meaning,
            action=gap.action,
        )


class DisorderWarner:
    """Watches `OrderPlan.watched_topics` and ``unmerged_peers``, and warns once for each."""

    def __init__(self, graph: DataflowGraph) -> None:
        self._graph = graph
        self._latest: dict[Partition, tuple[int, int]] = {}
        """The last offset that was checked in each partition, and the highest time up to it."""
        self._warned: set[str] = set()
        self._checked: OrderPlan | None = None

    def check_plan(self, context: WorkerContext) -> None:
        """Report the gaps of each new plan, once the agents have opened their streams."""
        if self._checked is not self._graph.order and not context.topology.starting_agents:
            self._checked = self._graph.order
            report_order_gaps(self._checked, context.diagnostics)

    def check(self, run: RecordRun, merged: MergedInputs) -> None:
        order = self._graph.order
        grace_ms, peers = order.watched_topics.get(run.topic), order.unmerged_peers.get(run.topic)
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
                self._warn(run.topic, lag_ms, _REQUEST_ORDER)
                return
        if grace_ms is not None:
            lag_ms = max(map(sub, accumulate(times_ms, max), times_ms))
            if lag_ms > grace_ms:
                advice = _ORDER_INPUT if all(run.sort_keys or [b""]) else _SEPARATE_PRODUCERS
                advice = advice if run.topic in order.sorted_topics else _REQUEST_ORDER
                gaps = {each.topic: each.action for each in list_order_gaps(order)}
                self._warn(run.topic, lag_ms, gaps.get(run.topic, advice))

    def _warn(self, topic: str, lag_ms: int, action: str) -> None:
        self._warned.add(topic)
        log.warning(
            LogEvent.RECORDS_REORDERED,
            topic=topic,
            lag_s=lag_ms / 1000,
            meaning="records reach the tables of an agent out of time order, so its results can "
            "differ between live processing and a backlog",
            action=action,
        )
