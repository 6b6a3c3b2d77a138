"""Inspects a Kafka cluster's brokers, topics and ACLs, and runs a test transaction.

A missing ACL is reported in the result and raises no error, because an operator needs a complete
report. Configs that the ACLs hide are None. A topic that the ACLs hide is marked as denied.

The test transaction (the *probe*) commits one real record to a topic that the caller provides. It
also leaves a transactional id behind, which the brokers expire after
``transactional.id.expiration.ms``.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, NamedTuple

from confluent_kafka import KafkaError, KafkaException, Producer, TopicCollection
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,  # pyright: ignore[reportPrivateImportUsage]
    ConfigEntry,  # pyright: ignore[reportPrivateImportUsage]
    ConfigResource,  # pyright: ignore[reportPrivateImportUsage] - documented, but not listed
    NewTopic,  # pyright: ignore[reportPrivateImportUsage]
    ResourceType,  # pyright: ignore[reportPrivateImportUsage]
)

from onceflow.environment import env
from onceflow.errors import OnceflowError, Unreachable
from onceflow.ids import NO_TOPIC_ID
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.blocking_admin_requests import CONSUMER_OFFSETS_TOPIC, parse_acl_operations
from onceflow.kafka.configuration import (
    ClientConfig,
    ClientHooks,
    build_admin_config,
    build_producer_config,
)
from onceflow.kafka.errors import ConnectionMonitor, classify_error, get_error_class
from onceflow.settings import host_port

_DENIED = frozenset(
    {KafkaError.TOPIC_AUTHORIZATION_FAILED, KafkaError.CLUSTER_AUTHORIZATION_FAILED}
)


class BrokerAddress(NamedTuple):
    """A broker's id and advertised address."""

    broker_id: int
    address: str


@dataclass(frozen=True, slots=True)
class ClusterInspectionResult:
    """A cluster's id, its brokers, and the configs of one broker.

    The configs are None if the ACLs do not allow describing them.
    """

    cluster_id: str
    brokers: tuple[BrokerAddress, ...]
    settings: Mapping[str, str] | None


@dataclass(frozen=True, slots=True)
class TopicInspectionResult:
    """The partition health and permissions of a topic, as the brokers report them.

    Attributes:
        is_denied: Whether the ACLs deny describing the topic. If so, only ``name`` is meaningful.
        replicas_min: The smallest replica count among the topic's partitions.
        under_replicated: The numbers of the partitions with replicas that are out of sync or
            offline.
        leaderless: The numbers of the partitions without a leader.
        operations: The operations that the ACLs allow; None if the brokers do not report them.
        has_id: Whether the brokers report a topic id.
    """

    name: str
    is_denied: bool
    partition_count: int = 0
    replicas_min: int = 0
    under_replicated: tuple[int, ...] = ()
    leaderless: tuple[int, ...] = ()
    operations: frozenset[str] | None = None
    has_id: bool = True


async def examine_cluster(admin: KafkaAdmin) -> ClusterInspectionResult:
    return await admin.run_request("describe the cluster", _describe_cluster)


def _describe_cluster(client: Any, timeout_s: float) -> ClusterInspectionResult:
    found = client.metadata(CONSUMER_OFFSETS_TOPIC, timeout_s)
    brokers = tuple(
        sorted(
            BrokerAddress(int(node.id), host_port(str(node.host), int(node.port)))
            for node in found.brokers.values()
        )
    )
    if not brokers:
        raise Unreachable(
            "the cluster responds but reports no live brokers, which can happen after a pause. "
            "Nothing was changed. Wait until the brokers have registered again, or check their "
            "logs"
        )
    resource = ConfigResource(ResourceType.BROKER, str(brokers[0].broker_id))
    future: Any = client.describe_configs([resource], request_timeout=timeout_s)[resource]
    try:
        entries: Any = client.await_result(future, timeout_s)
    except KafkaException as error:
        # Some managed services refuse to describe brokers, each with an error of its own.
        if get_error_class(error.args[0]) is Unreachable:
            raise
        settings = None
    else:
        settings = {n: str(e.value) for n, e in entries.items() if e.value is not None}
    return ClusterInspectionResult(found.cluster_id or "", brokers, settings)


async def examine_topics(
    admin: KafkaAdmin, names: frozenset[str]
) -> dict[str, TopicInspectionResult]:
    """Describe topics; those that do not exist are left out."""
    return await admin.run_request(
        "describe topics", lambda c, s: _describe_topics(c, sorted(names), s)
    )


def _describe_topics(
    client: Any, names: list[str], timeout_s: float
) -> dict[str, TopicInspectionResult]:
    if not names:
        return {}
    futures = client.describe_topics(
        TopicCollection(names), include_authorized_operations=True, request_timeout=timeout_s
    )
    found: dict[str, TopicInspectionResult] = {}
    for name, future in futures.items():
        try:
            found[name] = _build_topic_inspection_result(
                name, client.await_result(future, timeout_s)
            )
        except KafkaException as error:
            code = error.args[0].code()
            if code in _DENIED:
                found[name] = TopicInspectionResult(name, is_denied=True)
            elif code != KafkaError.UNKNOWN_TOPIC_OR_PART:
                raise
    return found


