"""MySQL and MariaDB connections with timeouts, and the classification of their errors.

A worker's write connection holds a named lock on the server (GET_LOCK). Other workers use the lock
to find and kill that connection: IS_USED_LOCK returns the connection's id.

A broken or unresponsive connection is closed, and reopened for the next call.

Only the modules of this sink import PyMySQL. This module must never import Faust.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar, Final, cast
from urllib.parse import parse_qsl, unquote, urlsplit

import pymysql
from pymysql.constants import CR, ER

from onceflow import limits
from onceflow.environment import env
from onceflow.errors import ConfigError, ParticipantUnavailable
from onceflow.observe.redaction import has_unescaped_url_credentials, redact_quoted_text
from onceflow.sinks.mysql.tls import TLS_REMEDIES, translate_ssl_mode
from onceflow.sinks.sql_session import ErrorClassifier, SqlSession

MySQLError = pymysql.MySQLError
"""The base class of all server and driver errors."""

UNKNOWN_COLUMN: Final = ER.BAD_FIELD_ERROR
WRONG_VALUE: Final = ER.TRUNCATED_WRONG_VALUE
NO_DEFAULT: Final = ER.NO_DEFAULT_FOR_FIELD
TABLE_ACCESS_DENIED: Final = ER.TABLEACCESS_DENIED_ERROR
COLUMN_ACCESS_DENIED: Final = ER.COLUMNACCESS_DENIED_ERROR
GENERATED_COLUMN: Final = 3105
XAER_NOTA: Final = 1397
LOCK_WAIT_TIMEOUT: Final = ER.LOCK_WAIT_TIMEOUT
NO_SUCH_TABLE: Final = ER.NO_SUCH_TABLE
NO_SUCH_THREAD: Final = ER.NO_SUCH_THREAD

_DATA_ERRORS: Final = frozenset(
    {
        *(ER.BAD_NULL_ERROR, ER.DUP_ENTRY, ER.NO_DEFAULT_FOR_FIELD, ER.WARN_DATA_OUT_OF_RANGE),
        *(ER.WARN_DATA_TRUNCATED, ER.TRUNCATED_WRONG_VALUE, ER.TRUNCATED_WRONG_VALUE_FOR_FIELD),
        *(ER.DATA_TOO_LONG, ER.NO_REFERENCED_ROW, ER.ROW_IS_REFERENCED, ER.NO_REFERENCED_ROW_2),
        *(ER.ROW_IS_REFERENCED_2, ER.DIVISION_BY_ZERO),
        ER.DUP_KEY,
        1118,  # a row longer than a page takes
        *(1172, 1242, 1329),  # too many or no rows for a variable or a comparison in a trigger
        1339,  # CASE without the value in a trigger
        1267,  # a key with a text that the column's characters do not have
        1411,  # incorrect value for a function in a generated column
        1526,  # no partition for a value
        1586,  # duplicate entry with its key's name
        1644,  # SIGNAL in a trigger
        1690,  # a value out of range in an expression
        1859,  # duplicate unknown in a unique index
        3140,  # invalid JSON text
        3819,  # check constraint, MySQL
        4025,  # check constraint, MariaDB
        4078,  # no cast to the column's type, MariaDB
    }
)
"""The MySQL error codes that mean the rows are invalid, so a retry would fail too.

Source: https://mariadb.com/kb/en/mariadb-error-code-reference/
"""

_STATE_DEPENDENT_ERRORS: Final = frozenset(
    {
        *(ER.DUP_ENTRY, ER.NO_REFERENCED_ROW, ER.NO_REFERENCED_ROW_2),
        *(ER.ROW_IS_REFERENCED, ER.ROW_IS_REFERENCED_2),
        ER.NO_DEFAULT_FOR_FIELD,  # a partial update of a row that does not exist
        *(ER.DUP_KEY, 1172, 1242, 1329, 1339, 1586, 1644, 1859),
    }
)
"""The codes of errors that depend on the database's contents, not only on the row.

Examples are a duplicate key, a missing foreign key, and an error from a trigger.
"""

OMISSION_ERRORS: Final = (_DATA_ERRORS - _STATE_DEPENDENT_ERRORS) | {NO_DEFAULT}
"""The codes of errors that an omitted column can cause in a constraint or a generated column."""

READ_ONLY_ERRORS: Final = frozenset({ER.OPTION_PREVENTS_STATEMENT, 1792, 1836})
"""The codes with which a read-only server, transaction or storage engine refuses a write."""

_USER_SQLSTATE_CLASS: Final = "45"
"""The SQLSTATE class of user-defined errors (ISO/IEC 9075-4)."""

_CERTIFICATE_FAILURE: Final = "CERTIFICATE_VERIFY_FAILED"
"""The text in OpenSSL's error message when the server's certificate is not trusted.

The text is matched because PyMySQL has no error code for this failure.
"""

_PERMANENT_CONNECT_ERRORS: Final = frozenset(
    {ER.DBACCESS_DENIED_ERROR, ER.ACCESS_DENIED_ERROR, ER.BAD_DB_ERROR, 1130, 1251, 1698, 3159}
)
"""The codes of connection errors that a retry cannot fix.

