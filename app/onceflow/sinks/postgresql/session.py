"""A PostgreSQL connection with deadlines, and the classification of PostgreSQL's errors.

libpq has a timeout only for connecting. A stalled server would block a thread forever, so each wait
checks a deadline. An unresponsive connection is closed, and reopened for the next call.

Only this sink and the demo import psycopg. This module must never import Faust.
"""

from __future__ import annotations

import re
from collections.abc import Generator, Mapping, Sequence
from typing import Any, Final

import psycopg
from psycopg import conninfo, pq

from onceflow.environment import env
from onceflow.errors import ConfigError
from onceflow.limits import CONNECT_S_MAX, SINK_OPEN_S_MAX
from onceflow.observe.redaction import has_unescaped_url_credentials, redact_quoted_text
from onceflow.sinks.postgresql.tls import (
    add_tls_defaults,
    add_tls_remedies,
    is_verification_failure,
)
from onceflow.sinks.sql_session import ErrorClassifier, SqlSession

type _ResultRows = "list[tuple[Any, ...]]"

_DATA_CLASSES: Final = ("20", "21", "22", "23", "38", "44", "45", "54", "P0")
"""The SQLSTATE classes that mean a row was rejected, by PostgreSQL or by a trigger.

Source: https://www.postgresql.org/docs/current/errcodes-appendix.html
"""

_UNDEFINED_COLUMN: Final = "42703"
"""The SQLSTATE with which the sink rejects a row whose column has been dropped.

The sink sends only existing columns. So from the server, this error means that a trigger is broken.
"""

_STORAGE_LIMIT_FILES: Final = frozenset({"varsup.c", "multixact.c", "md.c", "bufmgr.c"})
"""The server's source files that report exhausted transaction ids, or a table of maximum size.

These errors have the same SQLSTATE as a row that is too large.
"""

ANY_READ_ONLY_DEFAULT: Final = (
    "EXISTS (SELECT FROM pg_db_role_setting"
    " WHERE strpos(setconfig::text, 'default_transaction_read_only') > 0)"
)
"""A cheap SQL condition that is false if `check_read_only_default` would find nothing."""

_READ_ONLY_DEFAULT: Final = """
    SELECT CASE WHEN split_part(entry, '=', 2)::bool THEN
        (SELECT source <> 'client' FROM pg_settings WHERE name = 'default_transaction_read_only')
    END
    FROM pg_db_role_setting, unnest(setconfig) AS entry
    WHERE starts_with(entry, 'default_transaction_read_only=')
      AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
      AND setrole IN (0, quote_ident(session_user)::regrole::oid)
    ORDER BY setrole DESC, setdatabase DESC LIMIT 1"""
"""Returns true if ALTER DATABASE or ALTER ROLE would make a new connection read-only."""

_PERMANENT_DATA_STATES: Final = ("22", "23502", "23514", "44", "54", "42601", _UNDEFINED_COLUMN)
"""The SQLSTATE prefixes of errors that depend only on the rejected row itself.

Errors from unique keys, foreign keys and triggers are excluded: they may depend on other rows.
"""

_SYNTAX_ERROR: Final = "42601"
"""The SQLSTATE for a syntax error.

When the sink writes rows, this error means that a value is malformed, such as a bad tsquery.
"""

_SEQUENCE_EXHAUSTED: Final = "2200H"
"""The SQLSTATE for an exhausted sequence, which is not the fault of any row."""

_SERVER_CLASSES: Final = ("53", "55", "57", "58", "72", "XX")
"""The non-standard SQLSTATE classes that PostgreSQL uses for its own errors.

An error in any other non-standard class comes from a user's trigger or function. The sink
takes such an error to mean that the database rejected the rows.
"""

_IMPLEMENTATION_CLASSES: Final = re.compile("[5-9I-Z]")
"""Matches the SQLSTATE classes that the SQL standard leaves to each database to define.

Source: ISO/IEC 9075-2, 24.1.
"""

_CONNECT_REJECTIONS: Final = (
    "authentication failed",
    "does not exist",
    "is not permitted to log in",
    "no password supplied",
    "permission denied",
    "pg_hba.conf",
)
"""Fragments of error messages that indicate a permanently rejected connection.

libpq reports no SQLSTATE for these errors, so the message text is matched instead. Only
English messages are recognized. If a server rejects the connection in another language, it
is treated as unreachable. The only consequence is a different exit code of the worker.
"""

_PORTS: Final = re.compile(r"[\d,\s]*")
"""Matches a valid ``port`` parameter: a comma-separated list with one port per host."""

