"""The data for a worker's status page.

The worker's event loop writes the data, and the HTTP thread reads it. No lock is needed, because
the loop replaces whole values and never modifies them. Each finished transaction adds one small
entry. The partition rows and the lag are published on request, and about once a minute otherwise.

All data is limited in size. A long list keeps only its most problematic rows, plus its total
length. The fields of ``WorkerStatusDocument`` are a public interface (``/status.json``).

This module must never import the engine, and sends no requests.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Literal, cast

from onceflow.environment import env
from onceflow.limits import PAGE_EPOCHS_KEPT, PAGE_ROWS_MAX, PAGE_TEXT_CHARS_MAX
from onceflow.observe.diagnostics import Diagnostic
from onceflow.observe.health import WorkerHealth
from onceflow.observe.redaction import redact_text
from onceflow.text_sanitizing import format_timestamp


@dataclass(frozen=True, slots=True)
class FailingAgentRow:
    """The status page's row for an agent that has sent records to the dead-letter queue.

    Fields:
        agent: the agent's name; "" for a stream that is read outside of agents.
        since_unix_s, last_unix_s: when the agent dead-lettered its first and its latest record.
    """

    agent: str
    records: int
    since_unix_s: float
    last_unix_s: float
    last_error: str
    do: str

    @property
    def what(self) -> str:
        """A summary: how many records the agent dead-lettered, since when, and the last error."""
        records = f"{self.records:,} record{'' if self.records == 1 else 's'}"
        since = format_timestamp(self.since_unix_s)
        return f"{records} dead-lettered since {since} UTC; last error: {self.last_error}"


def count_agent_failure(
    before: FailingAgentRow | None, agent: str, error: str, at_s: float
) -> FailingAgentRow:
    """Return an agent's status page row, with one more dead-lettered record.

    ``before`` is None for the agent's first failure. ``at_s`` is a Unix time.
    """
    records, since_s = (0, at_s) if before is None else (before.records, before.since_unix_s)
    do = (
        "fix the agent or its sink's target, as the error indicates; then replay the "
        f"records: onceflow dlq replay MODULE:APP --agent {shlex.quote(agent)}"
    )
    return FailingAgentRow(agent, records + 1, since_s, at_s, error, do)


TREND_S = 600.0
"""The time span of the throughput and lag chart on the status page.

It is long enough to show when a problem began.
"""

SAMPLE_S = 5.0
"""The interval between two samples for the status page's throughput and lag chart.

With this interval, the chart has about 120 samples, which suits a phone's screen.
"""


@dataclass(frozen=True, slots=True)
class ThroughputSampleRow:
    """One sample of the worker's throughput and lag, taken ``age_s`` seconds ago.

    Fields:
        records_per_s: the average rate of committed records since the previous sample.
        offset_lag: the total lag in records.
        unmeasured_partitions: the number of partitions whose lag was unknown and is not included.
    """

    age_s: float
    records_per_s: float
    offset_lag: int
    unmeasured_partitions: int = 0


class ThroughputTrend:
    """Samples the worker's throughput and lag, and keeps the last few minutes.

    A sample is taken every few seconds. Any thread may call ``rows``.
    """

    def __init__(self) -> None:
        self._records = 0
        self._since_s: float | None = None
        self._seen: tuple[tuple[float, float, int, int], ...] = ()

    def committed(self, records: int) -> None:
        """Add the records of a committed transaction to the next throughput sample."""
        self._records += records

    def record_sample(self, offset_lag: int, now_s: float, unmeasured_partitions: int = 0) -> None:
        """Record the lag and throughput at ``now_s`` (monotonic), if a sample is due."""
        if self._since_s is None:
            self._since_s, self._records = now_s, 0
        took_s = now_s - self._since_s
        if took_s < SAMPLE_S:
            return
        kept = [each for each in self._seen if now_s - each[0] <= TREND_S]
        self._seen = (
            *kept,
            (now_s, self._records / took_s, offset_lag, unmeasured_partitions),
        )
        self._since_s, self._records = now_s, 0

    def rows(self, now_s: float) -> tuple[ThroughputSampleRow, ...]:
        """Return the throughput and lag samples of the last ten minutes, oldest first."""
        return tuple(
            ThroughputSampleRow(round(now_s - at_s, 1), round(rate, 1), offset_lag, unmeasured)
            for at_s, rate, offset_lag, unmeasured in self._seen
            if now_s - at_s <= TREND_S
        )


DOCUMENT_FORMAT = 1
"""The version number of the JSON format of status documents, such as ``/status.json``.

