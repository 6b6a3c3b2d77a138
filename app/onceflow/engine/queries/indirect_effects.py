"""Waits for the effects that a record has on a table through other topics.

Such a topic is a *hop*: that of a repartition, of a join, or of a ``send()``. What a record sends
there commits together with its offset, so it precedes the end offsets that the hop has afterwards.
Once those are committed too, the same holds for the next hop.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Hashable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from onceflow.decisions.dataflow import AGENT, CALLBACK, Access, Dataflow, find_transitive_closure
from onceflow.engine.clients.unread_record_detection import EndOffsetTracker
from onceflow.engine.topology.table_reads import find_tables_unchanged
from onceflow.errors import Unanswered
from onceflow.ids import Partition

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.queries.commit_marker_reader import CommitMarkerReader
    from onceflow.engine.topology.dataflow_graph import DataflowGraph, TableAndAggregateProvider
    from onceflow.http.query_api import StateQuery

_KEPT_ENDS_MAX: Final = 256

type Hops = Mapping[str, frozenset[str]]
"""Maps a topic to those that its records pass next."""


@dataclass(eq=False, kw_only=True)
class IndirectEffects:
    """Knows the hops on the way to each table, and follows records through them."""

    context: WorkerContext
    graph: DataflowGraph
    state: TableAndAggregateProvider
    clients: KafkaClients
    inbox: CommitEventInbox
    latest: CommitMarkerReader
    wait_for_epoch_end: Callable[[float], Awaitable[bool]]

    def __post_init__(self) -> None:
        self._flow: Dataflow | None = None
        self._hops: dict[str, Hops] = {}
        self._tails = EndOffsetTracker(self.clients)
        self._tail_checks: dict[frozenset[str], asyncio.Lock] = defaultdict(asyncio.Lock)
        """A check takes a consumer, so the queries that wait for the same topics take turns."""
        self._kept_ends: dict[Hashable, Mapping[Partition, int]] = {}
        """Lets a retry wait for the same offsets. Under a steady lag, it never reaches new ones."""

    def has_hops(self, topic: str) -> bool:
        """Return whether the records of a topic pass another one on their way to some table."""
        return any(topic in self._map_hops(table) for table in self.graph.flow.tables)

    def find_first_hops(self, table: str, topics: Collection[str]) -> frozenset[str]:
        """Return the topics that the records of ``topics`` pass next on their way to a table."""
        topology, hops, sources = self.context.topology, self._map_hops(table), {*topics}
        if not hops:
            return frozenset()
        for topic in sources - topology.partition_counts.keys():
            for pattern in topology.find_patterns(topic):  # Its records may outlast a deletion.
                sources.update(pattern, pattern.forwarded or ())
        return frozenset[str]().union(*[hops.get(each, ()) for each in sources])

    def check_joins(self, table: str, topics: Collection[str]) -> None:
        """Raise `Unanswered` if no offset shows when a record's effects on a table are complete.

        A foreign-key join spreads the results of a change to its right table over many commits.
        """
        hops = self._map_hops(table)
        reached = find_transitive_closure(topics, hops) if hops else set[str]()
        for join in self.state.table_joins:
            steps = {*map(str, join.topics)}
            feeds = reached & self.graph.flow.get_known_feeds(join.right.name)
            is_passed = any(steps.intersection(hops.get(each, ())) for each in feeds)
            # Only a response can have named one of the join's own topics.
            if len(steps) > 1 and is_passed and steps.isdisjoint(topics):
                raise Unanswered(
                    400,
                    f"after= specifies a change to table {join.right.name}, which reaches table "
                    f"{table} through a foreign-key join. No offset shows when all its results are "
                    f"complete. Query {join.right.name} with this position, or {table} without it.",
                )

    async def wait(
        self, query: StateQuery, topics: Collection[str], until_s: float, records: Hashable | None
    ) -> None:
        """Wait until what the committed records of ``topics`` have sent has reached the table.

        ``records`` identifies those records for a retry. Raise `Unanswered` on timeout.
        """
        table = query.table
        while awaited := self._find_unopened(table, topics):
            await self._pause(awaited, until_s)
        passed, hops = (), self.find_first_hops(table, topics)
        # No way without a cycle is longer, and a cycle may never end.
        for _ in find_transitive_closure(hops, self._map_hops(table)):
            # The caller's topics advance only after this query.
            hops -= self.graph.flow.get_targets(AGENT + query.calling_agent, Access.READS)
            passed = (*passed, hops)
            ends = await self._fetch_ends(hops, None if records is None else (records, passed))
            while ends := await self._find_unprocessed(ends):
                await self._pause(min(ends).topic, until_s)
            hops = self.find_first_hops(table, hops)

    async def _pause(self, topic: str, until_s: float) -> None:
        if not await self.wait_for_epoch_end(until_s):
            raise Unanswered(
                503,
                f"The records in after= reach the table through topic {topic}, which is not "
                "processed that far yet. Retry, or pass a longer wait=.",
            )

    def _find_unopened(self, table: str, topics: Collection[str]) -> str:
        """Return a topic on the way to a table that this worker has yet to open, or else ""."""
        topology, flow = self.context.topology, self.graph.flow
        first = self.find_first_hops(table, topics)
        reached = find_transitive_closure(first, self._map_hops(table)).union(topics)
        unopened = {each.repartition_topic for each in topology.patterns.values()}
        unopened -= topology.partition_counts.keys()
        for agent in topology.pending_repartitions:
            unopened |= flow.get_targets(AGENT + agent, Access.READS)
        return min(reached & unopened, default="")

    async def _fetch_ends(
        self, topics: Collection[str], key: Hashable | None
    ) -> Mapping[Partition, int]:
        if (ends := self._kept_ends.get(key)) is None:
            counts = self.context.topology.partition_counts
            partitions = [Partition(e, n) for e in sorted(topics) for n in range(counts.get(e, 0))]
            ends = await self.clients.admin.fetch_end_offsets(partitions) if partitions else {}
            if key is not None:
                self._kept_ends[key] = ends
            if len(self._kept_ends) > _KEPT_ENDS_MAX:
                del self._kept_ends[next(iter(self._kept_ends))]
        return ends

    async def _find_unprocessed(self, ends: Mapping[Partition, int]) -> dict[Partition, int]:
        """Return the part of ``ends`` that uncommitted records precede."""
        if not ends:
            return {}
        found = await self.latest.read(ends)
        own, starts = self.inbox.machine.committed_offsets, dict[Partition, int]()
        for partition in ends:
            at = found[partition]
            offset = at.offset or 0
            if own.get(partition, offset) >= offset:  # Otherwise this worker's stores lack it.
                starts[partition] = at.sort_state.start if at.sort_state else offset
        skip = self._tails.skip_offsets_without_records
        async with self._tail_checks[frozenset(each.topic for each in ends)]:
            if behind := {p: at for p, at in starts.items() if skip(p, at) < ends[p]}:
                await self._tails.fetch_end_offsets(behind)
        return {p: end for p, end in ends.items() if p not in starts or skip(p, starts[p]) < end}

    def _map_hops(self, table: str) -> Hops:
        flow = self.graph.flow
        if flow is not self._flow:
            self._flow = flow
            self._hops = {}
        if table not in self._hops:
            self._hops[table] = flow.map_next_topics(self._find_writing_topics(flow, table))
        return self._hops[table]

    def _find_writing_topics(self, flow: Dataflow, table: str) -> frozenset[str]:
        """Return the topics whose records may change a table. A mere reader delays no query."""
        users = flow.get_possible_processors(Access.USES, table)
        if flow.tables[table].fed_by is not None or any(e.startswith(CALLBACK) for e in users):
            return flow.get_feeds(table)
        sources, code = self.state.list_state_sources(), self.graph.expected.code
        writers = [e for e in users if table not in find_tables_unchanged(code.get(e), sources)]
        return frozenset[str]().union(*map(flow.get_inputs, writers)) or flow.get_feeds(table)
