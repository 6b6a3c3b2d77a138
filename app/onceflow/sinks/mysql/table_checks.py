"""What a MySQL sink needs of the server, checked before any record is taken.

Decided here: every condition under which a later prepare would fail, or a prepared branch could be
lost, for a reason that only a person can remove, each with the remedy; and the marker table.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from onceflow.errors import ConfigError, Unreachable
from onceflow.sinks.mysql.rows import Column, identifier, qualified, quoted, writer_of
from onceflow.sinks.mysql.session import DbSession, MySQLError, plain
from onceflow.sinks.rows import definitions

MARKERS: Final = "onceflow_markers"
"""The table of marker rows, in the database of the sink's table."""

_MARIADB_MIN: Final = (10, 5)
"""From here on a prepared branch outlives its connection. Source:
https://jira.mariadb.org/browse/MDEV-742
"""

_MYSQL_MIN: Final = (8, 0)
"""Older ones get no corrections any more, and lose prepared branches from their binary log."""

_SYNONYMS: Final = {
    **dict.fromkeys(("bool", "boolean"), "tinyint"),
    **dict.fromkeys(("dec", "numeric", "fixed"), "decimal"),
    "integer": "int",
    "real": "double",
    "character": "char",
}

_SETTINGS: Final = (
    *("read_only", "innodb_flush_log_at_trx_commit", "log_bin", "binlog_format", "sync_binlog"),
)
"""Settings of the server on which prepared branches depend."""

_GENERATED: Final = ("STORED GENERATED", "VIRTUAL GENERATED")


def check_server(session: DbSession) -> None:
    """Check the version and the settings of the server, and that branches can be prepared."""
    [(version,)] = session.execute("SELECT VERSION()")
    listed = ", ".join(map(quoted, _SETTINGS))
    # As texts these are alike in all versions; as values read_only is a number or a word.
    found = session.execute(f"SHOW GLOBAL VARIABLES WHERE Variable_name IN ({listed})")
    check_settings(session.where, _text(version), {_text(n): _text(value) for n, value in found})
    _check_branches(session)


def check_settings(where: str, version: str, settings: Mapping[str, str]) -> None:
    """Check the version and the settings that a server reports."""
    is_mariadb = "mariadb" in version.lower()
    least = _MARIADB_MIN if is_mariadb else _MYSQL_MIN
    if tuple(map(int, version.split("-", maxsplit=1)[0].split(".")[:2])) < least:
        raise ConfigError(
            f"MySQL ({where}) has version {version}, but two-phase commit requires MariaDB 10.5, "
            "MySQL 8.0 or later. Older servers roll back a prepared transaction when its "
            "connection closes. No records were processed. Upgrade the server."
        )
    # MariaDB 12 has further words for kinds of read-only.
    if settings["read_only"].upper() not in {"OFF", "0"}:
        raise Unreachable(
            f"MySQL ({where}) is read-only and may be a replica. Point the dsn at the primary "
            "server."
        )
    flush = settings["innodb_flush_log_at_trx_commit"]
    if flush not in {"1", "3"}:
        raise ConfigError(
            f"MySQL ({where}) may lose a prepared transaction in a power failure, because "
            f"innodb_flush_log_at_trx_commit is {flush}. Set it to 1 (SET GLOBAL "
            "innodb_flush_log_at_trx_commit = 1, and in my.cnf). No records were processed."
        )
    if settings["log_bin"].upper() not in {"ON", "1"}:
        return
    if settings.get("binlog_format", "").upper() == "STATEMENT":
        raise ConfigError(
            f"MySQL ({where}) uses statement-based binary logging, which is incompatible with the "
            "sink's isolation level. Set binlog_format to ROW or MIXED. No records were processed."
        )
    # After a crash MySQL rolls back what is prepared and not in its binary log; MariaDB keeps it.
    if not is_mariadb and settings["sync_binlog"] != "1":
        raise ConfigError(
            f"MySQL ({where}) may lose a prepared transaction in a power failure, because the "
            f"binary log is enabled and sync_binlog is {settings['sync_binlog']}. Set it to 1 "
            "(SET GLOBAL sync_binlog = 1, and in my.cnf). No records were processed."
        )


