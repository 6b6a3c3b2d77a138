"""The commands, queries and responses of the transaction log, and their wire format.

A command is a batch of *changes* of one application. Every command and query starts with a magic
byte that no other state machine uses, followed by the format version. So the transaction log and
the key-value store can share a cluster, and a node that is older than its client reports that.

Rules of this file: fields are only ever appended, with a default, and each such change increments
``FORMAT_VERSION``; a node accepts all versions up to its own. Nodes are therefore upgraded before
workers. Must never import anything that does I/O.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import TypeVar

import msgspec

MAGIC_BYTE = b"\xc1"
"""The first byte of every command and query of the transaction log.

It is the only byte that msgpack never uses, so no msgpack message of the key-value store starts
with it.
"""

FORMAT_VERSION = 1
"""The format version of commands and queries, stored in their second byte."""

TopicPartitions = tuple[str, list[int]]
"""A topic and a list of its partition numbers."""

NamedBranch = tuple[str, str]
"""A sink's name, and the id (gid) of the transaction that was prepared in that sink."""


class TxnState(IntEnum):
    """The progress of an epoch's two-phase commit, as reported to the coordinator."""

    BEGUN = 1
    """The epoch is about to be prepared."""
    PREPARED = 2
    """All sinks have prepared. If the worker dies now, the transaction is in doubt."""
    COMMITTED = 3
    """Kafka has committed. The prepared sink transactions still have to be committed."""
    ABORTED = 4
    """Kafka will never commit. The prepared sink transactions still have to be rolled back."""
    ENDED = 5
    """All prepared sink transactions are committed or rolled back."""


class TxnDecision(IntEnum):
    """The outcome of an epoch. Once it is COMMIT or ABORT it never changes (INV-META-1)."""

    NONE = 0
    COMMIT = 1
    ABORT = 2


class Finding(IntEnum):
    """The ways in which a participant's outcome differs, or may differ, from Kafka's."""

    BRANCH_MISSING = 1
    """Kafka committed, but the sink transaction is neither prepared nor committed. Rows may be
    lost.
    """
    ROW_BEHIND = 2
    """The sink has lost commits: the last commit that it recorded is older than Kafka's."""
    ROW_AHEAD = 3
    """Kafka has lost commits: the last commit that the sink recorded is newer than Kafka's."""
    FORCED_COMMIT = 4
    """An operator committed a prepared sink transaction against the evidence."""
    FORCED_ABORT = 5
    """An operator rolled back a prepared sink transaction against the evidence."""
    OTHER = 6


class Begun(msgspec.Struct, array_like=True, tag=1, frozen=True, gc=False):
    """Reports that a worker is about to prepare an epoch's sink transactions."""

    incarnation: str
    commit_epoch: int
    partitions: list[TopicPartitions]
    participants: list[str]


class Prepared(msgspec.Struct, array_like=True, tag=2, frozen=True, gc=False):
    """Reports that every sink has prepared its transaction. ``marker`` is the epoch's commit
    marker.
    """

    incarnation: str
    commit_epoch: int
    partitions: list[TopicPartitions]
    branches: list[NamedBranch]
    marker: str


class Committed(msgspec.Struct, array_like=True, tag=3, frozen=True, gc=False):
    """Reports that Kafka committed an epoch. ``by`` is the reporting worker: either the epoch's
    owner or its successor.
    """

    incarnation: str
    commit_epoch: int
    marker: str
    by: str


class Aborted(msgspec.Struct, array_like=True, tag=4, frozen=True, gc=False):
    """Reports that Kafka did not commit an epoch and never will."""

    incarnation: str
    commit_epoch: int
    by: str


class Ended(msgspec.Struct, array_like=True, tag=5, frozen=True, gc=False):
    """Reports that an epoch's prepared sink transactions are committed or rolled back.

    The report also covers all earlier epochs of the same worker instance. A worker prepares an
    epoch only after its earlier epochs are finished. A lost report therefore does not leave an
    epoch in doubt forever.
    """

    incarnation: str
    commit_epoch: int


EVERY_EPOCH = (1 << 63) - 1
"""The epoch number in an ``Ended`` report that ends all epochs of a worker instance."""


class Heuristic(msgspec.Struct, array_like=True, tag=6, frozen=True, gc=False):
    """Reports that a sink's outcome for an epoch may differ from Kafka's. The log keeps this report
    forever.
    """

    incarnation: str
    commit_epoch: int
    participant: str
    finding: Finding
    detail: str
    by: str


