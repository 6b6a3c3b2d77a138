"""A schema for the main job in a PostgreSQL server: finds the server, creates, reads and drops it.

Decided here: whether a run's hourly statistics go into PostgreSQL. Rules of this file: it touches
nothing but a schema that this run creates under a name of its own, and drops; it shares no code
with the sinks, so that a mistake would have to be made twice to go unnoticed.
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

from onceflow.demo.names import HOURLY_COLUMNS, HOURLY_TABLE, POSTGRES, SCHEMA, participant_of
from onceflow.errors import ConfigError, OnceflowError, Unreachable
from onceflow.observe.redaction import without_quotes

if TYPE_CHECKING:
    from onceflow.demo.expected_results import Row

OFF = "off"
"""Value of the variable: SQLite, whatever runs on this host."""
LOCAL = "local"
"""Value of the variable: the server of this host, which must be there."""

SOCKET_DIRECTORIES = (Path("/var/run/postgresql"), Path("/tmp"))  # noqa: S108 - PostgreSQL's own
"""Where servers put their sockets: Debian's packages, and PostgreSQL's own default."""

PORT = 5432
"""PostgreSQL's own default; sockets are named after it."""

_DATABASE = "postgres"
"""A database that every server has, and in which nobody keeps data."""

_PREPARED_MIN = 8
"""Prepared transactions that a run may need at once: each worker's, and those left by a kill."""

_CONNECT_S = 5
_STATEMENT_MS = 60_000
_LOCK_MS = 10_000
"""If a lock is not free in this time, a prepared transaction holds it, which is reported."""


class Unfit(OnceflowError):  # noqa: N818 - as all of our errors
    """A server cannot be used; the message says why. Reaction: take SQLite, or report it."""


@dataclass(frozen=True, slots=True)
class PostgresPlace:
    """A schema of this run's own.

    Fields: the connection string as given, and the name of the schema.
    """

    dsn: str
    schema: str

    @property
    def where(self) -> str:
        """Server, database and schema for people, without secrets."""
        given = conninfo.conninfo_to_dict(self.dsn)
        parts = [f"{name}={given[name]}" for name in ("host", "port", "dbname") if given.get(name)]
        return " ".join([*parts, f"schema={self.schema}"])

    def environ(self) -> dict[str, str]:
        """Variables with which the application writes its statistics there."""
        return {POSTGRES: self.dsn, SCHEMA: self.schema}

    def make(self) -> None:
        """Make the schema. Blocks.

        Raises:
            Unreachable: the server did not do it.
        """
        with self._connected() as connection:
            connection.execute(sql.SQL("CREATE SCHEMA {}").format(self._schema))

    def hourly_rows(self) -> dict[tuple[str, int], Row]:
        """Rows of the statistics by route and hour. Blocks.

        Raises:
            Unreachable: the server does not answer, or has no such table.
        """
        columns = sql.SQL(", ").join(map(sql.Identifier, HOURLY_COLUMNS))
        query = sql.SQL("SELECT {} FROM {}.{}").format(
            columns, self._schema, sql.Identifier(HOURLY_TABLE)
        )
        with self._connected() as connection:
            found = connection.execute(query).fetchall()
        return {(route, hour): tuple(counts) for route, hour, *counts in found}

    def left_prepared(self) -> list[str]:
        """Names of this run's transactions that are prepared and not finished. Blocks."""
        with self._connected() as connection:
            return self._prepared(connection)

    def remove(self, tell: Callable[[str], None]) -> None:
        """Drop the schema, and roll back what is still prepared; no worker may run. Blocks.

        A server that fails raises nothing here: a run's verdict does not depend on it.
        """
        try:
            with self._connected() as connection:
                for gid in self._prepared(connection):
                    connection.execute(sql.SQL("ROLLBACK PREPARED {}").format(sql.Literal(gid)))
                connection.execute(sql.SQL("DROP SCHEMA IF EXISTS {} CASCADE").format(self._schema))
        except Unreachable as error:
            tell(f"{error}. Drop the schema manually: DROP SCHEMA {self.schema} CASCADE")
        else:
            tell(f"dropped the schema {self.schema} in PostgreSQL")

    def require_fit(self) -> None:
        """Check that the server serves a run. Blocks.

        Raises:
            Unfit: it does not; the message is the reason.
        """
        try:
            with self._connected() as connection:
                [(slots, may_create, is_standby)] = connection.execute(
                    "SELECT current_setting('max_prepared_transactions')::int,"
                    " has_database_privilege(current_database(), 'CREATE'), pg_is_in_recovery()"
                ).fetchall()
        except Unreachable as error:
            raise Unfit(str(error)) from error
        if is_standby:
            raise Unfit("the server is a read-only standby")
        if slots < _PREPARED_MIN:
            raise Unfit(
                f"max_prepared_transactions is {slots}, but must be at least {_PREPARED_MIN}"
            )
        if not may_create:
            raise Unfit("the user has no permission to create a schema in the database")

    @property
    def _schema(self) -> sql.Identifier:
        return sql.Identifier(self.schema)

    def _prepared(self, connection: psycopg.Connection[tuple[Any, ...]]) -> list[str]:
        ending = f".{participant_of(self.schema)}"
        found = connection.execute(
            "SELECT gid FROM pg_prepared_xacts"
            " WHERE database = current_database() AND right(gid, %s) = %s",
            [len(ending), ending],
        )
        return [gid for (gid,) in found.fetchall()]

    @contextmanager
    def _connected(self) -> Generator[psycopg.Connection[tuple[Any, ...]]]:
        try:
            with psycopg.connect(
                self.dsn, autocommit=True, connect_timeout=_CONNECT_S
            ) as connection:
                connection.execute(f"SET statement_timeout = {_STATEMENT_MS}".encode())
                connection.execute(f"SET lock_timeout = {_LOCK_MS}".encode())
                yield connection
        except psycopg.Error as error:
            said = _plain(error)
            raise Unreachable(f"request to PostgreSQL ({self.where}) failed: {said}") from error


