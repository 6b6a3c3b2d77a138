"""Admin requests with timeouts: topics, configs, log offsets and consumer groups.

librdkafka's admin calls either block or return their own kind of future. This module runs them on a
few threads, so that the event loop never blocks. It also applies timeouts and classifies failures.

A consumer group that does not exist is treated as a group without members, not as an error.
Describing a group neither joins nor changes the group.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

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
from onceflow.kafka.blocking_admin_requests import (
    CONSUMER_OFFSETS_TOPIC,
    EARLIEST,
    LATEST,
    LogStartAndEndOffsets,
    SharedAdminClient,
    TopicDescription,
    describe_topics,
    list_offsets,
    list_watermarks,
    parse_acl_operations,
)
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.errors import ConnectionMonitor

__all__ = ["KafkaAdmin", "LogStartAndEndOffsets", "TopicDescription"]


_UNKNOWN_PARTITION_CODES = (KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError._UNKNOWN_PARTITION)
"""Kafka's "unknown partition" error codes. A newly created partition may cause them."""


_CACHED_S = 5.0
"""How long the results of `prefetch_metadata` are cached."""


@dataclass(slots=True)
class MetadataCache:
    """A short-lived cache of Kafka metadata, which a worker's startup checks share.

    `prefetch_metadata` fills it.

    Attributes:
        expires_s: The monotonic time at which the cache expires.
        topics: Maps each topic name to its description, or to None if the topic does not exist.
    """

    expires_s: float = -math.inf
    cluster_id: str | None = None
    topics: dict[str, TopicDescription | None] = field(
        default_factory=dict[str, TopicDescription | None]
    )
    configs: dict[str, dict[str, str]] = field(default_factory=dict[str, dict[str, str]])

    def current_or_empty(self) -> MetadataCache:
        """Return this cache, or an empty one if it has expired."""
        return self if env.monotonic() < self.expires_s else MetadataCache()


