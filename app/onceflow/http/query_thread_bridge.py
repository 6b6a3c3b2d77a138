"""Passes queries and responses between the HTTP server's thread and the worker's thread.

Each thread has its own event loop. Waking a loop costs more than serving a query, so one wake-up
serves all waiting queries.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Generic, NamedTuple, TypeVar

from onceflow.errors import Unanswered
from onceflow.http.query_api import StateQuery

T = TypeVar("T")

QueryOutcome = dict[str, Any] | Unanswered
"""The result of an interactive query: a JSON document, or an error."""


class EventLoopHandoffQueue(Generic[T]):
    """Passes objects from any thread to a callback on an event loop, in order."""

    def __init__(self, loop: asyncio.AbstractEventLoop, take: Callable[[T], None]) -> None:
        self._loop = loop
        self._take = take
        self._waiting: deque[T] = deque()
        self._is_awake = False

    def put(self, item: T) -> None:
        """Queue an object, to be passed to the callback on the event loop.

        If the loop is closed, the object is never delivered.
        """
        self._waiting.append(item)
        if not self._is_awake and not self._loop.is_closed():
            self._is_awake = True
            self._loop.call_soon_threadsafe(self._deliver_queued_items)

    def _deliver_queued_items(self) -> None:
        self._is_awake = (
            False  # Items put from now on may be missed here, so they wake the loop again.
        )
        try:
            while self._waiting:
                self._take(self._waiting.popleft())
        finally:  # A failing item must not block the others.
            if self._waiting:
                self._loop.call_soon(self._deliver_queued_items)


class WorkerQueryReceiver(NamedTuple):
    """The worker's entry point for interactive queries from the HTTP server.

    Attributes:
        loop: The worker's event loop.
        take: The function that accepts a query. It must be called on ``loop``.
    """

    loop: asyncio.AbstractEventLoop
    take: Callable[[PendingQuery], None]


@dataclass(slots=True, eq=False)
class PendingQuery:
    """A query received over HTTP that awaits its response."""

    query: StateQuery
    on_response: Callable[[PendingQuery], None]
    send_back: Callable[[PendingQuery], None]
    outcome: QueryOutcome = field(default_factory=dict)

    def respond(self, outcome: QueryOutcome) -> None:
        """Store the query's result, and pass it to the HTTP connection's event loop.

        This method is thread-safe.
        """
        self.outcome = outcome
        self.send_back(self)

    def deliver(self) -> None:
        """Call the response callback; runs on the loop that received the query."""
        self.on_response(self)
