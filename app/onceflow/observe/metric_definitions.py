"""The definitions of all Prometheus metrics of workers and coordinator nodes.

Tests check these rules:

- Every name starts with ``onceflow_``.
- A name ends in its unit, which is a base unit (``_seconds``, ``_bytes``, ``_ratio``).
- The name of a counter ends in ``_total``.
- Every label has only a few possible values, such as topics, partitions, tasks or enum members.

Dashboards and alerts may use only the metrics defined here. The metrics of librdkafka are defined
in ``rdkafka_metrics.py``, because onceflow does not choose their names.

The metrics of a coordinator node have the prefix ``onceflow_meta_``. They cover the node's
identity, role and disk latency, and the counters that the node keeps in a plain dict.

Naming: https://prometheus.io/docs/practices/naming/
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


class MetricKind(StrEnum):
    """The Prometheus type of a metric."""

    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"
    INFO = "info"


class TransactionOutcome(StrEnum):
    """How a worker's Kafka transaction ended; used as a metric label."""

    COMMITTED = "committed"
    ABORTED = "aborted"
    FENCED = "fenced"


class RebalanceKind(StrEnum):
    """The effect of a rebalance on this worker."""

    ASSIGNED = "assigned"
    """The rebalance assigned partitions to this worker.

    For this kind of rebalance, the duration metric includes the time until processing starts.
    """
    REVOKED = "revoked"
    LOST = "lost"


class RecordDropReason(StrEnum):
    """The reason why a consumed record was dropped."""

    SKIPPED = "skipped"


class PreparedTransactionResolution(StrEnum):
    """Whether a leftover prepared sink transaction was committed or rolled back.

    Such a transaction was prepared by another worker instance, which did not finish it.
    """

    COMMITTED = "committed"
    ROLLED_BACK = "rolled_back"


@dataclass(frozen=True, slots=True, eq=False)
class MetricSpec:
    """The definition of one Prometheus metric.

    Instances are compared by identity, so that they are cheap as dict keys.

    Attributes:
        name: the full metric name, which ends in the metric's base unit.
        meaning: the help text: what the metric measures, and what to compare it with.
        labels: the label names. Label values must be passed in this order.
        buckets: the upper bounds of a histogram's buckets, in the metric's unit.
        kind: the Prometheus metric type.
        unit: the unit of the metric's values; empty for plain counts.
    """

    name: str
    meaning: str
    labels: tuple[str, ...]
    buckets: tuple[float, ...]
    kind: MetricKind
    unit: str


_KINDS = {"total": MetricKind.COUNTER, "info": MetricKind.INFO}
_UNITS = ("seconds", "bytes", "ratio")


def define_metric(series: str, meaning: str, buckets: tuple[float, ...] = ()) -> MetricSpec:
    """Define a Prometheus metric from ``name{label,label}`` and its help text.

    With ``buckets``, the metric is a histogram.
    """
    name, _, labels = series.removesuffix("}").partition("{")
    words = name.split("_")
    kind = MetricKind.HISTOGRAM if buckets else _KINDS.get(words[-1], MetricKind.GAUGE)
    unit = next((each for each in words[-2:] if each in _UNITS), "")
    return MetricSpec(
        name, meaning, tuple(labels.split(",")) if labels else (), buckets, kind, unit
    )


EPOCH_BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0)
"""Histogram buckets for the durations of commit steps, in seconds.

The buckets range from the fastest step (1 ms) to the transaction timeout (30 s).
"""

LONG_BUCKETS_S = (0.01, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0)
"""Histogram buckets for long durations, such as rebalances and poll intervals.

The buckets cover durations up to the default ``max.poll.interval.ms``.
"""