def _check_branches(session: DbSession) -> None:
    if ("wsrep_on", "ON") in session.execute("SHOW VARIABLES LIKE 'wsrep_on'"):
        raise ConfigError(
            f"MySQL ({session.where}) is a Galera cluster, which does not support XA "
            "transactions. Use a server that is not part of a Galera cluster."
        )
    trial = f"'of1.trial.{session.execute('SELECT CONNECTION_ID()')[0][0]}'"
    try:
        session.execute("XA RECOVER")
        for verb in ("START", "END", "ROLLBACK"):
            session.execute(f"XA {verb} {trial}")
    except MySQLError as error:
        raise ConfigError(
            f"MySQL ({session.where}) does not allow this user to prepare and list XA "
            f"transactions: {plain(error)}. On MySQL 8, run GRANT XA_RECOVER_ADMIN ON *.* TO the "
            "sink's user. No records were processed."
        ) from error


def create(session: DbSession, table: str, columns: Mapping[str, str], key: Sequence[str]) -> None:
    """Make the sink's table if it does not exist."""
    listed = definitions(columns, key, identifier)
    _make_table(session, f"CREATE TABLE IF NOT EXISTS {qualified(table)} ({listed}) ENGINE=InnoDB")


def _make_table(session: DbSession, statement: str) -> None:
    try:
        session.execute(statement)
    except MySQLError as error:
        if session.is_lost():
            raise
        raise ConfigError(
            f"cannot create a table in MySQL ({session.where}): {plain(error)}. Ask an "
            "administrator to give this user read and write access to the table after creating it "
            f"with: {statement}"
        ) from error


