"""Handles a fatal error: a worker process exits, and an embedded application stops.

An application is embedded if it runs inside a host program, such as a web server or a notebook. The
host keeps running. The application processes and commits nothing more, and leaves the consumer
group so that other workers get its partitions. Later calls to the application raise an error.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Never, cast

from onceflow.engine.context.faust_internals import mark_app_crashed
from onceflow.environment import env
from onceflow.errors import ApplicationEnded, InvariantViolation, OnceflowError
from onceflow.observe.program_logging import flush_program_handlers
from onceflow.text_sanitizing import format_error_message

if TYPE_CHECKING:
    from faust.types import AppT

    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.output.sender import OutputRecordSender


class RaisingCrashEvent(asyncio.Event):
    """An event that is set when the app crashes, and whose `wait` then raises the error.

    It replaces Faust's own crash event when the app is embedded in another program.
    """

    def __init__(self, app: AppT) -> None:
        super().__init__()
        self._app = app

    async def wait(self) -> Never:
        """Wait for the crash, and raise its error."""
        await super().wait()
        raise cast("BaseException", self._app.crash_reason)


def exit_on_fatal_error(
    context: WorkerContext,
    sender: OutputRecordSender,
    inbox: CommitEventInbox,
    error: BaseException,
    exit_code: int,
) -> None:
    """Exit the process with ``exit_code`` after a fatal error.

    If the application runs inside another program, such as a web server, stop only the
    application and leave the process running.
    """
    if not context.is_embedded:
        # The wait blocks the event loop. On another thread, it would let the worker go on.
        if context.mode.tunes_process and not sender.gate.loop.is_other_thread:
            flush_program_handlers()
        env.exit(exit_code)
    app = context.app
    context.ended = ApplicationEnded(
        f"The application {app.conf.id} has stopped in this process: {format_error_message(error)} "
        "It no longer sends records, processes input or serves queries. Fix the cause, then "
        "restart the process."
    )
    sender.gate.close(())
    sender.shut_down(context.ended)
    inbox.halt()
    mark_app_crashed(app, error)
    for agent in app.agents.values():
        for actor in agent.get_live_actors():
            actor.actor_task.cancel()
    inbox.ending = asyncio.ensure_future(app.stop())
    sys.excepthook = partial(_excepthook_with_exit_code, sys.excepthook)


def _excepthook_with_exit_code(
    show: Callable[[type[BaseException], BaseException, TracebackType | None], object],
    kind: type[BaseException],
    error: BaseException,
    trace: TracebackType | None,
) -> None:
    """Print an unhandled error; for an onceflow error, exit with its exit code."""
    show(kind, error, trace)
    if isinstance(error, (OnceflowError, InvariantViolation)):
        sys.exit(error.exit_code)
