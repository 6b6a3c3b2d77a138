"""Creates the topics that a command needs to give state to an application that has never run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from onceflow.engine.clients.topic_creation import REPARTITION_CONFIG, TopicCreationPlan
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.topology_description import TopicRole, describe_topology


async def predict_topics(app: Any, counts: Mapping[str, int] | None = None) -> dict[str, int]:
    """Return the partition counts that workers would use for the inputs and changelogs.

    ``counts`` applies to the missing topics that declare no count. Nothing is changed in Kafka.
    """
    runtime = get_runtime(app)
    creator = runtime.topic_creator
    creator.inherited_counts = counts or {}
    topology = describe_topology(runtime)
    names = topology.read_topics | {each.changelog for each in topology.tables}
    names |= {each.name for each in topology.topics if TopicRole.REPARTITION in each.roles}
    await creator.predict_partition_counts(names)
    return {
        each.name: creator.partition_counts.get(each.name, each.partitions)
        for each in describe_topology(runtime).topics
        if each.name in names
    }


async def create_missing_topics(app: Any, topics: Mapping[str, int]) -> None:
    """Create the offset backup topic, and ``topics`` with these partition counts."""
    runtime = get_runtime(app)
    creator = runtime.topic_creator
    # Only `Stream.group_by` declares its topic after the agents have started.
    undeclared = TopicCreationPlan(None, None, REPARTITION_CONFIG, is_internal=True)
    for name, count in topics.items():
        plan = creator.plans.get(name, undeclared)
        creator.plans[name] = plan._replace(partitions=count, like=())
    await creator.require_topics(sorted(topics))
    await runtime.offset_backup.declare_topic()
