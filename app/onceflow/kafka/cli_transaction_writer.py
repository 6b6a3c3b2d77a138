"""Writes Kafka transactions for CLI commands, which may be killed and run again.

A command uses ``CliTransactionWriter`` in three steps:

1. It takes over its transactional id. This ends any transaction that an earlier invocation left
   open, and fences an invocation that is still running.
2. It reads what earlier invocations have committed.
3. It writes its transactions.

If the producer becomes unusable, the command must start again at step 1, because another invocation
may have written in the meantime. ``write`` therefore never takes over the id by itself, which would
skip step 2.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple, Self

from confluent_kafka import KafkaError, Message

from onceflow.errors import (
    DataAtRisk,
    Fenced,
    OnceflowError,
    OutcomeUnknown,
)
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.errors import (
    ProducerFull,
)
from onceflow.kafka.producer import TransactionalProducer, TxnEndOutcome, TxnEndResult
from onceflow.kafka.record_size import TOPIC_LIMIT_CONFIG
from onceflow.kafka.records import Headers
from onceflow.limits import COMMIT_S_MAX, FENCE_S_MAX, FLUSH_S_MAX

_TIMEOUT_MS = 60_000
"""The Kafka transaction timeout of CLI commands.

It is longer than the timeouts of a flush and a commit together. If a command is killed, its open
transaction blocks read_committed consumers for this long, or until the command is run again.
"""

_QUEUE_FULL_WAIT_S = 0.1

SAFE_BATCH_BYTES = 10_000
"""The producer ``batch.size`` of CLI commands.

