"""Finds the state that depends on how a topic is partitioned.

A record uses the table partition that has its own partition number. A table therefore depends on
the topics whose records access it, and on those whose records get there with the same number: over
a pending topic, a deduplication, or ``send(partition=...)``.

The dataflow graph shows most of that. It does not say whether an agent uses a table before or after
its ``group_by()``, or how a send chooses its partition. Such accesses are observed, and stored as
metadata records.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from onceflow.decisions.dataflow import AGENT, STREAM, Access, Edge, find_transitive_closure
from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.clients.topic_creation import (
    DEDUPLICATED_SUFFIX,
    PENDING_SUFFIX,
    get_topic_plans,
)
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.values import PartitionAccess
from onceflow.engine.topology.agent_inspection import get_topic_names

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.topology.dataflow_graph import DataflowGraph, TableAndAggregateProvider

_TABLE = "table:"
"""Tells the name of a table from that of a topic, which has no colon."""


@dataclass(frozen=True, slots=True)
class CopartitionedGroup:
    """Topics that need the same partitioner, because their records meet in tables."""

    topics: Collection[str]
    tables: Collection[str]


@dataclass(eq=False)
class PartitionDependence:
    """Knows which tables and aggregates depend on the partitioning of which topics."""

    context: WorkerContext
    state: TableAndAggregateProvider
    graph: DataflowGraph
    offset_backup: OffsetBackup

    def __post_init__(self) -> None:
        self._observed: set[PartitionAccess] = set()

    def observe(self, agent: str, found: PartitionAccess) -> bool:
        """Note an access by an agent, or by a stream if that is ""; return whether it is new."""
        if found in self._observed:
            return False
        self._observed.add(found)
        if self._is_partitioned(found) and not any(
            found.topic == each.topic and found.target == each.target
            for each in self._iter_expected_accesses()
        ):
            processor = AGENT + agent if agent else STREAM + found.topic
            self.offset_backup.store.put(kinds.PARTITION_ACCESS, (found, processor), value=True)
            for pattern in self.context.topology.find_patterns(found.topic):
                alike = found._replace(topic=pattern.placeholder)  # It outlasts the topic.
                self.offset_backup.store.put(kinds.PARTITION_ACCESS, (alike, processor), value=True)
        return True

    def list_copartitioned_groups(self) -> list[CopartitionedGroup]:
        """Return the topics that share tables, directly or through other topics and joins."""
        links = defaultdict[str, set[str]](set)
        joins = self.state.table_joins
        # The topics of a table join are partitioned like its tables, whatever their keys.
        of_joins = {str(topic) for join in joins for topic in join.topics}
        expected = self._iter_expected_accesses(skips_queries=True)
        for each in (*expected, *self._iter_stored_accesses(), *self._observed):
            is_send = each.access is Access.SENDS
            if not is_send and each.topic not in of_joins and self._is_partitioned(each):
                topic, table = self._find_placing_topic(each.topic), _TABLE + each.target
                links[topic].add(table)
                links[table].add(topic)
        for join in joins:
            if len(join.topics) == 1:  # A foreign-key join has more, and its sides are independent.
                links[_TABLE + join.left.name].add(_TABLE + join.right.name)
                links[_TABLE + join.right.name].add(_TABLE + join.left.name)
        groups = {tuple(sorted(find_transitive_closure({each}, links))) for each in [*links]}
        return [
            CopartitionedGroup(
                [each for each in nodes if not each.startswith(_TABLE)],
                [each.removeprefix(_TABLE) for each in nodes if each.startswith(_TABLE)],
            )
            for nodes in sorted(groups)
        ]

    def _find_placing_topic(self, topic: str) -> str:
        """Return the input whose partitions the records of ``topic`` keep, or else ``topic``."""
        plan = get_topic_plans(self.context.app).get(topic)
        is_copy = plan and len(plan.like) == 1
        if plan and is_copy and topic.endswith((PENDING_SUFFIX, DEDUPLICATED_SUFFIX)):
            return self._find_placing_topic(plan.like[0])
        return topic

    def find_dependent_state(self, topic: str, before: int, counts: Mapping[str, int]) -> list[str]:
        """Return the tables and aggregates that may need ``topic`` to have ``before`` partitions.

        ``counts`` has the partition counts of the existing changelogs.
        """
        known = [*self._iter_expected_accesses(), *self._iter_stored_accesses(), *self._observed]
        return self._find_state(topic, before, counts, known)

    def find_accessed_state(self, topic: str, before: int, counts: Mapping[str, int]) -> list[str]:
        """Return the part of `find_dependent_state` that records have accessed in this process."""
        accesses = [*self._observed]
        if any(each.topic == topic and each.access is Access.SENDS for each in accesses):
            # The send commits before its records reach the state, possibly on another worker.
            known = (*self._iter_expected_accesses(), *self._iter_stored_accesses())
            accesses += [each for each in known if each.topic != topic]
        found = self._find_state(topic, before, counts, accesses)
        sources = self.state.list_state_sources()
        return [
            each.name for each in sources if each.name in found and each.partition_count == before
        ]

    def _find_state(
        self,
        topic: str,
        before: int,
        counts: Mapping[str, int],
        accesses: Collection[PartitionAccess],
    ) -> list[str]:
        hops = defaultdict[str, set[str]](set)
        for name, plan in get_topic_plans(self.context.app).items():
            for source in plan.like:
                hops[source].add(name)
        for each in accesses:
            if each.access is Access.SENDS:
                hops[each.topic].add(each.target)
        topics = find_transitive_closure({topic}, hops)
        sources, found = self.state.list_state_sources(), set[str]()
        sizes = {each.name: counts.get(str(each.changelog_topic_name), 0) for each in sources}
        for each in filter(self._is_partitioned, accesses):
            if each.topic in topics and each.access is not Access.SENDS:
                size = sizes.get(each.target, 0)
                if size == before or (size > before and each.topic != topic):
                    found.add(each.target)
        return sorted(found)

    def _is_partitioned(self, found: PartitionAccess) -> bool:
        """Return whether the access needs the records of a key to stay in their partition."""
        table: Any = self.context.app.tables.get(found.target)
        if table is None or found.access is Access.SENDS:
            return True
        if any(each.endswith(PENDING_SUFFIX) for each in table.fed_by or ()):
            return False  # The marks of finished records belong to offsets, not to keys.
        return found.access is Access.WRITES or not table.is_global

    def _iter_expected_accesses(self, *, skips_queries: bool = False) -> Iterator[PartitionAccess]:
        """With ``skips_queries``, leave out tables that may be used only through ``lookup()``."""
        stored = [each.edge for each in self.graph.list_valid_stored_edges()]
        expected = [
            each
            for each in self.graph.expected.origins
            if not (
                skips_queries
                and each.access is Access.USES
                and self.graph.may_query(each.processor)
            )
        ]
        for processor, access, table in (*expected, *stored):
            if access in (Access.USES, Access.WRITES):
                yield from _list_accesses(self.graph.find_final_inputs(processor), access, table)
        for table in self.state.list_tables():
            topics = table.materialized_topics.union(table.fed_by or ())
            yield from _list_accesses(topics, Access.WRITES, table.name)
        agents: Iterable[Any] = self.context.app.agents.values()
        for agent in agents:
            for table in agent.after:
                yield from _list_accesses(get_topic_names(agent.channel), Access.USES, table.name)

    def _iter_stored_accesses(self) -> Iterator[PartitionAccess]:
        edges = self.graph.map_edges_to_origins()
        for found, processor in self.offset_backup.store.scan(kinds.PARTITION_ACCESS):
            if Edge(processor, Access.READS, found.topic) in edges:
                yield found


def _list_accesses(topics: Iterable[str], access: Access, table: str) -> list[PartitionAccess]:
    return [PartitionAccess(topic, access, table) for topic in topics]
