"""Finds a PostgreSQL server, and creates, reads and drops the demo's schema in it.

This module decides whether the hourly statistics go into PostgreSQL. It touches nothing but a
schema that the run creates under a unique name. It shares no code with the sinks, so that a mistake
would have to be made twice to go unnoticed.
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

if TYPE_CHECKING:
    from onceflow.demo.expected_results import Row

OFF = "off"
"""The value of ``ONCEFLOW_DEMO_POSTGRES`` that selects SQLite."""
LOCAL = "local"
"""The value of ``ONCEFLOW_DEMO_POSTGRES`` that requires the local PostgreSQL server."""

SOCKET_DIRECTORIES = (Path("/var/run/postgresql"), Path("/tmp"))  # noqa: S108 - PostgreSQL's own
"""The default socket directories of Debian's packages and of upstream PostgreSQL."""

PORT = 5432
"""PostgreSQL's default port, which is part of the socket's file name."""

_DATABASE = "postgres"
"""The maintenance database, which every server has and which rarely holds user data."""

_PREPARED_MIN = 8
"""The minimum ``max_prepared_transactions``: enough for running and killed workers."""

_CONNECT_S = 5
_STATEMENT_MS = 60_000
_LOCK_MS = 10_000
"""The PostgreSQL lock timeout.

Only a prepared transaction holds a lock for longer than this.
"""


class PostgresServerUnusable(OnceflowError):  # noqa: N818 - as all of our errors
    """The PostgreSQL server cannot be used. Fall back to SQLite, or report the message."""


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
        """The server, database and schema for display, without secrets."""
        params = conninfo.conninfo_to_dict(self.dsn)
        parts = [
            f"{name}={params[name]}" for name in ("host", "port", "dbname") if params.get(name)
        ]
        return " ".join([*parts, f"schema={self.schema}"])

    def environ(self) -> dict[str, str]:
        """Return the environment variables that point the application at this schema."""
        return {POSTGRES_VARIABLE: self.dsn, SCHEMA_VARIABLE: self.schema}

    def create(self) -> None:
        """Create the schema. Blocks.

        Raises:
            Unreachable: the request failed.
        """
        with self._connect() as connection:
            connection.execute(sql.SQL("CREATE SCHEMA {}").format(self._schema_identifier))

    def read_hourly_rows(self) -> dict[tuple[str, int], Row]:
        """Return the statistics, keyed by route and hour. Blocks.

        Raises:
            Unreachable: the server does not respond, or has no such table.
        """
        columns = sql.SQL(", ").join(map(sql.Identifier, HOURLY_COLUMNS))
        query = sql.SQL("SELECT {} FROM {}.{}").format(
            columns, self._schema_identifier, sql.Identifier(HOURLY_TABLE)
        )
        with self._connect() as connection:
            found = connection.execute(query).fetchall()
        return {(route, hour): tuple(counts) for route, hour, *counts in found}

    def list_prepared_transactions(self) -> list[str]:
        """Return the gids of this run's transactions that are still prepared. Blocks."""
        with self._connect() as connection:
            return self._query_prepared_gids(connection)

    def remove(self, report: Callable[[str], None]) -> None:
        """Roll back the remaining prepared transactions and drop the schema. Blocks.

        No worker may be running. Server errors are reported but not raised, because the run's
        verdict does not depend on the cleanup.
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
        """Check that the server is suitable for the demo. Blocks.

        Raises:
            ServerUnusable: the server is unsuitable; the message gives the reason.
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
            with psycopg.connect(
                self.dsn, autocommit=True, connect_timeout=_CONNECT_S
            ) as connection:
                connection.execute(f"SET statement_timeout = {_STATEMENT_MS}".encode())
                connection.execute(f"SET lock_timeout = {_LOCK_MS}".encode())
                yield connection
        except psycopg.Error as error:
            reason = _format_error(error)
            raise Unreachable(
                f"request to PostgreSQL ({self.description}) failed: {reason}"
            ) from error


@dataclass(frozen=True, slots=True)
class Found:
    """The schema chosen for the statistics (None for SQLite), and a description of the choice."""

    place: DemoPostgresSchema | None
    why: str


def choose_statistics_database(setting: str | None) -> Found:
    """Choose whether the demo writes its statistics to PostgreSQL or to SQLite.

    This function creates nothing in either database.

    Args:
        setting: value of ``ONCEFLOW_DEMO_POSTGRES``: a dsn, ``local``, ``off``, or None to take the
            server of this host's default socket if it is usable.

    Raises:
        ConfigError: the requested server cannot be used.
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
