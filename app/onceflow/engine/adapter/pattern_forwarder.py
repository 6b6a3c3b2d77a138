"""Repartitions the topics of a pattern that lack the partition count of its tables.

An internal agent copies their records by key to one repartition topic, which the pattern reads in
their place. The rest of the engine sees the same graph as behind ``app.group_by()``. Neither the
agent nor the topic exists before a topic needs them; `PatternResolver` decides that.
"""

from __future__ import annotations

from functools import cached_property
from typing import Any

import faust

from onceflow.decisions.topic_patterns import MatchedTopics
from onceflow.engine.adapter.repartition import forward_unchanged, readdress_key_header
from onceflow.engine.clients.topic_creation import (
    REPARTITION_CONFIG,
    clear_declared_partition_counts,
)
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.stores.partition_check import (
    ANY_PARTITIONER,
    CANDIDATES,
    MURMUR2,
    find_partitioners,
)
from onceflow.engine.stores.placement_rules import PARTITIONER
from onceflow.ids import Partition


class _KeyPlacer:
    """Chooses the partition in which the pattern's tables have a key.

    Until they have ruled out all other partitioners, the choice is that of the record's producer.
    `PartitionCheck` rejects a wrong one before a table is used.
    """

    def __init__(self, app: Any, target: str) -> None:
        self._runtime = get_runtime(app)
        self._target = target

    @cached_property
    def _tables(self) -> list[str]:
        groups = self._runtime.dependence.list_copartitioned_groups()
        return [table for each in groups if self._target in each.topics for table in each.tables]

    def choose_partition(self, key: bytes | None, source: Partition) -> int:
        counts, rules = self._runtime.topic_creator.partition_counts, self._runtime.placement_rules
        if key is None:
            return source.number % counts[self._target]
        rules.load()
        left = ANY_PARTITIONER.intersection(
            *[rules.get_rule(each).get(PARTITIONER, ANY_PARTITIONER) for each in self._tables]
        )
        left = left & find_partitioners(key, source.number, counts[source.topic]) or left
        return CANDIDATES[min(left & MURMUR2 or left or MURMUR2)](key, counts[self._target])


def declare_forwarder(app: Any, pattern: MatchedTopics) -> Any:
    """Declare a pattern's repartition topic, and return the agent that writes it."""
    runtime, name = get_runtime(app), pattern.repartition_topic
    raw = {"key_type": bytes, "key_serializer": "raw", "value_type": bytes}
    raw |= {"value_serializer": "raw", "allow_empty": True}
    policies = {
        each.policy for each in app.agents.values() if getattr(each.channel, "topics", 0) is pattern
    }
    pattern.register(name)
    pattern.forwarded = MatchedTopics(pattern.regex, pattern.placeholder)
    target = app.topic(name, internal=True, config=REPARTITION_CONFIG, **raw)
    clear_declared_partition_counts(app, [name], like=pattern.placeholder)
    runtime.context.topology.repartition_topics.add(name)
    runtime.context.topology.original_topics[name] = None
    runtime.graph.sortable.add(name)
    runtime.graph.add_forwarding_edges([name], pattern.forwarded)

    async def forward(stream: Any) -> None:
        placer = _KeyPlacer(stream.app, target.get_topic_name())
        async for event in stream.events():
            key = event.batch.run.keys[event.index]
            number = placer.choose_partition(key, event.batch.partition)
            await forward_unchanged(event, name, key, number, readdress_key_header(event, name))

    agent = faust.App.agent(
        app,
        type(target)(app, topics=pattern.forwarded, **raw),
        name=name.removeprefix(f"{app.conf.id}-"),
        # It fails only on a record without an event time, as the pattern's agents would.
        error_policy=policies.pop() if len(policies) == 1 else None,
    )(forward)
    runtime.context.topology.may_sort = runtime.graph.may_sort()
    return agent
