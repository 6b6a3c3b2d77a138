"""Derives from an application's edges which topics the watermark of each table waits for.

A *processor* is code that handles records: an agent, the callback of a table, or a stream outside
of agents. An *edge* says that a processor reads a topic, uses a table, or sends to a topic.
`engine.topology.dataflow_graph` collects the edges.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from enum import StrEnum
from functools import cache, cached_property
from typing import Final, NamedTuple

AGENT: Final = "agent:"
CALLBACK: Final = "table:"
STREAM: Final = "stream:"
"""The prefixes of processors. They are followed by the name of an agent, a table or a topic."""


class Access(StrEnum):
    """What a processor does with the target of an edge."""

    READS = "reads"
    """It consumes the topic."""
    SENDS = "sends"
    USES = "uses"
    """It reads or writes the table."""
    WRITES = "writes"
    """It is known to write the table."""


class EdgeOrigin(StrEnum):
    """How an edge became known."""

    STRUCTURAL = "structural"
    """It belongs to a declaration, such as an agent's input, a sink or a join."""
    DECLARED = "declared"
    """``uses=`` lists it."""
    OBSERVED = "observed"
    INHERITED = "inherited"
    """The previous version of the application has observed it."""
    HINT = "hint"
    """The processor's code names the target."""


class Edge(NamedTuple):
    """A connection between a processor and the topic or table ``target``."""

    processor: str
    access: Access
    target: str

    @property
    def as_use(self) -> Edge:
        """This edge without the distinction between reading and writing a table."""
        return self._replace(access=Access.USES) if self.access is Access.WRITES else self

    def with_names(self, names: Mapping[str, str]) -> Edge:
        """Return this edge after agents and tables have been renamed."""
        kind, _, name = self.processor.partition(":")
        is_table = self.as_use.access is Access.USES
        target = names.get(self.target, self.target) if is_table else self.target
        return Edge(f"{kind}:{names.get(name, name)}", self.access, target)


class WatermarkLink(NamedTuple):
    """One step on the way from a topic to an event-time table.

    The watermark of the topic ``target`` waits for the topic ``source``. In the last step,
    ``target`` is "", and the table itself waits.
    """

    table: str
    source: str
    target: str = ""


class TableFacts(NamedTuple):
    """What the declaration of a table or aggregate says about its place in the graph.

    Fields:
        fed_by: Its input topics, if the engine alone writes it.
        delay_ms: The event time between the timestamp of a callback and its call.
        results: The topics to which an aggregate emits, or the table joins of a writable table.
        pairs: The topics to which the buffer or the timers of a stream-stream join emit.
        emits_when_due: Whether a due entry has a callback or a final result.
        has_history: Whether it is a versioned table.
        only_read: The tables that its callback uses, but is not expected to write.
    """

    has_event_time: bool = False
    fed_by: frozenset[str] | None = None
    delay_ms: int = 0
    results: frozenset[str] = frozenset()
    pairs: frozenset[str] = frozenset()
    emits_when_due: bool = True
    has_history: bool = False
    only_read: frozenset[str] = frozenset()


_PLAIN: Final = TableFacts()


class UpstreamTopicSources(NamedTuple):
    """The topics that feed an intermediate topic, and the maximum delay on the way.

    An intermediate topic is a topic that the application both writes and reads.

    Fields:
        topics: The topics whose records cause writes to the intermediate topic, either
            directly or by closing a window.
        later_ms: How much event time can pass between such a record and the write that it
            causes. An agent writes at once, but a window's callback writes only when the
            window closes.
    """

    topics: frozenset[str]
    later_ms: int


class HistoryReaders(NamedTuple):
    """The topics whose records, and the tables whose callbacks, cause lookups of old versions."""

    topics: frozenset[str]
    callbacks: frozenset[str]


class Part(NamedTuple):
    """The tables and topics of a connected part of an application."""

    tables: frozenset[str]
    topics: frozenset[str]


