"""What a worker shows people: plain values that its main loop publishes and other threads read.

The main loop replaces whole values and never changes a published one, so that the HTTP thread reads
without a lock and without waiting. An epoch costs one small tuple; the rest is published about once
a second. Everything is bounded: a long list is cut to its worst rows, with the number of all. The
fields of ``WorkerDocument`` are an interface (``/status.json``).

Must never import an engine, and nothing here makes requests.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Generic, Literal, TypeVar, cast

from onceflow.environment import env
from onceflow.limits import PAGE_EPOCHS_KEPT, PAGE_ROWS_MAX, PAGE_TEXT_CHARS_MAX
from onceflow.observe.health import Health
from onceflow.observe.redaction import redact_text
from onceflow.safe_text import moment


@dataclass(frozen=True, slots=True)
class FailingAgentRow:
    """An agent that gave up records.

    Fields:
        agent: its name; "" for a stream that is read outside of agents.
        since_unix_s, last_unix_s: when it gave up the first one and the last one.
    """

    agent: str
    records: int
    since_unix_s: float
    last_unix_s: float
    last_error: str
    do: str

    @property
    def what(self) -> str:
        """Return how many records the agent gave up, since when, and the last error."""
        records = f"{self.records:,} record{'' if self.records == 1 else 's'}"
        since = moment(self.since_unix_s)
        return f"{records} dead-lettered since {since} UTC; last error: {self.last_error}"


def with_one_more(
    before: FailingAgentRow | None, agent: str, error: str, at_s: float
) -> FailingAgentRow:
    """Return the agent's row with one more given-up record, at ``at_s`` in Unix time."""
    records, since_s = (0, at_s) if before is None else (before.records, before.since_unix_s)
    do = (
        "fix the agent or its sink's database table, as the error indicates; then replay the "
        f"records: onceflow dlq replay MODULE:APP --agent {shlex.quote(agent)}"
    )
    return FailingAgentRow(agent, records + 1, since_s, at_s, error, do)


TREND_S = 600.0
"""How far the trend goes back: long enough to show where a trouble began."""

SAMPLE_S = 5.0
"""Time between two rows; some 120 of them are as fine as a phone's screen."""


@dataclass(frozen=True, slots=True)
class TrendRow:
    """The state at a moment ``age_s`` ago.

    Fields:
        records_per_s: committed records, on average since the row before.
        offset_lag: records that waited at that moment.
        unmeasured_partitions: partitions that are missing in ``offset_lag``, because the number of
            their waiting records was not known yet.
    """

    age_s: float
    records_per_s: float
    offset_lag: int
    unmeasured_partitions: int = 0


class Trend:
    """The last minutes, as a row every few seconds. ``rows`` may be called from any thread."""

    def __init__(self) -> None:
        self._records = 0
        self._since_s: float | None = None
        self._seen: tuple[tuple[float, float, int, int], ...] = ()

    def committed(self, records: int) -> None:
        """Count records of an epoch that was committed."""
        self._records += records

    def measured(self, offset_lag: int, now_s: float, unmeasured_partitions: int = 0) -> None:
        """Record how many records wait at a moment (monotonic, s), if a row is due."""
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

    def rows(self, now_s: float) -> tuple[TrendRow, ...]:
        """Return the rows of the last minutes, the oldest first."""
        return tuple(
            TrendRow(round(now_s - at_s, 1), round(rate, 1), offset_lag, unmeasured)
            for at_s, rate, offset_lag, unmeasured in self._seen
            if now_s - at_s <= TREND_S
        )


Row = TypeVar("Row")

DOCUMENT_FORMAT = 1
"""Version of the documents: raised when a field is removed or changes its meaning."""


def shortened(text: str) -> str:
    """Return a text as it may be shown: without secrets, and not longer than a few lines."""
    safe = redact_text(text)
    return safe if len(safe) <= PAGE_TEXT_CHARS_MAX else safe[: PAGE_TEXT_CHARS_MAX - 1] + "…"


@dataclass(frozen=True, slots=True)
class Rows(Generic[Row]):
    """The rows of a list that are shown, and how many there are."""

    count: int = 0
    rows: tuple[Row, ...] = ()


