"""The replicated state machine of the register; see ``onceflow_consensus.state_machine``.

Its state follows from its commands and the time of the log alone. ``app_record`` has the state of
each application; this module has the applications, the alarms, the queries and the snapshots.

- Commands whose texts, lists or numbers are too large are refused. Members with different bounds
  would diverge, so a change of a bound raises ``vocabulary.FORMAT_VERSION``.
- A query runs between batches of commands and must not hold them up, so long answers have pages.
- A snapshot is a stream of chunks. A header says which machine and which version of the format
  wrote it, and how many rows follow; each chunk after it holds rows of one kind, of one
  application. A program reads the versions up to its own and refuses later ones, because it would
  lose the rows that it does not know.
- A snapshot takes the records as they are. One that changes afterwards is copied first, so that
  taking a snapshot costs nothing but the list of applications.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from enum import IntEnum
from typing import Any, TypeVar

import msgspec

from onceflow import limits
from onceflow.coordinator.app_state import DECISIONS, AppRecord, Content, When, standing_of
from onceflow.coordinator.messages import (
    Aborted,
    Alarm,
    Alarms,
    Answer,
    Apps,
    AppSummary,
    Begun,
    Change,
    ChangeResult,
    Committed,
    Declined,
    Ended,
    Heuristic,
    Lease,
    Leased,
    Left,
    ListAlarms,
    ListApps,
    ListOffsets,
    ListTransactions,
    ListWorkers,
    NotUnderstood,
    Observed,
    OffsetNote,
    Offsets,
    OffsetsMoved,
    Outcomes,
    Prepared,
    Query,
    ShowTransaction,
    Told,
    Transaction,
    TransactionRow,
    Transactions,
    TxnStanding,
    WorkerRow,
    Workers,
    decode_command,
    decode_query,
    encode_answer,
)
from onceflow_consensus.errors import SnapshotUnreadable
from onceflow_consensus.limits import SNAPSHOT_CHUNK_BYTES

_NUMBER_MAX = (1 << 63) - 1
"""Offsets, commit epochs and wall clocks fit 64 bits."""


def fault_of(told: Told) -> str | None:
    """Return why a command is declined, None if it is within all bounds."""
    if len(told.changes) > limits.COORDINATOR_CHANGES_MAX:
        return f"a command can have at most {limits.COORDINATOR_CHANGES_MAX} changes"
    faults = [*_name("scope", told.scope), *_name("app", told.app), *_number(told.told_unix_ms)]
    for change in told.changes:
        faults.extend(_faults(change))
        if faults:
            return f"{type(change).__name__}: {faults[0]}"
    return faults[0] if faults else None


def _faults(change: Change) -> Iterator[str]:
    if isinstance(change, Observed):
        return
    yield from _name("incarnation", change.incarnation)
    if isinstance(change, Leased):
        yield from (*_text(change.worker + change.host), *_number(change.pid))
        yield from _lease(change.lease_ms)
    elif not isinstance(change, Left):
        yield from _number(change.commit_epoch)
        yield from _faults_of_epoch(change)


def _faults_of_epoch(
    change: Begun | Prepared | Committed | Aborted | Ended | Heuristic | OffsetsMoved,
) -> Iterator[str]:
    match change:
        case Begun():
            yield from _partitions(sum(len(numbers) for _, numbers in change.partitions))
            yield from _participants(change.participants)
        case Prepared():
            yield from _partitions(sum(len(numbers) for _, numbers in change.partitions))
            yield from _participants([name for branch in change.branches for name in branch])
            yield from _text(change.marker)
        case Committed():
            yield from _text(change.marker + change.by)
        case Aborted():
            yield from _text(change.by)
        case Heuristic():
            yield from _participants([change.participant])
            yield from _text(change.detail + change.by)
        case OffsetsMoved():
            yield from (*_text(change.marker), *_partitions(len(change.rows)))
            for topic, number, offset in change.rows:
                yield from (*_name("topic", topic), *_number(number), *_number(offset))
        case Ended():
            pass


def _name(what: str, value: str) -> Iterator[str]:
    if not 0 < len(value.encode()) <= limits.COORDINATOR_NAME_BYTES_MAX:
        yield f"{what} must be 1 to {limits.COORDINATOR_NAME_BYTES_MAX} bytes long"


def _text(value: str) -> Iterator[str]:
    if len(value.encode()) > limits.COORDINATOR_TEXT_BYTES_MAX:
        yield f"a string can be at most {limits.COORDINATOR_TEXT_BYTES_MAX} bytes long"


def _number(value: int) -> Iterator[str]:
    if not 0 <= value <= _NUMBER_MAX:
        yield f"{value} is not an integer from 0 to 2^63 - 1"


def _partitions(count: int) -> Iterator[str]:
    if count > limits.COORDINATOR_PARTITIONS_MAX:
        yield f"at most {limits.COORDINATOR_PARTITIONS_MAX} partitions are allowed"


def _participants(names: list[str]) -> Iterator[str]:
    # A branch is two names, its participant's and its own.
    if len(names) > 2 * limits.COORDINATOR_PARTICIPANTS_MAX:
        yield f"at most {limits.COORDINATOR_PARTICIPANTS_MAX} participants are allowed"
    for name in names:
        yield from _name("the name of a participant or branch", name)


def _lease(lease_ms: int) -> Iterator[str]:
    least_ms, most_ms = limits.COORDINATOR_LEASE_MS_MIN, limits.COORDINATOR_LEASE_MS_MAX
    if not least_ms <= lease_ms <= most_ms:
        yield f"a lease must last {least_ms} to {most_ms} ms"


_ANSWERS = msgspec.msgpack.Encoder()

Row = TypeVar("Row")


def answer_query(content: Content, query: Query) -> Answer:
    match query:
        case ListTransactions():
            rows, more = _page(_transactions(content, query), query.limit)
            return Transactions(rows, more)
        case ShowTransaction():
            return _show(content, query)
        case ListOffsets():
            record = content.apps.get(query.scope)
            known = {} if record is None else record.offsets
            offsets = (known[key] for key in sorted(known) if key > query.after)
            return Offsets(*_page(offsets, query.limit))
        case ListWorkers():
            return Workers([*_workers(content, query.of)], content.log_time_ms)
        case ListAlarms():
            alarms = (each for each in content.alarms if each.sequence > query.after)
            return Alarms(*_page(alarms, query.limit), content.alarms_total)
        case ListApps():
            return Apps([_summary(record) for record in _apps(content, "")])


def _apps(content: Content, of: str) -> list[AppRecord]:
    """Return the records of the applications with that scope or name, by scope."""
    return [
        record for scope, record in sorted(content.apps.items()) if of in ("", scope, record.name)
    ]


def _transactions(content: Content, query: ListTransactions) -> Iterator[TransactionRow]:
    scope_after, sequence_after = query.after
    for record in _apps(content, query.of):
        if record.scope < scope_after:
            continue
        after = sequence_after if record.scope == scope_after else 0
        for each in record.transactions[query.standing].values():
            if each.sequence > after:
                yield TransactionRow(record.scope, record.name, query.standing, each)


def _show(content: Content, query: ShowTransaction) -> Transactions:
    rows: list[TransactionRow] = []
    is_forgotten = False
    for record in _apps(content, query.of):
        found = record.find(query.incarnation, query.commit_epoch)
        if found is not None:
            rows.append(TransactionRow(record.scope, record.name, standing_of(found), found))
        elif record.is_forgotten(query.incarnation, query.commit_epoch):
            is_forgotten = True
    return Transactions(rows, more=False, is_forgotten=is_forgotten)


def _workers(content: Content, of: str) -> Iterator[WorkerRow]:
    for record in _apps(content, of):
        for lease in record.leases.values():
            if lease.expires_log_ms > content.log_time_ms:
                yield WorkerRow(record.scope, record.name, lease)


def _summary(record: AppRecord) -> AppSummary:
    transactions = record.transactions
    return AppSummary(
        record.scope,
        record.name,
        len(transactions[TxnStanding.OPEN]),
        len(transactions[TxnStanding.HEURISTIC]),
        len(transactions[TxnStanding.ENDED]),
        len(record.offsets),
        len(record.leases),
    )


def _page(rows: Iterable[Row], limit: int) -> tuple[list[Row], bool]:
    """Return the first rows, as many as fit on a page, and whether others follow."""
    taken: list[Row] = []
    taken_bytes = 0
    for row in rows:
        if len(taken) >= min(max(1, limit), limits.COORDINATOR_PAGE_ROWS_MAX):
            return taken, True
        if taken_bytes >= limits.COORDINATOR_PAGE_BYTES_MAX:
            return taken, True
        taken.append(row)
        taken_bytes += len(_ANSWERS.encode(row))
    return taken, False


MACHINE = "onceflow coordinator"
"""First field of a header: the name of the machine that wrote the snapshot."""

STATE_VERSION = 1


class _Header(msgspec.Struct, array_like=True, frozen=True, gc=False):
    machine: str
    version: int
    log_time_ms: int
    next_sweep_ms: int
    alarms_total: int
    apps: list[tuple[str, str, int]]
    rows: int


class _Kind(IntEnum):
    ALARMS = 1
    TRANSACTIONS = 2
    OFFSETS = 3
    LEASES = 4
    FORGOTTEN = 5


class _Chunk(msgspec.Struct, array_like=True, frozen=True, gc=False):
    kind: _Kind
    scope: str
    rows: list[msgspec.Raw]


class _Forgotten(msgspec.Struct, array_like=True, frozen=True, gc=False):
    incarnation: str
    commit_epoch: int


_ENCODER = msgspec.msgpack.Encoder()
_HEADERS = msgspec.msgpack.Decoder(_Header)
_CHUNKS = msgspec.msgpack.Decoder(_Chunk)
_ROWS: dict[_Kind, msgspec.msgpack.Decoder[Any]] = {
    _Kind.ALARMS: msgspec.msgpack.Decoder(Alarm),
    _Kind.TRANSACTIONS: msgspec.msgpack.Decoder(Transaction),
    _Kind.OFFSETS: msgspec.msgpack.Decoder(OffsetNote),
    _Kind.LEASES: msgspec.msgpack.Decoder(Lease),
    _Kind.FORGOTTEN: msgspec.msgpack.Decoder(_Forgotten),
}
_Row = Alarm | Transaction | OffsetNote | Lease | _Forgotten


def snapshot_chunks(content: Content) -> Iterator[bytes]:
    """Yield the chunks of a state that does not change any more."""
    sections = [*_sections(content)]
    yield _ENCODER.encode(
        _Header(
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
        for some in _filled(rows):
            yield _ENCODER.encode(_Chunk(kind, scope, some))


def _sections(content: Content) -> Iterator[tuple[_Kind, str, list[_Row]]]:
    yield _Kind.ALARMS, "", [*content.alarms]
    for scope, record in content.apps.items():
        for transactions in record.transactions.values():
            yield _Kind.TRANSACTIONS, scope, [*transactions.values()]
        yield _Kind.OFFSETS, scope, [*record.offsets.values()]
        yield _Kind.LEASES, scope, [*record.leases.values()]
        yield _Kind.FORGOTTEN, scope, [_Forgotten(*item) for item in record.forgotten.items()]


def _filled(rows: list[_Row]) -> Iterator[list[msgspec.Raw]]:
    """Yield the encoded rows, about a chunk at a time."""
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


def read_snapshot(chunks: Iterable[bytes]) -> Content:
    """Return the state that chunks hold."""
    source = iter(chunks)
    try:
        header = _HEADERS.decode(next(source, b""))
        _check(header)
        content = Content(header.log_time_ms, header.next_sweep_ms, header.alarms_total)
        for scope, name, moves in header.apps:
            content.apps[scope] = AppRecord(scope, name, moves)
        count = 0
        for piece in source:
            chunk = _CHUNKS.decode(piece)
            decode = _ROWS[chunk.kind].decode
            for row in chunk.rows:
                _take(content, chunk.scope, decode(row))
            count += len(chunk.rows)
    except (msgspec.DecodeError, KeyError) as error:
        raise SnapshotUnreadable(f"it is damaged: {error}") from error
    if count != header.rows:
        raise SnapshotUnreadable(f"it has {count} of {header.rows} rows")
    return content


def _check(header: _Header) -> None:
    if header.machine != MACHINE:
        raise SnapshotUnreadable(f"it holds {header.machine!r}, not {MACHINE!r}")
    if not 1 <= header.version <= STATE_VERSION:
        raise SnapshotUnreadable(
            f"it has format {header.version}, but this onceflow version reads formats up to "
            f"{STATE_VERSION}. Nothing was changed. Start the node with the version that wrote it."
        )


def _take(content: Content, scope: str, row: _Row) -> None:
    if isinstance(row, Alarm):
        content.alarms.append(row)
        return
    record = content.apps[scope]
    match row:
        case Transaction():
            key = (row.incarnation, row.commit_epoch)
            record.transactions[standing_of(row)][key] = row
        case OffsetNote():
            record.offsets[row.topic, row.number] = row
        case Lease():
            record.leases[row.incarnation] = row
        case _Forgotten():
            record.forgotten[row.incarnation] = row.commit_epoch


class CoordinatorMachine:
    """The register of one replica."""

    def __init__(self) -> None:
        self._content = Content()
        # Scopes of records that a snapshot may still read: copied before they are changed.
        self._frozen: set[str] = set()

    def apply_batch(self, index: int, log_time_ms: int, commands: Sequence[bytes]) -> list[bytes]:
        """Apply commands in order; see ``StateMachine``."""
        self._content.log_time_ms = log_time_ms
        if log_time_ms >= self._content.next_sweep_ms:
            self._sweep(log_time_ms)
        responses: list[bytes] = []
        for payload in commands:
            try:
                told = decode_command(payload)
            except NotUnderstood as error:
                responses.append(encode_answer(Declined(str(error))))
                continue
            responses.append(encode_answer(self._apply(told, index)))
        return responses

    def _apply(self, told: Told, index: int) -> Outcomes | Declined:
        fault = fault_of(told)
        if fault is not None:
            return Declined(fault)
        record = self._writable(told.scope, told.app)
        if record is None:
            return Declined(f"at most {limits.COORDINATOR_APPS_MAX} applications can be recorded")
        when = When(index, self._content.log_time_ms, told.told_unix_ms)
        outcomes: list[ChangeResult] = []
        for change in told.changes:
            outcome = record.apply(change, when)
            if outcome is ChangeResult.CONTRADICTS:
                self._alarm(told, change, record, when)
            outcomes.append(outcome)
        return Outcomes(outcomes)

    def _writable(self, scope: str, name: str) -> AppRecord | None:
        """Return the record to change; None if there is none and there is no room for it."""
        apps = self._content.apps
        record = apps.get(scope)
        if record is None:
            if len(apps) >= limits.COORDINATOR_APPS_MAX:
                return None
            record = apps[scope] = AppRecord(scope, name)
        elif scope in self._frozen:
            record = apps[scope] = record.copy()
            self._frozen.discard(scope)
        record.name = name
        return record

    def _alarm(self, told: Told, change: Change, record: AppRecord, when: When) -> None:
        if not isinstance(change, Committed | Aborted):
            return
        known = record.find(change.incarnation, change.commit_epoch)
        if known is None:
            return
        content = self._content
        content.alarms_total += 1
        content.alarms.append(
            Alarm(
                content.alarms_total,
                when.index,
                told.scope,
                told.app,
                change.incarnation,
                change.commit_epoch,
                known.decision,
                DECISIONS[type(change)],
                change.by,
                when.told_unix_ms,
            )
        )
        del content.alarms[: -limits.COORDINATOR_ALARMS_KEPT]

    def _sweep(self, log_time_ms: int) -> None:
        self._content.next_sweep_ms = log_time_ms + limits.COORDINATOR_SWEEP_MS
        for scope, record in [*self._content.apps.items()]:
            if record.expired(log_time_ms):
                writable = self._writable(scope, record.name)
                if writable is not None:
                    writable.expire(log_time_ms)

    def query(self, question: bytes) -> bytes:
        """Answer a query; see ``StateMachine``."""
        try:
            return encode_answer(answer_query(self._content, decode_query(question)))
        except NotUnderstood as error:
            return encode_answer(Declined(str(error)))

    def numbers(self) -> dict[str, float]:
        """Return what is worth an alarm, by name: counters end in ``_total``, the rest are gauges.

        Costs a look at each application, so it may be called several times a second.
        """
        records = self._content.apps.values()
        opened = [record.transactions[TxnStanding.OPEN] for record in records]
        # The first transaction in each dictionary is the oldest.
        begun = [next(iter(each.values())).begun_unix_ms for each in opened if each]
        return {
            "open_transactions": sum(map(len, opened)),
            "oldest_open_begun_timestamp_seconds": min(begun, default=0) / 1000,
            "heuristic_transactions": sum(
                len(record.transactions[TxnStanding.HEURISTIC]) for record in records
            ),
            "contradicted_decisions_total": self._content.alarms_total,
            "recorded_workers": sum(len(record.leases) for record in records),
        }

    def take_snapshot(self) -> Iterator[bytes]:
        """Return the present state in chunks; see ``StateMachine``."""
        self._frozen = set(self._content.apps)
        content = self._content
        return snapshot_chunks(replace(content, apps=dict(content.apps), alarms=[*content.alarms]))

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the state by that of a snapshot; see ``StateMachine``."""
        self._content = read_snapshot(chunks)
        self._frozen = set()
