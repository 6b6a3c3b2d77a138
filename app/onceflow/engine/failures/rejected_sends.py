"""Finds out which input record caused a send that a broker has rejected.

When a broker rejects a batch of sends, the transaction fails. Only a delivery report can
show which input record caused a rejected send. Delivery reports are too expensive to
request all the time, so they are turned on only when needed:

1. The first rejection comes without a report, so no input record is blamed.
2. The input is reprocessed, now with a report for every send. If the rejection happens
   again, the report identifies the input record.
3. After several more transactions, the reports are turned off again.

Reports are always requested for dead-letter records. `txn_error_attribution` decides
which records are retried.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Sequence
from itertools import repeat
from typing import TYPE_CHECKING, Any, NamedTuple

from onceflow.engine.execution.record_event import current_record, identify_failure_suspects
from onceflow.engine.execution.stream_reader import FailureOffsetRange, SuspectedFailureRecords
from onceflow.errors import (
    ConfigError,
    OnceflowError,
    ProcessingError,
    RecordError,
    SerializationError,
)
from onceflow.kafka.errors import ProducerFull, classify_error, get_error_class
from onceflow.limits import WATCHED_EPOCHS

if TYPE_CHECKING:
    from onceflow.kafka.client_protocols import TxnProducerProtocol


class RejectedSend(NamedTuple):
    """A send that a broker rejected.

    ``suspected`` identifies the input records that caused the send, or is None if there are none.
    """

    error: OnceflowError
    suspected: SuspectedFailureRecords | None


class RejectedSendTracker:
    """Collects the sends that brokers rejected in the current transaction.

    Sends are normally not tracked individually. A rejection turns tracking on for the next
    `WATCHED_EPOCHS` commits. Every send then requests a delivery report, so that another
    rejection can be traced to its input record.

    Fields:
        found: the rejected sends. The thread that runs the delivery callbacks appends them.
        dead_letter_rejections: counts how often each input record's dead letter was rejected.
        epochs_left: the number of commits until this tracking stops; 0 if it is off.
    """

    def __init__(self) -> None:
        self.found: deque[RejectedSend] = deque()
        self.dead_letter_rejections: Counter[FailureOffsetRange] = Counter()
        self.epochs_left = 0

    def start_tracking(self) -> None:
        self.epochs_left = WATCHED_EPOCHS

    def wrap_transaction(self, transaction: TxnProducerProtocol) -> Any:
        """Return the producer through which a new transaction sends its records.

        Normally this is ``transaction`` itself. After a broker has rejected a send, the next few
        transactions get a wrapper instead. The wrapper requests a delivery report for every send,
        so that another rejection can be traced to its input record.
        """
        self.found.clear()
        return _DeliveryReportingProducer(transaction, self) if self.epochs_left else transaction

    def on_commit(self) -> None:
        """Count down ``epochs_left`` after a commit.

        After a broker rejects a send, every send requests a delivery report. This tracking stops
        after `WATCHED_EPOCHS` commits.
        """
        self.epochs_left = max(0, self.epochs_left - 1)
        if not self.epochs_left:
            self.dead_letter_rejections.clear()

    def build_delivery_callback(
        self, topic: str, suspected: SuspectedFailureRecords | None
    ) -> Callable[[Any, object], None]:
        def on_delivery(error: Any, _: object) -> None:
            if error is None:
                return
            rejection = classify_error(error, f"send to {topic}")
            if isinstance(rejection, SerializationError) and suspected is None:
                rejection = ProcessingError(
                    f"{rejection}. The rejected record was sent by on_window_close, so there is no "
                    "input record to dead-letter. The window will be closed again when the worker "
                    "restarts. Fix the callback"
                )
            if isinstance(rejection, (RecordError, ConfigError)):
                self.found.append(RejectedSend(rejection, suspected))

        return on_delivery

    def build_dead_letter_callback(
        self, topic: str, culprit: SuspectedFailureRecords
    ) -> Callable[[Any, object], None]:
        report = self.build_delivery_callback(topic, culprit)

        def on_delivery(error: Any, message: object) -> None:
            if error is not None and get_error_class(error) is SerializationError:
                self.dead_letter_rejections[culprit.culprits] += 1
            report(error, message)

        return on_delivery


class _DeliveryReportingProducer:
    """Wraps the transactional producer, and requests a delivery report for every send."""

    def __init__(self, transaction: TxnProducerProtocol, tracker: RejectedSendTracker) -> None:
        self._transaction = transaction
        self._tracker = tracker
        self.poll, self.create_rollback_point = transaction.poll, transaction.create_rollback_point
        self.flush = transaction.flush

    @property
    def queued(self) -> int:
        """The number of records and requests that are waiting for the brokers."""
        return self._transaction.queued

    def produce(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        partition: int | None = None,
        timestamp_ms: int | None = None,
        headers: Any = None,
        on_delivery: Callable[[Any, Any], None] | None = None,
    ) -> None:
        """Produce one record, and request a delivery report for it.

        Any error from the wrapped producer is passed on to the caller.
        """
        if on_delivery is None:
            record = current_record()
            suspected = (
                identify_failure_suspects(record)
                if record is not None and record.channel.is_read
                else None
            )
            on_delivery = self._tracker.build_delivery_callback(topic, suspected)
        self._transaction.produce(topic, value, key, partition, timestamp_ms, headers, on_delivery)

    def produce_many(
        self,
        topic: str,
        partition: int | None,
        keys: Sequence[bytes | None],
        values: Sequence[bytes | None],
        timestamps_ms: Sequence[int] | None = None,
        headers: Sequence[Any] | None = None,
    ) -> int:
        """Produce several records, each with a delivery callback.

        Return the number of records that fit into the producer's queue.
        """
        times_ms = timestamps_ms or repeat(-1, len(values))
        for done, (key, value, at_ms) in enumerate(zip(keys, values, times_ms, strict=True)):
            try:
                self.produce(
                    topic,
                    value,
                    key,
                    partition,
                    at_ms if at_ms >= 0 else None,
                    headers and headers[done],
                )
            except ProducerFull:
                return done
        return len(values)