def first_of(rows: Iterable[Row], limit: int = PAGE_ROWS_MAX) -> Rows[Row]:
    """Show the first ``limit`` rows."""
    every = tuple(rows)
    return Rows(len(every), every[:limit])


class NodeKind(StrEnum):
    """What a node of the drawn topology is."""

    TOPIC = "topic"
    AGENT = "agent"
    TABLE = "table"
    SINK = "sink"
    JOIN = "join"


@dataclass(frozen=True, slots=True)
class Node:
    """Something that records go through or into. ``id`` is unique within a topology.

    ``label`` is what people call it, if that is not its name.
    """

    id: str
    kind: NodeKind
    name: str
    detail: str = ""
    label: str = ""


@dataclass(frozen=True, slots=True)
class Edge:
    """The way of records from one node to another, by their ids."""

    source: str
    target: str


@dataclass(frozen=True, slots=True)
class Diagram:
    """The parts of an application; ``node_count`` is the number of all nodes, shown or not."""

    node_count: int = 0
    nodes: tuple[Node, ...] = ()
    edges: tuple[Edge, ...] = ()


@dataclass(frozen=True, slots=True)
class Identity:
    """Identifies a worker."""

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
class EndedEpoch:
    """A commit epoch that ended: how, when (Unix time), and seconds by phase in their order.

    ``closed_s``: how long no record was processed because of it. ``records``: number of records
    that it committed.
    """

    number: int
    outcome: str
    ended_unix_s: float
    duration_s: float
    closed_s: float
    phases: Mapping[str, float]
    records: int = 0


class PartitionState(StrEnum):
    """What happens to the records of a partition at the moment."""

    RUNNING = "running"
    RESTORING = "restoring"
    TAKING_OVER = "taking_over"
    HELD = "held"
    RETRYING = "retrying"


