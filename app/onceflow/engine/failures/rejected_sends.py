"""Finds the records whose sends a broker refused after they were produced.

A broker refuses a whole batch, which ends the transaction. Only delivery reports lead back to the
records that were being processed, and they cost too much for every send. So the first refusal
blames no record; then all sends of the replay and of some epochs after it are watched. Dead letters
are watched always. `refusals` decides which records are tried again.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Sequence
from itertools import repeat
from typing import TYPE_CHECKING, Any, NamedTuple

from onceflow.engine.execution.event import current_record, suspected
from onceflow.engine.execution.stream_reader import Blamed, Suspected
from onceflow.errors import (
    ConfigError,
    OnceflowError,
    ProcessingError,
    RecordError,
    SerializationError,
)
from onceflow.kafka.errors import ProducerFull, classify, kind_of
from onceflow.limits import WATCHED_EPOCHS

if TYPE_CHECKING:
    from onceflow.kafka.producer import TransactionalProducer


class Refused(NamedTuple):
    """A refused send; without a suspect no record is to blame for it."""

    error: OnceflowError
    suspected: Suspected | None


class RefusedSends:
    """The sends of the open epoch that brokers refused.

    Fields:
        found: filled by whichever thread serves delivery reports.
        letters: how often the dead letter of a record was refused.
        epochs_left: for how many more commits sends are watched.
    """

    def __init__(self) -> None:
        self.found: deque[Refused] = deque()
        self.letters: Counter[Blamed] = Counter()
        self.epochs_left = 0

    def watch(self) -> None:
        self.epochs_left = WATCHED_EPOCHS

    def watched(self, transaction: TransactionalProducer) -> Any:
        """Return the transaction for the epoch's sends, wrapped if they are watched."""
        self.found.clear()
        return _Watched(transaction, self) if self.epochs_left else transaction

    def committed(self) -> None:
        """Count a committed epoch; after some of them, sends are watched no more."""
        self.epochs_left = max(0, self.epochs_left - 1)
        if not self.epochs_left:
            self.letters.clear()

    def reporter(self, topic: str, suspected: Suspected | None) -> Callable[[Any, object], None]:
        def delivered(error: Any, _: object) -> None:
            if error is None:
                return
            refused = classify(error, f"send to {topic}")
            if isinstance(refused, SerializationError) and suspected is None:
                refused = ProcessingError(
                    f"{refused}. The rejected record was sent by on_window_close, so there is no "
                    "input record to dead-letter. The window will be closed again when the worker "
                    "restarts. Fix the callback"
                )
            if isinstance(refused, (RecordError, ConfigError)):
                self.found.append(Refused(refused, suspected))

        return delivered

    def takes_letter(self, topic: str, letter: Suspected) -> bool:
        """Return whether a dead letter may be sent whole; else only its coordinates are."""
        refused = self.letters[letter.blamed]
        if refused > 1:
            partition, offset = letter.blamed.partition, letter.blamed.offset
            raise ConfigError(
                f"The dead-letter topic {topic} rejects every record, even one that holds only the "
                f"location {partition.topic}[{partition.number}] offset {offset}. That input "
                "record was not committed and will be processed first after a restart. Configure "
                "the topic to accept records without a key (cleanup.policy=delete) and records of "
                "a few kilobytes (max.message.bytes)."
            )
        return not refused

    def letter_reporter(self, topic: str, letter: Suspected) -> Callable[[Any, object], None]:
        report = self.reporter(topic, letter)

        def delivered(error: Any, message: object) -> None:
            if error is not None and kind_of(error) is SerializationError:
                self.letters[letter.blamed] += 1
            report(error, message)

        return delivered


class _Watched:
    """A transaction that requests a delivery report for every send."""

    def __init__(self, transaction: TransactionalProducer, refused: RefusedSends) -> None:
        self._transaction = transaction
        self._refused = refused
        self.poll, self.savepoint = transaction.poll, transaction.savepoint

    @property
    def queued(self) -> int:
        """Records and requests that wait for the brokers."""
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
        """Add one record; raises as the transaction does."""
        if on_delivery is None:
            record = current_record()
            who = suspected(record) if record is not None and record.channel.is_read else None
            on_delivery = self._refused.reporter(topic, who)
        self._transaction.produce(topic, value, key, partition, timestamp_ms, headers, on_delivery)

    def produce_many(
        self,
        topic: str,
        partition: int | None,
        keys: Sequence[bytes | None],
        values: Sequence[bytes | None],
        timestamps_ms: Sequence[int] | None = None,
    ) -> int:
        """Add records, each with its report; returns how many found room."""
        times_ms = timestamps_ms or repeat(-1, len(values))
        for done, (key, value, at_ms) in enumerate(zip(keys, values, times_ms, strict=True)):
            try:
                self.produce(topic, value, key, partition, at_ms if at_ms >= 0 else None)
            except ProducerFull:
                return done
        return len(values)
