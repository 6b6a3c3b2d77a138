"""Decides when the application's tasks, timers and crontabs run.

During a blue/green upgrade, each application version has a separate consumer group and elects a
leader. Only the active version's leader runs the ``on_leader=True`` tasks. `onceflow replay` runs
no background work at all.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Generator, Iterator, MutableSequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, Final

from onceflow.engine.context.faust_internals import app_tasks
from onceflow.monkey_patching import FunctionPatcher

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

_FRAMEWORKS: Final = ("faust.", "mode.", "onceflow.engine.")
"""The module prefixes that identify service tasks of Faust, mode and onceflow itself."""

_until_active: ContextVar[Callable[[], Awaitable[None]] | None] = ContextVar("active", default=None)
"""An async function that returns once this application version is active.

In a blue/green upgrade, some background tasks keep running while their version is
inactive. Those tasks set this variable, and `wait_until_active` awaits the function.
Everywhere else the value is None, and `wait_until_active` returns immediately.
"""


async def wait_until_active() -> None:
    """Wait until this application version is active, if called from a task, timer or crontab.

    Call this before sending a request to an agent. During a blue/green upgrade, the inactive
    version discards such requests, so the caller would wait for the reply forever.

    Called from anywhere else, the function returns immediately.
    """
    if (wait := _until_active.get()) is not None:
        await wait()


class BackgroundTaskController:
    """Controls when the app's tasks, timers, crontabs and service tasks run.

    Attributes:
        skipped: the names of the tasks that did not run because the context manager `disabled` was
            in effect.
    """

    def __init__(self, context: WorkerContext, graph: DataflowGraph) -> None:
        self._graph = graph
        self.skipped: list[str] = []
        self._app = context.app
        self._upgrade = context.upgrade
        self._role_changed = asyncio.Event()

    @property
    def _tasks(self) -> MutableSequence[Callable[[], Awaitable[Any]]]:
        return app_tasks(self._app)

    @property
    def _is_active(self) -> bool:
        # A draining version is not the leader: the other version may learn of the cutover first.
        return self._upgrade.policy.is_active

    def restrict_leader_to_active_version(self) -> None:
        """Let ``on_leader=True`` tasks run only while this application version is active.

        This matters during a blue/green upgrade. Call this method at startup.
        """
        self._app.is_leader = lambda: self._is_active and type(self._app).is_leader(self._app)
        self._tasks[:] = [
            partial(self._run_while_active, task)
            if _is_leader_only_task(task)
            else self._wrap_with_active_wait(task)
            for task in self._tasks
        ]

    def _wrap_with_active_wait(
        self, task: Callable[[], Awaitable[Any]]
    ) -> Callable[[], Awaitable[Any]]:
        """Wrap a background task so that its requests wait until this app version is active.

        During a blue/green upgrade, an inactive version discards requests to agents. So
        `wait_until_active` is called before a request is sent. That function waits only inside a
        wrapped task. Anywhere else, it returns immediately.
        """

        @wraps(task)
        async def run() -> Any:
            _until_active.set(partial(self._wait_for_role, lambda: self._is_active))
            with self._graph.track_task(run):
                return await task()

        return run

    def apply_role(self) -> None:
        """Start or cancel the ``on_leader=True`` tasks after a blue/green role change.

        These tasks run only while this application version is the active one.
        """
        self._role_changed.set()

    async def _wait_for_role(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._role_changed.clear()
            await self._role_changed.wait()

    async def _run_while_active(self, task: Callable[[], Awaitable[Any]]) -> None:
        """Run a leader-only task only while this application version is active.

        If a blue/green cutover makes the version inactive, the task is cancelled. The task starts
        again when the version becomes active again.
        """
        while True:
            await self._wait_for_role(lambda: self._is_active)
            running = asyncio.ensure_future(task())
            cutover = asyncio.ensure_future(self._wait_for_role(lambda: not self._is_active))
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
        """A context manager that keeps the app's tasks, timers and crontabs from running.

        The application's services still start, but without their service tasks.
        """
        self.skipped += [task.__name__ for task in self._tasks]
        self._tasks.clear()
        wrappers = FunctionPatcher({"mode.services:Service._get_tasks": self._filter_app_tasks})
        wrappers.install()
        try:
            yield
        finally:
            wrappers.remove()

    def _filter_app_tasks(self, get_tasks: Any) -> Any:
        def remaining(service: object) -> Iterator[Any]:
            for task in get_tasks(service):
                if task.fun.__module__.startswith(_FRAMEWORKS):
                    yield task
                else:
                    self.skipped.append(f"{type(service).__name__}.{task.fun.__name__}")

        return remaining


def _is_leader_only_task(task: object) -> bool:
    """Return whether a task has ``on_leader=True``, by inspecting Faust's closure."""
    return inspect.isfunction(task) and bool(
        inspect.getclosurevars(task).nonlocals.get("on_leader")
    )
