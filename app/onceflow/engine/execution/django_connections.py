"""Replaces a Django database connection that the server has closed.

Django does that only between HTTP requests, so in a worker every later query would fail.

A connection belongs to one thread, and a program can query from any thread: through
``sync_to_async``, ``asyncio.to_thread`` or a pool of its own. The check therefore runs where a
connection is about to be used, and not between records. Programs without Django never reach it.

Unlike ``close_old_connections()``, the check never closes a connection that works. Concurrent
agents share a connection, and one of them may hold a cursor or an advisory lock on it. Besides,
the default ``CONN_MAX_AGE`` would cost a new connection for every record.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import Any, Final, NamedTuple

from onceflow.engine.execution.record_event import get_current_ref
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

_LAST_USE: Final = "_onceflow_last_use"
"""The attribute of Django's ``DatabaseWrapper`` that holds its `_Use`."""


class _Use(NamedTuple):
    """A use of a driver's connection, and the record or HTTP request that it was for, if any."""

    connection: object
    user: object
    at_s: float


def _find_user() -> object:
    """Identify the record or the ASGI request that the calling code works for, if any."""
    reference = get_current_ref(None)
    if reference is not None and reference() is not None:
        return reference
    return sys.modules["asgiref.sync"].SyncToAsync.thread_sensitive_context.get(None)


def _should_test(database: Any, last: _Use | None, user: object) -> bool:
    """Return whether the connection may be closed, and can be replaced without hiding a loss.

    Code that has begun a transaction, or whose record has already used the connection, may rely on
    the state of the session. It must get the error.
    """
    if database.connection is None or database.in_atomic_block:
        return False
    if last is None or last.connection is not database.connection:
        return database.errors_occurred and database.autocommit
    is_same_user = user is not None and last.user is user
    if not database.autocommit:
        return database.errors_occurred and user is not None and not is_same_user
    return database.errors_occurred or (not is_same_user and env.monotonic() - last.at_s >= IDLE_S)


def _close_if_unusable(database: Any) -> None:
    if database.is_usable():
        database.errors_occurred = False
        return
    log.warning(
        LogEvent.DJANGO_CONNECTION_LOST,
        database=database.alias,
        meaning="the connection is replaced; its locks and temporary tables are lost",
    )
    with suppress(sys.modules["django.db"].Error):  # Django forgets the connection all the same.
        database.close()


def _renew_before(ensure_connection: Callable[[Any], None]) -> Callable[[Any], None]:
    @wraps(ensure_connection)
    def renew_and_ensure_connection(database: Any) -> None:
        user = _find_user()
        if _should_test(database, getattr(database, _LAST_USE, None), user):
            _close_if_unusable(database)
        setattr(database, _LAST_USE, _Use(database.connection, user, env.monotonic()))
        ensure_connection(database)

    return renew_and_ensure_connection


_PATCHER: Final = FunctionPatcher(
    {"django.db.backends.base.base:BaseDatabaseWrapper.ensure_connection": _renew_before}
)


def install_django_connection_renewal() -> None:
    """Renew Django's connections in this process from now on. This does not import Django."""
    _PATCHER.install()
