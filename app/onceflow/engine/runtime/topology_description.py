"""Describes the topics, agents, tables and sinks of an imported application, without Kafka.

The functions that build the description only read. They take `EngineComponents` as a whole, because
the declarations are spread over the components.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import TYPE_CHECKING, Any

from onceflow.decisions.app_topology import DeclaredJoin
from onceflow.decisions.dataflow import STREAM, Access, Edge, EdgeOrigin
from onceflow.decisions.event_time.calendar_grid import CalendarGrid
from onceflow.decisions.order.order_gaps import list_order_gaps
from onceflow.decisions.order.order_plan import OrderPlan
from onceflow.engine.clients.offset_backup import OFFSET_BACKUP_PLAN
from onceflow.engine.clients.topic_creation import (
    OUTBOX_CONFIG,
    PAIRS_SUFFIX,
    REPARTITION_CONFIG,
    REPARTITION_SUFFIX,
    ROWS_SUFFIX,
    TopicCreationPlan,
    add_compaction_lag,
    outbox_topic_name,
)
from onceflow.engine.commit.replay_checkpointer import plan_checkpoint_topic
from onceflow.engine.event_time.ttl_cutoff import get_ttl_ms
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords
from onceflow.engine.runtime.partition_count_planning import plan_partition_counts
from onceflow.engine.runtime.unread_records import count_unread_records
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.tables.versioned_table import VersionedTable
from onceflow.engine.tables.windowed_aggregate import WindowedAggregate
from onceflow.engine.topology.code_hints import may_call
from onceflow.engine.topology.expected_edges import is_onceflow_function
from onceflow.ids import LEADER_SUFFIX, PENDING_AGENT_SUFFIX
from onceflow.kafka.committed_offsets import OffsetReadConsistency
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.public_names import get_public_name
from onceflow.state.restore import StoreKeyLayout

if TYPE_CHECKING:
    from onceflow.columns.aggregate_spec import AggregateSpec
    from onceflow.decisions.event_time.window_grid import WindowGrid
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.runtime.component_wiring import EngineComponents
    from onceflow.errors import NameRefused

log = EventLogger(__name__)


class TopicRole(StrEnum):
    """The purpose of a topic.

    If several roles apply to a topic, the topic gets the role that is listed first here.
    """

    CHANGELOG = "changelog"
    REPARTITION = "repartition"
    OUTBOX = "outbox"
    DEAD_LETTER = "dead_letter"
    LATE = "late"
    """The default topic for late records, unless the application declares it."""
    POSITIONS = "positions"
    """The topic that backs up the group's committed offsets, in case Kafka deletes them."""
    MOMENTS = "moments"
    """The topic of checkpoints for `onceflow replay`. It exists only with ``state_history``."""
    LEADER = "leader"
    """Faust's leader election topic. It has one partition, whose owner is the leader."""
    REPLAYED = "replayed"
    """The topic that lists the dead-letter records that were already replayed.

    Only CLI commands write to this topic.
    """
    STANDBYS = "standbys"
    """The topic in which workers say which standby replicas they have."""
    PATTERN = "pattern"
    """The empty placeholder topic of a pattern."""
    SOURCE = "source"
    OUTPUT = "output"
    NAMED = "named"
    """A topic that the application declares, but that no agent is known to read or write."""


OWN_ROLES = frozenset(
    {
        TopicRole.CHANGELOG,
        TopicRole.REPARTITION,
        TopicRole.OUTBOX,
        TopicRole.DEAD_LETTER,
        TopicRole.LATE,
        TopicRole.POSITIONS,
        TopicRole.MOMENTS,
        TopicRole.LEADER,
        TopicRole.REPLAYED,
        TopicRole.STANDBYS,
        TopicRole.PATTERN,
    }
)
"""Roles of internal topics, which belong to the application alone."""

