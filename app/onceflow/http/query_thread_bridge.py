"""Passes queries and responses between the HTTP server's thread and the worker's thread.

Each thread has its own event loop. Waking a loop costs more than serving a query, so one wake-up
serves all waiting queries.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from http import HTTPStatus
from typing import Any, NamedTuple

from onceflow.errors import Unanswered
from onceflow.http.query_api import StateQuery
from onceflow.limits import STATE_RESPONSE_MARGIN_S

QueryOutcome = dict[str, Any] | Unanswered
"""The result of an interactive query: a JSON document, or an error."""


class EventLoopHandoffQueue[T]:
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


class PendingQuery(NamedTuple):
    """A query received over HTTP that awaits its response.

    Attributes:
        query: The query.
        respond: Passes the query's outcome to the HTTP server's event loop. It is thread-safe.
    """

    query: StateQuery
    respond: Callable[[QueryOutcome], None]


class QueryBridge:
    """Has the worker execute the HTTP server's queries; created and used on the server's loop."""

    def __init__(self, worker: WorkerQueryReceiver) -> None:
        self._loop = asyncio.get_running_loop()
        self._queries = EventLoopHandoffQueue(worker.loop, worker.take)
        self._responses = EventLoopHandoffQueue(self._loop, _deliver_response)

    async def execute(self, query: StateQuery) -> QueryOutcome:
        """Return the worker's response, or an error if its event loop does not respond in time."""
        future: asyncio.Future[QueryOutcome] = self._loop.create_future()

        def respond(found: QueryOutcome) -> None:
            self._responses.put((future, found))

        self._queries.put(PendingQuery(query, respond))
        try:
            async with asyncio.timeout(query.wait_s + STATE_RESPONSE_MARGIN_S):
                return await future
        except TimeoutError:
            return Unanswered(
                HTTPStatus.SERVICE_UNAVAILABLE,
                "The worker is not responding: its event loop is busy.",
            )


def _deliver_response(response: tuple[asyncio.Future[QueryOutcome], QueryOutcome]) -> None:
    future, outcome = response
    if not future.done():  # The query may have timed out.
        future.set_result(outcome)
