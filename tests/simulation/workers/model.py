"""The plan of one simulation: a program, its input, the workers, operator actions and faults.

A plan is plain data. `plan` draws it from a seed, `program` turns it into Python source, and
`scenario` runs it. Nothing in a plan refers to another element by position, so removing an element
leaves the behaviour of the others as it was.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum, auto

from onceflow.decisions.upgrade.cutover import UpgradeStage
from onceflow.simulation.faults import Fault

APP_ID = "sim"
KEYS = ("k0", "k1", "k2", "k3", "k4")
WINDOW_S = 10
HOP_S = 5
SESSION_GAP_S = 4
TIMER_DELAY_S = 3
WALL_TTL_SHARE = 0.1
"""The length of a wall-clock TTL, as a share of `Version.ttl_s`."""
ALWAYS = 10**9
"""The number of attempts on which a permanent failure occurs."""


class Source(StrEnum):
    """What an agent reads."""

    A = auto()
    B = auto()
    REPARTITIONED = auto()
    """The result of ``app.group_by()`` on topic a."""
    GROUP_BY = auto()
    """Topic a, through the agent's own ``stream.group_by()``."""
    ASYNC_GROUP_BY = auto()
    """The same with a key function that awaits."""
    JOIN = auto()
    """The stream-stream join of a and b."""
    JOIN_AT_ONCE = auto()
    DEDUPLICATED = auto()
    """Topic c, through ``stream.deduplicate()``. Only `Deduplication.agent` reads it."""


class IdScope(StrEnum):
    """What ``deduplicate`` takes as a record's id, and where it looks for duplicates."""

    RECORD_KEY = auto()
    KEY = auto()
    """The id is the group, and is compared per record key."""
    TOPIC = auto()
    """The id is the group, and is compared across all partitions."""


class Style(StrEnum):
    """How an agent iterates over its stream."""

    PLAIN = auto()
    EVENTS = auto()
    NOACK = auto()
    FILTER = auto()
    RETURN = auto()
    AHEAD = auto()
    AHEAD_BATCH = auto()
    TWO_TASKS = auto()
    TAKE = auto()
    FILTER_TAKE = auto()
    PROCESSOR_TAKE = auto()
    BATCHES = auto()


class Step(StrEnum):
    """One thing that an agent does for each record. `templates.STEP_CODE` has the code."""

    SEND = auto()
    SEND_HEADERS = auto()
    TASK = auto()
    ROW = auto()
    SLEEP = auto()
    FALLBACK = auto()
    CURRENT_EVENT = auto()
    COUNT = auto()
    LIST = auto()
    NESTED = auto()
    MODEL = auto()
    SET = auto()
    GLOBAL = auto()
    BALANCE = auto()
    TIMER = auto()
    DEADLINE = auto()
    WALL_DEADLINE = auto()
    TUMBLING = auto()
    HOPPING = auto()
    EXPIRING = auto()
    SESSION = auto()
    SLOW_SESSION = auto()
    SLIDING = auto()
    CHAINED = auto()
    DOWNSTREAM = auto()
    """A tumbling window whose results pass through a topic into a second window."""
    AGGREGATE = auto()
    HOPPING_AGGREGATE = auto()
    SESSION_AGGREGATE = auto()
    LOOKUP = auto()
    VERSIONED_LOOKUP = auto()
    TTL = auto()
    """Reads an entry of a table with a TTL, and then may write or delete it."""
    TTL_CALLBACK = auto()
    """The same with ``on_expire``, which sends, writes a table, and yields to the agent's sinks."""
    WALL_TTL = auto()
    WALL_TTL_CALLBACK = auto()
    MAPPING = auto()
    """This step and the following ones perform random operations; see `table_models`."""
    MEMBERS = auto()
    WINDOW_READS = auto()
    GRACE_READS = auto()
    SESSION_READS = auto()
    SLIDING_READS = auto()


class Restart(StrEnum):
    """What the operator changes while all workers are stopped."""

    RESCALE = auto()
    RESET = auto()
    RAISE_GRACE = auto()
    """The grace period of the tables grows, which must not reopen a closed window."""
    ADD_TTL = auto()
    ADD_JOIN = auto()
    """The table-table join is added to tables that already have entries."""
    ADD_TABLES = auto()
    """The join is added with its tables, whose topics other agents may already have read."""


