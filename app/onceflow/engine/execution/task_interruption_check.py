"""Distinguishes a failure of user code from an interruption, such as a cancellation.

Catching only `Exception` would miss some failures. For example, `sys.exit()` raises
`SystemExit`, and a Rust extension such as Polars raises `PanicException`. The error policy
applies to these failures too, so callers catch `BaseException`. They then use
`reraise_interruption` to let interruptions of the asyncio task propagate.
"""

from __future__ import annotations

import asyncio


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