RETAINED_ROLES = frozenset(
    {TopicRole.REPARTITION, TopicRole.OUTBOX, TopicRole.DEAD_LETTER, TopicRole.LATE}
)
"""The kinds of internal topics that need unlimited retention.

Only the application or an operator may delete their records.
"""


class EdgeKind(StrEnum):
    """The kind of a connection between two nodes of the topology."""

    READS = "reads"
    SENDS = "sends"
    USES = "uses"
    LOGS = "logs"
    YIELDS = "yields"
    REPARTITIONS = "repartitions"


@dataclass(frozen=True, slots=True, order=True)
class TopologyEdge:
    """An edge of the topology, which points in the direction in which records flow.

    Both ends are node ids of the form ``kind:name``.
    """

    start: str
    end: str
    kind: EdgeKind
    origin: EdgeOrigin = field(default=EdgeOrigin.STRUCTURAL, compare=False)


@dataclass(frozen=True, slots=True)
class TopicNode:
    """A topic, with the settings for creating it if it is missing."""

    name: str
    roles: tuple[TopicRole, ...]
    partitions: int
    replication_factor: int
    config: Mapping[str, str]

    @property
    def is_own(self) -> bool:
        """Whether this is an internal topic of the application, such as a changelog."""
        return self.roles[0] in OWN_ROLES


@dataclass(frozen=True, slots=True)
class AgentNode:
    """An agent in the topology, with its number of concurrent instances and its error policy."""

    name: str
    concurrency: int
    on_error: str


@dataclass(frozen=True, slots=True)
class WindowDimensions:
    """The size, step and retention of a table's windows, in seconds.

    ``expires_s`` is the retention. None means that windows are kept forever.
    """

    size_s: float
    step_s: float
    expires_s: float | None


@dataclass(frozen=True, slots=True)
class ShiftedWindowDimensions(WindowDimensions):
    """The dimensions of windows with an offset, or with a calendar unit and a time zone."""

    offset_s: float
    unit: str | None = None
    zone: str | None = None


@dataclass(frozen=True, slots=True)
class TableNode:
    """A table or a columnar aggregate in the topology.

    Attributes:
        kind: the name of the table's class, such as ``Table``.
        changelog: the name of the changelog topic.
        partitions: the partition count of the changelog topic.
        is_log_of_operations: whether the changelog holds operations instead of values, as for set
            tables. Such a changelog must not be compacted.
        follows: the topics from which the table is materialized.
        history_s: how long the table keeps earlier values; None if it keeps no history.
        ttl_s: how long an entry is kept after its last write; None if the table has no TTL.
        ttl_clock: ``event`` or ``wall``; None if the table has no TTL.
    """

    name: str
    kind: str
    changelog: str
    partitions: int
    is_log_of_operations: bool
    windows: WindowDimensions | ShiftedWindowDimensions | None
    follows: tuple[str, ...] = ()
    history_s: float | None = None
    ttl_s: float | None = None
    ttl_clock: str | None = None

    def describe_ttl(self) -> str:
        """Return the TTL for display, such as ``TTL 60 s``; "" if the table has none."""
        if self.ttl_s is None:
            return ""
        return f"TTL {self.ttl_s:.15g} s{' (wall clock)' * (self.ttl_clock == 'wall')}"


@dataclass(frozen=True, slots=True)
class SinkNode:
    """A sink in the topology.

    ``kind`` is the name of the sink's class, and ``delivery`` is ``two_phase`` or ``outbox``.
    ``label`` and ``system`` are for display: for example, the name of a table and its database.
    """

    name: str
    kind: str
    delivery: str
    label: str
    system: str

    @property
    def called(self) -> str:
        """The display name, such as ``totals (PostgreSQL shop)``."""
        return f"{self.label} ({self.system})"


@dataclass(frozen=True, slots=True)
class PatternNode:
    """A topic pattern, with its placeholder topic and the topics that it reads."""

    pattern: str
    placeholder: str
    topics: tuple[str, ...]

    @property
    def all_topics(self) -> tuple[str, ...]:
        return (*self.topics, self.placeholder)


