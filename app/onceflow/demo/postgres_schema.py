"""Finds a PostgreSQL server, and creates, reads and drops the demo's schema in it.

This module also decides whether the demo's hourly statistics go to PostgreSQL or to SQLite.
Each demo run creates a schema with a unique name, and touches nothing outside that schema.

The demo verifies the sink's output by reading it through this module. The module shares no
code with the sinks, so a bug in a sink cannot also affect the verification.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psycopg
from psycopg import conninfo, sql

from onceflow.demo.topic_and_table_names import (
    HOURLY_COLUMNS,
    HOURLY_TABLE,
    POSTGRES_VARIABLE,
    SCHEMA_VARIABLE,
    sink_name_for_schema,
)
from onceflow.errors import ConfigError, OnceflowError, Unreachable
from onceflow.observe.redaction import redact_quoted_text
from onceflow.sinks.postgresql.tls import add_tls_defaults, add_tls_remedies

if TYPE_CHECKING:
    from onceflow.demo.expected_results import Row

OFF = "off"
"""The value of ``ONCEFLOW_DEMO_POSTGRES`` that selects SQLite."""
LOCAL = "local"
"""The value of ``ONCEFLOW_DEMO_POSTGRES`` that selects the PostgreSQL server on this host.

The demo then does not fall back to SQLite.
"""

SOCKET_DIRECTORIES = (Path("/var/run/postgresql"), Path("/tmp"))  # noqa: S108 - PostgreSQL's own
"""The default socket directories of Debian's packages and of upstream PostgreSQL."""

PORT = 5432
"""PostgreSQL's default port. The number also appears in the name of its Unix socket file."""

_DATABASE = "postgres"
"""The database in which the demo creates its schema on the local PostgreSQL server.

Every server has this maintenance database, and it rarely holds user data.
"""

_PREPARED_MIN = 8
"""The lowest value of PostgreSQL's ``max_prepared_transactions`` that the demo accepts.

The value leaves room for the prepared transactions of both running and killed workers.
"""

_CONNECT_S = 5
_STATEMENT_MS = 60_000
_LOCK_MS = 10_000
"""The ``lock_timeout`` of the demo's own PostgreSQL connections, in milliseconds.

Only a prepared transaction holds a lock for longer than this.
"""


class PostgresServerUnusable(OnceflowError):  # noqa: N818 - as all of our errors
    """The demo cannot use the PostgreSQL server.

    The caller either falls back to SQLite, or shows the message to the user.
    """


@dataclass(frozen=True, slots=True)
class DemoPostgresSchema:
    """A PostgreSQL schema that belongs to one demo run.

    Fields:
        dsn: the connection string.
        schema: the name of the schema.
    """

    dsn: str
    schema: str

    @property
    def description(self) -> str:
        """A printable description of the server, database and schema, without secrets."""
        params = conninfo.conninfo_to_dict(self.dsn)
        parts = [
            f"{name}={params[name]}" for name in ("host", "port", "dbname") if params.get(name)
        ]
        return " ".join([*parts, f"schema={self.schema}"])

    def environ(self) -> dict[str, str]:
        """Return the environment variables that point the application at this schema."""
        return {POSTGRES_VARIABLE: self.dsn, SCHEMA_VARIABLE: self.schema}

    def create(self) -> None:
        """Create the schema in PostgreSQL. This call blocks.

        Raises:
            Unreachable: The request failed.
        """
        with self._connect() as connection:
            connection.execute(sql.SQL("CREATE SCHEMA {}").format(self._schema_identifier))

    def read_hourly_rows(self) -> dict[tuple[str, int], Row]:
        """Read the demo's hourly delay statistics, keyed by route and hour. This call blocks.

        Raises:
            Unreachable: The server does not respond, or the statistics table does not exist.
        """
        columns = sql.SQL(", ").join(map(sql.Identifier, HOURLY_COLUMNS))
        query = sql.SQL("SELECT {} FROM {}.{}").format(
            columns, self._schema_identifier, sql.Identifier(HOURLY_TABLE)
        )
        with self._connect() as connection:
            found = connection.execute(query).fetchall()
        return {(route, hour): tuple(counts) for route, hour, *counts in found}

    def list_prepared_transactions(self) -> list[str]:
        """Return the ids of the demo's transactions that are still prepared in PostgreSQL.

        This call blocks.
        """
        with self._connect() as connection:
            return self._query_prepared_gids(connection)

    def remove(self, report: Callable[[str], None]) -> None:
        """Roll back the demo's remaining prepared transactions, and drop the schema. Blocks.

        No worker may be running. Server errors go to ``report`` instead of being raised.
        """
        try:
            with self._connect() as connection:
                for gid in self._query_prepared_gids(connection):
                    connection.execute(sql.SQL("ROLLBACK PREPARED {}").format(sql.Literal(gid)))
                connection.execute(
                    sql.SQL("DROP SCHEMA IF EXISTS {} CASCADE").format(self._schema_identifier)
                )
        except Unreachable as error:
            report(f"{error}. Drop the schema manually: DROP SCHEMA {self.schema} CASCADE")
        else:
            report(f"dropped the schema {self.schema} in PostgreSQL")

    def check_server(self) -> None:
        """Check that the PostgreSQL server is suitable for the demo. This call blocks.

        Raises:
            PostgresServerUnusable: The server is unsuitable. The message gives the reason.
        """
        try:
            with self._connect() as connection:
                [(slots, may_create, is_standby)] = connection.execute(
                    "SELECT current_setting('max_prepared_transactions')::int,"
                    " has_database_privilege(current_database(), 'CREATE'), pg_is_in_recovery()"
                ).fetchall()
        except Unreachable as error:
            raise PostgresServerUnusable(str(error)) from error
        if is_standby:
            raise PostgresServerUnusable("the server is a read-only standby")
        if slots < _PREPARED_MIN:
            raise PostgresServerUnusable(
                f"max_prepared_transactions is {slots}, but must be at least {_PREPARED_MIN}"
            )
        if not may_create:
            raise PostgresServerUnusable(
                "the user has no permission to create a schema in the database"
            )

    @property
    def _schema_identifier(self) -> sql.Identifier:
        return sql.Identifier(self.schema)

    def _query_prepared_gids(self, connection: psycopg.Connection[tuple[Any, ...]]) -> list[str]:
        suffix = f".{sink_name_for_schema(self.schema)}"
        found = connection.execute(
            "SELECT gid FROM pg_prepared_xacts"
            " WHERE database = current_database() AND right(gid, %s) = %s",
            [len(suffix), suffix],
        )
        return [gid for (gid,) in found.fetchall()]

    @contextmanager
    def _connect(self) -> Generator[psycopg.Connection[tuple[Any, ...]]]:
        try:
            parameters = add_tls_defaults(
                conninfo.conninfo_to_dict(self.dsn, connect_timeout=_CONNECT_S)
            )
            with psycopg.connect(autocommit=True, **parameters) as connection:
                connection.execute(f"SET statement_timeout = {_STATEMENT_MS}".encode())
                connection.execute(f"SET lock_timeout = {_LOCK_MS}".encode())
                yield connection
        except psycopg.Error as error:
            reason = add_tls_remedies(_format_error(error))
            raise Unreachable(
                f"request to PostgreSQL ({self.description}) failed: {reason}"
            ) from error