class TableCheck:
    """Checks one table for a sink."""

    def __init__(self, session: DbSession, table: str, key: Sequence[str]) -> None:
        self._session = session
        self._table = table
        self._key = tuple(key)
        database, dot, name = table.partition(".")
        schema = quoted(database) if dot else "DATABASE()"
        self._where = f"TABLE_SCHEMA = {schema} AND TABLE_NAME = {quoted(name if dot else table)}"
        self.markers = qualified(f"{database}.{MARKERS}") if dot else qualified(MARKERS)

    def _wrong(self, what: str) -> ConfigError:
        return ConfigError(
            f"table {self._table} in MySQL ({self._session.where}) {what} No records were "
            "processed."
        )

    def columns(self, wanted: Mapping[str, str] | None) -> list[Column]:
        """Check table, rights and key; give the columns that rows may have."""
        self._check_kind()
        found = self._session.execute(
            "SELECT COLUMN_NAME, DATA_TYPE, COLUMN_TYPE, IS_NULLABLE, COLUMN_DEFAULT, EXTRA,"
            " COALESCE(DATETIME_PRECISION, NUMERIC_SCALE, 0), PRIVILEGES,"
            " IF(DATA_TYPE = 'binary', CHARACTER_OCTET_LENGTH, 0)"
            f" FROM information_schema.COLUMNS WHERE {self._where} ORDER BY ORDINAL_POSITION"
        )
        found = [each for each in found if not any(word in each[5].upper() for word in _GENERATED)]
        self._check_rights(found)
        numbered = {name for name, *_, extra, _, _, _ in found if "auto_increment" in extra.lower()}
        barred = self._check_key({each[0] for each in found}, numbered)
        if wanted is not None:
            self._check_types({each[0]: (each[1], each[2]) for each in found}, wanted)
        columns: list[Column] = []
        for name, data_type, type_name, nullable, default, _, decimals, _, padded_to in found:
            is_required = nullable == "NO" and default is None and name not in numbered
            write = writer_of(data_type)
            if write is not None and name not in barred:
                columns.append(
                    Column(
                        name, _text(type_name), write, int(decimals), is_required, int(padded_to)
                    )
                )
            elif is_required:
                raise self._wrong(
                    f"has a required column {name!r} of type {_text(type_name)}, which the sink "
                    "cannot write. Give the column a default, or allow NULL."
                )
        return columns

    def _check_kind(self) -> None:
        found = self._session.execute(
            f"SELECT TABLE_TYPE, ENGINE FROM information_schema.TABLES WHERE {self._where}"
        )
        if not found:
            raise self._wrong(
                "does not exist, or this user has no access to it. Create the table, or let the "
                "sink create it with create_table={column: type, ...}."
            )
        [(table_type, engine)] = found
        if table_type != "BASE TABLE" or engine != "InnoDB":
            raise self._wrong(
                f"is a {table_type} with the engine {engine}, but only ordinary InnoDB tables "
                f"support two-phase commit. Run ALTER TABLE {qualified(self._table)} "
                "ENGINE=InnoDB, or use another table."
            )

    def _check_rights(self, columns: Sequence[tuple[Any, ...]]) -> None:
        wanted = {"insert", "select", "update"} if self._key else {"insert"}
        missing = {
            right.upper() for each in columns for right in wanted - set(_text(each[7]).split(","))
        }
        if self._key:
            try:
                self._session.execute(f"DELETE FROM {qualified(self._table)} WHERE FALSE")
            except MySQLError:
                if self._session.is_lost():
                    raise
                missing.add("DELETE")
        if missing:
            rights = ", ".join(sorted(missing))
            raise self._wrong(
                f"is not writable by this user. Run GRANT {rights} ON {qualified(self._table)} TO "
                "the sink's user."
            )

    def _check_key(self, names: set[str], numbered: set[str]) -> set[str]:
        """Check that only the key can replace rows; return the columns that rows must not have."""
        if not self._key:
            return set()
        absent = sorted(set(self._key) - names)
        if absent:
            raise self._wrong(
                f"lacks {', '.join(absent)}, which the sink's key= refers to. Its columns are "
                f"{', '.join(sorted(names))}."
            )
        indexes: dict[str, set[str]] = {}
        for index, column, part in self._session.execute(
            "SELECT INDEX_NAME, COLUMN_NAME, SUB_PART FROM information_schema.STATISTICS"
            f" WHERE {self._where} AND NON_UNIQUE = 0"
        ):
            whole = column if part is None and column is not None else f"{column}({part})"
            indexes.setdefault(index, set()).add(whole)
        key, listed = set(self._key), ", ".join(map(identifier, self._key))
        if key not in indexes.values():
            raise self._wrong(
                f"has no primary key or unique index on exactly ({listed}), which upserts "
                f"require. Run ALTER TABLE {qualified(self._table)} ADD PRIMARY KEY ({listed})."
            )
        for index, columns in indexes.items():
            if columns != key and not columns & numbered:
                raise self._wrong(
                    f"has another unique index, {index}. A MySQL upsert updates the row that "
                    "conflicts in any unique index, so it could overwrite a row with a different "
                    "key. Drop the index, or use a table without it."
                )
        return numbered - key

    def _check_types(self, have: Mapping[str, tuple[str, Any]], wanted: Mapping[str, str]) -> None:
        for name, definition in wanted.items():
            if name not in have:
                raise self._wrong(
                    f"exists, but lacks the column {name!r} that create_table declares. Add the "
                    "column, or change create_table."
                )
            word = definition.replace("(", " ").split()[0].lower()
            data_type, type_name = have[name]
            if _SYNONYMS.get(word, word) not in {data_type.lower(), _json_type(data_type)}:
                raise self._wrong(
                    f"exists, but its column {name!r} is {_text(type_name)}, whereas create_table "
                    f"declares {definition}. Alter the table, or change create_table."
                )

    def open_markers(self) -> None:
        """Make the marker table if it does not exist, and check it."""
        where = f"{self._where.partition(' AND ')[0]} AND TABLE_NAME = '{MARKERS}'"
        seen = f"SELECT ENGINE FROM information_schema.TABLES WHERE {where}"
        if not self._session.execute(seen):
            _make_table(
                self._session,
                f"CREATE TABLE IF NOT EXISTS {self.markers} (scope VARCHAR(16), participant "
                f"VARCHAR(16), incarnation VARCHAR(64), commit_epoch BIGINT NOT NULL, standing "
                f"VARCHAR(16) NOT NULL, changed TIMESTAMP(6) NOT NULL DEFAULT CURRENT_TIMESTAMP(6) "
                f"ON UPDATE CURRENT_TIMESTAMP(6), PRIMARY KEY (scope, participant, incarnation)) "
                f"ENGINE=InnoDB CHARACTER SET ascii COLLATE ascii_bin",
            )
        rights = self._session.execute(
            f"SELECT PRIVILEGES FROM information_schema.COLUMNS WHERE {where}"
        )
        wanted = {"select", "insert", "update"}
        is_writable = all(wanted <= set(_text(held).split(",")) for (held,) in rights)
        if not is_writable or self._session.execute(seen) != [("InnoDB",)]:
            raise ConfigError(
                f"the marker table {self.markers} in MySQL ({self._session.where}) must be an "
                "InnoDB table that this user can write to. Run GRANT SELECT, INSERT, UPDATE ON "
                f"{self.markers} TO the sink's user. No records were processed."
            )


def _json_type(data_type: str) -> str:
    return "json" if data_type == "longtext" else data_type


def _text(value: Any) -> str:
    """Some servers give texts of information_schema as bytes."""
    return value.decode() if isinstance(value, bytes) else str(value)
