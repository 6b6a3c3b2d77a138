"""Questions on their way from the loop of the HTTP server to that of the worker, and back.

Waking a loop costs more than an answer. So one wake-up serves all questions that wait.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Generic, NamedTuple, TypeVar

from onceflow.errors import Unanswered
from onceflow.http.query_api import Question

T = TypeVar("T")

Outcome = dict[str, Any] | Unanswered
"""An answer as JSON has it, or why there is none."""


class Crossing(Generic[T]):
    """Passes objects from any thread to a call on an event loop, in their order."""

    def __init__(self, loop: asyncio.AbstractEventLoop, take: Callable[[T], None]) -> None:
        self._loop = loop
        self._take = take
        self._waiting: deque[T] = deque()
        self._is_awake = False

    def put(self, item: T) -> None:
        """Have the loop take an object soon; it is dropped if the loop is closed."""
        self._waiting.append(item)
        if not self._is_awake and not self._loop.is_closed():
            self._is_awake = True
            self._loop.call_soon_threadsafe(self._take_all)

    def _take_all(self) -> None:
        self._is_awake = False  # What is put from now on may be missed here, and wakes again.
        try:
            while self._waiting:
                self._take(self._waiting.popleft())
        finally:  # One that cannot be taken holds up no other.
            if self._waiting:
                self._loop.call_soon(self._take_all)


class Answering(NamedTuple):
    """The event loop of a worker, and what takes questions there."""

    loop: asyncio.AbstractEventLoop
    take: Callable[[Asked], None]


@dataclass(slots=True, eq=False)
class Asked:
    """A question that came over HTTP."""

    question: Question
    on_answer: Callable[[Asked], None]
    back: Callable[[Asked], None]
    outcome: Outcome = field(default_factory=dict)

    def answer(self, outcome: Outcome) -> None:
        """Send the outcome back; from any thread."""
        self.outcome = outcome
        self.back(self)

    def arrive(self) -> None:
        """Tell whoever asked; on the loop where the question came."""
        self.on_answer(self)
