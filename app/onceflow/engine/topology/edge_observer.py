"""Adds the edges that records use to the dataflow graph, and shares them through the manifest.

A worker's next transaction stores its new edges. So an effect never commits before its edge.
`commit.edge_guard` makes sure that event time has accounted for the edge as well.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final

from onceflow.decisions.dataflow import CALLBACK, STREAM, Access, Edge, EdgeOrigin
from onceflow.decisions.upgrade.table_manifest import StoredEdge
from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.context.worker_context import WorkerContext, wall_ms
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.metadata.upgrade_records import find_stored_edges

if TYPE_CHECKING:
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

_EDGES_MAX: Final = 1_000
"""Beyond this number of edges, sends to topics that the application does not read are not stored.

They do not affect event time, and a program may compute any number of topic names.
"""


class EdgeObserver:
    """Keeps the stored edges of a `DataflowGraph` and of the manifest in step."""

    def __init__(
        self, context: WorkerContext, graph: DataflowGraph, offset_backup: OffsetBackup
    ) -> None:
        self._context = context
        self._graph = graph
        self._backup = offset_backup
        self._loaded: MetadataRecords | None = None
        self._observed: set[Edge] = set()

    def load(self) -> None:
        """Adopt the edges from this worker's last read of the manifest."""
        if self._loaded is not self._backup.store.snapshot:
            self._loaded = self._backup.store.snapshot
            self._graph.add_stored_edges(find_stored_edges(self._loaded))

    def observe(self, edge: Edge) -> None:
        """Record that a record has used ``edge``."""
        if edge in self._observed or not self._is_worth_storing(edge):
            return
        self._observed.add(edge)
        if all(each.edge != edge for each in self._graph.list_valid_stored_edges()):
            origin = self._graph.expected.origins.get(edge.as_use, EdgeOrigin.OBSERVED)
            last_ms = max((each.observed_ms for each in self._graph.stored), default=0)
            self._store(edge, origin, max(wall_ms(), last_ms + 1))

    def announce(self, edge: Edge) -> None:
        """Record an edge that watermarks have waited for, before a record uses it."""
        if edge not in self._graph.map_edges_to_origins() and self._is_worth_storing(edge):
            self._store(edge, EdgeOrigin.HINT, wall_ms())

    def _is_worth_storing(self, edge: Edge) -> bool:
        context, expected, (processor, access, target) = self._context, self._graph.expected, edge
        if processor not in expected.declarations and not processor.startswith(STREAM):
            return False  # The engine's own agents and callbacks have only structural edges.
        if access is not Access.SENDS:
            return processor != CALLBACK + target
        is_implied = target in context.topology.repartition_topics or target in expected.late_topics
        if is_implied or target.startswith(context.app.conf.reply_to_prefix):
            return False
        may_be_read = target in context.topology.partition_counts or bool(
            context.topology.find_patterns(target)
        )
        return may_be_read or len(self._graph.stored) < _EDGES_MAX

    def inherit(self, edges: Iterable[StoredEdge], names: Mapping[str, str]) -> None:
        """Adopt what another version of the application could learn only by observation.

        ``names`` maps that version's tables and agents to their names in this one.
        """
        declarations, known = self._graph.expected.declarations, self._graph.map_edges_to_origins()
        for stored in edges:
            edge = stored.edge.as_use.with_names(names)
            if (
                stored.origin in (EdgeOrigin.OBSERVED, EdgeOrigin.INHERITED)
                and edge.access is not Access.READS
                and edge not in known
                and declarations.get(edge.processor, ()) == stored.uses
            ):
                self._store(edge, EdgeOrigin.INHERITED, stored.observed_ms)

    def _store(self, edge: Edge, origin: EdgeOrigin, at_ms: int) -> None:
        stored = StoredEdge(
            edge, origin, at_ms, self._graph.expected.declarations.get(edge.processor)
        )
        self._graph.add_stored_edges([stored])
        self._backup.store.put(kinds.EDGE, stored.key, stored)
