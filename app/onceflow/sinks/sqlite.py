"""SQLite as an outbox sink: rows and progress in one transaction of a file on this host.

Decided here: the file is in WAL mode, so that readers never wait for the applier nor it for them,
and synchronous, so that committed rows survive a power cut. The first statement after ``BEGIN
IMMEDIATE`` changes the progress row: of two appliers one locks the file, and the other then finds
the row changed.

SQLite has integers of 64 bits, floats, texts and blobs. Other Python values become a text that
sorts and reads well; a value that SQLite would change is refused. For that, these rules follow how
a column converts values into its own kind, and where SQLite rounds.

The only importer of sqlite3. Must never import Faust.
"""

from __future__ import annotations

import math
import os
import re
import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any, Final, NamedTuple, cast
from uuid import UUID

import msgspec

from onceflow.columns.external_form import json_part
from onceflow.columns.scalar_conversion import plain_scalar
from onceflow.environment import env, token_hex
from onceflow.errors import (
    ConfigError,
    LaterVersion,
    ParticipantUnavailable,
    RowsRefused,
    SerializationError,
    Unreachable,
)
from onceflow.limits import PARTICIPANT_AGAIN_S, PARTICIPANT_LOCK_S_MAX, SINK_OPEN_S_MAX
from onceflow.sinks.gid import Scope
from onceflow.sinks.outbox import OutboxRun
from onceflow.sinks.participant import EncodedRows
from onceflow.sinks.rows import (
    Delete,
    Row,
    TableRows,
    definitions,
    exact_json,
    for_msgspec,
    identifier,
    is_document,
    items_of,
    not_open,
)
from onceflow.sinks.sql_outbox import OutboxPiece, SqlOutbox, decode_message, encode_rows

_INTEGER_MAX: Final = 2**63 - 1


_TEXT_DIGITS: Final = 15
"""SQLite writes a float into a text with this many digits."""

_NUMBER: Final = re.compile(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)?", re.ASCII)


class Affinity(Enum):
    """The kind into which a column converts its values where it can."""

    TEXT = "text"
    REAL = "real"
    NUMERIC = "numeric"


class SqliteColumn(NamedTuple):
    """A column of a table."""

    name: str
    type_name: str
    is_required: bool


class SqliteRows:
    """Turns what an agent yields into messages for one table."""

    def __init__(self, table: str, columns: Sequence[SqliteColumn], key: Sequence[str]) -> None:
        self._affinities = {c.name: affinity_of(c.type_name) for c in columns}
        required = [column.name for column in columns if column.is_required]
        self._rows = TableRows(table, self._affinities, required, key)

    def encode(self, value: object) -> EncodedRows:
        return encode_rows(self._checked(items_of(value)))

    def _checked(
        self, rows: Sequence[Row | Delete]
    ) -> Iterator[tuple[tuple[str, ...], bool, tuple[Any, ...]]]:
        for row in rows:
            if isinstance(row, Delete):
                yield self._rows.key, True, self._values(self._rows.key, self._rows.key_of(row))
                continue
            columns = tuple(row)
            self._rows.check_names(columns)
            self._rows.check_values(row)
            yield columns, False, self._values(columns, tuple(row.values()))

    def _values(self, columns: Sequence[str], values: tuple[Any, ...]) -> tuple[Any, ...]:
        kept: list[Any] = []
        for name, value in zip(columns, values, strict=True):
            try:
                plain = _plain(value)
            except SerializationError as error:
                raise SerializationError(
                    f"column {name!r} of table {self._rows.table} {error} Convert the value "
                    "before you yield it."
                ) from error
            affinity = self._affinities[name]
            as_kept = plain if affinity is None or plain is None else _kept(affinity, plain, value)
            if as_kept is None and plain is not None:
                better = "INTEGER" if type(plain) is int else "TEXT"
                raise SerializationError(
                    f"column {name!r} of table {self._rows.table} has numeric affinity, so SQLite "
                    f"would alter the value {plain!r}. Declare the column as {better}."
                )
            kept.append(as_kept)
        return tuple(kept)