The server has rejected the login, the database, the client's host or the authentication plugin, or
it requires TLS.
"""

_SETTINGS: Final = (
    # Strict mode rejects values that do not fit. Our literals rely on backslash escapes.
    "SET SESSION sql_mode = 'STRICT_ALL_TABLES,ERROR_FOR_DIVISION_BY_ZERO,NO_ENGINE_SUBSTITUTION'",
    "SET SESSION time_zone = '+00:00', foreign_key_checks = 1, unique_checks = 1, autocommit = 1",
    "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
)

_OPTIONS: Final = (
    "unix_socket",
    "ssl_mode",
    "ssl_ca",
    "ssl_cert",
    "ssl_key",
    "ssl_verify_identity",
)


def get_error_code(error: MySQLError) -> int:
    """Return the MySQL error number, or 0 if the error has no number."""
    found: Any = error.args[0] if error.args else 0
    return found if isinstance(found, int) else 0


def is_data_error(error: MySQLError) -> bool:
    # A trigger may raise its own numbers, with the SQLSTATE that SQL reserves for users.
    state = str(vars(error)["sqlstate"]) if isinstance(error, pymysql.Error) else ""
    return get_error_code(error) in _DATA_ERRORS or state.startswith(_USER_SQLSTATE_CLASS)


def format_error(error: MySQLError) -> str:
    """Return the server's or the driver's error message as one line."""
    message = " ".join(str(error.args[-1] if error.args else error).split()).rstrip(".")
    return f"{message}. {TLS_REMEDIES}" if _is_verification_failure(error) else message


def _is_verification_failure(error: MySQLError) -> bool:
    code = get_error_code(error)
    is_untrusted = code == CR.CR_CONN_HOST_ERROR and _CERTIFICATE_FAILURE in str(error)
    return is_untrusted or code == CR.CR_SSL_CONNECTION_ERROR


def _is_connection_rejected(error: MySQLError) -> bool:
    return get_error_code(error) in _PERMANENT_CONNECT_ERRORS or _is_verification_failure(error)


def _is_permanent_data_error(error: MySQLError) -> bool:
    is_invalid = get_error_code(error) in _DATA_ERRORS - _STATE_DEPENDENT_ERRORS
    return is_invalid or _is_unknown_column_error(error)


def _is_unknown_column_error(error: MySQLError) -> bool:
    # Only the sink rejects rows with this code. From the server, it means a broken trigger.
    return get_error_code(error) == ER.BAD_FIELD_ERROR


_ERROR_CLASSIFIER: Final = ErrorClassifier(
    MySQLError,
    format_error,
    _is_connection_rejected,
    _is_permanent_data_error,
    _is_unknown_column_error,
)


def parse_dsn(dsn: str) -> dict[str, Any]:
    """Parse ``mysql://user:password@host:port/database?...`` into PyMySQL arguments."""
    try:
        url = urlsplit(dsn)
        port = url.port or 3306
        reason = (
            "part of the password would be parsed as the host"
            if has_unescaped_url_credentials(dsn)
            else ""
        )
    except ValueError as error:
        url, port, reason = urlsplit(""), 0, redact_quoted_text(str(error))
    if reason:
        raise ConfigError(
            f"cannot parse the dsn of a MySQL sink: {reason}. Percent-encode spaces and / @ : ? # "
            "% in the user name and password, for example %2F for /."
        )
    options = dict(parse_qsl(url.query))
    database = unquote(url.path.lstrip("/"))
    unknown = set(options) - set(_OPTIONS)
    is_clear = unknown and "@" not in url.query  # else they may be a part of the password
    if url.scheme not in {"mysql", "mariadb"} or not database or unknown:
        detail = f" (unknown options: {', '.join(sorted(unknown))})" if is_clear else ""
        raise ConfigError(
            f"cannot parse the dsn of a MySQL sink{detail}. Use the form "
            "mysql://user:password@host:3306/database, with percent-encoded parts. Supported "
            f"options after '?': {', '.join(_OPTIONS)}. See 'onceflow docs sinks-mysql'."
        )
    return {
        "host": url.hostname or "localhost",
        "port": port,
        "user": unquote(url.username) if url.username else None,
        "password": unquote(url.password) if url.password else "",
        "database": database,
        **options,
    }


class _SharedTlsConnection(pymysql.Connection):
    """A MySQL connection that reuses its TLS context until a certificate or key file changes.

    PyMySQL would load the system's certificates for each connection, at up to 0.5 s of CPU time.
    """

    _contexts: ClassVar[dict[tuple[object, ...], ssl.SSLContext]] = {}

    def _create_ssl_ctx(self, sslp: dict[str, Any]) -> ssl.SSLContext:
        files = [str(sslp[name]) for name in ("ca", "cert", "key") if sslp.get(name)]
        try:
            key = (*sorted(sslp.items()), *(Path(name).stat().st_mtime_ns for name in files))
            if key not in self._contexts:
                context = cast("_SharedTlsConnection", super())._create_ssl_ctx(sslp)  # noqa: SLF001 - missing from the stubs
                # With the system's CAs, PyMySQL would ignore the request to check the name.
                context.check_hostname = sslp.get("check_hostname", False)
                self._contexts[key] = context
        except OSError as error:
            raise pymysql.OperationalError(
                CR.CR_SSL_CONNECTION_ERROR, f"cannot load {', '.join(files)}: {error}"
            ) from error
        return self._contexts[key]


