"""What an error does that ends a worker: it ends the process, if that was started as a worker.

Any other process belongs to the program that runs it, such as a web server or a notebook. There
only the application ends. From that moment on it processes and commits nothing, and it leaves the
group, so that other workers get its partitions. Whoever asks it for something gets an error.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Never, cast

from onceflow.engine.clients.faust_internals import mark_crashed
from onceflow.environment import env
from onceflow.errors import ApplicationEnded, InvariantViolation, OnceflowError
from onceflow.safe_text import message_of

if TYPE_CHECKING:
    from faust.types import AppT

    from onceflow.engine.clients.context import Context
    from onceflow.engine.execution.epoch_inbox import Inbox
    from onceflow.engine.output.sender import Sender


class Crashed(asyncio.Event):
    """Replaces the event of an application's crash: who waits for its end gets the error raised."""

    def __init__(self, app: AppT) -> None:
        super().__init__()
        self._app = app

    async def wait(self) -> Never:
        """Wait for the crash, and raise its error."""
        await super().wait()
        raise cast("BaseException", self._app.crash_reason)


def leave(
    context: Context, sender: Sender, inbox: Inbox, error: BaseException, exit_code: int
) -> None:
    """End this process, or only the application if another program runs the process."""
    if not context.is_guest:
        env.exit(exit_code)
    app = context.app
    context.ended = ApplicationEnded(
        f"The application {app.conf.id} has stopped in this process: {message_of(error)} It no "
        "longer sends records, processes input or serves queries. Fix the cause, then restart the "
        "process."
    )
    sender.gate.close(())
    sender.end(context.ended)
    inbox.halt()
    mark_crashed(app, error)
    for agent in app.agents.values():
        for actor in agent.live_actors():
            actor.actor_task.cancel()
    inbox.ending = asyncio.ensure_future(app.stop())
    sys.excepthook = partial(_exit_by_its_code, sys.excepthook)


def _exit_by_its_code(
    show: Callable[[type[BaseException], BaseException, TracebackType | None], object],
    kind: type[BaseException],
    error: BaseException,
    trace: TracebackType | None,
) -> None:
    """End a program that did not handle the error with the exit code of a worker."""
    show(kind, error, trace)
    if isinstance(error, (OnceflowError, InvariantViolation)):
        sys.exit(error.exit_code)
