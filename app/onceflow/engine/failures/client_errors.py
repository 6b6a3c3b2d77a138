"""Classifies the exceptions of HTTP, RPC and database clients.

Libraries are recognized by their class and attribute names, so that none is imported.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Callable, Iterator, Mapping
from enum import Enum, auto
from functools import partial
from typing import Any, Final, cast

from onceflow.public_names import get_public_name


class ServiceError(Enum):
    """What a client's exception says about the service."""

    UNAVAILABLE = auto()
    """It cannot be reached, or says that it is down."""
    RATE_LIMITED = auto()
    DISCONNECTED = auto()
    """A database has closed the connection, as it does in a restart or for too large a request."""
    FAILED = auto()
    """It has timed out, or failed without saying why."""
    REJECTED = auto()
    """It has rejected this request."""


_UNAVAILABLE, _RATE_LIMITED, _DISCONNECTED, _FAILED, _REJECTED = ServiceError


def _index(groups: Mapping[ServiceError, str]) -> dict[str, ServiceError]:
    return {name: kind for kind, names in groups.items() for name in names.split()}


_HTTP_STATUSES: Final = _index(
    {_UNAVAILABLE: "502 503 504 529", _RATE_LIMITED: "429", _FAILED: "408", _REJECTED: "501 505"}
)
_MODEL_ERROR_TYPES: Final = _index(
    {
        _UNAVAILABLE: "overloaded_error",
        _RATE_LIMITED: "rate_limit_error",
        _FAILED: "api_error server_error",
    }
)
"""The errors that OpenAI and Anthropic send within a streamed response, after the status 200."""

_AWS_CODES: Final = _index(
    {
        _RATE_LIMITED: "Throttling ThrottlingException ThrottledException RequestThrottled "
        "RequestThrottledException TooManyRequestsException RequestLimitExceeded "
        "ProvisionedThroughputExceededException BandwidthLimitExceeded EC2ThrottledException "
        "LimitExceededException",
        _FAILED: "RequestTimeout RequestTimeoutException PriorRequestNotComplete "
        "TransactionInProgressException",
    }
)
"""The codes that botocore retries although their HTTP status is 400."""

_AWS_STREAM_CODES: Final = _index(
    {
        _UNAVAILABLE: "serviceUnavailableException badGatewayException modelNotReadyException",
        _RATE_LIMITED: "throttlingException KMSThrottlingException",
        _FAILED: "internalServerException modelTimeoutException modelStreamErrorException "
        "InternalStreamFailure InternalFailureException InternalStreamingException",
    }
)
"""The errors that AWS sends within an event stream. They have no HTTP status."""

_STATUS_PATTERNS: Final = {
    ("requests.RetryError", "urllib3.MaxRetryError"): r"too many (\d{3}) error responses'\)\)$",
    ("httpx.ProxyError", "httpx2.ProxyError"): r"^(\d{3}) ",
}
"""Finds the HTTP status of errors that have it only in their message."""

_GRPC_STATUSES: Final = _index(
    {
        _UNAVAILABLE: "UNAVAILABLE",
        _RATE_LIMITED: "RESOURCE_EXHAUSTED",
        _FAILED: "DEADLINE_EXCEEDED INTERNAL UNKNOWN ABORTED",
    }
)
_SQL_STATES: Final = _index(
    {
        # No connection, a start or shutdown, too many clients, a full disk, a demoted primary.
        _UNAVAILABLE: "08001 08004 57P01 57P02 57P03 53300 53100 25006",
        _DISCONNECTED: "08000 08003 08006 08007 57P05 25P03",
        # A serialization failure, a deadlock, no memory, a timeout of a lock or a statement.
        _FAILED: "40001 40P01 53200 55P03 57014",
    }
)
_MYSQL_ERRORS: Final = _index(
    {
        # No connection, a shutdown, too many clients or queries, a read-only server, a Galera node
        # that joins.
        _UNAVAILABLE: "2002 2003 2005 1053 1040 1203 1226 1290 1836 1047",
        _DISCONNECTED: "0 2006 2013 2055 1927 4031",
        # A deadlock, an interrupted query, a timeout of a lock or a statement.
        _FAILED: "1213 1317 1205 1969 3024",
    }
)
_READ_ONLY_CODES: Final = frozenset({"25006", "1290", "1836"})
_CONNECT_TIMEOUTS: Final = frozenset(
    {
        "ConnectTimeout",  # httpx, requests, botocore
        "ConnectionTimeoutError",  # aiohttp
        "ConnectionTimeout",  # psycopg
        "PoolTimeout",  # httpx, psycopg
    }
)
_RESPONSE_TIMEOUTS: Final = frozenset({"TimeoutError", "APITimeoutError"})
"""Some of these are subclasses of their library's connection error."""

