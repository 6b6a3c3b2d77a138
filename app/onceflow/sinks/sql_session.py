"""What connections to database servers share: their bounds, and what follows from their errors.

Decided here: an idempotent call is repeated over lost connections until it answers or its bound is
over; which errors end a worker's start, and how; and how all rows that a database refuses are found
in a transaction that is rolled back. The subclass for a driver knows what each error means.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, Generic, NamedTuple, TypeVar

from onceflow.environment import env
from onceflow.errors import ConfigError, ParticipantUnavailable, RowsRefused, Unreachable
from onceflow.limits import PARTICIPANT_AGAIN_S, PARTICIPANT_AGAIN_S_MAX, SINK_OPEN_S_MAX
from onceflow.sinks.participant import EncodedRows
from onceflow.sinks.rows import refusals

T = TypeVar("T")
E = TypeVar("E", bound=Exception)


class ErrorMeanings(NamedTuple, Generic[E]):
    """What the errors of a driver mean.

    Attributes:
        root: of all errors that the driver raises.
        plain: returns what the server or the driver said, in one line.
        is_refusal: whether no waiting mends it: login, database, rights, or a wrong statement.
        is_lasting: whether a row with this error would be refused whatever else is in the database.
        is_of_columns: whether all rows with the same columns are refused.
    """

    root: type[E]
    plain: Callable[[E], str]
    is_refusal: Callable[[E], bool]
    is_lasting: Callable[[E], bool]
    is_of_columns: Callable[[E], bool]


class SqlSession(ABC, Generic[E]):
    """A connection that is made when it is needed. Belongs to one thread."""

    def __init__(self, product: str, where: str, database: str, meanings: ErrorMeanings[E]) -> None:
        self.where = where
        self.system = f"{product} {database}".rstrip()
        self.place = f"{product} ({where})"
        self._meanings = meanings
        self._deadline_s = 0.0

    @abstractmethod
    def connection(self) -> Any:
        """Return the living connection, or one made for this call; raises the driver's errors."""

    @abstractmethod
    def execute(self, statement: str) -> list[tuple[Any, ...]]:
        """Run a statement and return its rows; raises the driver's errors."""

    @abstractmethod
    def is_lost(self) -> bool:
        """Whether the last call left no usable connection."""

    @abstractmethod
    def drop(self) -> None:
        """Give the connection up; the server rolls back what was not prepared."""

    @contextmanager
    def bounded(self, seconds: float) -> Generator[None]:
        """Let every call within end after so many seconds altogether."""
        self._deadline_s = env.monotonic() + seconds
        yield

    @property
    def remaining_s(self) -> float:
        """Return how many seconds of the bound are left."""
        return self._deadline_s - env.monotonic()

    @contextmanager
    def opening(self, table: str) -> Generator[None]:
        """Connect, and run the block, which checks server and table; if it fails, disconnect."""
        meanings = self._meanings
        with self.bounded(SINK_OPEN_S_MAX), ExitStack() as unfit:
            # A connection that an earlier opening left behind may be dead without our knowing it.
            self.drop()
            unfit.callback(self.drop)
            try:
                self.connection()
                yield
            except meanings.root as error:
                if meanings.is_refusal(error):
                    refused = (
                        "the connection"
                        if self.is_lost()
                        else (f"an operation required for table {table}")
                    )
                    raise ConfigError(
                        f"{self.place} rejected {refused}: {meanings.plain(error)}. No records "
                        "were processed. Check the sink's dsn and table name, that the user may "
                        "connect (pg_hba.conf in PostgreSQL), and that it has the required "
                        "privileges."
                    ) from error
                raise Unreachable(
                    f"{self.place} is unavailable: {meanings.plain(error)}. No records were "
                    "processed. Check that the server is running and accepts writes, then start "
                    "the worker again."
                ) from error
            unfit.pop_all()

    def persist(self, attempt: Callable[[], T], again: Callable[[E], bool]) -> T:
        """Repeat an idempotent call over lost connections until it answers or the bound is over.

        Args:
            attempt: the call.
            again: whether to repeat the call after an error other than a lost connection; it may
                remove the cause first.

        Raises:
            ParticipantUnavailable: the bound is over, or ``again`` returned False or failed.
        """
        pause_s = PARTICIPANT_AGAIN_S
        while True:
            try:
                return attempt()
            except self._meanings.root as error:
                left = error if self.remaining_s <= pause_s else self._left_of(error, again)
                if left is not None:
                    raise self.unavailable(left) from left
            env.sleep(pause_s)
            pause_s = min(2 * pause_s, PARTICIPANT_AGAIN_S_MAX)

    def _left_of(self, error: E, again: Callable[[E], bool]) -> E | None:
        """Return the error that ends the repetition: this one, or one that ``again`` raised."""
        if not self.is_lost():
            try:
                return None if again(error) else error
            except self._meanings.root as further:
                if not self.is_lost():
                    return further
        self.drop()
        return None

    def unavailable(self, error: E) -> ParticipantUnavailable:
        """Return the error for a call that was not completed; a lost connection is dropped."""
        if self.is_lost():
            self.drop()
        return ParticipantUnavailable(
            f"an operation on {self.place} failed: {self._meanings.plain(error)}. No data is "
            "lost: the operation will be retried, and the partitions that write to this sink wait "
            "until it succeeds."
        )

    def find_refused(
        self,
        begin: str,
        rows: Sequence[EncodedRows],
        write: Callable[[Sequence[EncodedRows]], E | None],
    ) -> dict[int | None, E]:
        """Find the refused yields and their errors, as far as time allows; write nothing."""

        def tried(part: Sequence[EncodedRows]) -> E | None:
            refused = write(part)
            undo = "SAVEPOINT" if refused is None else "ROLLBACK TO SAVEPOINT"
            self.execute(f"{undo} onceflow_tried")
            return refused

        found: dict[int | None, E] = {}
        try:
            self.execute(begin)
            self.execute("SAVEPOINT onceflow_tried")
            found.update(refusals(rows, tried, self._meanings.is_of_columns))
            self.execute("ROLLBACK")
        except (self._meanings.root, ParticipantUnavailable):
            # It is a help, not a must: without it the engine tries records one by one.
            self.drop()
        return found

    def refused(self, table: str, found: Mapping[int | None, E]) -> RowsRefused:
        """Return the error for refused yields of an epoch, given by their numbers."""
        first, *further = [
            RowsRefused(
                f"{self.place} rejected a row for table {table}: {self._meanings.plain(error)}. "
                "No rows of this transaction were prepared, and the record that yielded the row "
                "counts as failed.",
                culprit=place,
                is_lasting=self._meanings.is_lasting(error),
            )
            for place, error in found.items()
        ]
        first.further = tuple(further)
        return first