@dataclass(frozen=True, slots=True)
class Topology:
    """The topics, agents, tables, sinks and edges of an application, sorted by name."""

    app: str
    topics: tuple[TopicNode, ...]
    agents: tuple[AgentNode, ...]
    tables: tuple[TableNode, ...]
    sinks: tuple[SinkNode, ...]
    edges: tuple[TopologyEdge, ...]
    notes: tuple[str, ...]
    joins: tuple[DeclaredJoin, ...] = ()
    patterns: tuple[PatternNode, ...] = ()

    @property
    def joined(self) -> Mapping[str, str]:
        """Maps each node that is part of a join to the join's id, ``join:<name>``.

        The keys are the node ids of the join's internal topics, agents and tables.
        """
        parts = {part: f"join:{join.name}" for join in self.joins for part in join.parts}
        logs = (edge for edge in self.edges if edge.kind is EdgeKind.LOGS and edge.start in parts)
        return {**parts, **{edge.end: parts[edge.start] for edge in logs}}

    def with_joins_collapsed(self) -> Topology:
        """Return the topology as users see it: with each join as one node."""
        joined = self.joined
        ways = [
            TopologyEdge(
                joined.get(edge.start, edge.start),
                joined.get(edge.end, edge.end),
                edge.kind,
                edge.origin,
            )
            for edge in self.edges
        ]
        return replace(
            self,
            topics=tuple([each for each in self.topics if f"topic:{each.name}" not in joined]),
            agents=tuple([each for each in self.agents if f"agent:{each.name}" not in joined]),
            tables=tuple([each for each in self.tables if f"table:{each.name}" not in joined]),
            edges=tuple(sorted({edge for edge in ways if edge.start != edge.end})),
        )

    @property
    def read_topics(self) -> frozenset[str]:
        """Names of the topics whose offsets the application commits."""
        return frozenset(
            edge.start.partition(":")[2] for edge in self.edges if edge.kind is EdgeKind.READS
        )

    def get_table_source_topics(self, table: TableNode) -> frozenset[str]:
        """Return the input topics of the agents that use ``table``, by name."""
        users = {edge.start for edge in self.edges if edge.end == f"table:{table.name}"}
        return frozenset(
            edge.start.partition(":")[2]
            for edge in self.edges
            if edge.kind is EdgeKind.READS and edge.end in users
        )


def find_reachable_nodes(starts: Iterable[str], edges: Collection[TopologyEdge]) -> frozenset[str]:
    """Return the ``starts`` and all nodes (``kind:name``) reachable from them."""
    found, waiting = set[str](), [*starts]
    while waiting:
        node = waiting.pop()
        if node not in found:
            found.add(node)
            waiting += [edge.end for edge in edges if edge.start == node]
    return frozenset(found)


def describe_topology(runtime: EngineComponents) -> Topology:
    return _TopologyBuilder(runtime).build()


def predict_order(runtime: EngineComponents) -> OrderPlan:
    """Return the order in which agents get their records, even if they have not started."""
    if runtime.inbox.is_running:
        return runtime.graph.order
    repartitions: dict[str, list[str]] = {}
    for name, agent in runtime.app.agents.items():
        if not is_onceflow_function(agent.fun):
            topics = [*runtime.graph.predict_group_by_topics(agent)]
            if not topics and may_call(agent.fun, "group_by"):
                topics = [name + REPARTITION_SUFFIX]  # The full name is known only at run time.
            deduplicated = agent.deduplication.topics if agent.deduplication else None
            repartitions[name] = [*map(str, deduplicated or ()), *topics]
    return runtime.graph.predict_order(repartitions)


_OPERATIONS = frozenset({StoreKeyLayout.SETS, StoreKeyLayout.WINDOWED_SETS})


