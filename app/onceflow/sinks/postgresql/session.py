"""One connection to PostgreSQL whose every wait ends, and what the errors of PostgreSQL mean.

libpq bounds only the making of a connection; a server that stands still would block a thread for
ever, so each wait checks a deadline. A silent connection is closed, and made anew for the next
call.

Imports psycopg, as only the modules of this sink do. Must never import Faust.
"""

from __future__ import annotations

import re
from collections.abc import Generator, Sequence
from typing import Any, Final, TypeAlias, TypeVar

import psycopg
from psycopg import conninfo, pq

from onceflow.environment import env
from onceflow.errors import ConfigError
from onceflow.limits import CONNECT_S_MAX
from onceflow.observe.redaction import has_cut_login, without_quotes
from onceflow.sinks.sql_session import ErrorMeanings, SqlSession

_T = TypeVar("_T")
_Answer: TypeAlias = "list[tuple[Any, ...]]"

_DATA_CLASSES: Final = ("20", "21", "22", "23", "38", "44", "45", "54", "P0")
"""SQLSTATE classes that blame rows: cardinality, data, constraints, WITH CHECK, sizes, errors that
triggers raise, and cases that triggers do not provide for.

Source: https://www.postgresql.org/docs/current/errcodes-appendix.html"""

_COLUMN_ERRORS: Final = ("42703", "42804", "428C9")
"""A column of the row is gone, has another type or is generated: the table was changed while the
worker ran."""

_LASTING: Final = ("22", "23502", "23514", "44", "54", "42601", *_COLUMN_ERRORS)
"""Beginnings of SQLSTATEs of refusals that depend on the row alone. A unique or a foreign key also
depends on other rows, which may come or go; what a trigger reads is unknown."""

_SYNTAX_ERROR: Final = "42601"
"""Our statements have none. It means a wrong text of a type with its own syntax, like tsquery."""

_SEQUENCE_USED_UP: Final = "2200H"
"""No row is to blame: the next one would be refused too."""

_SERVER_CLASSES: Final = ("53", "55", "57", "58", "72", "XX")
"""PostgreSQL's own among the classes that SQL leaves to implementations. Any other one of them was
made up by a trigger or function (RAISE ... USING ERRCODE) that refuses rows."""

_FREE_CLASSES: Final = re.compile("[5-9I-Z]")
"""How classes begin that SQL leaves to implementations (ISO/IEC 9075-2, 24.1)."""

_REFUSALS: Final = (
    "authentication failed",
    "certificate verify failed",
    "does not exist",
    "is not permitted to log in",
    "no password supplied",
    "permission denied",
    "pg_hba.conf",
)
"""Messages of a server that refuses a connection for good. libpq reports no SQLSTATE for them. In
another language such a server counts as one that does not answer; only the exit code differs."""

_PORTS: Final = re.compile(r"[\d,\s]*")
"""One for each host."""

_WAIT_S: Final = 0.1
"""How often a waiting call looks at its deadline."""


class DeadlinePassed(psycopg.OperationalError):
    """A call took longer than its bound; what became of it is unknown."""


class _Bounded(psycopg.Connection[tuple[Any, ...]]):
    """A connection whose waits end at ``deadline`` (of the monotonic clock)."""

    deadline = 0.0

    def wait(
        self,
        gen: Generator[Any, Any, _T],
        interval: float = _WAIT_S,
        timeout: float | None = None,
    ) -> _T:
        del interval, timeout  # psycopg's own bounds are for each wait, not for a whole call
        return super().wait(self._until_deadline(gen), _WAIT_S)

    def _until_deadline(self, gen: Generator[Any, Any, _T]) -> Generator[Any, Any, _T]:
        try:
            wanted = next(gen)
            while True:
                ready = yield wanted
                if env.monotonic() > self.deadline:
                    self.pgconn.finish()
                    raise DeadlinePassed("the server did not respond before the timeout")
                wanted = gen.send(ready)
        except StopIteration as end:
            return end.value


def parameters_of(dsn: str) -> dict[str, Any]:
    """Read libpq's connection string or URL."""
    try:
        given = conninfo.conninfo_to_dict(dsn)
        host, port = str(given.get("host", "")), str(given.get("port", ""))
        is_cut = has_cut_login(dsn) or "@" in host[1:] or _PORTS.fullmatch(port) is None
        reason = "part of the password would be parsed as the host or port" if is_cut else ""
    except psycopg.ProgrammingError as error:
        given, reason = {}, without_quotes(plain(error))
    if reason:
        raise ConfigError(
            f"cannot parse the dsn of a PostgreSQL sink: {reason}. Use the form 'host=... "
            "port=5432 dbname=... user=...' and quote values that contain spaces, or the form "
            "'postgresql://user@host/dbname' and percent-encode spaces and / @ : ? # % in the "
            "password."
        )
    return given


