"""Topics, configurations, log offsets and consumer groups, asked of the brokers with a bound.

Decides how administrative requests wait and what their failures mean. librdkafka's administration
calls block or return futures of its own; they run on a few threads here, so that the event loop
never blocks.

A group that does not exist is a group without members, and no error. Describing a group joins
nothing and changes nothing.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, TypeVar

from confluent_kafka import IsolationLevel, KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import (
    AlterConfigOpType,  # pyright: ignore[reportPrivateImportUsage]
    ConfigEntry,  # pyright: ignore[reportPrivateImportUsage]
    ConfigResource,  # pyright: ignore[reportPrivateImportUsage] - documented, but not listed
    NewPartitions,  # pyright: ignore[reportPrivateImportUsage]
    NewTopic,  # pyright: ignore[reportPrivateImportUsage]
    OffsetSpec,  # pyright: ignore[reportPrivateImportUsage]
    ResourceType,  # pyright: ignore[reportPrivateImportUsage]
)

from onceflow import limits
from onceflow.environment import env
from onceflow.errors import ConfigError, DataAtRisk, TopologyError, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.blocking_requests import (
    EARLIEST,
    LATEST,
    OFFSETS,
    SharedClient,
    TopicDescription,
    Watermarks,
    describe_topics,
    list_offsets,
    list_watermarks,
    operation_names,
)
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.errors import Connection

__all__ = ["Admin", "TopicDescription", "Watermarks"]

T = TypeVar("T")

_NOT_HEARD_OF = (KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError._UNKNOWN_PARTITION)
"""What a broker and the client say of a partition that is new."""


_CACHED_S = 5.0
"""How long the answers to `prefetch` are used at most."""


@dataclass(slots=True)
class MetadataCache:
    """Answers that the checks of a starting worker share; see `prefetch`.

    Attributes:
        expires_s: by the monotonic clock.
        topics: None stands for a topic that does not exist.
    """

    expires_s: float = -math.inf
    cluster_id: str | None = None
    topics: dict[str, TopicDescription | None] = field(
        default_factory=dict[str, TopicDescription | None]
    )
    configs: dict[str, dict[str, str]] = field(default_factory=dict[str, dict[str, str]])

    def current(self) -> MetadataCache:
        """Return this cache, or an empty one if it has expired."""
        return self if env.monotonic() < self.expires_s else MetadataCache()


class Admin:
    """Administration of one cluster. All methods may be called from the event loop.

    Attributes:
        bound_s: on each request, retries included; longer while a worker starts.
        cache: answers `cluster_id`, `topics` and `topic_configs`; empty except after `prefetch`.
        client: for blocking requests from other threads.
        counts: partition counts that `topics` returns in place of those that these topics have.
    """

    def __init__(self, config: ClientConfig, bound_s: float = limits.ADMIN_S_MAX) -> None:
        self.bound_s = bound_s
        self.cache = MetadataCache()
        self.client = SharedClient(config, Connection())
        self._silent_since_s: float | None = None
        self.counts: Mapping[str, int] = {}
        self._executor = env.executor(limits.ADMIN_THREADS, "onceflow-admin")

    @property
    def silent_s(self) -> float:
        """For how long requests have been sent without any answer."""
        return 0.0 if self._silent_since_s is None else env.monotonic() - self._silent_since_s

    def close(self) -> None:
        """End the threads; requests under way are given up."""
        self.client.close()
        self._executor.shutdown(wait=False, cancel_futures=True)

    async def cluster_id(self) -> str:
        """Id of the cluster; empty where brokers have none, as of some managed services."""
        if (cached := self.cache.current().cluster_id) is not None:
            return cached
        return await self.ask(
            "cluster id", lambda client, s: client.metadata(OFFSETS, s).cluster_id or ""
        )

    async def topics(self, names: Iterable[str]) -> dict[str, TopicDescription]:
        """Describe topics; those that do not exist are left out."""
        cached, wanted = self.cache.current().topics, sorted(set(names))
        found = {name: topic for name in wanted if (topic := cached.get(name)) is not None}
        if asked := [name for name in wanted if name not in cached]:
            found |= await self.ask(
                "describe topics", lambda client, s: describe_topics(client, asked, s)
            )
        for name in found.keys() & self.counts.keys():
            found[name] = replace(found[name], partition_count=self.counts[name])
        return found

    async def partitions(self) -> frozenset[Partition]:
        """Every partition of every topic, Kafka's own topics left out."""
        return await self.ask("list topics", self._partitions)

    @staticmethod
    def _partitions(client: Any, timeout_s: float) -> frozenset[Partition]:
        found = client.metadata(None, timeout_s).topics
        return frozenset(
            Partition(name, number)
            for name, topic in found.items()
            if not name.startswith("__")
            for number in topic.partitions
        )

    async def topic_configs(self, names: Iterable[str]) -> dict[str, dict[str, str]]:
        """Effective configuration of existing topics, by topic and name of the setting."""
        configs, wanted = self.cache.current().configs, sorted(set(names))
        if asked := [name for name in wanted if name not in configs]:
            configs |= await self.ask(
                "describe configs", lambda client, s: self._configs(client, asked, s)
            )
        return {name: dict(configs[name]) for name in wanted}

    @staticmethod
    def _configs(client: Any, names: list[str], timeout_s: float) -> dict[str, dict[str, str]]:
        resources = [ConfigResource(ResourceType.TOPIC, name) for name in names]
        asked = client.describe_configs(resources, request_timeout=timeout_s)
        found: dict[str, dict[str, str]] = {}
        for resource, future in asked.items():
            try:
                entries = client.answer(future, timeout_s).items()
            except KafkaException as error:
                if error.args[0].code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                    raise
                # The broker that was asked has not heard yet of a topic that was just made.
                env.sleep(limits.ADMIN_AGAIN_S)
                raise Unreachable(
                    f"describe configs: the brokers report the topic {resource.name} as unknown, "
                    "although it existed or was just created. Nothing was committed. Check "
                    "whether the topic is being deleted"
                ) from error
            found[resource.name] = {n: e.value for n, e in entries if e.value is not None}
        return found

    async def create_topic(
        self,
        name: str,
        partition_count: int,
        *,
        replication_factor: int = -1,
        config: Mapping[str, str] | None = None,
    ) -> TopicDescription:
        """Make a topic and wait until every partition has a leader; an existing one is fine."""
        new = NewTopic(name, partition_count, replication_factor, config=dict(config or {}))
        self.cache.topics.pop(name, None)
        created = await self.ask(
            f"create topic {name}", lambda client, s: self._create(client, new, s)
        )
        self.cache.current().topics[name] = created
        return created

    def _create(self, client: Any, new: NewTopic, timeout_s: float) -> TopicDescription:
        deadline = env.monotonic() + timeout_s
        asked = client.create_topics([new], operation_timeout=timeout_s, request_timeout=timeout_s)
        try:
            client.answer(asked[new.topic], timeout_s)
        except KafkaException as error:
            if error.args[0].code() != KafkaError.TOPIC_ALREADY_EXISTS:
                raise
        while (left_s := deadline - env.monotonic()) > 0:
            found = describe_topics(client, [new.topic], max(1.0, left_s)).get(new.topic)
            if found is not None and not found.leaderless:
                if found.partition_count != new.num_partitions:
                    raise TopologyError(
                        f"topic {new.topic} exists with a partition count of "
                        f"{found.partition_count}, but the application needs "
                        f"{new.num_partitions}, so keys would go to the wrong partitions. Nothing "
                        "was changed. Use another topic name, or make the partition counts match"
                    )
                # The leaders are named before they serve; an answer of each shows that they do.
                partitions = [Partition(new.topic, n) for n in range(found.partition_count)]
                if self._serves(client, partitions, left_s):
                    return found
            env.sleep(0.02)
        raise Unreachable(
            f"topic {new.topic} was created, but some of its partitions have no leader after "
            f"{timeout_s} s. Check that all brokers are running"
        )

    @staticmethod
    def _serves(client: Any, partitions: list[Partition], left_s: float) -> bool:
        """Whether all leaders answer; a broker or the client may not have heard of them yet."""
        try:
            list_offsets(client, dict.fromkeys(partitions, EARLIEST), max(1.0, left_s))
        except KafkaException as error:
            if error.args[0].code() not in _NOT_HEARD_OF:
                raise
            return False
        return True

    async def grow_topics(self, counts: Mapping[str, int]) -> None:
        """Let topics have at least so many partitions; return when all of them have a leader."""
        await self.ask(
            f"add partitions to {', '.join(sorted(counts))}",
            lambda client, s: self._grow(client, counts, s),
        )

    def _grow(self, client: Any, counts: Mapping[str, int], timeout_s: float) -> None:
        found = describe_topics(client, sorted(counts), timeout_s)
        if missing := counts.keys() - found.keys():
            raise ConfigError(
                "these topics do not exist, or the Describe ACL for them is missing: "
                f"{', '.join(sorted(missing))}. Nothing was changed. Start a worker once to "
                "create the application's topics, then stop it"
            )
        less = [n for n, count in counts.items() if found[n].partition_count < count]
        if less:
            wanted = [NewPartitions(name, counts[name]) for name in less]
            for future in client.create_partitions(wanted, request_timeout=timeout_s).values():
                client.answer(future, timeout_s)
        partitions = [Partition(name, n) for name, count in counts.items() for n in range(count)]
        deadline = env.monotonic() + timeout_s
        while not self._serves(client, partitions, timeout_s):
            if env.monotonic() > deadline:
                raise Unreachable(
                    f"partitions were added to {', '.join(less)}, but some have no leader after "
                    f"{timeout_s} s. Check that all brokers are running, then run the command "
                    "again"
                )
            env.sleep(limits.ADMIN_AGAIN_S)

    async def delete_topics(self, names: Iterable[str]) -> None:
        """Delete topics; those that do not exist are fine."""
        wanted = sorted(names)
        await self.ask("delete topics", lambda client, s: self._delete(client, wanted, s))

    @staticmethod
    def _delete(client: Any, names: list[str], timeout_s: float) -> None:
        if not names:
            return
        asked = client.delete_topics(names, operation_timeout=timeout_s, request_timeout=timeout_s)
        for future in asked.values():
            try:
                client.answer(future, timeout_s)
            except KafkaException as error:
                if error.args[0].code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                    raise

    async def delete_records(self, before: Mapping[Partition, int]) -> dict[Partition, int]:
        """Delete the records below these offsets; returns the log start offsets that resulted."""
        return await self.ask(
            "delete records", lambda client, s: self._delete_records(client, before, s)
        )

    @staticmethod
    def _delete_records(
        client: Any, before: Mapping[Partition, int], timeout_s: float
    ) -> dict[Partition, int]:
        rows = [TopicPartition(p.topic, p.number, offset) for p, offset in before.items()]
        if not rows:
            return {}
        asked = client.delete_records(rows, request_timeout=timeout_s, operation_timeout=timeout_s)
        return {
            Partition(row.topic, row.partition): client.answer(future, timeout_s).low_watermark
            for row, future in asked.items()
        }

    async def watermarks(self, partitions: Iterable[Partition]) -> dict[Partition, Watermarks]:
        """Log start offset and high watermark of each partition."""
        wanted = sorted(partitions)
        return await self.ask("list offsets", lambda client, s: list_watermarks(client, wanted, s))

    async def earliest(self, partitions: Iterable[Partition]) -> dict[Partition, int]:
        spec = EARLIEST
        return await self._offsets(dict.fromkeys(partitions, spec))

    async def end_offsets(self, partitions: Iterable[Partition]) -> dict[Partition, int]:
        """High watermarks, open transactions included (as a read_uncommitted client sees them)."""
        spec = LATEST
        return await self._offsets(dict.fromkeys(partitions, spec))

    async def last_stable_offsets(self, partitions: Iterable[Partition]) -> dict[Partition, int]:
        """Where a read_committed client ends: below the first open transaction."""
        wanted = dict.fromkeys(partitions, LATEST)
        return await self.ask(
            "last stable offsets",
            lambda client, s: list_offsets(client, wanted, s, IsolationLevel.READ_COMMITTED),
        )

    async def offsets_for_times(
        self, times_ms: Mapping[Partition, int]
    ) -> dict[Partition, int | None]:
        """Return the offset of the first record at or after a time; None if there is none."""
        specs = {p: OffsetSpec.for_timestamp(time_ms) for p, time_ms in times_ms.items()}
        found = await self._offsets(specs)
        return {p: offset if offset >= 0 else None for p, offset in found.items()}

    async def _offsets(self, specs: Mapping[Partition, OffsetSpec]) -> dict[Partition, int]:
        return await self.ask("list offsets", lambda client, s: list_offsets(client, specs, s))

    async def ask(
        self,
        doing: str,
        question: Callable[[Any, float], T],
        timeout_s: float | None = None,
    ) -> T:
        """Send a request that another module of this package defines.

        After `close`, the request is cancelled, like those that were in progress.
        """
        if self.client.is_closed:
            raise asyncio.CancelledError
        bound_s = self.bound_s if timeout_s is None else timeout_s
        loop = asyncio.get_running_loop()
        self._silent_since_s = env.monotonic() - self.silent_s
        ask = self.client.ask
        answer = await loop.run_in_executor(self._executor, ask, doing, question, bound_s)
        self._silent_since_s = None
        return answer


