"""Finds the topics whose watermarks wait for each other, and decides when one of them is dormant.

Topics *meet* where they feed one event-time table, or send to one topic on the way to it. The
*peers* of a topic are the topics that it meets, itself or through its results. A topic is no peer
merely because it sends to the other: its Kafka timestamps may be live while its values are history.
The results of windows and timers are an exception (`map_result_sources`).

A *dormant* partition is read to its end, and has had no record for `get_dormant_after_ms`. It
follows its peers while they are live, as a quiet partition follows its topic (`topic_delay`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable
from functools import cache
from typing import Final

from onceflow.decisions.dataflow import CALLBACK, Access, Dataflow, find_transitive_closure
from onceflow.decisions.event_time.watermarks import (
    HOLD_MS_MAX,
    InputWatermark,
    PartitionIdleTimeout,
)

DORMANT_AFTER_MS: Final = 15_000
"""The longest pause in a load of historical data for which the windows of live topics wait."""


def _list_table_feeds(flow: Dataflow) -> set[frozenset[str]]:
    return {
        flow.get_feeds(name)
        for name, table in flow.tables.items()
        if table.has_event_time and (table.fed_by or flow.get_processors(Access.USES, name))
    }


def map_peers(flow: Dataflow) -> dict[str, frozenset[str]]:
    """Map each topic that an event-time table waits for to its peers, which include itself.

    Repartition topics have no watermarks of their own, so their sources stand in for them.
    """
    feeds = _list_table_feeds(flow)
    awaited = flow.find_upstream_topics(set[str]().union(*feeds))
    senders = {each.topics for topic, each in flow.sources.items() if topic in awaited}
    meetings = defaultdict[str, set[frozenset[str]]](set)
    for topics in feeds | senders:
        inputs = frozenset(find_transitive_closure(topics, flow.origins) - flow.origins.keys())
        for topic in flow.find_upstream_topics(topics) - flow.origins.keys():
            meetings[topic].add(inputs)

    @cache  # The many topics of a pattern share one set.
    def unite(groups: frozenset[frozenset[str]]) -> frozenset[str]:
        return frozenset[str]().union(*groups)

    return {topic: unite(frozenset(groups)) for topic, groups in meetings.items()}


def map_result_sources(flow: Dataflow, timed_by_value: Container[str]) -> dict[str, frozenset[str]]:
    """Map each topic that gets only the results of callbacks to the inputs that lead to them.

    After a backfill, such a topic has only old records until the next window closes, which can take
    a month. Its live inputs show that the history is over. A topic in ``timed_by_value`` has
    ``time=``, so its records need not have the time of their callback.
    """
    senders = {
        topic: each.topics
        for topic, each in flow.sources.items()
        if topic not in timed_by_value
        and all(e.startswith(CALLBACK) for e in flow.get_possible_processors(Access.SENDS, topic))
    }
    passed = senders.keys() | flow.origins.keys()
    return {
        topic: frozenset(find_transitive_closure(sources, senders, flow.origins) - passed)
        for topic, sources in senders.items()
    }


def find_topics_meeting(flow: Dataflow, topics: Iterable[str]) -> frozenset[str]:
    """Return all topics that an event-time table waits for if it waits for one of ``topics``."""
    wanted = {*topics}
    awaited = map(flow.find_upstream_topics, _list_table_feeds(flow))
    return frozenset[str]().union(*[each for each in awaited if not wanted.isdisjoint(each)])


def get_dormant_after_ms(
    at: InputWatermark, idle_timeout: PartitionIdleTimeout, *, has_senders: bool
) -> int:
    """Return for how long a partition must have had no record before it follows its peers.

    A producer that is known to deliver with a delay, such as a file every five minutes, gets its
    idle timeout. The records that it has delivered must span that time, so that one late record is
    no such evidence. Nor is a delay that no table would wait for: those records are history.

    The watermark of a topic that the application writes is limited by its senders anyway.
    """
    if idle_timeout.is_exact or has_senders:
        return idle_timeout.idle_after_ms
    is_delayed = bool(at.ages_ms) and at.delay_ms <= HOLD_MS_MAX
    delay_ms = min(at.delay_ms, at.sampled_span_ms) if is_delayed else 0
    return max(DORMANT_AFTER_MS, idle_timeout.max_hold_back_ms(delay_ms))