class KafkaAdmin:
    """An asyncio admin client for one Kafka cluster. No method blocks the event loop.

    Attributes:
        timeout_s: The timeout of each request, including its retries. It is longer while a worker
            starts.
        cache: Cached results for `fetch_cluster_id`, `describe_topics` and `fetch_topic_configs`.
            It is empty until `prefetch_metadata` fills it.
        client: The underlying blocking client, which other threads may use directly.
        counts: Overrides for partition counts, by topic name. `describe_topics` reports these
            values instead of the real counts.
    """

    def __init__(self, config: ClientConfig, timeout_s: float = limits.ADMIN_S_MAX) -> None:
        self.timeout_s = timeout_s
        self.cache = MetadataCache()
        self.broker_count = 1
        """The number of brokers when the cluster id was last fetched."""
        self.client = SharedAdminClient(config, ConnectionMonitor())
        self._unanswered_since_s: float | None = None
        self.counts: Mapping[str, int] = {}
        self._executor = env.executor(limits.ADMIN_THREADS, "onceflow-admin")

    @property
    def unresponsive_s(self) -> float:
        """How many seconds the brokers have left all admin requests unanswered."""
        return (
            0.0 if self._unanswered_since_s is None else env.monotonic() - self._unanswered_since_s
        )

    def close(self) -> None:
        """Close the admin client, stop its threads and abandon the requests in progress."""
        self.client.close()
        self._executor.shutdown(wait=False, cancel_futures=True)

    async def fetch_cluster_id(self) -> str:
        """Return the cluster id; "" if the brokers have none, as on some managed services."""
        if (cached := self.cache.current_or_empty().cluster_id) is not None:
            return cached
        cluster = await self.run_request(
            "cluster id", lambda client, s: client.metadata(CONSUMER_OFFSETS_TOPIC, s)
        )
        self.broker_count = len(cluster.brokers) or 1
        return cluster.cluster_id or ""

    async def describe_topics(self, names: Iterable[str]) -> dict[str, TopicDescription]:
        """Describe topics; those that do not exist are left out."""
        cached, wanted = self.cache.current_or_empty().topics, sorted(set(names))
        found = {name: topic for name in wanted if (topic := cached.get(name)) is not None}
        if uncached := [name for name in wanted if name not in cached]:
            found |= await self.fetch_current_topics(uncached)
        for name in found.keys() & self.counts.keys():
            found[name] = replace(found[name], partition_count=self.counts[name])
        return found

    async def fetch_current_topics(self, names: Iterable[str]) -> dict[str, TopicDescription]:
        """Describe topics with a new request, regardless of ``cache`` and ``counts``."""
        wanted = sorted(names)
        return await self.run_request(
            "describe topics", lambda client, s: describe_topics(client, wanted, s)
        )

    async def list_partitions(self) -> frozenset[Partition]:
        """Return every partition of every topic, except Kafka's internal topics."""
        return await self.run_request("list topics", self._list_partitions)

    @staticmethod
    def _list_partitions(client: Any, timeout_s: float) -> frozenset[Partition]:
        found = client.metadata(None, timeout_s).topics
        return frozenset(
            Partition(name, number)
            for name, topic in found.items()
            if not name.startswith("__")
            for number in topic.partitions
        )

    async def fetch_topic_configs(self, names: Iterable[str]) -> dict[str, dict[str, str]]:
        """Map each topic name to the topic's effective configs. The topics must exist."""
        configs, wanted = self.cache.current_or_empty().configs, sorted(set(names))
        if uncached := [name for name in wanted if name not in configs]:
            configs |= await self.run_request(
                "describe configs",
                lambda client, s: self.describe_configs_blocking(client, uncached, s),
            )
        return {name: dict(configs[name]) for name in wanted}

    @staticmethod
    def describe_configs_blocking(
        client: Any, names: list[str], timeout_s: float
    ) -> dict[str, dict[str, str]]:
        resources = [ConfigResource(ResourceType.TOPIC, name) for name in names]
        futures = client.describe_configs(resources, request_timeout=timeout_s)
        found: dict[str, dict[str, str]] = {}
        for resource, future in futures.items():
            try:
                entries = client.await_result(future, timeout_s).items()
            except KafkaException as error:
                if error.args[0].code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                    raise
                # This broker does not know the newly created topic yet.
                env.sleep(limits.ADMIN_RETRY_S)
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
        """Create a topic unless it exists, and wait until every partition has a leader."""
        self.cache.topics.pop(name, None)
        created = await self.run_request(
            f"create topic {name}",
            lambda client, s: self.create_topic_blocking(
                client, name, partition_count, replication_factor, config or {}, s
            ),
        )
        self.cache.current_or_empty().topics[name] = created
        return created

    @classmethod
    def create_topic_blocking(
        cls,
        client: Any,
        name: str,
        partition_count: int,
        replication_factor: int,
        config: Mapping[str, str],
        timeout_s: float,
    ) -> TopicDescription:
        """Make one attempt of `create_topic` on the calling thread."""
        new = NewTopic(name, partition_count, replication_factor, config=dict(config))
        deadline = env.monotonic() + timeout_s
        futures = client.create_topics(
            [new], operation_timeout=timeout_s, request_timeout=timeout_s
        )
        try:
            client.await_result(futures[new.topic], timeout_s)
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
                # Leaders are announced before they serve requests, so query each of them.
                partitions = [Partition(new.topic, n) for n in range(found.partition_count)]
                if cls._are_leaders_serving(client, partitions, left_s):
                    return found
            env.sleep(0.02)
        raise Unreachable(
            f"topic {new.topic} was created, but some of its partitions have no leader after "
            f"{timeout_s} s. Check that all brokers are running"
        )

    @staticmethod
    def _are_leaders_serving(client: Any, partitions: list[Partition], left_s: float) -> bool:
        """Return whether the leaders of these new partitions already answer offset requests."""
        try:
            list_offsets(client, dict.fromkeys(partitions, EARLIEST), max(1.0, left_s))
        except KafkaException as error:
            if error.args[0].code() not in _UNKNOWN_PARTITION_CODES:
                raise
            return False
        return True

    async def add_partitions(self, counts: Mapping[str, int]) -> None:
        """Add partitions until each topic has at least the count given in ``counts``.

        Then wait until every partition has a leader.
        """
        await self.run_request(
            f"add partitions to {', '.join(sorted(counts))}",
            lambda client, s: self._add_partitions(client, counts, s),
        )

    def _add_partitions(self, client: Any, counts: Mapping[str, int], timeout_s: float) -> None:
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
                client.await_result(future, timeout_s)
        partitions = [Partition(name, n) for name, count in counts.items() for n in range(count)]
        deadline = env.monotonic() + timeout_s
        while not self._are_leaders_serving(client, partitions, timeout_s):
            if env.monotonic() > deadline:
                raise Unreachable(
                    f"partitions were added to {', '.join(less)}, but some have no leader after "
                    f"{timeout_s} s. Check that all brokers are running, then run the command "
                    "again"
                )
            env.sleep(limits.ADMIN_RETRY_S)

    async def delete_topics(self, names: Iterable[str]) -> None:
        """Delete topics, ignoring any that do not exist."""
        wanted = sorted(names)
        await self.run_request(
            "delete topics", lambda client, s: self._delete_topics(client, wanted, s)
        )

    @staticmethod
    def _delete_topics(client: Any, names: list[str], timeout_s: float) -> None:
        if not names:
            return
        futures = client.delete_topics(
            names, operation_timeout=timeout_s, request_timeout=timeout_s
        )
        for future in futures.values():
            try:
                client.await_result(future, timeout_s)
            except KafkaException as error:
                if error.args[0].code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                    raise

    async def delete_records(self, before: Mapping[Partition, int]) -> dict[Partition, int]:
        """Delete the records below these offsets; return the new log start offsets."""
        return await self.run_request(
            "delete records", lambda client, s: self._delete_records(client, before, s)
        )

    @staticmethod
    def _delete_records(
        client: Any, before: Mapping[Partition, int], timeout_s: float
    ) -> dict[Partition, int]:
        rows = [TopicPartition(p.topic, p.number, offset) for p, offset in before.items()]
        if not rows:
            return {}
        futures = client.delete_records(
            rows, request_timeout=timeout_s, operation_timeout=timeout_s
        )
        return {
            Partition(row.topic, row.partition): client.await_result(
                future, timeout_s
            ).low_watermark
            for row, future in futures.items()
        }

    async def fetch_watermarks(
        self, partitions: Iterable[Partition]
    ) -> dict[Partition, LogStartAndEndOffsets]:
        """Return the log start offset and high watermark of each partition."""
        wanted = sorted(partitions)
        return await self.run_request(
            "list offsets", lambda client, s: list_watermarks(client, wanted, s)
        )

    async def fetch_start_offsets(self, partitions: Iterable[Partition]) -> dict[Partition, int]:
        spec = EARLIEST
        return await self._list_offsets(dict.fromkeys(partitions, spec))

    async def fetch_end_offsets(self, partitions: Iterable[Partition]) -> dict[Partition, int]:
        """Return the high watermarks, which include the records of open transactions."""
        spec = LATEST
        return await self._list_offsets(dict.fromkeys(partitions, spec))

    async def last_stable_offsets(self, partitions: Iterable[Partition]) -> dict[Partition, int]:
        """Return the last stable offsets, at which a read_committed consumer stops."""
        wanted = dict.fromkeys(partitions, LATEST)
        return await self.run_request(
            "last stable offsets",
            lambda client, s: list_offsets(client, wanted, s, IsolationLevel.READ_COMMITTED),
        )

    async def offsets_for_times(
        self, times_ms: Mapping[Partition, int]
    ) -> dict[Partition, int | None]:
        """Return each partition's first offset whose timestamp is at or after the given time.

        The value is None if the partition has no such record.
        """
        specs = {p: OffsetSpec.for_timestamp(time_ms) for p, time_ms in times_ms.items()}
        found = await self._list_offsets(specs)
        return {p: offset if offset >= 0 else None for p, offset in found.items()}

    async def _list_offsets(self, specs: Mapping[Partition, OffsetSpec]) -> dict[Partition, int]:
        return await self.run_request(
            "list offsets", lambda client, s: list_offsets(client, specs, s)
        )

    async def run_request[T](
        self,
        operation: str,
        request: Callable[[Any, float], T],
        timeout_s: float | None = None,
    ) -> T:
        """Call ``request(client, timeout)`` on an admin thread, with retries and a timeout.

        Raise `asyncio.CancelledError` if this admin client is closed before or during the request.
        """
        if self.client.is_closed:
            raise asyncio.CancelledError
        limit_s = self.timeout_s if timeout_s is None else timeout_s
        loop = asyncio.get_running_loop()
        self._unanswered_since_s = env.monotonic() - self.unresponsive_s
        run = self.client.run_request
        result = await loop.run_in_executor(self._executor, run, operation, request, limit_s)
        self._unanswered_since_s = None
        return result


