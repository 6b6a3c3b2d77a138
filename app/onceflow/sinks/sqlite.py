"""The SQLite sink, which writes rows exactly once through an outbox topic in Kafka.

The rows and the next outbox offset are written to a local file in one SQLite transaction. The first
statement after ``BEGIN IMMEDIATE`` updates the stored offset. If a second worker applies the same
messages, it waits for the file lock, and then sees that the offset has changed.

The file is in WAL mode, so readers and the sink never block each other. Commits are synced to disk,
so committed rows survive a power failure.

SQLite stores 64-bit integers, floats, text and blobs. A bool is stored as an integer, and a
timedelta as seconds. Other supported values are converted to readable text. The sink rejects a
value that SQLite would silently change. To detect such values, this module mirrors SQLite's rules
for type affinity and rounding.

This module must never import Faust.
"""

from __future__ import annotations

import os
import re
import sqlite3
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from onceflow.columns.arrow_times import drop_table_nanoseconds
from onceflow.columns.time_reading import NO_TIME_OPTIONS, TimeKind, TimeOptions, TimeReader
from onceflow.decisions.deployment.sink_tables import TableAlteration
from onceflow.environment import env, token_hex
from onceflow.errors import (
    ConfigError,
    LaterVersion,
    ParticipantUnavailable,
    RowsRefused,
    SerializationError,
    Unreachable,
)
from onceflow.limits import (
    PARTICIPANT_CALL_RETRY_S,
    PARTICIPANT_LOCK_S_MAX,
    ROW_SHAPES_MAX,
    SINK_OPEN_S_MAX,
)
from onceflow.sinks.gid import Scope
from onceflow.sinks.outbox import OutboxRun
from onceflow.sinks.participant import EncodedRows
from onceflow.sinks.row_conversion import (
    MISSING_ROW,
    Delete,
    OptionalFields,
    Row,
    RowValidator,
    build_sink_not_open_error,
    format_column_definitions,
    has_unchanged,
    quote_identifier,
)
from onceflow.sinks.sql_outbox import (
    OutboxRowGroup,
    SqlOutbox,
    encode_outbox_messages,
    encode_unchecked_messages,
    read_outbox_message,
)
from onceflow.sinks.sql_table import (
    UncheckedRows,
    build_unsuitable_table_error,
    is_fitted,
    refit_optional_fields,
    set_aside_optional_fields,
)
from onceflow.sinks.sqlite_mount import check_mount
from onceflow.sinks.sqlite_values import INTEGER_MAX, to_sqlite_value
from onceflow.sinks.table_alterations import (
    SHARED_KEYS_HINT,
    build_mismatch_error,
    plan_added_column,
)

_TEXT_DIGITS: Final = 15
"""The number of significant digits that SQLite keeps when it converts a float to text."""

_NUMBER: Final = re.compile(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)?", re.ASCII)


class ColumnAffinity(Enum):
    """A column's type affinity: the type to which SQLite converts values if it can."""

    TEXT = "text"
    REAL = "real"
    NUMERIC = "numeric"


class SqliteColumn(NamedTuple):
    """The name, declared type and nullability of a column of the sink's table."""

    name: str
    type_name: str
    is_required: bool
    is_primary: bool = False


class _StoredRowUpdate(OutboxRowGroup, frozen=True):
    """A row that had `Unchanged` values, and so may only update a stored row."""


