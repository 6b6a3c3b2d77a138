"""Replaces a Django database connection that the server has closed, or that is to a former primary.

Django does that only between HTTP requests, so in a worker every later query would fail.

A connection belongs to one thread, and a program can query from any thread: through
``sync_to_async``, ``asyncio.to_thread`` or a pool of its own. The check therefore runs where a
connection is about to be used, and not between records. Programs without Django never reach it.

Django's ``close_old_connections()`` does not suffice. With the default ``CONN_MAX_AGE``, it costs a
connection for every record, and closes one on which a concurrent agent holds a cursor or an
advisory lock. With persistent connections, it keeps one that has become read-only.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import wraps
from typing import Any, Final

from onceflow.engine.failures.client_errors import is_read_only_error
from onceflow.engine.failures.django_pool import (
    borrow_connection,
    check_pool_can_serve,
    find_request,
    wrap_pool_submit,
)
from onceflow.environment import env
from onceflow.monkey_patching import FunctionPatcher
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

log = EventLogger(__name__)

IDLE_S: Final = 0.05
"""The time without a query after which a connection is tested before its next use.

A busy connection pays for no test. The time is shorter than the backoff of a failed record, so that
its retries are not used up by the closed connections of other threads.
"""

_SESSION: Final = "_onceflow_session"
"""The attribute of Django's ``DatabaseWrapper``, and of a pooled connection, with a `_Session`."""

_switchovers: Final = Counter[str]()
"""Counts the read-only errors of each database alias. One outdates the connections of all threads.

Otherwise a record would fail once on each of them, with a growing backoff.
"""


@dataclass(slots=True)
class _Session:
    """A driver's connection, and its last use.

    Fields:
        switchovers: the count of its alias when the connection was first used.
        request: the record or HTTP request that has used it last, if any.
        is_read_only: whether a write has failed for that reason on this very connection.
    """

    connection: object
    switchovers: int
    used_s: float
    request: object = None
    is_read_only: bool = False

    def is_idle(self) -> bool:
        return env.monotonic() - self.used_s >= IDLE_S


def _is_outdated(database: Any, session: _Session) -> bool:
    return session.switchovers != _switchovers[database.alias]


def _should_test(database: Any, session: _Session, request: object) -> bool:
    """Return whether the connection may be useless, and can be replaced without hiding a loss.

    Code that has begun a transaction, or whose record has already used the connection, may rely on
    the state of the session. It must get the error.
    """
    if database.in_atomic_block:
        return False
    is_same_request = request is not None and session.request is request
    if not database.autocommit:
        has_failed = database.errors_occurred or session.is_read_only
        return has_failed and request is not None and not is_same_request
    is_suspect = session.is_idle() or _is_outdated(database, session)
    return database.errors_occurred or (is_suspect and not is_same_request)


def _close_if_useless(database: Any, session: _Session) -> None:
    if not _is_outdated(database, session) and database.is_usable():
        database.errors_occurred = False
        return
    log.warning(
        LogEvent.DJANGO_CONNECTION_LOST,
        database=database.alias,
        meaning="the connection is replaced; its locks and temporary tables are lost",
    )
    with suppress(sys.modules["django.db"].Error):  # Django forgets the connection all the same.
        database.close()


def _get_session(database: Any) -> _Session:
    session: _Session | None = getattr(database, _SESSION, None)
    if session is None or session.connection is not database.connection:
        session = _Session(database.connection, _switchovers[database.alias], env.monotonic())
        setattr(database, _SESSION, session)
    return session


def _renew_before(ensure_connection: Callable[[Any], None]) -> Callable[[Any], None]:
    @wraps(ensure_connection)
    def renew_and_ensure_connection(database: Any) -> None:
        request = find_request()
        if database.connection is not None:
            session = _get_session(database)
            if _should_test(database, session, request):
                _close_if_useless(database, session)
        ensure_connection(database)
        session = _get_session(database)
        session.request = request
        session.used_s = env.monotonic()
        if database.settings_dict["OPTIONS"].get("pool"):
            borrow_connection(database)

    return renew_and_ensure_connection


def _skip_useless_pooled_connections(get_new_connection: Callable[[Any, Any], Any]) -> Any:
    @wraps(get_new_connection)
    def get_working_connection(database: Any, parameters: Any) -> Any:
        if not database.pool:
            return get_new_connection(database, parameters)
        check_pool_can_serve(database)
        connection = get_new_connection(database, parameters)
        while not _adopt_pooled_connection(database, connection):
            connection.close()  # The pool replaces a closed connection.
            database.pool.putconn(connection)
            connection = get_new_connection(database, parameters)
        return connection

    return get_working_connection


def _adopt_pooled_connection(database: Any, connection: Any) -> bool:
    """Continue the session of a connection from psycopg's pool. Return False if it is useless."""
    unused = _Session(connection, _switchovers[database.alias], used_s=-IDLE_S)
    session: _Session = vars(connection).setdefault(_SESSION, unused)
    if _is_outdated(database, session):
        return False
    if session.is_idle():
        try:
            database.pool.check_connection(connection)
        except database.Database.Error:
            return False
    session.used_s = env.monotonic()
    setattr(database, _SESSION, session)
    return True


def _count_switchovers(translate_error: Callable[..., None]) -> Callable[..., None]:
    @wraps(translate_error)
    def count_and_translate(errors: Any, kind: Any, error: BaseException | None, at: Any) -> None:
        if error is not None and is_read_only_error(error):
            _get_session(errors.wrapper).is_read_only = True
            _switchovers[errors.wrapper.alias] += 1
        translate_error(errors, kind, error, at)

    return count_and_translate


_PATCHER: Final = FunctionPatcher(
    {
        "django.db.backends.base.base:BaseDatabaseWrapper.ensure_connection": _renew_before,
        "django.db.backends.postgresql.base:DatabaseWrapper.get_new_connection": (
            _skip_useless_pooled_connections
        ),
        "django.db.utils:DatabaseErrorWrapper.__exit__": _count_switchovers,
        "concurrent.futures.thread:ThreadPoolExecutor.submit": wrap_pool_submit,
    }
)


def install_django_connection_renewal() -> None:
    """Renew Django's connections in this process from now on. This does not import Django."""
    _PATCHER.install()
