"""Checks that the topics which carry an input's records accept what that input accepts.

The findings are warnings, because an input may allow larger records than it ever gets.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping

from onceflow.decisions.dataflow import find_transitive_closure
from onceflow.engine.clients.size_limit_inheritance import BROKER_DEFAULT_BYTES
from onceflow.engine.clients.topic_creation import ROWS_SUFFIX, format_alter_command
from onceflow.engine.runtime.topology_description import EdgeKind, TopicRole, Topology
from onceflow.kafka.record_size import TOPIC_LIMIT_CONFIG, RecordSizeLimit
from onceflow.operate.check.rules import (
    AppKafkaState,
    CheckFindingFactory,
    Finding,
)

_SHARED_ROLES = frozenset({TopicRole.DEAD_LETTER, TopicRole.LATE})
"""The roles of the topics that may get the records of any input."""


def check_size_limits(
    facts: AppKafkaState,
    late_topics: Collection[str],
    options: Mapping[str, object],
    broker_settings: Mapping[str, str],
) -> Iterator[Finding]:
    """Compare existing topics, and the librdkafka ``options``, with the inputs' raised limits.

    A limit that all topics of the cluster have says nothing about the records of an input.
    """
    limits = {
        name: int(config[TOPIC_LIMIT_CONFIG])
        for name, config in facts.configs.items()
        if config and TOPIC_LIMIT_CONFIG in config
    }
    sources = _map_carriers_to_sources(facts.topology, late_topics)
    default_bytes = int(broker_settings.get("message.max.bytes", min(limits.values(), default=0)))
    raised = {
        name: limit_bytes
        for name, limit_bytes in limits.items()
        if name not in sources and limit_bytes > max(default_bytes, BROKER_DEFAULT_BYTES)
    }
    producer_bytes, above_producer = RecordSizeLimit("", options).producer_bytes, set[str]()
    for name in sorted(sources):
        inputs = sorted(find_transitive_closure({name}, sources) & raised.keys())
        source = max(inputs, key=raised.__getitem__, default=None)
        if source is None:
            continue
        if limits.get(name, raised[source]) < raised[source]:
            yield CheckFindingFactory("size-limits", name).warning(
                f"the topic accepts {limits[name]} bytes ({TOPIC_LIMIT_CONFIG}), but it gets data "
                f"from {source}, which accepts {raised[source]}: larger records are rejected",
                format_alter_command(
                    facts.brokers, name, {TOPIC_LIMIT_CONFIG: str(raised[source])}
                ),
            )
        # The producer's limit is raised for a large dead letter, and a late record is split.
        if _is_above(raised[source], producer_bytes) and not _is_shared_topic(facts, name):
            above_producer.add(source)
    for source in sorted(above_producer):
        yield CheckFindingFactory("size-limits", source).warning(
            f"the topic accepts {raised[source]} bytes, but the application can pass on only "
            f"{producer_bytes} (kafka.message.max.bytes): larger records fail",
            f'If records can be that large, set kafka={{"message.max.bytes": {raised[source]}}} '
            "or more. See 'onceflow docs size-limits'.",
        )


def _is_above(topic_bytes: int, producer_bytes: int) -> bool:
    """A topic is commonly given a little more than its producers, as with Kafka's defaults."""
    return topic_bytes > producer_bytes * 1.05


def _is_shared_topic(facts: AppKafkaState, name: str) -> bool:
    return any(e.name == name and e.roles[0] in _SHARED_ROLES for e in facts.topology.topics)


def _map_carriers_to_sources(topology: Topology, late: Collection[str]) -> dict[str, set[str]]:
    """Map each topic to which the engine copies records to the topics that they come from."""
    inputs = defaultdict[str, set[str]](set)
    for edge in topology.edges:
        if edge.kind is EdgeKind.READS:
            inputs[edge.end].add(edge.start.partition(":")[2])
    sources: dict[str, set[str]] = {}
    joined = topology.joined
    for table in topology.tables:
        node = f"table:{table.name}"
        inputs[node] = {*(table.follows or topology.get_table_source_topics(table))}
        if table.follows or node in joined:  # Other tables hold what the code computes.
            sources[table.changelog] = inputs[node]
    carriers = {*late}
    for topic in topology.topics:
        if _SHARED_ROLES.intersection(topic.roles):
            sources[topic.name] = {*topology.read_topics}
        elif topic.is_own and not topic.name.endswith(ROWS_SUFFIX):
            carriers.add(topic.name)
    for edge in topology.edges:
        name = edge.end.removeprefix("topic:")
        if edge.kind in (EdgeKind.SENDS, EdgeKind.REPARTITIONS) and name in carriers:
            sources.setdefault(name, set()).update(inputs[edge.start])
    return sources