It is below the message size limit of any topic, so commands need not fetch topic configs.
"""

_BULK_BATCH_BYTES = 200_000
"""The ``batch.size`` for writing whole tables, which needs far fewer requests."""


async def choose_bulk_batch_bytes(admin: KafkaAdmin, topics: Collection[str]) -> int:
    """Return a large ``batch.size`` that all of these existing topics accept."""
    with suppress(OnceflowError):  # Speed must not require another ACL.
        configs = await admin.fetch_topic_configs(topics)
        limits = [int(configs.get(each, {}).get(TOPIC_LIMIT_CONFIG, 0)) for each in topics]
        return max(SAFE_BATCH_BYTES, min(_BULK_BATCH_BYTES, min(limits, default=0) // 2))
    return SAFE_BATCH_BYTES


class OutgoingRecord(NamedTuple):
    """A record to produce.

    By default, the key determines the partition, and the timestamp is the current time.
    """

    topic: str
    number: int | None
    key: bytes | None
    value: bytes | None
    timestamp_ms: int | None = None
    headers: Headers | None = None


class OutgoingPartitionBatch(NamedTuple):
    """A batch of records to produce to one partition.

    The records have no headers, and get the current time as their timestamp.
    """

    topic: str
    number: int
    keys: Sequence[bytes | None]
    values: Sequence[bytes | None]


class CliTransactionWriter:
    """A context manager with which a CLI command writes to Kafka in transactions.

    Call `take_over` first. It fences any other producer with the same transactional id, such
    as an earlier run of the command. Each `write` then commits one transaction.
    """

    def __init__(
        self,
        config: ClientConfig,
        transactional_id: str,
        batch_bytes: int = SAFE_BATCH_BYTES,
        timeout_ms: int = _TIMEOUT_MS,
    ) -> None:
        self._timeout_ms = timeout_ms
        options = {**config.options, "batch.size": str(batch_bytes)}
        self._config = replace(config, options=options)
        self._id = transactional_id
        self._producer: TransactionalProducer | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._destroy_producer()

    def close(self) -> None:
        """Discard the writer's Kafka producer. Calling this method again has no effect."""
        self._destroy_producer()

    @property
    def holds_transactional_id(self) -> bool:
        """Whether this writer has acquired its transactional id and is ready to write.

        While this is False, another run of the CLI command may hold the id and commit records.
        So call `take_over` first, then read the committed data again, and only then write.
        """
        return self._producer is not None

    def take_over(self) -> None:
        """Fence other producers with this transactional id, and end their open transaction."""
        self._destroy_producer()
        self._producer = TransactionalProducer(self._config, self._id, self._timeout_ms)
        self._producer.init(FENCE_S_MAX)

    def write(
        self,
        records: Iterable[OutgoingRecord | OutgoingPartitionBatch],
        first: Callable[[TransactionalProducer], None] | None = None,
    ) -> None:
        """Write and commit records in one transaction.

        If ``holds_transactional_id`` is False, call `take_over` before this method.

        Args:
            records: The records to write.
            first: A callback that runs inside the transaction, before the records are written.
                It receives the producer. If it raises, nothing is written.

        Raises:
            Unreachable, SerializationError, ConfigError, TransactionAborted: Nothing was committed.
            OutcomeUnknown: The records may or may not have been committed.
        """
        try:
            ended = self._run_transaction(records, first)
        except Fenced as error:
            raise self._build_fenced_error() from error
        if ended.outcome is TxnEndOutcome.FENCED:
            raise self._build_fenced_error() from ended.error
        if ended.outcome is TxnEndOutcome.ABORTABLE and ended.error is not None:
            raise ended.error
        if ended.outcome is not TxnEndOutcome.COMMITTED:
            raise OutcomeUnknown(
                f"It is unknown whether the last batch was committed: {ended.error}. You can "
                "safely run the command again: it first checks what was already written, so no "
                "records are lost or duplicated."
            ) from ended.error

    def _run_transaction(
        self,
        records: Iterable[OutgoingRecord | OutgoingPartitionBatch],
        first: Callable[[TransactionalProducer], None] | None,
    ) -> TxnEndResult:
        producer = self._active_producer
        # If this raises, nothing was committed: the next owner of the id ends the transaction.
        with ExitStack() as undo:
            undo.callback(self._destroy_producer)
            producer.begin()
            if first is not None:
                first(producer)
            for record in records:
                if isinstance(record, OutgoingPartitionBatch):
                    self._produce_rows(record)
                else:
                    self._produce(record)
            producer.flush(FLUSH_S_MAX)
            ended = producer.commit_transaction(COMMIT_S_MAX)
            if ended.outcome is TxnEndOutcome.COMMITTED and not ended.is_producer_unusable:
                undo.pop_all()
        return ended

    def produce_and_get_offsets(self, records: Iterable[OutgoingRecord]) -> list[int]:
        """Add records to the open transaction, wait for delivery, and return their offsets.

        Use this method if later records of the same transaction must contain these offsets. Pass
        a generator to `write`. Inside the generator, call this method and then yield the later
        records.

        A failed delivery does not raise here. `write` raises the error.
        """
        offsets: list[int] = []

        def on_delivery(index: int, _error: KafkaError | None, message: Message) -> None:
            offsets[index] = message.offset() or 0

        for index, record in enumerate(records):
            offsets.append(-1)
            self._produce(record, partial(on_delivery, index))
        self._active_producer.flush(FLUSH_S_MAX)
        return offsets

    def _build_fenced_error(self) -> DataAtRisk:
        return DataAtRisk(
            f"Another command with the transactional id {self._id} has fenced this one and is "
            "still running. The last batch of this command was not committed. Wait for the other "
            "command to finish, then check what remains to be done."
        )

    @property
    def _active_producer(self) -> TransactionalProducer:
        if self._producer is None:
            raise RuntimeError("the writer has no producer; take over the transactional id first")
        return self._producer

    def _produce(
        self,
        record: OutgoingRecord,
        on_delivery: Callable[[KafkaError | None, Message], None] | None = None,
    ) -> None:
        producer = self._active_producer
        while True:
            try:
                producer.produce(
                    record.topic,
                    record.value,
                    record.key,
                    record.number,
                    record.timestamp_ms,
                    record.headers,
                    on_delivery,
                )
            except ProducerFull:
                producer.poll(_QUEUE_FULL_WAIT_S)
            else:
                return

    def _produce_rows(self, rows: OutgoingPartitionBatch) -> None:
        done, count = 0, len(rows.keys)
        while done < count:
            keys, values = (rows.keys[done:], rows.values[done:]) if done else rows[2:]
            done += self._active_producer.produce_many(rows.topic, rows.number, keys, values)
            if done < count:
                self._active_producer.poll(_QUEUE_FULL_WAIT_S)

    def _destroy_producer(self) -> None:
        if self._producer is not None:
            self._producer.destroy()
            self._producer = None
