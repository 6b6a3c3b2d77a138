"""Reports windows and timers whose watermark is far behind the wall clock.

The consumer lag does not show this: all records may be processed while no result is emitted.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

from onceflow.observe import metric_definitions
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.decisions.event_time.watermarks import WatermarkState
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.topology.dataflow_graph import DataflowGraph
    from onceflow.engine.watermarks.quiet_partitions import QuietPartitions
    from onceflow.ids import Partition

log = EventLogger(__name__)

_CHECK_INTERVAL_MS: Final = 60_000
"""The time between two checks. It is long enough for a watermark to recover after a start."""

_LAG_MS_MAX: Final = 600_000
"""The lag that is reported, as in the alert. It allows for input that comes every five minutes."""

_TIMEOUT_SLACK_MS: Final = 40_000
"""How long after an idle timeout its effect may show. Idle workers commit twice a minute."""


class WaitingTable(NamedTuple):
    """A table partition with open windows or timers, and the input partition that it waits for.

    ``lag_ms`` is the age of its watermark, or None if it has none. ``overdue_ms`` is then the age
    of its first due time, which also shows a wait that began before this process. ``own`` is the
    input in the task's ``watermarks`` through which it waits.
    """

    name: str
    lag_ms: int | None
    holder: Partition
    overdue_ms: int
    own: Partition
    watermarks: WatermarkState


class WatermarkLagWarner:
    """Measures the lag of each table, and warns once each time that it falls behind."""

    def __init__(
        self, context: WorkerContext, graph: DataflowGraph, quiet: QuietPartitions
    ) -> None:
        self._context = context
        self._graph = graph
        self._quiet = quiet
        self._checked_ms: int | None = None
        self._lags_ms: dict[str, int] = {}
        self._warned: set[str] = set()

    def check(self, waiting: Iterable[WaitingTable], now_ms: int) -> None:
        """Update the metric and warn, if a check is due. Only then is ``waiting`` iterated."""
        if self._checked_ms is None:
            self._checked_ms = now_ms
        elapsed_ms = now_ms - self._checked_ms
        if elapsed_ms < _CHECK_INTERVAL_MS:
            return
        before, holders = self._lags_ms, dict[str, "Partition"]()
        self._checked_ms, self._lags_ms = now_ms, dict.fromkeys(before, 0)
        for name, known_ms, holder, overdue_ms, own, watermarks in waiting:
            at = watermarks.inputs[own]
            is_idle = at.idle_since_ms is not None and (holder != own or at.base_ms is not None)
            if is_idle and not (at.sender_ms or at.has_advanced_while_idle):
                self._check_idle_timeouts(name, own.topic, holder)
            waited_ms = max(before.get(name, 0) + elapsed_ms, overdue_ms)
            lag_ms = waited_ms if known_ms is None else known_ms
            if lag_ms >= self._lags_ms.get(name, 0):
                self._lags_ms[name], holders[name] = lag_ms, holder
        for name, lag_ms in self._lags_ms.items():
            self._context.metrics.update(metric_definitions.WATERMARK_LAG, lag_ms / 1000, name)
            is_catching_up = before.get(name, 0) - lag_ms > elapsed_ms / 10
            if min(lag_ms, before.get(name, 0)) <= _LAG_MS_MAX:
                self._warned.discard(name)
            elif not is_catching_up and name not in self._warned:
                self._warned.add(name)
                log.warning(
                    LogEvent.WATERMARK_BEHIND,
                    table=name,
                    topic=holders[name].topic,
                    partition=holders[name].number,
                    behind_s=lag_ms // 1000,
                    meaning="the table's windows and timers wait for this partition, whose "
                    "watermark is far behind the wall clock and is not catching up",
                    action="check the partition's consumer lag and its producer; if it is only "
                    "quiet, set an idle timeout, as in app.topic(..., idle_after=60)",
                )

    def _check_idle_timeouts(self, table: str, topic: str, holder: Partition) -> None:
        """Report if an ``idle_after=`` on the way from ``holder`` or to it has had no effect.

        A topic cannot inherit the timeout of its senders, because other producers may write it too.
        """
        timeouts, flow = self._context.topology.idle_timeouts, self._graph.flow
        if holder.topic in timeouts or holder.topic in self._graph.origins:
            return
        declared = {
            each: timeouts[each].idle_after_ms
            for each in sorted(flow.find_upstream_topics({topic}) & timeouts.keys())
            if each in flow.find_upstream_topics({holder.topic})
            or holder.topic in flow.find_upstream_topics({each})
        }
        waited_ms = self._quiet.get_unchanged_ms(holder) - _TIMEOUT_SLACK_MS
        if declared and waited_ms > max(*declared.values(), self._context.settings.idle_after_ms):
            self._context.diagnostics.report(
                DiagnosticKind.IDLE_TIMEOUT_MISSING,
                topic=holder.topic,
                meaning=f"{table} has waited longer than the idle_after= of {', '.join(declared)}, "
                f"because the idle timeout of {holder.topic} follows from the age of its records",
                action=f"set idle_after= on {holder.topic} too",
            )