async def prefetch(admin: Admin, names: Iterable[str]) -> None:
    """Fill the cache of ``admin`` with the cluster id, these topics and their settings.

    This takes one round trip. What the brokers deny is left out, so the request that needs it is
    sent later and reports the error.
    """
    cache, wanted = MetadataCache(), sorted(set(names))

    def fill(client: Any, timeout_s: float) -> None:
        resources = [ConfigResource(ResourceType.TOPIC, name) for name in wanted]
        asked = client.describe_configs(resources, request_timeout=timeout_s)
        cache.topics = dict.fromkeys(wanted) | describe_topics(client, wanted, timeout_s)
        for resource, future in asked.items():
            with suppress(KafkaException):
                entries = client.answer(future, timeout_s).items()
                cache.configs[resource.name] = {
                    n: e.value for n, e in entries if e.value is not None
                }

    async def describe() -> None:
        with suppress(ConfigError):
            await admin.ask("describe topics", fill)

    cache.cluster_id, _ = await asyncio.gather(admin.cluster_id(), describe())
    cache.expires_s = env.monotonic() + _CACHED_S
    admin.cache = cache


async def set_topic_configs(admin: Admin, wanted: Mapping[str, Mapping[str, str]]) -> None:
    """Change some settings of topics; the others stay."""
    resources = [
        ConfigResource(
            ResourceType.TOPIC,
            topic,
            incremental_configs=[
                ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET)
                for name, value in config.items()
            ],
        )
        for topic, config in wanted.items()
    ]

    def change(client: Any, timeout_s: float) -> None:
        asked = client.incremental_alter_configs(resources, request_timeout=timeout_s)
        for future in asked.values():
            client.answer(future, timeout_s)

    admin.cache.configs.clear()
    await admin.ask("alter configs", change)