class SqliteRowEncoder:
    """Converts yielded values to outbox messages for one table."""

    def __init__(
        self,
        table: str,
        columns: Sequence[SqliteColumn],
        key: Sequence[str],
        times: TimeOptions = NO_TIME_OPTIONS,
    ) -> None:
        self.columns = columns
        self.time_readers = dict(_create_time_readers(columns, times))
        self._affinities = {c.name: get_column_affinity(c.type_name) for c in columns}
        self.required = [column.name for column in columns if column.is_required]
        self._validator = RowValidator(table, self._affinities, self.required, key)

    def encode(self, value: object) -> EncodedRows:
        rows, optional = set_aside_optional_fields(value, self._affinities)
        if any(map(has_unchanged, rows)):  # Only unchecked messages can express this.
            for row in rows:
                self._to_row_group(row)
            return encode_unchecked_messages(self.pack_unchecked(value))
        return encode_outbox_messages(self._check_and_convert_rows(rows), optional=optional)

    def pack_unchecked(self, value: object) -> UncheckedRows:
        """Copy a yielded value without checking it against the columns."""
        return UncheckedRows.pack(value, self._validator)

    def decode(self, message: bytes) -> Sequence[OutboxRowGroup]:
        """Return a message's rows; raise `SerializationError` if they do not fit the columns."""
        found = read_outbox_message(message)
        if found.pieces is None:
            return [*map(self._to_row_group, found.unchecked_rows.unpack(self._affinities))]
        pieces = found.pieces
        if found.optional and not is_fitted(found.optional, self._affinities):
            pieces = [*self._refit(pieces, found.optional)]
        for piece in pieces:
            self._validator.check_columns_remain(piece.columns)
        return pieces

    def _to_row_group(self, row: Row | Delete) -> OutboxRowGroup:
        kind = OutboxRowGroup
        if not isinstance(row, Delete) and has_unchanged(row):
            kind, row = _StoredRowUpdate, self._validator.omit_unchanged(row)
        [(columns, is_delete, values)] = self._check_and_convert_rows([row])
        return kind(columns, is_delete, [values])

    def _refit(
        self, pieces: Sequence[OutboxRowGroup], optional: Mapping[int, OptionalFields]
    ) -> Iterator[OutboxRowGroup]:
        rows = [(piece, values) for piece in pieces for values in piece.rows]
        for index, (piece, values) in enumerate(rows):
            row = refit_optional_fields(
                zip(piece.columns, values, strict=True),
                optional.get(index, {}),
                self._affinities,
                lambda name, value: self._convert_values([name], (value,))[0],
            )
            yield OutboxRowGroup(tuple(row), piece.is_delete, [tuple(row.values())])

    def _check_and_convert_rows(
        self, rows: Sequence[Row | Delete]
    ) -> Iterator[tuple[tuple[str, ...], bool, tuple[Any, ...]]]:
        for row in rows:
            if isinstance(row, Delete):
                yield (
                    self._validator.key,
                    True,
                    self._convert_values(
                        self._validator.key, self._validator.extract_delete_key(row)
                    ),
                )
                continue
            columns = tuple(row)
            self._validator.check_column_names(columns)
            self._validator.check_required_values(row)
            yield columns, False, self._convert_values(columns, tuple(row.values()))

    def _read_time(self, name: str, value: object) -> object:
        reader = self.time_readers.get(name)
        try:
            return value if reader is None or value is None else reader.read(value)
        except ValueError as error:
            raise SerializationError(
                f"column {name!r} of table {self._validator.table} does not accept the "
                f"{type(value).__name__} {str(value)[:40]!r}: {error}"
            ) from error

    def _convert_values(self, columns: Sequence[str], values: tuple[Any, ...]) -> tuple[Any, ...]:
        if self.time_readers:
            values = tuple(map(self._read_time, columns, values))
        converted: list[Any] = []
        for name, value in zip(columns, values, strict=True):
            try:
                plain = to_sqlite_value(value)
            except SerializationError as error:
                raise SerializationError(
                    f"column {name!r} of table {self._validator.table} {error} Convert the value "
                    "before you yield it."
                ) from error
            affinity = self._affinities[name]
            fitted = (
                plain
                if affinity is None or plain is None
                else _convert_losslessly_for_affinity(affinity, plain, value)
            )
            if fitted is None and plain is not None:
                better = "INTEGER" if type(plain) is int else "TEXT"
                raise SerializationError(
                    f"column {name!r} of table {self._validator.table} has numeric affinity, so "
                    f"SQLite would alter the value {plain!r}. Declare the column as {better}."
                )
            converted.append(fitted)
        return tuple(converted)


_TIME_KINDS: Final = {
    **dict.fromkeys(("DATETIME", "TIMESTAMP"), TimeKind.LOCAL),
    "TIMESTAMPTZ": TimeKind.INSTANT,
    "DATE": TimeKind.DATE,
    "TIME": TimeKind.TIME,
}