async def prefetch_metadata(admin: KafkaAdmin, names: Iterable[str]) -> None:
    """Cache the cluster id, and the descriptions and configs of these topics, in ``admin``.

    This takes one round trip. If an ACL for a topic is missing, this function does not raise. The
    later call that needs the topic's metadata raises the error instead.
    """
    cache, wanted = MetadataCache(), sorted(set(names))

    def fill_cache(client: Any, timeout_s: float) -> None:
        resources = [ConfigResource(ResourceType.TOPIC, name) for name in wanted]
        futures = client.describe_configs(resources, request_timeout=timeout_s)
        cache.topics = dict.fromkeys(wanted) | describe_topics(client, wanted, timeout_s)
        for resource, future in futures.items():
            with suppress(KafkaException):
                entries = client.await_result(future, timeout_s).items()
                cache.configs[resource.name] = {
                    n: e.value for n, e in entries if e.value is not None
                }

    async def fetch_topics_and_configs() -> None:
        with suppress(ConfigError):
            await admin.run_request("describe topics", fill_cache)

    cache.cluster_id, _ = await asyncio.gather(admin.fetch_cluster_id(), fetch_topics_and_configs())
    cache.expires_s = env.monotonic() + _CACHED_S
    admin.cache = cache


async def set_topic_configs(admin: KafkaAdmin, wanted: Mapping[str, Mapping[str, str]]) -> None:
    """Set the given configs of topics, leaving their other configs unchanged."""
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

    def alter_configs(client: Any, timeout_s: float) -> None:
        futures = client.incremental_alter_configs(resources, request_timeout=timeout_s)
        for future in futures.values():
            client.await_result(future, timeout_s)

    admin.cache.configs.clear()
    await admin.run_request("alter configs", alter_configs)