@dataclass(frozen=True, slots=True)
class Found:
    """The choice between PostgreSQL and SQLite for the demo's statistics.

    Fields:
        place: The PostgreSQL schema to use, or None for SQLite.
        why: An explanation of the choice, to show to the user.
    """

    place: DemoPostgresSchema | None
    why: str


def choose_statistics_database(setting: str | None) -> Found:
    """Choose whether the demo writes its statistics to PostgreSQL or to SQLite.

    This function creates nothing in either database.

    Args:
        setting: The value of ``ONCEFLOW_DEMO_POSTGRES``. A connection string selects that server,
            ``local`` selects the server at this host's default socket, and ``off`` selects SQLite.
            None selects the local server if it is usable, and SQLite otherwise.

    Raises:
        ConfigError: The requested server cannot be used.
    """
    if setting == OFF:
        return Found(None, f"SQLite ({POSTGRES_VARIABLE}={OFF})")
    schema = f"onceflow_demo_{secrets.token_hex(4)}"
    try:
        if setting in (None, "", LOCAL):
            demo_schema = DemoPostgresSchema(_find_local_dsn(), schema)
        else:
            demo_schema = DemoPostgresSchema(_validate_dsn(setting), schema)
        demo_schema.check_server()
    except PostgresServerUnusable as unfit:
        if not setting:
            return Found(None, f"SQLite (local PostgreSQL is not usable: {unfit})")
        raise ConfigError(
            f"The PostgreSQL server in {POSTGRES_VARIABLE} cannot be used: {unfit}. The demo was "
            f"not started. Fix the problem, or set {POSTGRES_VARIABLE}={OFF} to use SQLite."
        ) from unfit
    return Found(
        demo_schema, f"PostgreSQL ({demo_schema.description}); the schema is dropped at the end"
    )


def _find_local_dsn() -> str:
    for directory in SOCKET_DIRECTORIES:
        if (directory / f".s.PGSQL.{PORT}").exists():
            return f"host={directory} port={PORT} dbname={_DATABASE}"
    raise PostgresServerUnusable("no server socket was found")


def _validate_dsn(dsn: str) -> str:
    try:
        conninfo.conninfo_to_dict(dsn)
    except psycopg.ProgrammingError as error:
        raise PostgresServerUnusable(
            f"the connection string is invalid ({redact_quoted_text(_format_error(error))})"
        ) from None
    return dsn


def _format_error(error: psycopg.Error) -> str:
    return " ".join(str(error.diag.message_primary or error).split()).rstrip(".")
