"""Simulates Kafka's transaction coordinator.

It implements version 1 of the transaction protocol, which librdkafka uses. In that version, the
producer epoch stays the same from one transaction to the next. The coordinator therefore cannot
distinguish a delayed duplicate of an EndTxn request from a new request. Such a duplicate can end
the producer's next transaction (see KIP-890).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import Enum
from itertools import count
from typing import Final, NamedTuple

from confluent_kafka import KafkaError

from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.simulation.kafka.group_offsets import GroupOffsets
from onceflow.simulation.kafka.network import BrokerError
from onceflow.simulation.kafka.partition_log import PartitionLog, ProducerEpoch, StoredRecord
from onceflow.simulation.scheduler import Scheduler, Timer

TRANSACTION_TIMEOUT_MS_MAX: Final = 900_000
"""Kafka's default ``transaction.max.timeout.ms``."""

_CONTROL_RECORD_DELAYS_S: Final = (0.0005, 0.0005, 0.002, 0.002, 0.005, 0.03)
"""The possible delays before the broker writes a transaction marker (commit or abort).

A delay is chosen at random for each partition of the transaction.
"""

_TIMEOUT_CHECK_S: Final = 1.0
"""The maximum delay before the coordinator notices that a transaction has timed out."""


class CommittedTransaction(NamedTuple):
    """The records and the consumer offsets of a committed transaction."""

    transactional_id: str
    records: list[StoredRecord]
    offsets: dict[Partition, OffsetAndMetadata]


class _BrokerTransactionState(Enum):
    IDLE = "idle"
    ONGOING = "ongoing"
    ENDING = "ending"
    """The transaction is committed or aborted, and its markers are still being written."""


@dataclass(slots=True, eq=False)
class TransactionalIdState:
    """The transaction coordinator's state for one transactional id.

    Attributes:
        was_commit: True if the last finished transaction was committed, and False if it was
            aborted. None if no transaction has finished since the producer was initialized.
        participants: The partitions and consumer groups in the current transaction. Each is removed
            when its commit or abort marker has been written.
    """

    transactional_id: str
    producer: ProducerEpoch
    timeout_s: float = 0.0
    state: _BrokerTransactionState = _BrokerTransactionState.IDLE
    was_commit: bool | None = None
    participants: dict[PartitionLog | GroupOffsets, None] = field(
        default_factory=dict["PartitionLog | GroupOffsets", None]
    )
    writes: list[tuple[PartitionLog, list[StoredRecord]]] = field(
        default_factory=list[tuple[PartitionLog, list[StoredRecord]]]
    )
    timer: Timer | None = None
    bumped_from: ProducerEpoch | None = None


