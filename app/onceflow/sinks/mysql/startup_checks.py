"""Checks the server and the table of a MySQL sink before any record is processed.

The checks find problems that only an operator can fix. Such a problem would later make a prepare
fail, or lose a prepared transaction. Each error message states the fix.

This module also creates the marker table, which records each worker instance's last commit.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from onceflow.decisions.deployment.sink_tables import TableAlteration
from onceflow.errors import ConfigError, Unreachable
from onceflow.sinks.mysql.row_encoding import (
    MySQLColumn,
    get_literal_formatter,
    quote_identifier,
    quote_string,
    quote_table_name,
)
from onceflow.sinks.mysql.session import MySQLError, MySQLSession, format_error
from onceflow.sinks.row_conversion import format_column_definitions
from onceflow.sinks.table_alterations import (
    SHARED_KEYS_HINT,
    build_mismatch_error,
    plan_added_column,
)

MARKERS: Final = "onceflow_markers"
"""The name of the table that records the last commit of each worker instance.

The table is in the same database as the sink's table.
"""

_MARIADB_MIN: Final = (10, 5)
"""The oldest supported MariaDB version.

Older versions roll back a prepared transaction when its connection closes. Source:
https://jira.mariadb.org/browse/MDEV-742
"""

_MYSQL_MIN: Final = (8, 0)
"""The oldest supported MySQL version.

Older versions lose prepared transactions from the binary log.
"""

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
"""The names of the server settings to check at startup.

Prepared transactions depend on these settings.
"""

_GENERATED: Final = ("STORED GENERATED", "VIRTUAL GENERATED")


def check_server_supports_xa(session: MySQLSession) -> None:
    """Check that the server's version, settings and privileges allow XA transactions."""
    [(version,)] = session.execute("SELECT VERSION()")
    listed = ", ".join(map(quote_string, _SETTINGS))
    # SHOW returns strings in all versions, whereas @@read_only is a number or a word.
    found = session.execute(f"SHOW GLOBAL VARIABLES WHERE Variable_name IN ({listed})")
    check_server_settings(
        session.where, _to_str(version), {_to_str(n): _to_str(value) for n, value in found}
    )
    _check_xa_support(session)


def check_server_settings(where: str, version: str, settings: Mapping[str, str]) -> None:
    """Raise an error if a server's version or settings are unsuitable for two-phase commit.

    ``where`` identifies the server in the error message.
    """
    is_mariadb = "mariadb" in version.lower()
    least = _MARIADB_MIN if is_mariadb else _MYSQL_MIN
    if tuple(map(int, version.split("-", maxsplit=1)[0].split(".")[:2])) < least:
        raise ConfigError(
            f"MySQL ({where}) has version {version}, but two-phase commit requires MariaDB 10.5, "
            "MySQL 8.0 or later. Older servers roll back a prepared transaction when its "
            "connection closes. No records were processed. Upgrade the server."
        )
    # MariaDB 12 has additional read-only modes besides ON.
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
    # After a crash MySQL rolls back prepared branches missing from its binlog; MariaDB keeps them.
    if not is_mariadb and settings["sync_binlog"] != "1":
        raise ConfigError(
            f"MySQL ({where}) may lose a prepared transaction in a power failure, because the "
            f"binary log is enabled and sync_binlog is {settings['sync_binlog']}. Set it to 1 "
            "(SET GLOBAL sync_binlog = 1, and in my.cnf). No records were processed."
        )


def _check_xa_support(session: MySQLSession) -> None:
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
            f"transactions: {format_error(error)}. On MySQL 8, run GRANT XA_RECOVER_ADMIN ON *.* "
            "TO the sink's user. No records were processed."
        ) from error


def create_sink_table(
    session: MySQLSession, table: str, columns: Mapping[str, str], key: Sequence[str]
) -> None:
    """Create the sink's table if it does not exist."""
    listed = format_column_definitions(columns, key, quote_identifier)
    _run_create_table(
        session, f"CREATE TABLE IF NOT EXISTS {quote_table_name(table)} ({listed}) ENGINE=InnoDB"
    )


def _run_create_table(session: MySQLSession, statement: str) -> None:
    try:
        session.execute(statement)
    except MySQLError as error:
        if session.is_lost():
            raise
        raise ConfigError(
            f"cannot create a table in MySQL ({session.where}): {format_error(error)}. Ask an "
            "administrator to give this user read and write access to the table after creating it "
            f"with: {statement}"
        ) from error