def affinity_of(type_name: str) -> Affinity | None:
    """Return how a column of a declared type converts values; None if it does not convert them.

    Source: https://www.sqlite.org/datatype3.html 3.1
    """
    declared = type_name.upper()
    if "INT" in declared:
        return Affinity.NUMERIC
    if any(word in declared for word in ("CHAR", "CLOB", "TEXT")):
        return Affinity.TEXT
    if "BLOB" in declared or not declared:
        return None
    is_real = any(word in declared for word in ("REAL", "FLOA", "DOUB"))
    return Affinity.REAL if is_real else Affinity.NUMERIC


def _kept(affinity: Affinity, plain: Any, value: object) -> Any:
    """Return what to write so that the column keeps a value; None if it would change the value."""
    if type(plain) is float:
        # SQLite's own text would be shorter, so that two keys might become one.
        is_cut = affinity is Affinity.TEXT and float(f"{plain:.{_TEXT_DIGITS}g}") != plain
        return repr(plain) if is_cut else plain
    if type(plain) is int:
        return None if affinity is Affinity.REAL and int(float(plain)) != plain else plain
    is_kept = type(plain) is bytes or affinity is Affinity.TEXT or _stays(affinity, plain, value)
    return plain if is_kept else None


def _stays(affinity: Affinity, text: str, value: object) -> bool:
    """Whether a numeric column keeps a text: of a Decimal the value, of others each character."""
    if _NUMBER.fullmatch(text.strip()) is None:
        return True
    number, stored = Decimal(text), repr(float(text))
    if abs(float(text)) < _INTEGER_MAX and number == number.to_integral_value():
        stored = str(int(number))
        if affinity is Affinity.REAL and int(float(text)) != number:
            return False
    return Decimal(stored) == number and (isinstance(value, Decimal) or stored == text)


def _plain(value: Any) -> Any:
    """Return a value as one that msgpack and SQLite take unchanged."""
    value = plain_scalar(value)
    kind = cast("type[object]", type(value))
    if value is None or kind is str or kind is bytes:
        return value
    if kind is int:
        if -_INTEGER_MAX - 1 <= value <= _INTEGER_MAX:
            return value
        raise SerializationError(f"does not accept integers larger than 64 bits ({value}).")
    if kind is float:
        if math.isnan(value):
            raise SerializationError("does not accept NaN, which SQLite would store as NULL.")
        return value
    convert = next((each for base, each in _CONVERSIONS if isinstance(value, base)), None)
    if convert is not None:
        return convert(value)
    if not is_document(value):
        raise SerializationError(f"does not accept {kind.__name__} values.")
    return _json(value)


_JSON: Final = msgspec.json.Encoder(enc_hook=json_part, order="deterministic").encode


def _json(value: object) -> str:
    try:
        value = for_msgspec(value)
        try:
            return exact_json(value, _JSON(value))
        except TypeError:  # msgspec sorts only keys that are strings
            value = msgspec.to_builtins(value, str_keys=True, enc_hook=json_part)
            return exact_json(value, _JSON(value))
    except (TypeError, ValueError, SerializationError) as error:
        raise SerializationError(
            f"accepts a list or dict only if it can be serialized as JSON: {error}."
        ) from error


def _span(value: timedelta) -> float:
    seconds = value.total_seconds()
    if timedelta(seconds=seconds) != value:
        raise SerializationError(f"cannot store the timedelta {value} without losing precision.")
    return seconds


def _datetime(value: datetime) -> str:
    return value.isoformat(" ")


_CONVERSIONS: Final[tuple[tuple[Any, Callable[[Any], Any]], ...]] = (
    (bool, int),
    (datetime, _datetime),
    (date | time, lambda value: value.isoformat()),
    (timedelta, _span),
    (Decimal | UUID, str),
    (list, _json),
    (tuple, _json),
    (Mapping, _json),
)
"""Functions that convert values of other types, subclasses included; the first match counts."""


_VERSION_MIN: Final = (3, 24)
"""SQLite 3.24 has ON CONFLICT DO UPDATE."""

