"""An idempotent producer without transactions, for what is delivered at least once.

Decides how sends outside an epoch reach Kafka: ``delivery="at_least_once"`` and processes that are
only clients. Its records are visible at once and survive an abort. If the process crashes after a
send and before it has recorded the send, the record is sent again.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import NamedTuple, cast

from confluent_kafka import KafkaError, KafkaException, Message, Producer
from confluent_kafka._types import HeadersType

from onceflow.environment import env
from onceflow.errors import OnceflowError, Unreachable
from onceflow.kafka.configuration import ClientConfig, producer_config
from onceflow.kafka.errors import ProducerFull, classified, classify
from onceflow.kafka.records import Headers
from onceflow.observe.logs import keeping_keys


class Delivery(NamedTuple):
    """Where a record landed: topic, partition number, offset, timestamp in milliseconds."""

    topic: str
    number: int
    offset: int
    timestamp_ms: int


def enqueue(
    client: Producer,
    topic: str,
    value: bytes | None,
    key: bytes | None,
    partition: int | None,
    timestamp_ms: int | None,
    headers: Headers | None,
    on_delivery: Callable[[KafkaError | None, Message], None] | None,
) -> None:
    """Put one record into the queue of a client of either kind; librdkafka copies it."""
    try:
        client.produce(
            topic,
            value,
            key,
            # By place: names double the cost of a call.
            -1 if partition is None else partition,
            on_delivery,
            None,
            # librdkafka takes 0 for the present.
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
        raise classify(error.args[0], f"produce to {topic}") from error


_Reports = deque[tuple[asyncio.Future[Delivery], Delivery | Exception]]


class PlainProducer:
    """A thread of its own waits for delivery reports.

    Any event loop may use it, because some web servers have one for each request.
    """

    def __init__(self, config: ClientConfig) -> None:
        with classified("producer"):
            self._producer = env.kafka_client(Producer, producer_config(config, None))
        self._stopping = False
        self._failure: OnceflowError | None = None
        # Filled by whichever thread serves reports, emptied on each loop.
        self._delivered: dict[asyncio.AbstractEventLoop, _Reports] = {}
        self._thread = env.start_thread(keeping_keys(self._main), "onceflow-plain")

    @property
    def queued(self) -> int:
        """Records and requests that wait for the brokers."""
        return len(self._producer)

    def send(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        partition: int | None = None,
        timestamp_ms: int | None = None,
        headers: Headers | None = None,
    ) -> asyncio.Future[Delivery]:
        """Send one record; the future ends with its place, or with the reason it failed.

        Raises:
            ProducerFull: wait, and produce this record again.
            SerializationError: the record is too large.
            OutcomeUnknown, Fenced: this producer has failed for good; make a new one.
        """
        if self._failure is not None:
            raise self._failure
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Delivery] = loop.create_future()

        def delivered(error: KafkaError | None, message: Message) -> None:
            self._delivered.setdefault(loop, deque()).append((future, _outcome(error, message)))

        enqueue(self._producer, topic, value, key, partition, timestamp_ms, headers, delivered)
        return future

    async def flush(self, timeout_s: float) -> None:
        """Wait until everything sent is delivered or has failed."""
        with classified("flush"):
            left = await asyncio.to_thread(self._producer.flush, timeout_s)
        # The reports served by the flush itself are handed over like all others.
        self._hand_over()
        if left:
            raise Unreachable(
                f"Kafka did not acknowledge all records within {timeout_s} s ({left} "
                "outstanding); they may still be delivered later. Check that the brokers are "
                "available"
            )

    async def stop(self, timeout_s: float = 10.0) -> None:
        """Flush and end the thread."""
        try:
            await self.flush(timeout_s)
        finally:
            self._stopping = True
            await asyncio.to_thread(self._thread.join, 5.0)
            self._hand_over()

    def _main(self) -> None:
        while not self._stopping:
            try:
                self._producer.poll(0.1)
            except KafkaException as error:
                # The binding raises a fatal error once; what is queued fails with its own report,
                # and what is sent later is refused.
                self._failure = classify(error.args[0], "at-least-once producer")
            for loop, reports in [*self._delivered.items()]:
                try:
                    if reports:
                        loop.call_soon_threadsafe(self._hand_over, loop)
                except RuntimeError:  # it is closed, and nobody waits there
                    del self._delivered[loop]

    def _hand_over(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        """Complete the futures of the running loop. One wake-up serves all reports of a poll."""
        reports = self._delivered.get(loop or asyncio.get_running_loop(), deque())
        while reports:
            future, outcome = reports.popleft()
            if future.done():
                continue
            if isinstance(outcome, Delivery):
                future.set_result(outcome)
            else:
                future.set_exception(outcome)


def _outcome(error: KafkaError | None, message: Message) -> Delivery | Exception:
    if error is not None:
        return classify(error, f"deliver to {message.topic()}")
    return Delivery(
        message.topic() or "",
        message.partition() or 0,
        message.offset() or 0,
        message.timestamp()[1],
    )
