"""Makes a send return only after its commit, unless it comes from background work.

A response tells the client that its record is accepted, so a crash must not lose the record.
`background_work` has the exceptions: the commit may wait for that code, and a loop of sends in it
must not take one commit per record.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary, ref

from onceflow.engine.output.background_work import is_background_task, works_for_agent
from onceflow.observe.diagnostic_kinds import DiagnosticKind

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext

LOOP_WAITS: Final = 100
"""The number of waits from which a task is taken for a loop of sends, rather than a request."""

_is_wait_deferred: ContextVar[bool] = ContextVar("is_wait_deferred", default=False)


@contextmanager
def defer_commit_wait() -> Generator[None]:
    """Let the sends in the block return at once, because the caller waits for all of them."""
    with _is_wait_deferred.set(True):
        yield


class CommitWaiter:
    """Holds a request handler back until its sends are committed. Any thread may use it."""

    def __init__(self, context: WorkerContext) -> None:
        self._context = context
        self._background_task: ref[asyncio.Task[Any]] | None = None
        """The last task that was background work. A loop of sends is thus inspected only once."""
        self._waits = WeakKeyDictionary[asyncio.Task[Any], int]()

    def _should_wait(self) -> bool:
        task = asyncio.current_task()
        if task is None or (self._background_task is not None and self._background_task() is task):
            return False
        if not self._context.mode.views_wait_for_commit or _is_wait_deferred.get():
            return False
        if works_for_agent():
            return False
        if is_background_task():
            self._background_task = ref(task)
            return False
        self._count_wait(task)
        return True

    def _count_wait(self, task: asyncio.Task[Any]) -> None:
        self._waits[task] = self._waits.get(task, 0) + 1
        if self._waits[task] == LOOP_WAITS:
            self._context.diagnostics.report(
                DiagnosticKind.SEND_LOOP_WAITS,
                task=getattr(task.get_coro(), "__qualname__", None),
                meaning=f"this task has waited for the commit of each of {LOOP_WAITS} sends, which "
                "limits it to tens of records per second",
            )

    async def wait_unless_background(self, *sends: Any) -> None:
        """Wait for results of `Topic.send`. A cancellation withdraws the sends that are queued.

        There is no timeout: its error would end a long-running task in the first outage of Kafka.
        """
        if self._should_wait():
            await asyncio.gather(*sends)
