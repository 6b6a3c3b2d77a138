"""Distinguishes a failure of user code from an interruption of the task that runs it.

User code can fail with exceptions that do not derive from `Exception`: `sys.exit()` raises
`SystemExit`, and a Rust extension such as Polars raises `PanicException`. The error policy applies
to all of them.
"""

from __future__ import annotations

import asyncio


def reraise_interruption(error: BaseException) -> None:
    """Re-raise an exception that interrupts the task, such as a cancellation.

    Call this function where the exception is first caught.
    """
    # `close()` throws GeneratorExit into each frame separately, so it has no deeper traceback.
    traceback = error.__traceback__
    is_closing = isinstance(error, GeneratorExit) and not (traceback and traceback.tb_next)
    if is_closing or isinstance(error, asyncio.CancelledError | KeyboardInterrupt):
        raise error