class _TopologyBuilder:
    """Builds the `Topology` of one application."""

    def __init__(self, runtime: EngineComponents) -> None:
        self._runtime = runtime
        self._app: Any = runtime.app
        self._sources = runtime.state_registry.list_state_sources()
        self._roles: dict[str, set[TopicRole]] = {}
        self._plans: dict[str, TopicCreationPlan] = {}
        self._edges: set[TopologyEdge] = set()
        self._notes: list[str] = []
        self._sinks: dict[str, SinkNode] = {}

    def build(self) -> Topology:
        plan_partition_counts(self._runtime)
        for edge, origin in self._runtime.graph.map_edges_to_origins().items():
            if not edge.processor.startswith(STREAM):
                self._add_edge(edge, origin)
        self._notes += self._runtime.graph.describe_possible_edges()
        gaps = list_order_gaps(predict_order(self._runtime))
        self._notes += [
            f"{DiagnosticKind.ORDER_NOT_GUARANTEED}: {e.meaning}; {e.action}" for e in gaps
        ]
        tables = [self._add_table(source) for source in self._sources]
        agents = [self._add_agent(agent) for agent in self._app.agents.values()]
        self._add_outbox_topics()
        self._add_engine_topics()
        for name in self._runtime.context.topology.repartition_topics:
            self._add_topic(name, TopicRole.REPARTITION)
        patterns = self._runtime.context.topology.patterns
        for name in patterns:
            self._add_topic(name, TopicRole.PATTERN)
        for join in self._runtime.state_registry.table_joins:
            for table in (join.left, join.right):
                self._edges.add(
                    TopologyEdge(f"table:{table.name}", f"topic:{join.pairs}", EdgeKind.SENDS)
                )
        for name in self._runtime.topic_creator.plans:
            self._roles.setdefault(name, {TopicRole.NAMED})
        return Topology(
            self._app.conf.id,
            tuple(self._build_topic_node(name) for name in sorted(self._roles)),
            tuple(sorted(agents, key=lambda each: each.name)),
            tuple(sorted(tables, key=lambda each: each.name)),
            tuple(self._sinks[name] for name in sorted(self._sinks)),
            tuple(sorted(self._edges)),
            tuple(self._notes),
            tuple(sorted(self._runtime.context.topology.joins)),
            tuple(
                PatternNode(each.regex.pattern, name, tuple(each.inputs))
                for name, each in patterns.items()
            ),
        )

    def _add_engine_topics(self) -> None:
        """Add the internal topics that no edge leads to."""
        dead_letters = self._runtime.context.dead_letter_topic
        plan = self._runtime.topic_creator.plan_dead_letter_topic()
        self._add_topic(dead_letters, TopicRole.DEAD_LETTER, plan)
        if late := self._runtime.context.own_late_topic:
            self._add_topic(late, TopicRole.LATE)
        self._add_topic(self._runtime.offset_backup.topic, TopicRole.POSITIONS, OFFSET_BACKUP_PLAN)
        if keep_ms := self._runtime.context.settings.state_history_ms:
            self._add_topic(
                self._runtime.replay_checkpointer.topic,
                TopicRole.MOMENTS,
                plan_checkpoint_topic(keep_ms),
            )
        if not self._app.conf.topic_disable_leader:
            leader_topic = f"{self._app.conf.id}{LEADER_SUFFIX}"
            self._add_topic(
                leader_topic, TopicRole.LEADER, TopicCreationPlan(1, None, {}, is_internal=True)
            )

    def _add_edge(self, edge: Edge, origin: EdgeOrigin) -> None:
        node, access, target = edge
        if access is Access.USES:
            self._edges.add(TopologyEdge(node, f"table:{target}", EdgeKind.USES, origin))
        elif access is Access.SENDS:
            topic = self._add_topic(target, TopicRole.OUTPUT)
            self._edges.add(TopologyEdge(node, topic, EdgeKind.SENDS, origin))
        elif edge in self._runtime.graph.expected.origins or not target.endswith(
            REPARTITION_SUFFIX
        ):
            topic = self._add_topic(target, TopicRole.SOURCE)
            self._edges.add(TopologyEdge(topic, node, EdgeKind.READS, origin))
        else:
            plan = TopicCreationPlan(None, None, REPARTITION_CONFIG, is_internal=True)
            self._add_repartition_topic(
                node, target, self._runtime.topic_creator.plans.get(target, plan)
            )

    def _add_repartition_topic(self, node: str, name: str, plan: TopicCreationPlan | None) -> None:
        topic = self._add_topic(name, TopicRole.REPARTITION, plan)
        self._edges.add(TopologyEdge(node, topic, EdgeKind.REPARTITIONS))
        self._edges.add(TopologyEdge(topic, node, EdgeKind.READS))

    def _add_topic(self, name: str, role: TopicRole, plan: TopicCreationPlan | None = None) -> str:
        self._roles.setdefault(name, set()).add(role)
        if plan is not None:
            self._plans[name] = plan
        return f"topic:{name}"

    def _build_topic_node(self, name: str) -> TopicNode:
        plan = self._plans.get(name) or self._runtime.topic_creator.find_plan(name)
        roles, config = self._roles[name], dict(plan.config) if plan else {}
        if TopicRole.CHANGELOG in roles:
            config = add_compaction_lag(config, self._runtime.context.settings.state_history_ms)
        return TopicNode(
            name,
            tuple(role for role in TopicRole if role in roles),
            self._runtime.topic_creator.find_kept_count(name, ())
            or (plan and plan.partitions)
            or self._runtime.topic_creator.planned_partition_count(name),
            self._runtime.topic_creator.replication_factor(plan.replicas if plan else None),
            config,
        )

    def _add_table(self, source: StoredTable | WindowedAggregate) -> TableNode:
        changelog = str(source.changelog_topic_name)
        end = self._add_topic(changelog, TopicRole.CHANGELOG)
        self._edges.add(TopologyEdge(f"table:{source.name}", end, EdgeKind.LOGS))
        is_aggregate = isinstance(source, WindowedAggregate)
        for name in self._runtime.graph.get_output_topics(source):
            start = f"table:{source.name}"
            self._edges.add(
                TopologyEdge(start, self._add_topic(name, TopicRole.OUTPUT), EdgeKind.SENDS)
            )
        windows = (
            _get_aggregate_windows(source.spec) if is_aggregate else _get_table_windows(source)
        )
        ttl_ms = get_ttl_ms(source)
        return TableNode(
            str(source.name),
            get_public_name(type(source)),
            changelog,
            source.partition_count,
            source.layout in _OPERATIONS,
            windows,
            () if is_aggregate else tuple(sorted(source.materialized_topics)),
            source.history.grace_ms / 1000 if isinstance(source, VersionedTable) else None,
            None if ttl_ms is None else ttl_ms / 1000,
            None if ttl_ms is None else "event" if source.follows_clock else "wall",
        )

    def _add_agent(self, agent: Any) -> AgentNode:
        node = f"agent:{agent.name}"
        for sink in (*agent.participants, *agent.outbox_sinks):
            delivery = "two_phase" if sink in agent.participants else "outbox"
            kind = get_public_name(type(sink))
            label, system = sink.label or sink.name, sink.system or kind
            self._sinks[sink.name] = SinkNode(sink.name, kind, delivery, label, system)
            self._edges.add(TopologyEdge(node, f"sink:{sink.name}", EdgeKind.YIELDS))
        self._add_repartition_topics(node, agent)
        if agent.key_order is not None:
            forwarder, pending = node + PENDING_AGENT_SUFFIX, f"topic:{agent.key_order.topic}"
            self._edges.add(TopologyEdge(forwarder, pending, EdgeKind.REPARTITIONS))
        return AgentNode(
            str(agent.name),
            int(agent.concurrency or 1),
            (agent.policy or self._runtime.context.settings.on_error).value,
        )

    def _add_repartition_topics(self, node: str, agent: Any) -> None:
        """Add the repartition topics of an agent's ``group_by`` and ``deduplicate`` calls."""
        if agent.referenced_objects.has_unknown_groups:
            self._notes.append(
                f"agent {agent.name}: the name of a group_by() repartition topic is known only at "
                "run time"
            )
        plans: dict[str, TopicCreationPlan | None] = {
            name: TopicCreationPlan(partitions, None, REPARTITION_CONFIG, is_internal=True)
            for name, partitions in self._runtime.graph.predict_group_by_topics(agent).items()
        }
        if agent.deduplication is not None:
            plans |= dict.fromkeys(map(str, agent.deduplication.topics or ()))
        for name, plan in plans.items():
            self._add_repartition_topic(node, name, plan)

    def _add_outbox_topics(self) -> None:
        """Add each outbox topic, which carries rows from agents to a sink, to the topology."""
        for sink in [each for each in self._sinks.values() if each.delivery == "outbox"]:
            agents = {edge.start for edge in self._edges if edge.end == f"sink:{sink.name}"}
            sources = [
                edge.start.partition(":")[2]
                for edge in self._edges
                if edge.kind is EdgeKind.READS and edge.end in agents
            ]
            name = outbox_topic_name(self._app.conf.id, sink.name)
            topology = self._runtime.context.topology
            counts = [
                self._runtime.topic_creator.planned_partition_count(pattern.placeholder)
                for each in topology.matched_ids.keys() & sources
                for pattern in topology.find_patterns(each)
            ]
            named = [each for each in sources if each not in topology.matched_ids]
            counts += [self._build_topic_node(each).partitions for each in named]
            count = self._runtime.topic_creator.find_kept_count(name, sources) or max(counts)
            plan = TopicCreationPlan(count, None, OUTBOX_CONFIG, is_internal=True)
            topic = self._add_topic(name, TopicRole.OUTBOX, plan)
            for agent in agents:
                self._edges.add(TopologyEdge(agent, topic, EdgeKind.SENDS))
            self._edges.add(TopologyEdge(topic, f"sink:{sink.name}", EdgeKind.YIELDS))


