"""The message format and the bookkeeping that all SQL outbox sinks share.

An outbox message is encoded with msgpack. It has a version and a list of row groups. A row group
holds either rows with the same columns, or the keys of rows to delete. The values are plain msgpack
types, which the sink can write without further conversion. A large yielded value is split into
several messages, so that no message comes near the brokers' size limit.

This module also has the SQL statements for two bookkeeping tables. One table stores the applied
outbox offsets, and the other table stores the rejected messages. The subclass for each database
runs the statements, begins and ends transactions, and writes the rows.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Any, Final

import msgspec

from onceflow.decisions.outbox_progress import Progress
from onceflow.errors import (
    DataAtRisk,
    LaterVersion,
    ParticipantUnavailable,
    RowsRefused,
    SerializationError,
)
from onceflow.limits import OUTBOX_MESSAGE_BYTES_MAX, OUTBOX_UNTOLD_MAX
from onceflow.output_name_suffix import add_name_suffix
from onceflow.sinks.gid import derive_sink_name, validate_sink_name
from onceflow.sinks.outbox import (
    OutboxRun,
    OutboxSink,
    ProgressChanges,
    ProgressMoved,
    RefusedMessage,
    parse_on_error_policy,
)
from onceflow.sinks.participant import EncodedRows
from onceflow.sinks.row_conversion import (
    OptionalFields,
    resolve_key_columns,
    show_sql_only_values,
)
from onceflow.sinks.sql_table import (
    SqlTableSink,
    UncheckedRows,
    measure_optional_bytes,
)

_VERSION: Final = 1
"""The version of the message format; incremented when a field changes its meaning."""


class OutboxRowGroup(msgspec.Struct, array_like=True, frozen=True):
    """A group of consecutive rows with the same columns, within an outbox message.

    If ``is_delete`` is true, each row holds the key of a database row to delete.
    """

    columns: tuple[str, ...]
    is_delete: bool
    rows: list[tuple[Any, ...]]


class OutboxMessage(msgspec.Struct, array_like=True, frozen=True):
    """A decoded outbox message. Readers ignore trailing fields that they do not know."""

    version: int
    pieces: list[OutboxRowGroup] | None
    """None if the rows are unchecked. A release without unchecked rows rejects such a message."""
    type_codes: tuple[str, ...] = ()
    """For each of ``pieces``, the PostgreSQL types for which its values are encoded, if known."""
    unchecked: tuple[OutboxRowGroup, ...] = ()
    optional: dict[int, OptionalFields] = msgspec.field(default_factory=dict[int, OptionalFields])
    """The optional fields of rows, by the index of the row in this message."""

    @property
    def unchecked_rows(self) -> UncheckedRows:
        return UncheckedRows(
            [(each.columns, each.is_delete, row) for each in self.unchecked for row in each.rows],
            self.optional,
        )


class _MessageVersion(msgspec.Struct, array_like=True, frozen=True):
    """The version number at the start of an outbox message.

    Decoding only this field works for messages of every format version.
    """

    version: int


_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final = msgspec.msgpack.Decoder(OutboxMessage)
_VERSIONS: Final = msgspec.msgpack.Decoder(_MessageVersion)


def encode_outbox_messages(
    rows: Iterable[tuple[tuple[str, ...], bool, tuple[Any, ...]]],
    to_fields: Callable[[list[OutboxRowGroup]], tuple[object, ...]] = lambda pieces: (pieces,),
    optional: Mapping[int, OptionalFields] | None = None,
) -> EncodedRows:
    """Encode rows as outbox messages.

    Each row is a tuple of its column names, whether it is a deletion, and its values.
    ``to_fields`` returns the fields of an `OutboxMessage` that follow the version.
    ``optional`` has the optional fields of rows, by their index in ``rows``.

    Raises:
        SerializationError: a value is not a plain msgpack type, or a number is too large.
    """
    messages: list[bytes] = []
    pieces: list[OutboxRowGroup] = []
    in_message: dict[int, OptionalFields] = {}
    count = first = bulk_bytes = 0
    for columns, is_delete, values in rows:
        row_bytes = sum([len(v) if type(v) in _SIZED else 9 for v in values])
        if fields := optional.get(count) if optional else None:
            row_bytes += measure_optional_bytes(fields)
        if pieces and bulk_bytes + row_bytes > OUTBOX_MESSAGE_BYTES_MAX:
            messages.append(_encode_message(to_fields(pieces), in_message))
            pieces, in_message, first, bulk_bytes = [], {}, count, 0
        if fields:
            in_message[count - first] = fields
        count += 1
        bulk_bytes += row_bytes
        last = pieces[-1] if pieces else None
        if last is None or last.columns != columns or last.is_delete is not is_delete:
            last = OutboxRowGroup(columns, is_delete, [])
            pieces.append(last)
        last.rows.append(values)
    if pieces:
        messages.append(_encode_message(to_fields(pieces), in_message))
    return EncodedRows(count, sum(map(len, messages)), messages)


def encode_unchecked_messages(unchecked: UncheckedRows) -> EncodedRows:
    return encode_outbox_messages(
        unchecked.rows, lambda pieces: (None, (), pieces), unchecked.optional
    )


def _encode_message(fields: tuple[Any, ...], optional: dict[int, OptionalFields]) -> bytes:
    try:
        if optional:
            return _ENCODER.encode(OutboxMessage(_VERSION, *fields, optional=optional))
        return _ENCODER.encode((_VERSION, *fields))
    except (OverflowError, TypeError, UnicodeEncodeError) as error:
        raise SerializationError(
            f"a value in a row cannot be serialized for the outbox: {error}. Convert the value "
            "before you yield it."
        ) from error


def decode_outbox_message(message: bytes) -> Sequence[OutboxRowGroup]:
    """Return a message's rows. Unchecked rows have the Python values that the agent yielded."""
    found = read_outbox_message(message)
    if found.pieces is not None:
        return found.pieces
    rows = found.unchecked_rows.unpack_values()
    return [
        OutboxRowGroup(columns, is_delete, [tuple(map(show_sql_only_values, row))])
        for columns, is_delete, row in rows
    ]


