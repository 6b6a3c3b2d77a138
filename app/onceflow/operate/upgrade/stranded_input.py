"""Finds input that a standby has consumed, but that will never reach the tables that it rebuilds.

Such records wait in an internal topic whose reader was renamed or removed during the upgrade.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from onceflow.decisions.dataflow import AGENT, Access
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.engine.runtime.topology_description import may_be_internal_topic
from onceflow.engine.runtime.unread_records import count_unread_records
from onceflow.operate.progress_reporting import pluralize

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.operate.upgrade.version_state_reader import VersionSnapshot


async def find_stranded_input(
    clients: KafkaClients, standby: VersionSnapshot
) -> list[tuple[str, bool]]:
    """Return a message for each such topic, and whether a rebuilt table certainly lacks records.

    That is certain if the topic belongs to an agent that writes such a table. Any other reader may
    have been removed on purpose.
    """
    plan, manifest, own = standby.plan, standby.manifest, f"{standby.name}-"
    if plan is None or manifest is None or not plan.computed:
        return []
    topics = {each for each in standby.former_topics if may_be_internal_topic(each, own)}
    writers = {
        each.edge.processor
        for each in manifest.edges
        if each.edge.access is Access.WRITES and each.edge.target in plan.computed
    }
    prefixes = tuple(f"{own}{name}-" for name in manifest.agents if AGENT + name in writers)
    unread = await count_unread_records(clients, NO_METADATA, topics)
    return [
        (_describe(standby.name, topic, count), topic.startswith(prefixes))
        for topic, count in sorted(unread.items())
    ]


def _describe(standby: str, topic: str, count: int) -> str:
    return (
        f"{standby} no longer reads {topic}, where up to {pluralize(count, 'record')} of its input "
        "remain. A table that is rebuilt from them lacks these records. Stop the workers of "
        f"{standby}, run 'onceflow reset MODULE:APP --execute' for it, and start them again."
    )
