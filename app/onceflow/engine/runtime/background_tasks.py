"""Decides when the application's tasks, timers and crontabs run.

Two versions of an application have separate consumer groups, so each elects a leader. Only that of
the active version counts. A replay runs no background work at all.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Generator, Iterator, MutableSequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, Final

from onceflow.decisions.upgrade.cutover import Stage
from onceflow.engine.clients.faust_internals import app_tasks
from onceflow.patching import Wrappers

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context

_FRAMEWORKS: Final = ("faust.", "mode.", "onceflow.engine.")
"""The modules whose services a worker consists of."""

_until_active: ContextVar[Callable[[], Awaitable[None]] | None] = ContextVar("active", default=None)
"""Set in tasks, timers and crontabs that also run while their version is not active."""


async def hold_request() -> None:
    """In a task, timer or crontab, wait until this version is active.

    Otherwise its request to an agent would be discarded, and it would wait for the reply forever.
    """
    if (wait := _until_active.get()) is not None:
        await wait()


class BackgroundTasks:
    """The functions with ``@app.task``, ``@app.timer`` and ``@app.crontab``, and services' tasks.

    Attributes:
        skipped: the names of those that `disabled` has kept from running.
    """

    def __init__(self, context: Context) -> None:
        self.skipped: list[str] = []
        self._app = context.app
        self._succession = context.succession
        self._role_changed = asyncio.Event()

    @property
    def _tasks(self) -> MutableSequence[Callable[[], Awaitable[Any]]]:
        return app_tasks(self._app)

    @property
    def _is_active(self) -> bool:
        # A draining version is not the leader: it learns of the cutover after the other one may.
        return self._succession.role.stage is Stage.SPEAKS

    def restrict_leader(self) -> None:
        """Let ``on_leader=True`` apply only while this version is active; call it at the start."""
        self._app.is_leader = lambda: self._is_active and type(self._app).is_leader(self._app)
        self._tasks[:] = [
            partial(self._run_while_active, task) if _is_on_leader(task) else self._holding(task)
            for task in self._tasks
        ]

    def _holding(self, task: Callable[[], Awaitable[Any]]) -> Callable[[], Awaitable[Any]]:
        """Return a task in which `hold_request` waits."""

        @wraps(task)
        async def run() -> Any:
            _until_active.set(partial(self._until, lambda: self._is_active))
            return await task()

        return run

    def apply_role(self) -> None:
        """Start or cancel the leader's tasks, as the role of the application requires."""
        self._role_changed.set()

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._role_changed.clear()
            await self._role_changed.wait()

    async def _run_while_active(self, task: Callable[[], Awaitable[Any]]) -> None:
        """Run a task once this version is active; start it again if a cutover interrupts it."""
        while True:
            await self._until(lambda: self._is_active)
            running = asyncio.ensure_future(task())
            cutover = asyncio.ensure_future(self._until(lambda: not self._is_active))
            try:
                await asyncio.wait({running, cutover}, return_when=asyncio.FIRST_COMPLETED)
            finally:
                cutover.cancel()
                was_interrupted = running.cancel()
                await asyncio.wait({running})
            if not (was_interrupted and running.cancelled()):
                running.result()
            if not was_interrupted:
                return

    @contextmanager
    def disabled(self) -> Generator[None]:
        """Start no background work of the application. Its services start, without their tasks."""
        self.skipped += [task.__name__ for task in self._tasks]
        self._tasks.clear()
        wrappers = Wrappers({"mode.services:Service._get_tasks": self._without_own_tasks})
        wrappers.install()
        try:
            yield
        finally:
            wrappers.remove()

    def _without_own_tasks(self, get_tasks: Any) -> Any:
        def remaining(service: object) -> Iterator[Any]:
            for task in get_tasks(service):
                if task.fun.__module__.startswith(_FRAMEWORKS):
                    yield task
                else:
                    self.skipped.append(f"{type(service).__name__}.{task.fun.__name__}")

        return remaining


def _is_on_leader(task: object) -> bool:
    """Return whether a task has ``on_leader=True``, which Faust keeps only in its closure."""
    return inspect.isfunction(task) and bool(
        inspect.getclosurevars(task).nonlocals.get("on_leader")
    )
