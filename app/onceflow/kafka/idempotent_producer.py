"""An idempotent, non-transactional producer for at-least-once sends.

It is used for sends with ``delivery="at_least_once"``, and by client processes that run no worker.
Its records are visible immediately, and aborting a transaction does not remove them. If the process
crashes after a send but before its progress is saved, the record is sent again.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple, cast

from confluent_kafka import KafkaError, KafkaException, Message, Producer
from confluent_kafka._types import HeadersType

from onceflow.environment import env
from onceflow.errors import OnceflowError, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.configuration import ClientConfig, build_producer_config
from onceflow.kafka.errors import ProducerFull, classify_error, translate_kafka_errors
from onceflow.kafka.records import Headers
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger, with_current_log_keys

log = EventLogger(__name__)


class DeliveryReport(NamedTuple):
    """The topic, partition, offset and timestamp of a delivered record."""

    topic: str
    number: int
    offset: int
    timestamp_ms: int


def enqueue_record(
    client: Producer,
    topic: str,
    value: bytes | None,
    key: bytes | None,
    partition: int | None,
    timestamp_ms: int | None,
    headers: Headers | None,
    on_delivery: Callable[[KafkaError | None, Message], None] | None,
) -> None:
    """Queue a record in a transactional or plain producer; librdkafka copies the data."""
    try:
        client.produce(
            topic,
            value,
            key,
            # Positional: keywords double the cost of a call.
            -1 if partition is None else partition,
            on_delivery,
            None,
            # librdkafka treats 0 as the current time.
            0 if timestamp_ms is None else timestamp_ms or 1,
            cast("HeadersType | None", headers),
        )
    except BufferError as error:
        raise ProducerFull(
            f"the producer's queue is full (queued records: {len(client)}). No data is lost. Wait "
            "for deliveries, then send again. If this persists, check that the brokers are "
            "available"
        ) from error
    except KafkaException as error:
        raise classify_error(error.args[0], f"produce to {topic}") from error


def try_send_record(
    config: ClientConfig, partition: Partition, record: tuple[bytes, bytes | None], timeout_s: float
) -> None:
    """Send a (key, value) pair with a new producer, and block for at most ``timeout_s``.

    The record may be lost or duplicated.
    """
    # Idempotence would first have to wait for a producer id.
    settings = build_producer_config(config, None) | {"enable.idempotence": False}
    with translate_kafka_errors(f"produce to {partition.topic}"):
        producer = env.kafka_client(Producer, settings)
        producer.produce(partition.topic, record[1], record[0], partition.number)
        if producer.flush(timeout_s):
            producer.purge()


EXIT_STALL_S = 30.0
"""How long an exiting process waits for the next acknowledgement before it gives up."""

_Reports = deque[tuple[asyncio.Future[DeliveryReport], DeliveryReport | Exception]]


class NonTransactionalProducer:
    """A non-transactional Kafka producer, with a thread that polls for delivery reports.

    Several event loops may share it, because some web servers create a loop for each request.
    """

    def __init__(self, config: ClientConfig) -> None:
        with translate_kafka_errors("producer"):
            self._producer = env.kafka_client(Producer, build_producer_config(config, None))
        self._stopping = False
        self._is_flushed_at_exit = False
        self._unreported: dict[asyncio.Future[DeliveryReport], Exception] = {}
        """The errors of failed sends that no event loop has received."""
        self._failure: OnceflowError | None = None
        # Filled by whichever thread serves reports, emptied on each loop.
        self._delivered: dict[asyncio.AbstractEventLoop, _Reports] = {}
        self._thread = env.start_thread(with_current_log_keys(self._poll_loop), "onceflow-plain")

    @property
    def queued(self) -> int:
        """The number of records and requests that the brokers have not acknowledged yet."""
        return len(self._producer)

    def send(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        partition: int | None = None,
        timestamp_ms: int | None = None,
        headers: Headers | None = None,
    ) -> asyncio.Future[DeliveryReport]:
        """Send one record; the future resolves to its delivery report, or raises the error.

        Raises:
            ProducerFull: wait, and produce this record again.
            SerializationError: the record is too large.
            OutcomeUnknown, Fenced: this producer has failed permanently; create a new one.
        """
        if self._failure is not None:
            raise self._failure
        loop = asyncio.get_running_loop()
        future: asyncio.Future[DeliveryReport] = loop.create_future()

        def on_delivery(error: KafkaError | None, message: Message) -> None:
            outcome = _parse_delivery_report(error, message)
            if isinstance(outcome, Exception) and self._is_flushed_at_exit:
                self._unreported[future] = outcome
            self._delivered.setdefault(loop, deque()).append((future, outcome))

        enqueue_record(
            self._producer, topic, value, key, partition, timestamp_ms, headers, on_delivery
        )
        return future

    async def flush(self, timeout_s: float) -> None:
        """Wait until everything sent is delivered or has failed."""
        with translate_kafka_errors("flush"):
            left = await asyncio.to_thread(self._producer.flush, timeout_s)
        # The reports served by the flush itself are handed over like all others.
        self._complete_futures()
        if left:
            raise Unreachable(
                f"Kafka did not acknowledge all records within {timeout_s} s ({left} "
                "outstanding); they may still be delivered later. Check that the brokers are "
                "available"
            )

    def flush_at_exit(self) -> None:
        """Deliver the queued records before the process exits, even if nobody calls `stop`."""
        if not self._is_flushed_at_exit:
            self._is_flushed_at_exit = True
            env.at_exit(self._flush_without_loop)

    def _flush_without_loop(self) -> None:
        """Block while the brokers make progress, then log the records that did not arrive."""
        if self._stopping:  # `stop` has flushed, or raised
            return
        before, left = math.inf, self.queued
        with suppress(KafkaException):  # After a fatal error, each record has its own report.
            while 0 < left < before:
                before, left = left, self._producer.flush(EXIT_STALL_S)
        self._stopping = True
        self._thread.join(5.0)
        errors = [*self._unreported.values()]
        if lost := self.queued + len(errors):
            cause = errors[0] if errors else "the brokers did not acknowledge them"
            log.error(LogEvent.SENDS_UNDELIVERED, records=lost, error=str(cause))

    async def stop(self, timeout_s: float = 10.0) -> None:
        """Flush the queued records and stop the polling thread."""
        try:
            await self.flush(timeout_s)
        finally:
            self._stopping = True
            await asyncio.to_thread(self._thread.join, 5.0)
            self._complete_futures()

    def _poll_loop(self) -> None:
        while not self._stopping:
            try:
                self._producer.poll(0.1)
            except KafkaException as error:
                # The binding raises a fatal error once; queued records fail with their own reports,
                # and later sends raise this error.
                self._failure = classify_error(error.args[0], "at-least-once producer")
            for loop, reports in [*self._delivered.items()]:
                try:
                    if reports:
                        loop.call_soon_threadsafe(self._complete_futures, loop)
                except RuntimeError:  # it is closed, and nobody waits there
                    del self._delivered[loop]

    def _complete_futures(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        """Resolve the send futures of the running event loop with their delivery reports.

        All reports of one poll are handled together, so the loop is woken only once.
        """
        reports = self._delivered.get(loop or asyncio.get_running_loop(), deque())
        while reports:
            future, outcome = reports.popleft()
            if future.done():
                continue
            if isinstance(outcome, DeliveryReport):
                future.set_result(outcome)
            else:
                self._unreported.pop(future, None)
                future.set_exception(outcome)


def _parse_delivery_report(
    error: KafkaError | None, message: Message
) -> DeliveryReport | Exception:
    if error is not None:
        return classify_error(error, f"deliver to {message.topic()}")
    return DeliveryReport(
        message.topic() or "",
        message.partition() or 0,
        message.offset() or 0,
        message.timestamp()[1],
    )