class Sink(StrEnum):
    TWO_PHASE = auto()
    OUTBOX = auto()
    SQLITE = auto()
    FILES = auto()
    TOPIC = auto()


class Error(StrEnum):
    """How an attempt fails."""

    VALUE_ERROR = auto()
    OS_ERROR = auto()
    TIMEOUT = auto()
    """An ``asyncio.timeout`` in the agent expires."""
    HANG = auto()
    """The agent exceeds the processing timeout."""
    REJECTED_ROW = auto()
    """The two-phase sink rejects the agent's row."""
    OVERSIZED = auto()
    """The agent writes or sends too much: to the table of the next step, or else to a topic."""


class Action(StrEnum):
    """A step of an upgrade. The new version is the one whose script has the step."""

    START = auto()
    CUTOVER = auto()
    ROLLBACK = auto()
    """It first starts the old version's workers, if they were stopped."""
    STOP_OLD = auto()
    FINISH = auto()
    RESTART = auto()
    """The new version's workers restart, and from then on lack all upgrade settings."""
    DELETE_INPUT = auto()
    """Retention deletes the input that the active version has processed."""


class Side(StrEnum):
    """One of the two versions in an upgrade."""

    OLD = auto()
    NEW = auto()


AIMED_STAGES = (
    UpgradeStage.SHADOW,
    *[UpgradeStage.DRAINING, UpgradeStage.READY] * 2,
    UpgradeStage.INACTIVE,
)
"""The roles that the faults of a switch wait for. The two that pause the output count twice."""

WRITES = (
    *("InitProducerId", "AddPartitionsToTxn", "Produce", "EndTxn"),
    *("DeleteTopics", "DeleteGroups"),
)
"""The requests with which a command changes something."""

DIRECT_SOURCES = (Source.A, Source.B)
OWN_GROUP_BYS = (Source.GROUP_BY, Source.ASYNC_GROUP_BY)
REPARTITIONED_SOURCES = (Source.REPARTITIONED, *OWN_GROUP_BYS)
JOIN_SOURCES = (Source.JOIN, Source.JOIN_AT_ONCE)
LIST_STYLES = (Style.TAKE, Style.FILTER_TAKE, Style.PROCESSOR_TAKE, Style.BATCHES)
AHEAD_STYLES = (Style.AHEAD, Style.AHEAD_BATCH)
AGGREGATES = (Step.AGGREGATE, Step.HOPPING_AGGREGATE, Step.SESSION_AGGREGATE)
LOOKUPS = (Step.LOOKUP, Step.VERSIONED_LOOKUP)
DEADLINES = (Step.DEADLINE, Step.WALL_DEADLINE)
TTL_STEPS = (Step.TTL, Step.TTL_CALLBACK, Step.WALL_TTL, Step.WALL_TTL_CALLBACK)
WALL_TTL_STEPS = (Step.WALL_TTL, Step.WALL_TTL_CALLBACK)
TTL_CALLBACK_STEPS = (Step.TTL_CALLBACK, Step.WALL_TTL_CALLBACK)
MODELLED_STEPS = (
    *(Step.MAPPING, Step.MEMBERS, Step.WINDOW_READS),
    *(Step.GRACE_READS, Step.SESSION_READS, Step.SLIDING_READS),
)
PLAIN_TABLES = (Step.COUNT, Step.GLOBAL, Step.BALANCE, Step.LIST, Step.NESTED, Step.MODEL)
SHARED_TABLES = (
    *(Step.COUNT, Step.LIST, Step.NESTED, Step.MODEL, Step.SET, Step.GLOBAL),
    *(Step.TUMBLING, Step.HOPPING, Step.EXPIRING),
)
"""Steps for which all agents with the same source use one table."""


