"""Distinguishes a failure of user code from an interruption, such as a cancellation.

Catching only `Exception` would miss some failures. For example, `sys.exit()` raises
`SystemExit`, and a Rust extension such as Polars raises `PanicException`. The error policy
applies to these failures too, so callers catch `BaseException`. They then use
`reraise_interruption` to let interruptions of the asyncio task propagate.
"""

from __future__ import annotations

import asyncio
from typing import Any


def reraise_interruption(error: BaseException) -> None:
    """Re-raise ``error`` if it interrupts the task. Return if it is an ordinary failure.

    The interruptions are a cancellation, ``KeyboardInterrupt``, and the ``GeneratorExit`` that
    closes the calling coroutine.

    Call this function in the ``except`` block that first catches the exception. The depth of
    the traceback shows whether a ``GeneratorExit`` comes from ``close()`` or from user code.
    """
    # `close()` throws GeneratorExit into each frame separately, so it has no deeper traceback.
    traceback = error.__traceback__
    is_closing = isinstance(error, GeneratorExit) and not (traceback and traceback.tb_next)
    if is_closing or isinstance(error, asyncio.CancelledError | KeyboardInterrupt):
        raise error


def get_task_exception(task: asyncio.Task[Any] | None) -> BaseException | None:
    """Return a task's exception, or None if it is running, succeeded or was cancelled."""
    return None if task is None or not task.done() or task.cancelled() else task.exception()


def is_cancelled(task: asyncio.Task[Any] | None) -> bool:
    """Return whether a task was cancelled, or has been asked to."""
    return task is not None and (task.cancelled() or task.cancelling() > 0)


async def wait_until_cancelled() -> None:
    """Wait forever, until the current asyncio task is cancelled.

    After a transaction abort, the engine replaces each running agent instance with a new
    one. The old instance waits here, so that it processes nothing more in the meantime.
    """
    await asyncio.get_running_loop().create_future()
