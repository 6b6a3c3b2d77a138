"""Exchanges hints with the other workers, and keeps a current `StandbyPlacement`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import msgspec

from onceflow.decisions.standby_placement import StandbyHint, StandbyPlacement
from onceflow.engine.clients.standby_topic import STANDBY_TOPIC_CONFIG, standby_topic_name
from onceflow.engine.stores.changelog_follower import ChangelogFollower
from onceflow.environment import env
from onceflow.errors import ConfigError, OnceflowError, Unreachable
from onceflow.ids import Partition, TaskId
from onceflow.kafka.changelog_reader import LOG_END
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.topic_creation import TopicCreator
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.kafka.admin import ConsumerGroupInfo

log = EventLogger(__name__)

HINT_INTERVAL_S: Final = 1.0
_HINT_AGE_S_MAX: Final = 5.0
_ROUNDS_TO_HEAR_ALL: Final = 3
_MISMATCHES_MAX: Final = 30
"""After this many rounds, an unexpected assignment is no longer explained by a rebalance."""
_RETRY_S: Final = 30.0


@dataclass(eq=False)
class HintExchange:
    """Sends this worker's hints, and reads those of the others and the group's members.

    Attributes:
        placement: The latest view of the group; None if there is none.
        error: Why hints cannot be exchanged; empty if they can, or if Kafka is only unavailable.
    """

    context: WorkerContext
    clients: KafkaClients
    topic_creator: TopicCreator
    counts: Collection[int]
    build_hint: Callable[[], StandbyHint]

    def __post_init__(self) -> None:
        self.placement: StandbyPlacement | None = None
        self.error = ""
        self.name = self.context.settings.worker_id or self.context.incarnation
        self._topic = standby_topic_name(self.context.app.conf.id)
        self._received: dict[str, tuple[float, StandbyHint]] = {}
        self._rounds = self._mismatches = 0

    @property
    def has_heard_all(self) -> bool:
        return self._rounds >= _ROUNDS_TO_HEAR_ALL

    async def run(self) -> None:
        """Exchange hints until cancelled."""
        while True:
            try:
                await self._exchange()
            except Unreachable:
                await asyncio.sleep(HINT_INTERVAL_S)
            except OnceflowError as error:
                if not self.error:
                    log.warning(
                        LogEvent.STANDBY_UNAVAILABLE,
                        error=str(error),
                        meaning="processing continues, but this worker keeps no standby replicas",
                    )
                self.placement, self.error = None, str(error)
                await asyncio.sleep(_RETRY_S)

    async def _exchange(self) -> None:
        self._rounds = 0
        if not self.error:
            await self._update_placement()  # It may show that a starting worker need not wait.
        await self._create_topic()
        starts = {Partition(self._topic, 0): LOG_END}
        async with ChangelogFollower(self.clients, starts, is_background=True) as reader:
            while True:
                hint = msgspec.json.encode(self.build_hint(), order="deterministic")
                producer = self.clients.get_plain_producer(self._topic)
                await producer.send(self._topic, hint, self.name.encode(), 0)
                for run in await reader.poll():
                    self._rounds += 1
                    for key, value in zip(run.keys, run.values, strict=True):
                        self._receive(key or b"", value or b"")
                await self._update_placement()
                self.error = ""
                await asyncio.sleep(HINT_INTERVAL_S)

    async def _create_topic(self) -> None:
        admin = self.clients.admin
        if self._topic in await admin.describe_topics([self._topic]):
            return
        if not self.context.app.conf.topic_allow_declare:
            raise ConfigError(f"The topic {self._topic} is missing. Create it with one partition.")
        replicas = self.topic_creator.replication_factor(None)
        await admin.create_topic(
            self._topic, 1, replication_factor=replicas, config=STANDBY_TOPIC_CONFIG
        )

    def _receive(self, key: bytes, value: bytes) -> None:
        with suppress(msgspec.DecodeError, UnicodeDecodeError):  # Another program has written it.
            self._received[key.decode()] = (
                env.monotonic(),
                msgspec.json.decode(value, type=StandbyHint),
            )

    async def _update_placement(self) -> None:
        if obstacle := self.context.settings.standby_obstacle:
            raise ConfigError(obstacle)
        group = await self.clients.features.describe_group(self.context.app.conf.id)
        if group is None:
            raise ConfigError("The consumer group cannot be described. Grant DESCRIBE on it.")
        members = frozenset(each.instance_id or each.member_id for each in group.members)
        since_s = env.monotonic() - _HINT_AGE_S_MAX
        self._received[self.name] = env.monotonic(), self.build_hint()
        hints = {name: hint for name, (at_s, hint) in self._received.items() if at_s > since_s}
        self._received = {
            n: each for n, each in self._received.items() if n in hints or n in members
        }
        domains = {name: hint.domain for name, (_, hint) in self._received.items()}
        self.placement = StandbyPlacement(self.counts, members, hints, domains)
        self._check_prediction(self.placement, group)

    def _check_prediction(self, placement: StandbyPlacement, group: ConsumerGroupInfo) -> None:
        counts = self.context.topology.partition_counts
        own = [
            p for each in group.members if each.instance_id == self.name for p in each.partitions
        ]
        tasks = {
            TaskId(counts[p.topic], p.number) for p in own if counts.get(p.topic) in self.counts
        }
        is_expected = tasks <= placement.predict_tasks(self.name, placement.members)
        self._mismatches = 0 if is_expected else self._mismatches + 1
        if self._mismatches == _MISMATCHES_MAX:
            log.warning(
                LogEvent.STANDBY_MISPLACED,
                meaning="tasks are not assigned as predicted, so a failover may need a restore",
                action="remove client.rack, and let all workers read the same topics",
            )