BUILD_INFO = define_metric(
    "onceflow_build_info{app,worker,version,python,librdkafka}",
    "Always 1. The labels identify the application, the worker, and the versions of onceflow, "
    "Python and librdkafka.",
)
WORKER_STATE = define_metric(
    "onceflow_worker_state{state}", "1 for the current state of the worker, 0 for the other states."
)
UPGRADE_ROLE = define_metric(
    "onceflow_upgrade_role{role,lineage,other}",
    "Always 1. The labels are the role of this version in a blue/green upgrade (active, draining, "
    "standby, ready or inactive; active without an upgrade), the id of the application's first "
    "version, and the id of the other version of the upgrade.",
)
STALL_SECONDS = define_metric(
    "onceflow_standstill_seconds",
    "How long the worker has been stalled: the time for which work has waited without progress, "
    "once that exceeds the stall threshold; otherwise 0.",
)
POLL_INTERVAL = define_metric(
    "onceflow_poll_interval_seconds",
    "Time since the last poll of the Kafka consumer, sampled periodically. The consumer leaves "
    "its group if this exceeds max.poll.interval.ms.",
    LONG_BUCKETS_S,
)
INVARIANT_VIOLATIONS = define_metric(
    "onceflow_invariant_violations_total",
    "Failed internal consistency checks. Each is a bug in onceflow and stops the worker.",
)
SERIES_REFUSED = define_metric(
    "onceflow_metric_series_refused_total{metric}",
    'Measurements recorded under the label value "other" because the metric reached its '
    "cardinality limit.",
)
TASKS = define_metric(
    "onceflow_tasks{role,state}", "Number of tasks assigned to this worker, by role and state."
)
ACTIVE_ROLE = "active"
"""The value of the ``role`` label in the metric ``onceflow_tasks``.

It means that the task owns its partitions.
"""
RECORDS_CONSUMED = define_metric(
    "onceflow_records_consumed_total{topic,partition}",
    "Records passed to agents, including records reprocessed after an aborted transaction.",
)
RUNS_CONSUMED = define_metric(
    "onceflow_batches_consumed_total{topic,partition}",
    "Batches (consecutive records of one partition) passed to agents.",
)
RECORDS_PRODUCED = define_metric(
    "onceflow_records_produced_total{topic}",
    "Records passed to the producer, including those of aborted transactions.",
)
RECORDS_DROPPED = define_metric(
    "onceflow_records_dropped_total{reason}", "Records that were consumed and dropped, by reason."
)
RECORD_FAILURES = define_metric(
    "onceflow_record_failures_total{topic}",
    "Failed attempts to process a record: an agent raised or timed out, or a sink rejected its "
    "rows.",
)
DEAD_LETTERS = define_metric(
    "onceflow_dead_letters_total{topic}",
    "Records written to the dead-letter queue, by source topic.",
)
DEAD_LETTERS_WAITING = define_metric(
    "onceflow_dead_letters_waiting{queue}",
    "Dead-letter records that are neither replayed, discarded nor obsolete, up to 10,000. Each "
    "worker with partition 0 of an input counts the whole queue every 30 s, so aggregate with max.",
)
RECORD_LATENCY = define_metric(
    "onceflow_record_latency_seconds",
    "Time from receiving a record until it is processed, without the commit. There is one "
    "observation per batch, for its oldest record.",
    EPOCH_BUCKETS_S,
)
RECORDS_IN_FLIGHT = define_metric(
    "onceflow_records_in_flight",
    "Records fetched but not yet processed. Backpressure pauses partitions at in_flight_records.",
)
IN_FLIGHT_BYTES = define_metric(
    "onceflow_in_flight_bytes",
    "Size of the keys and values fetched but not yet processed. Backpressure pauses partitions at "
    "in_flight_bytes.",
)
OFFSET_LAG = define_metric(
    "onceflow_offset_lag{topic,partition}",
    "Consumer lag: the offsets up to the last stable offset of the partition that are not yet "
    "processed.",
)
TIME_LAG = define_metric(
    "onceflow_time_lag_seconds{topic,partition}",
    "Consumer lag in time: the age of the next unprocessed record by its Kafka timestamp, or 0 if "
    "there is no lag.",
)
EVENT_TIME_WATERMARK = define_metric(
    "onceflow_event_time_watermark_timestamp_seconds{task,store}",
    "Newest event time that a windowed table has seen, as a Unix timestamp.",
)
WINDOWS_CLOSED = define_metric(
    "onceflow_windows_closed_total{store}",
    "Windows closed and deleted, timers fired, and expired entries deleted from tables with a TTL, "
    "including those of aborted transactions.",
)
EVENT_CLOCK = define_metric(
    "onceflow_event_clock_timestamp_seconds{topic,partition}",
    "Stream time of an input partition, as a Unix timestamp. The slowest partition determines "
    "when windows with a grace period close.",
)
WATERMARK_LAG = define_metric(
    "onceflow_watermark_lag_seconds{store}",
    "How far the watermark of a table is behind the wall clock, in the slowest partition that has "
    "open windows or timers; 0 if none has. It is measured once a minute.",
)
LATE_RECORDS = define_metric(
    "onceflow_late_records_total{store}",
    "Late records, which arrived after one of their windows had closed, including those of "
    "aborted transactions.",
)
DIAGNOSTICS = define_metric(
    "onceflow_diagnostics_total{name,subject}",
    "Probable mistakes in the application. Each is counted once per start of a worker.",
)
DUPLICATES_DROPPED = define_metric(
    "onceflow_duplicates_dropped_total{store}",
    "Duplicate records that deduplicate() dropped in committed transactions.",
)
LATE_LOOKUPS = define_metric(
    "onceflow_late_lookups_total{store}",
    "Lookups in a versioned table that failed because the requested time is older than its "
    "history.",
)
PAIRS_JOINED = define_metric(
    "onceflow_pairs_joined_total{store}",
    "Matches emitted by a join. In a table-table join, each update of a match counts.",
)
JOINED_UNMATCHED = define_metric(
    "onceflow_joined_alone_total{store}",
    "Unmatched records or table entries emitted by a left or outer join, including those of "
    "aborted transactions.",
)
JOIN_UPDATES_PENDING = define_metric(
    "onceflow_rows_untold{task,store}",
    "Right-side updates of a foreign-key join that have not yet reached all matching left "
    "entries. The value is capped at 1,000.",
)
RECORDS_WAITING = define_metric(
    "onceflow_records_waiting{topic}",
    "Fetched records that wait for older records: of a table (after= of an agent), of another "
    "input that they are merged with, or of the sources of a sorted topic.",
)
TABLE_WAITS_EXPIRED = define_metric(
    "onceflow_waits_given_up_total{topic}",
    "Records processed before their table had caught up, because the timeout wait= expired "
    "(after= of an agent).",
)
CALLS_RUNNING = define_metric(
    "onceflow_calls_running{agent}",
    "Async I/O calls (ahead=), or records of an agent in key order, in progress. Compare it with "
    "the concurrency limit at_once= or concurrency=.",
)
CALL_DURATION = define_metric(
    "onceflow_call_duration_seconds{agent}",
    "Duration of async I/O calls (ahead=), or of records in key order, including failed ones.",
    LONG_BUCKETS_S,
)
CALL_FAILURES = define_metric(
    "onceflow_call_failures_total{agent}",
    "Async I/O calls (ahead=), or records of an agent in key order, that raised or exceeded the "
    "timeout call_timeout_s=.",
)
CALL_CONFLICTS = define_metric(
    "onceflow_call_conflicts_total{agent}",
    "Records of agents in key order that ran again, because an entry that they had read changed.",
)
RECORDS_AHEAD = define_metric(
    "onceflow_records_ahead_total{topic}",
    "Records that did not advance the watermark because their event time is more than "
    "clock_ahead_ms in the future.",
)
TRANSACTIONS = define_metric(
    "onceflow_transactions_total{outcome}", "Kafka transactions (epochs), by outcome."
)
TRANSACTION_DURATION = define_metric(
    "onceflow_transaction_duration_seconds{phase}",
    "Time that an epoch spends in each phase.",
    EPOCH_BUCKETS_S,
)
COMMIT_EPOCH_DURATION = define_metric(
    "onceflow_commit_epoch_duration_seconds",
    "Total duration of an epoch, which is the sum of its phases.",
    EPOCH_BUCKETS_S,
)
TRANSACTION_OPEN_AGE = define_metric(
    "onceflow_transaction_open_age_seconds",
    "Age of the open Kafka transaction, measured from when it was last empty. Kafka aborts it at "
    "the transaction timeout.",
)
LAST_COMMIT = define_metric(
    "onceflow_last_commit_timestamp_seconds{task}",
    "Time of the last commit of the task, as a Unix timestamp.",
)
GATE_CLOSED_RATIO = define_metric(
    "onceflow_gate_closed_ratio",
    "Fraction of the last ten seconds in which processing was paused for commits.",
)
GATE_CLOSED_SECONDS = define_metric(
    "onceflow_gate_closed_seconds_total", "Total time for which processing was paused for commits."
)
REBALANCES = define_metric(
    "onceflow_rebalances_total{kind}",
    "Changes of the partition assignment of this worker, by kind.",
)
REBALANCE_DURATION = define_metric(
    "onceflow_rebalance_duration_seconds",
    "Time from a rebalance notification until this worker has handled it. For an assignment, it "
    "ends when processing starts.",
    LONG_BUCKETS_S,
)
RESTORE_REMAINING = define_metric(
    "onceflow_restore_remaining_records{task,store}",
    "Changelog records that remain to be restored before the task can run.",
)
COPY_LAG = define_metric(
    "onceflow_upgrade_copy_lag{task,store}",
    "Changelog offsets of the active version that this version has yet to copy into a carried "
    "table, in a blue/green upgrade.",
)
STANDBY_LAG = define_metric(
    "onceflow_standby_lag_records{task}",
    "Changelog offsets that this worker's standby replica of a task lacks.",
)
TASKS_WITHOUT_STANDBY = define_metric(
    "onceflow_tasks_without_standby",
    "Running tasks of this worker that have no warm standby replica in another failure domain. "
    "Always 0 if standby replicas are disabled.",
)
STORE_BYTES = define_metric(
    "onceflow_store_bytes{task,store}", "Size of the state store of a table on disk."
)
DATA_DIRECTORY_FREE = define_metric(
    "onceflow_data_directory_free_bytes",
    "Free space on the file system of the state stores. A full disk stops the worker without data "
    "loss.",
)
ROCKSDB_MEMTABLES = define_metric(
    "onceflow_rocksdb_memtables_bytes{task,store}",
    "Memory used by the RocksDB write buffers (memtables) of a table.",
)
ROCKSDB_PENDING_COMPACTION = define_metric(
    "onceflow_rocksdb_pending_compaction_bytes{task,store}",
    "Bytes that RocksDB compaction still has to rewrite. Writes stall if this keeps growing.",
)
ROCKSDB_BACKGROUND_ERRORS = define_metric(
    "onceflow_rocksdb_background_errors{task,store}",
    "Errors in RocksDB flushes and compactions since the store was opened. Any error indicates a "
    "disk fault.",
)
ROCKSDB_BLOCK_CACHE = define_metric(
    "onceflow_rocksdb_block_cache_bytes",
    "Memory used by the RocksDB block cache, which all state stores of the process share.",
)
BRANCHES_IN_DOUBT = define_metric(
    "onceflow_branches_in_doubt",
    "Epochs of this worker that are, or may be, prepared in two-phase-commit sinks and are not "
    "yet committed or rolled back there.",
)
BRANCH_OLDEST_AGE = define_metric(
    "onceflow_branch_oldest_age_seconds",
    "Age of the oldest in-doubt transaction of this worker. More than a few seconds means that a "
    "sink is not responding.",
)
PARTITIONS_HELD_BACK = define_metric(
    "onceflow_partitions_held_back",
    "Input partitions that are paused because a two-phase-commit sink does not accept their rows, "
    "or because a record waits for the late or dead-letter topic.",
)
BRANCH_PREPARE_DURATION = define_metric(
    "onceflow_branch_prepare_seconds{participant}",
    "Time that a two-phase-commit sink takes to write and prepare the rows of an epoch.",
    EPOCH_BUCKETS_S,
)
BRANCH_COMMIT_DURATION = define_metric(
    "onceflow_branch_commit_seconds{participant}",
    "Time from the Kafka commit until the rows are visible in a two-phase-commit sink, including "
    "retries.",
    EPOCH_BUCKETS_S,
)
BRANCHES_RESOLVED = define_metric(
    "onceflow_branches_resolved_total{outcome}",
    "Prepared transactions resolved in two-phase-commit sinks after a worker died or a PREPARE "
    "arrived late, by outcome.",
)
PARTICIPANT_FAILURES = define_metric(
    "onceflow_participant_failures_total{participant}",
    "Requests to a two-phase-commit or outbox sink that got no response or have an unknown "
    "result. They are retried.",
)
OUTBOX_LAG = define_metric(
    "onceflow_outbox_lag{sink}",
    "Outbox messages that are committed in Kafka but that this worker has not yet applied to the "
    "sink. The transaction marker of an epoch counts as one.",
)
OUTBOX_TIME_LAG = define_metric(
    "onceflow_outbox_lag_seconds{sink}",
    "Age of the oldest outbox message that could not be applied yet, minus the sink's batch "
    "interval, or 0 if there is none.",
)
OUTBOX_APPLY_DURATION = define_metric(
    "onceflow_outbox_apply_seconds{sink}",
    "Duration of one local transaction in the target of an outbox sink.",
    EPOCH_BUCKETS_S,
)
OUTBOX_APPLIED = define_metric(
    "onceflow_outbox_applied_total{sink}",
    "Outbox messages applied to the sink. Each yield of an agent is one message, unless it is "
    "large.",
)
OUTBOX_REFUSED = define_metric(
    "onceflow_outbox_refused_total{sink}",
    "Outbox messages that the target rejected because of their data, and that were set aside.",
)
HEURISTIC_OUTCOMES = define_metric(
    "onceflow_heuristic_outcomes_total",
    "Heuristic outcomes: prepared transactions that a sink lost, or ended contrary to the outcome "
    "in Kafka. Each stops the worker.",
)
COORDINATOR_CONNECTED = define_metric(
    "onceflow_coordinator_connected",
    "1 if the coordinator cluster responded to the last report of this worker, otherwise 0.",
)
COORDINATOR_WAITING = define_metric(
    "onceflow_coordinator_waiting",
    "Status changes of two-phase-commit transactions that are queued for the coordinator cluster.",
)
COORDINATOR_LOST = define_metric(
    "onceflow_coordinator_lost_total",
    "Status changes that are missing from the coordinator's transaction log, because the worker's "
    "queue was full or the coordinator rejected them.",
)

