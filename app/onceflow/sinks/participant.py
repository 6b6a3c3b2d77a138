"""The interface of two-phase-commit sinks, which commit rows atomically with Kafka.

Such a sink is called a *participant*. For each Kafka transaction, the sink runs one
transaction in its external system, called a *branch*. A branch writes its rows and is then
prepared. A prepared branch is durable but invisible. Any worker that knows the outcome of
the Kafka transaction can commit the branch or roll it back.

Each worker instance (one start of a worker process) has a *marker row* in the sink, which
records the instance's last commit. Every branch updates this row with a compare-and-set
before it is prepared. The update becomes visible only if the branch commits, so the row
proves that the branch was committed.

The marker row is also used for fencing. A worker that takes over an instance's partitions
fences that instance by marking its row as ``raised``.

The marker rows of dead instances are kept, and take about 200 bytes each. They are not
deleted automatically, because only an operator can know that an instance has exited. For
example, a running worker without partitions does not appear in Kafka's committed offsets,
but still needs its marker row.

The engine decides when each method is called. ``onceflow.testing.participant_contract``
tests whether an implementation follows the rules of this interface.

This module must never import a database driver, and does no I/O.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from base64 import urlsafe_b64encode
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from onceflow.ids import BranchId, CommitEpoch, Incarnation
from onceflow.sinks.gid import Scope

TAKEOVER_ROW_PREFIX: Final = "taken-"
"""Begins the id of a marker row that records a takeover, and belongs to no worker instance.

`decisions.commit.sink_commit_history` explains these rows.
"""


def new_takeover_row_id(token_bytes: Callable[[int], bytes]) -> Incarnation:
    """Return a random id with the length and alphabet of a worker's, which sinks may rely on."""
    return Incarnation(TAKEOVER_ROW_PREFIX + urlsafe_b64encode(token_bytes(5)).decode()[:6])


class Standing(StrEnum):
    """Whether a worker instance may still prepare transactions in a sink.

    Attributes:
        ACTIVE: The instance may prepare transactions.
        RAISED: The instance is fenced, because another worker took over its partitions.
    """

    ACTIVE = "active"
    RAISED = "raised"
    """The worker instance is fenced, because another worker took over its partitions.

    All its later attempts to prepare a transaction fail.
    """


class FinishOutcome(StrEnum):
    """The result of committing a prepared sink transaction with `Participant.commit`.

    Attributes:
        DONE: The transaction is committed, by this call or by an earlier call.
        MISSING: The sink has no such prepared transaction, and no record of its commit. This can
            happen after a backup was restored. An operator must investigate. Two-phase commit calls
            this a heuristic outcome.
    """

    DONE = "done"
    """The prepared transaction is committed, either by this call or by an earlier call."""
    MISSING = "missing"
    """The sink has no prepared transaction with this id, and no record of its commit.

    The rows were lost outside the protocol, for example because a backup was restored. An operator
    must investigate. Two-phase commit calls this a heuristic outcome.
    """


@dataclass(frozen=True, slots=True)
class MarkerRow:
    """The row in which a two-phase sink records the last commit of one worker instance.

    Args:
        commit_epoch: The epoch of the instance's last committed transaction, or 0 if the instance
            has not committed yet.
        raised: Whether the instance is fenced (`Standing.RAISED`) or may still prepare transactions
            (`Standing.ACTIVE`).
    """

    commit_epoch: CommitEpoch
    """The epoch of the last transaction that the worker instance committed in this sink.

    It is 0 if the instance has not committed any transaction.
    """
    raised: Standing


class EncodedRows(NamedTuple):
    """The rows of one yielded value, as a sink's `encode` method returns them.

    Args:
        rows: The number of rows.
        size_bytes: Their approximate size. The worker uses it to limit the size of a transaction.
        payload: The encoded rows, in any form for a `Participant`, or as a list of bytes for an
            `OutboxSink`.
    """

    rows: int
    """The number of rows."""
    size_bytes: int
    """The approximate size of the rows in bytes.

    The worker uses it to limit the size of a transaction.
    """
    payload: Any
    """The encoded rows, which only the sink that encoded them can read."""


