"""``reference/metrics.md``, from the catalogues of `onceflow.observe`."""

from __future__ import annotations

from collections.abc import Iterable

from onceflow.limits import METRIC_SERIES_MAX
from onceflow.observe import metric_definitions
from onceflow.observe.coordinator_monitoring import NodeRole
from onceflow.observe.health import TaskState, WorkerState
from onceflow.observe.metric_definitions import MetricSpec
from onceflow.observe.rdkafka_metrics import STATISTICS_CATALOGUE
from reference.markdown import inline, page, paragraphs, sections, table, with_code

FIRSTS = {
    metric_definitions.BUILD_INFO.name: "Worker status",
    metric_definitions.RECORDS_CONSUMED.name: "Throughput, errors and lag",
    metric_definitions.EVENT_TIME_WATERMARK.name: "Event time and windows",
    metric_definitions.LATE_LOOKUPS.name: "Joins",
    metric_definitions.CALLS_RUNNING.name: "Async I/O",
    metric_definitions.RECORDS_AHEAD.name: "Event time and windows",
    metric_definitions.TRANSACTIONS.name: "Transactions",
    metric_definitions.REBALANCES.name: "Rebalances and state stores",
    metric_definitions.BRANCHES_IN_DOUBT.name: "Sinks",
    metric_definitions.COORDINATOR_CONNECTED.name: "Connection to the coordinator",
}
"""The titles of sections, by the metric of the catalogue with which they begin or continue."""

VALUES = {
    metric_definitions.WORKER_STATE: {"state": WorkerState},
    metric_definitions.TASKS: {"role": [metric_definitions.ACTIVE_ROLE], "state": TaskState},
    metric_definitions.RECORDS_DROPPED: {"reason": metric_definitions.RecordDropReason},
    metric_definitions.TRANSACTIONS: {"outcome": metric_definitions.TransactionOutcome},
    metric_definitions.REBALANCES: {"kind": metric_definitions.RebalanceKind},
    metric_definitions.BRANCHES_RESOLVED: {
        "outcome": metric_definitions.PreparedTransactionResolution
    },
    metric_definitions.MEMBER_ROLE: {"role": NodeRole},
}
"""The labels that have a fixed set of values."""

INTRODUCTION = f"""
# Metrics

This page lists every Prometheus metric of onceflow. Workers and coordinator nodes serve their
metrics at `/metrics` on their HTTP address, which is `127.0.0.1:9464` by default.
[Monitoring](../metrics.md) explains how to scrape them and which ones to watch, and the
[alert runbooks](../alerts.md) describe the alerts that are based on them.

Durations are in seconds and sizes in bytes. A histogram has the usual `_bucket`, `_sum` and
`_count` series. A metric of type info is a gauge with the value 1. A worker exports at most
{METRIC_SERIES_MAX:,} series per metric, and records further label combinations under
the value `other`. The series of a deleted topic are removed.

## Labels

| Label | Meaning |
| --- | --- |
| `topic`, `partition` | A Kafka topic, and the number of one of its partitions. |
| `task` | A [task](../glossary.md), as partition count and partition number: `4_0`. |
| `store` | The name of a table, an aggregate, a set of timers or a join. |
| `agent` | The name of an agent. |
| `sink`, `participant` | The name of a sink. |
| `phase` | A phase of an epoch; see the next table. |

An *epoch* is the work between two commits, which is one Kafka transaction. Its phases are:

| Phase | What the worker does |
| --- | --- |
| `process` | Agents process records. |
| `seal` | It serializes the changed state and passes it to the producer. |
| `prepare` | It prepares the rows in two-phase-commit sinks, if there are any. |
| `offsets` | It adds the input offsets to the transaction. |
| `flush` | It waits until the brokers have acknowledged all records. |
| `commit` | It commits the Kafka transaction. |
| `apply` | It writes the committed state to the local state stores. |
"""

WORKER = """
On Linux, workers also export the standard `process_*` metrics of the Prometheus client, such as CPU
time, resident memory and open files.
"""

CLIENTS = """
Workers export these statistics of librdkafka, their Kafka client library. The label `client`
identifies the consumer or producer, and `broker` the broker that it is connected to.
"""

AUDIT = """
`onceflow audit --metrics` writes these metrics to a file, for the textfile collector of
Prometheus's node exporter. See [Point-in-time replay and audit](../replay.md).
"""

EXIT = """
`onceflow worker --metrics` writes this metric to a file in the same way. See
[Exit codes](../metrics.md#exit-codes).
"""

NODES = """
Each node of the coordinator cluster (`onceflow meta serve`) exports these metrics. Only
applications with [two-phase-commit sinks](../concepts/two-phase-commit.md) use a coordinator.
"""


def code(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def row(spec: MetricSpec) -> tuple[str, ...]:
    values = [f"Values of `{label}`: {code(each)}." for label, each in VALUES.get(spec, {}).items()]
    meaning = " ".join([inline(with_code(spec.meaning)), *values])
    return f"`{spec.name}`", spec.kind.value, code(spec.labels), meaning


def listed(specs: Iterable[MetricSpec]) -> str:
    return table(("Metric", "Type", "Labels", "Meaning"), map(row, specs))


def pages() -> dict[str, str]:
    specs = {spec.name: spec for spec in metric_definitions.CATALOGUE}
    parts = [INTRODUCTION, "## Worker metrics", paragraphs(WORKER)]
    for title, names in sections(specs, FIRSTS).items():
        parts += [f"### {title}", listed(specs[name] for name in names)]
    parts += ["## Kafka client metrics", CLIENTS, listed(STATISTICS_CATALOGUE)]
    parts += ["## Audit metrics", AUDIT, listed(metric_definitions.AUDIT_CATALOGUE)]
    parts += ["## Exit metrics", EXIT, listed(metric_definitions.EXIT_CATALOGUE)]
    parts += ["## Coordinator metrics", NODES, listed(metric_definitions.MEMBER_CATALOGUE)]
    return {"reference/metrics.md": page(*parts)}