def _build_topic_inspection_result(name: str, topic: Any) -> TopicInspectionResult:
    partitions: list[Any] = topic.partitions
    return TopicInspectionResult(
        name,
        is_denied=False,
        partition_count=len(partitions),
        replicas_min=min((len(each.replicas) for each in partitions), default=0),
        under_replicated=tuple(e.id for e in partitions if len(e.isr) < len(e.replicas)),
        leaderless=tuple(e.id for e in partitions if e.leader is None or e.leader.id < 0),
        operations=parse_acl_operations(topic.authorized_operations),
        has_id=str(topic.topic_id) != NO_TOPIC_ID,
    )


async def examine_topic_configs(admin: KafkaAdmin, name: str) -> Mapping[str, str] | None:
    """Return an existing topic's effective configs; None if the request is denied."""

    def fetch_configs(client: Any, seconds: float) -> Mapping[str, str] | None:
        resource = ConfigResource(ResourceType.TOPIC, name)
        future: Any = client.describe_configs([resource], request_timeout=seconds)[resource]
        try:
            entries: Any = client.await_result(future, seconds)
        except KafkaException as error:
            if get_error_class(error.args[0]) is Unreachable:
                raise
            return None
        return {n: str(e.value) for n, e in entries.items() if e.value is not None}

    return await admin.run_request(f"describe the settings of {name}", fetch_configs)


async def find_uncreatable_topics(admin: KafkaAdmin, names: frozenset[str]) -> frozenset[str]:
    """Return the topics whose creation the brokers would deny. No topic is created."""

    def validate_creation(client: Any, seconds: float) -> frozenset[str]:
        wanted = [NewTopic(name, 1) for name in sorted(names)]
        futures = client.create_topics(wanted, validate_only=True, request_timeout=seconds)
        return frozenset(n for n, future in futures.items() if is_denied(client, future, seconds))

    def is_denied(client: Any, future: Any, seconds: float) -> bool:
        try:
            client.await_result(future, seconds)
        except KafkaException as error:
            if get_error_class(error.args[0]) is Unreachable:
                raise
            return error.args[0].code() in {*_DENIED, KafkaError._UNSUPPORTED_FEATURE}
        return False

    return await admin.run_request("validate topic creation", validate_creation) if names else names


async def validate_config_change(
    admin: KafkaAdmin,
    existing: Collection[str],
    missing: Collection[str],
    config: Mapping[str, str],
) -> str | None:
    """Return why the brokers would reject ``config``, or None if they would accept it.

    This is a dry run of altering the ``existing`` topics and creating the ``missing`` topics.
    """
    operation = AlterConfigOpType.SET
    entries = [ConfigEntry(n, v, incremental_operation=operation) for n, v in config.items()]
    changes = [ConfigResource(ResourceType.TOPIC, n, incremental_configs=entries) for n in existing]
    topics = [NewTopic(name, 1, config=dict(config)) for name in missing]

    def find_rejection(client: Any, seconds: float) -> str | None:
        options = {"validate_only": True, "request_timeout": seconds}
        futures: dict[object, Any] = {}
        if changes:
            futures |= client.incremental_alter_configs(changes, **options)
        if topics:
            futures |= client.create_topics(topics, **options)
        try:
            for future in futures.values():
                client.await_result(future, seconds)
        except KafkaException as error:
            if get_error_class(error.args[0]) is Unreachable:
                raise
            return error.args[0].str()
        return None

    return await admin.run_request("validate topic settings", find_rejection)


_SUPPORT = re.compile(r"ApiKey \S+ \((\d+)\) Versions \d+\.\.(\d+)")


_SUPPORT_QUIET_S = 0.3
"""How long to wait for more log lines while librdkafka logs a broker's API versions.

If no further line arrives in this time, the list of versions counts as complete.
"""


class _ApiVersionLogHandler(logging.Handler):
    """Collects a broker's API versions from the lines that librdkafka logs on connect."""

    def __init__(self) -> None:
        super().__init__()
        self.versions: dict[int, int] = {}

    def emit(self, record: logging.LogRecord) -> None:
        found = _SUPPORT.search(record.getMessage())
        if found is not None:
            self.versions[int(found[1])] = int(found[2])


def fetch_api_versions(config: ClientConfig, timeout_s: float) -> dict[int, int]:
    """Return the highest version that a broker supports for each API key. This call blocks.

    The versions are parsed from librdkafka's debug log. If a future librdkafka changes the
    wording of that log, the result is empty.
    """
    # librdkafka exposes the ApiVersions response only in its debug log; see
    # `rd_kafka_broker_set_api_versions` (rdkafka_broker.c, 2.16).
    handler = _ApiVersionLogHandler()
    logger = logging.getLogger("onceflow.support")
    logger.setLevel(logging.DEBUG)
    logger.propagate = False
    logger.addHandler(handler)
    settings: dict[str, Any] = build_admin_config(config) | {"debug": "feature", "logger": logger}
    client: Any = env.kafka_client(AdminClient, settings)
    deadline_s = env.monotonic() + timeout_s
    # The lines of one answer come together, but are served one by one. The answer is complete when
    # no further line came for a while; a part of it would look like an older broker.
    known, since_s = 0, env.monotonic()
    while env.monotonic() < deadline_s:
        client.poll(0.05)
        if len(handler.versions) > known:
            known, since_s = len(handler.versions), env.monotonic()
        if known and env.monotonic() - since_s > _SUPPORT_QUIET_S:
            break
    logger.removeHandler(handler)
    return handler.versions


