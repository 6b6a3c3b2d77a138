"""The commands, queries and responses of the transaction log, and their wire format.

A command is a batch of reports, called *changes*, from one application. Every command and query
starts with a magic byte, so that it cannot be confused with a message for the key-value store. The
second byte is the format version, so that an old node can detect when a client is too new.

To change a message, append a field with a default value, and increment ``FORMAT_VERSION``. A node
accepts its own format version and all earlier versions. Nodes must therefore be upgraded before
workers. This module must never import anything that does I/O.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum

import msgspec

from onceflow.coordinator.findings import Finding

MAGIC_BYTE = b"\xc1"
"""The first byte of every command and query of the transaction log.

msgpack never uses this byte, so no message of the key-value store starts with it.
"""

FORMAT_VERSION = 1
"""The format version of commands and queries, stored in their second byte."""

TopicPartitions = tuple[str, list[int]]
"""A topic and a list of its partition numbers."""

NamedBranch = tuple[str, str]
"""A pair of a sink's name and the id (gid) of a prepared transaction in that sink."""


class TxnState(IntEnum):
    """The progress of a transaction's two-phase commit, as reported to the coordinator."""

    BEGUN = 1
    """The worker is about to prepare the transaction in its sinks."""
    PREPARED = 2
    """All sinks have prepared. If the worker dies now, the transaction is in doubt."""
    COMMITTED = 3
    """Kafka has committed. The prepared sink transactions still have to be committed."""
    ABORTED = 4
    """Kafka will never commit. The prepared sink transactions still have to be rolled back."""
    ENDED = 5
    """All prepared sink transactions are committed or rolled back."""


class TxnDecision(IntEnum):
    """Whether a transaction was committed, was aborted, or is still undecided (NONE).

    A COMMIT or ABORT decision never changes (INV-META-1).
    """

    NONE = 0
    COMMIT = 1
    ABORT = 2


class Begun(msgspec.Struct, array_like=True, tag=1, frozen=True, gc=False):
    """Reports that a worker is about to prepare a transaction in its two-phase-commit sinks."""

    incarnation: str
    commit_epoch: int
    partitions: list[TopicPartitions]
    participants: list[str]


class Prepared(msgspec.Struct, array_like=True, tag=2, frozen=True, gc=False):
    """Reports that every two-phase-commit sink has prepared a transaction.

    ``marker`` is the metadata that the worker commits with the transaction's Kafka offsets.
    """

    incarnation: str
    commit_epoch: int
    partitions: list[TopicPartitions]
    branches: list[NamedBranch]
    marker: str


class Committed(msgspec.Struct, array_like=True, tag=3, frozen=True, gc=False):
    """A report to the coordinator that Kafka has committed a transaction.

    ``by`` is the worker that sends the report. It may have taken over from the worker that began
    the transaction.
    """

    incarnation: str
    commit_epoch: int
    marker: str
    by: str


class Aborted(msgspec.Struct, array_like=True, tag=4, frozen=True, gc=False):
    """Reports that Kafka has not committed a transaction and never will."""

    incarnation: str
    commit_epoch: int
    by: str


class Ended(msgspec.Struct, array_like=True, tag=5, frozen=True, gc=False):
    """Reports that all sinks have committed or rolled back a prepared transaction.

    The coordinator also marks the earlier transactions of the same worker instance as
    ended, in case their reports were lost. That is safe, because a worker finishes each
    transaction before it prepares the next.
    """

    incarnation: str
    commit_epoch: int


EVERY_EPOCH = (1 << 63) - 1
"""A special transaction number (epoch) that means "all transactions of this worker instance".

It is used in ``Ended`` reports.
"""


class Heuristic(msgspec.Struct, array_like=True, tag=6, frozen=True, gc=False):
    """Reports that a sink and Kafka may disagree about whether a transaction committed.

    The coordinator keeps this report forever.
    """

    incarnation: str
    commit_epoch: int
    participant: str
    finding: Finding
    detail: str
    by: str


class OffsetsMoved(msgspec.Struct, array_like=True, tag=7, frozen=True, gc=False):
    """Reports the offsets that a transaction committed, as (topic, partition, offset) tuples."""

    incarnation: str
    commit_epoch: int
    marker: str
    rows: list[tuple[str, int, int]]