@dataclass(frozen=True, slots=True)
class Found:
    """The place for the statistics (None for SQLite), and the reason in words."""

    place: PostgresPlace | None
    why: str


def find_place(wish: str | None) -> Found:
    """Look for a PostgreSQL server as the variable wishes. Changes nothing.

    Args:
        wish: value of ``ONCEFLOW_DEMO_POSTGRES``: a dsn, ``local``, ``off``, or None to take the
            server of this host's default socket if it is fit.

    Raises:
        ConfigError: the server that was asked for cannot be used.
    """
    if wish == OFF:
        return Found(None, f"SQLite ({POSTGRES}={OFF})")
    schema = f"onceflow_demo_{secrets.token_hex(4)}"
    try:
        if wish in (None, "", LOCAL):
            place = PostgresPlace(_local_dsn(), schema)
        else:
            place = PostgresPlace(_readable(wish), schema)
        place.require_fit()
    except Unfit as unfit:
        if not wish:
            return Found(None, f"SQLite (local PostgreSQL is not usable: {unfit})")
        raise ConfigError(
            f"The PostgreSQL server in {POSTGRES} cannot be used: {unfit}. The demo was not "
            f"started. Fix the problem, or set {POSTGRES}={OFF} to use SQLite."
        ) from unfit
    return Found(place, f"PostgreSQL ({place.where}); the schema is dropped at the end")


def _local_dsn() -> str:
    for directory in SOCKET_DIRECTORIES:
        if (directory / f".s.PGSQL.{PORT}").exists():
            return f"host={directory} port={PORT} dbname={_DATABASE}"
    raise Unfit("no server socket was found")


def _readable(dsn: str) -> str:
    try:
        conninfo.conninfo_to_dict(dsn)
    except psycopg.ProgrammingError as error:
        raise Unfit(f"the connection string is invalid ({without_quotes(_plain(error))})") from None
    return dsn


def _plain(error: psycopg.Error) -> str:
    return " ".join(str(error.diag.message_primary or error).split()).rstrip(".")