def _create_time_readers(
    columns: Sequence[SqliteColumn], times: TimeOptions
) -> Iterator[tuple[str, TimeReader]]:
    """Yield the columns that an argument applies to. Other columns store any value as it is."""
    for name, declared, *_ in columns:
        kind = _TIME_KINDS.get(declared.upper().partition("(")[0].strip())
        if kind or name in times.named_columns:
            reader = times.create_reader(name, kind or TimeKind.UNTYPED)
            if reader.unit or reader.zone or reader.pattern:
                yield name, reader


def _check_time_columns(times: TimeOptions, names: Sequence[str], table: str) -> None:
    times.check_columns(names, table)
    if times.is_set and not names:
        raise ConfigError(
            f"time_unit=, time_zone= and time_format= apply to no column of the SQLite table "
            f"{table}. No records were processed. Name the columns, as in time_unit={{'at': 'ms'}}."
        )


def get_column_affinity(type_name: str) -> ColumnAffinity | None:
    """Return the type affinity of a declared column type.

    Return None for BLOB affinity, with which SQLite converts no values.

    Source: https://www.sqlite.org/datatype3.html 3.1
    """
    declared = type_name.upper()
    if "INT" in declared:
        return ColumnAffinity.NUMERIC
    if any(word in declared for word in ("CHAR", "CLOB", "TEXT")):
        return ColumnAffinity.TEXT
    if "BLOB" in declared or not declared:
        return None
    is_real = any(word in declared for word in ("REAL", "FLOA", "DOUB"))
    return ColumnAffinity.REAL if is_real else ColumnAffinity.NUMERIC


def _convert_losslessly_for_affinity(affinity: ColumnAffinity, plain: Any, value: object) -> Any:
    """Return the value to write to an SQLite column, or None if SQLite would lose data.

    SQLite converts values according to the column's type ``affinity``. For example, a REAL column
    rounds very large integers. A float that a TEXT column would round is returned as a string.

    ``value`` is the application's original value. ``plain`` is the same value as a type that
    SQLite supports.
    """
    if type(plain) is float:
        # SQLite's own text would be shorter, so that two keys might become one.
        is_rounded = affinity is ColumnAffinity.TEXT and float(f"{plain:.{_TEXT_DIGITS}g}") != plain
        return repr(plain) if is_rounded else plain
    if type(plain) is int:
        return None if affinity is ColumnAffinity.REAL and int(float(plain)) != plain else plain
    is_preserved = (
        type(plain) is bytes
        or affinity is ColumnAffinity.TEXT
        or _is_text_preserved(affinity, plain, value)
    )
    return plain if is_preserved else None


def _is_text_preserved(affinity: ColumnAffinity, text: str, value: object) -> bool:
    """Return whether a numeric SQLite column would store ``text`` without changing it.

    Such a column converts text that looks like a number, so ``"007"`` would become 7.

    ``value`` is the Python value from which ``text`` was made. For a Decimal, only the number
    must stay the same, so ``"1.50"`` may become 1.5.
    """
    if _NUMBER.fullmatch(text.strip()) is None:
        return True
    number, stored = Decimal(text), repr(float(text))
    if abs(float(text)) < INTEGER_MAX and number == number.to_integral_value():
        stored = str(int(number))
        if affinity is ColumnAffinity.REAL and int(float(text)) != number:
            return False
    return Decimal(stored) == number and (isinstance(value, Decimal) or stored == text)


_VERSION_MIN: Final = (3, 24)
"""The oldest supported SQLite version: the first with ON CONFLICT DO UPDATE."""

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

_STEPS_PER_CHECK: Final = 1_000_000
"""The SQLite instructions between two checks of a deadline: some tens of milliseconds."""

_INTERNAL_TABLES: Final = ("onceflow_target", "onceflow_progress", "onceflow_refused")

_WITH_FOREIGN_KEYS: Final = "PRAGMA foreign_keys = ON"

_DATA_ERRORS: Final = (sqlite3.IntegrityError, sqlite3.DataError)

_OMISSION_ERRORS: Final = frozenset(
    {sqlite3.SQLITE_CONSTRAINT_CHECK, sqlite3.SQLITE_CONSTRAINT_NOTNULL, sqlite3.SQLITE_ERROR}
)
"""The codes of errors that an omitted column can cause in a constraint or a generated column."""