def read_outbox_message(message: bytes) -> OutboxMessage:
    try:
        version = _VERSIONS.decode(message).version
        if version > _VERSION:
            raise LaterVersion(
                f"An outbox message has format version {version}, but this version of onceflow "
                f"supports only up to {_VERSION}. The message stays in Kafka; this worker has "
                "applied neither it nor any later message. Run the version of onceflow that wrote "
                "it, or a later one."
            )
        return _DECODER.decode(message)
    except msgspec.DecodeError as error:
        raise SerializationError(f"not a valid outbox message: {error}") from error


def outbox_message_to_json(message: bytes) -> bytes:
    """Convert an outbox message to human-readable JSON, with bytes in base64.

    The result is empty if the message cannot be decoded.
    """
    try:
        return msgspec.json.encode(decode_outbox_message(message))
    except LaterVersion, SerializationError, TypeError:
        return b""


_SIZED: Final = frozenset({str, bytes})


class SqlOutbox(OutboxSink, SqlTableSink):
    """The base class of outbox sinks for SQL databases.

    It keeps the applied outbox offsets in one table, and the rejected messages in another table.
    """

    def __init__(
        self,
        prefix: str,
        place: str,
        *,
        table: str,
        key: Sequence[str] | None,
        create_table: Mapping[str, str] | None,
        name: str | None,
        on_error: str,
    ) -> None:
        self.name = derive_sink_name(prefix, table) if name is None else validate_sink_name(name)
        self.label = self._table = add_name_suffix(table)
        self.on_error = parse_on_error_policy(on_error)
        self.where = self._place = place
        self._key = resolve_key_columns(key, table, create_table)
        self._create_table = create_table
        self._scope = ""
        self._progress_table = "onceflow_progress"
        self._rejected_table = "onceflow_refused"

    @abstractmethod
    def _execute_in_own_transaction(
        self, statement: str, values: Sequence[object]
    ) -> list[tuple[Any, ...]]:
        """Run a statement in a separate transaction, and return the result rows.

        The statement uses ``?`` as the placeholder for a value, as in ``_execute_update``.
        """

    @abstractmethod
    def _execute_update(self, statement: str, values: Sequence[object]) -> int:
        """Run a statement in the open transaction, and return how many rows it changed."""

    @abstractmethod
    def _write_message_batch(self, run: OutboxRun) -> None:
        """Write the rows of consecutive outbox messages in the open transaction."""

    @abstractmethod
    def _roll_back_write(self) -> None:
        """Roll back the open transaction, if there is one."""

    @abstractmethod
    def _is_missing_table_error(self, error: BaseException | None) -> bool:
        """Return whether an error of the driver says that a table does not exist."""

    def progress(self) -> dict[int, Progress]:
        key = self._scope, self.name
        return self._select_progress("WHERE scope = ? AND sink = ?", key).get(key, {})

    def read_all_progress(self) -> dict[tuple[str, str], dict[int, Progress]]:
        return self._select_progress("", ())

    def _select_progress(
        self, condition: str, values: Sequence[object]
    ) -> dict[tuple[str, str], dict[int, Progress]]:
        try:
            rows = self._execute_in_own_transaction(
                "SELECT scope, sink, number, topic_id, next_offset"
                f" FROM {self._progress_table} {condition}",
                values,
            )
        except ParticipantUnavailable as error:
            if not self._is_missing_table_error(error.__cause__):
                raise
            raise DataAtRisk(
                f"The table onceflow_progress has disappeared from {self._place}, so it is unknown "
                "which rows the database has. No more rows will be written. Restore the table, or "
                "follow 'onceflow docs disaster-recovery'."
            ) from error
        found: dict[tuple[str, str], dict[int, Progress]] = {}
        for scope, sink, number, topic_id, offset in rows:
            found.setdefault((scope, sink), {})[number] = Progress(topic_id, offset)
        return found

    def replace_progress(self, number: int, expected: Progress | None, new: Progress) -> bool:
        self._execute_in_own_transaction(*self._build_progress_update(number, expected, new))
        return True

    def replace_many_progress(self, changes: ProgressChanges) -> bool:
        """Create the missing rows in one transaction, so that a failover keeps all or none."""
        if missing := {n: new for n, (expected, new) in changes.items() if expected is None}:
            self._execute_in_own_transaction(*self._build_progress_insert(missing))
        return super().replace_many_progress({n: changes[n] for n in changes if n not in missing})

    def _build_progress_insert(self, rows: Mapping[int, Progress]) -> tuple[str, list[object]]:
        """Return the statement and the values that create those of these rows that are missing."""
        # In partition order, so that two workers cannot deadlock.
        values = [each for n in sorted(rows) for each in (*rows[n], self._scope, self.name, n)]
        return (
            f"INSERT INTO {self._progress_table} (topic_id, next_offset, scope, sink, number)"
            f" VALUES {', '.join(['(?, ?, ?, ?, ?)'] * len(rows))} ON CONFLICT DO NOTHING"
        ), [*values]

    def _build_progress_update(
        self, number: int, expected: Progress | None, new: Progress
    ) -> tuple[str, list[object]]:
        """Return the statement and the values for a compare-and-set of a progress row."""
        if expected is None:
            return self._build_progress_insert({number: new})
        values: list[object] = [*new, self._scope, self.name, number, *expected]
        return (
            f"UPDATE {self._progress_table} SET topic_id = ?, next_offset = ? WHERE scope = ?"
            " AND sink = ? AND number = ? AND topic_id = ? AND next_offset = ?"
        ), values

    def _write_batches_and_offsets(self, runs: Sequence[OutboxRun]) -> None:
        """Write batches of outbox messages and their new offsets in the open transaction."""
        # Locking the offsets first, in partition order, keeps two workers from deadlocking.
        for run in sorted(runs, key=lambda run: run.number):
            self._advance_stored_offset(run)
        for run in runs:
            if run.refusal is None:
                self._write_message_batch(run)
            else:
                self._store_rejected_message(run, run.refusal)

    def _advance_stored_offset(self, run: OutboxRun) -> None:
        """Advance the outbox offset that the database stores for a partition.

        Raise `ProgressMoved` if the stored offset is not the expected one.
        """
        expected = None if run.expected is None else Progress(run.topic_id, run.expected)
        new = Progress(run.topic_id, run.next_offset)
        if self._execute_update(*self._build_progress_update(run.number, expected, new)) != 1:
            self._roll_back_write()
            raise ProgressMoved(
                f"the progress row in {self._place} for partition {run.number} of the outbox of "
                f"{self.name} is not at the expected offset {run.expected}: another worker is "
                "applying this partition, or the database has lost commits. No rows were written "
                "twice."
            )

    def _store_rejected_message(self, run: OutboxRun, reason: str) -> None:
        location = [self._scope, self.name, run.topic_id, run.number, run.offsets[0]]
        self._execute_update(
            f"INSERT INTO {self._rejected_table}"
            " (scope, sink, topic_id, number, log_offset, error, message)"
            " VALUES (?, ?, ?, ?, ?, ?, ?) ON CONFLICT DO NOTHING",
            [*location, reason.replace("\0", ""), run.messages[0]],
        )

    def untold(self, numbers: AbstractSet[int]) -> list[RefusedMessage]:
        if not numbers:
            return []
        # The numbers are inlined, because SQLite limits the parameters of a statement.
        ours = ", ".join(str(int(number)) for number in sorted(numbers))
        rows = self._execute_in_own_transaction(
            f"SELECT topic_id, number, log_offset, error, message FROM {self._rejected_table}"
            f" WHERE scope = ? AND sink = ? AND NOT is_told AND number IN ({ours})"
            " ORDER BY number, log_offset LIMIT ?",
            [self._scope, self.name, OUTBOX_UNTOLD_MAX],
        )
        return [RefusedMessage(*row) for row in rows]

    def told(self, messages: Sequence[RefusedMessage]) -> None:
        if not messages:
            return
        places = " OR ".join(["(topic_id = ? AND number = ? AND log_offset = ?)"] * len(messages))
        self._execute_in_own_transaction(
            f"UPDATE {self._rejected_table} SET is_told = true"
            f" WHERE scope = ? AND sink = ? AND ({places})",
            [self._scope, self.name, *[part for each in messages for part in each.place]],
        )

    def delete_bookkeeping(self) -> bool:
        for table in (self._progress_table, self._rejected_table):
            statement = f"DELETE FROM {table} WHERE scope = ? AND sink = ?"
            self._execute_in_own_transaction(statement, [self._scope, self.name])
        return True

    def _build_rows_rejected_error(self, why: object, culprit: int | None) -> RowsRefused:
        return RowsRefused(
            f"{self._place} rejected a row for table {self._table}: {why}. No rows of the same "
            "batch were written.",
            culprit=culprit,
        )

    def _build_unavailable_error(self, why: object) -> ParticipantUnavailable:
        return ParticipantUnavailable(
            f"an operation on {self._place} failed: {why}. No data is lost: the rows stay in "
            "Kafka, and the operation will be retried."
        )
