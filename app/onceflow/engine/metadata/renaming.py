"""Adapts the names in metadata records that are copied to another application or cluster."""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import dataclass, field

from onceflow.decisions.dataflow import CALLBACK, STREAM, Access, Edge, WatermarkLink
from onceflow.decisions.recreated_topic_detection import RecordedTopicIdentity
from onceflow.decisions.upgrade.table_manifest import StoredEdge
from onceflow.engine.metadata.values import PartitionAccess
from onceflow.ids import Partition


@dataclass(frozen=True, kw_only=True)
class Renaming:
    """How the target of a copy differs from its source. Each method adapts one key and value.

    Fields:
        topics, tables, agents: Map the source's names to the target's. Other names stay.
        topic_ids: Maps the id of each mirrored input to that of its mirror.
        moved_topics: The source's topics whose offsets do not apply to the target: mirrored or
            skipped input, and topics whose records are appended again. Renamed topics count too.
        copied_tables: The source's tables that the target gets, or None for all.
        is_same_app_id: Whether both have the same application id.
    """

    topics: Mapping[str, str] = field(default_factory=dict[str, str])
    tables: Mapping[str, str] = field(default_factory=dict[str, str])
    agents: Mapping[str, str] = field(default_factory=dict[str, str])
    topic_ids: Mapping[str, str] = field(default_factory=dict[str, str])
    moved_topics: Container[str] = ()
    copied_tables: Container[str] | None = None
    is_same_app_id: bool = False

    def adapt_table[V](self, name: str, value: V) -> tuple[str, V] | None:
        return (self._get_table(name), value) if self._is_copied(name) else None

    def adapt_entry[V, K](self, key: tuple[str, K], value: V) -> tuple[tuple[str, K], V] | None:
        return ((self._get_table(key[0]), key[1]), value) if self._is_copied(key[0]) else None

    def adapt_partition[V](self, key: Partition, value: V) -> tuple[Partition, V]:
        return Partition(self._get_topic(key.topic), key.number), value

    def adapt_offset[V](self, key: Partition, value: V) -> tuple[Partition, V] | None:
        is_moved = key.topic in self.moved_topics or self._get_topic(key.topic) != key.topic
        return None if is_moved else (key, value)

    def adapt_growth(
        self, key: tuple[str, int], grown: RecordedTopicIdentity
    ) -> tuple[tuple[str, int], RecordedTopicIdentity]:
        topic_id = self.topic_ids.get(grown.topic_id, grown.topic_id)
        return (self._get_topic(key[0]), key[1]), grown._replace(topic_id=topic_id)

    def adapt_horizon(
        self, key: tuple[WatermarkLink, int], at_ms: int
    ) -> tuple[tuple[WatermarkLink, int], int] | None:
        (table, *topics), number = key
        link = WatermarkLink(self._get_table(table), *map(self._get_topic, topics))
        return ((link, number), at_ms) if not table or self._is_copied(table) else None

    def adapt_edge(self, _: str, stored: StoredEdge) -> tuple[str, StoredEdge]:
        uses = stored.uses and tuple(
            sorted(self._get_topic(self._get_table(e)) for e in stored.uses)
        )
        renamed = stored._replace(edge=self._get_edge(stored.edge), uses=uses)
        return renamed.key, renamed

    def adapt_access[V](
        self, key: tuple[PartitionAccess, str], value: V
    ) -> tuple[tuple[PartitionAccess, str], V]:
        (topic, access, target), processor = key
        edge = self._get_edge(Edge(processor, access, target))
        return (PartitionAccess(self._get_topic(topic), access, edge.target), edge.processor), value

    def _is_copied(self, table: str) -> bool:
        return self.copied_tables is None or table in self.copied_tables

    def _get_table(self, name: str) -> str:
        return self.tables.get(name, name)

    def _get_topic(self, name: str) -> str:
        return self.topics.get(name, name)

    def _get_edge(self, edge: Edge) -> Edge:
        kind, colon, name = edge.processor.partition(":")
        names = {STREAM: self.topics, CALLBACK: self.tables}.get(kind + colon, self.agents)
        get_target = self._get_table if edge.as_use.access is Access.USES else self._get_topic
        return Edge(kind + colon + names.get(name, name), edge.access, get_target(edge.target))