Increment it when a field is removed or changes its meaning.
"""


def redact_and_truncate(text: str) -> str:
    """Prepare text for display: hide secrets, and limit it to a few lines."""
    safe = redact_text(text)
    return safe if len(safe) <= PAGE_TEXT_CHARS_MAX else safe[: PAGE_TEXT_CHARS_MAX - 1] + "…"


@dataclass(frozen=True, slots=True)
class TruncatedRows[Row]:
    """The first rows of a list for the status page, plus the length of the whole list."""

    count: int = 0
    rows: tuple[Row, ...] = ()


def truncate_rows[Row](rows: Iterable[Row], limit: int = PAGE_ROWS_MAX) -> TruncatedRows[Row]:
    """Return the first ``limit`` rows, together with the total count."""
    every = tuple(rows)
    return TruncatedRows(len(every), every[:limit])


class DiagramNodeKind(StrEnum):
    """The kind of a node in the topology diagram."""

    TOPIC = "topic"
    AGENT = "agent"
    TABLE = "table"
    SINK = "sink"
    JOIN = "join"


@dataclass(frozen=True, slots=True)
class DiagramNode:
    """A topic, agent, table, sink or join in the status page's topology diagram.

    ``id`` is unique within the topology. ``label`` is the text to display, if that differs from
    ``name``.
    """

    id: str
    kind: DiagramNodeKind
    name: str
    detail: str = ""
    label: str = ""


@dataclass(frozen=True, slots=True)
class DiagramEdge:
    """A flow of records between two nodes, given by their ids."""

    source: str
    target: str


@dataclass(frozen=True, slots=True)
class TopologyDiagram:
    """The nodes and edges that the status page draws for an application's topology.

    ``node_count`` is the total number of nodes, including those that are not drawn.
    """

    node_count: int = 0
    nodes: tuple[DiagramNode, ...] = ()
    edges: tuple[DiagramEdge, ...] = ()


@dataclass(frozen=True, slots=True)
class WorkerIdentity:
    """A worker's ids, host and software versions, for the status page."""

    app: str = ""
    worker_id: str = ""
    incarnation: str = ""
    host: str = ""
    pid: int = 0
    brokers: str = ""
    version: str = ""
    python: str = ""
    librdkafka: str = ""


@dataclass(frozen=True, slots=True)
class FinishedEpochSummary:
    """The outcome and timing of one finished transaction (epoch), for the status page.

    Fields:
        closed_s: how long processing was paused for the commit.
        records: the number of records that the transaction committed.
    """

    number: int
    outcome: str
    ended_unix_s: float
    duration_s: float
    closed_s: float
    phases: Mapping[str, float]
    records: int = 0


class PartitionState(StrEnum):
    """The current processing state of a partition."""

    RUNNING = "running"
    RESTORING = "restoring"
    TAKING_OVER = "taking_over"
    HELD = "held"
    RETRYING = "retrying"


@dataclass(frozen=True, slots=True)
class PartitionStatusRow:
    """The status page's row for one of this worker's partitions.

    A field is None while its value is unknown.

    Fields:
        why: the reason why the partition is not running, or what a running partition is
            waiting for.
        committed_offset: the offset of the first record that is not yet committed.
        end_offset: the end offset for ``read_committed`` consumers.
        offset_lag: the number of records that are not yet processed.
        time_lag_s: the age of the oldest record that is not yet processed.
        event_time_unix_s: how far event time has advanced. If windows have a grace period,
            this is the partition's stream time. With other windows, it is the highest event
            time that the task's windows have seen. Without windows, it is the event time of
            the last delivered record.
        event_time_waits_for: the slow partition that keeps the task's windows from closing.
            It is "" if there is no such partition, or if no window has a grace period.
    """

    topic: str
    partition: int
    task: str
    state: PartitionState
    why: str = ""
    committed_offset: int | None = None
    end_offset: int | None = None
    offset_lag: int | None = None
    time_lag_s: float | None = None
    event_time_unix_s: float | None = None
    event_time_waits_for: str = ""


@dataclass(frozen=True, slots=True)
class InDoubtTransactionRow:
    """The status page's row for an unfinished (in-doubt) two-phase commit.

    ``command`` is the CLI command that inspects the transaction.
    """

    id: str
    worker: str
    is_own: bool
    state: str
    age_s: float | None
    participants: tuple[str, ...]
    command: str


