"""Advises ``transient=`` when an outage seems to dead-letter or skip one record after another."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any, Final

from onceflow.engine.topology.expected_edges import is_onceflow_function
from onceflow.environment import env
from onceflow.observe.diagnostic_kinds import DiagnosticKind

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext

OUTAGE_RECORDS_MIN: Final = 5
"""The length of a series that is reported. Default retries reach it in 3.5 s in one partition."""

_SERIES_GAP_S: Final = 120.0
"""The pause that ends a series: twice the time of four attempts with the default timeout."""


class OutageAdvisor:
    """Counts the records that each agent has dead-lettered or skipped after such errors.

    A record counts at its commit, and therefore once. A success does not end a series, because
    an agent may call its service for only some records.
    """

    def __init__(self, context: WorkerContext) -> None:
        self._context = context
        self._uncommitted = Counter[str]()
        self._series: dict[str, tuple[int, float]] = {}

    def count_record(self, agent: str) -> None:
        """Count a record whose last error ``transient=is_transient_error`` would wait for."""
        self._uncommitted[agent] += 1

    def discard_uncommitted(self) -> None:
        self._uncommitted.clear()

    def report_committed(self) -> None:
        for agent, added in self._uncommitted.items():
            now_s = env.monotonic()
            before, last_s = self._series.get(agent, (0, now_s))
            records = added + (before if now_s - last_s <= _SERIES_GAP_S else 0)
            self._series[agent] = records, now_s
            if records >= OUTAGE_RECORDS_MIN:
                self._report(agent, records)

    def _report(self, name: str, records: int) -> None:
        agent: Any = self._context.app.agents.get(name)
        if agent is not None and agent.transient is not None:
            return
        # The agents that onceflow declares, as for the sinks of a callback, take no arguments.
        is_own = agent is not None and not is_onceflow_function(agent.fun)
        option = (
            "the agent transient=onceflow.is_transient_error"
            if is_own
            else 'the app on_error="wait"'
        )
        self._context.diagnostics.report(
            DiagnosticKind.OUTAGE_NOT_AWAITED,
            agent=name,
            meaning=f"a series of {records} records was dead-lettered or skipped after errors "
            "that are typical of an outage, so the results lack these records",
            action=f"to wait for an unavailable service, give {option}. Dead letters "
            "must be replayed. See 'onceflow docs error-handling#wait-for-an-unavailable-service'",
        )
