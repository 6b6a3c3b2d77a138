"""Describes the brokers and their settings, and tries whether they accept a transaction.

Decides how a missing right shows: settings that may not be described are None, and a topic that may
not be described is *denied*. An operator needs a report of that, not an error.

A probe commits one real record in a topic of the caller's. It leaves nothing behind but the
brokers' own memory of its transactional id, which they forget by themselves after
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
from onceflow.kafka.admin import Admin
from onceflow.kafka.blocking_requests import OFFSETS, operation_names
from onceflow.kafka.configuration import ClientConfig, Hooks, admin_config, producer_config
from onceflow.kafka.errors import Connection, classify, kind_of
from onceflow.settings import host_port

_DENIED = frozenset(
    {KafkaError.TOPIC_AUTHORIZATION_FAILED, KafkaError.CLUSTER_AUTHORIZATION_FAILED}
)


class Broker(NamedTuple):
    """A broker: its id and the address that it gives to clients."""

    broker_id: int
    address: str


@dataclass(frozen=True, slots=True)
class ClusterFacts:
    """A cluster."""

    cluster_id: str
    brokers: tuple[Broker, ...]
    settings: Mapping[str, str] | None


@dataclass(frozen=True, slots=True)
class TopicFacts:
    """A topic that exists, or one that we may not even describe.

    Attributes:
        is_denied: whether we may not describe it; the rest is then empty.
        replicas_min: of the partition with the fewest replicas.
        under_replicated: numbers of partitions with replicas that are behind or away.
        leaderless: numbers of partitions that nobody leads.
        operations: what we may do with it; None if the brokers did not say.
        has_id: false if the brokers report no id for it.
    """

    name: str
    is_denied: bool
    partition_count: int = 0
    replicas_min: int = 0
    under_replicated: tuple[int, ...] = ()
    leaderless: tuple[int, ...] = ()
    operations: frozenset[str] | None = None
    has_id: bool = True


async def examine_cluster(admin: Admin) -> ClusterFacts:
    return await admin.ask("describe the cluster", _cluster)


def _cluster(client: Any, timeout_s: float) -> ClusterFacts:
    found = client.metadata(OFFSETS, timeout_s)
    brokers = tuple(
        sorted(
            Broker(int(node.id), host_port(str(node.host), int(node.port)))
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
        entries: Any = client.answer(future, timeout_s)
    except KafkaException as error:
        # Some managed services refuse to describe brokers, each with an error of its own.
        if kind_of(error.args[0]) is Unreachable:
            raise
        settings = None
    else:
        settings = {n: str(e.value) for n, e in entries.items() if e.value is not None}
    return ClusterFacts(found.cluster_id or "", brokers, settings)


async def examine_topics(admin: Admin, names: frozenset[str]) -> dict[str, TopicFacts]:
    """Describe topics; those that do not exist are left out."""
    return await admin.ask("describe topics", lambda c, s: _topics(c, sorted(names), s))


def _topics(client: Any, names: list[str], timeout_s: float) -> dict[str, TopicFacts]:
    if not names:
        return {}
    asked = client.describe_topics(
        TopicCollection(names), include_authorized_operations=True, request_timeout=timeout_s
    )
    found: dict[str, TopicFacts] = {}
    for name, future in asked.items():
        try:
            found[name] = _topic(name, client.answer(future, timeout_s))
        except KafkaException as error:
            code = error.args[0].code()
            if code in _DENIED:
                found[name] = TopicFacts(name, is_denied=True)
            elif code != KafkaError.UNKNOWN_TOPIC_OR_PART:
                raise
    return found


def _topic(name: str, topic: Any) -> TopicFacts:
    partitions: list[Any] = topic.partitions
    return TopicFacts(
        name,
        is_denied=False,
        partition_count=len(partitions),
        replicas_min=min((len(each.replicas) for each in partitions), default=0),
        under_replicated=tuple(e.id for e in partitions if len(e.isr) < len(e.replicas)),
        leaderless=tuple(e.id for e in partitions if e.leader is None or e.leader.id < 0),
        operations=operation_names(topic.authorized_operations),
        has_id=str(topic.topic_id) != NO_TOPIC_ID,
    )


async def examine_settings(admin: Admin, name: str) -> Mapping[str, str] | None:
    """Effective settings of a topic that exists; None if they may not be described."""

    def settings(client: Any, seconds: float) -> Mapping[str, str] | None:
        resource = ConfigResource(ResourceType.TOPIC, name)
        future: Any = client.describe_configs([resource], request_timeout=seconds)[resource]
        try:
            entries: Any = client.answer(future, seconds)
        except KafkaException as error:
            if kind_of(error.args[0]) is Unreachable:
                raise
            return None
        return {n: str(e.value) for n, e in entries.items() if e.value is not None}

    return await admin.ask(f"describe the settings of {name}", settings)


async def examine_creation(admin: Admin, names: frozenset[str]) -> frozenset[str]:
    """Return which of these missing topics we may not create. This creates none."""

    def forbidden(client: Any, seconds: float) -> frozenset[str]:
        wanted = [NewTopic(name, 1) for name in sorted(names)]
        asked = client.create_topics(wanted, validate_only=True, request_timeout=seconds)
        return frozenset(n for n, future in asked.items() if is_denied(client, future, seconds))

    def is_denied(client: Any, future: Any, seconds: float) -> bool:
        try:
            client.answer(future, seconds)
        except KafkaException as error:
            if kind_of(error.args[0]) is Unreachable:
                raise
            return error.args[0].code() in {*_DENIED, KafkaError._UNSUPPORTED_FEATURE}
        return False

    return await admin.ask("validate topic creation", forbidden) if names else names


async def examine_change(
    admin: Admin, existing: Collection[str], missing: Collection[str], config: Mapping[str, str]
) -> str | None:
    """Return why topics cannot be given these settings; None if they can. This changes nothing."""
    operation = AlterConfigOpType.SET
    entries = [ConfigEntry(n, v, incremental_operation=operation) for n, v in config.items()]
    changes = [ConfigResource(ResourceType.TOPIC, n, incremental_configs=entries) for n in existing]
    topics = [NewTopic(name, 1, config=dict(config)) for name in missing]

    def refusal(client: Any, seconds: float) -> str | None:
        options = {"validate_only": True, "request_timeout": seconds}
        asked: dict[object, Any] = {}
        if changes:
            asked |= client.incremental_alter_configs(changes, **options)
        if topics:
            asked |= client.create_topics(topics, **options)
        try:
            for future in asked.values():
                client.answer(future, seconds)
        except KafkaException as error:
            if kind_of(error.args[0]) is Unreachable:
                raise
            return error.args[0].str()
        return None

    return await admin.ask("validate topic settings", refusal)


_SUPPORT = re.compile(r"ApiKey \S+ \((\d+)\) Versions \d+\.\.(\d+)")


_SUPPORT_QUIET_S = 0.3
"""If no further line of an answer comes for so long, the answer is complete."""


class _Support(logging.Handler):
    """Collects which requests a broker understands, from librdkafka's log lines at connecting."""

    def __init__(self) -> None:
        super().__init__()
        self.versions: dict[int, int] = {}

    def emit(self, record: logging.LogRecord) -> None:
        found = _SUPPORT.search(record.getMessage())
        if found is not None:
            self.versions[int(found[1])] = int(found[2])


