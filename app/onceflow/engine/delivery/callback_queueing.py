"""Chooses the callbacks whose rows pass through their topic under `callback_rows_queued`.

Releases up to 0.3.0 send all rows of callbacks through a topic, so no input waits for their sinks.
But another writer of a sink can overtake the rows in that topic. So an application of those
releases keeps the topic for each callback whose sinks can fail, and have no other writer.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from types import BuiltinMethodType, MethodType
from typing import Any, NamedTuple

from faust.types import AgentT, ChannelT

from onceflow.engine.topology.agent_inspection import get_destinations, get_topic_names
from onceflow.engine.topology.code_hints import CodeSearch


class _Writer(NamedTuple):
    """An agent with its sinks, or the code of a callback.

    Fields:
        targets: The ids and names that identify its sinks.
        search: The finished search of its code and its function sinks.
        topics: The topics that this code names.
    """

    agent: Any
    targets: set[object]
    search: CodeSearch
    topics: set[str]


def find_queued_topics(agents: Iterable[Any], tables: Sequence[Any]) -> frozenset[str]:
    """Return the rows topics through which all rows of their callbacks pass."""
    by_topic = {each.rows.get_topic_name(): each for each in tables if each.rows is not None}
    if not by_topic:
        return frozenset()
    writers = [_describe(each, [each.fun, *_list_functions(each)], tables) for each in agents]
    writers += [
        _describe(None, [e.callback_function], tables) for e in tables if e.closes_windows()
    ]
    of_rows = {
        topic: each
        for each in writers
        if each.agent is not None
        for topic in get_topic_names(each.agent.channel)
        if topic in by_topic
    }
    of_windows = [each.agent for topic, each in of_rows.items() if _has_windows(by_topic[topic])]

    def can_overtake(other: _Writer, own: _Writer) -> bool:
        # The results of different windows replace each other only in a sink with a key.
        has_key = any(getattr(each, "key", None) for each in _list_databases(own.agent))
        if own.agent in of_windows and other.agent in of_windows and not has_key:
            return False
        return _writes_to_sinks_of(other, own)

    return frozenset(
        topic
        for topic, own in of_rows.items()
        if own.agent.has_function_sinks or _list_databases(own.agent)
        if not any(can_overtake(each, own) for each in writers if each is not own)
    )


def identify_sinks(sinks: Sequence[Any]) -> set[object]:
    """Return values that are equal for sinks that are the same object, method or topic."""
    # Each access to a method creates another object, but these objects are equal.
    ids = (each if isinstance(each, MethodType | BuiltinMethodType) else id(each) for each in sinks)
    return {*ids, *(topic for each in sinks for topic in get_destinations(each))}


def _list_functions(agent: Any) -> list[Any]:
    sinks = agent._sinks  # noqa: SLF001 - Faust has no other way
    return [each for each in sinks if not isinstance(each, AgentT | ChannelT)]


def _has_windows(table: Any) -> bool:
    return table.callback == "on_window_close"


def _list_databases(agent: Any) -> list[Any]:
    return [*agent.participants, *agent.outbox_sinks]


def _describe(agent: Any, code: Sequence[Any], tables: Sequence[Any]) -> _Writer:
    targets = set[object]()
    if agent is not None:
        # Sinks with the same label may be different objects for one database table.
        labels = (e.label.rpartition(".")[2].lower() or type(e) for e in _list_databases(agent))
        targets = agent.sink_ids.union(labels)
    search = CodeSearch(code[0], tables, *code[1:])
    topics = {topic for each in search.run() for topic in get_destinations(each)}
    return _Writer(agent, targets, search, topics)


def _writes_to_sinks_of(other: _Writer, own: _Writer) -> bool:
    topics = [each for each in own.agent.sink_ids if isinstance(each, str)]
    is_named = any(map(other.search.has_met, [*topics, *_list_functions(own.agent)]))
    return is_named or bool(own.targets & other.targets or other.topics.intersection(topics))
