"""Runs the start-up and shutdown code of ``App(lifespan=...)``.

The start-up part runs before the worker reads anything from Kafka, so nothing that the worker knows
is outdated afterwards. Both parts run in one task, as task groups and cancel scopes require.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING, Any

from onceflow.engine.execution.task_interruption_check import reraise_interruption
from onceflow.errors import ConfigError, OnceflowError
from onceflow.observe.logs import print_to_console
from onceflow.public_names import repr_error

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext

type Lifespan = Callable[[Any], AbstractAsyncContextManager[object]]

_SEE = "See 'onceflow docs running#start-up-and-shutdown-code'."


def check_lifespan(lifespan: Any) -> Lifespan | None:
    """Validate ``lifespan=``. As in FastAPI, an async generator needs no decorator."""
    if lifespan is None:
        return None
    try:
        inspect.signature(lifespan).bind("app")
    except TypeError:
        is_valid = False
    else:
        is_valid = not (
            isinstance(lifespan, AbstractAsyncContextManager)
            or inspect.iscoroutinefunction(lifespan)
            or inspect.isgeneratorfunction(inspect.unwrap(lifespan))
        )
    if not is_valid:
        raise ConfigError(
            "lifespan= needs a function that takes the app and returns an async context manager. "
            f"Write 'async def lifespan(app)' with one 'yield', under @asynccontextmanager. {_SEE}"
        )
    factory: Any = lifespan
    return asynccontextmanager(factory) if inspect.isasyncgenfunction(lifespan) else factory


class LifespanRunner:
    """Enters and exits the lifespan of an app, if it has one.

    Attributes:
        was_interrupted: Whether a shutdown has cancelled the start-up part.
    """

    def __init__(self, context: WorkerContext) -> None:
        self.was_interrupted = False
        self._context = context
        self._task: asyncio.Task[None] | None = None
        self._error: OnceflowError | None = None
        self._start_ended, self._stopping = asyncio.Event(), asyncio.Event()

    async def start(self) -> bool:
        """Run the start-up part. Return False if the app was stopped in the meantime."""
        app = self._context.app
        if (lifespan := getattr(app, "onceflow_lifespan", None)) is None:
            return True
        print_to_console(f"{app.conf.id} is running its start-up code (lifespan).")
        with self._context.health.running_start_up_code():
            self._task = asyncio.ensure_future(self._run(lifespan))
            self._task.add_done_callback(lambda _: self._start_ended.set())
            await self._start_ended.wait()
        self._raise_if_failed()
        return not app.should_stop

    async def stop(self) -> None:
        """Run the shutdown part, or cancel the start-up part."""
        if self._task is None or self._task.done():
            return
        self._stopping.set()
        if not self._start_ended.is_set():
            self.was_interrupted = True
            self._task.cancel()
        await asyncio.wait([self._task])
        self._raise_if_failed()

    def _raise_if_failed(self) -> None:
        if self._error is not None:
            raise self._error

    async def _run(self, lifespan: Lifespan) -> None:
        try:
            async with lifespan(self._context.app):
                self._start_ended.set()
                await self._stopping.wait()
        except asyncio.CancelledError as error:
            if self._start_ended.is_set() or self.was_interrupted:
                raise
            self._fail(repr_error(error), error)
        except BaseException as error:  # noqa: BLE001 - loop root: the app's own code
            reraise_interruption(error)
            self._fail(repr_error(error), error)
        else:
            if not self._stopping.is_set():  # Agents would go on with closed clients.
                self._fail("it was cancelled, and ended while the worker was running", None)

    def _fail(self, reason: str, cause: BaseException | None) -> None:
        has_started = self._start_ended.is_set()
        self._error = OnceflowError(
            f"The lifespan of {self._context.app.conf.id} failed "
            f"{'after' if has_started else 'before'} its yield: {reason}. "
            f"{'No data was lost' if has_started else 'No records were processed'}. {_SEE}"
        )
        self._error.__cause__ = cause
        if isinstance(cause, OnceflowError):
            self._error.exit_code = cause.exit_code
        if has_started:
            self._context.fail(self._error)