ABSENT = "absent"
"""State of a group that has neither members nor committed offsets."""


class Member(NamedTuple):
    """A member of a group.

    Fields: the id that the broker gave it, the name of its client, the address that it connects
    from, its static name if it has one, and the partitions that it owns.
    """

    member_id: str
    client_id: str
    host: str
    instance_id: str | None
    partitions: tuple[Partition, ...]


@dataclass(frozen=True, slots=True)
class Group:
    """A consumer group."""

    state: str
    members: tuple[Member, ...]
    operations: frozenset[str] | None


_NEVER_S = 3600
"""The longest bound that librdkafka takes. It aborts the process if it finds a coordinator after
the bound of a request for it, as when the broker stood still (seen with 2.16). So no bound may
expire."""


async def describe_group(admin: Admin, name: str, timeout_s: float | None = None) -> Group:
    """Describe a consumer group."""
    return await admin.ask(f"describe group {name}", lambda c, s: _describe(c, name, s), timeout_s)


async def delete_group(admin: Admin, name: str) -> None:
    """Delete a consumer group with its offsets; one that does not exist is fine."""

    def delete(client: Any, timeout_s: float) -> None:
        asked = client.delete_consumer_groups([name], request_timeout=_NEVER_S)
        try:
            client.answer(asked[name], timeout_s)
        except KafkaException as error:
            if error.args[0].code() == KafkaError.NON_EMPTY_GROUP:
                raise DataAtRisk(
                    f"The consumer group {name} has members, and was not deleted. Stop its "
                    "workers, and run the command again."
                ) from error
            if error.args[0].code() != KafkaError.GROUP_ID_NOT_FOUND:
                raise

    await admin.ask(f"delete group {name}", delete)


def _describe(client: Any, name: str, timeout_s: float) -> Group:
    asked = client.describe_consumer_groups(
        [name], include_authorized_operations=True, request_timeout=_NEVER_S
    )
    try:
        found: Any = client.answer(asked[name], timeout_s)
    except KafkaException as error:
        if error.args[0].code() == KafkaError.GROUP_ID_NOT_FOUND:
            return Group(ABSENT, (), None)
        raise
    state = str(found.state.name).lower()
    members = tuple(_member(each) for each in found.members)
    # Older brokers call a group that does not exist dead.
    if state == "dead" and not members:
        state = ABSENT
    return Group(state, members, operation_names(found.authorized_operations))


def _member(found: Any) -> Member:
    owned: list[Any] = found.assignment.topic_partitions if found.assignment else []
    return Member(
        found.member_id,
        found.client_id,
        found.host,
        found.group_instance_id or None,
        tuple(sorted(Partition(row.topic, row.partition) for row in owned)),
    )
