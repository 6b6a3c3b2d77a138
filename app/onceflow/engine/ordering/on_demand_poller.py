"""Repeats a request to Kafka for as long as records wait for its result."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from onceflow.errors import OnceflowError

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox

_BACKOFF_MAX: Final = 5
"""The factor by which the interval grows at most while polls bring no news."""


@dataclass(eq=False)
class OnDemandPoller:
    """Calls ``poll`` after each `request`, at most once per ``interval_s``.

    ``poll`` returns whether it has learned something new. A transient failure is retried.
    """

    context: WorkerContext
    inbox: CommitEventInbox
    poll: Callable[[], Awaitable[bool]]
    interval_s: float

    def __post_init__(self) -> None:
        self._is_requested = False
        self._task: asyncio.Task[None] | None = None

    def request(self) -> None:
        """Make sure that a poll begins after this call."""
        self._is_requested = True
        if (self._task is None or self._task.done()) and not self.inbox.stopped.is_set():
            self._task = self.inbox.spawn(self._run())

    def _get_interval_s(self) -> float:
        return self.interval_s

    async def _run(self) -> None:
        factor = 1
        while self._is_requested:
            self._is_requested = False
            try:
                factor = 1 if await self.poll() else min(factor + 1, _BACKOFF_MAX)
            except OnceflowError as error:
                self.context.transient_errors.record_or_raise(error)
                self._is_requested, factor = True, _BACKOFF_MAX
            await asyncio.sleep(self._get_interval_s() * factor)