CATALOGUE: tuple[MetricSpec, ...] = tuple(
    each for each in list(globals().values()) if isinstance(each, MetricSpec)
)
"""All ``onceflow_`` metrics of a worker. `WorkerMetrics.update` accepts no others."""

AUDIT_DIFFERENCES = define_metric(
    "onceflow_audit_differences{app}",
    "Table entries that differ from the state recomputed from the input, in the last audit.",
)
AUDIT_TIMESTAMP = define_metric(
    "onceflow_audit_timestamp_seconds{app}",
    "Time at which the last audit finished, as a Unix timestamp.",
)

AUDIT_CATALOGUE = (AUDIT_DIFFERENCES, AUDIT_TIMESTAMP)
"""The metrics that ``onceflow audit --metrics`` writes."""

EXIT_CODE = define_metric(
    "onceflow_exit_code{worker}",
    "Exit code of the last 'onceflow worker' command. It is 0 again once the next one has run for "
    "two minutes.",
)

EXIT_CATALOGUE = (EXIT_CODE,)
"""The metrics that ``onceflow worker --metrics`` writes."""


NODE_METRIC_PREFIX = "onceflow_meta_"

MEMBER_INFO = define_metric(
    "onceflow_meta_info{cluster,member,engine,version}",
    "Always 1. The labels identify the coordinator cluster, the node, its consensus protocol and "
    "its onceflow version.",
)
MEMBER_ROLE = define_metric(
    "onceflow_meta_role{role}",
    "1 for the current role of the node, 0 for the other roles. A healthy cluster has one leader.",
)
MEMBER_APPEND_DURATION = define_metric(
    "onceflow_meta_append_seconds",
    "Time from submitting a log write until it is durable. There is one observation per write, "
    "which can hold many commands.",
    (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0),
)


