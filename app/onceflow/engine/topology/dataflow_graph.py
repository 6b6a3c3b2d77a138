"""Which topics, agents, tables and callbacks of an application feed each other.

Built from their code when the worker starts. What a stream finds out later, such as the topic of a
``group_by``, is added by `Graph.add_origins`. There are two answers to most questions: what the
code names, which is enough to show it, and what it may reach, which must not miss anything.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from faust.types import AgentT, AppT

from onceflow.engine.clients.components import components_of
from onceflow.engine.topology.agent_inspection import (
    Connections,
    Mentioned,
    callback_sends,
    connections_of,
    reached_by,
    tables_in,
    topic_names,
)
from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context


class Causes(NamedTuple):
    """What makes the application send to one of its own topics.

    Fields:
        topics: whose records do, also by way of a table that closes a window.
        later_ms: how much later than its event time a record may be sent.
    """

    topics: frozenset[str]
    later_ms: int


class DeclaredTable(Protocol):
    """The properties of a table from which the graph derives its edges."""

    name: str

    @property
    def followed(self) -> frozenset[str]:
        """The topics from which the table is materialized."""
        ...

    @property
    def follows_clock(self) -> bool:
        """Whether the watermark closes the table's windows or fires its timers."""
        ...

    @property
    def callback_function(self) -> object:
        """The callback for closed windows or due timers, or None."""
        ...

    @property
    def called_later_ms(self) -> int:
        """How long after a row's event time the callback may run."""
        ...

    @cached_property
    def mentioned(self) -> Mentioned:
        """The objects that the code of the callback refers to."""
        ...


class DeclaredState(Protocol):
    """Lists tables and aggregates; implemented by `tables.state_registry.StateRegistry`."""

    @property
    def aggregates(self) -> Sequence[object]:
        """The columnar aggregates."""
        ...

    def tables(self) -> Sequence[DeclaredTable]:
        """Return the tables."""
        ...

    def sources(self) -> Sequence[object]:
        """Return the tables, then the aggregates."""
        ...


