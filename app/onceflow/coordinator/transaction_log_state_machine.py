"""The replicated state machine that holds the coordinator's transaction log.

It implements the interface in ``onceflow_consensus.state_machine``. The state depends only
on the commands and on the replicated log's clock. This module handles commands, queries and
snapshots. It also records an *alarm* if a transaction is reported as both committed and
aborted. ``transaction_log_state`` holds the state of each application.

- Commands with oversized strings, lists or numbers are rejected. Nodes with different limits
  would diverge, so changing a limit requires incrementing ``messages.FORMAT_VERSION``.
- A query runs between command batches and must not delay them, so long responses are paged.
- A snapshot is a stream of chunks. The header has the state machine's name, the format
  version and the row count. Each later chunk holds rows of one kind for one application.
- A node rejects snapshots in a newer format, because it would lose any unknown rows.
- Taking a snapshot copies only the lists of applications and alarms. An application's state
  is copied later, when a command first changes it (copy-on-write).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from enum import IntEnum
from typing import Any

import msgspec

from onceflow.coordinator import limits
from onceflow.coordinator.messages import (
    Aborted,
    AlarmsPage,
    AppsResponse,
    AppSummary,
    Begun,
    CommandResults,
    Committed,
    ConflictingDecisionAlarm,
    Ended,
    Heuristic,
    InvalidMessage,
    Leased,
    Left,
    ListAlarmsQuery,
    ListAppsQuery,
    ListOffsetsQuery,
    ListTransactionsQuery,
    ListWorkersQuery,
    Observed,
    OffsetEntry,
    OffsetsMoved,
    OffsetsPage,
    Prepared,
    QueryResponse,
    RejectionResponse,
    ShowTransactionQuery,
    TransactionRow,
    TransactionsPage,
    TxnCategory,
    TxnEntry,
    TxnLogChange,
    TxnLogChangeResult,
    TxnLogCommand,
    TxnLogQuery,
    WorkerLease,
    WorkerLeaseRow,
    WorkersResponse,
    decode_command,
    decode_query,
    encode_response,
)
from onceflow.coordinator.transaction_log_state import (
    DECISIONS,
    AppTxnLogState,
    LogCommandTimestamps,
    TxnLogState,
    categorize_txn,
)
from onceflow_consensus.errors import SnapshotUnreadable
from onceflow_consensus.limits import SNAPSHOT_CHUNK_BYTES

_NUMBER_MAX = (1 << 63) - 1
"""The largest valid offset, commit epoch or timestamp: a signed 64-bit integer."""


def find_command_error(batch: TxnLogCommand) -> str | None:
    """Return why a command must be rejected, or None if it is within all limits."""
    if len(batch.changes) > limits.COORDINATOR_CHANGES_MAX:
        return f"a command can have at most {limits.COORDINATOR_CHANGES_MAX} changes"
    faults = [
        *_validate_name_length("scope", batch.scope),
        *_validate_name_length("app", batch.app),
        *_validate_int64_range(batch.told_unix_ms),
    ]
    for change in batch.changes:
        faults.extend(_iter_change_limit_errors(change))
        if faults:
            break
    return faults[0] if faults else None


def _iter_change_limit_errors(change: TxnLogChange) -> Iterator[str]:
    if isinstance(change, Observed):
        return
    yield from _validate_name_length("incarnation", change.incarnation)
    if isinstance(change, Leased):
        yield from (
            *_validate_text_length(change.worker + change.host),
            *_validate_int64_range(change.pid),
        )
        yield from _validate_lease_duration(change.lease_ms)
    elif not isinstance(change, Left):
        yield from _validate_int64_range(change.commit_epoch)
        yield from _iter_epoch_change_limit_errors(change)


def _iter_epoch_change_limit_errors(
    change: Begun | Prepared | Committed | Aborted | Ended | Heuristic | OffsetsMoved,
) -> Iterator[str]:
    match change:
        case Begun():
            yield from _validate_partition_count(
                sum(len(numbers) for _, numbers in change.partitions)
            )
            yield from _validate_participants(change.participants)
        case Prepared():
            yield from _validate_partition_count(
                sum(len(numbers) for _, numbers in change.partitions)
            )
            yield from _validate_participants(
                [name for branch in change.branches for name in branch]
            )
            yield from _validate_text_length(change.marker)
        case Committed():
            yield from _validate_text_length(change.marker + change.by)
        case Aborted():
            yield from _validate_text_length(change.by)
        case Heuristic():
            yield from _validate_participants([change.participant])
            yield from _validate_text_length(change.detail + change.by)
        case OffsetsMoved():
            yield from (
                *_validate_text_length(change.marker),
                *_validate_partition_count(len(change.rows)),
            )
            for topic, number, offset in change.rows:
                yield from (
                    *_validate_name_length("topic", topic),
                    *_validate_int64_range(number),
                    *_validate_int64_range(offset),
                )
        case Ended():
            pass


def _validate_name_length(what: str, value: str) -> Iterator[str]:
    if not 0 < len(value.encode()) <= limits.COORDINATOR_NAME_BYTES_MAX:
        yield f"{what} must be 1 to {limits.COORDINATOR_NAME_BYTES_MAX} bytes long"


def _validate_text_length(value: str) -> Iterator[str]:
    if len(value.encode()) > limits.COORDINATOR_TEXT_BYTES_MAX:
        yield f"a string can be at most {limits.COORDINATOR_TEXT_BYTES_MAX} bytes long"


def _validate_int64_range(value: int) -> Iterator[str]:
    if not 0 <= value <= _NUMBER_MAX:
        yield f"{value} is not an integer from 0 to 2^63 - 1"


def _validate_partition_count(count: int) -> Iterator[str]:
    if count > limits.COORDINATOR_PARTITIONS_MAX:
        yield f"at most {limits.COORDINATOR_PARTITIONS_MAX} partitions are allowed"


def _validate_participants(names: list[str]) -> Iterator[str]:
    # A branch is two names, its participant's and its own.
    if len(names) > 2 * limits.COORDINATOR_PARTICIPANTS_MAX:
        yield f"at most {limits.COORDINATOR_PARTICIPANTS_MAX} participants are allowed"
    for name in names:
        yield from _validate_name_length("the name of a participant or branch", name)


def _validate_lease_duration(lease_ms: int) -> Iterator[str]:
    least_ms, most_ms = limits.COORDINATOR_LEASE_MS_MIN, limits.COORDINATOR_LEASE_MS_MAX
    if not least_ms <= lease_ms <= most_ms:
        yield f"a lease must last {least_ms} to {most_ms} ms"


_ROW_ENCODER = msgspec.msgpack.Encoder()


def execute_query(content: TxnLogState, query: TxnLogQuery) -> QueryResponse:
    match query:
        case ListTransactionsQuery():
            rows, more = _take_page(_list_transactions(content, query), query.limit)
            return TransactionsPage(rows, more)
        case ShowTransactionQuery():
            return _find_transaction(content, query)
        case ListOffsetsQuery():
            record = content.apps.get(query.scope)
            known = {} if record is None else record.offsets
            offsets = (known[key] for key in sorted(known) if key > query.after)
            return OffsetsPage(*_take_page(offsets, query.limit))
        case ListWorkersQuery():
            return WorkersResponse([*_list_live_workers(content, query.of)], content.log_time_ms)
        case ListAlarmsQuery():
            alarms = (each for each in content.alarms if each.sequence > query.after)
            return AlarmsPage(*_take_page(alarms, query.limit), content.alarms_total)
        case ListAppsQuery():
            return AppsResponse([_summarize_app(record) for record in _select_apps(content, "")])


def _select_apps(content: TxnLogState, of: str) -> list[AppTxnLogState]:
    """Return the applications whose name or unique id (scope) is ``of``, sorted by id.

    An empty string selects all applications.
    """
    return [
        record for scope, record in sorted(content.apps.items()) if of in ("", scope, record.name)
    ]


def _list_transactions(
    content: TxnLogState, query: ListTransactionsQuery
) -> Iterator[TransactionRow]:
    scope_after, sequence_after = query.after
    for record in _select_apps(content, query.of):
        if record.scope < scope_after:
            continue
        after = sequence_after if record.scope == scope_after else 0
        for each in record.transactions[query.standing].values():
            if each.sequence > after:
                yield TransactionRow(record.scope, record.name, query.standing, each)


def _find_transaction(content: TxnLogState, query: ShowTransactionQuery) -> TransactionsPage:
    rows: list[TransactionRow] = []
    is_forgotten = False
    for record in _select_apps(content, query.of):
        found = record.find_transaction(query.incarnation, query.commit_epoch)
        if found is not None:
            rows.append(TransactionRow(record.scope, record.name, categorize_txn(found), found))
        elif record.is_forgotten(query.incarnation, query.commit_epoch):
            is_forgotten = True
    return TransactionsPage(rows, more=False, is_forgotten=is_forgotten)


def _list_live_workers(content: TxnLogState, of: str) -> Iterator[WorkerLeaseRow]:
    for record in _select_apps(content, of):
        for lease in record.leases.values():
            if lease.expires_log_ms > content.log_time_ms:
                yield WorkerLeaseRow(record.scope, record.name, lease)


def _summarize_app(record: AppTxnLogState) -> AppSummary:
    transactions = record.transactions
    return AppSummary(
        record.scope,
        record.name,
        len(transactions[TxnCategory.OPEN]),
        len(transactions[TxnCategory.HEURISTIC]),
        len(transactions[TxnCategory.ENDED]),
        len(record.offsets),
        len(record.leases),
    )


def _take_page[Row](rows: Iterable[Row], limit: int) -> tuple[list[Row], bool]:
    """Return the rows that fit on one page, and whether more rows follow."""
    taken: list[Row] = []
    taken_bytes = 0
    for row in rows:
        if len(taken) >= min(max(1, limit), limits.COORDINATOR_PAGE_ROWS_MAX):
            return taken, True
        if taken_bytes >= limits.COORDINATOR_PAGE_BYTES_MAX:
            return taken, True
        taken.append(row)
        taken_bytes += len(_ROW_ENCODER.encode(row))
    return taken, False


MACHINE = "onceflow coordinator"
"""The name of this state machine. It is the first field of every snapshot header."""

STATE_VERSION = 1


class _TxnLogSnapshotHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    machine: str
    version: int
    log_time_ms: int
    next_sweep_ms: int
    alarms_total: int
    apps: list[tuple[str, str, int]]
    rows: int


class _SnapshotRowKind(IntEnum):
    ALARMS = 1
    TRANSACTIONS = 2
    OFFSETS = 3
    LEASES = 4
    FORGOTTEN = 5


class _SnapshotChunk(msgspec.Struct, array_like=True, frozen=True, gc=False):
    kind: _SnapshotRowKind
    scope: str
    rows: list[msgspec.Raw]


class _PrunedEpochRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    incarnation: str
    commit_epoch: int


_ENCODER = msgspec.msgpack.Encoder()
_HEADERS = msgspec.msgpack.Decoder(_TxnLogSnapshotHeader)
_CHUNKS = msgspec.msgpack.Decoder(_SnapshotChunk)
_ROWS: dict[_SnapshotRowKind, msgspec.msgpack.Decoder[Any]] = {
    _SnapshotRowKind.ALARMS: msgspec.msgpack.Decoder(ConflictingDecisionAlarm),
    _SnapshotRowKind.TRANSACTIONS: msgspec.msgpack.Decoder(TxnEntry),
    _SnapshotRowKind.OFFSETS: msgspec.msgpack.Decoder(OffsetEntry),
    _SnapshotRowKind.LEASES: msgspec.msgpack.Decoder(WorkerLease),
    _SnapshotRowKind.FORGOTTEN: msgspec.msgpack.Decoder(_PrunedEpochRow),
}
_Row = ConflictingDecisionAlarm | TxnEntry | OffsetEntry | WorkerLease | _PrunedEpochRow


def encode_snapshot(content: TxnLogState) -> Iterator[bytes]:
    """Encode the transaction log as a snapshot, and yield the snapshot's chunks.

    The caller must not modify ``content`` afterwards.
    """
    sections = [*_iter_snapshot_sections(content)]
    yield _ENCODER.encode(
        _TxnLogSnapshotHeader(
            MACHINE,
            STATE_VERSION,
            content.log_time_ms,
            content.next_sweep_ms,
            content.alarms_total,
            [(scope, record.name, record.moves) for scope, record in content.apps.items()],
            sum(len(rows) for _, _, rows in sections),
        )
    )
    for kind, scope, rows in sections:
        for some in _encode_in_chunks(rows):
            yield _ENCODER.encode(_SnapshotChunk(kind, scope, some))


def _iter_snapshot_sections(
    content: TxnLogState,
) -> Iterator[tuple[_SnapshotRowKind, str, list[_Row]]]:
    yield _SnapshotRowKind.ALARMS, "", [*content.alarms]
    for scope, record in content.apps.items():
        for transactions in record.transactions.values():
            yield _SnapshotRowKind.TRANSACTIONS, scope, [*transactions.values()]
        yield _SnapshotRowKind.OFFSETS, scope, [*record.offsets.values()]
        yield _SnapshotRowKind.LEASES, scope, [*record.leases.values()]
        yield (
            _SnapshotRowKind.FORGOTTEN,
            scope,
            [_PrunedEpochRow(*item) for item in record.forgotten.items()],
        )


def _encode_in_chunks(rows: list[_Row]) -> Iterator[list[msgspec.Raw]]:
    """Encode rows and yield them in groups of about ``SNAPSHOT_CHUNK_BYTES``."""
    some: list[msgspec.Raw] = []
    some_bytes = 0
    for row in rows:
        encoded = _ENCODER.encode(row)
        some.append(msgspec.Raw(encoded))
        some_bytes += len(encoded)
        if some_bytes >= SNAPSHOT_CHUNK_BYTES:
            yield some
            some, some_bytes = [], 0
    if some:
        yield some


def read_snapshot(chunks: Iterable[bytes]) -> TxnLogState:
    """Decode a snapshot from its chunks."""
    source = iter(chunks)
    try:
        header = _HEADERS.decode(next(source, b""))
        _check_snapshot_header(header)
        content = TxnLogState(header.log_time_ms, header.next_sweep_ms, header.alarms_total)
        for scope, name, moves in header.apps:
            content.apps[scope] = AppTxnLogState(scope, name, moves)
        count = 0
        for piece in source:
            chunk = _CHUNKS.decode(piece)
            decode = _ROWS[chunk.kind].decode
            for row in chunk.rows:
                _restore_snapshot_row(content, chunk.scope, decode(row))
            count += len(chunk.rows)
    except (msgspec.DecodeError, KeyError) as error:
        raise SnapshotUnreadable(f"it is damaged: {error}") from error
    if count != header.rows:
        raise SnapshotUnreadable(f"it has {count} of {header.rows} rows")
    return content


def _check_snapshot_header(header: _TxnLogSnapshotHeader) -> None:
    if header.machine != MACHINE:
        raise SnapshotUnreadable(f"it holds {header.machine!r}, not {MACHINE!r}")
    if not 1 <= header.version <= STATE_VERSION:
        raise SnapshotUnreadable(
            f"it has format {header.version}, but this onceflow version reads formats up to "
            f"{STATE_VERSION}. Nothing was changed. Start the node with the version that wrote it."
        )


def _restore_snapshot_row(content: TxnLogState, scope: str, row: _Row) -> None:
    if isinstance(row, ConflictingDecisionAlarm):
        content.alarms.append(row)
        return
    record = content.apps[scope]
    match row:
        case TxnEntry():
            key = (row.incarnation, row.commit_epoch)
            record.transactions[categorize_txn(row)][key] = row
        case OffsetEntry():
            record.offsets[row.topic, row.number] = row
        case WorkerLease():
            record.leases[row.incarnation] = row
        case _PrunedEpochRow():
            record.forgotten[row.incarnation] = row.commit_epoch


class TxnLogStateMachine:
    """The replicated state machine that holds the transaction log on one coordinator node."""

    def __init__(self) -> None:
        self._state = TxnLogState()
        # Scopes whose state a snapshot may still read; it is copied before it is changed.
        self._frozen: set[str] = set()

    def apply_batch(self, index: int, log_time_ms: int, commands: Sequence[bytes]) -> list[bytes]:
        """Apply commands in order; see ``StateMachine``."""
        self._state.log_time_ms = log_time_ms
        if log_time_ms >= self._state.next_sweep_ms:
            self._sweep_expired_leases(log_time_ms)
        responses: list[bytes] = []
        for payload in commands:
            try:
                batch = decode_command(payload)
            except InvalidMessage as error:
                responses.append(encode_response(RejectionResponse(str(error))))
                continue
            responses.append(encode_response(self._apply_command(batch, index)))
        return responses

    def _apply_command(
        self, batch: TxnLogCommand, index: int
    ) -> CommandResults | RejectionResponse:
        fault = find_command_error(batch)
        if fault is not None:
            return RejectionResponse(fault)
        app_state = self._get_app_state_for_update(batch.scope, batch.app)
        if app_state is None:
            return RejectionResponse(
                f"at most {limits.COORDINATOR_APPS_MAX} applications can be recorded"
            )
        when = LogCommandTimestamps(index, self._state.log_time_ms, batch.told_unix_ms)
        outcomes: list[TxnLogChangeResult] = []
        for change in batch.changes:
            outcome = app_state.apply(change, when)
            if outcome is TxnLogChangeResult.CONTRADICTS:
                self._record_conflicting_decision(batch, change, app_state, when)
            outcomes.append(outcome)
        return CommandResults(outcomes)

    def _get_app_state_for_update(self, scope: str, name: str) -> AppTxnLogState | None:
        """Return an application's state for the caller to modify, creating it if needed.

        If a snapshot still uses the state, it is first replaced with a copy. Return None if the
        application is new and the log already holds the maximum number of applications.
        """
        apps = self._state.apps
        app_state = apps.get(scope)
        if app_state is None:
            if len(apps) >= limits.COORDINATOR_APPS_MAX:
                return None
            app_state = apps[scope] = AppTxnLogState(scope, name)
        elif scope in self._frozen:
            # A snapshot still uses the original.
            app_state = apps[scope] = app_state.copy()
            self._frozen.discard(scope)
        app_state.name = name
        return app_state

    def _record_conflicting_decision(
        self,
        batch: TxnLogCommand,
        change: TxnLogChange,
        record: AppTxnLogState,
        when: LogCommandTimestamps,
    ) -> None:
        if not isinstance(change, Committed | Aborted):
            return
        known = record.find_transaction(change.incarnation, change.commit_epoch)
        if known is None:
            return
        content = self._state
        content.alarms_total += 1
        content.alarms.append(
            ConflictingDecisionAlarm(
                content.alarms_total,
                when.index,
                batch.scope,
                batch.app,
                change.incarnation,
                change.commit_epoch,
                known.decision,
                DECISIONS[type(change)],
                change.by,
                when.told_unix_ms,
            )
        )
        del content.alarms[: -limits.COORDINATOR_ALARMS_KEPT]

    def _sweep_expired_leases(self, log_time_ms: int) -> None:
        self._state.next_sweep_ms = log_time_ms + limits.COORDINATOR_SWEEP_MS
        for scope, record in [*self._state.apps.items()]:
            if record.find_expired_leases(log_time_ms):
                writable = self._get_app_state_for_update(scope, record.name)
                if writable is not None:
                    writable.drop_expired_leases(log_time_ms)

    def query(self, question: bytes) -> bytes:
        """Execute a query; see ``StateMachine``."""
        try:
            return encode_response(execute_query(self._state, decode_query(question)))
        except InvalidMessage as error:
            return encode_response(RejectionResponse(str(error)))

    def collect_metrics(self) -> dict[str, float]:
        """Return the transaction log's metrics for alerting.

        Names that end in ``_total`` are counters, and all other names are gauges. The method takes
        constant time per application, so it may be called several times a second.
        """
        records = self._state.apps.values()
        opened = [record.transactions[TxnCategory.OPEN] for record in records]
        # The first transaction in each dictionary is the oldest.
        begun = [next(iter(each.values())).begun_unix_ms for each in opened if each]
        return {
            "open_transactions": sum(map(len, opened)),
            "oldest_open_begun_timestamp_seconds": min(begun, default=0) / 1000,
            "heuristic_transactions": sum(
                len(record.transactions[TxnCategory.HEURISTIC]) for record in records
            ),
            "contradicted_decisions_total": self._state.alarms_total,
            "recorded_workers": sum(len(record.leases) for record in records),
        }

    def take_snapshot(self) -> Iterator[bytes]:
        """Return a snapshot of the current state, in chunks; see ``StateMachine``."""
        self._frozen = set(self._state.apps)
        content = self._state
        return encode_snapshot(replace(content, apps=dict(content.apps), alarms=[*content.alarms]))

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Restore the state from a snapshot; see ``StateMachine``."""
        self._state = read_snapshot(chunks)
        self._frozen = set()
