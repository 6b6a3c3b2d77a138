"""A worker's Prometheus metrics, updated once per batch, commit or rebalance.

Record a measurement with a call such as ``metrics.update(metric_definitions.DEAD_LETTERS, 1,
topic)``. A call costs less than a microsecond, but is not meant to be made per record. It is
thread-safe, even during a scrape. A worker has one metrics object.

``prometheus_client`` takes a lock for each label lookup, so this module caches the lookups. It also
limits the number of label combinations per metric, because the library keeps them forever. Further
combinations share one series labelled ``other``. So an application with a topic per customer cannot
exhaust the memory of a worker or of Prometheus.

Each worker has a separate registry, so that two workers in one test do not share metrics. The
library's multiprocess mode is not used, because it does not support collectors that compute values
at scrape time (https://prometheus.github.io/client_python/multiprocess/).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial

from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    Metric,
    ProcessCollector,
    generate_latest,
)
from prometheus_client.registry import Collector

from onceflow.environment import env
from onceflow.limits import METRIC_SERIES_MAX
from onceflow.observe import metric_definitions
from onceflow.observe.health import TaskState
from onceflow.observe.metric_definitions import (
    MetricKind,
    MetricSpec,
    RebalanceKind,
    TransactionOutcome,
)
from onceflow.observe.rdkafka_metrics import RdkafkaStatisticsCollector
from onceflow.text_sanitizing import encode_utf8

GATE_WINDOW_S = 10.0
"""The time window of the metric "fraction of time paused for commits".

It covers 100 commits at the default commit interval.
"""


OVERFLOW_LABEL = "other"
"""The label value that is used once a metric has too many label combinations.

All further combinations share one series with this label value.
"""


class MetricSeries:
    """All time series of one metric, one per combination of label values.

    Threads that create the same series concurrently get one shared series.

    Attributes:
        updates: maps the label values of each series to the function that updates the series.
    """

    def __init__(
        self, spec: MetricSpec, registry: CollectorRegistry, overflowed: Callable[[], None]
    ) -> None:
        """Register the metric in ``registry``.

        ``overflowed`` is called whenever an update would exceed the limit on the number of series.
        """
        self.updates: dict[tuple[str | int, ...], Callable[[float], None]] = {}
        self.labels = spec.labels
        self._overflowed = overflowed
        self._metric: Counter | Gauge | Histogram
        if spec.kind is MetricKind.COUNTER:
            self._metric = Counter(spec.name, spec.meaning, spec.labels, registry=registry)
        elif spec.kind is MetricKind.HISTOGRAM:
            self._metric = Histogram(
                spec.name, spec.meaning, spec.labels, registry=registry, buckets=spec.buckets
            )
        else:
            self._metric = Gauge(spec.name, spec.meaning, spec.labels, registry=registry)

    def create_updater(self, labels: tuple[str | int, ...]) -> Callable[[float], None]:
        """Create the series with these label values, and return its update function."""
        if len(self.updates) >= METRIC_SERIES_MAX:
            self._overflowed()
            return _get_update_function(self._metric.labels(*(OVERFLOW_LABEL for _ in labels)))
        update = _get_update_function(
            self._metric.labels(*_format_labels(labels)) if labels else self._metric
        )
        self.updates[labels] = update
        return update

    def remove_series(self, labels: tuple[str | int, ...]) -> None:
        """Remove every series whose label values begin with ``labels``."""
        is_one = len(labels) == len(self.labels)
        for values in [labels] if is_one else [*self.updates]:
            if values[: len(labels)] == labels and self.updates.pop(values, None) is not None:
                self._metric.remove(*_format_labels(values))


def _format_labels(labels: tuple[str | int, ...]) -> list[str]:
    """Convert label values to strings that are valid UTF-8."""
    return [encode_utf8(str(each)).decode() for each in labels]


def _get_update_function(series: Counter | Gauge | Histogram) -> Callable[[float], None]:
    if isinstance(series, Counter):
        return series.inc
    return series.observe if isinstance(series, Histogram) else series.set


EXPOSITION_CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
"""The HTTP content type of Prometheus' text format, which every scraper can read."""