class MySQLTableValidator:
    """Checks that a MySQL table is suitable for a sink."""

    def __init__(self, session: MySQLSession, table: str, key: Sequence[str]) -> None:
        self._session = session
        self._table = table
        self._key = tuple(key)
        self._label = f"table {table} in MySQL ({session.where})"
        self._alterations: list[TableAlteration] = []
        database, dot, name = table.partition(".")
        schema = quote_string(database) if dot else "DATABASE()"
        self._where = (
            f"TABLE_SCHEMA = {schema} AND TABLE_NAME = {quote_string(name if dot else table)}"
        )
        self.markers = (
            quote_table_name(f"{database}.{MARKERS}") if dot else quote_table_name(MARKERS)
        )

    def _build_table_config_error(self, problem: str) -> ConfigError:
        return ConfigError(f"{self._label} {problem} No records were processed.")

    def _demand_alteration(self, problem: str, clause: str) -> None:
        statement = f"ALTER TABLE {quote_table_name(self._table)} {clause}"
        self._alterations.append(TableAlteration(problem, statement))

    def check_and_get_columns(self, wanted: Mapping[str, str] | None) -> list[MySQLColumn]:
        """Check the sink's table, and return the columns that the sink may write.

        ``wanted`` maps the columns that the table must have to their SQL types.
        """
        found = self._fetch_column_rows()
        self._check_privileges(found)
        if wanted is not None:
            self._check_declared_column_types(
                {each[0]: (each[1], each[2]) for each in found}, wanted
            )
        return self._build_columns(found, wanted or ())

    def fetch_columns(self) -> list[MySQLColumn]:
        """Return the writable columns, with only the checks on which correct writes depend."""
        return self._build_columns(self._fetch_column_rows())

    def count_visible_columns(self) -> int:
        """Return the number of columns on which the user has any privilege."""
        query = f"SELECT COUNT(*) FROM information_schema.COLUMNS WHERE {self._where}"
        return int(self._session.execute(query)[0][0])

    def _fetch_column_rows(self) -> list[tuple[Any, ...]]:
        self._check_table_is_innodb()
        found = self._session.execute(
            "SELECT COLUMN_NAME, DATA_TYPE, COLUMN_TYPE, IS_NULLABLE, COLUMN_DEFAULT, EXTRA,"
            " COALESCE(DATETIME_PRECISION, NUMERIC_SCALE, 0), PRIVILEGES,"
            " IF(DATA_TYPE = 'binary', CHARACTER_OCTET_LENGTH, 0)"
            f" FROM information_schema.COLUMNS WHERE {self._where} ORDER BY ORDINAL_POSITION"
        )
        return [each for each in found if not any(word in each[5].upper() for word in _GENERATED)]

    def _build_columns(
        self, found: Sequence[tuple[Any, ...]], declared: Iterable[str] = ()
    ) -> list[MySQLColumn]:
        auto_increment = {
            name for name, *_, extra, _, _, _ in found if "auto_increment" in extra.lower()
        }
        excluded = self._check_upsert_key(
            {each[0] for each in found}.union(declared), auto_increment
        )
        if self._alterations:
            raise build_mismatch_error(self._label, self._alterations)
        columns: list[MySQLColumn] = []
        for name, data_type, type_name, nullable, default, _, decimals, _, padded_to in found:
            is_required = nullable == "NO" and default is None and name not in auto_increment
            write = get_literal_formatter(data_type)
            if write is not None and name not in excluded:
                columns.append(
                    MySQLColumn(
                        name, _to_str(type_name), write, int(decimals), is_required, int(padded_to)
                    )
                )
            elif is_required:
                raise self._build_table_config_error(
                    f"has a required column {name!r} of type {_to_str(type_name)}, which the sink "
                    "cannot write. Give the column a default, or allow NULL."
                )
        if not columns:
            raise self._build_table_config_error("has no column that the sink can write.")
        return columns

    def _check_table_is_innodb(self) -> None:
        found = self._session.execute(
            f"SELECT TABLE_TYPE, ENGINE FROM information_schema.TABLES WHERE {self._where}"
        )
        if not found:
            raise self._build_table_config_error(
                "does not exist, or this user has no access to it. Create the table, or let the "
                "sink create it with create_table={column: type, ...}."
            )
        [(table_type, engine)] = found
        problem = (
            f"is a {table_type} with the engine {engine}, but only ordinary InnoDB tables support "
            "two-phase commit"
        )
        if table_type != "BASE TABLE":
            raise self._build_table_config_error(f"{problem}. Use another table.")
        if engine != "InnoDB":
            self._demand_alteration(problem, "ENGINE=InnoDB")

    def _check_privileges(self, columns: Sequence[tuple[Any, ...]]) -> None:
        wanted = {"insert", "select", "update"} if self._key else {"insert"}
        missing = {
            privilege.upper()
            for each in columns
            for privilege in wanted - set(_to_str(each[7]).split(","))
        }
        if self._key:
            try:
                self._session.execute(f"DELETE FROM {quote_table_name(self._table)} WHERE FALSE")
            except MySQLError:
                if self._session.is_lost():
                    raise
                missing.add("DELETE")
        if missing:
            privileges = ", ".join(sorted(missing))
            raise self._build_table_config_error(
                f"is not writable by this user. Run GRANT {privileges} ON "
                f"{quote_table_name(self._table)} TO the sink's user."
            )

    def _check_upsert_key(self, names: set[str], auto_increment: set[str]) -> set[str]:
        """Check that the table's unique indexes allow upserts on the sink's key.

        Args:
            names: The names of all the table's columns.
            auto_increment: The names of its auto-increment columns.

        Returns:
            The columns that rows must not set: the auto-increment columns that are not part of
            the key. The set is empty if the sink has no key.
        """
        if not self._key:
            return set()
        absent = sorted(set(self._key) - names)
        if absent:
            raise self._build_table_config_error(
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
        key, listed = set(self._key), ", ".join(map(quote_identifier, self._key))
        if key not in indexes.values():
            clause = "ADD PRIMARY KEY"
            if indexes.get("PRIMARY", set()) & auto_increment:
                clause = "ADD UNIQUE"
            elif indexes.pop("PRIMARY", None):
                clause = "DROP PRIMARY KEY, ADD PRIMARY KEY"
            self._demand_alteration(
                f"has no primary key or unique index on exactly ({listed}), which upserts require "
                f"({SHARED_KEYS_HINT})",
                f"{clause} ({listed})",
            )
        for index, columns in indexes.items():
            if columns != key and not columns & auto_increment:
                self._demand_alteration(
                    f"has another unique index, {index}, so an upsert could overwrite a row with "
                    "a different key",
                    f"DROP INDEX {quote_identifier(index)}",
                )
        return auto_increment - key

    def _check_declared_column_types(
        self, have: Mapping[str, tuple[str, Any]], wanted: Mapping[str, str]
    ) -> None:
        for name, definition in wanted.items():
            if name not in have:
                table = quote_table_name(self._table)
                added = plan_added_column(table, name, definition, quote_identifier)
                self._alterations.append(added)
                continue
            word = definition.replace("(", " ").split()[0].lower()
            data_type, type_name = have[name]
            if _SYNONYMS.get(word, word) not in {
                data_type.lower(),
                _normalize_longtext_to_json(data_type),
            }:
                self._demand_alteration(
                    f"has a column {name!r} that is {_to_str(type_name)}, whereas create_table "
                    f"declares {definition}",
                    f"MODIFY COLUMN {quote_identifier(name)} {definition}",
                )

    def ensure_marker_table(self) -> None:
        """Create and check the table that records the last commit of each worker instance.

        The table is created only if it does not exist.
        """
        where = f"{self._where.partition(' AND ')[0]} AND TABLE_NAME = '{MARKERS}'"
        engine_query = f"SELECT ENGINE FROM information_schema.TABLES WHERE {where}"
        if not self._session.execute(engine_query):
            _run_create_table(
                self._session,
                f"CREATE TABLE IF NOT EXISTS {self.markers} (scope VARCHAR(16), participant "
                f"VARCHAR(16), incarnation VARCHAR(64), commit_epoch BIGINT NOT NULL, standing "
                f"VARCHAR(16) NOT NULL, changed TIMESTAMP(6) NOT NULL DEFAULT CURRENT_TIMESTAMP(6) "
                f"ON UPDATE CURRENT_TIMESTAMP(6), PRIMARY KEY (scope, participant, incarnation)) "
                f"ENGINE=InnoDB CHARACTER SET ascii COLLATE ascii_bin",
            )
        privileges = self._session.execute(
            f"SELECT PRIVILEGES FROM information_schema.COLUMNS WHERE {where}"
        )
        wanted = {"select", "insert", "update"}
        is_writable = all(wanted <= set(_to_str(held).split(",")) for (held,) in privileges)
        if not is_writable or self._session.execute(engine_query) != [("InnoDB",)]:
            raise ConfigError(
                f"the marker table {self.markers} in MySQL ({self._session.where}) must be an "
                "InnoDB table that this user can write to. Run GRANT SELECT, INSERT, UPDATE ON "
                f"{self.markers} TO the sink's user. No records were processed."
            )


def _normalize_longtext_to_json(data_type: str) -> str:
    return "json" if data_type == "longtext" else data_type


def _to_str(value: Any) -> str:
    """Convert a value to str; some servers return information_schema strings as bytes."""
    return value.decode() if isinstance(value, bytes) else str(value)