_TABLES: Final = """
    CREATE TABLE IF NOT EXISTS onceflow_target (
        only_row INTEGER PRIMARY KEY CHECK (only_row = 1), identity TEXT NOT NULL);
    CREATE TABLE IF NOT EXISTS onceflow_progress (
        scope TEXT NOT NULL, sink TEXT NOT NULL, number INTEGER NOT NULL, topic_id TEXT NOT NULL,
        next_offset INTEGER NOT NULL, PRIMARY KEY (scope, sink, number));
    CREATE TABLE IF NOT EXISTS onceflow_refused (
        scope TEXT NOT NULL, sink TEXT NOT NULL, number INTEGER NOT NULL,
        log_offset INTEGER NOT NULL, topic_id TEXT NOT NULL, error TEXT NOT NULL,
        message BLOB NOT NULL, is_told INTEGER NOT NULL DEFAULT 0,
        PRIMARY KEY (scope, sink, topic_id, number, log_offset))"""

_OURS: Final = ("onceflow_target", "onceflow_progress", "onceflow_refused")

_WITH_FOREIGN_KEYS: Final = "PRAGMA foreign_keys = ON"

_DATA_ERRORS: Final = (sqlite3.IntegrityError, sqlite3.DataError)


class SQLite(SqlOutbox):
    """A sink that writes rows to a SQLite table exactly once, through an outbox topic.

    The fields of a row are the table's column names. Without `key`, rows are appended. With `key`,
    rows are upserted, omitted columns keep their stored values, and `Delete` removes a row.

    All workers must run on the host that has the file. A worker on another host detects the
    mismatch when it takes over a partition, and stops.

    Args:
        path: The database file, which is created if necessary. It must not be on a network file
            system.
        table: The table name.
        key: The columns that identify a row for upserts. The table needs a primary key or unique
            index on exactly these columns.
        create_table: A dict of column names and SQL types. The sink creates a missing table, with
            `key` as the primary key, and rejects an existing table with other column types. With
            None, the table must exist.
        name: The sink's name in the application and in the name of its outbox topic: 1 to 16
            characters from `[a-z0-9_]`. None derives it from `table`.
        on_error: What happens to a row that the database rejects: `"dead_letter"` or `"stop"`.

    Raises:
        ConfigError: An argument is invalid.

    Example:
        ```python
        from onceflow.sinks import SQLite

        words = SQLite("words.db", table="words", create_table={"id": "INTEGER", "word": "TEXT"})
        ```
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        table: str,
        key: Sequence[str] | None = None,
        create_table: Mapping[str, str] | None = None,
        name: str | None = None,
        on_error: str = "dead_letter",
    ) -> None:
        super().__init__(
            "sqlite",
            f"SQLite ({path})",
            table=table,
            key=key,
            create_table=create_table,
            name=name,
            on_error=on_error,
        )
        self.where = f"{path} on {env.hostname()} (not accessible to workers on other hosts)"
        self._path = Path(path)
        self.system = f"SQLite {self._path.name}"
        self._connection: sqlite3.Connection | None = None
        self._rows: SqliteRows | None = None
        self._statements: dict[tuple[tuple[str, ...], bool], str] = {}

    def encode(self, value: object) -> EncodedRows:
        if self._rows is None:
            raise not_open(f"sink of table {self._table}")
        return self._rows.encode(value)

    def open(self, scope: Scope) -> str:
        self.close()
        if sqlite3.sqlite_version_info < _VERSION_MIN:
            raise ConfigError(
                f"SQLite {sqlite3.sqlite_version} is too old for the sink of table {self._table}, "
                "which requires 3.24 or later. No records were processed."
            )
        try:
            columns = self._insist_on_opening()
        except sqlite3.Error as error:
            self.close()
            raise Unreachable(
                f"the SQLite file {self._path} cannot be used: {error}. No records were "
                "processed. Check that its directory exists and is writable by this user, that "
                "the disk is not full, and that no other process has locked the file. Then start "
                "the worker again."
            ) from error
        self._scope = scope.scope
        self._rows = SqliteRows(self._table, columns, self._key)
        [(identity,)] = self._connected().execute("SELECT identity FROM onceflow_target")
        return str(identity)

    def _insist_on_opening(self) -> list[SqliteColumn]:
        """Open the file; repeat if it is locked: SQLite does not wait for a switch to WAL mode."""
        deadline_s = env.monotonic() + SINK_OPEN_S_MAX
        while True:
            try:
                return self._opened(self._connected())
            except sqlite3.OperationalError as error:
                is_busy = error.sqlite_errorcode in {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED}
                self.close()
                if not is_busy or env.monotonic() > deadline_s:
                    raise
            env.sleep(PARTICIPANT_AGAIN_S)

    def _opened(self, connection: sqlite3.Connection) -> list[SqliteColumn]:
        """Make missing tables, and check the user's table."""
        if self._is_missing(connection):
            self._make_tables(connection)
        return self._checked(connection)

    def _is_missing(self, connection: sqlite3.Connection) -> bool:
        """Whether tables must be made. If not, the file can be opened while others write."""
        wanted = [*_OURS, *([self._table] if self._create_table is not None else [])]
        given = ", ".join("?" for _ in wanted)
        [(found,)] = connection.execute(
            f"SELECT count(*) FROM sqlite_master WHERE name IN ({given})",  # noqa: S608 - marks
            wanted,
        )
        return found < len(wanted)

    def _make_tables(self, connection: sqlite3.Connection) -> None:
        connection.execute("BEGIN IMMEDIATE")
        for statement in _TABLES.split(";"):
            connection.execute(statement)
        connection.execute("INSERT OR IGNORE INTO onceflow_target VALUES (1, ?)", (token_hex(8),))
        if self._create_table is not None:
            columns = definitions(self._create_table, self._key)
            connection.execute(f"CREATE TABLE IF NOT EXISTS {identifier(self._table)} ({columns})")
        connection.execute("COMMIT")

    def _checked(self, connection: sqlite3.Connection) -> list[SqliteColumn]:
        found = connection.execute(
            'SELECT name, type, "notnull", dflt_value, pk FROM pragma_table_xinfo(?)'
            " WHERE hidden = 0",
            (self._table,),
        ).fetchall()
        if not found:
            raise self._wrong(
                "does not exist. Create the table, or let the sink create it with "
                "create_table={column: type}."
            )
        # SQLite chooses the integer of a primary key itself if it is left out.
        columns = [
            SqliteColumn(
                name,
                kind,
                bool(required) and default is None and not (pk and kind.upper() == "INTEGER"),
            )
            for name, kind, required, default, pk in found
        ]
        have = {column.name: column.type_name for column in columns}
        for name, kind in (self._create_table or {}).items():
            wanted = kind.split()[0].upper() if kind.split() else ""
            if name not in have or wanted != (have[name].upper().split() or [""])[0]:
                raise self._wrong(
                    f"exists, but its column {name!r} is {have.get(name, 'missing')!r}, whereas "
                    f"create_table declares {kind!r}. Alter the table, or change create_table."
                )
        self._check_key(connection, {name: pk for name, *_, pk in found})
        every = OutboxPiece(tuple(have), is_delete=False, rows=[])
        try:
            connection.execute(f"EXPLAIN {self._statement(every)}", [None] * len(have))
        except sqlite3.OperationalError as error:
            raise self._wrong(f"cannot be written: {error}.") from error
        return columns

    def _check_key(self, connection: sqlite3.Connection, primary: dict[str, int]) -> None:
        keys = [{name for name, pk in primary.items() if pk}]
        indexes = connection.execute(
            'SELECT name FROM pragma_index_list(?) WHERE "unique" AND NOT partial', (self._table,)
        ).fetchall()
        for (index,) in indexes:
            named = connection.execute("SELECT name FROM pragma_index_info(?)", (index,))
            keys.append({name for (name,) in named})
        if self._key and set(self._key) not in keys:
            listed = ", ".join(map(identifier, self._key))
            raise self._wrong(
                f"has no primary key or unique index on exactly ({listed}), which upserts "
                f"require. Run CREATE UNIQUE INDEX ... ON {identifier(self._table)} ({listed})."
            )

    def _wrong(self, what: str) -> ConfigError:
        return ConfigError(f"table {self._table} in {self._path} {what} No records were processed.")

    def _connected(self) -> sqlite3.Connection:
        if self._connection is None:
            connection = sqlite3.connect(
                self._path,
                timeout=env.limit("sqlite_busy_ms", round(PARTICIPANT_LOCK_S_MAX * 1000)) / 1000,
                isolation_level=None,
                check_same_thread=False,
            )
            env.register_connection(connection.close)
            self._connection = connection
            connection.execute("PRAGMA journal_mode = WAL")
            connection.execute("PRAGMA synchronous = FULL")
            connection.execute(_WITH_FOREIGN_KEYS)
        return self._connection

    def _answer(self, statement: str, values: Sequence[object]) -> list[tuple[Any, ...]]:
        try:
            self._abandon()
            return self._connected().execute(statement, values).fetchall()
        except sqlite3.Error as error:
            raise self._lost(error) from error

    def _change(self, statement: str, values: Sequence[object]) -> int:
        return self._connected().execute(statement, values).rowcount

    def write(self, runs: Sequence[OutboxRun]) -> None:
        try:
            self._abandon()
            self._connected().execute("BEGIN IMMEDIATE")
            self._write_runs(runs)
        except (LaterVersion, RowsRefused):
            self._abandon()
            raise
        except sqlite3.Error as error:
            raise self._lost(error) from error

    def _apply(self, run: OutboxRun) -> None:
        connection = self._connected()
        for place, message in enumerate(run.messages):
            try:
                for piece in decode_message(message):
                    self._run(connection, piece)
            except (*_DATA_ERRORS, SerializationError) as error:
                raise self._refused(error, place) from error

    def _run(self, connection: sqlite3.Connection, piece: OutboxPiece) -> None:
        """Write rows with the same columns."""
        statement = self._statement(piece)
        try:
            connection.executemany(statement, piece.rows)
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_ERROR:
                raise
            # A missing table or column has the same code, but then the statement no longer
            # compiles, and good rows must wait. This connection still has it compiled.
            with closing(sqlite3.connect(self._path)) as fresh:
                fresh.execute(_WITH_FOREIGN_KEYS)
                fresh.execute(f"EXPLAIN {statement}", [None] * len(piece.columns))
            raise sqlite3.DataError(str(error)) from error

    def _statement(self, piece: OutboxPiece) -> str:
        known = self._statements.get((piece.columns, piece.is_delete))
        if known is not None:
            return known
        table, names = identifier(self._table), [identifier(name) for name in piece.columns]
        if piece.is_delete:
            same = " AND ".join(f"{name} = ?" for name in names)
            statement = f"DELETE FROM {table} WHERE {same}"  # noqa: S608 - names are quoted
        else:
            given = ", ".join("?" for _ in names)
            statement = f"INSERT INTO {table} ({', '.join(names)}) VALUES ({given})"  # noqa: S608
            if self._key:
                key = [identifier(name) for name in self._key]
                changes = ", ".join(f"{n} = excluded.{n}" for n in names if n not in key)
                change = f"UPDATE SET {changes}" if changes else "NOTHING"
                statement += f" ON CONFLICT ({', '.join(key)}) DO {change}"
        self._statements[piece.columns, piece.is_delete] = statement
        return statement

    def commit(self) -> None:
        try:
            self._connected().execute("COMMIT")
        except _DATA_ERRORS as error:
            self._abandon()
            raise self._refused(error, None) from error
        except sqlite3.Error as error:
            raise self._lost(error) from error

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            with suppress(sqlite3.Error):
                connection.close()

    def _abandon(self) -> None:
        if self._connection is not None and self._connection.in_transaction:
            self._connection.execute("ROLLBACK")

    def _lost(self, error: sqlite3.Error) -> ParticipantUnavailable:
        # A new connection finds out whether the transaction was committed.
        self.close()
        return self._unavailable(error)
