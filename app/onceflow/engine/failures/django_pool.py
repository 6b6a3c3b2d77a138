"""Returns Django's connections to their pool. Django does that only when an HTTP request ends.

Only the thread that holds a connection can return it. It does so when no code can rely on the
session any more:

- A job of an executor with several threads cannot choose its thread, so its end suffices.
- Successive jobs of an executor with one thread, as with ``sync_to_async``, can share a cursor or
  a lock. The connection stays until their *borrowers* have ended: the records or, for code without
  a record, the tasks. The same holds for queries on an event loop.
- Any other thread returns its connection when it ends.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor  # noqa: TID251 - the pools of the application
from contextlib import suppress
from contextvars import Context
from functools import partial, wraps
from itertools import filterfalse
from typing import Any, Final, NamedTuple
from weakref import finalize, ref

import faust

from onceflow.engine.execution.record_event import RecordEvent, get_current_ref
from onceflow.errors import ConfigError

_POLL_S: Final = 0.05
"""How often a borrower is checked. The end of a record has no hook, for speed."""


class _Borrower(NamedTuple):
    """A record, task or ASGI request, and the call on ``loop`` that makes its thread return."""

    reference: ref[Any]
    loop: asyncio.AbstractEventLoop
    request_return: Callable[[], None]

    def has_ended(self) -> bool:
        user: Any = self.reference()
        if isinstance(user, asyncio.Task):
            return user.done()
        return user is None or (isinstance(user, RecordEvent) and not user.live)


class _Loans:
    """The pooled connections of one thread, each with its borrowers."""

    def __init__(self) -> None:
        self.borrowers: dict[Any, list[_Borrower]] = {}
        finalize(self, _close_all, self.borrowers).atexit = False


class _ThreadState(threading.local):
    """Python drops this state on the thread itself, when that ends."""

    loans: _Loans | None = None
    borrower: _Borrower | None = None


_thread: Final = _ThreadState()


def find_request() -> ref[Any] | None:
    """Identify the record or the ASGI request that the calling code works for, if any."""
    reference = get_current_ref(None)
    if reference is not None and reference() is not None:
        return reference
    return _find_asgi_request()


def _find_asgi_request() -> ref[Any] | None:
    request = sys.modules["asgiref.sync"].SyncToAsync.thread_sensitive_context.get(None)
    return None if request is None else ref(request)


def _find_borrower(request_return: Callable[[], None]) -> _Borrower | None:
    """Return the borrower of the calling code, or None if no task runs that code."""
    with suppress(RuntimeError):  # This thread has no event loop.
        if (task := asyncio.current_task()) is not None:
            record = faust.current_event()
            is_live = isinstance(record, RecordEvent) and record.live
            reference = ref(record) if is_live else _find_asgi_request() or ref(task)
            return _Borrower(reference, task.get_loop(), request_return)
    return None


def borrow_connection(database: Any) -> None:
    """Note that the calling code uses a pooled ``DatabaseWrapper``."""
    if _thread.loans is None:
        _thread.loans = _Loans()
    borrowers = _thread.loans.borrowers.setdefault(database, [])
    borrower = _thread.borrower or _find_borrower(_return_connections)
    if borrower is not None and all(each.reference is not borrower.reference for each in borrowers):
        borrowers[:] = [*filterfalse(_Borrower.has_ended, borrowers), borrower]
        with suppress(RuntimeError):  # The loop is closed.
            borrower.loop.call_soon_threadsafe(_wait_for_end, borrower, context=Context())


def check_pool_can_serve(database: Any) -> None:
    """Raise `ConfigError` if this thread would wait for connections that only it can return.

    That can happen on an event loop, where Django gives each task a connection.
    """
    if _count_held_connections(database.alias) >= database.pool.max_size:
        _return_connections()
    if (held := _count_held_connections(database.alias)) >= database.pool.max_size:
        raise ConfigError(
            f"Code on the event loop holds all {held} connections of Django's pool for "
            f"{database.alias!r}, so a further query there would block the worker. The query was "
            "not run. Await queries through sync_to_async or asyncio.to_thread, or raise the "
            "pool's max_size. See 'onceflow docs django-sqlalchemy#django'."
        )


def _count_held_connections(alias: str) -> int:
    held = () if _thread.loans is None else _thread.loans.borrowers
    return sum(each.alias == alias and each.connection is not None for each in held)


def _wait_for_end(borrower: _Borrower) -> None:
    if borrower.has_ended():
        borrower.request_return()
    else:
        borrower.loop.call_later(_POLL_S, _wait_for_end, borrower)


def _return_connections() -> None:
    """Return this thread's connections that have neither a borrower nor an open transaction."""
    if (loans := _thread.loans) is None:
        return
    for database, borrowers in [*loans.borrowers.items()]:
        borrowers[:] = filterfalse(_Borrower.has_ended, borrowers)
        is_manual = database.autocommit != database.settings_dict["AUTOCOMMIT"]
        in_transaction = database.connection is not None and (database.in_atomic_block or is_manual)
        if not borrowers and not in_transaction:
            del loans.borrowers[database]
            database.close()


def _close_all(databases: dict[Any, Any]) -> None:
    for database in databases:
        # A forked child drops the state of its parent's threads, and Django refuses to close there.
        with suppress(sys.modules["django.db"].Error):
            database.close()


def _submit_return(executor: ref[ThreadPoolExecutor]) -> None:
    if (pool := executor()) is not None:
        with suppress(RuntimeError):  # The executor is shut down, so its thread ends.
            pool.submit(_return_connections)


def _run_job(borrower: _Borrower | None, job: Callable[[], Any]) -> Any:
    _return_connections()  # A thread that is never idle must also let other threads have a turn.
    _thread.borrower = borrower
    try:
        return job()
    finally:
        _thread.borrower = None
        _return_connections()


def wrap_pool_submit(submit: Any) -> Any:
    """Decorate ``ThreadPoolExecutor.submit``, so that jobs return their pooled connections."""

    @wraps(submit)
    def call(pool: Any, function: Any, /, *arguments: Any, **options: Any) -> Any:
        # A subclass may pickle the function.
        if "django.db.utils" not in sys.modules or type(pool) is not ThreadPoolExecutor:
            return submit(pool, function, *arguments, **options)
        has_one_thread = pool._max_workers == 1  # noqa: SLF001 - there is no public form
        borrower = _find_borrower(partial(_submit_return, ref(pool))) if has_one_thread else None
        return submit(pool, _run_job, borrower, partial(function, *arguments, **options))

    return call
