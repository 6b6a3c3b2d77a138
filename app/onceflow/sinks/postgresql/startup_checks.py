"""Checks the server and the table of a PostgreSQL sink before any record is processed.

The checks look for problems that would later make a transaction fail in its prepare phase,
and that only an operator can fix. The error messages explain the fix.

This module also creates the marker table, which records each worker instance's last commit.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import psycopg

from onceflow.decisions.deployment.sink_tables import TableAlteration
from onceflow.errors import ConfigError, Unreachable
from onceflow.sinks.gid import Scope
from onceflow.sinks.postgresql.session import PostgreSQLSession, format_error
from onceflow.sinks.postgresql.type_encoding import (
    ROUNDING_KINDS,
    PostgreSQLColumn,
    classify_column_type,
    parse_dimensions,
)
from onceflow.sinks.row_conversion import format_column_definitions, quote_identifier
from onceflow.sinks.table_alterations import (
    SHARED_KEYS_HINT,
    build_mismatch_error,
    plan_added_column,
)

MARKERS: Final = "onceflow_markers"
"""The name of the table that records the last commit of each worker instance.

The table is in the same schema as the sink's table.
"""

MARKER_COLUMNS: Final = (
    "scope text, participant text, incarnation text, commit_epoch bigint NOT NULL, "
    "standing text NOT NULL, changed timestamptz NOT NULL DEFAULT now(), "
    "PRIMARY KEY (scope, participant, incarnation)"
)

_SERVER_VERSION_MIN: Final = 120_000
"""The oldest supported server, PostgreSQL 12; older versions no longer get fixes."""

# With -1, format_type names a type without a length; "character" alone would mean one character.
_COLUMNS: Final = """
    SELECT a.attname, format_type(a.atttypid, a.atttypmod),
           format_type(coalesce(b.oid, t.oid), -1),
           CASE WHEN b.oid IS NULL THEN format_type(t.oid, a.atttypmod)
                ELSE format_type(b.oid, t.typtypmod) END,
           coalesce(nullif(b.typname, ''), t.typname), coalesce(b.typcategory, t.typcategory),
           a.attnotnull OR t.typnotnull,
           a.atthasdef OR a.attidentity <> '' OR t.typdefault IS NOT NULL,
           has_column_privilege(a.attrelid, a.attnum, 'INSERT'),
           has_column_privilege(a.attrelid, a.attnum, 'UPDATE'),
           a.attidentity = 'a',
           t.typtype = 'd'
           OR EXISTS (SELECT FROM pg_constraint k WHERE k.conrelid = a.attrelid
                      AND k.contype = 'c' AND k.conkey && ARRAY[a.attnum, 0::int2])
           OR EXISTS (SELECT FROM pg_attribute g WHERE g.attrelid = a.attrelid
                      AND g.attgenerated <> ''),
           CASE WHEN c.collname = 'default' THEN ''
                ELSE coalesce(quote_ident(s.nspname) || '.' || quote_ident(c.collname), '') END,
           coalesce(e.typname, '')
    FROM pg_attribute a
    JOIN pg_type t ON t.oid = a.atttypid
    LEFT JOIN pg_collation c ON c.oid = a.attcollation
    LEFT JOIN pg_namespace s ON s.oid = c.collnamespace
    LEFT JOIN pg_type b ON b.oid = t.typbasetype AND t.typtype = 'd'
    LEFT JOIN pg_type e ON e.oid = coalesce(b.typelem, t.typelem)
    WHERE a.attrelid = %s AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = ''
    ORDER BY a.attnum"""

_UNIQUE_KEYS: Final = """
    SELECT array_agg(a.attname::text)
    FROM pg_index i
    JOIN pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = ANY (i.indkey)
    WHERE i.indrelid = %s AND i.indisunique AND i.indisvalid AND i.indimmediate
      AND i.indpred IS NULL AND i.indexprs IS NULL AND i.indnatts = i.indnkeyatts
    GROUP BY i.indexrelid"""


def quote_table_name(table: str) -> str:
    """Quote ``schema.table`` or ``table`` for an SQL statement."""
    return ".".join(quote_identifier(part) for part in table.split(".", 1))


def _check_server_version_and_role(session: PostgreSQLSession) -> None:
    [(version, in_recovery)] = session.execute(
        "SELECT current_setting('server_version_num')::int, pg_is_in_recovery()"
    )
    if version < _SERVER_VERSION_MIN:
        raise ConfigError(
            f"PostgreSQL ({session.where}) has version {version // 10000}, but the sink requires "
            "12 or later. No records were processed."
        )
    if in_recovery:
        raise Unreachable(
            f"PostgreSQL ({session.where}) is a standby and does not accept writes. List all "
            "servers in the dsn (host=a,b), so that the sink can find the primary."
        )


def check_prepared_transaction_slots(session: PostgreSQLSession, scope: Scope) -> None:
    """Check that the server allows prepared transactions.

    Also check that other applications have not used up ``max_prepared_transactions``.
    """
    [(slots,)] = session.execute("SELECT current_setting('max_prepared_transactions')::int")
    if slots == 0:
        raise ConfigError(
            f"PostgreSQL ({session.where}) does not allow prepared transactions: "
            "max_prepared_transactions is 0, its default. Set it to at least the number of "
            "workers times the number of sinks, preferably twice that (max_prepared_transactions "
            "= 64 in postgresql.conf, or ALTER SYSTEM SET max_prepared_transactions = 64), "
            "restart the server, and start the worker again. On managed PostgreSQL, such as Amazon "
            "RDS, set it in the parameter group or the database flags. If you cannot change it, "
            'declare the sink with delivery="outbox", which is also exactly-once and needs no '
            "prepared transactions. No records were processed. "
            "See 'onceflow docs sinks-postgresql'."
        )
    [(used, ours)] = session.execute(
        "SELECT count(*), count(*) FILTER (WHERE starts_with(gid, %s)) FROM pg_prepared_xacts",
        [scope.gid_prefix],
    )
    # Our branches are finished by the takeover that follows; others' stay until somebody acts.
    if used >= slots and ours == 0:
        raise ConfigError(
            f"all {slots} slots for prepared transactions in PostgreSQL ({session.where}) are "
            "used by other applications, so this application cannot prepare a transaction. To "
            "list them, run: SELECT gid, prepared, owner, database FROM pg_prepared_xacts; then "
            "commit or roll back the abandoned transactions, or increase "
            "max_prepared_transactions and restart the server."
        )


def _create_sink_table(
    session: PostgreSQLSession, table: str, columns: Mapping[str, str], key: Sequence[str]
) -> None:
    [(exists,)] = session.execute("SELECT to_regclass(%s) IS NOT NULL", [quote_table_name(table)])
    if exists:
        # Even IF NOT EXISTS needs the CREATE privilege, which few users have.
        return
    listed = format_column_definitions(columns, key)
    _run_create_table(session, f"CREATE TABLE IF NOT EXISTS {quote_table_name(table)} ({listed})")


def _run_create_table(session: PostgreSQLSession, statement: str) -> None:
    """Run a CREATE TABLE IF NOT EXISTS statement.

    The statement is retried once, because it can fail if another worker runs it at the same time.
    """
    try:
        try:
            session.execute(statement)
        except (
            psycopg.errors.UniqueViolation,
            psycopg.errors.DuplicateObject,
            psycopg.errors.DuplicateTable,
        ):
            session.execute(statement)
    except (psycopg.ProgrammingError, psycopg.NotSupportedError) as error:
        raise ConfigError(
            f"cannot create a table in PostgreSQL ({session.where}): {format_error(error)}. Ask an "
            f"administrator to run: {statement}"
        ) from error


def validate_sink_table(
    session: PostgreSQLSession,
    table: str,
    key: Sequence[str],
    create_table: Mapping[str, str] | None,
) -> tuple[list[PostgreSQLColumn], str]:
    """Check that the server and the table are suitable for a sink.

    If the table is missing and ``create_table`` is given, the table is created first.
    ``create_table`` maps column names to SQL types.

    Returns:
        The columns that the sink may write, and the name of the PostgreSQL schema that
        contains the table.
    """
    _check_server_version_and_role(session)
    if create_table is not None:
        _create_sink_table(session, table, create_table, key)
    check = _TableValidator(session, table, key)
    return check.check_and_get_columns(create_table), check.fetch_schema_name()


def fetch_columns(
    session: PostgreSQLSession, table: str, key: Sequence[str]
) -> list[PostgreSQLColumn]:
    """Return the columns that the sink may write; raise `ConfigError` if the key is unusable."""
    check = _TableValidator(session, table, key)
    oid = check.fetch_oid()
    return check.build_columns(oid, session.execute(_COLUMNS, [oid]))


class _TableValidator:
    """Checks that a PostgreSQL table is suitable for a sink."""

    def __init__(self, session: PostgreSQLSession, table: str, key: Sequence[str]) -> None:
        self._session = session
        self._table = table
        self._key = tuple(key)
        self._label = f"table {table} in PostgreSQL ({session.where})"
        self._alterations: list[TableAlteration] = []

    def _build_table_config_error(self, problem: str) -> ConfigError:
        return ConfigError(f"{self._label} {problem} No records were processed.")

    def _demand_alteration(self, problem: str, clause: str) -> None:
        statement = f"ALTER TABLE {quote_table_name(self._table)} {clause}"
        self._alterations.append(TableAlteration(problem, statement))

    def check_and_get_columns(self, wanted: Mapping[str, str] | None) -> list[PostgreSQLColumn]:
        """Check the sink's table, and return the columns that the sink may write.

        ``wanted`` lists the required columns, as ``{column name: SQL type}``.
        """
        oid = self.fetch_oid()
        self._check_table_kind(oid)
        found = self._session.execute(_COLUMNS, [oid])
        self._check_privileges(oid, found)
        if wanted is not None:
            self._check_declared_column_types(
                {name: type_name for name, type_name, *_ in found}, wanted
            )
        return self.build_columns(oid, found, wanted or ())

    def build_columns(
        self, oid: int, found: Sequence[tuple[Any, ...]], declared: Iterable[str] = ()
    ) -> list[PostgreSQLColumn]:
        """Convert catalog rows to the writable columns, and check the sink's key."""
        if self._key:
            # Only COPY can set a GENERATED ALWAYS identity column, so upserts must omit it.
            found = self._exclude_identity_columns(found)
        columns = [
            PostgreSQLColumn(
                name=name,
                type_name=type_name,
                value_type=whole_type
                if classify_column_type(base, category) in ROUNDING_KINDS
                else bare_type,
                kind=classify_column_type(base, category),
                is_required=bool(not_null and not defaulted),
                collation=collation,
                element=classify_column_type(element, ""),
                is_checked=is_checked,
                dimensions=parse_dimensions(whole_type),
            )
            for (
                name,
                type_name,
                bare_type,
                whole_type,
                base,
                category,
                not_null,
                defaulted,
                *_,
                is_checked,
                collation,
                element,
            ) in found
        ]
        self._check_upsert_key(oid, {column.name for column in columns}.union(declared))
        if self._alterations:
            raise build_mismatch_error(self._label, self._alterations)
        return columns

    def fetch_schema_name(self) -> str:
        [(name,)] = self._session.execute(
            "SELECT n.nspname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace"
            " WHERE c.oid = %s",
            [self.fetch_oid()],
        )
        return str(name)

    def fetch_oid(self) -> int:
        [(oid,)] = self._session.execute(
            "SELECT to_regclass(%s)::oid", [quote_table_name(self._table)]
        )
        if oid is None:
            raise self._build_table_config_error(
                "does not exist, or this user has no access to its schema. Create the table, or "
                "let the sink create it with create_table={column: type, ...}."
            )
        return int(oid)

    def _check_table_kind(self, oid: int) -> None:
        [(kind, persistence, is_secured)] = self._session.execute(
            "SELECT relkind::text, relpersistence::text, row_security_active(oid)"
            " FROM pg_class WHERE oid = %s",
            [oid],
        )
        if kind not in {"r", "p"}:
            raise self._build_table_config_error(
                "is not an ordinary or partitioned table, so it cannot be written with COPY in a "
                "prepared transaction. Use an ordinary or partitioned table."
            )
        if persistence == "u":
            self._demand_alteration(
                "is unlogged, so PostgreSQL would delete its committed rows after a crash",
                "SET LOGGED",
            )
        if is_secured:
            raise self._build_table_config_error(
                "has row-level security enabled for this user, which COPY does not support. "
                "Connect as a user with BYPASSRLS, or as the table's owner."
            )

    def _check_privileges(self, oid: int, columns: Sequence[tuple[Any, ...]]) -> None:
        [granted] = self._session.execute(
            "SELECT has_table_privilege(%s, 'SELECT'), has_table_privilege(%s, 'DELETE')",
            [oid, oid],
        )
        missing = [
            privilege
            for privilege, held in zip(("SELECT", "DELETE"), granted, strict=True)
            if not held
        ]
        missing = missing if self._key else []
        if not all(column[8] for column in columns):
            missing.append("INSERT")
        if self._key and not all(column[9] for column in columns):
            missing.append("UPDATE")
        if missing:
            raise self._build_table_config_error(
                f"is not writable by this user. Run GRANT {', '.join(sorted(missing))} ON "
                f"{quote_table_name(self._table)} TO the sink's user."
            )

    def _exclude_identity_columns(self, found: Sequence[tuple[Any, ...]]) -> list[tuple[Any, ...]]:
        """Return the columns in ``found``, except for GENERATED ALWAYS identity columns.

        Such a column must be altered if it is part of the sink's key.
        """
        generated = {column[0] for column in found if column[10]}
        for name in self._key:
            if name in generated:
                generated.remove(name)
                self._demand_alteration(
                    f"generates the values of {name!r} itself (GENERATED ALWAYS AS IDENTITY), so "
                    "that column cannot be the sink's key",
                    f"ALTER COLUMN {quote_identifier(name)} SET GENERATED BY DEFAULT",
                )
        return [column for column in found if column[0] not in generated]

    def _check_upsert_key(self, oid: int, names: set[str]) -> None:
        if not self._key:
            return
        unknown = [name for name in self._key if name not in names]
        if unknown:
            raise self._build_table_config_error(
                f"has no column {unknown[0]!r}, which the sink's key= refers to. Its columns are "
                f"{sorted(names)}."
            )
        keys = [set(found) for (found,) in self._session.execute(_UNIQUE_KEYS, [oid])]
        if set(self._key) not in keys:
            listed = ", ".join(map(quote_identifier, self._key))
            has_primary_key = self._session.execute(
                "SELECT 1 FROM pg_index WHERE indrelid = %s AND indisprimary", [oid]
            )
            self._demand_alteration(
                f"has no primary key or unique constraint on exactly ({listed}), which upserts "
                "require (a partial, deferrable or expression index is not sufficient; "
                f"{SHARED_KEYS_HINT})",
                f"ADD {'UNIQUE' if has_primary_key else 'PRIMARY KEY'} ({listed})",
            )

    def _check_declared_column_types(
        self, have: Mapping[str, str], wanted: Mapping[str, str]
    ) -> None:
        for name, definition in wanted.items():
            if name not in have:
                table = quote_table_name(self._table)
                added = plan_added_column(table, name, definition, quote_identifier)
                self._alterations.append(added)
            elif other := self._find_other_type(definition, have[name]):
                column = quote_identifier(name)
                # An explicit cast would cut off a text that is too long.
                cast = "" if "char" in other.lower() else f" USING {column}::{other}"
                self._demand_alteration(
                    f"has a column {name!r} that is {have[name]}, whereas create_table declares "
                    f"{definition}",
                    f"ALTER COLUMN {column} TYPE {other}{cast}",
                )

    def _find_other_type(self, definition: str, type_name: str) -> str:
        """Return the type in a column's definition, or "" if it is ``type_name``."""
        # The definition may continue with NOT NULL or DEFAULT; the server knows all spellings.
        words = definition.split()
        for end in range(len(words), 0, -1):
            try:
                [(oid,)] = self._session.execute(
                    "SELECT to_regtype(%s) = to_regtype(%s)", [" ".join(words[:end]), type_name]
                )
            except psycopg.ProgrammingError:
                continue
            if oid is not None:
                return "" if oid else " ".join(words[:end])
        return ""


def ensure_internal_table(
    session: PostgreSQLSession, schema: str, name: str, definition: str
) -> str:
    """Create one of onceflow's own tables if it does not exist, and check the privileges on it.

    Returns:
        The qualified table name, with percent signs escaped for parameterized statements.
    """
    table = f"{quote_identifier(schema)}.{quote_identifier(name)}"
    [(exists,)] = session.execute("SELECT to_regclass(%s) IS NOT NULL", [table])
    if not exists:
        _run_create_table(session, f"CREATE TABLE IF NOT EXISTS {table} ({definition})")
    [(is_writable,)] = session.execute(
        "SELECT has_table_privilege(%s, 'SELECT') AND has_table_privilege(%s, 'INSERT')"
        " AND has_table_privilege(%s, 'UPDATE')",
        [table, table, table],
    )
    if not is_writable:
        raise ConfigError(
            f"the table {table} in PostgreSQL ({session.where}) is not writable by this user. Run "
            f"GRANT SELECT, INSERT, UPDATE ON {table} TO the sink's user. No records were "
            "processed."
        )
    return table.replace("%", "%%")