class OffsetsMoved(msgspec.Struct, array_like=True, tag=7, frozen=True, gc=False):
    """Reports the offsets that an epoch committed, as (topic, partition, offset) rows."""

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
    """A change that only advances the replicated log's clock.

    Advancing the clock lets the leases of dead workers expire.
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
    """A command to the transaction log: an ordered list of changes for one application.

    Fields:
        scope: identifies the application and its Kafka cluster (see the sinks' ``Scope``).
        app: the application's display name.
        told_unix_ms: the sender's wall clock, used only to display times and ages.
    """

    scope: str
    app: str
    told_unix_ms: int
    changes: list[TxnLogChange]


class TxnLogChangeResult(IntEnum):
    """The result of applying one change."""

    APPLIED = 0
    ALREADY = 1
    """No effect: the log already has this change or a later one. Retries are harmless."""
    CONTRADICTS = 2
    """The opposite decision is already recorded. Only an alarm was added; the sender must stop so
    that an operator can investigate (INV-META-1).
    """
    FORGOTTEN = 3
    """The transaction ended and was dropped from the log, so its outcome is unknown here."""
    FULL = 4
    """The change was not recorded, because the log has reached a size limit.

    Only reports that can be repeated may be lost in this way.
    """


class CommandResults(msgspec.Struct, array_like=True, tag=1, frozen=True, gc=False):
    """Response to a command: one outcome for each change, in order."""

    outcomes: list[TxnLogChangeResult]


class RejectionResponse(msgspec.Struct, array_like=True, tag=2, frozen=True, gc=False):
    """Response to an invalid or oversized command or query; nothing changed. Do not retry."""

    reason: str


class HeuristicOutcomeEntry(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A stored report that a sink's outcome for a transaction may differ from Kafka's."""

    participant: str
    finding: Finding
    detail: str
    by: str
    told_unix_ms: int


class TxnEntry(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The log's record of one transaction that wrote to two-phase-commit sinks.

    Fields:
        sequence: orders an application's transactions within a category. It is never reused.
        begun_unix_ms, decided_unix_ms: when the transaction began and was decided, by the reporting
            workers' wall clocks; 0 if not reported.
        index: the log index of the last change.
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
    """The three categories in which transactions are stored and listed."""

    OPEN = 1
    """Not ended: in doubt, or still being finished."""
    HEURISTIC = 2
    """Ended, with heuristic outcomes; kept for ever."""
    ENDED = 3
    """Ended cleanly; only the most recent are retained."""


class ListTransactionsQuery(msgspec.Struct, array_like=True, tag=1, frozen=True, gc=False):
    """Requests a page of the transactions in one category, starting after ``after``.

    Rows are ordered by scope and sequence. ``of`` is the scope or the name of an application. An
    empty string selects all applications.
    """

    of: str
    standing: TxnCategory
    after: tuple[str, int] = ("", 0)
    limit: int = 100


class ShowTransactionQuery(msgspec.Struct, array_like=True, tag=2, frozen=True, gc=False):
    """Requests a transaction by its worker instance (incarnation) and epoch.

    ``of`` is the scope or the name of the application. If several applications match, each of them
    is searched.
    """

    of: str
    incarnation: str
    commit_epoch: int


class ListOffsetsQuery(msgspec.Struct, array_like=True, tag=3, frozen=True, gc=False):
    """Requests a page of an application's offsets, starting after the partition ``after``."""

    scope: str
    after: tuple[str, int] = ("", -1)
    limit: int = 1_000


class ListWorkersQuery(msgspec.Struct, array_like=True, tag=4, frozen=True, gc=False):
    """Requests the workers whose leases have not expired.

    ``of`` is the scope or the name of an application. An empty string selects all applications.
    """

    of: str


class ListAlarmsQuery(msgspec.Struct, array_like=True, tag=5, frozen=True, gc=False):
    """Query: the page of alarms that follows the sequence number ``after``."""

    after: int = 0
    limit: int = 100


class ListAppsQuery(msgspec.Struct, array_like=True, tag=6, frozen=True, gc=False):
    """Query: the applications, with their entry counts."""


TxnLogQuery = (
    ListTransactionsQuery
    | ShowTransactionQuery
    | ListOffsetsQuery
    | ListWorkersQuery
    | ListAlarmsQuery
    | ListAppsQuery
)


class TransactionRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A transaction with its application and category."""

    scope: str
    app: str
    standing: TxnCategory
    transaction: TxnEntry


class TransactionsPage(msgspec.Struct, array_like=True, tag=3, frozen=True, gc=False):
    """The response to ``ListTransactionsQuery`` and ``ShowTransactionQuery``.

    Fields:
        more: whether more rows follow.
        is_forgotten: for ``ShowTransactionQuery``, whether the incarnation's transactions up to
            this epoch have ended and were dropped from the log.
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
    """The response to ``ListWorkersQuery``; leases expire relative to ``log_time_ms``."""

    rows: list[WorkerLeaseRow]
    log_time_ms: int


class AlarmsPage(msgspec.Struct, array_like=True, tag=6, frozen=True, gc=False):
    """The response to ``ListAlarmsQuery``; ``total`` includes alarms that were dropped."""

    rows: list[ConflictingDecisionAlarm]
    more: bool
    total: int


class AppSummary(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The entry counts of one application."""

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

T = TypeVar("T")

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
    """The bytes are not a command or query of a known version; see ``RejectionResponse``."""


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


def _decode_message(payload: bytes, decoder: msgspec.msgpack.Decoder[T], what: str) -> T:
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