PROBE_PREFIX = "onceflow-check-"
"""The name prefix of the topics in which ``onceflow check`` runs its test transaction."""


class TransactionProbeStep(Enum):
    """The steps of the test transaction that checks a Kafka cluster, in order."""

    INIT = "init"
    PRODUCE = "produce"
    COMMIT = "commit"


@dataclass(frozen=True, slots=True)
class TransactionProbeResult:
    """The result of the test transaction that checks a Kafka cluster.

    Attributes:
        failed_at: The step that failed; None if all steps succeeded.
        took_s: The duration of each step that succeeded.
        skew_s: How far the broker's clock is ahead of this machine's clock; None if no record was
            written.
        skew_error_s: The maximum error of ``skew_s``, which is half of the test record's round-trip
            time.
    """

    failed_at: TransactionProbeStep | None
    error: OnceflowError | None
    took_s: dict[TransactionProbeStep, float]
    skew_s: float | None = None
    skew_error_s: float = 0.0


def probe_transaction(
    config: ClientConfig,
    transactional_id: str,
    transaction_timeout_ms: int,
    topic: str | None,
    timeout_s: float,
) -> TransactionProbeResult:
    """Test whether the brokers accept a transaction, by committing one record to ``topic``.

    This call blocks.

    Args:
        config: The broker addresses and connection options.
        transactional_id: An id that is reserved for this test. Any other producer with this id is
            fenced.
        transaction_timeout_ms: The transaction timeout that a worker would request.
        topic: A topic with broker-set timestamps, so that clock skew can be measured. If it is
            None, the test only initializes a transactional producer.
        timeout_s: The timeout of each step.
    """
    return _TransactionProbe(config, transactional_id, transaction_timeout_ms, timeout_s).run(topic)


class _TransactionProbe:
    def __init__(
        self,
        config: ClientConfig,
        transactional_id: str,
        transaction_timeout_ms: int,
        timeout_s: float,
    ) -> None:
        self._connection = ConnectionMonitor()
        hooks = ClientHooks(on_error=self._connection)
        settings = build_producer_config(
            config, transactional_id, transaction_timeout_ms, hooks=hooks
        )
        self._producer = env.kafka_client(Producer, settings | {"linger.ms": 0})
        self._timeout_s = timeout_s
        self._took_s: dict[TransactionProbeStep, float] = {}
        self._skew_s: float | None = None
        self._skew_error_s = 0.0

    def run(self, topic: str | None) -> TransactionProbeResult:
        producer, timeout_s = self._producer, self._timeout_s
        steps: list[tuple[TransactionProbeStep, Callable[[], object]]] = [
            (TransactionProbeStep.INIT, lambda: producer.init_transactions(timeout_s))
        ]
        if topic is not None:
            steps += [
                (TransactionProbeStep.PRODUCE, lambda: self._produce(topic)),
                (TransactionProbeStep.COMMIT, lambda: producer.commit_transaction(timeout_s)),
            ]
        for step, perform in steps:
            started_s = env.monotonic()
            try:
                perform()
            except KafkaException as error:
                return self._build_outcome(step, self._classify_error(error, step))
            except OnceflowError as error:
                return self._build_outcome(step, error)
            self._took_s[step] = env.monotonic() - started_s
        return self._build_outcome(None, None)

    def _build_outcome(
        self, failed_at: TransactionProbeStep | None, error: OnceflowError | None
    ) -> TransactionProbeResult:
        return TransactionProbeResult(
            failed_at, error, self._took_s, self._skew_s, self._skew_error_s
        )

    def _classify_error(self, error: KafkaException, step: TransactionProbeStep) -> OnceflowError:
        raised = error.args[0]
        if get_error_class(raised) is Unreachable:
            return self._connection.build_timeout_error(f"probe, {step.value}", self._timeout_s)
        return classify_error(raised, f"probe, {step.value}")

    def _produce(self, topic: str) -> None:
        delivered: list[Any] = []
        self._producer.begin_transaction()
        sent_s = env.time()
        started_s = env.monotonic()
        self._producer.produce(
            topic,
            b"probe",
            partition=0,
            on_delivery=lambda error, message: delivered.append((error, message)),
        )
        while not delivered and env.monotonic() - started_s < self._timeout_s:
            self._producer.poll(0.05)
        took_s = env.monotonic() - started_s
        if not delivered:
            raise self._connection.build_timeout_error("probe, produce", self._timeout_s)
        error, message = delivered[0]
        if error is not None:
            raise KafkaException(error)
        appended_s = message.timestamp()[1] / 1000
        self._skew_error_s = took_s / 2
        self._skew_s = appended_s - (sent_s + took_s / 2)