def _get_aggregate_windows(spec: AggregateSpec) -> WindowDimensions | None:
    if spec.gap_ms is not None:
        return None  # as for a table with session windows
    retention_ms = spec.expires_ms if spec.grace_ms is None else spec.grace_ms
    expires_s = None if retention_ms is None else retention_ms / 1000
    return _get_dimensions(spec.grid, expires_s)


def _get_table_windows(table: StoredTable) -> WindowDimensions | None:
    window: Any = table.window
    if table.windows is None:
        return None
    retention_s = window.expires if table.grace is None else table.grace.grace_ms / 1000
    expires_s = None if retention_s is None else float(retention_s)
    return _get_dimensions(table.windows.grid, expires_s)


def _get_dimensions(grid: WindowGrid, expires_s: float | None) -> WindowDimensions:
    sizes = grid.size_ms / 1000, grid.step_ms / 1000, expires_s
    if grid.is_regular:
        return WindowDimensions(*sizes)
    calendar = (grid.unit, str(grid.zone)) if isinstance(grid, CalendarGrid) else ()
    return ShiftedWindowDimensions(*sizes, int(grid.definition[-1]) / 1000, *calendar)


async def report_orphaned_records(
    context: WorkerContext, clients: KafkaClients, metadata: MetadataRecords
) -> None:
    """Report each internal topic that has unread records but no reader any more.

    A start refuses that too, but it cannot see the topics that only running agents reveal.
    """
    partitions = await clients.admin.list_partitions()
    # The worker subscribes to the topic of a new stream only after a delay.
    read = {*context.topology.partition_counts}.union(*[each.topics for each in context.app.topics])
    unread = {each.topic for each in partitions} - read
    internal = select_written_topics(unread, context.app.conf.id, metadata)
    others = {each for each in partitions if each.topic in internal}
    if not others:
        return
    # Topics of other applications have no offset of this group.
    committed = await clients.read_offsets(others, OffsetReadConsistency.LATEST)
    topics = {each.topic for each, at in committed.items() if at.offset is not None}
    left = await count_unread_records(clients, NO_METADATA, topics)
    for topic, records in sorted(left.items()):
        context.diagnostics.report(
            DiagnosticKind.RECORDS_LEFT_BEHIND,
            topic=topic,
            records_at_most=records,
            meaning="an earlier version of the application read this topic for an agent, "
            "group_by() or join that has been removed or renamed; the remaining records are not "
            "processed",
        )


