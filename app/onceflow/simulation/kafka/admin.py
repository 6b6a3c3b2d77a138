"""The simulated ``confluent_kafka.admin.AdminClient``."""

# The result classes of confluent_kafka.admin are documented, but not listed as its exports.
# pyright: reportPrivateImportUsage=false

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future
from typing import Any, Final, Self

from confluent_kafka import (
    OFFSET_END,
    ConsumerGroupState,
    IsolationLevel,
    KafkaError,
    KafkaException,
    Node,
    TopicCollection,
    TopicPartition,
    TopicPartitionInfo,
    admin,
)

from onceflow.ids import Partition
from onceflow.simulation.kafka.broker import BROKER_ID, Broker
from onceflow.simulation.kafka.client_base import HOST, PORT, SimulatedClientCore
from onceflow.simulation.kafka.group_offsets import METADATA_BYTES_MAX
from onceflow.simulation.kafka.incremental_group import HEARTBEAT_INTERVAL_S, SESSION_TIMEOUT_S
from onceflow.simulation.kafka.network import BrokerError, Request, create_immediate_reply_handler
from onceflow.simulation.kafka.transaction_coordinator import TRANSACTION_TIMEOUT_MS_MAX

type Futures[K] = dict[K, Future[Any]]

_NODE: Final = Node(BROKER_ID, HOST, PORT)
_TOPIC_NAME: Final = re.compile(r"[a-zA-Z0-9._-]{1,249}")

_OPERATIONS: Final[list[Any]] = [
    *(admin.AclOperation[name] for name in ("READ", "WRITE", "CREATE", "DELETE", "ALTER")),
    *(admin.AclOperation[name] for name in ("DESCRIBE", "DESCRIBE_CONFIGS", "ALTER_CONFIGS")),
]
"""The ACL operations that the simulated broker reports as allowed for every client.

The simulated broker does not enforce ACLs.
"""

_API_VERSIONS: Final = (
    ("Produce", 0, 13),
    ("Metadata", 3, 13),
    ("OffsetFetch", 9, 10),
    ("DescribeGroups", 15, 6),
    ("CreateTopics", 19, 7),
    ("DeleteRecords", 21, 2),
    ("EndTxn", 26, 5),
    ("TxnOffsetCommit", 28, 5),
    ("DescribeConfigs", 32, 4),
    ("DescribeLogDirs", 35, 5),
    ("IncrementalAlterConfigs", 44, 1),
)
"""The request types that the simulated broker lists in its ApiVersions response.

Each tuple has the name, the API key and the highest version in Kafka 4.3.
"""

_BROKER_CONFIG: Final = {
    "auto.create.topics.enable": "false",
    "delete.topic.enable": "true",
    "group.consumer.heartbeat.interval.ms": f"{HEARTBEAT_INTERVAL_S * 1000:.0f}",
    "group.consumer.session.timeout.ms": f"{SESSION_TIMEOUT_S * 1000:.0f}",
    "group.max.session.timeout.ms": "1800000",
    "group.min.session.timeout.ms": "1000",
    "offset.metadata.max.bytes": str(METADATA_BYTES_MAX),
    "offsets.retention.minutes": "10080",
    "transaction.max.timeout.ms": str(TRANSACTION_TIMEOUT_MS_MAX),
}