class Leased(msgspec.Struct, array_like=True, tag=8, frozen=True, gc=False):
    """Reports that a worker is alive, and starts or renews its lease.

    The lease lasts ``lease_ms``, measured by the replicated log's clock.
    """

    incarnation: str
    worker: str
    host: str
    pid: int
    lease_ms: int


class Left(msgspec.Struct, array_like=True, tag=9, frozen=True, gc=False):
    """Reports that a worker shut down cleanly."""

    incarnation: str


class Observed(msgspec.Struct, array_like=True, tag=10, frozen=True, gc=False):
    """An empty report whose only effect is to advance the coordinator's clock.

    That clock advances only when an entry is added to the replicated log. Without new entries, the
    leases of dead workers would never expire.
    """


TxnLogChange = (
    Begun
    | Prepared
    | Committed
    | Aborted
    | Ended
    | Heuristic
    | OffsetsMoved
    | Leased
    | Left
    | Observed
)


class TxnLogCommand(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A command to the transaction log: an ordered list of reports from one application.

    Fields:
        scope: a unique id for the application on its Kafka cluster (see ``Scope`` in the sinks).
        app: the application's display name.
        told_unix_ms: the sender's wall-clock time. It is used to display times and ages, and by
            ``onceflow txn resolve`` to check a lease's age.
    """

    scope: str
    app: str
    told_unix_ms: int
    changes: list[TxnLogChange]


class TxnLogChangeResult(IntEnum):
    """The result code that the coordinator returns for one report to its transaction log."""

    APPLIED = 0
    ALREADY = 1
    """The report had no effect, because it is a duplicate or a later report has superseded it.

    A worker can therefore safely send a report twice.
    """
    CONTRADICTS = 2
    """The report says "committed" but the log says "aborted", or the reverse.

    The log keeps its decision, and adds an alarm (INV-META-1). A worker logs an error and
    continues. An operator must investigate.
    """
    FORGOTTEN = 3
    """The reported transaction ended earlier, and the log has already dropped its entry.

    The log no longer knows whether that transaction committed.
    """
    FULL = 4
    """The report was not recorded, because the transaction log has reached a size limit.

    A worker does not retry the report.
    """


class CommandResults(msgspec.Struct, array_like=True, tag=1, frozen=True, gc=False):
    """The response to a command. It has one result for each report in the command, in order."""

    outcomes: list[TxnLogChangeResult]


class RejectionResponse(msgspec.Struct, array_like=True, tag=2, frozen=True, gc=False):
    """The response to an invalid or oversized command or query.

    The request had no effect, and must not be retried.
    """

    reason: str


class HeuristicOutcomeEntry(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A transaction log entry that reports a possible heuristic outcome.

    As in XA, an outcome is heuristic if a sink disagrees with Kafka about a transaction. For
    example, Kafka has committed the transaction, but the sink has no trace of it.
    """

    participant: str
    finding: Finding
    detail: str
    by: str
    told_unix_ms: int


class TxnEntry(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The coordinator's log entry for one transaction that wrote to two-phase-commit sinks.

    Fields:
        sequence: a unique, increasing number that orders an application's transactions in listings.
        begun_unix_ms, decided_unix_ms: the wall-clock times at which the transaction began and was
            decided. Workers report these times. A time is 0 if it was not reported.
        index: the position in the replicated log of the command that last changed this entry.
    """

    sequence: int
    incarnation: str
    commit_epoch: int
    state: TxnState
    decision: TxnDecision = TxnDecision.NONE
    partitions: list[TopicPartitions] = []
    participants: list[str] = []
    branches: list[NamedBranch] = []
    marker: str = ""
    decided_by: str = ""
    heuristics: list[HeuristicOutcomeEntry] = []
    begun_unix_ms: int = 0
    decided_unix_ms: int = 0
    index: int = 0


class OffsetEntry(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The last committed offset that a worker reported for a partition.

    The offset is for display only. A worker must never resume from it.
    """

    topic: str
    number: int
    offset: int
    marker: str
    incarnation: str
    commit_epoch: int
    told_unix_ms: int


class WorkerLease(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A lease during which the coordinator considers a worker to be alive.

    The lease ends when the replicated log's clock reaches ``expires_log_ms``.
    """

    incarnation: str
    worker: str
    host: str
    pid: int
    expires_log_ms: int
    told_unix_ms: int


class ConflictingDecisionAlarm(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An alarm that a transaction was reported as both committed and aborted.

    The log keeps the decision that was reported first.
    """

    sequence: int
    index: int
    scope: str
    app: str
    incarnation: str
    commit_epoch: int
    recorded: TxnDecision
    refused: TxnDecision
    by: str
    told_unix_ms: int


class TxnCategory(IntEnum):
    """The categories by which the coordinator's transaction log stores and lists transactions."""

    OPEN = 1
    """The transaction has not ended. It is in doubt, or the sinks are still finishing it."""
    HEURISTIC = 2
    """The transaction has ended, but a sink may disagree with Kafka about its outcome.

    The log keeps such transactions forever.
    """
    ENDED = 3
    """The transaction ended cleanly. The log keeps only the most recent of these transactions."""


class ListTransactionsQuery(msgspec.Struct, array_like=True, tag=1, frozen=True, gc=False):
    """A query for one page of the transactions in one category.

    Fields:
        of: an application's name or unique id (scope). An empty string selects all applications.
        standing: the category: open, heuristic (a sink may disagree with Kafka) or ended.
        after: the ``(scope, sequence number)`` pair after which the page starts. Results are
            ordered by this pair.
    """

    of: str
    standing: TxnCategory
    after: tuple[str, int] = ("", 0)
    limit: int = 100


class ShowTransactionQuery(msgspec.Struct, array_like=True, tag=2, frozen=True, gc=False):
    """A query for one transaction in the coordinator's log.

    Fields:
        of: an application's name or unique id (scope). All matching applications are searched.
        incarnation: the id of the worker instance that began the transaction.
        commit_epoch: the transaction's number.
    """

    of: str
    incarnation: str
    commit_epoch: int


class ListOffsetsQuery(msgspec.Struct, array_like=True, tag=3, frozen=True, gc=False):
    """A query for one page of the offsets that an application's workers have reported.

    The field ``after`` is the (topic, partition) pair after which the page starts.
    """

    scope: str
    after: tuple[str, int] = ("", -1)
    limit: int = 1_000


class ListWorkersQuery(msgspec.Struct, array_like=True, tag=4, frozen=True, gc=False):
    """A query for the workers whose leases have not expired.

    ``of`` is an application's name or unique id (scope). An empty string selects all applications.
    """

    of: str


class ListAlarmsQuery(msgspec.Struct, array_like=True, tag=5, frozen=True, gc=False):
    """A query for one page of the coordinator's alarms.

    An alarm means that a transaction was reported as both committed and aborted. The field
    ``after`` is the sequence number after which the page starts.
    """

    after: int = 0
    limit: int = 100


class ListAppsQuery(msgspec.Struct, array_like=True, tag=6, frozen=True, gc=False):
    """Requests all applications, each with its number of transactions, offsets and workers."""


TxnLogQuery = (
    ListTransactionsQuery
    | ShowTransactionQuery
    | ListOffsetsQuery
    | ListWorkersQuery
    | ListAlarmsQuery
    | ListAppsQuery
)


class TransactionRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One transaction in a query response, with its application.

    ``standing`` is the transaction's category: open, heuristic or ended.
    """

    scope: str
    app: str
    standing: TxnCategory
    transaction: TxnEntry


class TransactionsPage(msgspec.Struct, array_like=True, tag=3, frozen=True, gc=False):
    """The response to ``ListTransactionsQuery`` and ``ShowTransactionQuery``.

    Fields:
        more: whether another page follows.
        is_forgotten: whether the requested transaction is so old that the log has dropped it. The
            log drops only ended transactions. Only ``ShowTransactionQuery`` sets this flag.
    """

    rows: list[TransactionRow]
    more: bool
    is_forgotten: bool = False


class OffsetsPage(msgspec.Struct, array_like=True, tag=4, frozen=True, gc=False):
    """The response to ``ListOffsetsQuery``."""

    rows: list[OffsetEntry]
    more: bool


class WorkerLeaseRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A worker's lease and the application that it belongs to."""

    scope: str
    app: str
    lease: WorkerLease


class WorkersResponse(msgspec.Struct, array_like=True, tag=5, frozen=True, gc=False):
    """The response to ``ListWorkersQuery``: the workers and their leases.

    ``log_time_ms`` is the current time on the replicated log's clock. Lease expiry times use that
    clock.
    """

    rows: list[WorkerLeaseRow]
    log_time_ms: int


class AlarmsPage(msgspec.Struct, array_like=True, tag=6, frozen=True, gc=False):
    """The response to ``ListAlarmsQuery``: one page of alarms.

    ``total`` counts all alarms ever raised, including old alarms that are no longer stored.
    """

    rows: list[ConflictingDecisionAlarm]
    more: bool
    total: int


class AppSummary(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The number of transactions, offsets and workers that the log holds for one application."""

    scope: str
    app: str
    open_transactions: int
    heuristic_transactions: int
    ended_transactions: int
    offsets: int
    workers: int


class AppsResponse(msgspec.Struct, array_like=True, tag=7, frozen=True, gc=False):
    """The response to ``ListAppsQuery``."""

    rows: list[AppSummary]


CommandResponse = CommandResults | RejectionResponse
QueryResponse = (
    TransactionsPage | OffsetsPage | WorkersResponse | AlarmsPage | AppsResponse | RejectionResponse
)


_PREFIX = MAGIC_BYTE + bytes([FORMAT_VERSION])
_ENCODER = msgspec.msgpack.Encoder()
_COMMANDS = msgspec.msgpack.Decoder(TxnLogCommand)
_QUERIES = msgspec.msgpack.Decoder(TxnLogQuery)
_RESPONSES = msgspec.msgpack.Decoder(CommandResponse)
_QUERY_RESPONSES = msgspec.msgpack.Decoder(QueryResponse)


encode_response: Callable[[CommandResponse | QueryResponse], bytes] = _ENCODER.encode
"""Encode the response to a command or query."""

decode_response: Callable[[bytes], CommandResponse] = _RESPONSES.decode
"""Decode the response to a command; raises ``msgspec.DecodeError`` if it is invalid."""

decode_query_response: Callable[[bytes], QueryResponse] = _QUERY_RESPONSES.decode
"""Decode the response to a query; raises ``msgspec.DecodeError`` if it is invalid."""


class InvalidMessage(Exception):  # noqa: N818 - control flow within this package
    """Raised if bytes cannot be decoded as a command or query of a supported version.

    The coordinator answers such a message with a ``RejectionResponse``.
    """


def encode_command(batch: TxnLogCommand) -> bytes:
    return _PREFIX + _ENCODER.encode(batch)


def encode_query(query: TxnLogQuery) -> bytes:
    return _PREFIX + _ENCODER.encode(query)


def decode_command(payload: bytes) -> TxnLogCommand:
    """Decode a command.

    Raises:
        InvalidMessage: the payload is not a command, or has a newer format version.
    """
    return _decode_message(payload, _COMMANDS, "command")


def decode_query(payload: bytes) -> TxnLogQuery:
    """Decode a query; raises the same errors as ``decode_command``."""
    return _decode_message(payload, _QUERIES, "query")


def _decode_message[T](payload: bytes, decoder: msgspec.msgpack.Decoder[T], what: str) -> T:
    if payload[:1] != MAGIC_BYTE or len(payload) < len(_PREFIX):
        raise InvalidMessage("not a coordinator message")
    version = payload[1]
    if not 1 <= version <= FORMAT_VERSION:
        raise InvalidMessage(
            f"format {version} is not supported by this node, which reads formats up to "
            f"{FORMAT_VERSION}; upgrade all coordinator nodes before the workers"
        )
    try:
        return decoder.decode(payload[len(_PREFIX) :])
    except msgspec.DecodeError as error:
        raise InvalidMessage(f"not a valid coordinator {what}: {error}") from error
