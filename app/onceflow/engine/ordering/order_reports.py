"""Reports where the order of records is not restored, and refuses programs that need it there."""

from __future__ import annotations

from typing import TYPE_CHECKING

from onceflow.decisions.order.order_gaps import list_order_gaps
from onceflow.decisions.order.order_plan import DisorderCause, OrderPlan
from onceflow.observe.diagnostic_kinds import DiagnosticKind

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.topology.dataflow_graph import DataflowGraph
    from onceflow.observe.diagnostics import DiagnosticReporter


def is_disorder_accepted(diagnostics: DiagnosticReporter, topic: str) -> bool:
    """Return whether ``ignore_diagnostics`` accepts any order of a topic's records."""
    kinds = DiagnosticKind.ORDER_NOT_GUARANTEED, DiagnosticKind.ORDER_NOT_KEPT
    return any(diagnostics.is_silenced(each, topic) for each in kinds)


def report_disorder(
    diagnostics: DiagnosticReporter,
    topic: str,
    cause: DisorderCause,
    *,
    meaning: str,
    action: str,
    is_refused: bool,
) -> None:
    """Report an error if ``is_refused``, or else advice."""
    if not is_disorder_accepted(diagnostics, topic):
        kind = DiagnosticKind.ORDER_NOT_KEPT if is_refused else DiagnosticKind.ORDER_NOT_GUARANTEED
        diagnostics.report(kind, topic=topic, cause=cause.value, meaning=meaning, action=action)


def report_order_gaps(plan: OrderPlan, diagnostics: DiagnosticReporter) -> None:
    for gap in list_order_gaps(plan):
        report_disorder(
            diagnostics,
            gap.topic,
            gap.cause,
            meaning=gap.meaning,
            action=gap.action,
            is_refused=gap.is_refused,
        )


class OrderGapReporter:
    """Reports the gaps of each new plan, once the agents have opened their streams."""

    def __init__(self, graph: DataflowGraph) -> None:
        self._graph = graph
        self._checked: OrderPlan | None = None

    def check_plan(self, context: WorkerContext) -> None:
        if self._checked is not self._graph.order and not context.topology.starting_agents:
            self._checked = self._graph.order
            report_order_gaps(self._checked, context.diagnostics)