@dataclass(frozen=True, slots=True)
class Record:
    """An input record.

    Attributes:
        id: the name of its topic and a number, such as ``a7``.
        group: its key after a repartition, and its foreign key.
        time_ms: its event time, since the Unix epoch.
        at_s: when it is appended, since the start of the run.
        gap: the number of offsets that are skipped before it.
        reader: the only agent that it is addressed to, as after ``dlq replay``.
        is_misrouted: whether its producer still uses the partition count from before a rescale.
        unselected: how many records of another event type follow it, with the same timestamp.
    """

    id: str
    topic: str
    key: str
    group: str
    time_ms: int
    at_s: float
    gap: int = 0
    is_malformed: bool = False
    is_tombstone: bool = False
    reader: str | None = None
    is_misrouted: bool = False
    unselected: int = 0


@dataclass(frozen=True, slots=True)
class Failure:
    """An agent's failure on its first ``times`` attempts at a record, or at each pair of it.

    Attributes:
        before: the step before which the agent fails, or ``"ahead"`` for its async I/O call. If
            the agent has no such step, it fails after the last one.
    """

    record: str
    before: str
    error: Error
    times: int


@dataclass(frozen=True, slots=True)
class Agent:
    name: str
    source: Source
    style: Style
    steps: tuple[Step, ...]
    on_error: str = "retry"
    retries_max: int = 3
    concurrency: int = 1
    list_size: int = 2
    has_isolated_partitions: bool = False
    sinks: tuple[Sink, ...] = ()
    failures: tuple[Failure, ...] = ()
    set_up_s: float = 0.0
    """How long each instance awaits something before it touches its stream."""

    @property
    def key_field(self) -> str:
        """The field of a value that has the key under which the agent receives it."""
        return "group" if self.source in REPARTITIONED_SOURCES else "key"

    @property
    def is_ordered(self) -> bool:
        """Whether the agent processes the records of a partition in offset order."""
        return self.concurrency == 1 and self.style is not Style.TWO_TASKS

    def table(self, step: Step) -> str:
        """Return the name of the table that a step uses."""
        is_shared = step in SHARED_TABLES and self.source in (*DIRECT_SOURCES, Source.REPARTITIONED)
        return f"{step}_{self.source if is_shared else self.name}"


@dataclass(frozen=True, slots=True)
class StreamJoin:
    """The arguments of the join that agents with a join as their source read."""

    how: str = "inner"
    within_s: tuple[int, int] = (-2, 6)
    right: str = "b"
    """The right topic. The left one is always topic a."""
    is_repartitioned: bool = False
    """Whether topic a passes through ``app.group_by()`` first."""


@dataclass(frozen=True, slots=True)
class TableJoin:
    """A join of two tables, which follow the topics ``left`` and "right"."""

    how: str
    left: str
    has_foreign_key: bool


@dataclass(frozen=True, slots=True)
class Deduplication:
    """The arguments of a call of ``deduplicate``, and the agent that makes it."""

    agent: Agent
    scope: IdScope
    within_s: int
    grace_s: int | None
    has_late_topic: bool


@dataclass(frozen=True, slots=True)
class Query:
    """A strong query for one key of a count table, which is sent to each worker in turn."""

    at_s: float
    table: str
    key: str


@dataclass(frozen=True, slots=True)
class AgentPause:
    """``onceflow agent pause``, and ``resume`` after a while."""

    agent: str
    at_s: float
    duration_s: float


@dataclass(frozen=True, slots=True)
class StateEdit:
    """``onceflow state set`` on a count table, for which all workers are stopped.

    It runs when the faults have ended. Records from ``at_s`` on are appended after it.
    """

    at_s: float
    table: str
    key: str
    value: int


@dataclass(frozen=True, slots=True)
class AimedFault:
    """A fault of one version's workers during an operation.

    Attributes:
        stage: the fault's time counts from the commit that gives a version this role, or else from
            the start of the operation.
    """

    fault: Fault
    side: Side
    stage: UpgradeStage | None = None


@dataclass(frozen=True, slots=True)
class Operation:
    """One step of the operator's script.

    Attributes:
        at_s: its place in the input. Later records are appended only after it has begun.
        kills: for each run of the command that is killed, how many writes it sends before that.
        is_abandoned: whether the operator leaves it to the workers to cancel a killed cutover.
    """

    action: Action
    at_s: float
    faults: tuple[AimedFault, ...] = ()
    kills: tuple[int, ...] = ()
    is_abandoned: bool = False


