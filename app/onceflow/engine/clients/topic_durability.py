"""Keeps Kafka from losing or deleting the records of the application's own topics.

An administrator, Faust or the brokers may have created such a topic with other settings than a
worker would. A worker corrects them if its ACLs allow that, and otherwise refuses to run. A setting
that the program declares is left alone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from onceflow.engine.clients.topic_correction import try_set_topic_config
from onceflow.engine.clients.topic_creation import RETAIN_FOREVER, format_alter_command
from onceflow.engine.context.worker_context import DENIAL_S_MAX
from onceflow.environment import env
from onceflow.errors import ConfigError, TopologyError
from onceflow.kafka.replication import IN_SYNC_CONFIG, REPLICATION_REMEDY, build_in_sync_config
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.topic_creation import TopicCreator
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.kafka.admin import TopicDescription

log = EventLogger(__name__)

_RETRY_S: Final = 1.0
"""The pause before a worker repeats a correction whose error may pass."""

_STARTUP_RETRY_S_MAX: Final = 5.0
"""How long a starting worker does so. Its error is most likely a missing ACL."""


@dataclass(eq=False)
class TopicDurabilityGuard:
    """Checks and corrects the replication and the retention of the application's own topics."""

    context: WorkerContext
    clients: KafkaClients
    topic_creator: TopicCreator

    def __post_init__(self) -> None:
        self.has_started = False
        """Whether the worker has once found or made all of these settings right."""

    async def fetch_configs(self, names: Collection[str]) -> dict[str, dict[str, str]]:
        """Return the configs that the brokers disclose. A denied topic does not hide the others."""
        fetch = self.clients.features.fetch_topic_configs
        configs = await fetch(names)
        if not configs and len(names) > 1:
            for each in await asyncio.gather(*(fetch([name]) for name in sorted(names))):
                configs |= each
        return configs

    async def check_replication(self, inputs: Collection[str], own: Collection[str]) -> None:
        """Refuse own topics that have one replica beside a replicated input.

        Those with three replicas get ``min.insync.replicas=2``, if the brokers allow it.
        """
        creator = self.topic_creator
        found = await self.clients.admin.describe_topics({*inputs, *own})
        found |= await self._describe_queues()
        ours = {name: each for name, each in found.items() if name in own or name not in inputs}
        plans = {name: creator.find_plan(name) for name in ours}
        replicated = [n for n, e in found.items() if n not in ours and e.replication_factor > 1]
        single = [
            name
            for name, plan in plans.items()
            if ours[name].replication_factor == 1
            and creator.replication_factor(plan.replicas if plan else None) != 1
        ]
        if replicated and single:
            raise ConfigError(
                f"The input {min(replicated)} is replicated, but these topics of the application "
                f"have one replica: {', '.join(sorted(single))}. The loss of one broker would lose "
                f"their records. No records were processed. {REPLICATION_REMEDY}"
            )
        names = [
            name
            for name, plan in plans.items()
            if build_in_sync_config(ours[name].replication_factor)
            and not (plan and IN_SYNC_CONFIG in plan.config)
        ]
        for name, config in (await self.fetch_configs(names)).items():
            wanted = build_in_sync_config(ours[name].replication_factor, config)
            if wanted and (refusal := await try_set_topic_config(self.clients, name, wanted)):
                action = format_alter_command(self.topic_creator.brokers, name, wanted)
                log.warning(
                    LogEvent.TOPIC_NOT_CORRECTED, topic=name, error=str(refusal), action=action
                )

    async def keep_queues(self) -> None:
        """Let the dead-letter topic and the default late topic retain their records."""
        names = await self._describe_queues()
        for name, config in (await self.fetch_configs(names)).items():
            await self._correct_retention(name, config)

    async def keep_unprocessed_records(self, name: str, config: Mapping[str, str]) -> None:
        """Let an outbox or repartition topic retain its records.

        Its readers notice what retention has deleted, but not what compaction has. So compaction
        is left to an operator, who learns of the possible loss that way.
        """
        if "compact" in config.get("cleanup.policy", ""):
            raise TopologyError(
                f"The topic {name} is compacted, so Kafka could delete records before they are "
                "processed, and may have done so. Workers will not run with this setting. Run: "
                f"{format_alter_command(self.topic_creator.brokers, name, RETAIN_FOREVER)}"
            )
        await self._correct_retention(name, config)

    async def _describe_queues(self) -> dict[str, TopicDescription]:
        """Describe the topics whose records wait for a person. Workers run on without them."""
        late = self.context.default_late_topic
        names = {*self.topic_creator.required_queues}
        if late is not None and late in self.topic_creator.existing:
            names.add(late)
        found: dict[str, TopicDescription] = {}
        for name in sorted(names):
            with suppress(ConfigError):  # The first record for the topic reports the missing ACL.
                found |= await self.clients.admin.describe_topics([name])
        return found

    async def _correct_retention(self, name: str, config: Mapping[str, str]) -> None:
        plan = self.topic_creator.find_plan(name)
        wanted = {
            setting: value
            for setting, value in RETAIN_FOREVER.items()
            if plan and plan.config.get(setting) == value and config.get(setting, value) != value
        }
        await self.correct(name, config, wanted)

    async def correct(
        self, name: str, config: Mapping[str, str], wanted: Mapping[str, str]
    ) -> None:
        """Give a topic the ``wanted`` settings, without which Kafka would delete its records.

        Raises:
            ConfigError: The brokers refuse that, or keep responding with an error.
        """
        if not wanted:
            return
        until_s = env.monotonic() + (DENIAL_S_MAX if self.has_started else _STARTUP_RETRY_S_MAX)
        while error := await try_set_topic_config(self.clients, name, wanted):
            if (isinstance(error, ConfigError) and error.is_lasting) or env.monotonic() > until_s:
                actual = ", ".join(f"{setting}={config[setting]}" for setting in wanted)
                raise ConfigError(
                    f"The topic {name} has {actual}, so Kafka could delete records that are still "
                    "needed. Workers will not run with this setting, and may not change it "
                    f"({error}). See 'onceflow docs reference/kafka#topic-settings'. Run: "
                    f"{format_alter_command(self.topic_creator.brokers, name, wanted)}"
                )
            await asyncio.sleep(_RETRY_S)
        self.topic_creator.cache_topic_limits({name: {**config, **wanted}})