def may_be_internal_topic(topic: str, own: str) -> bool:
    """Return whether a topic's name looks like that of an internal topic of the application.

    ``own`` is the application id followed by a hyphen.
    """
    if topic.endswith(REPARTITION_SUFFIX):
        return True
    # The names of agents begin with their module.
    is_between = topic.endswith((PAIRS_SUFFIX, ROWS_SUFFIX))
    return topic.startswith(own) and (is_between or "." in topic[len(own) :])


def select_written_topics(topics: set[str], app_id: str, metadata: MetadataRecords) -> set[str]:
    """Return the internal topics among ``topics``, without inputs that are named like an agent."""
    edges = [each.edge for each in metadata.scan(kinds.EDGE).values()]
    sent = {each.target for each in edges if each.access is Access.SENDS}
    suffixes = REPARTITION_SUFFIX, PAIRS_SUFFIX, ROWS_SUFFIX
    return {
        each
        for each in topics
        if may_be_internal_topic(each, f"{app_id}-") and (each in sent or each.endswith(suffixes))
    }


def find_orphaned_topics(runtime: EngineComponents, topics: Iterable[str]) -> frozenset[str]:
    """Return the internal topics among ``topics`` that the application does not read."""
    topology, own = describe_topology(runtime), f"{runtime.app.conf.id}-"
    if topology.notes:  # some topics are known only when agents run
        return frozenset()
    return (
        frozenset([each for each in topics if may_be_internal_topic(each, own)])
        - topology.read_topics
    )


