"""The functions that create Kafka clients, and access to a worker's admin client."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from onceflow.environment import env
from onceflow.errors import OnceflowError
from onceflow.ids import Partition
from onceflow.kafka.admin import (
    ConsumerGroupInfo,
    KafkaAdmin,
    describe_group,
    prefetch_metadata,
    set_topic_configs,
)
from onceflow.kafka.blocking_admin_requests import SharedAdminClient
from onceflow.kafka.changelog_reader import ReaderPool, fetch_next_timestamps
from onceflow.kafka.client_protocols import TxnProducerProtocol
from onceflow.kafka.cluster_inspection import ClusterInspectionResult, examine_cluster
from onceflow.kafka.committed_offsets import CommittedOffsetReader
from onceflow.kafka.configuration import ClientConfig, ClientHooks
from onceflow.kafka.hanging_transactions import BlockedPartitionsReport, find_blocked_partitions
from onceflow.kafka.idempotent_producer import NonTransactionalProducer, try_send_record
from onceflow.kafka.producer import TransactionalProducer
from onceflow.limits import TAKEOVER_RETRY_S
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import TransientErrorTracker


log = EventLogger(__name__)


class ClientFactories(NamedTuple):
    """The functions that the engine calls to create Kafka clients and to make a few requests.

    In tests, `TopologyDriver` replaces these functions with in-memory fakes.
    """

    admin: Callable[[ClientConfig], KafkaAdmin]
    plain: Callable[[ClientConfig], NonTransactionalProducer]
    transactional: Callable[[ClientConfig, str, int, ClientHooks], TxnProducerProtocol]
    offsets: Callable[[ClientConfig], CommittedOffsetReader]
    readers: Callable[[ClientConfig, SharedAdminClient], ReaderPool]
    next_timestamps: Callable[
        [ClientConfig, Mapping[Partition, int], float], dict[Partition, int | None]
    ] = fetch_next_timestamps
    describe_group: Callable[[KafkaAdmin, str], Awaitable[ConsumerGroupInfo]] = describe_group
    find_blocked: Callable[
        [KafkaAdmin, str, Collection[str], dict[Partition, int]], Awaitable[BlockedPartitionsReport]
    ] = find_blocked_partitions
    prefetch: Callable[[KafkaAdmin, Iterable[str]], Awaitable[None]] = prefetch_metadata
    set_configs: Callable[[KafkaAdmin, Mapping[str, Mapping[str, str]]], Awaitable[None]] = (
        set_topic_configs
    )
    examine_cluster: Callable[[KafkaAdmin], Awaitable[ClusterInspectionResult]] = examine_cluster
    send_record: Callable[[ClientConfig, Partition, tuple[bytes, bytes | None], float], None] = (
        try_send_record
    )


KAFKA_FACTORIES = ClientFactories(
    KafkaAdmin, NonTransactionalProducer, TransactionalProducer, CommittedOffsetReader, ReaderPool
)


class AdminClientProvider:
    """The part of `KafkaClients` that provides the admin client and retries failed requests.

    Attributes:
        config: The broker addresses and client options.
        factories: The functions that create Kafka clients.
        retry_until_s: The monotonic time until which startup requests are retried. Once the
            worker has started, the value is infinite.
    """

    def __init__(self, config: ClientConfig, transient_errors: TransientErrorTracker) -> None:
        self.config = config
        self.factories = KAFKA_FACTORIES
        self.retry_until_s = -math.inf
        self._transient_errors = transient_errors
        self._admin: KafkaAdmin | None = None

    @property
    def admin(self) -> KafkaAdmin:
        if self._admin is None:
            self._admin = self.factories.admin(self.config)
        return self._admin

    def discard_closed_admin_client(self) -> None:
        """Discard the closed admin client, so that the next use creates a new client."""
        self._admin = None

    async def retry_transient_errors[T](
        self, request: Callable[[], Awaitable[T]], until_s: float = math.inf
    ) -> T:
        """Run a request, retrying transient errors until the monotonic time ``until_s``."""
        while True:
            try:
                return await request()
            except OnceflowError as error:
                if env.monotonic() > until_s or not self._transient_errors.is_transient(error):
                    raise
                self._transient_errors.record(error)
                log.warning(LogEvent.KAFKA_UNREACHABLE, error=str(error))
                await asyncio.sleep(TAKEOVER_RETRY_S)