def supported_requests(config: ClientConfig, timeout_s: float) -> dict[int, int]:
    """Highest version by number of each request that a broker understands. Blocks.

    Brokers do not report their version, and librdkafka reports only in its log which requests they
    understand; so the result is empty if a later librdkafka words its log otherwise.

    Source: the ApiVersions response in Kafka's protocol guide; the log line is that of
    ``rd_kafka_broker_set_api_versions`` (rdkafka_broker.c, librdkafka 2.16).
    """
    heard = _Support()
    logger = logging.getLogger("onceflow.support")
    logger.setLevel(logging.DEBUG)
    logger.propagate = False
    logger.addHandler(heard)
    settings: dict[str, Any] = admin_config(config) | {"debug": "feature", "logger": logger}
    client: Any = env.kafka_client(AdminClient, settings)
    deadline_s = env.monotonic() + timeout_s
    # The lines of one answer come together, but are served one by one. The answer is complete when
    # no further line came for a while; a part of it would look like an older broker.
    known, since_s = 0, env.monotonic()
    while env.monotonic() < deadline_s:
        client.poll(0.05)
        if len(heard.versions) > known:
            known, since_s = len(heard.versions), env.monotonic()
        if known and env.monotonic() - since_s > _SUPPORT_QUIET_S:
            break
    logger.removeHandler(heard)
    return heard.versions