_CONNECT_S_MIN: Final = 2
"""The shortest connection timeout that libpq supports."""

_WAIT_S: Final = 0.1
"""How often a waiting call checks its deadline."""


class PostgreSQLCallTimedOut(psycopg.OperationalError):
    """A call exceeded its timeout; its outcome is unknown."""


class MissingRowError(psycopg.DataError):
    """A partial update found no stored row. A retry succeeds once the row has been inserted."""


class _DeadlineConnection(psycopg.Connection[tuple[Any, ...]]):
    """A psycopg connection that stops waiting for the server when ``deadline`` has passed.

    ``deadline`` is a time on the monotonic clock.
    """

    deadline = 0.0

    def wait[T](
        self,
        gen: Generator[Any, Any, T],
        interval: float = _WAIT_S,
        timeout: float | None = None,
    ) -> T:
        del interval, timeout  # psycopg's own timeouts are for each wait, not for a whole call
        try:
            return super().wait(self._run_until_deadline(gen), _WAIT_S)
        except psycopg.errors.ReadOnlySqlTransaction:
            # Another host may be the primary now, and only a new connection finds it.
            self.pgconn.finish()
            raise

    def _run_until_deadline[T](self, gen: Generator[Any, Any, T]) -> Generator[Any, Any, T]:
        try:
            wanted = next(gen)
            while True:
                ready = yield wanted
                if env.monotonic() > self.deadline:
                    self.pgconn.finish()
                    raise PostgreSQLCallTimedOut("the server did not respond before the timeout")
                wanted = gen.send(ready)
        except StopIteration as end:
            return end.value


def parse_dsn(dsn: str) -> dict[str, Any]:
    """Parse a libpq connection string or URL; raise ConfigError if it is invalid."""
    try:
        params = conninfo.conninfo_to_dict(dsn)
        host, port = str(params.get("host", "")), str(params.get("port", ""))
        is_misparsed = (
            has_unescaped_url_credentials(dsn) or "@" in host[1:] or _PORTS.fullmatch(port) is None
        )
        reason = "part of the password would be parsed as the host or port" if is_misparsed else ""
    except psycopg.ProgrammingError as error:
        params, reason = {}, redact_quoted_text(format_error(error))
    if reason:
        raise ConfigError(
            f"cannot parse the dsn of a PostgreSQL sink: {reason}. Use the form 'host=... "
            "port=5432 dbname=... user=...' and quote values that contain spaces, or the form "
            "'postgresql://user@host/dbname' and percent-encode spaces and / @ : ? # % in the "
            "password."
        )
    return params