@dataclass(frozen=True, slots=True)
class PartitionRow:
    """One partition of this worker; None where it is not known yet.

    Fields:
        why: the reason of every state but running, and what a running partition waits for.
        committed_offset: the next record that no committed epoch contains.
        end_offset: end of the partition for readers of committed records.
        offset_lag, time_lag_s: records that are not committed, and the age of the oldest of them.
        event_time_unix_s: the watermark: the highest event time that the windows of its task have
            seen, or without windows the timestamp of the last record handed out. With
            ``grace`` the clock of the partition.
        event_time_waits_for: the partition that the windows of the task wait for; "" if it is none
            or there are no windows with ``grace``.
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
class InDoubtRow:
    """A two-phase epoch that is begun and has not ended, and the command that shows it."""

    id: str
    worker: str
    is_own: bool
    state: str
    age_s: float | None
    participants: tuple[str, ...]
    command: str


@dataclass(frozen=True, slots=True)
class RestoreRow:
    """A table of a task that is being filled from its changelog."""

    task: str
    table: str
    remaining_records: int
    total_records: int
    for_s: float
    left_s: float | None


@dataclass(frozen=True, slots=True)
class DeadLetterRow:
    """Records of a topic that this worker gave up since it started, and the last one of them."""

    topic: str
    records: int
    last_partition: int
    last_offset: int
    last_error: str
    last_unix_s: float


@dataclass(frozen=True, slots=True)
class MemberRow:
    """A member of the replicated group, as the member reports itself or as others report it."""

    id: int
    role: str
    is_leader: bool
    is_reachable: bool
    address: str
    term: int | None = None
    applied_index: int | None = None
    why: str = ""


@dataclass(frozen=True, slots=True)
class GroupRow:
    """The replicated group that keeps the transaction register.

    ``is_connected``: whether it answered this worker's last report. ``waiting``: changes that are
    still to be reported to it. ``lost``: changes that the register will lack.
    """

    cluster: str
    is_connected: bool
    waiting: int
    lost: int
    term: int | None = None
    members: tuple[MemberRow, ...] = ()


@dataclass(frozen=True, slots=True)
class WorkerRow:
    """A worker of the application, as Kafka knows it; ``partitions`` counts those that it reads.

    ``worker_id`` is "" if it has no name, ``host`` the address that it connects from, ``url`` that
    of its page, "" if it is not known.
    """

    worker_id: str
    client_id: str
    host: str
    partitions: int
    is_own: bool
    url: str = ""


_NO_WORKERS: Rows[WorkerRow] = Rows()
_NO_NAMES: Rows[str] = Rows()


@dataclass(frozen=True, slots=True)
class CrewRow:
    """All workers of the application.

    Fields:
        state: of the consumer group, as Kafka names it; "" if Kafka did not report it.
        without_worker: partitions that no worker reads. None are named while they change hands.
    """

    state: str = ""
    why: str = ""
    workers: Rows[WorkerRow] = _NO_WORKERS
    without_worker: Rows[str] = _NO_NAMES


_NO_PARTITIONS: Rows[PartitionRow] = Rows()
_NONE_IN_DOUBT: Rows[InDoubtRow] = Rows()


@dataclass(frozen=True, slots=True)
class WorkerFacts:
    """The data that is collected when somebody reads it.

    ``commit_for_s``: for how long Kafka, or a sink, has been asked to commit; 0 between commits.
    ``commit_interval_s``: the present interval, which grows if commits are slow.
    ``unmeasured_partitions``: number of partitions whose waiting records are not counted yet. The
    lags are those of the others.
    """

    partitions: Rows[PartitionRow] = _NO_PARTITIONS
    held_partitions: int = 0
    offset_lag: int = 0
    time_lag_s: float = 0.0
    in_doubt: Rows[InDoubtRow] = _NONE_IN_DOUBT
    group: GroupRow | None = None
    crew: CrewRow | None = None
    commit_for_s: float = 0.0
    commit_interval_s: float = 0.0
    unmeasured_partitions: int = 0


@dataclass(frozen=True, slots=True)
class Finding:
    """A reason why a process is not ready: its name, an explanation, and what to do."""

    what: str
    reason: str
    why: str
    do: str


@dataclass(frozen=True, slots=True)
class WorkerDocument:
    """Everything that a worker shows.

    Attributes:
        role: of this version in a blue/green upgrade; "active" without one, None until it is known.
        other_version: the id of the other version of the upgrade; "" if there is none.
        facts_age_s: how old the rows are, None before there were any. Above 5 s the event loop is
            stuck.
        commit_for_s: how long Kafka, or a sink, has been asked to commit; 0 between commits.
        commit_interval_s: the present interval, which grows where commits are slow.
        offset_lag, time_lag_s: sum and maximum over the partitions, without the
            ``unmeasured_partitions``, of which it is not known yet how many records wait.
        trend: the last ten minutes, the oldest first.
        epochs: the last 20; ``closed_s`` is how long no record was processed because of one.
        group: the replicated group, and how many changes it was not told yet, or never will be.
        crew: the workers of the application, and partitions without one; None at first.
    """

    kind: Literal["worker"]
    format: int
    worker: Identity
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
    trend: tuple[TrendRow, ...]
    held_partitions: int
    dead_letters_total: int
    topology: Diagram
    partitions: Rows[PartitionRow]
    epochs: tuple[EndedEpoch, ...]
    in_doubt: Rows[InDoubtRow]
    restores: Rows[RestoreRow]
    dead_letters: Rows[DeadLetterRow]
    failing_agents: Rows[FailingAgentRow]
    group: GroupRow | None
    crew: CrewRow | None
    role: str | None = None
    other_version: str = ""


@dataclass(frozen=True, slots=True)
class _Restoring:
    remaining: int
    total: int
    begun_s: float


class WorkerBoard:
    """The board of one worker. ``document`` may be called from any thread, the rest by its loop."""

    def __init__(self, health: Health, *, clock: Callable[[], float] | None = None) -> None:
        self._health = health
        self._clock = clock = clock or env.monotonic
        self._started_s = clock()
        self._identity = Identity()
        self._topology = Diagram()
        self._epochs: tuple[EndedEpoch, ...] = ()
        self._trend = Trend()
        self._facts: tuple[float, WorkerFacts] | None = None
        self._restores: dict[tuple[str, str], _Restoring] = {}
        self._dead_letters: dict[str, DeadLetterRow] = {}
        self._failing_agents: dict[str, FailingAgentRow] = {}

    def identify(self, identity: Identity) -> None:
        self._identity = identity

    def rename_incarnation(self, incarnation: str) -> None:
        """Show the worker's new incarnation."""
        self._identity = replace(self._identity, incarnation=incarnation)

    def draw(self, topology: Diagram) -> None:
        """Show the parts of the application."""
        self._topology = topology

    def ended(self, ended: EndedEpoch) -> None:
        """Add an epoch that ended; only the last ones are kept."""
        self._epochs = (ended, *self._epochs[: PAGE_EPOCHS_KEPT - 1])
        self._trend.committed(ended.records)

    def publish(self, facts: WorkerFacts) -> None:
        """Show ``facts`` from this moment on."""
        self._facts = (self._clock(), facts)

    def sample(self, offset_lag: int, unmeasured_partitions: int = 0) -> None:
        """Add to the trend how many records wait at this moment, if a row is due."""
        self._trend.measured(offset_lag, self._clock(), unmeasured_partitions)

    def restoring(self, task: str, table: str, remaining: int) -> None:
        """Show how many records a restore has left; with 0 it has ended."""
        restores = dict(self._restores)
        known = restores.pop((task, table), None)
        if remaining > 0:
            begun_s = self._clock() if known is None else known.begun_s
            total = remaining if known is None else max(known.total, remaining)
            restores[task, table] = _Restoring(remaining, total, begun_s)
        self._restores = restores

    def task_closed(self, task: str) -> None:
        """Remove the restores of a task that this worker no longer has."""
        if any(of == task for of, _ in self._restores):
            self._restores = {at: each for at, each in self._restores.items() if at[0] != task}

    def dead_letter(
        self, topic: str, partition: int, offset: int, agent: str, error: str, at_s: float
    ) -> None:
        """Count a record that an agent gave up, at ``at_s`` in Unix time."""
        error = shortened(error)
        known = self._dead_letters.get(topic)
        records = 1 if known is None else known.records + 1
        row = DeadLetterRow(topic, records, partition, offset, error, at_s)
        self._dead_letters = self._dead_letters | {topic: row}
        failing = with_one_more(self._failing_agents.get(agent), agent, error, at_s)
        self._failing_agents = self._failing_agents | {agent: failing}

    def document(self) -> WorkerDocument:
        """Return everything that the worker shows at this moment."""
        ready, live = self._health.ready(), self._health.live()
        shown = ready.document
        at_s, facts = self._facts or (None, WorkerFacts())
        dead = sorted(self._dead_letters.values(), key=lambda row: -row.records)
        failing = sorted(self._failing_agents.values(), key=lambda row: -row.records)
        return WorkerDocument(
            kind="worker",
            format=DOCUMENT_FORMAT,
            worker=self._identity,
            state=str(shown["worker"]),
            is_live=live.ok,
            is_ready=ready.ok,
            reasons=findings(shown["reasons"]) + findings(shown["warnings"]),
            uptime_s=round(self._clock() - self._started_s, 3),
            facts_age_s=None if at_s is None else round(self._clock() - at_s, 3),
            last_commit_age_s=cast("float | None", shown["last_commit_age_s"]),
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
            restores=self._restore_rows(),
            dead_letters=first_of(dead),
            failing_agents=first_of(failing),
            group=facts.group,
            crew=facts.crew,
            role=cast("str | None", shown["role"]),
            other_version=str(shown["other_version"]),
        )

    def _restore_rows(self) -> Rows[RestoreRow]:
        now_s, rows = self._clock(), list[RestoreRow]()
        for (task, table), each in self._restores.items():
            for_s = now_s - each.begun_s
            done = each.total - each.remaining
            left_s = each.remaining * for_s / done if done else None
            rows.append(
                RestoreRow(
                    task,
                    table,
                    each.remaining,
                    each.total,
                    round(for_s, 3),
                    None if left_s is None else round(left_s, 1),
                )
            )
        return first_of(sorted(rows, key=lambda row: -row.remaining_records))


def findings(reasons: object) -> tuple[Finding, ...]:
    """Return the first reasons of a negative verdict on a worker's health."""
    found = cast("list[dict[str, str]]", reasons)
    return tuple(
        Finding(each["what"], each["reason"], shortened(each["why"]), each["do"])
        for each in found[:PAGE_ROWS_MAX]
    )