_CLASSES: Final = _index(
    {
        _UNAVAILABLE: "ConnectionError ClientConnectionError NetworkError RemoteProtocolError "
        "APIConnectionError ClusterDownError TryAgainError TargetServerAttributeNotMatched "
        "SMTPConnectError",
        _DISCONNECTED: "ConnectionClosedError SMTPServerDisconnected",
        _FAILED: "ReadTimeout WriteTimeout ReadTimeoutError ChunkedEncodingError "
        "ClientPayloadError ResponseStreamingError gaierror IncompleteRead SSLEOFError",
    }
)
_MESSAGES: Final = {
    # PgBouncer gives its own errors the code 08P01, which PostgreSQL uses for malformed requests.
    ("psycopg.ProtocolViolation", "psycopg2.ProtocolViolation", "asyncpg.ProtocolViolationError"): (
        (_UNAVAILABLE, ("query_wait_timeout", "client_login_timeout", "server_login_retry")),
        (_UNAVAILABLE, ("no more connections allowed", "cannot connect", "connect failed")),
        (_UNAVAILABLE, ('" is disabled', "shutting down")),
        (_DISCONNECTED, ("server conn crashed", "server connection closed", "client_idle_timeout")),
        (_DISCONNECTED, ("database configuration changed", "idle transaction timeout")),
        (_FAILED, ("query timeout", "query_timeout")),
    ),
    ("psycopg.OperationalError", "psycopg2.OperationalError"): (
        (_UNAVAILABLE, ("connection failed", "connection is bad", "connection to server at")),
        (_UNAVAILABLE, ("failed to resolve host", "could not translate host name")),
        (_DISCONNECTED, ("connection", "consuming input failed")),
    ),
    ("asyncpg.InterfaceError", "psycopg2.InterfaceError"): (
        (_DISCONNECTED, ("connection is closed", "connection already closed")),
    ),
    ("redis.TimeoutError",): ((_UNAVAILABLE, ("Timeout connecting",)),),
    ("redis.ReadOnlyError",): ((_UNAVAILABLE, ("",)),),
    ("redis.OutOfMemoryError",): ((_RATE_LIMITED, ("",)),),  # A large value alone can cause it.
    ("redis.ResponseError",): ((_UNAVAILABLE, ("NOREPLICAS Not enough good",)),),
    ("botocore.IncompleteReadError", "urllib3.ProtocolError"): ((_FAILED, ("",)),),
    ("httpx.ProxyError", "httpx2.ProxyError"): (  # SOCKS
        (_UNAVAILABLE, ("SOCKS server failure", "unreachable", "Connection refused")),
    ),
    ("sqlalchemy.TimeoutError",): ((_UNAVAILABLE, ("QueuePool limit",)),),
    ("sqlite3.OperationalError",): ((_FAILED, ("is locked",)),),
    ("builtins.OSError",): ((_UNAVAILABLE, ("Multiple exceptions: [Errno",)),),  # asyncio
}
"""The parts of messages, for classes whose errors have no code."""

_UNREACHABLE: Final = frozenset({errno.EHOSTUNREACH, errno.ENETUNREACH, errno.ENETDOWN})
_TOO_LARGE: Final = ("Request too large", "message larger than max")
"""The messages with which OpenAI and gRPC refuse a request that exceeds the whole limit."""


def classify_client_error(error: BaseException) -> ServiceError | None:
    """Classify an exception by itself and its causes. Return None if no client has raised it."""
    found = None
    for each in walk_causes(error):
        if (kind := _classify_one(each)) is _RATE_LIMITED and _has_text(each, _TOO_LARGE):
            kind = _REJECTED
        if kind in {_DISCONNECTED, _FAILED} and _read_status(each) is None:
            found = found or kind  # A cause may show that the connection has failed.
        elif kind is not None:
            return kind
    return found


def is_read_only_error(error: BaseException) -> bool:
    """Return whether a driver's error says that the server is read-only, as a former primary is."""
    return _read_database_code(error, _list_class_names(error)) in _READ_ONLY_CODES


def _list_class_names(error: BaseException) -> set[str]:
    return {f"{e.__module__.partition('.')[0]}.{e.__name__}" for e in type(error).__mro__}