class Graph:
    """The connections of one application.

    Fields:
        origins: per topic that streams of the app go through, as by ``group_by``, the topics that
            its records come from.
        caused: the topics of `find_causes`, for the sender.
        groupings: the ``key`` and ``partitions`` arguments of each `App.group_by`, by agent name.
    """

    def __init__(self, context: Context, state: DeclaredState, caused: set[str]) -> None:
        self.caused = caused
        self.origins: dict[str, set[str]] = {}
        self.groupings: dict[str, tuple[object, int | None]] = {}
        self._context = context
        self._state = state
        self._feeds: dict[int, frozenset[str]] = {}
        self._causes: dict[str, Causes] | None = None
        self._topics_known = 0

    @property
    def _agents(self) -> Mapping[str, Any]:
        return self._context.app.agents

    # -- what the code names --

    def connections(self, agent: Any) -> Connections:
        """Return the topics and tables that the code of an agent names."""
        return connections_of(agent, self._state.sources())

    def sent_by(self, source: Any) -> list[str]:
        """Return the topics that a table or aggregate sends to, by itself or by a callback."""
        sent_to = (
            [name for each in source.outputs.values() for name in topic_names(each.topic)]
            if source in self._state.aggregates
            else callback_sends(source)
        )
        return [*sent_to, *filter(None, [source.late])]

    def sends(self) -> set[str]:
        """Return the topics that the application sends to, as far as its code names them."""
        agents = [self.connections(agent).sends for agent in self._agents.values()]
        return set[str]().union(*agents, *map(self.sent_by, self._state.sources()))

    def written_by_agents(self) -> dict[str, set[str]]:
        """Return per agent the changelogs and outputs of the tables and aggregates that it uses."""
        return {
            name: set().union(*map(self._written_by, self.connections(agent).tables))
            for name, agent in self._agents.items()
        }

    def _written_by(self, source: Any) -> set[str]:
        outputs = source.outputs if source in self._state.aggregates else {}
        sent_to = [name for each in outputs.values() for name in topic_names(each.topic)]
        return {str(source.changelog_topic_name), *sent_to}

    def sources_of_tables(self) -> dict[str, set[str]]:
        """Return per table or aggregate the topics of the agents that use it.

        Agents that use a table on a stream derived by ``group_by`` or ``through`` are left out:
        which topic's records reach it is known only when they run. Tables that follow topics have
        only these.
        """
        found: dict[str, set[str]] = {}
        unknown: set[str] = set()
        for agent in self._agents.values():
            connections = self.connections(agent)
            names = {str(table.name) for table in connections.tables}
            if agent.mentioned.has_derived_streams or not connections.reads:
                unknown |= names.difference([str(each.name) for each in agent.joining])
            for name in names:
                found.setdefault(name, set()).update(connections.reads)
        followed = {
            table.name: set(table.followed) for table in self._state.tables() if table.followed
        }
        return {name: each for name, each in found.items() if name not in unknown} | followed

    # -- what the code may reach --

    @cached_property
    def reached(self) -> Mapping[str, list[Any] | None]:
        """Per agent the tables, topics and agents that its code can reach; None if unknown."""
        return {
            name: self._reach([agent.fun, *agent.joining, *agent._sinks])  # noqa: SLF001 - Faust has no other way
            for name, agent in self._agents.items()
        }

    def _reach(self, functions: Iterable[Any]) -> list[Any] | None:
        sources, found = self._state.sources(), list[Any]()
        for function in functions:
            reached = reached_by(function, sources)
            if reached is None:
                return None
            found += reached
        return found

    @cached_property
    def reached_by_callbacks(self) -> list[Any] | None:
        """What ``on_window_close`` and ``on_due`` of the application's tables can reach."""
        callbacks = [each.callback_function for each in self._state.tables()]
        return self._reach([each for each in callbacks if not is_ours(each)])

    def used_by_callback(self, table: Any) -> list[Any]:
        """Return the other tables that a table's callback uses, as far as its code shows."""
        tables = self._state.tables()
        reached = {id(each) for each in self._reach([table.callback_function]) or ()}
        reached |= {id(each) for each in tables_in(table.mentioned, tables)}
        return [each for each in tables if id(each) in reached and each is not table]

    # -- event time --

    def add_origins(self, topics: Iterable[str], sources: Iterable[str]) -> None:
        """Record that streams carry the records of ``sources`` on to ``topics``."""
        added = {*sources}
        for topic in topics:
            if not added <= self.origins.get(topic, frozenset()):  # else an agent began again
                self._feeds.clear()
                self._causes = None
            self.origins.setdefault(topic, set()).update(added)
            if topic in self.before(self.origins[topic]) and self._context.has_event_time:
                raise ConfigError(
                    f"The topology has a cycle: records of {topic} return to that topic through "
                    "group_by() or through(). Its watermark could never advance, so tables with "
                    "grace=, session windows, joins and timers would wait forever. No records were "
                    "processed. Replace one group_by() or through() with an agent that calls "
                    f"send() on {topic}."
                )

    def before(self, topics: Iterable[str]) -> set[str]:
        """Return these topics, and all whose records streams carry on to them."""
        return _upstream(topics, self.origins)

    def upstream(self, topics: Iterable[str]) -> set[str]:
        """Return these topics, and all whose records the application's own ones in them follow."""
        causes = {topic: each.topics for topic, each in self.find_causes().items()}
        return _upstream(topics, causes, self.origins)

    def downstream(self, source: Any) -> set[str]:
        """Return the topics that the results of a table or aggregate can reach, by any path."""
        steps = [({name for name, _ in found}, {topic}) for topic, found in self._sent().items()]
        steps += [(sources, {topic}) for topic, sources in self.origins.items()]
        steps += [({*self.feeds(e)}, self._results_of(e, set())) for e in self._state.sources()]
        targets: dict[str, set[str]] = {}
        for sources, topics in steps:
            for name in sources:
                targets.setdefault(name, set()).update(topics)
        return _upstream(self._results_of(source, set()), targets)  # the edges are reversed

    def _results_of(self, source: Any, seen: set[int]) -> set[str]:
        """Return the topics that get the results of closed windows, also through other tables."""
        seen.add(id(source))
        if source in self._state.aggregates:
            return {
                each for each in self._context.partition_counts if source.sends_results_to({each})
            }
        if is_ours(source.callback_function):
            return set()
        reached = self._reach([source.callback_function])
        found: set[str] = set()
        for each in source.mentioned.objects if reached is None else reached:
            if id(each) not in seen and any(each is other for other in self._state.sources()):
                found |= self._results_of(each, seen)
            found.update(topic_names(each.channel if isinstance(each, AgentT) else each))
        return found

    @cached_property
    def result_topics(self) -> frozenset[str]:
        """The topics to which callbacks of windows, sessions and timers send, including joins'."""
        tables = [each for each in self._state.tables() if each.follows_clock]
        return frozenset[str]().union(
            *(self._results_of(each, set()) for each in tables), *map(callback_sends, tables)
        )

    def _renew(self) -> None:
        """Forget what was found while Kafka had not yet described all topics."""
        count = len(self._context.partition_counts)
        if count != self._topics_known:
            self._topics_known = count
            self._feeds.clear()
            self._causes = None

    def feeds(self, table: Any) -> frozenset[str]:
        """Return the topics whose records may change a table: its windows wait for them.

        Where that cannot be seen in the code, these are all topics.
        """
        self._renew()
        known = self._feeds.get(id(table))
        if known is None:
            found = self._fed_by(table, set()) or self._context.partition_counts
            known = self._feeds[id(table)] = frozenset(found)
        return known

    def find_causes(self) -> Mapping[str, Causes]:
        """The topics that agents and callbacks send to, and that feed tables with a clock.

        Causes that lie behind the topic itself are left out: nothing can wait for them.
        """
        self._renew()
        if self._causes is None:
            sent = self._sent()
            feeding = [self.feeds(each) for each in self._state.tables() if each.follows_clock]
            sources = {topic: {name for name, _ in found} for topic, found in sent.items()}
            self._causes = {}
            for topic in _upstream(set().union(*feeding), sources, self.origins) & sent.keys():
                found = {
                    name: later_ms
                    for name, later_ms in sent[topic]
                    if topic not in _upstream({name}, sources, self.origins)
                }
                if found:
                    self._causes[topic] = Causes(frozenset(found), max(found.values()))
            self.caused.clear()
            self.caused.update(self._causes)
        return self._causes

    def _sent(self) -> dict[str, set[tuple[str, int]]]:
        """Return per topic that the application reads what it sends there for, and how late."""
        found: dict[str, set[tuple[str, int]]] = {}

        def note(objects: Iterable[Any], sources: Iterable[str], later_ms: int) -> None:
            for each in objects:
                for topic in topic_names(each.channel if isinstance(each, AgentT) else each):
                    if topic in self._context.partition_counts and topic not in self.origins:
                        found.setdefault(topic, set()).update((name, later_ms) for name in sources)

        for name, agent in self._agents.items():
            reached = self.reached[name]
            named = [*agent.mentioned.objects, *agent._sinks]  # noqa: SLF001 - as above
            note(named if reached is None else reached, self._read_by(agent), 0)
        for table in self._state.tables():
            callback = table.callback_function
            if callback is not None and not is_ours(callback):
                reached = self._reach([callback])
                named = table.mentioned.objects if reached is None else reached
                note(named, self.feeds(table), table.called_later_ms)
        return found

    def _fed_by(self, table: Any, seen: set[int]) -> set[str]:
        if table.fed_by is not None or table.followed:
            return {*(table.fed_by or ()), *table.followed}
        seen.add(id(table))
        found: set[str] = set()
        has_writer = False
        for name, agent in self._agents.items():
            reached = self.connections(agent).tables if is_ours(agent.fun) else self.reached[name]
            if reached is None or any(each is table for each in reached):
                found |= self._read_by(agent)
        for other in self._state.tables():
            callback = other.callback_function
            if other is table or is_ours(callback):
                continue
            reached = self._reach([callback])
            if reached is None or any(each is table for each in reached):
                has_writer = True  # if it was seen, its topics were found on another path
                found |= set() if id(other) in seen else self._fed_by(other, seen)
        return found if found or has_writer else {*self._context.partition_counts}

    def _read_by(self, agent: Any) -> set[str]:
        """Return the topics whose records an agent gets, also behind several ``group_by``."""
        reads = topic_names(agent.channel)
        if not reads:  # a channel in memory, which any agent may fill
            return {*self._context.partition_counts}
        derived = [
            topic
            for topic in self.origins
            if agent.mentioned.has_derived_streams and not self.before({topic}).isdisjoint(reads)
        ]
        return {*reads, *derived}


def may_be_shared(graph: Graph, table: Any, agents: Mapping[str, Any]) -> bool:
    """Return whether two agents of the same topic may use a table, as far as their code shows."""
    readers = Counter(
        topic
        for name, agent in agents.items()
        if (reached := graph.reached[name]) is None or any(each is table for each in reached)
        for topic in topic_names(agent.channel)
    )
    return any(count > 1 for count in readers.values())


def _upstream(topics: Iterable[str], *sources: Mapping[str, Iterable[str]]) -> set[str]:
    """Return these topics, and all that they follow from."""
    found, waiting = set[str](), {*topics}
    while waiting:
        found |= waiting
        waiting = {name for each in waiting for of in sources for name in of.get(each, ())} - found
    return found


def is_ours(function: Any) -> bool:
    """Return whether a function is part of onceflow, and so uses no table but its own."""
    if function is None:
        return True
    # A method of a list has no module.
    return hasattr(function, "__module__") and str(function.__module__).startswith("onceflow.")


def graph_of(app: AppT) -> Graph:
    """Return the graph of an app whose broker is ``onceflow://``."""
    return components_of(app)[Graph]