PROBE_PREFIX = "onceflow-check-"
"""How the names of probe topics begin."""


class Step(Enum):
    """Steps of a probe, in their order."""

    INIT = "init"
    PRODUCE = "produce"
    COMMIT = "commit"


@dataclass(frozen=True, slots=True)
class ProbeOutcome:
    """How a probe went.

    Attributes:
        failed_at: the step that failed; None if all succeeded.
        took_s: seconds of each step that succeeded.
        skew_s: how far the broker's clock is ahead of this machine's; None if no record was
            written.
        skew_error_s: largest possible error of that: half of the time that the record took.
    """

    failed_at: Step | None
    error: OnceflowError | None
    took_s: dict[Step, float]
    skew_s: float | None = None
    skew_error_s: float = 0.0


def probe_transaction(
    config: ClientConfig,
    transactional_id: str,
    transaction_timeout_ms: int,
    topic: str | None,
    timeout_s: float,
) -> ProbeOutcome:
    """Initialise a transactional producer, and commit one record if there is a topic. Blocks.

    Args:
        config: where Kafka is.
        transactional_id: used by the probe alone: any other producer with this id is fenced.
        transaction_timeout_ms: as a worker asks for it.
        topic: the broker sets its timestamps, which show its clock; None tries the initialisation
            only.
        timeout_s: bound on each step.
    """
    return _Probe(config, transactional_id, transaction_timeout_ms, timeout_s).run(topic)


class _Probe:
    def __init__(
        self,
        config: ClientConfig,
        transactional_id: str,
        transaction_timeout_ms: int,
        timeout_s: float,
    ) -> None:
        self._connection = Connection()
        hooks = Hooks(on_error=self._connection)
        settings = producer_config(config, transactional_id, transaction_timeout_ms, hooks=hooks)
        self._producer = env.kafka_client(Producer, settings | {"linger.ms": 0})
        self._timeout_s = timeout_s
        self._took_s: dict[Step, float] = {}
        self._skew_s: float | None = None
        self._skew_error_s = 0.0

    def run(self, topic: str | None) -> ProbeOutcome:
        producer, bound_s = self._producer, self._timeout_s
        steps: list[tuple[Step, Callable[[], object]]] = [
            (Step.INIT, lambda: producer.init_transactions(bound_s))
        ]
        if topic is not None:
            steps += [
                (Step.PRODUCE, lambda: self._produce(topic)),
                (Step.COMMIT, lambda: producer.commit_transaction(bound_s)),
            ]
        for step, perform in steps:
            started_s = env.monotonic()
            try:
                perform()
            except KafkaException as error:
                return self._outcome(step, self._told(error, step))
            except OnceflowError as error:
                return self._outcome(step, error)
            self._took_s[step] = env.monotonic() - started_s
        return self._outcome(None, None)

    def _outcome(self, failed_at: Step | None, error: OnceflowError | None) -> ProbeOutcome:
        return ProbeOutcome(failed_at, error, self._took_s, self._skew_s, self._skew_error_s)

    def _told(self, error: KafkaException, step: Step) -> OnceflowError:
        raised = error.args[0]
        if kind_of(raised) is Unreachable:
            return self._connection.silence(f"probe, {step.value}", self._timeout_s)
        return classify(raised, f"probe, {step.value}")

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
            raise self._connection.silence("probe, produce", self._timeout_s)
        error, message = delivered[0]
        if error is not None:
            raise KafkaException(error)
        appended_s = message.timestamp()[1] / 1000
        self._skew_error_s = took_s / 2
        self._skew_s = appended_s - (sent_s + took_s / 2)