class Participant(ABC):
    """The base class of sinks that use two-phase commit.

    For each Kafka transaction, the worker calls `prepare`, commits in Kafka, and then calls
    `commit`. After a crash, the next owner of the partitions uses `branches`, `marker_row` and
    `raise_marker` to finish what was left prepared. A subclass implements the abstract methods,
    and `ParticipantContract` tests the implementation.

    All methods are blocking, and all except `encode` are called from one thread. `prepare` must
    return within 8 seconds and the other methods within 10 seconds (`PREPARE_S_MAX` and
    `FINISH_S_MAX` in `onceflow.limits`). After that time, or if the system is unavailable, they
    must raise `ParticipantUnavailable`. A call after a lost connection must reconnect. All methods
    except `prepare` must be idempotent.

    Attributes:
        name: 1 to 16 characters from `[a-z0-9_]`. It must be unique in the application and the same
            in every worker.
        label: An optional display name, such as the table name.
        system: An optional description of the external system. The default is the class name.
    """

    name: str
    label: str = ""
    system: str = ""
    _row_options: Mapping[str, object] = MappingProxyType({})
    """The arguments of a built-in sink that decide what it writes. A deployment shows changes."""

    @abstractmethod
    def encode(self, value: object) -> EncodedRows:
        """Convert a value that an agent yielded to `EncodedRows`.

        This method runs on the event loop, after `open`, while the input record is being processed.
        It must not perform I/O.

        Args:
            value: The yielded value: a dict, a record, a list of these, or Arrow data.

        Raises:
            SerializationError: The value cannot be converted. The agent's error policy then applies
                to the input record.
        """

    @abstractmethod
    def open(self, scope: Scope) -> None:
        """Connect, validate the configuration, and create the table of marker rows.

        A marker row records the last commit of one worker instance.

        The worker calls this method before it processes any record. Check everything here that
        could make later calls fail.

        Args:
            scope: Identifies the application and its Kafka cluster. Store it with every prepared
                transaction and marker row.

        Raises:
            ConfigError: The server's settings, the permissions or the table are unsuitable. The
                worker exits with code 2.
            Unreachable: The system does not respond. The worker exits with code 3.
        """

    @abstractmethod
    def prepare(self, branch: BranchId, rows: Sequence[EncodedRows]) -> None:
        """Write rows in a transaction of the external system, and prepare that transaction.

        The same transaction must update the marker row, which records the worker instance's last
        committed epoch. On return, the writes must be durable but not yet visible. Rows take effect
        in order, so the last row of a key wins.

        Args:
            branch: Identifies the prepared transaction.
            rows: The results of `encode`. If the sequence is empty, only the marker row is written.

        Raises:
            RowsRefused: The system rejects the data. Nothing is prepared.
            Superseded: The worker instance is fenced, or its marker row already shows this epoch or
                a later epoch. Nothing is prepared, and the worker restarts as a new instance.
            ParticipantUnavailable: Any other failure. The transaction may or may not be prepared.
        """

    @abstractmethod
    def commit(self, branch: BranchId) -> FinishOutcome:
        """Commit a prepared transaction.

        The worker may repeat this call for a transaction that is already committed. To
        recognize that case, check the worker instance's marker row in the sink. The row holds
        the last epoch that the instance committed. If that is exactly the epoch of `branch`,
        an earlier call has committed the transaction.

        Args:
            branch: Identifies the prepared transaction.

        Returns:
            `FinishOutcome.DONE` if this call or an earlier call committed the transaction.
            Otherwise `FinishOutcome.MISSING`.

        Raises:
            ParticipantUnavailable: The outcome is unknown. The worker retries.
        """

    @abstractmethod
    def roll_back(self, branch: BranchId) -> None:
        """Roll back a prepared transaction. It is not an error if the transaction does not exist.

        Args:
            branch: Identifies the prepared transaction.

        Raises:
            ParticipantUnavailable: The outcome is unknown. The worker retries.
        """

    @abstractmethod
    def branches(self) -> list[BranchId]:
        """List the transactions that this application has prepared in this sink.

        The list must include the transactions of all worker instances.

        Raises:
            ParticipantUnavailable: The system is unavailable. The worker retries.
        """

    @abstractmethod
    def marker_row(self, incarnation: Incarnation) -> MarkerRow | None:
        """Return the row that records a worker instance's last commit, or None if there is none.

        Args:
            incarnation: The id of the worker instance.

        Raises:
            ParticipantUnavailable: The system is unavailable. The worker retries.
        """

    @abstractmethod
    def raise_marker(self, incarnation: Incarnation) -> None:
        """Fence a worker instance: make all its later `prepare` calls raise `Superseded`.

        The sink has a marker row for each instance, which holds the epoch of the instance's
        last commit. Mark that row as fenced, and leave its epoch unchanged.

        A transaction of the instance may hold a lock on the row. If that transaction is still
        open, end it and close its connection. If it is already prepared, leave it in place and
        raise `ParticipantUnavailable`.

        Args:
            incarnation: The id of the worker instance.

        Raises:
            ParticipantUnavailable: It is unknown whether the instance was fenced, or a prepared
                transaction locks the row. In the second case, the worker finishes that
                transaction and retries.
        """

    def delete_bookkeeping(self) -> bool:
        """Delete this application's marker rows, which record each worker's last commit.

        Implementing this method is optional. After a blue/green upgrade, `onceflow upgrade finish`
        calls it for an application version that has no workers and no prepared transactions.

        The method must not touch the sink's output rows. Keep the marker rows of fenced workers,
        because a delayed request from a fenced worker must still fail.

        Returns:
            True if the marker rows are deleted. The default returns False.

        Raises:
            ParticipantUnavailable: The system is unavailable. The marker rows may remain.
        """
        return False

    @abstractmethod
    def close(self) -> None:
        """Close all connections. This must not raise, even if a connection is broken.

        Prepared transactions must remain.
        """
