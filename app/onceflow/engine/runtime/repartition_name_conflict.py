"""Detects workers of one application whose repartition topics have different names."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from onceflow.engine.metadata.store import NO_METADATA
from onceflow.engine.runtime.unread_records import count_unread_records
from onceflow.errors import OnceflowError, TopologyError
from onceflow.kafka.admin import GroupMember

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.worker_context import WorkerContext


def list_assigned_topics(members: Iterable[GroupMember]) -> set[str]:
    return {each.topic for member in members for each in member.partitions}


async def has_unprocessed_records(clients: KafkaClients, topics: Collection[str]) -> bool:
    return bool(await count_unread_records(clients, NO_METADATA, topics))


async def check_names_of_members(
    context: WorkerContext, clients: KafkaClients, members: Iterable[GroupMember]
) -> None:
    """Stop this worker if other members read its repartition topics under Faust's names.

    The group would assign both sets of topics independently, so that tasks would either stay
    incomplete or have two owners.
    """
    own = f"{context.app.conf.id}-"
    others = list_assigned_topics(members) - context.topology.partition_counts.keys()
    names = sorted(each for each in others if own + each in context.topology.repartition_topics)
    if not names:
        return
    with_id = [own + each for each in names]
    cause = (
        f"Other workers of {context.app.conf.id} have the behaviour of onceflow 0.2.0 or earlier. "
        f"They repartition through {', '.join(names)}, and this worker through "
        f"{', '.join(with_id)}, so it is stopping."
    )
    if await has_unprocessed_records(clients, with_id):
        raise TopologyError(
            f"{cause} Its topics hold records that the other workers never read. Stop the "
            "producers, let those workers catch up, stop them, and then start this worker again. "
            "See 'onceflow docs upgrading'."
        )
    raise OnceflowError(f"{cause} No data is lost. Start it again; it then uses their topics.")
