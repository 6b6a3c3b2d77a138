"""What outbox sinks of SQL databases share: the form of messages, and the tables beside the user's.

A message is msgpack: a version and *pieces*. A piece is rows with the same columns, or keys of rows
to be deleted. Values are plain msgpack types that the sink can write without further conversion.
Long yields become several messages, so that none comes near the brokers' bound.

The statements that read and change the tables of progress and of refused messages are here as well.
A subclass for a database adds how statements run, how transactions begin and end, and how rows are
written.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Any, Final

import msgspec

from onceflow.decisions.outbox import Progress
from onceflow.errors import LaterVersion, ParticipantUnavailable, RowsRefused, SerializationError
from onceflow.limits import OUTBOX_MESSAGE_BYTES_MAX, OUTBOX_UNTOLD_MAX
from onceflow.name_suffix import named
from onceflow.sinks.gid import checked_name, derived_name
from onceflow.sinks.outbox import OutboxRun, OutboxSink, ProgressMoved, RefusedMessage, on_refused
from onceflow.sinks.participant import EncodedRows
from onceflow.sinks.rows import key_columns

_VERSION: Final = 1
"""Grows when a field changes its meaning."""


class OutboxPiece(msgspec.Struct, array_like=True, frozen=True):
    """Rows with the same columns."""

    columns: tuple[str, ...]
    is_delete: bool
    rows: list[tuple[Any, ...]]


class _Message(msgspec.Struct, array_like=True, frozen=True):
    version: int
    pieces: list[OutboxPiece]


class _Versioned(msgspec.Struct, array_like=True, frozen=True):
    """A message of any version: what follows the version number is not decoded."""

    version: int


_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final = msgspec.msgpack.Decoder(_Message)
_VERSIONS: Final = msgspec.msgpack.Decoder(_Versioned)


def encode_rows(rows: Iterable[tuple[tuple[str, ...], bool, tuple[Any, ...]]]) -> EncodedRows:
    """Make messages of rows, given as (columns, whether it is a deletion, values).

    Raises:
        SerializationError: a value that is not of a plain type, or too large a number.
    """
    messages: list[bytes] = []
    pieces: list[OutboxPiece] = []
    count = bulk_bytes = 0
    for columns, is_delete, values in rows:
        count += 1
        row_bytes = sum([len(v) if type(v) in _SIZED else 9 for v in values])
        if pieces and bulk_bytes + row_bytes > OUTBOX_MESSAGE_BYTES_MAX:
            messages.append(_encoded(pieces))
            pieces, bulk_bytes = [], 0
        bulk_bytes += row_bytes
        last = pieces[-1] if pieces else None
        if last is None or last.columns != columns or last.is_delete is not is_delete:
            last = OutboxPiece(columns, is_delete, [])
            pieces.append(last)
        last.rows.append(values)
    if pieces:
        messages.append(_encoded(pieces))
    return EncodedRows(count, sum(map(len, messages)), messages)


def _encoded(pieces: list[OutboxPiece]) -> bytes:
    try:
        return _ENCODER.encode(_Message(_VERSION, pieces))
    except (OverflowError, TypeError, UnicodeEncodeError) as error:
        raise SerializationError(
            f"a value in a row cannot be serialized for the outbox: {error}. Convert the value "
            "before you yield it."
        ) from error


def decode_message(message: bytes) -> Sequence[OutboxPiece]:
    try:
        version = _VERSIONS.decode(message).version
        if version > _VERSION:
            raise LaterVersion(
                f"An outbox message has format version {version}, but this version of onceflow "
                f"supports only up to {_VERSION}. The message stays in Kafka; this worker has "
                "applied neither it nor any later message. Run the version of onceflow that wrote "
                "it, or a later one."
            )
        return _DECODER.decode(message).pieces
    except msgspec.DecodeError as error:
        raise SerializationError(f"not a valid outbox message: {error}") from error


def readable(message: bytes) -> bytes:
    """Return a message as JSON for people, bytes in base64; "" if it cannot be read here."""
    try:
        return msgspec.json.encode(decode_message(message))
    except (LaterVersion, SerializationError):
        return b""


_SIZED: Final = frozenset({str, bytes})


class SqlOutbox(OutboxSink):
    """Keeps progress and refused messages in two tables beside the user's."""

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
        self.name = derived_name(prefix, table) if name is None else checked_name(name)
        self.label = self._table = named(table)
        self.on_error = on_refused(on_error)
        self.where = self._place = place
        self._key = key_columns(key, table, create_table)
        self._create_table = create_table
        self._scope = ""
        self._progress_table = "onceflow_progress"
        self._refused_table = "onceflow_refused"

    @abstractmethod
    def _answer(self, statement: str, values: Sequence[object]) -> list[tuple[Any, ...]]:
        """Run a statement in a transaction of its own, and return its rows.

        In this method and in ``_change``, ``?`` stands for a value.
        """

    @abstractmethod
    def _change(self, statement: str, values: Sequence[object]) -> int:
        """Run a statement in the open transaction, and return how many rows it changed."""

    @abstractmethod
    def _apply(self, run: OutboxRun) -> None:
        """Write the rows of a run in the open transaction."""

    @abstractmethod
    def _abandon(self) -> None:
        """Roll back the open transaction, if there is one."""

    def progress(self) -> dict[int, Progress]:
        rows = self._answer(
            f"SELECT number, topic_id, next_offset FROM {self._progress_table}"
            " WHERE scope = ? AND sink = ?",
            [self._scope, self.name],
        )
        return {number: Progress(topic_id, offset) for number, topic_id, offset in rows}

    def _write_runs(self, runs: Sequence[OutboxRun]) -> None:
        """Move the progress rows, then write the rows, in the open transaction.

        Progress rows are locked in the order of their partitions, so that two workers never wait
        for each other.
        """
        for run in sorted(runs, key=lambda run: run.number):
            self._move(run)
        for run in runs:
            if run.refusal is None:
                self._apply(run)
            else:
                self._keep_aside(run, run.refusal)

    def _move(self, run: OutboxRun) -> None:
        """Change the progress row from the expected offset to the next one."""
        row = [self._scope, self.name, run.number, run.topic_id]
        if run.expected is None:
            changed = self._change(
                f"INSERT INTO {self._progress_table} (scope, sink, number, topic_id, next_offset)"
                " VALUES (?, ?, ?, ?, ?) ON CONFLICT DO NOTHING",
                [*row, run.next_offset],
            )
        else:
            changed = self._change(
                f"UPDATE {self._progress_table} SET next_offset = ? WHERE scope = ? AND sink = ?"
                " AND number = ? AND topic_id = ? AND next_offset = ?",
                [run.next_offset, *row, run.expected],
            )
        if changed != 1:
            self._abandon()
            raise ProgressMoved(
                f"the progress row in {self._place} for partition {run.number} of the outbox of "
                f"{self.name} is not at the expected offset {run.expected}: another worker is "
                "applying this partition. No rows were written twice."
            )

    def _keep_aside(self, run: OutboxRun, refusal: str) -> None:
        place = [self._scope, self.name, run.topic_id, run.number, run.offsets[0]]
        self._change(
            f"INSERT INTO {self._refused_table}"
            " (scope, sink, topic_id, number, log_offset, error, message)"
            " VALUES (?, ?, ?, ?, ?, ?, ?)",
            [*place, refusal.replace("\0", ""), run.messages[0]],
        )

    def untold(self, numbers: AbstractSet[int]) -> list[RefusedMessage]:
        if not numbers:
            return []
        # Numbers stand in the text, because SQLite bounds how many values a statement has.
        ours = ", ".join(str(int(number)) for number in sorted(numbers))
        rows = self._answer(
            f"SELECT topic_id, number, log_offset, error, message FROM {self._refused_table}"
            f" WHERE scope = ? AND sink = ? AND NOT is_told AND number IN ({ours})"
            " ORDER BY number, log_offset LIMIT ?",
            [self._scope, self.name, OUTBOX_UNTOLD_MAX],
        )
        return [RefusedMessage(*row) for row in rows]

    def told(self, messages: Sequence[RefusedMessage]) -> None:
        if not messages:
            return
        places = " OR ".join(["(topic_id = ? AND number = ? AND log_offset = ?)"] * len(messages))
        self._answer(
            f"UPDATE {self._refused_table} SET is_told = true"
            f" WHERE scope = ? AND sink = ? AND ({places})",
            [self._scope, self.name, *[part for each in messages for part in each.place]],
        )

    def delete_bookkeeping(self) -> bool:
        for table in (self._progress_table, self._refused_table):
            statement = f"DELETE FROM {table} WHERE scope = ? AND sink = ?"
            self._answer(statement, [self._scope, self.name])
        return True

    def _refused(self, why: object, culprit: int | None) -> RowsRefused:
        return RowsRefused(
            f"{self._place} rejected a row for table {self._table}: {why}. No rows of the same "
            "batch were written.",
            culprit=culprit,
        )

    def _unavailable(self, why: object) -> ParticipantUnavailable:
        return ParticipantUnavailable(
            f"an operation on {self._place} failed: {why}. No data is lost: the rows stay in "
            "Kafka, and the operation will be retried."
        )
