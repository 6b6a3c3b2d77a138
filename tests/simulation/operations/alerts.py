"""Checks that no critical alert and no alert on correctness fires without its cause.

The metrics, thresholds and durations come from the shipped rules. Each comparison in a rule counts
by itself, even if the rule joins it to another with ``and``, so the check is stricter than
Prometheus.
"""

from __future__ import annotations

import logging
import re
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from harness.monitoring.dashboards import RULE_FILES, Rule, rules
from onceflow.engine.runtime import waiting_dead_letters
from onceflow.observe import metric_definitions
from onceflow.observe.metrics import WorkerMetrics
from onceflow.simulation.simulation import Simulation
from simulation.operations.coordinator import MemoryCoordinator
from simulation.operations.ledger import ViolationError

WITHOUT_THRESHOLD = {
    "OnceflowNoActiveVersion": "`AlertMonitor` reads the roles",
    "OnceflowNoWorkerLeft": "every exit that the operator has not asked for fails the seed",
    "OnceflowWorkerNeedsAttention": "every such exit fails the seed too",
    "OnceflowNoLeader": "the simulated coordinator holds no elections",
}
"""The watched alerts that compare no metric with a threshold, and what covers them."""

_COMPARISON = re.compile(r'(onceflow_\w+)(?:\{\w+="(\w+)"\})?[^<>=]*?> (\d+)')
_SPECS = {each.name: each for each in metric_definitions.CATALOGUE}
_SCRAPE_S = 15


class Threshold(NamedTuple):
    """An alert fires if a metric, or its series with ``label``, stays above ``limit``."""

    alert: str
    metric: str
    label: str
    limit: int
    for_s: int


def read_watched_rules() -> list[Rule]:
    text = "".join(path.read_text("utf-8") for path in RULE_FILES)
    correctness = text.partition("- name: onceflow-correctness")[2].partition("- name: ")[0]
    return [
        each
        for each in rules()
        if each.kind == "alert"
        and ("severity: critical" in each.text or f"alert: {each.name}\n" in correctness)
    ]


def read_thresholds(rule: Rule) -> list[Threshold]:
    duration = re.search(r"for: (\d+)([smh])", rule.text)
    for_s = int(duration[1]) * {"s": 1, "m": 60, "h": 3600}[duration[2]] if duration else 0
    return [
        Threshold(rule.name, metric, label, int(limit), for_s)
        for metric, label, limit in _COMPARISON.findall(rule.expr)
        if not metric.endswith("_timestamp_seconds")  # Another comparison says that work waits.
    ]


THRESHOLDS = [each for rule in read_watched_rules() for each in read_thresholds(rule)]
_NO_ACTIVE_VERSION = Threshold("OnceflowNoActiveVersion", "onceflow_upgrade_role", "", 0, 120)


class AlertMonitor:
    """Watches the metrics and the errors in the logs of all workers.

    Args:
        causes: For an alert or a log event, a function that returns whether its cause is true. All
            others have no true cause, because the simulation injects no faults.
    """

    def __init__(
        self,
        simulation: Simulation,
        coordinator: MemoryCoordinator,
        causes: dict[str, Callable[[], object]],
        patch,
    ) -> None:
        self._simulation, self._coordinator, self._causes = simulation, coordinator, causes
        self._totals = Counter[Threshold]()
        immediate = {e.metric: [] for e in THRESHOLDS}
        for each in THRESHOLDS:
            immediate[each.metric] += [] if each.for_s else [each]
        update = WorkerMetrics.update

        def update_and_evaluate(metrics, spec, value, *labels):
            update(metrics, spec, value, *labels)
            for each in immediate.get(spec.name, ()):
                self._evaluate(each, value, labels)

        patch.setattr(WorkerMetrics, "update", update_and_evaluate)
        patch.setattr(waiting_dead_letters, "_INTERVAL_S", 1.5)  # Waiting 30 s would be slow.
        simulation.on_log.append(self._check_log_record)

    def _evaluate(self, threshold: Threshold, value: float, labels: tuple) -> None:
        if not value or (threshold.label and threshold.label not in labels):
            return
        if threshold.metric.endswith("_total"):
            self._totals[threshold] += value
            value = self._totals[threshold]
        if value > threshold.limit:
            self._fire(threshold.alert, f"{threshold.metric}{labels} is {value}")

    def _check_log_record(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.ERROR:
            event = getattr(record.msg, "event", record.name)
            self._fire(str(event), record.getMessage())

    def _fire(self, name: str, detail: str) -> None:
        if self._has_cause(name):
            self._simulation.scheduler.count_path(f"alert.{name}")
        else:
            self._simulation.report_problem(f"false alert {name}", detail)

    def _has_cause(self, name: str) -> bool:
        try:
            return name in self._causes and bool(self._causes[name]())
        except ViolationError as error:  # It must not end the worker that has raised the alert.
            self._simulation.report_problem(*error.args)
            return True

    def check_calm(self) -> None:
        """Require that all alerts without a cause end in time. Call it when no work is left."""
        began_s = self._simulation.scheduler.now
        while raised := self._find_raised():
            waited_s = self._simulation.scheduler.now - began_s
            for each in raised:
                if waited_s > each.for_s + _SCRAPE_S:
                    self._fire(each.alert, f"{each.metric} is {self._read_series(each.metric)}")
                    return
            self._simulation.sleep(0.25)

    def _find_raised(self) -> list[Threshold]:
        roles = [labels for labels, _ in self._read_series(_NO_ACTIVE_VERSION.metric)]
        if not any("active" in each for each in roles):
            return [_NO_ACTIVE_VERSION]
        return [
            each
            for each in THRESHOLDS
            if not each.metric.endswith("_total")
            and any(value > each.limit for _, value in self._read_series(each.metric))
            and not self._has_cause(each.alert)
        ]

    def _read_series(self, metric: str) -> list[tuple[list[str], float]]:
        """Return the label values and the value of each series, of all running processes."""
        if metric not in _SPECS:
            name = metric.removeprefix("onceflow_meta_")
            values = self._coordinator.machine.collect_metrics()
            return [([], values[each]) for each in (name, f"{name}_total") if each in values]
        running = [each.runtime for each in self._simulation.workers if each.runtime]
        return [
            ([*sample.labels.values()], sample.value)
            for runtime in running
            for family in runtime.context.metrics._series[_SPECS[metric]]._metric.collect()
            for sample in family.samples
        ]