ABSENT = "absent"
"""The state that is reported for a consumer group that does not exist.

Such a group has neither members nor committed offsets.
"""


class GroupMember(NamedTuple):
    """A member of a consumer group.

    Fields:
        member_id: the id that the broker assigned to it.
        client_id: its ``client.id``.
        host: the address that it connects from.
        instance_id: its ``group.instance.id``, if it is a static member.
        partitions: the partitions assigned to it.
    """

    member_id: str
    client_id: str
    host: str
    instance_id: str | None
    partitions: tuple[Partition, ...]


@dataclass(frozen=True, slots=True)
class ConsumerGroupInfo:
    """A consumer group's state, its members, and the operations that the ACLs allow."""

    state: str
    members: tuple[GroupMember, ...]
    operations: frozenset[str] | None


_NEVER_S = 3600
"""A consumer group request timeout that is meant never to expire (librdkafka's maximum).

librdkafka 2.16 crashes the process if a request times out and the group coordinator is found
afterwards. That can happen when a broker pauses.
"""


async def describe_group(
    admin: KafkaAdmin, name: str, timeout_s: float | None = None
) -> ConsumerGroupInfo:
    """Describe a consumer group."""
    return await admin.run_request(
        f"describe group {name}", lambda c, s: _describe_group(c, name, s), timeout_s
    )


async def delete_group(admin: KafkaAdmin, name: str) -> None:
    """Delete a consumer group and its offsets; do nothing if it does not exist."""

    def send_delete_request(client: Any, timeout_s: float) -> None:
        futures = client.delete_consumer_groups([name], request_timeout=_NEVER_S)
        try:
            client.await_result(futures[name], timeout_s)
        except KafkaException as error:
            if error.args[0].code() == KafkaError.NON_EMPTY_GROUP:
                raise DataAtRisk(
                    f"The consumer group {name} has members, and was not deleted. Stop its "
                    "workers, and run the command again."
                ) from error
            if error.args[0].code() != KafkaError.GROUP_ID_NOT_FOUND:
                raise

    await admin.run_request(f"delete group {name}", send_delete_request)


def _describe_group(client: Any, name: str, timeout_s: float) -> ConsumerGroupInfo:
    futures = client.describe_consumer_groups(
        [name], include_authorized_operations=True, request_timeout=_NEVER_S
    )
    try:
        found: Any = client.await_result(futures[name], timeout_s)
    except KafkaException as error:
        if error.args[0].code() == KafkaError.GROUP_ID_NOT_FOUND:
            return ConsumerGroupInfo(ABSENT, (), None)
        raise
    state = str(found.state.name).lower()
    members = tuple(_parse_group_member(each) for each in found.members)
    # Older brokers call a group that does not exist dead.
    if state == "dead" and not members:
        state = ABSENT
    return ConsumerGroupInfo(state, members, parse_acl_operations(found.authorized_operations))


def _parse_group_member(found: Any) -> GroupMember:
    owned: list[Any] = found.assignment.topic_partitions if found.assignment else []
    return GroupMember(
        found.member_id,
        found.client_id,
        found.host,
        found.group_instance_id or None,
        tuple(sorted(Partition(row.topic, row.partition) for row in owned)),
    )