class AdminClient:
    """A simulated Kafka admin client.

    Each admin operation sends one request. It returns a future for each topic, partition or group
    in the request.
    """

    def __init__(self, client: SimulatedClientCore) -> None:
        self.list_topics = client.list_topics
        self._client = client
        self._broker = client.broker
        if "feature" in client.settings.get("debug", ""):
            handle = create_immediate_reply_handler(lambda: _API_VERSIONS)
            client.data.send(Request("ApiVersions", handle, self._log_api_versions, lambda _: None))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._client.close()

    def poll(self, timeout: float | None = None) -> int:
        """Run the queued callbacks, and return their number."""
        return self._client.poll(timeout)

    def create_topics(self, new_topics: Iterable[Any], **options: Any) -> Futures[str]:
        """Create topics."""
        wanted = {each.topic: each for each in new_topics}

        def create_one_topic(name: str) -> None:
            new = wanted[name]
            _validate_new_topic(self._broker, new)
            if not options.get("validate_only"):
                config = {key: str(value) for key, value in dict(new.config or {}).items()}
                self._broker.create_topic(name, max(new.num_partitions, 1), config)

        return self._send_admin_request("CreateTopics", wanted, create_one_topic, options)

    def create_partitions(self, new_partitions: Iterable[Any], **options: Any) -> Futures[str]:
        """Add partitions to topics."""
        counts = {each.topic: each.new_total_count for each in new_partitions}
        grow = self._broker.add_partitions
        return self._send_admin_request(
            "CreatePartitions", counts, lambda n: grow(n, counts[n]), options
        )

    def delete_topics(self, topics: Iterable[str], **options: Any) -> Futures[str]:
        """Delete topics."""
        return self._send_admin_request("DeleteTopics", topics, self._broker.delete_topic, options)

    def describe_topics(self, topics: TopicCollection, **options: Any) -> Futures[str]:
        """Describe topics."""

        def describe_one_topic(name: str) -> admin.TopicDescription:
            topic = self._broker.get_topic(name)
            numbers = range(len(topic.logs))
            partitions = [TopicPartitionInfo(n, _NODE, [_NODE], [_NODE]) for n in numbers]
            is_internal = name.startswith("__")
            description = admin.TopicDescription(name, topic.topic_id, is_internal, partitions)
            if options.get("include_authorized_operations"):
                denied = [admin.AclOperation.READ] if topic.is_read_denied else []
                denied += [admin.AclOperation.ALTER_CONFIGS] if topic.is_alter_denied else []
                description.authorized_operations = [e for e in _OPERATIONS if e not in denied]
            return description

        return self._send_admin_request("Metadata", topics.topic_names, describe_one_topic, options)

    def describe_configs(self, resources: Iterable[Any], **options: Any) -> Futures[Any]:
        """Return the settings of topics, or of the broker."""

        def describe_resource_config(resource: Any) -> dict[str, admin.ConfigEntry]:
            is_broker = resource.restype == admin.ResourceType.BROKER
            config = _BROKER_CONFIG if is_broker else self._broker.get_topic(resource.name).config
            return {name: admin.ConfigEntry(name, value) for name, value in config.items()}

        return self._send_admin_request(
            "DescribeConfigs", resources, describe_resource_config, options
        )

    def incremental_alter_configs(self, resources: Iterable[Any], **options: Any) -> Futures[Any]:
        """Update individual config entries of topics."""

        def alter_topic_config(resource: Any) -> None:
            changes = {each.name: each.value for each in resource.incremental_configs}
            topic = self._broker.get_topic(resource.name)
            if topic.is_alter_denied:
                raise BrokerError(KafkaError.TOPIC_AUTHORIZATION_FAILED)
            topic.config.update(changes)

        return self._send_admin_request(
            "IncrementalAlterConfigs", resources, alter_topic_config, options
        )

    def list_offsets(
        self,
        topic_partition_offsets: Mapping[TopicPartition, Any],
        *,
        isolation_level: IsolationLevel = IsolationLevel.READ_UNCOMMITTED,
        **options: Any,
    ) -> Futures[TopicPartition]:
        """Return each partition's earliest offset, latest offset, or offset for a timestamp."""

        def find_partition_offset(row: TopicPartition) -> admin.ListOffsetsResultInfo:
            if row.partition >= self._broker.partition_count(row.topic):
                # librdkafka finds no leader to send the request to.
                raise BrokerError(KafkaError._NOENT)
            offset, timestamp_ms = self._broker.list_offset(
                Partition(row.topic, row.partition),
                topic_partition_offsets[row]._value,
                is_read_committed=isolation_level is IsolationLevel.READ_COMMITTED,
            )
            return admin.ListOffsetsResultInfo(offset, timestamp_ms, 0)

        return self._send_admin_request(
            "ListOffsets", topic_partition_offsets, find_partition_offset, options
        )

    def delete_records(
        self, topic_partition_offsets: Iterable[TopicPartition], **options: Any
    ) -> Futures[TopicPartition]:
        """Delete the records below the given offsets."""

        def delete_partition_records(row: TopicPartition) -> admin.DeletedRecords:
            log = self._broker.get_log(Partition(row.topic, row.partition))
            offset = log.high_watermark if row.offset == OFFSET_END else row.offset
            if "delete" not in log.topic.config["cleanup.policy"]:
                raise BrokerError(KafkaError.POLICY_VIOLATION)
            if not 0 <= offset <= log.high_watermark:
                raise BrokerError(KafkaError.OFFSET_OUT_OF_RANGE)
            if log.delete_records_before(offset):
                self._client.scheduler.count_path("kafka.records_deleted")
            return admin.DeletedRecords(log.start_offset)

        return self._send_admin_request(
            "DeleteRecords", topic_partition_offsets, delete_partition_records, options
        )

    def describe_consumer_groups(self, group_ids: Iterable[str], **options: Any) -> Futures[str]:
        """Describe groups and their members."""
        broker = self._broker
        return self._send_admin_request(
            "DescribeGroups", group_ids, lambda g: _describe_group(broker, g), options
        )

    def delete_consumer_groups(self, group_ids: Iterable[str], **options: Any) -> Futures[str]:
        """Delete groups that have no members."""
        return self._send_admin_request(
            "DeleteGroups", group_ids, self._broker.delete_group, options
        )

    def _log_api_versions(self, versions: Iterable[tuple[str, int, int]]) -> None:
        for name, key, version in versions:
            text = f"  ApiKey {name} ({key}) Versions 0..{version}"
            self._client.log(logging.DEBUG, "APIVERSION", text)

    def _send_admin_request[K](
        self,
        name: str,
        items: Iterable[K],
        handle_item: Callable[[K], object],
        options: Mapping[str, Any],
    ) -> Futures[K]:
        client = self._client
        if client.is_closed:
            raise RuntimeError("AdminClient has been closed")
        futures: Futures[K] = {item: Future() for item in items}
        if not futures:
            raise ValueError(f"{name} needs at least one item")

        def complete_futures(results: list[object]) -> None:
            timer.cancel()
            client.data.cancel(request)
            for future, result in zip(futures.values(), results, strict=True):
                if isinstance(result, KafkaError):
                    future.set_exception(KafkaException(result))
                else:
                    future.set_result(result)

        def fail_futures(code: int) -> None:
            complete_futures([KafkaError(code)] * len(futures))

        for future in futures.values():
            future.set_running_or_notify_cancel()
        handle = create_immediate_reply_handler(
            lambda: [_call_and_capture_error(handle_item, item) for item in futures]
        )
        request = client.data.send(
            Request(name, handle, complete_futures, fail_futures, is_retriable=False)
        )
        timeout_s = options.get(
            "request_timeout", client.get_setting_seconds("socket.timeout.ms", 60_000)
        )
        timer = client.process.call_later(timeout_s, fail_futures, KafkaError._TIMED_OUT)
        return dict(futures)