@dataclass(frozen=True, slots=True)
class TableRestoreProgressRow:
    """The progress of restoring one table of a task from its changelog."""

    task: str
    table: str
    remaining_records: int
    total_records: int
    for_s: float
    left_s: float | None


@dataclass(frozen=True, slots=True)
class StandbyReplicaRow:
    """One standby replica on this worker."""

    task: str
    lag_records: int
    is_warm: bool


@dataclass(frozen=True, slots=True)
class StandbyStatus:
    """A worker's standby replicas, and how many of its own tasks have no warm one elsewhere."""

    replicas: TruncatedRows[StandbyReplicaRow]
    tasks_without_standby: int


@dataclass(frozen=True, slots=True)
class DeadLetterCountRow:
    """A status page row that counts the dead-lettered records of one topic.

    The count begins when the worker starts.
    """

    topic: str
    records: int
    last_partition: int
    last_offset: int
    last_error: str
    last_unix_s: float


@dataclass(frozen=True, slots=True)
class CoordinatorNodeRow:
    """The status page's row for one node of the coordinator cluster.

    The values are reported either by that node or by another node of the cluster.
    """

    id: int
    role: str
    is_leader: bool
    is_reachable: bool
    address: str
    term: int | None = None
    applied_index: int | None = None
    why: str = ""


@dataclass(frozen=True, slots=True)
class CoordinatorClusterRow:
    """The status of the coordinator cluster, which keeps the log of two-phase commits.

    A worker reports each status change of its transactions to this cluster.

    Fields:
        is_connected: whether the cluster responded to this worker's last report.
        waiting: the number of changes that this worker has yet to report.
        lost: the number of changes that will never reach the cluster's log.
    """

    cluster: str
    is_connected: bool
    waiting: int
    lost: int
    term: int | None = None
    members: tuple[CoordinatorNodeRow, ...] = ()


@dataclass(frozen=True, slots=True)
class GroupMemberStatusRow:
    """A worker of the application, as its consumer group lists it.

    Fields:
        worker_id: its static instance id; "" if it has none.
        host: the address that it connects from.
        partitions: the number of partitions that it reads.
        url: the URL of its status page; "" if unknown.
    """

    worker_id: str
    client_id: str
    host: str
    partitions: int
    is_own: bool
    url: str = ""


_NO_WORKERS: TruncatedRows[GroupMemberStatusRow] = TruncatedRows()
_NO_NAMES: TruncatedRows[str] = TruncatedRows()


@dataclass(frozen=True, slots=True)
class ConsumerGroupRow:
    """The status of the application's consumer group, including the list of its workers.

    Fields:
        state: the consumer group's state in Kafka; "" if Kafka did not report it.
        without_worker: the partitions that no worker reads. The list is empty during a rebalance.
    """

    state: str = ""
    why: str = ""
    workers: TruncatedRows[GroupMemberStatusRow] = _NO_WORKERS
    without_worker: TruncatedRows[str] = _NO_NAMES


_NO_PARTITIONS: TruncatedRows[PartitionStatusRow] = TruncatedRows()
_NONE_IN_DOUBT: TruncatedRows[InDoubtTransactionRow] = TruncatedRows()


@dataclass(frozen=True, slots=True)
class WorkerStatusValues:
    """The status page values that a worker collects on request.

    Fields:
        commit_for_s: how long the current commit has waited for Kafka or a sink; 0 between commits.
        commit_interval_s: the current commit interval, which grows if commits are slow.
        unmeasured_partitions: the number of partitions whose lag is not yet known. ``offset_lag``
            and ``time_lag_s`` exclude these partitions.
    """

    partitions: TruncatedRows[PartitionStatusRow] = _NO_PARTITIONS
    held_partitions: int = 0
    offset_lag: int = 0
    time_lag_s: float = 0.0
    in_doubt: TruncatedRows[InDoubtTransactionRow] = _NONE_IN_DOUBT
    group: CoordinatorClusterRow | None = None
    crew: ConsumerGroupRow | None = None
    commit_for_s: float = 0.0
    commit_interval_s: float = 0.0
    unmeasured_partitions: int = 0


@dataclass(frozen=True, slots=True)
class Finding:
    """A health problem on the status page, such as a reason why a worker is not ready.

    Fields:
        what: the affected component.
        reason: a code that identifies the problem, for scripts.
        why: an explanation of the problem.
        do: the suggested action.
    """

    what: str
    reason: str
    why: str
    do: str


