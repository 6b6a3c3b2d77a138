"""Checks the target topic and the progress topic of a Kafka sink."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from onceflow.environment import env
from onceflow.errors import ConfigError, DataAtRisk, SerializationError
from onceflow.ids import Partition, is_same_topic
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.blocking_admin_requests import (
    CONSUMER_OFFSETS_TOPIC,
    LogStartAndEndOffsets,
    SharedAdminClient,
    TopicDescription,
    describe_topics,
    list_watermarks,
)
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.errors import ConnectionMonitor, translate_kafka_errors
from onceflow.kafka.record_size import TOPIC_LIMIT_CONFIG, RecordSizeLimit
from onceflow.kafka.replication import build_in_sync_config
from onceflow.limits import BATCH_BYTES
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.sinks.kafka.messages import SerializedRecord

log = EventLogger(__name__)


REJECTION_OVERHEAD_BYTES: Final = 32 * 1024
"""The room for the key and the reason with which the progress topic stores a rejected record."""

_PROGRESS_CONFIG: Final = {"cleanup.policy": "compact", "segment.ms": "600000"}
"""A starting worker reads the whole topic, whose newest segment is never compacted."""

_OPTIONAL_CONFIG: Final = {"min.cleanable.dirty.ratio": "0.01"}
"""By default, compaction waits until the new records outweigh a day's transaction markers.

A shorter ``delete.retention.ms`` would remove markers that an offline replica has yet to copy.
"""

_SEGMENT_MS_MAX: Final = 24 * 3600 * 1000


class TopicReplacedError(DataAtRisk):
    """A topic of the target cluster was deleted and created again."""


class NotCompactedError(ConfigError):
    """The progress topic has a cleanup policy that deletes the progress."""


class TargetTopics:
    """What is known of a sink's two topics. The attributes are valid after `refresh`."""

    def __init__(self, config: ClientConfig, topic: str, progress_topic: str) -> None:
        self.topic, self.progress_topic = topic, progress_topic
        self.cluster_id = ""
        self.ids: dict[str, str] = {}
        self.partition_count = 0
        self.batch_bytes = BATCH_BYTES
        self.refreshed_s = float("-inf")
        self.size_limit = RecordSizeLimit(topic, config.options)
        self.is_compacted = False
        self.retention_ms = 0.0
        """The age below which retention deletes no record of the target topic."""
        self._admin = SharedAdminClient(config, ConnectionMonitor())

    def request[T](self, request: Callable[[Any, float], T], deadline_s: float) -> T:
        """Call ``request`` with an admin client and a timeout, and retry until the deadline."""
        left_s = round(max(0.1, deadline_s - env.monotonic()), 1)
        return self._admin.run_request("inspect the sink's topics", request, left_s)

    def refresh(self, deadline_s: float) -> None:
        """Read and check both topics. The first call creates a missing progress topic."""
        self.request(self._refresh, deadline_s)
        self.refreshed_s = env.monotonic()

    def check_ids(self, deadline_s: float) -> None:
        """Raise an error unless both topics are still those that `refresh` has found."""
        self._check(self.request(lambda c, s: describe_topics(c, [*self.ids], s), deadline_s))

    def read_bounds(self, deadline_s: float) -> dict[int, LogStartAndEndOffsets]:
        """Return the offsets of each partition of the target topic."""
        partitions = [Partition(self.topic, n) for n in range(self.partition_count)]
        marks = self.request(lambda c, s: list_watermarks(c, partitions, s), deadline_s)
        return {partition.number: each for partition, each in marks.items()}

    def _refresh(self, client: Any, timeout_s: float) -> None:
        names = [self.topic, self.progress_topic]
        if not self.ids:
            self.cluster_id = client.metadata(CONSUMER_OFFSETS_TOPIC, timeout_s).cluster_id or ""
        found = describe_topics(client, names, timeout_s)
        if not self.ids and [*found] == [self.topic]:
            size_bytes = self.size_limit.producer_bytes + REJECTION_OVERHEAD_BYTES
            config = _PROGRESS_CONFIG | {TOPIC_LIMIT_CONFIG: str(size_bytes)}
            replicas = found[self.topic].replication_factor
            create = partial(
                KafkaAdmin.create_topic_blocking, client, self.progress_topic, 1, replicas
            )
            try:
                with translate_kafka_errors("create the progress topic"):
                    optional = _OPTIONAL_CONFIG | build_in_sync_config(replicas)
                    found[self.progress_topic] = create(config | optional, timeout_s)
            except ConfigError:  # A managed service may not allow the setting.
                found[self.progress_topic] = create(config, timeout_s)
        self._check(found)
        self._adopt_configs(KafkaAdmin.describe_configs_blocking(client, names, timeout_s))
        self.ids = {name: found[name].topic_id for name in names}
        self.partition_count = found[self.topic].partition_count

    def _check(self, found: Mapping[str, TopicDescription]) -> None:
        for name in (self.topic, self.progress_topic):
            if name not in found:
                raise ConfigError(f"the topic {name} does not exist")
            if not found[name].is_writable:
                raise ConfigError(f"the Write ACL for the topic {name} is missing")
            if self.ids and not is_same_topic(self.ids[name], found[name].topic_id):
                raise TopicReplacedError(
                    f"The topic {name} of a Kafka sink's target cluster was deleted and recreated. "
                    "No more records will be written, because they could be duplicated or skipped. "
                    "See 'onceflow docs sinks-kafka#deleted-topics'."
                )

    def _adopt_configs(self, configs: dict[str, dict[str, str]]) -> None:
        policy = configs[self.progress_topic].get("cleanup.policy", "compact")
        if policy != "compact":
            raise NotCompactedError(
                f"The progress topic {self.progress_topic} of a Kafka sink has cleanup.policy="
                f"{policy}, so Kafka could delete the progress. No more records will be written. "
                "Set cleanup.policy=compact for that topic in the target cluster."
            )
        segment_ms = int(configs[self.progress_topic].get("segment.ms", 0))
        if segment_ms > _SEGMENT_MS_MAX and not self.ids:
            log.warning(
                LogEvent.PROGRESS_TOPIC_CONFIG,
                topic=self.progress_topic,
                meaning=f"with segment.ms={segment_ms}, the topic is rarely compacted, so a "
                "starting worker may read it for minutes before it delivers",
                action="Set segment.ms=600000 for the topic in the target cluster.",
            )
        limits = {name: int(each.get(TOPIC_LIMIT_CONFIG, 0)) for name, each in configs.items()}
        self.size_limit.set_topic_limit(limits[self.topic] or None)
        self.batch_bytes = min([BATCH_BYTES, *filter(None, limits.values())]) // 2 or 1
        self.is_compacted = "compact" in configs[self.topic].get("cleanup.policy", "")
        age_ms = int(configs[self.topic].get("retention.ms", 0))
        is_size_limited = configs[self.topic].get("retention.bytes") != "-1"
        self.retention_ms = 0 if is_size_limited else float("inf") if age_ms < 0 else age_ms

    def check_record(self, record: SerializedRecord) -> None:
        """Raise `SerializationError` if the topic would reject a record.

        A broker rejects whole batches, so finding the record that way takes many transactions.
        """
        if record.key is None and self.is_compacted:
            raise SerializationError("it has no key, but the topic is compacted")
        if record.partition is not None and record.partition >= self.partition_count:
            raise SerializationError(f"the topic has no partition {record.partition}")
        if excess := self.size_limit.describe_excess(record.key, record.value, record.headers):
            raise SerializationError("it has " + excess.replace("setting kafka.", "sink's option "))

    def close(self) -> None:
        self._admin.close()
