"""The exceptions of onceflow. The class of an error determines the reaction and the exit code.

The manual's reference, with the class hierarchy, is generated from the docstrings below (``make
reference``). A message says what happened, what it means for the data, and what to do.
"""

from __future__ import annotations

from collections.abc import Sequence


class OnceflowError(Exception):
    """Base class of the errors that onceflow reports to users. It is never raised itself.

    Attributes:
        exit_code: the exit code of a worker or command that ends with this error.
    """

    exit_code = 1


class ConfigError(OnceflowError):
    """A setting or an argument is invalid.

    Correct it as the message says. A restart with the same configuration fails again.

    Attributes:
        is_lasting: whether a retry is certain to fail as well. Kafka may report a missing ACL or
            topic for a short time, so a running worker retries those errors before it exits.
    """

    exit_code = 2
    is_lasting = True


class TopologyError(ConfigError):
    """Topics, partition counts or subscriptions do not fit the application.

    For example, topics that must be co-partitioned have different partition counts. Change the
    topics or the program as the message says.
    """


class NameRefused(TopologyError):
    """Kafka cannot create a topic with this name.

    The agents that need the topic do not run. Rename the topic and restart the worker.
    """


class Unreachable(OnceflowError):
    """Kafka, the coordinator cluster or another server did not respond within the timeout.

    Check the server and the network, and try again.
    """

    exit_code = 3


class ParticipantUnavailable(Unreachable):
    """A sink did not respond, or the result of a request to it is unknown.

    A custom sink raises this error to have the worker retry with backoff. If a two-phase-commit
    sink was preparing a transaction, that transaction may exist; the next attempt looks for it
    first and rolls it back.
    """


class RecordError(OnceflowError):
    """Base class of the errors that are caused by a single record.

    The error policy of the agent (``on_error``) decides whether the record is retried,
    dead-lettered or skipped, or whether the worker stops.
    """


class DeserializationError(RecordError):
    """The key or value of a record could not be deserialized."""


class ColumnDecodeError(DeserializationError):
    """A record of a batch could not be decoded into columns.

    No record of the batch has taken effect.

    Attributes:
        index: the position of the record in the batch, from 0.
        offset: the Kafka offset of the record.
        partition: the topic and partition number of the record, or None if they are unknown.
    """

    def __init__(
        self, message: str, *, index: int, offset: int, partition: tuple[str, int] | None = None
    ) -> None:
        super().__init__(message)
        self.index = index
        self.offset = offset
        self.partition = partition


class HistoryGone(RecordError):
    """A lookup in a versioned table asked for a time before the start of its ``history``."""


class ProcessingError(RecordError):
    """An agent or a callback raised, or exceeded the processing timeout ``record_timeout_s``."""


class RowsRefused(RecordError):
    """A sink rejected rows because of their data, such as a constraint violation or a wrong type.

    A two-phase-commit sink that raises this error has prepared nothing of the epoch.

    Attributes:
        culprit: the index of the rejected rows among those passed to ``prepare``, from 0, or None
            if the database did not report it.
        is_lasting: whether the rows would be rejected regardless of the other data in the sink.
        further: errors for other rejected rows, each with its own ``culprit``.
    """

    def __init__(
        self,
        message: str,
        *,
        culprit: int | None,
        is_lasting: bool = False,
        further: Sequence[RowsRefused] = (),
    ) -> None:
        super().__init__(message)
        self.culprit = culprit
        self.is_lasting = is_lasting
        self.further = tuple(further)


class SerializationError(RecordError):
    """A key or value to be sent or stored could not be serialized, or is too large.

    Attributes:
        is_lasting: whether a retry is certain to fail as well.
    """

    is_lasting = False


class Unanswered(OnceflowError):
    """An interactive query, such as ``table.lookup()``, failed.

    Attributes:
        status: the HTTP status code. After 503, retry shortly. After a code below 500, correct the
            query or the configuration.
    """

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class ApplicationEnded(OnceflowError):
    """An application that is embedded in another process, such as a web server, is not running.

    After a fatal error the process keeps running, but the application no longer sends, processes or
    answers queries; fix the cause and restart the process. ``send()`` also raises this error while
    the application is not the active version of a blue/green upgrade.
    """


class OutsideRecord(OnceflowError):
    """An operation was called in a context in which it cannot be part of a transaction.

    Some operations need a current input record: a table cannot be written from a web view or a
    periodic task, or after its record is finished. Others cannot run while a record is processed:
    ``ask()`` inside an agent would wait for its own transaction. The error is also raised when too
    many sends from outside agents are waiting for a commit. The operation has no effect.
    """


class StaleAttempt(OnceflowError):
    """Code is still running for an aborted transaction, or for a partition that the worker lost.

    The worker discards this work, and the record is reprocessed. No action is needed.
    """


class TransactionAborted(OnceflowError):
    """The current Kafka transaction must be aborted and its input reprocessed.

    The worker handles this error itself.
    """


class OutcomeUnknown(OnceflowError):
    """It is unknown whether a commit or an abort of a Kafka transaction succeeded.

    The worker fences its producer and reads the commit marker to find out. If it has lost its
    partitions by then, their next owner finds out.
    """

    exit_code = 3


class Superseded(OnceflowError):
    """A two-phase-commit sink rejects this worker instance because another one has taken over.

    The worker continues as a new instance.
    """


class Fenced(OnceflowError):
    """Another worker instance owns the partitions that this worker was writing for.

    A worker exits with this error only if another process has its ``worker_id``. Do not restart it
    automatically.
    """

    exit_code = 4


class StandsStill(OnceflowError):
    """The worker is stalled: work has waited for a long time without any progress.

    The worker exits. Restart it; nothing is lost, because uncommitted records are reprocessed.
    """


class LaterVersion(OnceflowError):
    """Stored data was written by a later version of onceflow.

    The worker exits without changing the data. Run the later version.
    """


class StorageFailed(OnceflowError):
    """The disk of the local state stores is full or has failed.

    The worker exits. Free or replace the disk and restart it. Nothing is lost: whatever the stores
    lack is restored from the changelogs.
    """


class TaskCorrupted(OnceflowError):
    """A local state store cannot be trusted.

    The store has to be deleted and restored from its changelog. The worker does that itself if it
    finds the problem while opening the store.
    """


class DataAtRisk(OnceflowError):
    """The offsets or topics in Kafka do not match what the application committed.

    Continuing could lose or duplicate records. Follow the advice in the message before you restart
    any worker.
    """

    exit_code = 4


class InvariantViolation(Exception):
    """An internal consistency check failed, which is a bug in onceflow.

    The worker stops immediately, so that it commits no wrong output. Keep the log and the data
    directory, and report the bug. This class does not derive from ``OnceflowError``, so that
    handlers of expected errors do not catch it.
    """

    exit_code = 4


def invariant(condition: object, message: str, **numbers: object) -> None:
    """Stop the worker unless ``condition`` holds.

    Args:
        condition: the condition that must be true.
        message: the error message. It begins with the invariant's id, such as ``INV-EPOCH-2: ...``.
        numbers: the values involved, which are appended to the message.

    Raises:
        InvariantViolation: a bug of onceflow; the worker must stop, because output that breaks an
            invariant is worse than none.
    """
    if not condition:
        details = ", ".join(f"{name}={value!r}" for name, value in numbers.items())
        raise InvariantViolation(f"{message} ({details})" if details else message)
