"""Finds the results that depend on the time zone in which a topic's event times are read."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from onceflow.columns.aggregate_spec import RECORD_TIMESTAMP
from onceflow.decisions.dataflow import Access, find_transitive_closure
from onceflow.engine.execution.local_time_guard import TimeUse
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.tables.timers import Timers
from onceflow.engine.tables.windowed_aggregate import WindowedAggregate

if TYPE_CHECKING:
    from onceflow.decisions.order.order_plan import OrderPlan
    from onceflow.engine.execution.timestamp_extraction import TimestampExtractor
    from onceflow.engine.intake.topic_registry import TopicRegistry
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry

type PlanListener = Callable[[OrderPlan, frozenset[str]], None]

_UNUSED: Final = TimeUse()


def describe_zone_effect(table: StoredTable | WindowedAggregate) -> str | None:
    """Return `TimeUse.zone_effect` for one table, or None if it does not use event time."""
    if isinstance(table, WindowedAggregate):
        grid = table.spec.grid if table.spec.timestamp == RECORD_TIMESTAMP else None
    elif table.windows is not None:
        grid = None if table.has_window_time_function else table.windows.grid
    else:
        return _describe_effect_without_grid(table)
    if grid is None:
        return None
    return "" if grid.is_regular else f"it decides in which window of {table.name} they count"


def _describe_effect_without_grid(table: StoredTable) -> str | None:
    if isinstance(table, Timers) and not table.is_internal:
        return f"it decides when the timers of {table.name} fire"
    if not table.follows_clock:
        return None
    has_ttl = table.kind.ttl_ms is not None and not table.is_internal
    return f"it decides when the entries of {table.name} expire" if has_ttl else ""


def with_time_uses(
    listener: PlanListener, state: StatefulOperatorRegistry, topics: TopicRegistry
) -> PlanListener:
    """Extend a listener of the dataflow graph, so that the timestamp extractors follow it too."""

    def on_change(order: OrderPlan, inheriting_topics: frozenset[str]) -> None:
        listener(order, inheriting_topics)
        extractors = topics.time_extractors
        uses = TimeUses(order, inheriting_topics, state.list_state_sources(), extractors)
        for each in dict.fromkeys(extractors.values()):
            each.set_uses(uses.find)

    return on_change


class TimeUses:
    """The uses of the event times of all topics with ``time=``, in one dataflow graph.

    Args:
        order: The plan of the graph.
        inheriting_topics: The topics where a send keeps the event time of its input.
        tables: The tables and aggregates.
        extractors: The timestamp extractors, by topic.
    """

    def __init__(
        self,
        order: OrderPlan,
        inheriting_topics: Collection[str],
        tables: Sequence[Any],
        extractors: Mapping[str, TimestampExtractor],
    ) -> None:
        self._order = order
        self._inheriting_topics = inheriting_topics
        self._tables = tables
        self._extractors = extractors

    def find(self, topic: str) -> TimeUse:
        return self._uses.get(topic, _UNUSED)

    @cached_property
    def _uses(self) -> Mapping[str, TimeUse]:
        found: dict[str, TimeUse] = {}
        for topics, place, effect in self._iter_places():
            sources = self._find_sources(topics)
            for topic in sources & self._extractors.keys():
                if not found.get(topic, _UNUSED).zone_effect:
                    own = effect or self._describe_meeting(topic, sources, place)
                    found[topic] = TimeUse(is_compared=True, zone_effect=own)
        flow = self._order.flow
        for table in (name for name, facts in flow.tables.items() if facts.has_event_time):
            for topic in self._find_sources(flow.get_feeds(table)):  # No feed may be known yet.
                found.setdefault(topic, TimeUse(is_compared=True))
        return found

    def _iter_places(self) -> Iterator[tuple[Iterable[str], str, str]]:
        """Yield the topics that reach each table or merge, its name, and its need for a zone."""
        for table in self._tables:
            if (effect := describe_zone_effect(table)) is not None:
                yield self._order.flow.get_known_feeds(table.name), table.name, effect
        for inputs in dict.fromkeys(self._order.merges.values()):
            yield {each.topic for each in inputs}, "a merge by event time", ""

    def _describe_meeting(self, topic: str, sources: Collection[str], place: str) -> str:
        own = self._extractors[topic]
        if others := [each for each in sources if self._extractors.get(each) is not own]:
            return f"they are compared with the times of {min(others)} in {place}"
        if own.has_several_sources:
            return f"they are compared with the times of the topic's other event types in {place}"
        return ""

    def _find_sources(self, topics: Iterable[str]) -> set[str]:
        """Return the topics in which the records that reach ``topics`` got their event times."""
        upstream = self._upstream_topics
        reached = find_transitive_closure(topics, upstream)
        return {e for e in reached if not upstream.get(e)}

    @cached_property
    def _upstream_topics(self) -> Mapping[str, set[str]]:
        """Maps each topic to those from which its records inherit their event times."""
        flow, found = self._order.flow, defaultdict[str, set[str]](set)
        for topic in self._inheriting_topics:
            senders = flow.get_possible_processors(Access.SENDS, topic)
            found[topic].update(*map(flow.get_inputs, senders))
        for topic, sources in flow.sources.items():
            found[topic] |= sources.topics
        for topic, origins in flow.origins.items():
            found[topic] |= origins
        return {e: each - {e} for e, each in found.items() if e not in self._extractors}
