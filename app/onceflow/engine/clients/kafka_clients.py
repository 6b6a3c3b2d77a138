"""Manages a process's Kafka clients (admin, producers, offset reader) and their threads.

A worker has two transactional producers, and switches between them after each transaction. Only one
transaction is open at a time.

The reason is latency. After a commit, a producer cannot send again until Kafka has written the
transaction markers, which takes 20 ms or more. With two producers, Kafka writes one producer's
markers while the other producer is in use. This allows transactions as short as 20 ms.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, cast

from onceflow.decisions.commit.offset_metadata_codec import CommittedOffset, parse_marker
from onceflow.engine.clients.client_factories import AdminClientProvider
from onceflow.engine.clients.hanging_txn_repair_triggers import HangingTxnRepairer
from onceflow.engine.clients.memory_warnings import find_budget_shortfall, find_unknown_limit
from onceflow.engine.clients.producer_cluster import SeparateBrokers, check_producer_cluster
from onceflow.engine.clients.shared_lookups import SharedLookups
from onceflow.engine.clients.standby_topic import standby_topic_name
from onceflow.engine.context.concurrent_requests import run_concurrently
from onceflow.engine.context.upgrade_role_enforcement import (
    ShadowPlainProducer,
    unwrap_producer,
    wrap_for_shadow_mode,
)
from onceflow.environment import env
from onceflow.errors import Fenced, OnceflowError, OutcomeUnknown, Unreachable
from onceflow.ids import Incarnation, Offset, Partition
from onceflow.kafka.blocking_admin_requests import LogStartAndEndOffsets
from onceflow.kafka.blocking_call_thread import BlockingCallThread, CallTimedOut
from onceflow.kafka.changelog_reader import ChangelogReader, ReaderPool
from onceflow.kafka.client_protocols import TxnProducerProtocol
from onceflow.kafka.committed_offsets import (
    CommittedOffsetReader,
    CoordinatorProbePartition,
    OffsetReadConsistency,
    OffsetsPending,
)
from onceflow.kafka.configuration import ClientConfig, ClientHooks
from onceflow.kafka.errors import get_connection_hint
from onceflow.kafka.idempotent_producer import NonTransactionalProducer
from onceflow.kafka.record_size import RecordSizeLimit
from onceflow.limits import (
    BATCH_BYTES,
    FENCE_S_MAX,
    OFFSETS_S_MAX,
    START_S_MAX,
    STOP_IN_OUTAGE_S,
)
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger, get_librdkafka_logger

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
from onceflow.engine.clients.optional_broker_requests import OptionalBrokerFeatures

log = EventLogger(__name__)

_STATISTICS_MS = 5000
"""The interval at which a transactional producer reports librdkafka statistics.

Each report is about ten kilobytes.
"""

STARTUP_WARNING_S = 2.0
"""How long Kafka may be unreachable at startup before a warning is logged."""

_STUCK_THREADS_MAX = 16
"""The worker fails if more than this many threads are stuck in Kafka producer calls.

One Kafka outage leaves at most one stuck thread. That thread exits when one of the producer's
connections changes state.
"""

_OVERHEAD_BYTES = 200
"""The bytes by which a producer batch may exceed the size of its records.