@dataclass(frozen=True, slots=True)
class WorkerStatusDocument:
    """A worker's ``/status.json``, from which the status page is rendered.

    Attributes:
        role: this version's role in a blue/green upgrade. It is "active" if there is no
            upgrade, and None until the role is known.
        other_version: the id of the other version of the upgrade; "" if there is no upgrade.
        facts_age_s: the time since the worker's event loop last refreshed the status data;
            None before the first refresh. More than 5 s means that the event loop is stuck.
        commit_for_s: how long the current commit has waited for Kafka or a sink; 0 between
            commits.
        commit_interval_s: the current commit interval, which grows if commits are slow.
        offset_lag, time_lag_s: the total lag in records, and the highest lag in seconds.
        unmeasured_partitions: the number of partitions whose lag is unknown. The lag figures
            leave these partitions out.
        trend: the throughput and lag samples of the last ten minutes, oldest first.
        epochs: the last 20 commit epochs. ``closed_s`` is how long each commit paused
            processing.
        group: the coordinator cluster, and how many reports to it are queued or lost.
        crew: the application's workers, and the partitions that have no worker; None until
            known.
    """

    kind: Literal["worker"]
    format: int
    worker: WorkerIdentity
    state: str
    is_live: bool
    is_ready: bool
    reasons: tuple[Finding, ...]
    uptime_s: float
    facts_age_s: float | None
    last_commit_age_s: float | None
    commit_for_s: float
    commit_interval_s: float
    offset_lag: int
    time_lag_s: float
    unmeasured_partitions: int
    trend: tuple[ThroughputSampleRow, ...]
    held_partitions: int
    dead_letters_total: int
    topology: TopologyDiagram
    partitions: TruncatedRows[PartitionStatusRow]
    epochs: tuple[FinishedEpochSummary, ...]
    in_doubt: TruncatedRows[InDoubtTransactionRow]
    restores: TruncatedRows[TableRestoreProgressRow]
    dead_letters: TruncatedRows[DeadLetterCountRow]
    failing_agents: TruncatedRows[FailingAgentRow]
    group: CoordinatorClusterRow | None
    crew: ConsumerGroupRow | None
    role: str | None = None
    other_version: str = ""
    diagnostics: tuple[Diagnostic, ...] = ()
    standby: StandbyStatus | None = None


@dataclass(frozen=True, slots=True)
class _RestoreProgress:
    remaining: int
    total: int
    begun_s: float