def _checks(given: dict[str, Any]) -> dict[str, str]:
    """Return the mode that checks a server whose authority is named, unless a mode is chosen.

    In libpq's own mode a server that fails the check is asked again without TLS.
    """
    known = {each.keyword.decode(): each for each in pq.Conninfo.get_defaults()}
    authority = given.get("sslrootcert") or (known["sslrootcert"].val or b"").decode()
    is_chosen = known["sslmode"].val != known["sslmode"].compiled or "service" in given
    # With the system's authorities libpq checks the name as well, and allows no less.
    return {} if is_chosen or authority in {"", "system"} else {"sslmode": "verify-ca"}


class DbSession(SqlSession[psycopg.Error]):
    """A connection to PostgreSQL."""

    def __init__(self, dsn: str) -> None:
        given = parameters_of(dsn)
        defaults: dict[str, Any] = {
            "connect_timeout": CONNECT_S_MAX,
            # After a fail-over the list of hosts leads to the server that takes writes.
            "target_session_attrs": "read-write",
            "tcp_user_timeout": 1000 * CONNECT_S_MAX,
            "application_name": "onceflow",
            **_checks(given),
        }
        self._parameters: dict[str, Any] = {**defaults, **given}
        self._parameters["connect_timeout"] = int(self._parameters["connect_timeout"])
        # Rows are written in UTF-8, whatever the database and the environment say.
        self._parameters["client_encoding"] = "UTF8"
        where = " ".join(
            f"{name}={given[name]}" for name in ("host", "port", "dbname") if given.get(name)
        )
        super().__init__("PostgreSQL", where, given.get("dbname") or "", MEANINGS)
        self._connection: _Bounded | None = None

    def connection(self) -> _Bounded:
        if self._connection is None or self._connection.closed:
            within_s = max(2, min(self._parameters["connect_timeout"], int(self.remaining_s)))
            parameters: dict[str, Any] = {**self._parameters, "connect_timeout": within_s}
            self._connection = _Bounded.connect(
                autocommit=True, prepare_threshold=None, **parameters
            )
        self._connection.deadline = self._deadline_s
        return self._connection

    def execute(self, statement: str, values: Sequence[object] = ()) -> _Answer:
        """See ``SqlSession.execute``; if there are values, a percent sign must be doubled."""
        cursor = self.connection().execute(statement.encode(), values or None)
        return cursor.fetchall() if cursor.description else []

    def status_of(self, statement: str) -> str:
        """Run a command and return the server's status message for it."""
        return self.connection().execute(statement.encode()).statusmessage or ""

    def change(self, statement: str, values: Sequence[object]) -> int:
        """Run a statement and give the number of rows that it changed."""
        return self.connection().execute(statement.encode(), values).rowcount

    def drop(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def roll_back(self) -> None:
        """Roll back the open transaction; drop the connection if it does not do so."""
        if self.is_lost():
            self.drop()
            return
        try:
            self.execute("ROLLBACK")
        except psycopg.Error:
            self.drop()

    def is_lost(self) -> bool:
        return self._connection is None or self._connection.broken or self._connection.closed


def blames_data(error: psycopg.Error) -> bool:
    """Whether the error blames rows, so that another try would fail as well."""
    if error.sqlstate == _SEQUENCE_USED_UP:
        return False
    state_class = (error.sqlstate or "")[:2]
    # Without an SQLSTATE the driver itself refused a value, such as a NUL byte in a text.
    return (
        isinstance(error, psycopg.DataError)
        or error.sqlstate in {_SYNTAX_ERROR, *_COLUMN_ERRORS}
        or state_class in _DATA_CLASSES
        or (_FREE_CLASSES.match(state_class) is not None and state_class not in _SERVER_CLASSES)
    )


def _is_refusal(error: psycopg.Error) -> bool:
    text = plain(error)
    return isinstance(error, psycopg.ProgrammingError) or any(each in text for each in _REFUSALS)


def _is_lasting(error: psycopg.Error) -> bool:
    return error.sqlstate is None or error.sqlstate.startswith(_LASTING)


def _is_of_columns(error: psycopg.Error) -> bool:
    # The context names a trigger, which may look at values.
    return error.sqlstate in _COLUMN_ERRORS and not error.diag.context


def plain(error: psycopg.Error) -> str:
    """What the server or libpq said, in one line."""
    parts = [error.diag.message_primary or str(error), error.diag.message_detail or ""]
    return " ".join(" ".join(parts).split()).rstrip(".")


MEANINGS: Final = ErrorMeanings(psycopg.Error, plain, _is_refusal, _is_lasting, _is_of_columns)
