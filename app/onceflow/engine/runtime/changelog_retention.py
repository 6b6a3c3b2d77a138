"""Keeps Kafka's retention and compaction from deleting state from the changelogs."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.engine.clients.topic_correction import plan_changelog_correction
from onceflow.engine.clients.topic_creation import (
    RETAIN_FOREVER,
    can_retention_delete_live_keys,
    format_alter_command,
)
from onceflow.engine.stores.store_manager import SET_LAYOUTS
from onceflow.engine.tables.global_table import ReplicatedTable
from onceflow.errors import TopologyError
from onceflow.ids import Partition
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.clients.topic_durability import TopicDurabilityGuard
    from onceflow.engine.stores.state_source import StateSource
    from onceflow.engine.stores.store_manager import StoreManager

log = EventLogger(__name__)


@dataclass(eq=False)
class ChangelogRetentionGuard:
    """Corrects the cleanup policy and the retention of changelogs, or refuses to run."""

    durability: TopicDurabilityGuard
    stores: StoreManager
    offset_backup: OffsetBackup

    def __post_init__(self) -> None:
        self._warned: set[str] = set()

    async def keep_state(self, source: StateSource, config: Mapping[str, str]) -> None:
        """Let the changelog of ``source``, which has ``config``, keep what a restore needs."""
        topic = source.changelog_topic_name
        is_set = source.layout in SET_LAYOUTS
        if is_set and "compact" in config.get("cleanup.policy", ""):
            command = format_alter_command(
                self.durability.topic_creator.brokers, topic, RETAIN_FOREVER
            )
            raise TopologyError(
                f"The changelog {topic} of the set table {source.name} is compacted, but a set "
                "table needs every operation in its changelog. Compaction has removed set members "
                "or will do so, and workers will not run with this setting. Change it with "
                f"'{command}'. If the topic has been compacted "
                "for a long time, also rebuild the sets from their input."
            )
        if not can_retention_delete_live_keys(config):
            return
        plan = self.durability.topic_creator.find_plan(topic)
        declared = plan.config if plan else {}
        wanted = plan_changelog_correction(config, declared, is_log_of_operations=is_set)
        # Another program may own the topic that a global table names as its changelog.
        is_foreign = isinstance(source, ReplicatedTable) and "cleanup.policy" not in declared
        if wanted and not is_foreign and not await self._has_unrecorded_loss(topic):
            await self.durability.correct(topic, config, wanted)
        elif topic not in self._warned:
            self._warned.add(topic)
            log.warning(
                LogEvent.CHANGELOG_CONFIG,
                table=source.name,
                topic=topic,
                cleanup_policy=config["cleanup.policy"],
                retention_ms=config.get("retention.ms"),
                retention_bytes=config.get("retention.bytes"),
                meaning="retention deletes records that the table still needs from the changelog; "
                "the next restore would lack them",
            )

    async def _has_unrecorded_loss(self, topic: str) -> bool:
        """Return whether only a changelog's retention shows that its deleted records were state.

        A correction would then hide the loss from the restore, which stops the worker for it.
        """
        admin = self.durability.clients.admin
        count = sum(e.partition_count for e in (await admin.describe_topics([topic])).values())
        marks = await admin.fetch_watermarks([Partition(topic, n) for n in range(count)])
        if not any(each.low for each in marks.values()):
            return False
        inspector = await self.stores.create_inspector()
        statuses = await inspector.fetch_statuses(marks, await self.offset_backup.refresh())
        return any(e.has_lost_head and not (e.checkpoint or e.repair) for e in statuses.values())
