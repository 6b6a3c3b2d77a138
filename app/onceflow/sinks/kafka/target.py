"""Runs the transactions of a Kafka sink in its target cluster.

A worker has one producer for all its partitions, with a transactional id of its own. An id per
partition would need as many clients, and as many transactions per batch. ``progress_log.py``
explains why two workers cannot both commit the same records.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import zip_longest
from typing import Final

from onceflow.environment import env, token_hex
from onceflow.errors import OnceflowError, TransactionAborted, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.blocking_admin_requests import list_last_stable_offsets, list_watermarks
from onceflow.kafka.cli_transaction_writer import OutgoingRecord
from onceflow.kafka.client_protocols import DeliveryCallback
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.errors import ProducerFull
from onceflow.kafka.producer import (
    ABORT_FLUSH_S,
    TransactionalProducer,
    TxnEndOutcome,
    fence_transactional_id,
)
from onceflow.kafka.records import Headers
from onceflow.limits import PREPARE_S_MAX
from onceflow.sinks.kafka.progress_log import WRITER_HEADER, ProgressLog
from onceflow.sinks.kafka.topics import REJECTION_OVERHEAD_BYTES, TargetTopics
from onceflow.sinks.kafka.truncation import TruncationDetector
from onceflow.sinks.outbox import ProgressMoved
from onceflow.sinks.write_steps import WriteSteps

_TRANSACTION_TIMEOUT_MS: Final = 15_000
"""How long a dead worker's transaction blocks readers, unless a new owner fences it earlier."""

_PRODUCER_IDLE_S: Final = 300.0
"""An unused producer is closed after this time, long before its transactional id expires."""

_STEP_OFFSETS: Final = 1_000
"""A read of the progress topic gets more time if it has advanced by this many offsets."""