class TransactionCoordinator:
    """Assigns producer ids, fences producers, and commits or aborts transactions."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.on_commit: list[Callable[[CommittedTransaction], None]] = []
        self.fixed_marker_delays_s: dict[type[PartitionLog | GroupOffsets], float] = {}
        self.producer_ids = count(1)
        self._scheduler = scheduler
        self._random = scheduler.get_random("kafka.transactions")
        self._transactions: dict[str, TransactionalIdState] = {}

    def has_open_transactions(self) -> bool:
        """Return whether any transaction is open, or its markers are still being written."""
        return any(
            each.state is not _BrokerTransactionState.IDLE for each in self._transactions.values()
        )

    def producer_epoch(self, transactional_id: str) -> int:
        """Return the current epoch of a transactional id that has been initialized."""
        _, number = self._transactions[transactional_id].producer
        return number

    def init_producer(
        self, transactional_id: str, timeout_ms: int, current: ProducerEpoch | None
    ) -> ProducerEpoch:
        """Handle InitProducerId: start a new producer epoch, and fence earlier producers.

        A new producer passes None as ``current``. A running producer passes its current epoch when
        it needs to reset its sequence numbers.
        """
        if timeout_ms > TRANSACTION_TIMEOUT_MS_MAX:
            raise BrokerError(KafkaError.INVALID_TRANSACTION_TIMEOUT)
        transaction = self._transactions.get(transactional_id)
        if transaction is None:
            transaction = TransactionalIdState(
                transactional_id, ProducerEpoch(next(self.producer_ids), -1)
            )
            self._transactions[transactional_id] = transaction
        if current is not None:
            if current == transaction.bumped_from:
                return transaction.producer
            self._require_current_epoch(transactional_id, current)
        if transaction.state is _BrokerTransactionState.ONGOING:
            self._scheduler.count_path("kafka.transaction_aborted_by_fencing")
            self._fence_and_abort(transaction)
        if transaction.state is _BrokerTransactionState.ENDING:
            raise BrokerError(KafkaError.CONCURRENT_TRANSACTIONS)
        _bump_producer_epoch(transaction)
        transaction.bumped_from, transaction.was_commit = current, None
        transaction.timeout_s = timeout_ms / 1000
        return transaction.producer

    def add_participants(
        self,
        transactional_id: str,
        producer: ProducerEpoch,
        participants: Iterable[PartitionLog | GroupOffsets],
    ) -> None:
        """Handle AddPartitionsToTxn and AddOffsetsToTxn, and begin a transaction if necessary."""
        transaction = self._require_current_epoch(transactional_id, producer)
        if transaction.state is _BrokerTransactionState.ENDING:
            self._scheduler.count_path("kafka.concurrent_transactions")
            raise BrokerError(KafkaError.CONCURRENT_TRANSACTIONS)
        if transaction.state is _BrokerTransactionState.IDLE:
            transaction.state = _BrokerTransactionState.ONGOING
            timeout_s = transaction.timeout_s + self._random.random() * _TIMEOUT_CHECK_S
            transaction.timer = self._scheduler.call_later(
                timeout_s, self._abort_on_timeout, transaction
            )
        transaction.participants.update(dict.fromkeys(participants))

    def verify_write(
        self,
        transactional_id: str,
        producer: ProducerEpoch,
        participant: PartitionLog | GroupOffsets,
    ) -> TransactionalIdState:
        """Check that a producer may write to ``participant``; return the transaction's state.

        ``participant`` is a partition, or the offsets of a consumer group. Raise ``BrokerError`` if
        it has not been added to the open transaction, or if the producer is fenced.
        """
        transaction = self._require_current_epoch(transactional_id, producer)
        if (
            transaction.state is not _BrokerTransactionState.ONGOING
            or participant not in transaction.participants
        ):
            self._scheduler.count_path("kafka.write_outside_transaction")
            raise BrokerError(KafkaError.INVALID_TXN_STATE)
        return transaction

    def end_transaction(
        self, transactional_id: str, producer: ProducerEpoch, *, is_commit: bool
    ) -> None:
        """Handle EndTxn: commit or abort the open transaction. Retries are idempotent."""
        transaction = self._require_current_epoch(transactional_id, producer)
        if transaction.state is _BrokerTransactionState.ONGOING:
            self._commit_or_abort(transaction, is_commit=is_commit)
        elif transaction.was_commit is not is_commit:
            raise BrokerError(KafkaError.INVALID_TXN_STATE)
        elif transaction.state is _BrokerTransactionState.ENDING:
            raise BrokerError(KafkaError.CONCURRENT_TRANSACTIONS)
        else:
            self._scheduler.count_path("kafka.end_repeated")

    def _require_current_epoch(
        self, transactional_id: str, producer: ProducerEpoch
    ) -> TransactionalIdState:
        transaction = self._transactions[transactional_id]
        if transaction.producer != producer:
            self._scheduler.count_path("kafka.producer_fenced")
            raise BrokerError(KafkaError.PRODUCER_FENCED)
        return transaction

    def _abort_on_timeout(self, transaction: TransactionalIdState) -> None:
        self._scheduler.count_path("kafka.transaction_timed_out")
        self._fence_and_abort(transaction)

    def _fence_and_abort(self, transaction: TransactionalIdState) -> None:
        _bump_producer_epoch(transaction)
        self._commit_or_abort(transaction, is_commit=False)

    def _commit_or_abort(self, transaction: TransactionalIdState, *, is_commit: bool) -> None:
        if transaction.timer is not None:
            transaction.timer.cancel()
        transaction.state, transaction.was_commit = _BrokerTransactionState.ENDING, is_commit
        writes, transaction.writes = transaction.writes, []
        for participant in transaction.participants:
            delay_s = self._random.choice(_CONTROL_RECORD_DELAYS_S)
            delay_s = self.fixed_marker_delays_s.get(type(participant), delay_s)
            self._scheduler.call_later(delay_s, _write_control_record, transaction, participant)
        records = [record for _, stored in writes for record in stored]
        if not is_commit:
            self._scheduler.count_path("kafka.transaction_aborted")
            self._scheduler.trace("kafka.abort", transaction.transactional_id, len(records))
            return
        for log, stored in writes:
            log.record_commit(stored)
        offsets: dict[Partition, OffsetAndMetadata] = {}
        for participant in transaction.participants:
            if isinstance(participant, GroupOffsets):
                offsets |= participant.mark_pending_offsets_committed(
                    transaction.producer.producer_id
                )
        positions = sorted((*partition, each.offset) for partition, each in offsets.items())
        self._scheduler.trace("kafka.commit", transaction.transactional_id, len(records), positions)
        committed = CommittedTransaction(transaction.transactional_id, records, offsets)
        for callback in self.on_commit:
            callback(committed)


def _bump_producer_epoch(transaction: TransactionalIdState) -> None:
    producer_id, number = transaction.producer
    transaction.producer, transaction.bumped_from = ProducerEpoch(producer_id, number + 1), None


def _write_control_record(
    transaction: TransactionalIdState, participant: PartitionLog | GroupOffsets
) -> None:
    producer_id, is_commit = transaction.producer.producer_id, bool(transaction.was_commit)
    del transaction.participants[participant]
    if not transaction.participants:
        transaction.state = _BrokerTransactionState.IDLE
    if isinstance(participant, PartitionLog):
        participant.append_control_record(producer_id, is_commit=is_commit)
    else:
        participant.apply_control_record(producer_id, is_commit=is_commit)
