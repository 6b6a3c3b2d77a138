"""Transactional producers and a poll thread that fail, block or report as a test requires.

They extend the in-memory clients. The type checker includes this module, so `make check` fails if
a fake no longer matches `onceflow.kafka.client_protocols`.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, override

from confluent_kafka import KafkaError

from onceflow.errors import OnceflowError, TransactionAborted
from onceflow.kafka.errors import ProducerFull, classify_error
from onceflow.kafka.producer import TxnEndOutcome, TxnEndResult
from onceflow.testing.memory_clients import (
    MemoryConsumer,
    MemoryLog,
    MemoryTransactionalProducer,
    PendingRecord,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence

    from onceflow.engine.runtime.runtime import EngineRuntime
    from onceflow.ids import Partition
    from onceflow.kafka.client_protocols import DeliveryCallback
    from onceflow.kafka.configuration import ClientHooks
    from onceflow.kafka.records import Headers


class ScriptedProducer(MemoryTransactionalProducer):
    """A producer that exposes its records, and whose calls fail or end as the test specifies.

    Args:
        log: Receives the committed records. The default has no topics.
        produce_errors: The errors of the first calls of ``produce``, one per call.
        flush_errors: The errors of the first calls of ``flush``, one per call.
        commit_result: If given, every commit returns this result and writes nothing.
        abort_result: If given, every abort returns this result.

    Attributes:
        history: "begin" for each transaction, and the topic of each successful ``produce``.
        is_full: While True, ``produce`` raises `ProducerFull`. A poll or a flush resets it.
    """

    def __init__(
        self,
        log: MemoryLog | None = None,
        *,
        produce_errors: Iterable[Exception] = (),
        flush_errors: Iterable[Exception] = (),
        commit_result: TxnEndResult | None = None,
        abort_result: TxnEndResult | None = None,
    ) -> None:
        super().__init__(log or MemoryLog())
        self.history: list[str] = []
        self.is_full = False
        self._produce_errors, self._flush_errors = list(produce_errors), list(flush_errors)
        self._commit_result, self._abort_result = commit_result, abort_result

    @property
    def records(self) -> list[PendingRecord]:
        """The records of the open transaction."""
        return self._entries

    @override
    def begin(self) -> None:
        super().begin()
        self.history.append("begin")

    @override
    def produce(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        partition: int | None = None,
        timestamp_ms: int | None = None,
        headers: Headers | None = None,
        on_delivery: DeliveryCallback | None = None,
    ) -> None:
        if self.is_full:
            raise ProducerFull("full")
        if self._produce_errors:
            raise self._produce_errors.pop(0)
        super().produce(topic, value, key, partition, timestamp_ms, headers, on_delivery)
        self.history.append(topic)

    @override
    def poll(self) -> int:
        self.is_full = False
        return 0

    @override
    def flush(self, timeout_s: float) -> None:
        if self._flush_errors:
            raise self._flush_errors.pop(0)
        self.is_full = False

    @override
    def commit_transaction(self, timeout_s: float) -> TxnEndResult:
        return self._commit_result or super().commit_transaction(timeout_s)

    @override
    def abort_transaction(self, timeout_s: float) -> TxnEndResult:
        aborted = super().abort_transaction(timeout_s)
        return self._abort_result or aborted


class RejectingProducer(MemoryTransactionalProducer):
    """A producer whose broker rejects the records that ``is_rejected`` selects, at the flush.

    As in Kafka, the whole batch fails: every record of the same topic gets the error ``code``.
    """

    def __init__(
        self, log: MemoryLog, is_rejected: Callable[[PendingRecord], bool], code: int
    ) -> None:
        super().__init__(log)
        self._is_rejected = is_rejected
        self._code = code
        self._error: OnceflowError | None = None

    def _fail_transaction(self, reason: str) -> None:
        error = KafkaError(self._code, reason, txn_requires_abort=True)
        self._error = classify_error(error, "transaction")

    @override
    def flush(self, timeout_s: float) -> None:
        topics = {entry.topic for entry in self._entries if self._is_rejected(entry)}
        for index, report in self._reports.items():
            if self._entries[index].topic in topics:
                report(KafkaError(self._code), None)
        if topics:
            self._fail_transaction(f"ProduceRequest for {min(topics)} [0] with 7 message(s) failed")

    @override
    def diagnose_failure(self) -> OnceflowError:
        return self._error or super().diagnose_failure()

    @override
    def commit_transaction(self, timeout_s: float) -> TxnEndResult:
        if self._error is not None:
            return TxnEndResult(TxnEndOutcome.ABORTABLE, False, 0.0, self._error)
        return super().commit_transaction(timeout_s)

    @override
    def abort_transaction(self, timeout_s: float) -> TxnEndResult:
        self._error = None
        return super().abort_transaction(timeout_s)


class EarlyRejectingProducer(RejectingProducer):
    """The rejection arrives while the epoch is open; the transaction then accepts no records."""

    @override
    def _add_record(self, record: PendingRecord, on_delivery: DeliveryCallback | None) -> None:
        if self._error is not None:
            raise TransactionAborted("the transaction accepts no more records")
        super()._add_record(record, on_delivery)
        self.flush(0)


class LocallyRejectingProducer(RejectingProducer):
    """The client itself rejects the records, as librdkafka does above ``message.max.bytes``."""

    @override
    def _add_record(self, record: PendingRecord, on_delivery: DeliveryCallback | None) -> None:
        if self._is_rejected(record):
            raise classify_error(KafkaError(self._code), f"produce to {record.topic}")
        super()._add_record(record, on_delivery)


class AlreadyFailedProducer(RejectingProducer):
    """The transaction fails because of another send, just before a selected record is produced."""

    @override
    def _add_record(self, record: PendingRecord, on_delivery: DeliveryCallback | None) -> None:
        if self._is_rejected(record):
            self._fail_transaction("")
            raise TransactionAborted("the transaction accepts no more records")
        super()._add_record(record, on_delivery)


class SmallQueueProducer(MemoryTransactionalProducer):
    """A producer whose queue accepts only three records of a batch at a time."""

    @override
    def produce_many(
        self,
        topic: str,
        partition: int | None,
        keys: Sequence[bytes | None],
        values: Sequence[bytes | None],
        timestamps_ms: Sequence[int] | None = None,
        headers: Sequence[Headers] | None = None,
    ) -> int:
        timestamps_ms, headers = timestamps_ms and timestamps_ms[:3], headers and headers[:3]
        return super().produce_many(topic, partition, keys[:3], values[:3], timestamps_ms, headers)


class StatisticsProducer(MemoryTransactionalProducer):
    """A producer that reports statistics, with the producer epoch 7, whenever it is polled."""

    def __init__(self, log: MemoryLog, hooks: ClientHooks) -> None:
        super().__init__(log)
        self._hooks = hooks
        self.is_destroyed = False

    @override
    def poll(self) -> int:
        assert not self.is_destroyed, "a destroyed producer is polled"
        assert self._hooks.on_statistics is not None
        self._hooks.on_statistics('{"type": "producer", "eos": {"producer_epoch": 7}}')
        return 0

    @override
    def destroy(self) -> None:
        self.is_destroyed = True


class BlockedPollThread(MemoryConsumer):
    """A poll thread that records its ``seeks``, and completes none until ``unblocked`` is set."""

    def __init__(self, runtime: EngineRuntime) -> None:
        super().__init__(MemoryLog(), runtime.intake, runtime.membership)
        self.seeks: list[Mapping[Partition, int]] = []
        self.unblocked = asyncio.Event()

    @override
    def start_at(self, offsets: Mapping[Partition, int]) -> Coroutine[object, object, int]:
        self.seeks.append(offsets)
        return self._complete_seek()

    async def _complete_seek(self) -> int:
        await self.unblocked.wait()
        return next(self._generations)