class Dataflow:
    """An immutable graph of topics, processors and tables.

    Args:
        edges: The edges.
        tables: The tables and aggregates, by name.
        topics: The topics that the application reads.
        origins: Maps each repartition topic to the topics whose records are forwarded there.
        awaited: Topics that wait for their senders even if they are not known to feed a table.
        observed_ms: When each send was first observed.
        possible: Edges that may exist. Watermarks wait for them, but `get_targets` and
            `get_processors` leave them out, so that they merge no agents.
    """

    def __init__(
        self,
        edges: Iterable[Edge],
        tables: Mapping[str, TableFacts],
        topics: frozenset[str],
        origins: Mapping[str, frozenset[str]],
        awaited: Collection[str] = (),
        observed_ms: Mapping[Edge, int] | None = None,
        possible: Iterable[Edge] = (),
    ) -> None:
        self._observed_ms = observed_ms or {}
        self.tables = tables
        self.topics = topics
        self.origins = origins
        self._awaited = awaited
        self._targets = defaultdict[tuple[str, Access], set[str]](set)
        self._processors = defaultdict[tuple[Access, str], set[str]](set)
        for processor, access, target in (each.as_use for each in edges):
            self._targets[processor, access].add(target)
            self._processors[access, target].add(processor)
        self.possible = frozenset(possible)
        self._possible_processors = defaultdict[tuple[Access, str], set[str]](set)
        self._possible_targets = defaultdict[tuple[str, Access], set[str]](set)
        for processor, access, target in self.possible:
            self._possible_processors[access, target].add(processor)
            self._possible_targets[processor, access].add(target)

    def get_possible_processors(self, access: Access, target: str) -> set[str]:
        """Return `get_processors`, and those that have a possible edge."""
        return self._possible_processors[access, target] | self._processors[access, target]

    def exclude_feedback(self, edges: Iterable[Edge]) -> Iterator[Edge]:
        """Yield the edges that would not make their target wait for its own results."""
        find_downstream_topics = cache(self.find_downstream_topics)
        for edge in edges:
            inputs = self.get_inputs(edge.processor)
            if edge.processor.startswith(CALLBACK):
                inputs = self._known_feeds[edge.processor.removeprefix(CALLBACK)]
            if edge.access is Access.USES:
                if inputs.isdisjoint(find_downstream_topics(edge.target)):
                    yield edge
            elif edge.target not in find_transitive_closure(inputs, self._senders, self.origins):
                yield edge

    def get_targets(self, processor: str, access: Access) -> frozenset[str]:
        """Return the topics or tables of a processor. ``USES`` includes ``WRITES``."""
        return frozenset(self._targets[processor, access])

    def get_processors(self, access: Access, target: str) -> frozenset[str]:
        """Return the processors that read or send to a topic, or that use a table."""
        return frozenset(self._processors[access, target])

    @cached_property
    def _known_feeds(self) -> Mapping[str, frozenset[str]]:
        return {name: frozenset(self._find_feeds(name, set())) for name in self.tables}

    def _find_feeds(self, table: str, seen: set[str]) -> set[str]:
        if (fed_by := self.tables[table].fed_by) is not None:
            return {*fed_by}
        seen.add(table)
        found: set[str] = set()
        for processor in self.get_possible_processors(Access.USES, table):
            if not processor.startswith(CALLBACK):
                found |= self._targets[processor, Access.READS]
            elif (other := processor.removeprefix(CALLBACK)) not in seen:
                found |= self._find_feeds(other, seen)
        return found

    def get_feeds(self, table: str) -> frozenset[str]:
        """Return the topics whose records reach a table; all topics if none is known."""
        is_used = self._processors[Access.USES, table] or self.tables.get(table, _PLAIN).fed_by
        return (self._known_feeds.get(table) if is_used else None) or self.topics

    def get_known_feeds(self, table: str) -> frozenset[str]:
        """Return `get_feeds` without its fallback."""
        return self._known_feeds[table]

    def get_inputs(self, processor: str) -> frozenset[str]:
        """Return the topics that drive a processor. Any topic may fill an in-memory channel."""
        if processor.startswith(CALLBACK):
            return self.get_feeds(processor.removeprefix(CALLBACK))
        return self.get_targets(processor, Access.READS) or self.topics

    @cached_property
    def history_readers(self) -> Mapping[str, HistoryReaders]:
        """Maps each versioned table to its possible readers, also through chains of callbacks."""
        users = {CALLBACK + e: self.get_possible_processors(Access.USES, e) for e in self.tables}
        found: dict[str, HistoryReaders] = {}
        for name in [name for name, table in self.tables.items() if table.has_history]:
            readers = find_transitive_closure(users[CALLBACK + name], users)
            found[name] = HistoryReaders(
                frozenset[str]().union(*map(self.get_inputs, readers)),
                frozenset(e.removeprefix(CALLBACK) for e in readers if e.startswith(CALLBACK)),
            )
        return found

    @cached_property
    def aggregate_leads_ms(self) -> Mapping[str, int]:
        """Maps each aggregate to the part of its grace period that its readers do not cover."""
        pairs = frozenset[str]().union(*[each.pairs for each in self.tables.values()])
        onward = {e: self._get_reader_targets([e], Access.SENDS) - pairs for e in self.topics}
        for topic in self.origins.keys() - pairs:
            for source in self.origins[topic]:
                onward.setdefault(source, set()).add(topic)
        found: dict[str, int] = {}
        for name, facts in self.tables.items():
            topics = find_transitive_closure(facts.results, onward)
            if readers := self._get_reader_targets(topics, Access.USES) & {*self._timed_tables}:
                found[name] = max(0, facts.delay_ms - min(self.tables[e].delay_ms for e in readers))
        return found

    def _get_reader_targets(self, topics: Iterable[str], access: Access) -> set[str]:
        readers = [e for topic in topics for e in self._processors[Access.READS, topic]]
        return set[str]().union(*[self._targets[each, access] for each in readers])

    @cached_property
    def _senders(self) -> Mapping[str, Mapping[str, int]]:
        """Maps each intermediate topic to its source topics, each with its longest delay."""
        found = defaultdict[str, dict[str, int]](dict)
        for topic in sorted(self.topics - self.origins.keys()):
            aggregates = {
                CALLBACK + e for e, facts in self.tables.items() if topic in facts.results
            }
            for processor in self.get_possible_processors(Access.SENDS, topic) | aggregates:
                name = processor.removeprefix(CALLBACK)
                delay_ms = self.aggregate_leads_ms.get(name, self.tables.get(name, _PLAIN).delay_ms)
                for source in self.get_inputs(processor):
                    found[topic][source] = max(delay_ms, found[topic].get(source, 0))
        return dict(found)

    @cached_property
    def _acyclic_sources(self) -> Mapping[str, UpstreamTopicSources]:
        found: dict[str, UpstreamTopicSources] = {}
        for topic, senders in self._senders.items():
            delays_ms = {
                source: delay_ms
                for source, delay_ms in senders.items()
                if not self._closes_cycle(source, topic)
            }
            if delays_ms:
                found[topic] = UpstreamTopicSources(frozenset(delays_ms), max(delays_ms.values()))
        return found

    def _closes_cycle(self, source: str, topic: str) -> bool:
        """Return whether the step from ``source`` to ``topic`` is the last one of a cycle.

        The watermarks of a cycle would wait for each other, so one step must not count. That is the
        step that records took last: it leads back to where they entered the cycle.
        """
        times_ms = self._step_times_ms
        earlier = {
            target: [each for each in sources if times_ms[each, target] <= times_ms[source, topic]]
            for target, sources in self._senders.items()
        }
        return topic in find_transitive_closure({source}, earlier, self.origins)

    @cached_property
    def _step_times_ms(self) -> Mapping[tuple[str, str], float]:
        found = defaultdict[tuple[str, str], float](lambda: math.inf)
        for (processor, _, topic), at_ms in self._observed_ms.items():
            for source in self.get_inputs(processor):
                found[source, topic] = min(at_ms, found[source, topic])
        return found

    @property
    def feedback_topics(self) -> frozenset[str]:
        """The topics to which the application sends only in the last step of a cycle."""
        return frozenset(self._senders.keys() - self._acyclic_sources.keys())

    @cached_property
    def _timed_tables(self) -> list[str]:
        return [name for name, table in self.tables.items() if table.has_event_time]

    @cached_property
    def sources(self) -> Mapping[str, UpstreamTopicSources]:
        """Maps the intermediate topics whose watermarks wait for their senders to the sources."""
        feeding = {*self._awaited}.union(*map(self.get_feeds, self._timed_tables))
        needed = find_transitive_closure(feeding, self._senders, self.origins)
        return {topic: each for topic, each in self._acyclic_sources.items() if topic in needed}

    def find_upstream_topics(self, topics: Iterable[str]) -> set[str]:
        """Return ``topics``, plus all topics that their watermarks wait for."""
        sources = {topic: each.topics for topic, each in self.sources.items()}
        return find_transitive_closure(topics, sources, self.origins)

    def map_next_topics(self, ends: Iterable[str]) -> dict[str, frozenset[str]]:
        """Map each topic to those that its records pass next on their way to one of ``ends``."""
        found = defaultdict[str, set[str]](set)
        for topic in find_transitive_closure(ends, self._senders, self.origins):
            for source in (*self._senders.get(topic, ()), *self.origins.get(topic, ())):
                found[source].add(topic)
        return {source: frozenset(topics) for source, topics in found.items()}

    @cached_property
    def links(self) -> frozenset[WatermarkLink]:
        """Everything that event-time tables wait for, other than through repartitions."""
        found: set[WatermarkLink] = set()
        for table in self._timed_tables:
            feeds = self._known_feeds[table]
            found.update(WatermarkLink(table, topic) for topic in feeds)
            for topic in self.find_upstream_topics(feeds) & self.sources.keys():
                found.update(WatermarkLink(table, e, topic) for e in self.sources[topic].topics)
        return frozenset(found)

    def _find_result_topics(self, table: str) -> set[str]:
        """Return the topics that receive a table's results, also through other tables."""
        used = {name: self._targets[CALLBACK + name, Access.USES] for name in self.tables}
        found: set[str] = set()
        for name in find_transitive_closure({table}, used):
            sends = CALLBACK + name, Access.SENDS
            found |= self.tables[name].results | self._targets[sends]
            found |= self.tables[name].pairs | self._possible_targets[sends]
        return found

    @cached_property
    def result_topics(self) -> frozenset[str]:
        """The topics that get the results of windows, event-time timers and outer joins."""
        tables = [name for name in self._timed_tables if self.tables[name].emits_when_due]
        return frozenset[str]().union(*map(self._find_result_topics, tables))

    def find_downstream_topics(self, table: str) -> set[str]:
        """Return the topics that a table's results reach, even indirectly."""
        targets = defaultdict[str, set[str]](set)
        for topic, sources in (*self._senders.items(), *self.origins.items()):
            for source in sources:
                targets[source].add(topic)
        for name in self.tables:
            results = self._find_result_topics(name)
            for source in self.get_feeds(name):
                targets[source] |= results
        return find_transitive_closure(self._find_result_topics(table), targets)

    @cached_property
    def downstream_tables(self) -> Mapping[str, set[str]]:
        """Maps each table to those that its callback may write, also through their callbacks."""
        writable = {name for name, table in self.tables.items() if table.fed_by is None}
        used = {e: self._targets[CALLBACK + e, Access.USES] & writable for e in self.tables}
        return {name: find_transitive_closure(used[name], used) for name in self.tables}

    @cached_property
    def awaited_tables(self) -> frozenset[str]:
        """The event-time tables and joins whose results reach another one through a topic."""
        feeding = {e: self.find_upstream_topics(self.get_feeds(e)) for e in self._timed_tables}
        sent = {each: self._find_result_topics(each) for each in self._timed_tables}
        return frozenset(n for n in sent if any(e != n and feeding[e] & sent[n] for e in feeding))

    @cached_property
    def tables_using_others(self) -> frozenset[str]:
        """The event-time tables whose callbacks use another table."""
        return frozenset(
            name for name in self._timed_tables if self._targets[CALLBACK + name, Access.USES]
        )

    @property
    def _chained_tables(self) -> list[tuple[set[str], frozenset[str]]]:
        timed = {*self._timed_tables}
        return [
            (self._targets[CALLBACK + each, Access.USES] & timed, self.tables[each].only_read)
            for each in self._timed_tables
        ]

    @cached_property
    def shared_tables(self) -> frozenset[str]:
        """The event-time tables that are used by two agents that read the same topic."""
        readers = Counter(
            (table, topic)
            for table in self._timed_tables
            for processor in self._processors[Access.USES, table]
            for topic in self._targets[processor, Access.READS]
        )
        return frozenset(table for (table, _), count in readers.items() if count > 1)

    def find_part(self, table: str, links: Iterable[tuple[str, str]]) -> Part:
        """Return all that may share a topic or a table with ``table``, also indirectly.

        ``links`` has further pairs of processors that belong together.
        """
        pairs = [*links]
        for targets in (self._targets, self._possible_targets):
            for (processor, access), names in targets.items():
                prefix = CALLBACK if access is Access.USES else STREAM
                pairs += [(processor, prefix + each) for each in names]
        for name, facts in self.tables.items():
            topics = facts.results.union(facts.pairs, facts.fed_by or ())
            pairs += [(CALLBACK + name, STREAM + each) for each in topics]
        pairs += [(STREAM + t, STREAM + e) for t, sources in self.origins.items() for e in sources]
        neighbours = defaultdict[str, set[str]](set)
        for first, second in pairs:
            neighbours[first].add(second)
            neighbours[second].add(first)
        feeds = {CALLBACK + e: [STREAM + t for t in self.get_feeds(e)] for e in self._timed_tables}
        feeds[CALLBACK + table] = [STREAM + each for each in self.get_feeds(table)]
        found = find_transitive_closure({CALLBACK + table}, neighbours, feeds)
        return Part(
            frozenset(each for each in self.tables if CALLBACK + each in found),
            frozenset(each.removeprefix(STREAM) for each in found if each.startswith(STREAM)),
        )

    def has_same_callback_order(self, other: Dataflow) -> bool:
        """Return whether both graphs run a task's callbacks between the same records."""
        return (
            self.tables_using_others == other.tables_using_others
            and self._chained_tables == other._chained_tables
            and self.shared_tables == other.shared_tables
            and all(self.get_feeds(name) == other.get_feeds(name) for name in self._timed_tables)
        )


def describe_processor(processor: str) -> str:
    """Return a processor's name for messages, such as "the callback of table sales"."""
    kind, _, name = processor.partition(":")
    labels = {AGENT: "agent", CALLBACK: "the callback of table", STREAM: "a stream of topic"}
    return f"{labels[kind + ':']} {name}"


def find_transitive_closure(
    starts: Iterable[str], *graphs: Mapping[str, Iterable[str]]
) -> set[str]:
    """Return ``starts``, plus all nodes that they reach. Each graph maps nodes to neighbours."""
    found, waiting = set[str](), {*starts}
    while waiting:
        found |= waiting
        # The topics of a merge share one set of neighbours, which is read once.
        reached = {id(names): names for of in graphs for e in waiting if (names := of.get(e))}
        waiting = set[str]().union(*reached.values()) - found
    return found