def _classify_one(error: BaseException) -> ServiceError | None:
    names = _list_class_names(error)
    rules = _classify_response, _classify_code, _classify_message, _classify_class
    return next(filter(None, (rule(error, names) for rule in rules)), None)


def _classify_response(error: BaseException, names: set[str]) -> ServiceError | None:
    status = _read_status(error) or _parse_status(error, names)
    if "botocore.ClientError" in names:
        code = str(read_path(error, "response", "Error", "Code"))
        if kind := _AWS_CODES.get(code) or (None if status else _AWS_STREAM_CODES.get(code)):
            return kind
    elif names & {"openai.APIError", "anthropic.APIError"} and status in {None, 200}:
        name = read_path(error, "body", "error", "type") or read_path(error, "body", "type")
        return _MODEL_ERROR_TYPES.get(str(name))
    if status is None:
        return None
    return _HTTP_STATUSES.get(str(status), _FAILED if status // 100 == 5 else _REJECTED)  # noqa: PLR2004


def _read_status(error: BaseException) -> int | None:
    paths = [(*at, name) for at in ((), ("response",)) for name in ("status_code", "status")]
    paths.append(("response", "ResponseMetadata", "HTTPStatusCode"))
    statuses = (read_path(error, *path) for path in paths)
    return next((int(each) for each in statuses if isinstance(each, int)), None)


def _parse_status(error: BaseException, names: set[str]) -> int | None:
    for classes, pattern in _STATUS_PATTERNS.items():
        if names.intersection(classes) and (found := re.search(pattern, _get_message(error))):
            return int(found[1])
    return None


def _classify_code(error: BaseException, names: set[str]) -> ServiceError | None:
    if "grpc.RpcError" in names and callable(code := read_path(error, "code")):
        return _GRPC_STATUSES.get(read_path(code(), "name"), _REJECTED)
    if isinstance(error, OSError) and error.errno in _UNREACHABLE:
        return _UNAVAILABLE
    found = _read_database_code(error, names)
    return _SQL_STATES.get(found) or _MYSQL_ERRORS.get(found)


def _read_database_code(error: BaseException, names: set[str]) -> str:
    """Return MySQL's error number, or else the SQLSTATE."""
    if names & {"pymysql.MySQLError", "MySQLdb.MySQLError"} and error.args:
        return str(error.args[0])
    return str(read_path(error, "sqlstate") or read_path(error, "pgcode"))


def _classify_message(error: BaseException, names: set[str]) -> ServiceError | None:
    for classes, rules in _MESSAGES.items():
        for kind, texts in rules if names.intersection(classes) else ():
            if _has_text(error, texts):
                return kind
    return None


def _classify_class(error: BaseException, _: set[str]) -> ServiceError | None:
    names = [each.__name__ for each in type(error).__mro__]
    if not _CONNECT_TIMEOUTS.isdisjoint(names):
        return _UNAVAILABLE
    if not _RESPONSE_TIMEOUTS.isdisjoint(names):
        return _FAILED
    return min(filter(None, map(_CLASSES.get, names)), key=lambda each: each.value, default=None)


def _has_text(error: BaseException, texts: tuple[str, ...]) -> bool:
    message = _get_message(error)
    return any(each in message for each in texts)


def _get_message(error: BaseException) -> str:
    return _try(lambda: str(error)) or ""


def walk_causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an exception, and those from which it was raised."""
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or _get_wrapped_error(error)


def _get_wrapped_error(error: BaseException) -> BaseException | None:
    """Return the cause of an error that is raised without ``from``, as in ``URLError(error)``.

    The ``__context__`` of other errors does not count: a mistake in an ``except`` block has one.
    """
    if get_public_name(type(error)) == "S3UploadFailedError":
        return error.__context__
    is_wrapper = get_public_name(type(error)) == "RetriesExceededError"
    wrapped = read_path(error, "last_exception") if is_wrapper else next(iter(error.args), None)
    return wrapped if isinstance(wrapped, BaseException) else None


def read_path(holder: object, *names: str) -> Any:
    """Follow attributes and keys of dicts, and return None if one is missing."""
    for name in names:
        if holder is None:
            break
        if isinstance(holder, dict):
            holder = cast("dict[str, object]", holder).get(name)
        else:
            holder = _try(partial(getattr, holder, name, None))
    return holder


def _try(read: Callable[[], Any]) -> Any:
    try:
        return read()
    except Exception:  # noqa: BLE001 - a library's property may raise anything if it is not set
        return None
