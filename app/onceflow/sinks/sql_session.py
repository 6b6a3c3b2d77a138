"""The connection handling that SQL sinks share: deadlines, retries and errors.

If the connection is lost, an idempotent call is retried until it succeeds or its deadline passes.
This module also decides which errors abort a worker's startup. After a write has failed, it finds
the rejected rows by writing them again in a transaction that is rolled back.

The subclass for each database driver classifies that driver's errors.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

from onceflow.environment import env
from onceflow.errors import ConfigError, ParticipantUnavailable, RowsRefused, Unreachable
from onceflow.limits import PARTICIPANT_CALL_RETRY_S, SINK_OPEN_S_MAX
from onceflow.sinks.participant import EncodedRows
from onceflow.sinks.row_conversion import bisect_rejected_rows

PARTICIPANT_CALL_RETRY_S_MAX = 0.5
"""Maximum delay before a failed request to a two-phase sink is retried.

It applies to the retries within a single sink call. The delay is short, so that the sink
reconnects soon after its server has restarted.
"""


class ErrorClassifier[E: Exception](NamedTuple):
    """The functions that classify the errors of a database driver.

    Attributes:
        root: The base class of all errors that the driver raises.
        plain: Returns an error's message as one line.
        is_refusal: Returns True if a retry cannot fix the error. Examples are a failed login, an
            unknown database, a missing privilege and an invalid statement.
        is_lasting: Returns True if the database would always reject the row, regardless of the
            other data in the database.
        is_of_columns: Returns True if the database would reject every row with the same columns.
    """

    root: type[E]
    plain: Callable[[E], str]
    is_refusal: Callable[[E], bool]
    is_lasting: Callable[[E], bool]
    is_of_columns: Callable[[E], bool]


class SqlSession[E: Exception](ABC):
    """A database connection that is opened on demand. It belongs to one thread."""

    def __init__(
        self, product: str, where: str, database: str, classifier: ErrorClassifier[E]
    ) -> None:
        self.where = where
        self.system = f"{product} {database}".rstrip()
        self.place = f"{product} ({where})"
        self._classifier = classifier
        self._deadline_s = 0.0

    @abstractmethod
    def get_connection(self) -> Any:
        """Return the open connection, connecting first if necessary; raises the driver's errors."""

    @abstractmethod
    def execute(self, statement: str) -> list[tuple[Any, ...]]:
        """Run a statement and return its rows; raises the driver's errors."""

    @abstractmethod
    def is_lost(self) -> bool:
        """Return whether the connection is broken, closed or not yet opened."""

    @abstractmethod
    def disconnect(self) -> None:
        """Close the connection; the server rolls back any transaction that is not prepared."""

    @contextmanager
    def time_limit(self, seconds: float) -> Generator[None]:
        """Set one deadline, ``seconds`` from now, for all calls in the block."""
        self._deadline_s = env.monotonic() + seconds
        yield

    @property
    def remaining_s(self) -> float:
        """The seconds left until the deadline."""
        return self._deadline_s - env.monotonic()

    @contextmanager
    def connect_for_startup_checks(self, table: str) -> Generator[None]:
        """Open a new connection, so that the ``with`` block can check the server and table.

        The connection stays open if the block succeeds, and is closed if it raises. A database
        error becomes `ConfigError` if the server refused the request, and `Unreachable`
        otherwise. ``table`` is used only in the error message.
        """
        classifier = self._classifier
        with self.time_limit(SINK_OPEN_S_MAX), ExitStack() as on_failure:
            # A connection that an earlier opening left behind may be dead without our knowing it.
            self.disconnect()
            on_failure.callback(self.disconnect)
            try:
                self.get_connection()
                yield
            except classifier.root as error:
                if classifier.is_refusal(error):
                    rejected = (
                        "the connection"
                        if self.is_lost()
                        else (f"an operation required for table {table}")
                    )
                    raise ConfigError(
                        f"{self.place} rejected {rejected}: {classifier.plain(error)}. No records "
                        "were processed. Check the sink's dsn and table name, that the user may "
                        "connect (pg_hba.conf in PostgreSQL), and that it has the required "
                        "privileges."
                    ) from error
                raise Unreachable(
                    f"{self.place} is unavailable: {classifier.plain(error)}. No records were "
                    "processed. Check that the server is running and accepts writes, then start "
                    "the worker again."
                ) from error
            on_failure.pop_all()

    def call_with_retries[T](
        self, attempt: Callable[[], T], should_retry: Callable[[E], bool]
    ) -> T:
        """Call an idempotent function, and retry it if the connection is lost.

        The retries end when the call succeeds or the session's deadline passes.

        Args:
            attempt: the idempotent function to call.
            should_retry: decides about database errors other than a lost connection. It
                receives the error, and returns whether to retry. It may also help the retry
                succeed, for example by terminating another session that is in the way.

        Raises:
            ParticipantUnavailable: the deadline has passed, or ``should_retry`` returned
                False or raised a database error itself.
        """
        pause_s = PARTICIPANT_CALL_RETRY_S
        while True:
            try:
                return attempt()
            except self._classifier.root as error:
                final_error = (
                    error
                    if self.remaining_s <= pause_s
                    else self._get_error_unless_retriable(error, should_retry)
                )
                if final_error is not None:
                    raise self.build_unavailable_error(final_error) from final_error
            env.sleep(pause_s)
            pause_s = min(2 * pause_s, PARTICIPANT_CALL_RETRY_S_MAX)

    def _get_error_unless_retriable(self, error: E, should_retry: Callable[[E], bool]) -> E | None:
        """Return None if a failed call should be retried, or the error to raise if not.

        A lost connection is always retried. For other errors, ``should_retry`` decides.
        """
        if not self.is_lost():
            try:
                return None if should_retry(error) else error
            except self._classifier.root as further:
                if not self.is_lost():
                    return further
        self.disconnect()
        return None

    def build_unavailable_error(self, error: E) -> ParticipantUnavailable:
        """Wrap a driver error in `ParticipantUnavailable`.

        If the connection is lost, it is also closed.
        """
        if self.is_lost():
            self.disconnect()
        return ParticipantUnavailable(
            f"an operation on {self.place} failed: {self._classifier.plain(error)}. No data is "
            "lost: the operation will be retried, and the partitions that write to this sink wait "
            "until it succeeds."
        )

    def find_rejected_rows(
        self,
        begin: str,
        lock_table: Callable[[], None],
        rows: Sequence[EncodedRows],
        write: Callable[[Sequence[EncodedRows]], E | None],
    ) -> dict[int | None, E]:
        """Find out which yielded values the database rejects.

        The search writes smaller and smaller batches in a transaction that is rolled back.
        It has a time limit, so it may miss some rejected values.

        Args:
            begin: The SQL that begins the transaction for the trial writes.
            lock_table: A function that keeps the table from being altered in that transaction.
            rows: One item for each value that an agent yielded. The item holds that value's
                encoded rows.
            write: A function that writes some of these items. It returns None on success, or
                the database's error if they are rejected.

        Returns:
            The database's error for each rejected item, keyed by the item's index in ``rows``.
        """

        def try_write(part: Sequence[EncodedRows]) -> E | None:
            error = write(part)
            undo = "SAVEPOINT" if error is None else "ROLLBACK TO SAVEPOINT"
            self.execute(f"{undo} onceflow_tried")
            return error

        found: dict[int | None, E] = {}
        try:
            self.execute(begin)
            lock_table()
            self.execute("SAVEPOINT onceflow_tried")
            found.update(bisect_rejected_rows(rows, try_write, self._classifier.is_of_columns))
            self.execute("ROLLBACK")
        except self._classifier.root, ParticipantUnavailable:
            # The search is only an optimization: without it the engine tries records one by one.
            self.disconnect()
        return found

    def build_rows_rejected_error(self, table: str, found: Mapping[int | None, E]) -> RowsRefused:
        """Build a `RowsRefused` error for the rows that the database rejected.

        ``found`` holds the database's errors. Each key is the index of a rejected value among the
        values that the agents yielded, or None if the rejected value is unknown.

        The result describes the first rejection, and lists the others in its ``further``
        attribute.
        """
        first, *further = [
            RowsRefused(
                f"{self.place} rejected a row for table {table}: {self._classifier.plain(error)}. "
                "No rows of this transaction were prepared, and the record that yielded the row "
                "counts as failed.",
                culprit=index,
                is_lasting=self._classifier.is_lasting(error),
            )
            for index, error in found.items()
        ]
        first.further = tuple(further)
        return first