def find_blocked_input_topics(
    runtime: EngineComponents, impossible: Mapping[str, NameRefused]
) -> frozenset[str]:
    """Return the input topics that cannot be read because an agent needs an invalid topic.

    ``impossible`` maps each invalid topic name to its error. An agent that reads or writes such
    a topic cannot run, so all of that agent's input topics are blocked. An error is logged for
    each invalid name.

    Raises:
        NameRefused: a table or join needs an invalid topic, or a table is materialized from a
            blocked topic.
    """
    edges, unread = describe_topology(runtime).with_joins_collapsed().edges, frozenset[str]()
    for name, error in impossible.items():
        node = f"topic:{name}"
        users = {edge.start for edge in edges if edge.end == node}
        users |= {edge.end for edge in edges if edge.start == node}
        topics = frozenset(
            edge.start.partition(":")[2]
            for edge in edges
            if edge.kind is EdgeKind.READS and edge.end in users
        )
        is_for_agents = all(user.startswith("agent:") for user in users)
        if not is_for_agents or topics & runtime.state_registry.materialized_topics:
            raise error
        log.error(
            LogEvent.TOPIC_MISSING,
            topic=name,
            error=str(error),
            unread=sorted(topics),
            meaning="the agents that need this topic are stalled, as are all other agents that "
            "read their input topics",
            action="give the topic a different name, and start again",
        )
        unread |= topics
    return unread