def _execute_without_cursor(connection: pymysql.Connection[Any], statement: str) -> int:
    """Execute a statement without a cursor, and return the number of affected rows."""
    return cast("Callable[[str], int]", connection.query)(statement)


class MySQLSession(SqlSession[MySQLError]):
    """A connection to MySQL or MariaDB."""

    def __init__(self, parameters: dict[str, Any], lock_wait_s: int) -> None:
        where = f"{parameters['host']}:{parameters['port']}/{parameters['database']}"
        super().__init__("MySQL", where, parameters["database"], _ERROR_CLASSIFIER)
        self._parameters = translate_ssl_mode(parameters)
        self._settings = (*_SETTINGS, f"SET SESSION innodb_lock_wait_timeout = {lock_wait_s}")
        self._connection: pymysql.Connection[Any] | None = None
        self._held_lock = ""

    def get_connection(self) -> pymysql.Connection[Any]:
        if self._connection is None or not self._connection.open:
            self._held_lock = ""
            try:
                self._connection = _SharedTlsConnection(
                    charset="utf8mb4",
                    autocommit=True,
                    connect_timeout=limits.CONNECT_S_MAX,
                    read_timeout=limits.MYSQL_RESPONSE_S_MAX,
                    write_timeout=limits.MYSQL_RESPONSE_S_MAX,
                    **self._parameters,
                )
            except RuntimeError as error:
                raise ConfigError(
                    f"cannot authenticate to {self.place}: {error}. Use TLS (?ssl_ca=...), or "
                    "install PyMySQL's extra: pip install 'pymysql[rsa]'."
                ) from error
            for statement in self._settings:
                _execute_without_cursor(self._connection, statement)
        return self._connection

    def execute(self, statement: str) -> list[tuple[Any, ...]]:
        cursor = self.get_connection().cursor()
        cursor.execute(statement)
        return [*cursor.fetchall()] if cursor.description else []

    def execute_undecoded(self, statement: str) -> list[tuple[Any, ...]]:
        """Run a query whose text may not be valid UTF-8, and return that text as bytes."""
        connection = self.get_connection()
        connection.use_unicode = False
        try:
            return self.execute(statement)
        finally:
            connection.use_unicode = True

    def execute_update(self, statement: str) -> int:
        """Run a statement and return the server's count of affected rows."""
        return _execute_without_cursor(self.get_connection(), statement)

    def check_writable(self) -> None:
        """Raise if the server is read-only, which does not stop a privileged user's writes."""
        [(mode,)] = self.execute("SELECT @@global.read_only")
        if str(mode).upper() not in {"OFF", "0"}:
            raise pymysql.OperationalError(
                ER.OPTION_PREVENTS_STATEMENT, "the server is read-only and may be a replica"
            )

    def build_unavailable_error(self, error: MySQLError) -> ParticipantUnavailable:
        if get_error_code(error) in READ_ONLY_ERRORS:
            # The address may lead to a new primary now, but only for a new connection.
            self.disconnect()
        return super().build_unavailable_error(error)

    def holds_lock(self, lock: str) -> bool:
        """Return whether this connection holds the named lock, without asking the server."""
        return self._held_lock == lock and not self.is_lost()

    def is_lost(self) -> bool:
        return self._connection is None or not self._connection.open

    def disconnect(self) -> None:
        connection, self._connection, self._held_lock = self._connection, None, ""
        if connection is not None and connection.open:
            try:
                connection.close()
            except MySQLError:
                return  # it was lost already

    def acquire_named_lock(self, lock: str) -> None:
        """Acquire a named lock (``GET_LOCK``) for this connection.

        If another connection holds the lock, kill that connection. This is needed when the
        worker has lost an earlier connection that the server still keeps open.
        """
        while not self.holds_lock(lock):
            [(taken,)] = self.execute(f"SELECT GET_LOCK('{lock}', 0)")
            if taken == 1:
                self._held_lock = lock
            elif self.remaining_s < 0:
                raise pymysql.OperationalError(
                    0, "a lost connection of this worker is still open on the server"
                )
            else:
                self.kill_lock_holder(lock)
                env.sleep(limits.PARTICIPANT_CALL_RETRY_S)

    def kill_lock_holder(self, lock: str) -> bool:
        """Kill the connection that holds a named lock, unless it is this session's connection.

        Returns:
            True if another connection held the lock. That connection may take a moment to close.
        """
        [(holder, own)] = self.execute(f"SELECT IS_USED_LOCK('{lock}'), CONNECTION_ID()")
        if holder is None or holder == own:
            return False
        try:
            self.execute(f"KILL {int(holder)}")
        except MySQLError as error:
            if get_error_code(error) != NO_SUCH_THREAD:
                raise
        return True