class TargetCluster:
    """The clients of one sink. After an error of any method, call `abort`.

    Attributes:
        deadline_s: The monotonic time at which the methods time out.
    """

    def __init__(
        self, config: ClientConfig, topic: str, progress_topic: str, steps: WriteSteps
    ) -> None:
        self.topics = TargetTopics(config, topic, progress_topic)
        self.truncation = TruncationDetector(self.topics)
        self.deadline_s = 0.0
        self._config, self._steps = config, steps
        self._high_watermark = 0
        self._partition = Partition(progress_topic, 0)
        self._id = f"{progress_topic}-{token_hex(8)}"
        self._log: ProgressLog | None = None
        self._producer: TransactionalProducer | None = None
        self._transactions = 0
        self._used_s = 0.0
        self._may_be_open = self._has_failed = False

    @property
    def _left_s(self) -> float:
        return round(max(0.1, self.deadline_s - env.monotonic()), 1)

    def connect_producer(self) -> TransactionalProducer:
        """Return the producer. A new one ends the transaction that the former has left open."""
        if self._producer is None:
            topics, options = self.topics, {"linger.ms": "5", **self._config.options}
            batch_bytes = int(options.get("batch.size", topics.batch_bytes))
            record_bytes = topics.size_limit.producer_bytes + REJECTION_OVERHEAD_BYTES
            options["batch.size"] = str(min(batch_bytes, topics.batch_bytes))
            options["message.max.bytes"] = str(record_bytes)
            config = replace(self._config, options=options)
            producer = TransactionalProducer(config, self._id, _TRANSACTION_TIMEOUT_MS)
            try:
                producer.init(self._left_s)
            except OnceflowError:
                producer.destroy()
                raise
            self._producer, self._may_be_open = producer, False
        self._used_s = env.monotonic()
        return self._producer

    def read(self, select: Callable[[ProgressLog], Collection[bytes]]) -> dict[bytes, bytes]:
        """Return the selected keys' values, with all commits before this call. Nobody is fenced."""
        log = self._read_to_high_watermark()
        keys = select(log)
        self._read_in_steps(log, partial(log.resolve, keys))
        return {key: value for key in keys if (value := log.get(key)) is not None}

    def list_keys(self, prefixes: tuple[bytes, ...]) -> list[bytes]:
        """Return the keys with these prefixes, including deleted and uncommitted ones."""
        return self._read_to_high_watermark().list_keys(prefixes)

    def take_ends(self, prefix: bytes) -> list[bytes]:
        """Return the stored end offsets that the last `read` or `begin` has found to be new."""
        return [] if self._log is None else self._log.take_ends(prefix)

    def _read_to_high_watermark(self) -> ProgressLog:
        if self._may_be_open:
            self.connect_producer()
        elif env.monotonic() - self._used_s > _PRODUCER_IDLE_S:
            self._destroy_producer()
        elif self._producer is not None:
            self._producer.poll()  # This also renews an OAuth token.
        partition = self._partition
        marks = self.topics.request(
            lambda client, s: list_watermarks(client, [partition], s), self.deadline_s
        )[partition]
        log = self._log = self._log or ProgressLog(self._config, partition, marks)
        self._high_watermark = marks.high
        self._read_in_steps(log, partial(log.read_to, marks.high))
        self._has_failed = False
        return log

    def _read_in_steps(self, log: ProgressLog, read: Callable[[float], None]) -> None:
        """Call ``read`` with a deadline, which moves while a long topic is being read.

        A command has no second attempt that could continue the read.
        """
        while True:
            unread = log.count_unread(self._high_watermark)
            try:
                read(self.deadline_s)
            except Unreachable:
                if not self._extend_deadline(log, unread):
                    raise
            else:
                self._extend_deadline(log, unread)
                return

    def _extend_deadline(self, log: ProgressLog, unread_before: int) -> bool:
        advance = unread_before - log.count_unread(self._high_watermark)
        if advance < _STEP_OFFSETS or self._left_s > PREPARE_S_MAX / 2:
            return False
        self._steps.completed += 1  # Otherwise the worker would consider the call stuck.
        self.deadline_s = env.monotonic() + PREPARE_S_MAX
        return True

    def fence_writers(self, keys: Collection[bytes]) -> None:
        """End the open transactions in which other workers have written any of these keys."""
        log, partition = self._read_to_high_watermark(), self._partition
        stable = self.topics.request(
            lambda client, s: list_last_stable_offsets(client, [partition], s), self.deadline_s
        )[partition]
        for writer in sorted(log.list_writers(keys, stable) - {self._id}):
            if writer.startswith(f"{partition.topic}-"):
                fence_transactional_id(self._config, writer, self._left_s)

    def begin(
        self, changes: Mapping[bytes, bytes | None], is_expected: Callable[[ProgressLog], bool]
    ) -> bool:
        """Begin a transaction that changes keys of the progress topic, if ``is_expected`` agrees.

        Raises:
            ProgressMoved: Another worker writes one of the keys at the same time.
        """
        self.abort()
        log = self._log
        is_current = log and not self._has_failed and all(map(log.is_own, changes))
        if log is None or not (is_current and is_expected(log)):
            log = self._read_to_high_watermark()
            self._read_in_steps(log, partial(log.resolve, changes))
            if not is_expected(log):
                return False
        producer = self.connect_producer()
        self._transactions += 1
        headers: Headers = [
            (WRITER_HEADER, self._id.encode()),
            ("transaction", b"%d" % self._transactions),
        ]
        try:
            producer.begin()
        except OnceflowError:
            self._destroy_producer()
            raise
        self._may_be_open = True
        self.truncation.begin_transaction()
        self.send(
            OutgoingRecord(*self._partition, key, value, None, headers)
            for key, value in changes.items()
        )
        if not log.is_first_writer(changes, headers, self.deadline_s):
            raise ProgressMoved(f"Another worker has written to {self._partition.topic}.")
        return True

    def send(
        self, records: Iterable[OutgoingRecord], callbacks: Iterable[DeliveryCallback | None] = ()
    ) -> None:
        """Add records to the transaction, and wait until the brokers have them."""
        producer = self._get_open_producer()
        try:
            for record, on_delivery in zip_longest(records, callbacks):
                topic, number, key, value, timestamp_ms, headers = record
                try:
                    producer.produce(topic, value, key, number, timestamp_ms, headers, on_delivery)
                except ProducerFull:
                    producer.flush(self._left_s)
                    producer.produce(topic, value, key, number, timestamp_ms, headers, on_delivery)
            producer.flush(self._left_s)
        except TransactionAborted as error:
            raise producer.diagnose_failure() from error
        if (failure := producer.get_abort_reason()) is not None:
            raise failure

    def commit(self) -> None:
        ended = self._get_open_producer().commit_transaction(self._left_s)
        if ended.is_producer_unusable or ended.error is not None:
            self._destroy_producer()  # A delayed EndTxn request could end its next transaction.
        if ended.error is not None:
            raise ended.error
        self._may_be_open = False
        if self._log is not None:
            self._log.record_commit()

    def _get_open_producer(self) -> TransactionalProducer:
        if self._producer is None or not self._may_be_open:
            raise Unreachable("the transaction was aborted")
        return self._producer

    def abort(self) -> None:
        """Try to abort the open transaction. If that fails, the next producer ends it."""
        if not self._may_be_open:
            return
        self._has_failed = True
        if self._producer is not None:
            with suppress(OnceflowError):
                ended = self._producer.abort_transaction(ABORT_FLUSH_S)
                self._may_be_open = ended.outcome is not TxnEndOutcome.ABORTED
        self._destroy_producer()
        self.truncation.record_abort()

    def release_clients(self) -> None:
        """Close the producer and the readers. The next call that needs them creates new ones."""
        self.abort()
        self._destroy_producer()
        log, self._log = self._log, None
        if log is not None:
            log.close()

    def _destroy_producer(self) -> None:
        producer, self._producer = self._producer, None
        if producer is not None:
            producer.destroy()