class WorkerStatusTracker:
    """Holds the data for a worker's status page.

    The worker's event loop updates the data. Any thread may call `build_document`.
    """

    def __init__(self, health: WorkerHealth, *, clock: Callable[[], float] | None = None) -> None:
        self.get_diagnostics: Callable[[], tuple[Diagnostic, ...]] = tuple
        self.standby: StandbyStatus | None = None
        self._health = health
        self._clock = clock = clock or env.monotonic
        self._started_s = clock()
        self._identity = WorkerIdentity()
        self._topology = TopologyDiagram()
        self._epochs: tuple[FinishedEpochSummary, ...] = ()
        self._trend = ThroughputTrend()
        self._facts: tuple[float, WorkerStatusValues] | None = None
        self._restores: dict[tuple[str, str], _RestoreProgress] = {}
        self._dead_letters: dict[str, DeadLetterCountRow] = {}
        self._failing_agents: dict[str, FailingAgentRow] = {}

    def set_identity(self, identity: WorkerIdentity) -> None:
        self._identity = identity

    def rename_incarnation(self, incarnation: str) -> None:
        """Replace the worker instance id (incarnation) that the status page shows."""
        self._identity = replace(self._identity, incarnation=incarnation)

    def set_topology(self, topology: TopologyDiagram) -> None:
        """Replace the topology diagram."""
        self._topology = topology

    def record_epoch(self, ended: FinishedEpochSummary) -> None:
        """Add a finished transaction (epoch) to the status page's list of recent ones."""
        self._epochs = (ended, *self._epochs[: PAGE_EPOCHS_KEPT - 1])
        self._trend.committed(ended.records)

    def publish(self, facts: WorkerStatusValues) -> None:
        """Replace the published status data, and record the time."""
        self._facts = (self._clock(), facts)

    def sample_lag(self, offset_lag: int, unmeasured_partitions: int = 0) -> None:
        """Add the current total lag to the status page's chart, if the next sample is due."""
        self._trend.record_sample(offset_lag, self._clock(), unmeasured_partitions)

    def update_restore_progress(self, task: str, table: str, remaining: int) -> None:
        """Record how many changelog records of a table remain to be restored.

        If ``remaining`` is 0, the restore has finished and is removed from the status page.
        """
        restores = dict(self._restores)
        known = restores.pop((task, table), None)
        if remaining > 0:
            begun_s = self._clock() if known is None else known.begun_s
            total = remaining if known is None else max(known.total, remaining)
            restores[task, table] = _RestoreProgress(remaining, total, begun_s)
        self._restores = restores

    def remove_task_restores(self, task: str) -> None:
        """Remove a task's restore progress from the status page, after the task is unassigned."""
        if any(of == task for of, _ in self._restores):
            self._restores = {at: each for at, each in self._restores.items() if at[0] != task}

    def record_dead_letter(
        self, topic: str, partition: int, offset: int, agent: str, error: str, at_s: float
    ) -> None:
        """Count a record that an agent dead-lettered at ``at_s`` in Unix time."""
        error = redact_and_truncate(error)
        known = self._dead_letters.get(topic)
        records = 1 if known is None else known.records + 1
        row = DeadLetterCountRow(topic, records, partition, offset, error, at_s)
        self._dead_letters = self._dead_letters | {topic: row}
        failing = count_agent_failure(self._failing_agents.get(agent), agent, error, at_s)
        self._failing_agents = self._failing_agents | {agent: failing}

    def build_document(self) -> WorkerStatusDocument:
        """Build the worker's current status document."""
        ready, live = self._health.check_readiness(), self._health.check_liveness()
        readiness = ready.document
        at_s, facts = self._facts or (None, WorkerStatusValues())
        dead = sorted(self._dead_letters.values(), key=lambda row: -row.records)
        failing = sorted(self._failing_agents.values(), key=lambda row: -row.records)
        return WorkerStatusDocument(
            kind="worker",
            format=DOCUMENT_FORMAT,
            worker=self._identity,
            state=str(readiness["worker"]),
            is_live=live.ok,
            is_ready=ready.ok,
            reasons=build_health_findings(readiness["reasons"])
            + build_health_findings(readiness["warnings"]),
            uptime_s=round(self._clock() - self._started_s, 3),
            facts_age_s=None if at_s is None else round(self._clock() - at_s, 3),
            last_commit_age_s=cast("float | None", readiness["last_commit_age_s"]),
            commit_for_s=facts.commit_for_s,
            commit_interval_s=facts.commit_interval_s,
            offset_lag=facts.offset_lag,
            time_lag_s=facts.time_lag_s,
            unmeasured_partitions=facts.unmeasured_partitions,
            trend=self._trend.rows(self._clock()),
            held_partitions=facts.held_partitions,
            dead_letters_total=sum(row.records for row in dead),
            topology=self._topology,
            partitions=facts.partitions,
            epochs=self._epochs,
            in_doubt=facts.in_doubt,
            restores=self._build_restore_rows(),
            dead_letters=truncate_rows(dead),
            failing_agents=truncate_rows(failing),
            group=facts.group,
            crew=facts.crew,
            role=cast("str | None", readiness["role"]),
            other_version=str(readiness["other_version"]),
            diagnostics=self.get_diagnostics()[:PAGE_ROWS_MAX],
            standby=self.standby,
        )

    def _build_restore_rows(self) -> TruncatedRows[TableRestoreProgressRow]:
        now_s, rows = self._clock(), list[TableRestoreProgressRow]()
        for (task, table), each in self._restores.items():
            for_s = now_s - each.begun_s
            done = each.total - each.remaining
            left_s = each.remaining * for_s / done if done else None
            rows.append(
                TableRestoreProgressRow(
                    task,
                    table,
                    each.remaining,
                    each.total,
                    round(for_s, 3),
                    None if left_s is None else round(left_s, 1),
                )
            )
        return truncate_rows(sorted(rows, key=lambda row: -row.remaining_records))


def build_health_findings(reasons: object) -> tuple[Finding, ...]:
    """Convert the problems that a health check reports into status page entries.

    Only the first ``PAGE_ROWS_MAX`` problems are kept. Each explanation is truncated, and
    any secrets in it are hidden.
    """
    found = cast("list[dict[str, str]]", reasons)
    return tuple(
        Finding(each["what"], each["reason"], redact_and_truncate(each["why"]), each["do"])
        for each in found[:PAGE_ROWS_MAX]
    )
