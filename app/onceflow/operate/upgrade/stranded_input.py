"""Finds input that a standby has consumed, but that will never reach the tables that it rebuilds.

Such records wait in an internal topic whose reader was renamed or removed during the upgrade.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from onceflow.decisions.harms import Harm, HarmName
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.engine.runtime.topology_description import may_be_internal_topic
from onceflow.engine.runtime.unread_records import count_unread_records
from onceflow.operate.progress_reporting import pluralize

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.operate.upgrade.version_state_reader import VersionSnapshot


async def find_stranded_input(clients: KafkaClients, standby: VersionSnapshot) -> list[Harm]:
    """Return a harm for each such topic."""
    plan, manifest, own = standby.plan, standby.manifest, f"{standby.name}-"
    if plan is None or manifest is None or not plan.computed:
        return []
    topics = {each for each in standby.former_topics if may_be_internal_topic(each, own)}
    unread = await count_unread_records(clients, NO_METADATA, topics)
    return [
        Harm(HarmName.SKIPPED_INPUT, _describe(standby.name, topic, count))
        for topic, count in sorted(unread.items())
    ]


def _describe(standby: str, topic: str, count: int) -> str:
    return (
        f"{standby} no longer reads {topic}, where up to {pluralize(count, 'record')} of its input "
        "remain. A table that is rebuilt from them lacks these records. Stop the workers of "
        f"{standby}, run 'onceflow reset MODULE:APP --execute' for it, and start them again."
    )
