"""The exceptions of onceflow.

An exception's class determines how the worker reacts, and with which code it exits. Each error
message says what happened, what it means for the data, and what to do.

``make reference`` generates the manual's error reference from the docstrings in this module.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextvars import ContextVar


class OnceflowError(Exception):
    """Base class of the errors that onceflow reports to users.

    Attributes:
        exit_code: the exit code of a worker or command that ends with this error.
    """

    exit_code = 1


class ConfigError(OnceflowError):
    """A setting or an argument is invalid.

    Correct it as the message says. A restart with the same configuration fails again.

    Attributes:
        is_lasting: Whether a retry is certain to fail. It is False for errors that Kafka may report
            only briefly, such as a missing ACL or topic. A running worker retries those errors
            before it exits.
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

    A custom sink raises this error to have the worker retry with backoff. If the error interrupts
    the prepare step of a two-phase commit, a prepared transaction may remain in the sink. The next
    attempt first looks for that transaction and rolls it back.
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
    """A lookup asked a versioned table for a value older than its ``history`` retention."""


class ClosedWindowError(RecordError):
    """A late record read a window that has closed, so that its value is no longer known.

    Unless the code catches this error, the record has no effect at all, and goes to the late topic
    of the table. ``on_error`` does not apply.

    Attributes:
        table: the name of the table.
        window: the start and end of the window, in seconds since 1970.

    Internal:
        set_aside: sends the record at an index of a batch to the late topic.
    """

    set_aside: Callable[..., None] | None = None

    def __init__(self, message: str, *, table: str, window: tuple[float, float]) -> None:
        super().__init__(message)
        self.table = table
        self.window = window


class ProcessingError(RecordError):
    """An agent or a callback raised an exception, or ran longer than ``record_timeout_s``."""


class RowsRefused(RecordError):
    """A sink rejected rows because of their data, such as a constraint violation or a wrong type.

    If a two-phase-commit sink raises this error, it has prepared no rows of the current
    transaction.

    Attributes:
        culprit: The zero-based index of the rejected item among the items that were passed to
            the sink's ``prepare`` method. It is None if the database did not identify the item.
        is_lasting: Whether a retry is certain to fail too. This is true if the row itself is
            invalid, as with a wrong type. It is false if the rejection depends on other data
            in the sink, as with a foreign key.
        further: The errors for any other rejected rows. Each error has its own ``culprit``.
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


class ChangeEventError(RecordError):
    """A record is not a Debezium change event, or does not determine its row.

    The message names the remedy.
    """


class Unanswered(OnceflowError):
    """An interactive query, such as ``table.lookup()``, failed.

    Attributes:
        status: the HTTP status code. If it is 503, retry shortly. If it is below 500, fix the query
            or the configuration.
    """

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class ApplicationEnded(OnceflowError):
    """An application that is embedded in another process, such as a web server, is not running.

    After a fatal error, the host process keeps running, but the application no longer sends
    records, processes records or answers queries. Fix the cause and restart the process.

    During a blue/green upgrade, ``send()`` also raises this error in the version that is not
    active.
    """


class OutsideRecord(OnceflowError):
    """An operation was called where it cannot be part of a Kafka transaction.

    The operation has no effect. The main causes are:

    - A table is written while no input record is being processed. Examples are writes from a web
      view or a periodic task, and writes after the record is finished.
    - An operation would wait for its own transaction to commit, such as ``ask()`` inside an agent.
    - Code that is not in an agent sends a record while too many such records are already
      waiting for a commit.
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

    To find out, the worker first fences its own producer. It then reads the commit marker: metadata
    stored with the committed offsets, which identifies the last committed transaction. If the
    worker has lost its partitions by then, their next owner takes these steps.
    """

    exit_code = 3


class Superseded(OnceflowError):
    """A two-phase-commit sink rejected a worker instance, because another one has taken over.

    The rejected worker does not exit. It continues under a new instance id.
    """


class Fenced(OnceflowError):
    """This worker may no longer commit, because another instance has taken over its partitions.

    A worker exits with this error only if another process uses the same ``worker_id``. In that
    case, do not restart the worker automatically.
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

    The worker exits. Free up space or replace the disk, and then restart the worker. Nothing is
    lost: any missing state is restored from the changelogs.
    """


class TaskCorrupted(OnceflowError):
    """A local state store cannot be trusted.

    The store has to be deleted and restored from its changelog. The worker does that itself,
    either at once or at its next start. No record counts as failed.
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


violation_listener: ContextVar[Callable[[InvariantViolation], None] | None] = ContextVar(
    "violation_listener", default=None
)
"""A function that `invariant` calls before it raises, where user code could catch the error."""


def invariant(condition: object, message: str, **numbers: object) -> None:
    """Raise `InvariantViolation` if ``condition`` is false, which stops the worker.

    Args:
        condition: The condition that must be true.
        message: The error message. It begins with the invariant's id, such as ``INV-EPOCH-2: ...``.
        numbers: The values involved, which are appended to the message.

    Raises:
        InvariantViolation: The condition is false, which is a bug in onceflow. The worker must
            stop, because wrong output is worse than no output.
    """
    if not condition:
        details = ", ".join(f"{name}={value!r}" for name, value in numbers.items())
        violation = InvariantViolation(f"{message} ({details})" if details else message)
        if (listener := violation_listener.get()) is not None:
            listener(violation)
        raise violation