@lru_cache(ROW_SHAPES_MAX)
def _build_lookup_and_update(
    table: str, key: tuple[str, ...], collations: tuple[str, ...], columns: tuple[str, ...]
) -> tuple[str, str]:
    """Return a query for the row with a key, and the statement that sets its other ``columns``."""
    same = " AND ".join(
        f"{quote_identifier(name)} = ? COLLATE {quote_identifier(collation)}"
        for name, collation in zip(key, collations, strict=True)
    )
    change = ", ".join(f"{quote_identifier(name)} = ?" for name in columns if name not in key)
    return (
        f"SELECT 1 FROM {quote_identifier(table)} WHERE {same}",  # noqa: S608 - names are quoted
        f"UPDATE {quote_identifier(table)} SET {change} WHERE {same}",  # noqa: S608
    )


def _try_upsert(connection: sqlite3.Connection, upsert: str, row: tuple[Any, ...]) -> bool:
    """Upsert a row; return False if an omitted column may have prevented that."""
    try:
        connection.execute(upsert, row)
    except (sqlite3.IntegrityError, sqlite3.OperationalError) as error:
        if error.sqlite_errorcode not in _OMISSION_ERRORS or not connection.in_transaction:
            raise
        return False
    return True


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
        time_unit: The unit of numbers in date and time columns: `"s"`, `"ms"`, `"us"`, `"ns"` or
            `"d"`. Like the next two arguments, it may be a dict by column name.
        time_zone: The IANA time zone of values and columns that have none.
        time_format: The `strptime` format of times that are not in ISO 8601 form.

    Raises:
        ConfigError: An argument is invalid.

    Example:
        ```python
        from onceflow.sinks import SQLite

        words = SQLite("words.db", table="words", create_table={"id": "INTEGER", "word": "TEXT"})
        ```
    """

    def __init__(  # noqa: PLR0913 - the settings of a sink, all but the first by name
        self,
        path: str | os.PathLike[str],
        *,
        table: str,
        key: Sequence[str] | None = None,
        create_table: Mapping[str, str] | None = None,
        name: str | None = None,
        on_error: str = "dead_letter",
        time_unit: str | Mapping[str, str] | None = None,
        time_zone: str | Mapping[str, str] | None = None,
        time_format: str | Mapping[str, str] | None = None,
    ) -> None:
        self._times = TimeOptions(time_unit, time_zone, time_format)
        super().__init__(
            "sqlite",
            f"SQLite ({path})",
            table=table,
            key=key,
            create_table=create_table,
            name=name,
            on_error=on_error,
        )
        self._row_options = {"key": self._key, **self._times.arguments}
        self.where = f"{path} on {env.hostname()} (not accessible to workers on other hosts)"
        self._path = Path(path)
        self.system = f"SQLite {self._path.name}"
        self._connection: sqlite3.Connection | None = None
        self._encoder: SqliteRowEncoder | None = None
        self._key_collations: tuple[str, ...] = ()
        self._statements: dict[tuple[tuple[str, ...], bool], str] = {}

    def _get_encoder(self) -> SqliteRowEncoder:
        if self._encoder is None:
            raise build_sink_not_open_error(f"sink of table {self._table}")
        return self._encoder

    def encode(self, value: object) -> EncodedRows:
        if self._times.is_set:
            value = drop_table_nanoseconds(value)
        if self._is_unchecked:
            return encode_unchecked_messages(self._get_encoder().pack_unchecked(value))
        return self._get_encoder().encode(value)

    def _get_columns_version(self) -> object:
        return self._get_encoder()

    def refresh_columns(self) -> None:
        known = self._get_encoder().columns
        try:
            columns = self._fetch_columns(self._get_connection())
            self._key_collations = self._check_upsert_key(self._get_connection(), columns)
            if columns != known:
                self._encoder = SqliteRowEncoder(self._table, columns, self._key, self._times)
        except ConfigError as error:
            self.close()
            raise build_unsuitable_table_error(error) from error
        except sqlite3.Error as error:
            raise self._close_after_error(error) from error

    def _check_stored_key(self) -> None:
        uri = f"{self._path.absolute().as_uri()}?mode=rw"  # This mode creates no missing file.
        with suppress(sqlite3.Error), closing(sqlite3.connect(uri, uri=True)) as connection:
            self._check_upsert_key(connection, self._fetch_columns(connection))

    def open(self, scope: Scope) -> str:
        self.close()
        if sqlite3.sqlite_version_info < _VERSION_MIN:
            raise ConfigError(
                f"SQLite {sqlite3.sqlite_version} is too old for the sink of table {self._table}, "
                "which requires 3.24 or later. No records were processed."
            )
        check_mount(self._path)
        try:
            columns = self._open_with_retries()
        except sqlite3.Error as error:
            self.close()
            raise Unreachable(
                f"the SQLite file {self._path} cannot be used: {error}. No records were "
                "processed. Check that its directory exists and is writable by this user, that "
                "the disk is not full, and that no other process has locked the file. Then start "
                "the worker again."
            ) from error
        self._scope = scope.scope
        self._encoder = SqliteRowEncoder(self._table, columns, self._key, self._times)
        try:
            _check_time_columns(self._times, [*self._encoder.time_readers], self._table)
        except ConfigError:
            self.close()
            raise
        [(identity,)] = self._get_connection().execute("SELECT identity FROM onceflow_target")
        return str(identity)

    def _open_with_retries(self) -> list[SqliteColumn]:
        """Open the database file and set up its tables, retrying while the file is locked."""
        deadline_s = env.monotonic() + SINK_OPEN_S_MAX
        # SQLite's busy timeout does not apply when it switches to WAL mode.
        while True:
            try:
                return self._set_up_tables(self._get_connection())
            except sqlite3.OperationalError as error:
                is_busy = error.sqlite_errorcode in {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED}
                self.close()
                if not is_busy or env.monotonic() > deadline_s:
                    raise
            env.sleep(PARTICIPANT_CALL_RETRY_S)

    def _set_up_tables(self, connection: sqlite3.Connection) -> list[SqliteColumn]:
        """Create any missing tables, check the sink's target table, and return its columns."""
        if self._has_missing_tables(connection):
            self._create_tables(connection)
        return self._check_table(connection)

    def _has_missing_tables(self, connection: sqlite3.Connection) -> bool:
        """Return whether any table that the sink needs is missing.

        This read-only check lets the sink open without a write lock when all tables exist.
        """
        wanted = [*_INTERNAL_TABLES, *([self._table] if self._create_table is not None else [])]
        placeholders = ", ".join("?" for _ in wanted)
        [(found,)] = connection.execute(
            f"SELECT count(*) FROM sqlite_master WHERE name IN ({placeholders})",  # noqa: S608 - marks
            wanted,
        )
        return found < len(wanted)

    def _create_tables(self, connection: sqlite3.Connection) -> None:
        connection.execute("BEGIN IMMEDIATE")
        for statement in _TABLES.split(";"):
            connection.execute(statement)
        connection.execute("INSERT OR IGNORE INTO onceflow_target VALUES (1, ?)", (token_hex(8),))
        if self._create_table is not None:
            columns = format_column_definitions(self._create_table, self._key)
            connection.execute(
                f"CREATE TABLE IF NOT EXISTS {quote_identifier(self._table)} ({columns})"
            )
        connection.execute("COMMIT")

    def _fetch_columns(self, connection: sqlite3.Connection) -> list[SqliteColumn]:
        found = connection.execute(
            'SELECT name, type, "notnull", dflt_value, pk FROM pragma_table_xinfo(?)'
            " WHERE hidden = 0",
            (self._table,),
        ).fetchall()
        if not found:
            raise self._build_table_config_error(
                "does not exist. Create the table, or let the sink create it with "
                "create_table={column: type}."
            )
        # SQLite assigns an INTEGER PRIMARY KEY itself if a row omits it.
        return [
            SqliteColumn(
                name,
                kind,
                bool(required) and default is None and not (pk and kind.upper() == "INTEGER"),
                bool(pk),
            )
            for name, kind, required, default, pk in found
        ]

    def _check_table(self, connection: sqlite3.Connection) -> list[SqliteColumn]:
        columns = self._fetch_columns(connection)
        have = {column.name: column.type_name for column in columns}
        alterations: list[TableAlteration] = []
        for name, kind in (self._create_table or {}).items():
            wanted = kind.split()[0].upper() if kind.split() else ""
            if name not in have:
                table = quote_identifier(self._table)
                alterations.append(plan_added_column(table, name, kind, quote_identifier))
            elif wanted != (have[name].upper().split() or [""])[0]:
                problem = (
                    f"has a column {name!r} that is {have[name]!r}, whereas create_table declares "
                    f"{kind!r} (SQLite cannot alter a type: copy the rows to a new table, and give "
                    "it this name)"
                )
                alterations.append(TableAlteration(problem, ""))
        self._check_upsert_key(connection, columns, alterations)
        if alterations:
            raise build_mismatch_error(self._label, alterations)
        every = OutboxRowGroup(tuple(have), is_delete=False, rows=[])
        try:
            connection.execute(
                f"EXPLAIN {self._get_insert_or_delete_statement(every)}", [None] * len(have)
            )
        except sqlite3.OperationalError as error:
            raise self._build_table_config_error(f"cannot be written: {error}.") from error
        return columns

    def _check_upsert_key(
        self,
        connection: sqlite3.Connection,
        columns: Sequence[SqliteColumn],
        others: Sequence[TableAlteration] = (),
    ) -> tuple[str, ...]:
        """Check that the key has a unique index, and return that index's collations.

        The error also lists the ``others``, which the table needs first.
        """
        if not self._key:
            return ()
        indexes = connection.execute(
            'SELECT name FROM pragma_index_list(?) WHERE "unique" AND NOT partial', (self._table,)
        ).fetchall()
        query = 'SELECT name, coll FROM pragma_index_xinfo(?) WHERE "key"'
        keys: list[dict[str, str]] = [dict(connection.execute(query, index)) for index in indexes]
        keys.append({column.name: "BINARY" for column in columns if column.is_primary})
        for collations in keys:
            if set(collations) == set(self._key):
                return tuple(collations[name] for name in self._key)
        listed = ", ".join(map(quote_identifier, self._key))
        index = quote_identifier("_".join([self._table, *self._key, "key"]))
        missing = TableAlteration(
            f"has no primary key or unique index on exactly ({listed}), which upserts require "
            f"({SHARED_KEYS_HINT})",
            f"CREATE UNIQUE INDEX {index} ON {quote_identifier(self._table)} ({listed})",
        )
        raise build_mismatch_error(self._label, [*others, missing])

    @property
    def _label(self) -> str:
        return f"table {self._table} in {self._path}"

    def _build_table_config_error(self, problem: str) -> ConfigError:
        return ConfigError(f"{self._label} {problem} No records were processed.")

    def _get_connection(self) -> sqlite3.Connection:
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

    def _execute_in_own_transaction(
        self, statement: str, values: Sequence[object]
    ) -> list[tuple[Any, ...]]:
        try:
            self._roll_back_write()
            return self._get_connection().execute(statement, values).fetchall()
        except sqlite3.Error as error:
            raise self._close_after_error(error) from error

    def _execute_update(self, statement: str, values: Sequence[object]) -> int:
        return self._get_connection().execute(statement, values).rowcount

    def _is_missing_table_error(self, error: BaseException | None) -> bool:
        return str(error).startswith("no such table")

    def is_target_empty(self) -> bool:
        query = f"SELECT 1 FROM {quote_identifier(self._table)} LIMIT 1"  # noqa: S608 - quoted
        return not self._execute_in_own_transaction(query, ())

    @contextmanager
    def _time_limit(self, seconds: float) -> Generator[None]:
        """Interrupt the statements of the block after ``seconds``."""
        connection, deadline_s = self._get_connection(), env.monotonic() + seconds
        connection.set_progress_handler(lambda: env.monotonic() > deadline_s, _STEPS_PER_CHECK)
        try:
            yield
        finally:
            connection.set_progress_handler(None, 0)

    def write(self, runs: Sequence[OutboxRun]) -> None:
        try:
            self._roll_back_write()
            self._get_connection().execute("BEGIN IMMEDIATE")
            self.refresh_columns()
            with self._time_limit(max((run.timeout_s for run in runs), default=0.0)):
                self._write_batches_and_offsets(runs)
        except LaterVersion, RowsRefused:
            self._roll_back_write()
            raise
        except sqlite3.Error as error:
            raise self._close_after_error(error) from error

    def _write_message_batch(self, run: OutboxRun) -> None:
        connection = self._get_connection()
        encoder = self._get_encoder()
        for index, message in enumerate(run.messages):
            try:
                for piece in encoder.decode(message):
                    self._write_row_group(connection, piece)
            except (*_DATA_ERRORS, SerializationError) as error:
                raise self._build_rows_rejected_error(error, index) from error

    def _write_row_group(self, connection: sqlite3.Connection, piece: OutboxRowGroup) -> None:
        """Write rows with the same columns."""
        statement = self._get_insert_or_delete_statement(piece)
        is_partial = len(piece.columns) < len(self._get_encoder().columns)
        try:
            if self._key and is_partial and not piece.is_delete:
                self._update_or_insert(connection, piece, statement)
            else:
                connection.executemany(statement, piece.rows)
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_ERROR:
                raise
            # A broken trigger or foreign key has the same code, but then the statement no longer
            # compiles, and good rows must wait. This connection still has it compiled.
            with closing(sqlite3.connect(self._path)) as fresh:
                fresh.execute(_WITH_FOREIGN_KEYS)
                fresh.execute(f"EXPLAIN {statement}", [None] * len(piece.columns))
            raise sqlite3.DataError(str(error)) from error

    def _update_or_insert(
        self, connection: sqlite3.Connection, piece: OutboxRowGroup, upsert: str
    ) -> None:
        """Write rows that omit columns.

        An upsert checks the row that it would insert, even if the key exists. It is still tried
        first, because an UPDATE bypasses the table's insert triggers.
        """
        lookup, update = _build_lookup_and_update(
            self._table, self._key, self._key_collations, piece.columns
        )
        must_exist = isinstance(piece, _StoredRowUpdate)
        may_insert = all(name in piece.columns for name in self._get_encoder().required)
        for row in piece.rows:
            if may_insert and not must_exist and _try_upsert(connection, upsert, row):
                continue
            values = dict(zip(piece.columns, row, strict=True))
            key = [values.pop(name, None) for name in self._key]
            if not connection.execute(lookup, key).fetchall():
                if must_exist:
                    raise SerializationError(MISSING_ROW)
                connection.execute(upsert, row)
            elif values:
                connection.execute(update, [*values.values(), *key])

    def _get_insert_or_delete_statement(self, piece: OutboxRowGroup) -> str:
        known = self._statements.get((piece.columns, piece.is_delete))
        if known is not None:
            return known
        table, names = (
            quote_identifier(self._table),
            [quote_identifier(name) for name in piece.columns],
        )
        if piece.is_delete:
            same = " AND ".join(f"{name} = ?" for name in names)
            statement = f"DELETE FROM {table} WHERE {same}"  # noqa: S608 - names are quoted
        else:
            placeholders = ", ".join("?" for _ in names)
            statement = f"INSERT INTO {table} ({', '.join(names)}) VALUES ({placeholders})"  # noqa: S608
            if self._key:
                key = [quote_identifier(name) for name in self._key]
                changes = ", ".join(f"{n} = excluded.{n}" for n in names if n not in key)
                change = f"UPDATE SET {changes}" if changes else "NOTHING"
                statement += f" ON CONFLICT ({', '.join(key)}) DO {change}"
        self._statements[piece.columns, piece.is_delete] = statement
        return statement

    def commit(self) -> None:
        try:
            self._get_connection().execute("COMMIT")
        except _DATA_ERRORS as error:
            self._roll_back_write()
            raise self._build_rows_rejected_error(error, None) from error
        except sqlite3.Error as error:
            raise self._close_after_error(error) from error

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            with suppress(sqlite3.Error):
                connection.close()

    def _roll_back_write(self) -> None:
        if self._connection is not None and self._connection.in_transaction:
            try:
                self._connection.execute("ROLLBACK")
            except sqlite3.Error as error:
                raise self._close_after_error(error) from error

    def _close_after_error(self, error: sqlite3.Error) -> ParticipantUnavailable:
        # A new connection finds out whether the transaction was committed.
        self.close()
        return self._build_unavailable_error(error)