def _call_and_capture_error[K](handle_item: Callable[[K], object], item: K) -> object:
    try:
        return handle_item(item)
    except BrokerError as error:
        return KafkaError(error.code)


def _validate_new_topic(broker: Broker, new: Any) -> None:
    name: str = new.topic
    if name in broker.topics:
        raise BrokerError(KafkaError.TOPIC_ALREADY_EXISTS)
    collides = name.replace(".", "_") in (each.replace(".", "_") for each in broker.topics)
    if collides or not _TOPIC_NAME.fullmatch(name):
        raise BrokerError(KafkaError.TOPIC_EXCEPTION)
    if new.replication_factor > 1:
        raise BrokerError(KafkaError.INVALID_REPLICATION_FACTOR)


def _describe_group(broker: Broker, group_id: str) -> admin.ConsumerGroupDescription:
    group = broker.groups.get(group_id)
    members: list[admin.MemberDescription] = []
    if group is None:
        has_offsets = bool(broker.offsets[group_id].get_decided_offsets())
        state = ConsumerGroupState.EMPTY if has_offsets else ConsumerGroupState.DEAD
    else:
        state = group.state
        for member in group.members.values():
            rows = [TopicPartition(*each) for each in group.get_assignment(member)]
            client_id, instance_id, *_ = member.subscription
            assignment = admin.MemberAssignment(rows)
            members.append(
                admin.MemberDescription(member.member_id, client_id, HOST, assignment, instance_id)
            )
    is_simple = group is None
    return admin.ConsumerGroupDescription(
        group_id, is_simple, members, "range", state, _NODE, _OPERATIONS
    )