This overhead matters if compression does not make the records smaller.
"""


def transactional_id(app_id: str, writer: str) -> str:
    """Return the Kafka transactional id for the producer named ``writer``.

    All transactional ids of an application start with the application id.
    """
    return f"{app_id}.{writer}"


def transactional_ids(app_id: str, incarnation: str) -> tuple[str, ...]:
    """Return the transactional ids of the two producers of one worker instance.

    A worker that takes over the instance's partitions fences both ids.
    """
    return tuple(transactional_id(app_id, f"{incarnation}.{number}") for number in (0, 1))


def log_pending_offsets(context: WorkerContext, pending: OffsetsPending) -> None:
    """Log that an open transaction blocks a read of the committed offsets, or of their backup.

    The error ``pending`` is also remembered as the worker's most recent Kafka error.
    """
    context.transient_errors.record(pending)
    blocked = "these offsets" if pending.partitions else "records of the offset backup topic"
    log.warning(
        LogEvent.OFFSETS_PENDING,
        partitions=sorted(str(each) for each in pending.partitions),
        meaning=f"{blocked} are part of an open transaction; the worker waits for it to end",
    )


class KafkaClients(AdminClientProvider):
    """The worker's Kafka clients, created at startup or on first use.

    Fields:
        transaction: The producer of the current transaction. See `alternate_producer`.
        transaction_thread: The thread that runs the producer's blocking transaction calls.
            It is replaced if it gets stuck.
        recover_offsets: A function that restores committed offsets after Kafka has deleted
            them. It must be set before any offset is read.
        choose_witness: A function that is needed for reading offsets at the consistency
            level ``PROVEN``. Such a read commits a test offset to prove that the result is
            current; see `kafka.committed_offsets`. The function chooses the partition for
            the test offset. It must be set before the first ``PROVEN`` read.
        batch_bytes: The largest producer batch size that all output topics accept.
        unchecked_brokers: The addresses that `check_single_cluster` has yet to compare, if any.
    """

    def __init__(
        self,
        context: WorkerContext,
        bootstrap_servers: str,
        written_topics: Callable[[], Collection[str]],
    ) -> None:
        """``written_topics`` returns the topics that this worker may have written to."""
        app = context.app
        config = ClientConfig(
            bootstrap_servers,
            cast("dict[str, str]", dict(context.settings.kafka)),
            client_id=app.conf.broker_client_id,
            group=app.conf.id,
            logger=get_librdkafka_logger(),
            buffers=context.settings.buffer_sizes,
        )
        super().__init__(config, context.transient_errors)
        self.features = OptionalBrokerFeatures(self)
        self.recover_offsets: Callable[
            [frozenset[Partition]], Awaitable[Mapping[Partition, CommittedOffset]]
        ]
        self.choose_witness: Callable[[], Awaitable[CoordinatorProbePartition]]
        self.transaction_thread: BlockingCallThread
        self.transaction = cast("TxnProducerProtocol", None)  # until `start` has created it
        self._context = context
        self.unchecked_brokers: SeparateBrokers | None = None
        self._lookups = SharedLookups(self)
        self.batch_bytes = int(self.config.options.get("batch.size", BATCH_BYTES))
        self._txn_producers: list[TxnProducerProtocol] = []
        self._batch_bytes_of: dict[object, int] = {}
        self._record_bytes = RecordSizeLimit("", config.options).producer_bytes
        self._raised_options: dict[str, str] = {}
        self._record_bytes_of: dict[object, int] = {}
        self._unusable_producer: TxnProducerProtocol | None = None
        self._stuck: list[BlockingCallThread] = []
        self._producer_index = 0
        self._plain: list[NonTransactionalProducer] = []
        self._plain_of: dict[str, NonTransactionalProducer] = {}
        self._offsets: CommittedOffsetReader | None = None
        self._readers: ReaderPool | None = None
        self._starting: asyncio.Task[None] | None = None
        self.hanging_txns = HangingTxnRepairer(
            self, context.transient_errors, transactional_id(app.conf.id, ""), written_topics
        )

    @property
    def offsets(self) -> CommittedOffsetReader:
        if self._offsets is None:
            self._offsets = self.factories.offsets(self.config)
        return self._offsets

    def limit_batch_size(self, most_bytes: int) -> None:
        """Limit the size of producer batches to ``most_bytes``, a topic's ``max.message.bytes``.

        The batch size of an existing producer cannot be changed. If it is above the new limit,
        the producer is replaced before its next transaction.
        """
        self.batch_bytes = min(self.batch_bytes, max(1, most_bytes - _OVERHEAD_BYTES))

    def allow_record_size(self, size_bytes: int) -> None:
        """Let the transactions that begin from now on carry a record of this size."""
        if size_bytes > self._record_bytes:
            self._record_bytes = size_bytes
            self._raised_options = {"message.max.bytes": str(size_bytes)}

    @property
    def has_limited_producer(self) -> bool:
        """Whether the current transaction's producer predates the last `allow_record_size`."""
        producer = unwrap_producer(self.transaction)
        return self._record_bytes_of.get(producer, self._record_bytes) < self._record_bytes

    def _has_oversized_batches(self, producer: object) -> bool:
        return self._batch_bytes_of.get(producer, 0) > self.batch_bytes

    def _build_producer_config(self, raised: Mapping[str, str] | None = None) -> ClientConfig:
        options = {**self.config.options, **(raised or {}), "batch.size": str(self.batch_bytes)}
        return replace(self.config, options=options)

    def get_plain_producer(self, topic: str) -> NonTransactionalProducer:
        """Return the non-transactional producer to use for a topic.

        A topic always gets the same producer. Otherwise a second producer could overtake records
        that the first producer has queued.
        """
        context = self._context
        if context.upgrade_policy.is_shadow and topic not in {
            *context.own_topics,
            standby_topic_name(context.app.conf.id),
        }:
            return cast("NonTransactionalProducer", ShadowPlainProducer())
        producer = self._plain_of.get(topic)
        if producer is None:
            if not self._plain or self._has_oversized_batches(self._plain[-1]):
                self._plain.append(self.factories.plain(self._build_producer_config()))
                self._batch_bytes_of[self._plain[-1]] = self.batch_bytes
            producer = self._plain_of[topic] = self._plain[-1]
        return producer

    def open_reader(
        self,
        positions: Mapping[Partition, int],
        watermarks: Mapping[Partition, LogStartAndEndOffsets] | None = None,
        *,
        options: Mapping[str, str] | None = None,
    ) -> ChangelogReader:
        """Open a reader at the offsets in ``positions``, for use by one thread. Blocks.

        ``watermarks`` holds the partitions' start and end offsets. If it is None, the reader
        fetches them. A reader with ``options``, which the user's settings override, leaves the
        pooled consumer to takeovers.
        """
        if options:
            config = replace(self.config, options={**options, **self.config.options})
            return self.factories.readers(config, self.admin.client).open(positions, watermarks)
        readers = self._readers or self.factories.readers(self.config, self.admin.client)
        return readers.open(positions, watermarks)

    async def start(self, topics: Iterable[str]) -> None:
        """Connect all clients concurrently, and wait for the metadata of ``topics``.

        The transactional producers continue to initialize in the background. Use
        `wait_for_producers` to wait for them.
        """
        self._apply_memory_budget()
        self.admin.timeout_s = START_S_MAX
        self._readers = self.factories.readers(self.config, self.admin.client)
        self._readers.connect()
        self.offsets.connect(self.config.group)
        self._starting = asyncio.ensure_future(self._start_producers())
        warning = asyncio.get_running_loop().call_later(STARTUP_WARNING_S, self._warn_unreachable)
        try:
            await self.factories.prefetch(self.admin, topics)
        finally:
            warning.cancel()

    def _apply_memory_budget(self) -> None:
        settings = self._context.settings  # A forked worker has loaded them again.
        self.config = replace(self.config, buffers=settings.buffer_sizes)
        if unknown := find_unknown_limit(settings):
            log.warning(
                LogEvent.MEMORY_LIMIT_UNKNOWN, meaning=unknown.meaning, action=unknown.action
            )
        if warning := find_budget_shortfall(settings):
            log.warning(
                LogEvent.MEMORY_BUDGET_LOW,
                memory_budget_bytes=int(settings.memory_budget_bytes),
                meaning=warning.meaning,
                action=warning.action,
            )

    async def check_single_cluster(self) -> None:
        """Raise `ConfigError` if the program means to write to another cluster than it reads."""
        if (brokers := self.unchecked_brokers) is not None:
            check = partial(check_producer_cluster, self, brokers)
            await self._lookups.run("cluster", check)
            self.unchecked_brokers = None

    async def wait_for_producers(self) -> None:
        """Wait until the transactional producers are initialized; raise if that fails."""
        if self._starting is not None:
            await asyncio.shield(self._starting)
            self._starting = None

    async def _start_producers(self) -> None:
        created: dict[int, TxnProducerProtocol] = {}
        until_s = env.monotonic() + START_S_MAX

        async def create(number: int) -> None:
            created[number] = await self.retry_transient_errors(
                partial(self._create_producer, number), until_s
            )

        try:
            await run_concurrently(create(0), create(1))
        finally:
            if created:  # After a failure, `stop` destroys them.
                self.transaction_thread = BlockingCallThread()
                self._txn_producers = [created[number] for number in sorted(created)]
        self.select_producer_for_role()

    def _warn_unreachable(self) -> None:
        servers = self.config.bootstrap_servers
        hint = get_connection_hint(servers, self.config.options.get("security.protocol", ""))
        waits = f"Kafka is not reachable at {servers} yet; the worker keeps trying.{hint}"
        log.warning(LogEvent.KAFKA_UNREACHABLE, error=waits)

    async def _create_producer(self, number: int) -> TxnProducerProtocol:
        transactional_id = transactional_ids(self._context.app.conf.id, self._context.incarnation)[
            number
        ]
        name = f"producer-{number}"
        hooks = ClientHooks(
            on_statistics=lambda document: self._context.metrics.statistics.update(name, document),
            statistics_interval_ms=_STATISTICS_MS,
        )
        producer = self.factories.transactional(
            self._build_producer_config(self._raised_options),
            transactional_id,
            self._context.settings.transaction_timeout_ms,
            hooks,
        )
        record_bytes = self._record_bytes
        batch_bytes, thread = self.batch_bytes, BlockingCallThread("onceflow-init")
        try:
            await thread.run(producer.init, FENCE_S_MAX, timeout_s=FENCE_S_MAX * 2)
        except (Unreachable, OutcomeUnknown, Fenced) as error:
            # Another worker may fence this id at the same time; the next producer takes it back.
            with suppress(CallTimedOut):
                await thread.run(producer.destroy, timeout_s=FENCE_S_MAX)
            raise Unreachable(str(error)) from error
        except OnceflowError, asyncio.CancelledError:
            thread.submit(producer.destroy)  # `init` may still be running.
            raise
        finally:
            thread.stop()
        self._batch_bytes_of[producer] = batch_bytes
        self._record_bytes_of[producer] = record_bytes
        return producer

    async def _destroy_producer(self, producer: TxnProducerProtocol) -> None:
        """Destroy a producer, on the thread that runs the producer's blocking calls.

        If that thread is stuck in an earlier call, it is replaced first. It is also replaced if it
        gets stuck while destroying the producer.
        """
        self._batch_bytes_of.pop(producer, None)
        self._record_bytes_of.pop(producer, None)
        self._replace_stuck_thread()
        with suppress(CallTimedOut):
            await self.transaction_thread.run(producer.destroy, timeout_s=FENCE_S_MAX)
        self._replace_stuck_thread()

    def _replace_stuck_thread(self) -> None:
        """Replace the thread that runs the producer's blocking calls, if the thread is stuck."""
        if not self.transaction_thread.is_stuck:
            return
        log.warning(
            LogEvent.PRODUCER_SPENT,
            meaning="a call to Kafka did not return; the worker continues with a new producer",
        )
        self._stuck = [each for each in (*self._stuck, self.transaction_thread) if each.is_alive]
        if len(self._stuck) > _STUCK_THREADS_MAX:
            raise OnceflowError(
                f"{len(self._stuck)} calls to the Kafka client have never returned, and only a "
                "restart frees their threads and memory. No data is lost. Restart the worker, and "
                "report the problem."
            )
        # Abandoning the old thread is safe: its stuck call can affect only a fenced producer.
        self.transaction_thread = BlockingCallThread()

    def alternate_producer(self) -> None:
        """Switch to the worker's other transactional producer for the next transaction.

        After a commit, a producer cannot send until Kafka has written the transaction markers.
        Alternating between two producers avoids that wait. The next transaction must still not
        begin until the outcome of the previous transaction is known.
        """
        self._producer_index = (self._producer_index + 1) % len(self._txn_producers)
        self.select_producer_for_role()

    def select_producer_for_role(self) -> None:
        """Set ``self.transaction`` to the producer that the next sends must use.

        While this version is in shadow mode during a blue/green upgrade, it must emit no output.
        The producer is then wrapped, so that it drops all records except those for the version's
        own topics.
        """
        if not self._txn_producers:
            return  # It is applied when the producers are ready.
        self.transaction = self._txn_producers[self._producer_index]
        if self._context.upgrade_policy.is_shadow:
            context = self._context
            self.transaction = wrap_for_shadow_mode(
                self.transaction, context.own_topics, context.upgrade
            )

    async def begin_transaction(self) -> None:
        """Begin a Kafka transaction.

        An output topic may limit the size of a batch to less than the producer's
        ``batch.size``. The producer is then first replaced by one with smaller batches. It is
        also replaced after `allow_record_size`.
        """
        await self.wait_for_producers()
        producer = unwrap_producer(self.transaction)
        if self.has_limited_producer or self._has_oversized_batches(producer):
            await self.replace_producer()
        self.transaction.begin()

    async def replace_producer(self) -> None:
        """Replace the current transactional producer, waiting indefinitely for Kafka.

        The new producer uses the transactional id of the current worker instance. It fences all
        earlier producers with that id.
        """
        self._unusable_producer = self._txn_producers[self._producer_index]
        await self._destroy_producer(self._unusable_producer)
        self._txn_producers[self._producer_index] = await self.retry_transient_errors(
            partial(self._create_producer, self._producer_index)
        )
        self.select_producer_for_role()
        self._unusable_producer = None

    def poll_producers(self) -> None:
        """Serve the callbacks of the transactional producers; called about once a second.

        Otherwise the events of an idle producer would accumulate.
        """
        for producer in self._txn_producers:
            if producer is not self._unusable_producer:
                producer.poll()

    async def read_offsets(
        self, partitions: Iterable[Partition], stability: OffsetReadConsistency
    ) -> dict[Partition, CommittedOffset]:
        """Read the committed offsets of the app's consumer group, with their metadata.

        ``stability`` is the consistency level. Unless it is ``LATEST``, offsets that Kafka has
        deleted are recovered from the offset backup topic. Only a member of the consumer group can
        use the strictest level, ``PROVEN``.

        Raises:
            OffsetsPending: An open transaction may still change the offsets. Never raised with
                ``LATEST``.
        """
        if stability is OffsetReadConsistency.PROVEN:
            self.offsets.witness = await self.choose_witness()
        group, requested = self._context.app.conf.id, frozenset(partitions)
        reading = self.offsets.fetch_committed(group, requested, stability, OFFSETS_S_MAX)
        if stability is not OffsetReadConsistency.LATEST:
            reading = self.hanging_txns.read_and_repair_if_blocked(reading, requested)
        found = await reading
        committed = {
            partition: CommittedOffset(
                None if at.offset is None else Offset(at.offset), parse_marker(at.metadata)
            )
            for partition, at in found.items()
        }
        if stability is not OffsetReadConsistency.LATEST:
            missing = frozenset(p for p, at in committed.items() if at.offset is None)
            committed.update(await self.recover_offsets(missing) if missing else {})
        return committed

    async def replace_unusable_producer(self) -> None:
        """Replace the transactional producer, and end this worker's hanging transactions."""
        await self.replace_producer()
        await self.hanging_txns.repair_own_transactions(
            transactional_ids(self.config.group, self._context.incarnation)
        )

    async def read_stable_offsets(
        self, partitions: Iterable[Partition], until_s: float = math.inf
    ) -> dict[Partition, CommittedOffset]:
        """Read committed offsets and their metadata, waiting until no transaction is open on them.

        All partitions are read in one request, so the result never shows only part of a
        transaction.

        Raises:
            OffsetsPending, Unreachable: No read succeeded before the monotonic time ``until_s``.
        """
        requested = frozenset(partitions)
        while True:
            try:
                return await self.retry_transient_errors(
                    lambda: self.read_offsets(requested, OffsetReadConsistency.STABLE), until_s
                )
            except OffsetsPending as pending:
                if env.monotonic() > until_s:
                    raise
                log_pending_offsets(self._context, pending)

    @property
    def plain_producers(self) -> tuple[NonTransactionalProducer, ...]:
        """The non-transactional producers created so far."""
        return tuple(self._plain)

    async def stop(self) -> None:
        """Close all clients and stop their threads."""
        if self._starting is not None:
            self._starting.cancel()
            await asyncio.gather(self._starting, return_exceptions=True)
        for plain in self._plain:
            await plain.stop()
        producers, self._txn_producers = self._txn_producers, []
        for transaction in producers:
            with suppress(CallTimedOut):
                await self.transaction_thread.run(transaction.destroy, timeout_s=STOP_IN_OUTAGE_S)
        if producers:
            self.transaction_thread.stop()
        if self._offsets is not None:
            # Waits for threads of the client library to end.
            await asyncio.to_thread(self._offsets.close)
        if self._readers is not None:
            await asyncio.to_thread(self._readers.close)
        if self._admin is not None:
            self._admin.close()


async def read_offsets_by_owner(
    clients: KafkaClients, partitions: Iterable[Partition], until_s: float = math.inf
) -> dict[Partition, CommittedOffset]:
    """Read stable committed offsets, with a separate request for each worker's partitions.

    A stable read waits until no open transaction can change any of the requested offsets.
    With dozens of workers, some transaction is always open, so a single request for all
    partitions would never finish.
    """
    requested = frozenset(partitions)
    latest = await clients.retry_transient_errors(
        lambda: clients.read_offsets(requested, OffsetReadConsistency.LATEST), until_s
    )
    owned: dict[Incarnation | None, set[Partition]] = {}
    for partition, at in latest.items():
        owner = None if at.marker is None else at.marker.incarnation
        owned.setdefault(owner, set()).add(partition)
    read = await asyncio.gather(
        *(clients.read_stable_offsets(each, until_s) for each in owned.values())
    )
    return {partition: at for found in read for partition, at in found.items()}