class _CommitPauseTracker:
    """Tracks the fraction of recent time in which processing was paused for commits."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._lock = env.lock()
        self._begun_s = clock()
        self._closings: deque[tuple[float, float]] = deque()

    def record_closed(self, closed_s: float) -> None:
        """Record that processing was just paused for a commit, for ``closed_s`` seconds."""
        at_s = self._clock()
        with self._lock:
            self._closings.append((at_s, closed_s))
            self._drop_expired_pauses(at_s)

    def ratio(self) -> float:
        """Return the fraction of recent time in which processing was paused for commits.

        The period is the last ``GATE_WINDOW_S`` seconds, or the time since startup if that is
        shorter.
        """
        at_s = self._clock()
        with self._lock:
            self._drop_expired_pauses(at_s)
            closed_s = sum(closed for _, closed in self._closings)
        span_s = min(GATE_WINDOW_S, at_s - self._begun_s)
        return min(1.0, closed_s / span_s) if span_s > 0 else 0.0

    def _drop_expired_pauses(self, at_s: float) -> None:
        while self._closings and self._closings[0][0] < at_s - GATE_WINDOW_S:
            self._closings.popleft()


class _CreatedTimestampSampleFilter(Collector):
    """Removes the ``*_created`` timestamp samples from a collector's output.

    These samples are useless and double the number of series. ``prometheus_client`` can disable
    them only for the whole process, which would also affect the application's metrics.
    """

    def __init__(self, inner: Collector) -> None:
        self._inner = inner

    def collect(self) -> Iterator[Metric]:
        for family in self._inner.collect():
            family.samples = [s for s in family.samples if not s.name.endswith("_created")]
            yield family


class WorkerMetrics:
    """The Prometheus registry and all metrics of one worker."""

    def __init__(self, *, clock: Callable[[], float] | None = None) -> None:
        self._clock = clock = clock or env.monotonic
        self._gate = _CommitPauseTracker(clock)
        self._opened_s: float | None = None
        self._registry = CollectorRegistry()
        ProcessCollector(registry=self._registry)
        self.statistics = RdkafkaStatisticsCollector()
        self._registry.register(self.statistics)
        self._series = {
            spec: MetricSeries(
                spec,
                self._registry,
                partial(self.update, metric_definitions.SERIES_REFUSED, 1, spec.name),
            )
            for spec in metric_definitions.CATALOGUE
        }
        for spec in metric_definitions.CATALOGUE:
            self.update(metric_definitions.SERIES_REFUSED, 0, spec.name)
        for spec, values in (
            (metric_definitions.TRANSACTIONS, metric_definitions.TransactionOutcome),
            (metric_definitions.REBALANCES, metric_definitions.RebalanceKind),
            (metric_definitions.RECORDS_DROPPED, metric_definitions.RecordDropReason),
            (
                metric_definitions.BRANCHES_RESOLVED,
                metric_definitions.PreparedTransactionResolution,
            ),
        ):
            for value in values:
                self.update(spec, 0, value)
        for state in TaskState:
            self.update(metric_definitions.TASKS, 0, metric_definitions.ACTIVE_ROLE, state)

    def update(self, spec: MetricSpec, value: float, *labels: str | int) -> None:
        """Add ``value`` to a counter, set a gauge to it, or observe it in a histogram.

        Args:
            spec: the metric to update, from the catalogue. The metric's kind selects the operation.
            value: the measurement, in the metric's unit. Add 0 to initialize a counter. Otherwise
                Prometheus does not see the counter's first event as an increase.
            labels: the label values, in the catalogue's order.
        """
        series = self._series[spec]
        (series.updates.get(labels) or series.create_updater(labels))(value)

    def remove_gauges(self, **labels: str | int) -> None:
        """Remove the gauges with these labels, such as those of a revoked task or partition."""
        names, values = (*labels,), (*labels.values(),)
        for spec, series in self._series.items():
            if spec.kind is MetricKind.GAUGE and spec.labels[: len(names)] == names:
                series.remove_series(values)

    def remove_topic(self, topic: str) -> None:
        """Remove all series of a deleted topic, which would count towards their limit forever."""
        for spec, series in self._series.items():
            if spec.labels[:1] == ("topic",):
                series.remove_series((topic,))

    def remove_other_series(self, spec: MetricSpec, kept: Collection[str]) -> None:
        """Remove the series of a metric whose first label is not among ``kept``."""
        series = self._series[spec]
        for labels in [each for each in series.updates if each[0] not in kept]:
            series.remove_series(labels)

    def mark_transaction_empty(self) -> None:
        """Reset the age of the open transaction to zero, because it has no records yet."""
        # Brokers learn of a transaction only with its first record, so its age starts there.
        self._opened_s = self._clock()

    def record_epoch_end(
        self, outcome: TransactionOutcome, phases: Mapping[str, float], closed_s: float
    ) -> None:
        """Update the transaction metrics after a transaction has ended.

        ``phases`` maps each phase of the transaction to its duration in seconds. ``closed_s`` is
        how long the commit paused processing.
        """
        self._opened_s = None
        self.update(metric_definitions.TRANSACTIONS, 1, outcome)
        for phase, duration_s in phases.items():
            self.update(metric_definitions.TRANSACTION_DURATION, duration_s, phase)
        self.update(metric_definitions.COMMIT_EPOCH_DURATION, sum(phases.values()))
        self.update(metric_definitions.GATE_CLOSED_SECONDS, closed_s)
        self._gate.record_closed(closed_s)

    def record_rebalance(self, kind: RebalanceKind, took_s: float) -> None:
        """Count a rebalance, and record how long this worker took to handle it."""
        self.update(metric_definitions.REBALANCES, 1, kind)
        self.update(metric_definitions.REBALANCE_DURATION, took_s)

    def render_prometheus(self) -> bytes:
        """Render all metrics in Prometheus' text format; see ``EXPOSITION_CONTENT_TYPE``."""
        self.update(metric_definitions.GATE_CLOSED_RATIO, self._gate.ratio())
        self.update(metric_definitions.TRANSACTION_OPEN_AGE, self._open_transaction_age_s())
        return generate_latest(_CreatedTimestampSampleFilter(self._registry))

    def _open_transaction_age_s(self) -> float:
        opened_s = self._opened_s
        return 0.0 if opened_s is None else self._clock() - opened_s
