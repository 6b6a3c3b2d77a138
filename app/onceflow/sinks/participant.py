"""The protocol of two-phase-commit sinks, whose rows commit atomically with the stream.

A *participant* is one configured sink that can prepare. A *branch* is the work of one commit epoch
in a participant: one transaction of the external system that writes the rows and ends with a
compare-and-set of the *marker row*. The branch is then prepared: durable, invisible, and finished
later by any worker that knows Kafka's decision. The marker row records the last commit of one
worker instance (incarnation), so it proves that a branch was committed. Its ``raised`` field fences
a paused process after another worker has taken over that process's partitions.

Marker rows of dead incarnations are kept, about 200 bytes for each. An incarnation may be alive
even if no commit marker in Kafka names it: a worker without partitions still needs its row. Only an
operator can know that all processes have exited.

This module defines the protocol. The engine and the decisions determine who calls a method,
and when. ``onceflow.testing.participant_contract`` tests an implementation against each rule.

Must never import a database driver, and does no I/O.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, NamedTuple

from onceflow.ids import BranchId, CommitEpoch, Incarnation
from onceflow.sinks.gid import Scope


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
    """The result of `Participant.commit`.

    Attributes:
        DONE: The transaction is committed, by this call or by an earlier one.
        MISSING: The transaction is neither prepared nor recorded in the marker row, for example
            after a backup was restored. This heuristic outcome needs an operator.
    """

    DONE = "done"
    """The prepared transaction is committed, either by this call or by an earlier call.

    An earlier commit is recognized by the epoch that the sink has stored for the worker instance.
    """
    MISSING = "missing"
    """The sink has no prepared transaction with this id, and no record of its commit.

    The rows were lost outside the protocol, for example because a backup was restored. An operator
    must investigate this heuristic outcome.
    """


@dataclass(frozen=True, slots=True)
class MarkerRow:
    """The row in which a two-phase sink records the last commit of one worker instance.

    Args:
        commit_epoch: The epoch of the instance's last committed transaction, or 0.
        raised: The instance's `Standing`.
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

        The worker calls this before it processes any record. Check everything here that could make
        later calls fail.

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
        """Write the rows and the marker row in one transaction, and prepare that transaction.

        On return, the writes must be durable but not yet visible. Rows take effect in order, so the
        last row of a key wins.

        Args:
            branch: Identifies the prepared transaction.
            rows: The results of `encode`. If the sequence is empty, only the marker row is written.

        Raises:
            RowsRefused: The system rejects the data. Nothing is prepared.
            Superseded: The worker instance is fenced, or its marker row already shows this epoch or
                a later one. Nothing is prepared, and the worker restarts as a new instance.
            ParticipantUnavailable: Any other failure. The transaction may or may not be prepared.
        """

    @abstractmethod
    def commit(self, branch: BranchId) -> FinishOutcome:
        """Commit a prepared transaction.

        Args:
            branch: Identifies the prepared transaction.

        Returns:
            `FinishOutcome.DONE` if the transaction was committed now, or if the marker row shows
            exactly this epoch. Otherwise `FinishOutcome.MISSING`.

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
        """List the prepared transactions with this scope and sink name, of all worker instances.

        Raises:
            ParticipantUnavailable: The system is unavailable. The worker retries.
        """

    @abstractmethod
    def marker_row(self, incarnation: Incarnation) -> MarkerRow | None:
        """Return the `MarkerRow` of a worker instance, or None if the instance has none.

        Args:
            incarnation: The id of the worker instance.

        Raises:
            ParticipantUnavailable: The system is unavailable. The worker retries.
        """

    @abstractmethod
    def raise_marker(self, incarnation: Incarnation) -> None:
        """Fence a worker instance: make all its later `prepare` calls raise `Superseded`.

        The marker row must keep its epoch, which proves the last commit. If an active transaction
        of that instance locks the row, end that transaction and its connection. Transactions that
        are already prepared must remain.

        Args:
            incarnation: The id of the worker instance.

        Raises:
            ParticipantUnavailable: The outcome is unknown, or a prepared transaction of that
                instance locks the row. The worker finishes that transaction and retries.
        """

    def delete_bookkeeping(self) -> bool:
        """Delete the marker rows with this scope and sink name. Implementing this is optional.

        `onceflow upgrade finish` calls it for a version that has no workers and no prepared
        transactions. It must not touch the rows that the sink has written. Keep the marker rows of
        fenced workers, because a delayed request of such a worker must still fail.

        Returns:
            True if the rows are deleted. The default returns False.

        Raises:
            ParticipantUnavailable: The system is unavailable. The rows may remain.
        """
        return False

    @abstractmethod
    def close(self) -> None:
        """Close all connections. This must not raise, even if a connection is broken.

        Prepared transactions must remain.
        """
