"""The Kafka clients of one process: administration, producers, offsets, and their threads.

Epochs use two producers in turn, one transaction at a time. With a single one the first send of a
transaction waits 20 ms and more, until Kafka has written the control records of the last one. With
two they are written meanwhile, so that epochs of 20 ms are possible.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, TypeVar, cast

from onceflow.decisions.commit.marker import CommittedOffset, parse
from onceflow.engine.clients.client_factories import AdminAccess
from onceflow.engine.clients.concurrency import concurrently
from onceflow.engine.clients.hanging_transactions import ForgottenEnds
from onceflow.engine.clients.upgrade_role import MutedPlain, muted, plainly
from onceflow.environment import env
from onceflow.errors import Fenced, OnceflowError, OutcomeUnknown, Unreachable
from onceflow.ids import Incarnation, Offset, Partition
from onceflow.kafka.blocking_requests import Watermarks
from onceflow.kafka.changelog_reader import ChangelogReader, ReaderPool
from onceflow.kafka.configuration import ClientConfig, Hooks
from onceflow.kafka.errors import advice_for
from onceflow.kafka.idempotent_producer import PlainProducer
from onceflow.kafka.offsets import CommittedOffsets, Pending, Stability, Witness
from onceflow.kafka.producer import TransactionalProducer
from onceflow.kafka.threads import CallThread, CallTimedOut
from onceflow.limits import (
    BATCH_BYTES,
    FENCE_S_MAX,
    OFFSETS_S_MAX,
    START_S_MAX,
    STOP_IN_OUTAGE_S,
)
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger, librdkafka_logger

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context
from onceflow.engine.clients.broker_features import Features

T = TypeVar("T")

log = EventLogger(__name__)

_STATISTICS_MS = 5000
"""How often a transactional producer reports statistics: some ten kilobytes each time."""

AWAITED_S = 2.0
"""After so long without an answer at the start, a log line says that the worker waits."""

_STUCK_THREADS_MAX = 16
"""Transaction threads that may be stuck at the same time, each with its producer. An outage leaves
at most one, which ends when a connection of its producer changes."""

_OVERHEAD_BYTES = 200
"""Overhead of a batch that does not shrink by compression."""


def transactional_id(app_id: str, writer: str) -> str:
    """Return the transactional id of a writer. All ids of an application begin alike."""
    return f"{app_id}.{writer}"


def transactional_ids(app_id: str, incarnation: str) -> tuple[str, ...]:
    """Return the two ids with which a worker writes in turn; a takeover fences both."""
    return tuple(transactional_id(app_id, f"{incarnation}.{number}") for number in (0, 1))


def log_pending(context: Context, pending: Pending) -> None:
    """Report that the worker waits for an open transaction."""
    context.trouble.note(pending)
    log.warning(
        LogEvent.OFFSETS_PENDING,
        partitions=sorted(str(each) for each in pending.partitions),
        meaning="these offsets are part of an open transaction; the worker waits for it to end",
    )


class Clients(AdminAccess):
    """Clients that are created when first needed, or when the worker starts.

    Fields:
        transaction: the transactional producer of the present epoch; changed by `take_turns`.
        transaction_thread: runs blocking transaction calls; a stuck one is replaced.
        recall: finds the committed offsets that Kafka has deleted; set before any is read.
        witness: returns the witness for proven reads, see `kafka.offsets`; set before any is made.
        patience_s: ``until_s`` for requests that must fail only while the worker starts.
        batch_bytes: largest batch that all topics written to accept.
    """

    def __init__(self, context: Context, bootstrap_servers: str) -> None:
        app = context.app
        config = ClientConfig(
            bootstrap_servers,
            cast("dict[str, str]", dict(context.settings.kafka)),
            client_id=app.conf.broker_client_id,
            group=app.conf.id,
            logger=librdkafka_logger(),
        )
        super().__init__(config, context.trouble)
        self.features = Features(self)
        self.recall: Callable[
            [frozenset[Partition]], Awaitable[Mapping[Partition, CommittedOffset]]
        ]
        self.witness: Callable[[], Awaitable[Witness]]
        self.transaction_thread: CallThread
        self.transaction = cast("TransactionalProducer", None)  # until `start` has created it
        self._context = context
        self.batch_bytes = int(self.config.options.get("batch.size", BATCH_BYTES))
        self._transactions: list[TransactionalProducer] = []
        self._batch_bytes_of: dict[object, int] = {}
        self._spent: TransactionalProducer | None = None
        self._stuck: list[CallThread] = []
        self.patience_s = -math.inf
        self._turn = 0
        self._plain: list[PlainProducer] = []
        self._plain_of: dict[str, PlainProducer] = {}
        self._offsets: CommittedOffsets | None = None
        self._readers: ReaderPool | None = None
        self._starting: asyncio.Task[None] | None = None
        self.forgotten = ForgottenEnds(self, context.trouble, transactional_id(app.conf.id, ""))

    @property
    def offsets(self) -> CommittedOffsets:
        if self._offsets is None:
            self._offsets = self.makers.offsets(self.config)
        return self._offsets

    def fit_batches(self, most_bytes: int) -> None:
        """Let no batch be larger than a topic accepts (``max.message.bytes``).

        A producer has one batch size for all topics, fixed at its start. So a producer whose
        batches are too large is replaced before its next turn.
        """
        self.batch_bytes = min(self.batch_bytes, max(1, most_bytes - _OVERHEAD_BYTES))

    def _is_outgrown(self, producer: object) -> bool:
        return self._batch_bytes_of.get(producer, 0) > self.batch_bytes

    def _fitting(self) -> ClientConfig:
        options = {**self.config.options, "batch.size": str(self.batch_bytes)}
        return replace(self.config, options=options)

    def plain(self, topic: str) -> PlainProducer:
        """Return the producer of sends to a topic outside of transactions.

        It is always the same one: a second one could overtake records that the first still queues.
        """
        if self._context.succession.is_silent and topic not in self._context.own_topics:
            return cast("PlainProducer", MutedPlain())
        producer = self._plain_of.get(topic)
        if producer is None:
            if not self._plain or self._is_outgrown(self._plain[-1]):
                self._plain.append(self.makers.plain(self._fitting()))
                self._batch_bytes_of[self._plain[-1]] = self.batch_bytes
            producer = self._plain_of[topic] = self._plain[-1]
        return producer

    def open_reader(
        self,
        positions: Mapping[Partition, int],
        watermarks: Mapping[Partition, Watermarks] | None = None,
    ) -> ChangelogReader:
        """Open a reader of whole partitions, for one thread. Blocks; raises as the reader does."""
        readers = self._readers or self.makers.readers(self.config, self.admin.client)
        return readers.open(positions, watermarks)

    async def start(self, topics: Iterable[str]) -> None:
        """Connect all clients concurrently; return when Kafka has described these topics.

        The transactional producers take longer: see `producers_ready`.
        """
        self.admin.bound_s = START_S_MAX
        self._readers = self.makers.readers(self.config, self.admin.client)
        self._readers.connect()
        self.offsets.connect(self.config.group)
        self._starting = asyncio.ensure_future(self._start_producers())
        telling = asyncio.get_running_loop().call_later(AWAITED_S, self._tell_awaited)
        try:
            await self.makers.prefetch(self.admin, topics)
        finally:
            telling.cancel()

    async def producers_ready(self) -> None:
        """Return when the transactional producers are initialized, or raise why they are not."""
        if self._starting is not None:
            await asyncio.shield(self._starting)
            self._starting = None

    async def _start_producers(self) -> None:
        made: dict[int, TransactionalProducer] = {}
        until_s = env.monotonic() + START_S_MAX

        async def make(number: int) -> None:
            made[number] = await self.answered(partial(self._make_producer, number), until_s)

        try:
            await concurrently(make(0), make(1))
        finally:
            if made:  # After a failure, `stop` destroys them.
                self.transaction_thread = CallThread()
                self._transactions = [made[number] for number in sorted(made)]
        self.apply_role()

    def _tell_awaited(self) -> None:
        servers = self.config.bootstrap_servers
        waits = (
            f"Kafka is not reachable at {servers} yet; the worker keeps "
            f"trying.{advice_for(servers)}"
        )
        log.warning(LogEvent.KAFKA_UNREACHABLE, error=waits)

    async def _make_producer(self, number: int) -> TransactionalProducer:
        transactional_id = transactional_ids(self._context.app.conf.id, self._context.incarnation)[
            number
        ]
        name = f"producer-{number}"
        hooks = Hooks(
            on_statistics=lambda document: self._context.metrics.statistics.update(name, document),
            statistics_interval_ms=_STATISTICS_MS,
        )
        producer = self.makers.transactional(
            self._fitting(), transactional_id, self._context.settings.transaction_timeout_ms, hooks
        )
        batch_bytes, thread = self.batch_bytes, CallThread("onceflow-init")
        try:
            await thread.run(producer.init, FENCE_S_MAX, timeout_s=FENCE_S_MAX * 2)
        except (Unreachable, OutcomeUnknown, Fenced) as error:
            # Another worker may fence this id at the same time; the next producer takes it back.
            with suppress(CallTimedOut):
                await thread.run(producer.destroy, timeout_s=FENCE_S_MAX)
            raise Unreachable(str(error)) from error
        except (OnceflowError, asyncio.CancelledError):
            thread.submit(producer.destroy)  # `init` may still be running.
            raise
        finally:
            thread.stop()
        self._batch_bytes_of[producer] = batch_bytes
        return producer

    async def _destroy(self, producer: TransactionalProducer) -> None:
        """Give a producer up, even if a call of it blocks; leaves a usable transaction thread."""
        self._batch_bytes_of.pop(producer, None)
        self._replace_stuck_thread()
        with suppress(CallTimedOut):
            await self.transaction_thread.run(producer.destroy, timeout_s=FENCE_S_MAX)
        self._replace_stuck_thread()

    def _replace_stuck_thread(self) -> None:
        """Abandon a stuck transaction thread. Its call can only reach a producer that is fenced."""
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
        self.transaction_thread = CallThread()

    def take_turns(self) -> None:
        """Use the other producer for the next epoch.

        The first produce of a transaction waits until the broker has written the end markers of the
        same producer's last one (20 ms and more); with two producers that happens meanwhile. There
        is still one transaction at a time: an epoch begins after the last one's outcome is known.
        """
        self._turn = (self._turn + 1) % len(self._transactions)
        self.apply_role()

    def apply_role(self) -> None:
        """Let the producer of this turn drop what a silent application sends to others."""
        if not self._transactions:
            return  # It is applied when the producers are ready.
        self.transaction = self._transactions[self._turn]
        if self._context.succession.is_silent:
            context = self._context
            self.transaction = muted(self.transaction, context.own_topics, context.succession)

    async def begin_transaction(self) -> None:
        """Begin a transaction, on a new producer if topics accept only smaller batches by now."""
        await self.producers_ready()
        if self._is_outgrown(plainly(self.transaction)):
            await self.replace_producer()
        self.transaction.begin()

    async def replace_producer(self) -> None:
        """Replace the producer of this turn, waiting for Kafka as long as it takes.

        The new one has the id of the present incarnation, and fences earlier producers of that id.
        """
        self._spent = self._transactions[self._turn]
        await self._destroy(self._spent)
        self._transactions[self._turn] = await self.answered(
            partial(self._make_producer, self._turn)
        )
        self.apply_role()
        self._spent = None

    def serve(self) -> None:
        """Handle the reports of the transactional producers; called about once a second.

        Otherwise those of an idle producer would pile up.
        """
        for producer in self._transactions:
            if producer is not self._spent:
                producer.poll()

    async def read_offsets(
        self, partitions: Iterable[Partition], stability: Stability
    ) -> dict[Partition, CommittedOffset]:
        """Read committed offsets and markers of the app's group.

        A stable reading includes offsets that Kafka has deleted, as far as `Positions.recall` finds
        them. Only a member of the group gets a proven one.

        Raises:
            Pending: an open transaction may change them (stable readings only).
        """
        if stability is Stability.PROVEN:
            self.offsets.witness = await self.witness()
        group, asked = self._context.app.conf.id, frozenset(partitions)
        reading = self.offsets.committed(group, asked, stability, OFFSETS_S_MAX)
        if stability is not Stability.LATEST:
            reading = self.forgotten.unblocking(reading, asked)
        found = await reading
        committed = {
            partition: CommittedOffset(
                None if at.offset is None else Offset(at.offset), parse(at.metadata)
            )
            for partition, at in found.items()
        }
        if stability is not Stability.LATEST:
            missing = frozenset(p for p, at in committed.items() if at.offset is None)
            committed.update(await self.recall(missing) if missing else {})
        return committed

    async def replace_spent(self) -> None:
        """Replace the producer, and complete the transactions that Kafka has left hanging."""
        await self.replace_producer()
        await self.forgotten.end_own(
            transactional_ids(self.config.group, self._context.incarnation)
        )

    async def read_stable(
        self, partitions: Iterable[Partition], until_s: float = math.inf
    ) -> dict[Partition, CommittedOffset]:
        """Read offsets and markers as soon as no open transaction can change them.

        They are read at one moment, so that a committed transaction is seen as a whole.

        Raises:
            Pending, Unreachable: there was no such reading until ``until_s`` (monotonic clock).
        """
        asked = frozenset(partitions)
        while True:
            try:
                return await self.answered(
                    lambda: self.read_offsets(asked, Stability.STABLE), until_s
                )
            except Pending as pending:
                if env.monotonic() > until_s:
                    raise
                log_pending(self._context, pending)

    @property
    def plain_producers(self) -> tuple[PlainProducer, ...]:
        """The producers of sends outside of transactions that exist by now."""
        return tuple(self._plain)

    async def stop(self) -> None:
        """Close all clients and end their threads."""
        if self._starting is not None:
            self._starting.cancel()
            await asyncio.gather(self._starting, return_exceptions=True)
        for plain in self._plain:
            await plain.stop()
        ending, self._transactions = self._transactions, []
        for transaction in ending:
            with suppress(CallTimedOut):
                await self.transaction_thread.run(transaction.destroy, timeout_s=STOP_IN_OUTAGE_S)
        if ending:
            self.transaction_thread.stop()
        if self._offsets is not None:
            # Waits for threads of the client library to end.
            await asyncio.to_thread(self._offsets.close)
        if self._readers is not None:
            await asyncio.to_thread(self._readers.close)
        if self._admin is not None:
            self._admin.close()


async def read_by_owner(
    clients: Clients, partitions: Iterable[Partition], until_s: float = math.inf
) -> dict[Partition, CommittedOffset]:
    """Read as `Clients.read_stable`, but each owner's partitions at a different moment.

    A stable reading needs a moment at which none of its partitions has an open transaction.
    With tens of workers there is none.
    """
    asked = frozenset(partitions)
    latest = await clients.answered(lambda: clients.read_offsets(asked, Stability.LATEST), until_s)
    owned: dict[Incarnation | None, set[Partition]] = {}
    for partition, at in latest.items():
        owner = None if at.marker is None else at.marker.incarnation
        owned.setdefault(owner, set()).add(partition)
    read = await asyncio.gather(*(clients.read_stable(each, until_s) for each in owned.values()))
    return {partition: at for found in read for partition, at in found.items()}
