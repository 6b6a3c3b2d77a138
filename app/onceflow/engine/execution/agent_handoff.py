"""Switches between the tasks of agents without an iteration of the event loop.

If two merged topics are finely interleaved, their agents alternate after every record. Waking a
task through a future costs several times as much as a record. So an agent that gives way *parks*:
it awaits an object that only stores the task's wakeup. One callback of the event loop then runs the
parked tasks in turn, for as long as each names a successor.

No task stays parked for more than a few iterations of the loop. Long waits, and with them commits,
aborts and cancellation, therefore need not know about this module.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextvars import Context
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from onceflow.engine.execution.cursor import SubscriptionCursor


class Turn:
    """What a parked reader awaits. It has as much of `asyncio.Future` as a task needs."""

    __slots__ = ("_asyncio_future_blocking", "_loop", "context", "wakeup")

    result = type(None)

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.context: Context
        self.wakeup: Callable[[Turn], object]

    def __await__(self) -> Iterator[Any]:
        self._asyncio_future_blocking = True
        return iter((self,))

    def add_done_callback(self, wakeup: Callable[[Turn], object], *, context: Context) -> None:
        self.wakeup, self.context = wakeup, context

    def cancel(self, msg: object = None) -> bool:
        """Refuse, so that the task raises its cancellation when it is resumed."""
        del msg
        return False


class AgentHandoff:
    """Runs parked readers.

    Attributes:
        parked: The subscriptions whose readers are parked.
        successor: The turn of the reader that runs next.
    """

    __slots__ = ("_is_expecting", "_is_scheduled", "parked", "successor")

    def __init__(self) -> None:
        self.parked: dict[SubscriptionCursor, Turn] = {}
        self.successor: Turn | None = None
        self._is_scheduled = self._is_expecting = False

    def pass_to(self, cursor: SubscriptionCursor) -> None:
        """Let the reader of ``cursor`` continue as soon as the caller has parked."""
        if self.successor is None and cursor in self.parked:
            self.successor = self.parked.pop(cursor)
        else:
            cursor.waiters.wake_all()
            self._is_expecting = True
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._run)

    def _run(self) -> None:
        while (turn := self.successor) is not None:
            self.successor = None
            turn.context.run(turn.wakeup, turn)
        call_soon = asyncio.get_running_loop().call_soon
        self._is_scheduled, self._is_expecting = self._is_expecting, False
        if self._is_scheduled:  # A reader was woken, and gets the chance to pass the turn back.
            call_soon(self._run)
            return
        while self.parked:
            cursor, turn = self.parked.popitem()
            cursor.set_batch_aside()
            call_soon(turn.wakeup, turn, context=turn.context)
