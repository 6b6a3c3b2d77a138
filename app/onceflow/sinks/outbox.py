"""The interface of outbox sinks, which write rows exactly once after the Kafka commit.

Outbox sinks are for target systems that do not support two-phase commit. They work in
two steps:

1. Each value that an agent yields is encoded as messages. The messages are written to
   the topic ``<app>-<name>-outbox``, as part of the current Kafka transaction.
2. A worker later applies the messages to the target system, in offset order. Each batch
   of messages is applied in one transaction of the target.

For each partition of the outbox topic, the target stores the next offset to apply in a
*progress row*. The transaction in step 2 also updates this row, with a compare-and-set.
So a message takes effect only once, even if several workers apply it or a worker applies
it late.

A sink implements `OutboxSink`, and the engine decides when to call its methods.
``onceflow.testing.outbox_contract`` tests whether a sink follows the rules of this
interface.

This module must never import a database driver, and does no I/O.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from enum import StrEnum
from types import MappingProxyType
from typing import NamedTuple, Self

from onceflow.decisions.outbox_progress import Progress
from onceflow.errors import ConfigError, ParticipantUnavailable, invariant
from onceflow.limits import PREPARE_S_MAX
from onceflow.sinks.gid import Scope
from onceflow.sinks.participant import EncodedRows

type ProgressChanges = Mapping[int, tuple[Progress | None, Progress]]
"""Maps partition numbers to the expected and the new value of their progress rows."""


class OnRefused(StrEnum):
    """The action that an outbox sink takes when the target system rejects a row.

    An outbox sink writes a row only after Kafka has committed the input record that produced
    it. That record can therefore no longer be retried.
    """

    DEAD_LETTER = "dead_letter"
    """Store rejected rows in the table ``onceflow_refused``, and dead-letter them."""
    STOP = "stop"
    """Exit with code 1 when a row is rejected.

    After each restart, the worker exits again until the cause is fixed.
    """


class ProgressMoved(ParticipantUnavailable):
    """Raised when another worker has changed the outbox offset stored in the target system.

    Two workers are applying the same partition of the outbox topic. The failed call applied
    nothing. The worker reads the stored offset again, and continues from there.
    """


@dataclass(frozen=True, slots=True)
class BatchPolicy:
    """Makes workers collect outbox messages, for a target whose commits are expensive.

    A worker writes the messages of all its partitions in one transaction of the target. Bounded
    runs, cutovers and shutdowns do not wait for the interval.

    Args:
        interval_s: How long the oldest message waits for further ones.
        size_bytes: The size in memory at which a batch is written earlier.
        timeout_s: How long each method of the sink may take, instead of 8 seconds.

    Raises:
        ConfigError: An argument is negative or not finite, or the size or the timeout is zero.
    """

    interval_s: float
    size_bytes: int = 64 * 1024 * 1024
    timeout_s: float = 60.0

    def __post_init__(self) -> None:
        """Check the arguments."""
        values: list[object] = [self.interval_s, self.size_bytes, self.timeout_s]
        are_numbers = all(isinstance(e, int | float) and 0 <= e < math.inf for e in values)
        if not (are_numbers and self.size_bytes and self.timeout_s):
            raise ConfigError(
                f"A sink has the batch interval {self.interval_s!r}, the batch size "
                f"{self.size_bytes!r} and the timeout {self.timeout_s!r}. No records were "
                "processed. Use positive numbers of seconds and bytes; the interval may be 0."
            )


@dataclass(frozen=True, slots=True)
class OutboxRun:
    """A batch of consecutive messages from one partition of an outbox topic.

    The sink applies the batch in one transaction of the target system. That transaction also
    updates the progress row, which stores the partition's next offset.

    Args:
        number: The partition number.
        topic_id: The Kafka id of the outbox topic, to be stored in the progress row.
        expected: The offset that the progress row must have before the batch is applied, or
            None if the row must not exist yet.
        next_offset: The offset to store in the progress row.
        offsets: The Kafka offset of each message.
        messages: The messages, as `OutboxSink.encode` produced them.
        refusal: None for a normal batch. Otherwise the batch has one message, which the target
            system has rejected for this reason. The sink must store that message as rejected,
            instead of applying it.
        timeout_s: The seconds that `write` may take. Without a `BatchPolicy`, it exceeds 8 only
            for a single message, after single messages have timed out.
    """

    number: int
    topic_id: str
    expected: int | None
    next_offset: int
    offsets: Sequence[int]
    messages: Sequence[bytes]
    refusal: str | None = None
    timeout_s: float = PREPARE_S_MAX

    def __post_init__(self) -> None:
        """Check that the offsets and the messages are consistent."""
        invariant(
            self.next_offset > self.offsets[-1] >= self.offsets[0] >= (self.expected or 0)
            and len(self.offsets) == len(self.messages)
            and (self.refusal is None or len(self.messages) == 1),
            "INV-OUTBOX-1: a batch of outbox messages must not start before the stored progress, "
            "and must advance it past its last offset",
            expected=self.expected,
            first=self.offsets[0],
            last=self.offsets[-1],
            next_offset=self.next_offset,
        )

    def part(self, places: range) -> Self:
        """Return a smaller batch that has only the messages at the given indexes.

        Args:
            places: A consecutive range of indexes into `messages`.
        """
        stop = places.stop
        is_last = stop == len(self.offsets)
        return replace(
            self,
            expected=self.offsets[places.start] if places.start else self.expected,
            next_offset=self.next_offset if is_last else self.offsets[stop],
            offsets=self.offsets[places.start : stop],
            messages=self.messages[places.start : stop],
        )

    def kept_aside(self, refusal: str) -> Self:
        """Return a copy of this one-message batch, with the message marked as rejected.

        The sink stores a marked message in its table of rejected messages, instead of applying it.

        Args:
            refusal: The reason for the rejection.
        """
        return replace(self, refusal=refusal)


class RefusedMessage(NamedTuple):
    """An outbox message that the target rejected, as stored in the table `onceflow_refused`.

    Args:
        topic_id: The Kafka id of the outbox topic.
        number: The partition number.
        offset: The offset of the message.
        error: The reason for the rejection.
        message: The message itself.
    """

    topic_id: str
    number: int
    offset: int
    error: str
    message: bytes

    @property
    def place(self) -> tuple[str, int, int]:
        """The topic id, partition and offset, which identify the message within its sink."""
        return self.topic_id, self.number, self.offset


class OutboxSink(ABC):
    """The base class of sinks that use a transactional outbox.

    When an agent yields a value, the sink encodes the value as messages. The messages are
    committed to the topic `<app id>-<name>-outbox`. A worker then applies them to the target
    system.

    The target system stores the next outbox offset in a progress row. Each transaction that
    applies messages also advances this row with a compare-and-set, so every message is
    applied once.

    A subclass implements the abstract methods, and `OutboxContract` tests the implementation.
    All methods are blocking, and all except `encode` are called from one thread. Each method
    must return within 8 seconds (`PREPARE_S_MAX` in `onceflow.limits`). If a method runs out
    of time, or if the target is unavailable, the method must raise `ParticipantUnavailable`.
    The worker then calls `progress` to find out where to resume. If the connection is lost,
    the next call must reconnect.

    Attributes:
        name: 1 to 16 characters from `[a-z0-9_]`, unique in the application.
        label: An optional display name, such as the table name.
        system: An optional description of the target system. The default is the class name.
        where: The address of the target for log messages, without secrets.
        on_error: What happens to rows that the target rejects: `OnRefused.DEAD_LETTER` or
            `OnRefused.STOP`, from `onceflow.sinks.outbox`.
        batch_policy: An optional `BatchPolicy`. By default, messages are written at once. A sink
            must never buffer rows itself: after `commit`, they count as delivered.
        can_start_during_outage: Set it to True if the other methods may be called after `open` has
            raised `Unreachable`. A worker then starts without the target, unless the sink is new.
        loses_rows_with_progress: Set it to False if the target can lose progress but keep its rows.
            Workers then exit if the progress goes back, instead of delivering the rows again.
    """

    name: str
    label: str = ""
    system: str = ""
    _row_options: Mapping[str, object] = MappingProxyType({})
    """The arguments of a built-in sink that decide what it writes. A deployment shows changes."""
    where: str
    on_error: OnRefused
    batch_policy: BatchPolicy | None = None
    can_start_during_outage: bool = False
    loses_rows_with_progress: bool = True

    @abstractmethod
    def encode(self, value: object) -> EncodedRows:
        """Convert a value that an agent yielded to `EncodedRows` with a list of messages (bytes).

        This method runs on the event loop while the input record is being processed. It must not
        perform I/O. A message should not exceed about 256 KiB, unless a single row is larger.

        Args:
            value: The yielded value: a dict, a record, a list of these, or Arrow data.

        Raises:
            SerializationError: The value cannot be converted. The agent's error policy then applies
                to the input record.
        """

    @abstractmethod
    def open(self, scope: Scope) -> str:
        """Connect, validate the configuration, and create the sink's bookkeeping tables.

        The tables store the applied offsets and the rejected messages. The worker calls this method
        before it processes any record. The method must be idempotent.

        Args:
            scope: Identifies the application and its Kafka cluster.

        Returns:
            A random string that identifies the target system. The string is created together with
            the tables, and is stored in the target.

        Raises:
            ConfigError: The permissions or the table are unsuitable. The worker exits with code 2.
            Unreachable: The target does not respond. The worker exits with code 3.
        """

    @abstractmethod
    def progress(self) -> Mapping[int, Progress]:
        """Return how far each outbox partition has been applied to the target system.

        The result maps partition numbers to the stored `Progress` of this application and this
        sink.

        Raises:
            ParticipantUnavailable: The target is unavailable. The worker retries.
        """

    @abstractmethod
    def write(self, runs: Sequence[OutboxRun]) -> None:
        """Begin a transaction in the target system, and write batches of outbox messages in it.

        The target keeps one *progress row* per outbox partition, which stores the partition's
        next offset. An implementation must follow these rules:

        - If an earlier `write` was not committed, roll it back first.
        - Apply the messages in order, so that the last write to a key wins.
        - Update the progress rows in the same transaction as the data.
        - After an error, leave no effect of the call behind.

        Args:
            runs: The batches of messages to apply, as `OutboxRun` objects.

        Raises:
            RowsRefused: The target rejects the data, or a message is malformed. If `runs` has
                only one batch, set the error's `culprit` to the index of the rejected message in
                that batch.
            LaterVersion: A message was written by a newer version. The worker exits.
            ProgressMoved: A progress row does not have the expected offset, because another
                worker applies that partition.
            ParticipantUnavailable: Any other failure.
        """

    @abstractmethod
    def commit(self) -> None:
        """Commit the transaction that `write` began.

        Raises:
            RowsRefused: The target system rejects the data.
            ParticipantUnavailable: It is unknown whether the commit succeeded. The worker calls
                `progress` to find out.
        """

    @abstractmethod
    def untold(self, numbers: AbstractSet[int]) -> list[RefusedMessage]:
        """Return rejected outbox messages that are not in the dead-letter queue yet.

        Args:
            numbers: The outbox partitions to search, by partition number.

        Returns:
            At most 100 `RefusedMessage` objects, ordered by partition and offset.

        Raises:
            ParticipantUnavailable: The target is unavailable. The worker retries.
        """

    @abstractmethod
    def told(self, messages: Sequence[RefusedMessage]) -> None:
        """Record that rejected messages have been copied to the dead-letter queue.

        Args:
            messages: Messages that `untold` returned.

        Raises:
            ParticipantUnavailable: The target is unavailable. The messages may be copied again.
        """

    def take_over_partitions(self, numbers: AbstractSet[int]) -> None:
        """Prepare to deliver partitions, for example by fencing their former owner.

        Implementing this method is optional. A worker calls it after a rebalance or a failure,
        before `progress`. A stale worker may call it too, so `write` must still compare offsets.

        Args:
            numbers: All outbox partitions that the worker now owns; possibly none.

        Raises:
            ParticipantUnavailable: The target is unavailable. The worker retries.
        """
        del numbers

    def read_partition_progress(self, numbers: AbstractSet[int]) -> Mapping[int, Progress]:
        """Return the `progress` of at least these partitions, for a worker's periodic check.

        Override it if reading other partitions can wait for other workers.

        Args:
            numbers: The outbox partitions that the worker owns.
        """
        del numbers
        return self.progress()

    def replace_progress(self, number: int, expected: Progress | None, new: Progress) -> bool:
        """Set a progress row in a transaction of its own, if the row has the expected value.

        Implementing this method is optional. Workers use it to create the rows before the first
        delivery, so that they recover by themselves if the target loses that delivery.
        `onceflow outbox resume` uses it to correct a row.

        Args:
            number: The partition number, or -1 for the row that records a blue/green cutover.
            expected: The present value, or None for a missing row. If it differs, do nothing.
            new: The value to store.

        Returns:
            True if the method is implemented, even if it did nothing. The default returns False.

        Raises:
            ParticipantUnavailable: The target is unavailable. The worker retries.
        """
        del number, expected, new
        return False

    def replace_many_progress(self, changes: ProgressChanges) -> bool:
        """Call `replace_progress` for several rows.

        Override it to create missing rows in one transaction. If a failover keeps only some of
        them, workers cannot tell whether rows would be duplicated, and exit.

        Args:
            changes: Maps partition numbers to the expected and the new value. If any expected
                value differs, the method may leave all rows unchanged.
        """
        return all(self.replace_progress(number, *each) for number, each in changes.items())

    def format_outbox_message(self, message: bytes) -> str:
        """Return the rows of a message as text for `onceflow outbox read`. This is optional.

        Args:
            message: A message that `encode` produced.
        """
        return repr(message)

    def is_target_empty(self) -> bool:
        """Return True if the target certainly has none of the sink's output rows.

        Implementing this method is optional, and the default returns False. If a progress row has
        disappeared, workers deliver the outbox again to an empty target, and otherwise exit.

        Raises:
            ParticipantUnavailable: The target is unavailable. The worker retries.
        """
        return False

    def read_all_progress(self) -> Mapping[tuple[str, str], Mapping[int, Progress]] | None:
        """Return the progress rows of all applications and sinks, by scope and sink name.

        Implementing this method is optional, and the default returns None. It requires
        `replace_progress`. Workers use the result to detect a renamed sink or another Kafka
        cluster.

        Raises:
            ParticipantUnavailable: The target is unavailable. The worker retries.
        """
        return None

    def delete_bookkeeping(self) -> bool:
        """Delete the outbox offsets that this application's sink has stored in the target.

        Implementing this method is optional. After a blue/green upgrade, `onceflow upgrade finish`
        calls it for an application version that has no workers and has delivered all rows. The
        method must not touch the sink's output rows.

        Returns:
            True if the offsets are deleted. The default returns False.

        Raises:
            ParticipantUnavailable: The target is unavailable. The offsets may remain.
        """
        return False

    @abstractmethod
    def close(self) -> None:
        """Roll back uncommitted writes and close all connections. This must never raise."""


def parse_on_error_policy(value: str) -> OnRefused:
    """Parse a sink's ``on_error`` argument; raise ConfigError if it is invalid."""
    policies = [each.value for each in OnRefused]
    if value not in policies:
        raise ConfigError(
            f"on_error={value!r} is not valid for an outbox sink. No records were processed. Use "
            f"one of {', '.join(policies)}."
        )
    return OnRefused(value)