_MEANINGS = {
    "is_leader": "1 while this node is the leader, otherwise 0.",
    "term": "The current Raft term, or the number of the promised ballot with Paxos.",
    "commit_index": "Index of the last log entry that is known to be committed.",
    "applied_index": "Index of the last log entry applied to the state machine.",
    "apply_lag": "Committed log entries that this node has not applied yet.",
    "log_entries": "Entries in the log. A snapshot truncates the entries that it covers.",
    "sessions": "Client sessions. Each stores its last responses to deduplicate retries.",
    "clients": "Open client connections.",
    "connected_peers": "Other nodes to which this node is connected.",
    "waiting_command_bytes": "Size of the commands that wait to be proposed or applied.",
    "disk_wait_seconds": "Age of the oldest disk write in progress, or 0 if there is none.",
    "disk_free_bytes": "Free space on the file system of the data directory.",
    "disk_writes_total": "Writes submitted to the disk.",
    "disk_syncs_total": "Disk syncs. Under load, one sync covers many writes.",
    "disk_stalls_total": "Disk stalls during which this node stopped sending to its peers.",
    "commands_total": "Client commands that this node proposed and applied.",
    "entries_applied_total": "Log entries applied to the state machine.",
    "queries_total": "Read requests from clients.",
    "read_rounds_total": "Quorum rounds for linearizable reads. One round serves all waiting "
    "reads.",
    "refused_not_leader_total": "Requests rejected because this node is not the leader.",
    "refused_overloaded_total": "Requests rejected because this node is overloaded.",
    "refused_other_total": "Requests rejected for other reasons.",
    "proposals_dropped_total": "Proposals that the consensus protocol dropped.",
    "peer_messages_received_total": "Messages received from other nodes.",
    "peer_messages_refused_total": "Messages from other nodes that this node rejected.",
    "peer_messages_dropped_total": "Messages to other nodes lost on a full or broken connection.",
    "connections_refused_total": "Connections rejected for a wrong cluster name, node id, "
    "certificate or token.",
    "elections_won_total": "Leader elections that this node won.",
    "leader_changes_total": "Leader changes that this node saw, including the loss of a leader.",
    "snapshots_taken_total": "Snapshots of the state machine that this node wrote.",
    "snapshots_sent_total": "Snapshots sent to nodes that lagged too far to catch up from the log.",
    "snapshots_received_total": "Snapshots received because this node lagged too far to catch up "
    "from the log.",
    "snapshot_failures_total": "Snapshots that could not be written or sent.",
    "turns_total": "Iterations of the main loop of this node.",
    "open_transactions": "Two-phase-commit transactions in the transaction log that have not "
    "ended.",
    "oldest_open_begun_timestamp_seconds": "Start of the oldest open transaction, as a Unix "
    "timestamp, or 0 if none is open.",
    "heuristic_transactions": "Transactions in the transaction log that a sink ended contrary to "
    "the outcome in Kafka.",
    "contradicted_decisions_total": "Reported transaction outcomes that contradict an outcome in "
    "the transaction log.",
    "recorded_workers": "Workers whose lease at the coordinator has not expired.",
}

MEMBER_NUMBERS = tuple(
    define_metric(NODE_METRIC_PREFIX + name, meaning) for name, meaning in _MEANINGS.items()
)
"""The definitions of a coordinator node's counters and gauges that have no labels.

These metrics describe the node and its transaction log.
"""

MEMBER_CATALOGUE = (MEMBER_INFO, MEMBER_ROLE, MEMBER_APPEND_DURATION, *MEMBER_NUMBERS)
"""All metrics that a coordinator node exports."""
