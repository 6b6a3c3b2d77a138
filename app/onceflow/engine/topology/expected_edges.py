"""Finds the edges that are known before any record: structural ones, ``uses=`` and hints."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, cast

from faust.types import AgentT
from faust.types.tables import CollectionT, WindowWrapperT

from onceflow.decisions.dataflow import (
    AGENT,
    CALLBACK,
    Access,
    Edge,
    EdgeOrigin,
    describe_processor,
)
from onceflow.engine.topology.agent_inspection import (
    get_send_targets,
    get_topic_names,
    unwrap_table,
)
from onceflow.engine.topology.code_hints import find_reachable_objects
from onceflow.engine.topology.possible_uses import find_possible_uses
from onceflow.engine.topology.start_up import StartUp
from onceflow.engine.topology.table_reads import find_tables_only_read, find_tables_written
from onceflow.environment import env
from onceflow.errors import ConfigError

_ADVICE: Final = (
    "No records were processed. Pass a list of this application's tables, topics and agents, or of "
    "the names of tables and topics. See 'onceflow docs topology'."
)


def parse_uses(uses: object, owner: str) -> tuple[object, ...] | None:
    """Return the items of a ``uses=`` argument; raise `ConfigError` if it is not a list."""
    if uses is None:
        return None
    if isinstance(uses, str | CollectionT | WindowWrapperT) or not isinstance(uses, Iterable):
        raise ConfigError(f"{owner} has a uses= that is not a list. {_ADVICE}")
    return tuple(cast("Iterable[object]", uses))


def is_onceflow_function(function: Any) -> bool:
    """Return whether an agent or callback is None, or belongs to the engine, as in a join."""
    module = getattr(function, "__module__", "")  # A method of a list has none.
    return function is None or str(module).startswith("onceflow.engine.")


def _is_followed_global_table(source: Any) -> bool:
    return bool(getattr(source, "is_global", False) and source.materialized_topics)


class ExpectedEdges:
    """The edges that an application's declarations and code announce.

    Attributes:
        origins: Maps each edge to its origin.
        possible: The further edges that code without ``uses=`` may have. Only watermarks and the
            initial loads of global tables use them.
        declarations: Maps each of the user's processors to the names in its ``uses=``, or to None.
        only_read: Maps each table to those that the code of its callback only reads.
        late_topics: The topics for late records. The engine sends there, not the processors.
    """

    def __init__(self, app: Any, sources: Sequence[Any], start_up: StartUp) -> None:
        self._app, self._start_up = app, start_up
        self.origins: dict[Edge, EdgeOrigin] = {}
        self.declarations: dict[str, tuple[str, ...] | None] = {}
        self.only_read: dict[str, frozenset[str]] = {}
        self.late_topics = {each.late for each in sources}
        self._sources = {each.name: each for each in sources}
        self._names = {id(each): each.name for each in sources}
        self._code: dict[str, list[Any]] = {}
        for name, agent in app.agents.items():
            self._add_agent(AGENT + name, agent)
        for name, source in self._sources.items():
            if not is_onceflow_function(callback := getattr(source, "callback_function", None)):
                self._add(CALLBACK + name, [source.rows], EdgeOrigin.STRUCTURAL)
                self._add_user_code(CALLBACK + name, source.uses, [callback])
                self.origins.pop(Edge(CALLBACK + name, Access.USES, name), None)
                self.only_read[name] = find_tables_only_read(callback, sources)
        self.possible = {*self._iter_possible_edges()} if env.limit("hints", 1) else set[Edge]()

    @property
    def code(self) -> Mapping[str, Sequence[Any]]:
        """The user's functions and classes that each processor runs."""
        return self._code

    def find_writers(self, table: str) -> frozenset[str]:
        """Return the processors whose source shows that they write a table."""
        return frozenset(
            processor
            for processor, code in self._code.items()
            if any(table in find_tables_written(each, self._sources.values()) for each in code)
        )

    def narrow_possible_edges(self) -> bool:
        """Drop the edges that the start-up has ruled out since. Return whether there were any."""
        count = len(self.possible)
        if count and self._start_up.has_advanced():
            self.possible &= {*self._iter_possible_edges()}
        return len(self.possible) < count

    def _iter_possible_edges(self) -> Iterator[Edge]:
        sources = self._sources.values()
        has_event_time = any(each.follows_clock for each in sources)
        uses = [e for e in self.origins if e.access is Access.USES]
        named = {e.target for e in uses if e.processor in self.declarations}
        tables = {e.name for e in sources if e.follows_clock and e.fed_by is None}
        tables |= {e.name for e in sources if _is_followed_global_table(e)} - named
        if not (has_event_time or tables):
            return
        read = {e.target for e in self.origins if e.access is Access.READS and has_event_time}
        found = find_possible_uses(self._app, self._start_up, self._code, sources, read)
        for processor, (objects, topics) in found.items():
            if self.declarations[processor] is not None:
                continue
            edges = {edge for each in objects for edge in self._iter_edges(processor, each)}
            edges.update(Edge(processor, Access.SENDS, each) for each in topics)
            for edge in edges - self.origins.keys():
                if edge.access is Access.USES:
                    if edge.target in tables and processor != CALLBACK + edge.target:
                        yield edge
                elif edge.target in read and edge._replace(access=Access.READS) not in self.origins:
                    yield edge

    def _add_agent(self, processor: str, agent: Any) -> None:
        sinks = agent._sinks  # noqa: SLF001 - Faust has no other way
        for topic in get_topic_names(agent.channel):
            self.origins[Edge(processor, Access.READS, topic)] = EdgeOrigin.STRUCTURAL
        self._add(processor, [*agent.hidden_tables, *agent.after, *sinks], EdgeOrigin.STRUCTURAL)
        if is_onceflow_function(agent.fun):
            self._add(processor, agent.referenced_objects.objects, EdgeOrigin.STRUCTURAL)
        else:
            self._add_user_code(processor, agent.uses, [agent.fun, *sinks])
            self._code[processor].append(getattr(agent.channel, "value_type", None))

    def _add_user_code(
        self, processor: str, uses: Sequence[object] | None, functions: Sequence[Any]
    ) -> None:
        self.declarations[processor] = None
        self._code[processor] = [*functions]
        if uses is not None:
            edges = [edge for each in uses for edge in self._resolve_declared(processor, each)]
            self.declarations[processor] = tuple(sorted({edge.target for edge in edges}))
            self.origins = dict.fromkeys(edges, EdgeOrigin.DECLARED) | self.origins
        elif env.limit("hints", 1):  # The simulation switches them off.
            for function in functions:
                found = find_reachable_objects(function, self._sources.values())
                self._add(processor, found, EdgeOrigin.HINT)

    def _resolve_declared(self, processor: str, item: object) -> list[Edge]:
        if isinstance(item, str):
            return [Edge(processor, Access.USES if item in self._sources else Access.SENDS, item)]
        if edges := [*self._iter_edges(processor, item)]:
            return edges
        raise ConfigError(f"The uses= of {describe_processor(processor)} has {item!r}. {_ADVICE}")

    def _add(self, processor: str, objects: Iterable[Any], origin: EdgeOrigin) -> None:
        for each in objects:
            for edge in self._iter_edges(processor, each):
                is_input = edge._replace(access=Access.READS) in self.origins
                if edge.access is Access.USES or isinstance(each, AgentT) or not is_input:
                    self.origins.setdefault(edge, origin)

    def _iter_edges(self, processor: str, target: Any) -> Iterator[Edge]:
        if (table := self._names.get(id(unwrap_table(target)))) is not None:
            yield Edge(processor, Access.USES, table)
        for topic in get_send_targets(target):
            yield Edge(processor, Access.SENDS, topic)