@dataclass(frozen=True, slots=True)
class Version:
    """A version of the program, and the upgrade to it. Tables have their names of version 1.

    Attributes:
        workers: for version 1, `Plan.workers` counts instead.
        rebuilds_all: whether it has ``after=`` instead of ``upgrade_from=``.
        renamed: the tables and joins that get a new name in this version.
        omitted: the tables that it lacks.
        ttl_s: the TTL of the tables of `TTL_STEPS`; None if they have none in this version.
    """

    number: int
    workers: int = 1
    rebuilds_all: bool = False
    rebuild: tuple[str, ...] = ()
    renamed: tuple[str, ...] = ()
    omitted: tuple[str, ...] = ()
    operations: tuple[Operation, ...] = ()
    ttl_s: int | None = 5

    def ttl_ms(self, step: Step) -> int | None:
        """Return the TTL of a step's table in this version."""
        share = WALL_TTL_SHARE if step in WALL_TTL_STEPS else 1
        return self.ttl_s and round(self.ttl_s * share * 1000)


@dataclass(frozen=True, slots=True)
class Plan:
    """Everything that happens in one simulation.

    Attributes:
        settings: arguments of the application.
        sleep_share: the probability that a sleeping step suspends.
        callback_s: how long each window or timer callback blocks the event loop.
        callback_failure_share: the share of callbacks that fail. They fail once, or always if the
            application's ``on_error`` is "skip".
        idle_after_s: the idle timeout, by which the last windows close. Without one, a sentinel
            record with a much later event time ends each partition.
        history_s: how long the versioned table keeps replaced values.
        reports_expiry_times: whether ``on_expire`` sends its timestamp. It needs the current event
            for that, so the engine must assume that it uses every table.
        is_bounded: whether the only worker closes all windows at the end, as ``--until-end`` does.
        restart_at_s: the time of ``restart``. It counts like that of a `StateEdit`.
        external_sends_s: when a worker sends a record outside its agents.
        cleanups_s: when the brokers apply retention and compaction.
        limits: changed polling intervals; see `Environment.limit`.
        capacities: the values of `capacities.CAPACITIES` that differ from those of the engine.
        producer_queue: how many records librdkafka can queue, if not as many as by default.
        feature: the feature at which the faults are aimed; see `features`.
        versions: version 1, and the versions that replace it in turn.
    """

    seed: int
    agents: tuple[Agent, ...]
    records: tuple[Record, ...]
    settings: dict[str, int | str]
    workers: int = 1
    partitions: int = 1
    has_static_membership: bool = False
    grace_s: int = 0
    stream_join: StreamJoin = StreamJoin()
    table_join: TableJoin | None = None
    deduplication: Deduplication | None = None
    sleep_share: float = 0.0
    callback_s: float = 0.0
    callback_failure_share: float = 0.0
    idle_after_s: int | None = None
    history_s: int = 86_400
    reports_expiry_times: bool = False
    is_bounded: bool = False
    queries: tuple[Query, ...] = ()
    pause: AgentPause | None = None
    state_edit: StateEdit | None = None
    restart: Restart | None = None
    restart_at_s: float = 0.0
    external_sends_s: tuple[float, ...] = ()
    rejects_outbox_rows: bool = False
    expiry_sink: tuple[str, Sink] | None = None
    """A table with ``on_expire``, and a sink of its own that replaces those of its agent."""
    lake_batches: tuple[float, int] | None = None
    """The batch interval and size, if the target of the outbox is a lake."""
    selections: tuple[tuple[str, str], ...] = ()
    """The topics that have ``select=``, and whether it looks at the "key" or the "header"."""
    capacities: tuple[tuple[str, int], ...] = ()
    producer_queue: int | None = None
    feature: str = ""
    cleanups_s: tuple[float, ...] = ()
    faults: tuple[Fault, ...] = ()
    limits: tuple[tuple[str, int], ...] = ()
    versions: tuple[Version, ...] = (Version(1),)

    @property
    def operations(self) -> list[Operation]:
        return [each for version in self.versions for each in version.operations]

    @property
    def restart_s(self) -> float | None:
        """When the operator stops all workers for a change, if ever."""
        return self.state_edit.at_s if self.state_edit else self.restart and self.restart_at_s

    @property
    def first_version(self) -> Version:
        """Version 1 as the workers first run it."""
        changes = {
            Restart.ADD_TTL: {"ttl_s": None},
            Restart.ADD_JOIN: {"omitted": ("tables",)},
            Restart.ADD_TABLES: {"omitted": ("tables", "left_table")},
        }
        return replace(self.versions[0], **changes.get(self.restart, {}))

    @property
    def may_add_ttl(self) -> bool:
        """Whether a restart, a cutover or a rollback can give a table a TTL."""
        ttls_s = {each.ttl_s for each in (self.first_version, *self.versions)}
        return None in ttls_s and len(ttls_s) > 1

    @property
    def all_agents(self) -> tuple[Agent, ...]:
        """`agents`, and the one that deduplicates, which has its own oracle."""
        return (*self.agents, self.deduplication.agent) if self.deduplication else self.agents

    @property
    def all_faults(self) -> list[Fault]:
        aimed = (each.fault for operation in self.operations for each in operation.faults)
        return [*self.faults, *aimed]

    @property
    def skips_failed_callbacks(self) -> bool:
        return self.settings.get("on_error") == "skip"

    @property
    def steps(self) -> set[Step]:
        return {step for agent in self.agents for step in agent.steps}

    @property
    def sinks(self) -> list[Sink]:
        lists = *(agent.sinks for agent in self.agents), *self.callback_sinks.values()
        return sorted({sink for each in lists for sink in each})

    @property
    def callback_sinks(self) -> dict[str, tuple[Sink, ...]]:
        """Maps each table with ``on_expire`` to the sinks of its rows."""
        own = {self.expiry_sink[0]: self.expiry_sink[1:]} if self.expiry_sink else {}
        return {
            agent.table(step): own.get(agent.table(step), agent.sinks)
            for agent in self.agents
            for step in TTL_CALLBACK_STEPS
            if step in agent.steps
        }

    @property
    def topics(self) -> list[str]:
        """The input topics that the program reads."""
        topics = {topic for agent in self.all_agents for topic in self.topics_of(agent)}
        if self.table_join:
            topics |= {self.table_join.left, "right"}
        if self.steps.intersection(LOOKUPS):
            topics.add("right")
        return sorted(topics)

    @property
    def has_app_group_by(self) -> bool:
        sources = {agent.source for agent in self.agents}
        has_join = not sources.isdisjoint(JOIN_SOURCES)
        return Source.REPARTITIONED in sources or (has_join and self.stream_join.is_repartitioned)

    def topics_of(self, agent: Agent) -> tuple[str, ...]:
        """Return the input topics from which an agent's records come."""
        if agent.source in JOIN_SOURCES:
            return "a", self.stream_join.right
        return ({Source.B: "b", Source.DEDUPLICATED: "c"}.get(agent.source, "a"),)

    def tables_of(self, step: Step) -> list[str]:
        """Return the names of the tables that all agents use for a step."""
        return sorted({agent.table(step) for agent in self.agents if step in agent.steps})

    @property
    def ttl_tables(self) -> list[str]:
        return [table for step in TTL_STEPS for table in self.tables_of(step)]

    def name_in(self, version: Version, table: str) -> str:
        """Return the name under which a version declares a table or a join."""
        numbers = [each.number for each in self.versions[: version.number] if table in each.renamed]
        return f"{table}_v{numbers[-1]}" if numbers else table

    def carries_all(self, version: Version) -> bool:
        """Return whether neither a version nor its predecessor computes a table as a standby."""
        has_same_tables = version.omitted == self.versions[version.number - 2].omitted
        return has_same_tables and not (version.rebuilds_all or version.rebuild)

    def may_delete_input(self, version: Version) -> bool:
        """Return whether the upgrades from this version on need no processed input."""
        return all(map(self.carries_all, self.versions[version.number - 1 :]))