class PostgreSQLSession(SqlSession[psycopg.Error]):
    """A connection to PostgreSQL."""

    def __init__(self, dsn: str) -> None:
        params = parse_dsn(dsn)
        defaults: dict[str, Any] = {
            "connect_timeout": CONNECT_S_MAX,
            # After a fail-over the list of hosts leads to the server that takes writes.
            "target_session_attrs": "read-write",
            "tcp_user_timeout": 1000 * CONNECT_S_MAX,
            "application_name": "onceflow",
        }
        self._parameters: dict[str, Any] = {**defaults, **params}
        self._parameters["connect_timeout"] = int(self._parameters["connect_timeout"])
        # Rows are written in UTF-8, whatever the database and the environment say.
        self._parameters["client_encoding"] = "UTF8"
        where = " ".join(
            f"{name}={params[name]}" for name in ("host", "port", "dbname") if params.get(name)
        )
        super().__init__("PostgreSQL", where, params.get("dbname") or "", ERROR_CLASSIFIER)
        self._connection: _DeadlineConnection | None = None
        self._failed_at_s: dict[str, float] = {}

    def get_connection(self) -> _DeadlineConnection:
        if self._connection is None or self._connection.closed:
            self._connection = self._connect()
        self._connection.deadline = self._deadline_s
        return self._connection

    def _connect(self) -> _DeadlineConnection:
        """Connect to the first host that accepts writes, trying recently failed hosts last.

        Silent hosts can use up the time of a call. The next call then continues with the others.
        """
        hosts = conninfo.conninfo_attempts(self._parameters)
        hosts.sort(key=lambda host: self._failed_at_s.get(_describe_host(host), 0.0))
        # The worker's start has only one call, in which every host must get its turn.
        share_s = min(self._parameters["connect_timeout"], SINK_OPEN_S_MAX // len(hosts))
        within_s = max(_CONNECT_S_MIN, int(share_s))
        failures: list[str] = []
        for host in hosts:
            left_s = max(_CONNECT_S_MIN, int(self.remaining_s))
            parameters = add_tls_defaults({**host, "connect_timeout": min(within_s, left_s)})
            try:
                return _DeadlineConnection.connect(
                    autocommit=True, prepare_threshold=None, **parameters
                )
            except psycopg.OperationalError as error:
                if len(hosts) == 1 and not is_verification_failure(str(error)):
                    raise
                # A slow host that got only the rest of the time keeps its turn.
                if left_s >= within_s or not failures:
                    self._failed_at_s[_describe_host(host)] = env.monotonic()
                failures.append(f"{_describe_host(host)}: {format_error(error)}")
            if self.remaining_s <= 0:
                break
        raise psycopg.OperationalError(add_tls_remedies("; ".join(failures)))

    def check_read_only_default(self) -> None:
        """Disconnect and raise if the database or the role has been made read-only.

        The server applies such a setting only to new connections.
        """
        if self.execute(_READ_ONLY_DEFAULT) == [(True,)]:
            self.disconnect()
            raise psycopg.errors.ReadOnlySqlTransaction(
                "the database or the role is read-only (default_transaction_read_only)"
            )

    def execute(self, statement: str, values: Sequence[object] = ()) -> _ResultRows:
        """Run one or more statements, and return the rows of the last statement.

        If ``values`` is given, a literal ``%`` in the statement must be written as ``%%``.
        """
        cursor = self.get_connection().execute(statement.encode(), values or None)
        while cursor.nextset():
            continue
        return cursor.fetchall() if cursor.description else []

    def execute_for_status(self, statement: str) -> str:
        """Run a command and return the server's status message for it."""
        return self.get_connection().execute(statement.encode()).statusmessage or ""

    def execute_update(self, statement: str, values: Sequence[object]) -> int:
        """Run a statement and return the number of affected rows."""
        return self.get_connection().execute(statement.encode(), values).rowcount

    def disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def roll_back(self) -> None:
        """Roll back the open transaction, or disconnect if the rollback fails."""
        if self.is_lost():
            self.disconnect()
            return
        try:
            self.execute("ROLLBACK")
        except psycopg.Error:
            self.disconnect()

    def is_lost(self) -> bool:
        # psycopg can see a socket error before libpq does. libpq then awaits the response forever,
        # and rejects all further commands.
        return self._connection is None or self._connection.pgconn.transaction_status in (
            pq.TransactionStatus.ACTIVE,
            pq.TransactionStatus.UNKNOWN,
        )


def _describe_host(attempt: Mapping[str, object]) -> str:
    return " ".join(f"{n}={attempt[n]}" for n in ("host", "hostaddr", "port") if attempt.get(n))


def is_data_error(error: psycopg.Error) -> bool:
    """Return whether the rows caused the error, so that a retry would fail too."""
    if error.sqlstate == _SEQUENCE_EXHAUSTED or error.diag.source_file in _STORAGE_LIMIT_FILES:
        return False
    state_class = (error.sqlstate or "")[:2]
    # Without an SQLSTATE the driver itself rejected a value, such as a NUL byte in a string.
    return (
        isinstance(error, psycopg.DataError)
        or error.sqlstate == _SYNTAX_ERROR
        or state_class in _DATA_CLASSES
        or (
            _IMPLEMENTATION_CLASSES.match(state_class) is not None
            and state_class not in _SERVER_CLASSES
        )
    )


def _is_connection_rejected(error: psycopg.Error) -> bool:
    text = format_error(error)
    return (
        isinstance(error, psycopg.ProgrammingError)
        or is_verification_failure(text)
        or any(each in text for each in _CONNECT_REJECTIONS)
    )


def _is_permanent_data_error(error: psycopg.Error) -> bool:
    if isinstance(error, MissingRowError):
        return False
    return error.sqlstate is None or error.sqlstate.startswith(_PERMANENT_DATA_STATES)


def _is_column_mismatch_error(error: psycopg.Error) -> bool:
    return error.sqlstate == _UNDEFINED_COLUMN


def format_error(error: psycopg.Error) -> str:
    """Return the server's or libpq's error message as one line."""
    parts = [error.diag.message_primary or str(error), error.diag.message_detail or ""]
    return " ".join(" ".join(parts).split()).rstrip(".")


ERROR_CLASSIFIER: Final = ErrorClassifier(
    psycopg.Error,
    format_error,
    _is_connection_rejected,
    _is_permanent_data_error,
    _is_column_mismatch_error,
)
