"""Makes the sends of a web request return only after their commit.

A response tells the client that its record is accepted, so a crash must not lose the record.

A web server that embeds the application offers no hook for requests. So a request is recognized
by the code of its server or framework: on the current stack, or in a task that awaits this one.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from types import FrameType
from typing import TYPE_CHECKING, Any, Final
from weakref import ref

import faust

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext

_REQUEST_CODE: Final[dict[str, str | tuple[str, ...]]] = {
    "aiohttp.web_protocol": "",
    "anyio._backends._asyncio": ("WorkerThread.run", "AsyncIOBackend.run_async_from_thread."),
    "asgiref.sync": ("AsyncToSync.main_wrap", "SyncToAsync.thread_handler"),
    "django.core.handlers.asgi": "",
    "django.core.handlers.base": "",
    "flask.app": "Flask.wsgi_app",
    "http.server": "BaseHTTPRequestHandler.",
    "hypercorn.asyncio.task_group": "",
    "starlette._exception_handler": "",
    "starlette.middleware.base": "",
    "uvicorn.protocols.http.h11_impl": "",
    "uvicorn.protocols.http.httptools_impl": "",
}
"""The functions that run request handlers, as ``{module: prefixes of their qualified names}``.

AnyIO and asgiref run the views of FastAPI and Django that are not ``async def``.
"""

_is_wait_deferred: ContextVar[bool] = ContextVar("is_wait_deferred", default=False)


def is_in_web_request() -> bool:
    """Return whether the caller, which must run on an event loop, works for a web request."""
    frame = inspect.currentframe()
    while frame is not None:
        if _is_request_code(frame):
            return True
        frame = frame.f_back
    graph = asyncio.capture_call_graph(limit=0)
    return graph is not None and any(map(_is_request_code, _iter_waiting_frames(graph)))


def _is_request_code(frame: FrameType) -> bool:
    prefixes = _REQUEST_CODE.get(frame.f_globals.get("__name__", ""))
    return prefixes is not None and frame.f_code.co_qualname.startswith(prefixes)


def _iter_waiting_frames(graph: asyncio.FutureCallGraph) -> Iterator[FrameType]:
    """Yield the frames of the tasks that await a task, as `asyncio.gather` makes them do."""
    for waiter in graph.awaited_by:
        task: Any = waiter.future
        coroutine: Any = task.get_coro() if isinstance(task, asyncio.Task) else None
        while (frame := getattr(coroutine, "cr_frame", None)) is not None:
            yield frame
            coroutine = coroutine.cr_await
        yield from _iter_waiting_frames(waiter)


@contextmanager
def defer_commit_wait() -> Generator[None]:
    """Let the sends in the block return at once, because the caller waits for all of them."""
    token = _is_wait_deferred.set(True)
    try:
        yield
    finally:
        _is_wait_deferred.reset(token)


class RequestCommitWaiter:
    """Holds a web request back until its sends are committed. Any thread may use it."""

    def __init__(self, context: WorkerContext) -> None:
        self._context = context
        self._background_task: ref[asyncio.Task[Any]] | None = None
        """The last task that was no request. A loop of sends is thus inspected only once."""

    def _should_wait(self) -> bool:
        """Return whether the caller's sends must be committed before they return."""
        task = asyncio.current_task()
        if task is None or (self._background_task is not None and self._background_task() is task):
            return False
        if not is_in_web_request():
            self._background_task = ref(task)
            return False
        # The commit waits for a record in progress, so that record cannot wait for the commit.
        is_deferred = _is_wait_deferred.get() or faust.current_event() is not None
        return self._context.mode.views_wait_for_commit and not is_deferred

    async def wait_if_request(self, topic: str, *sends: Any) -> None:
        """In a request, wait for results of `Topic.send`. A timeout withdraws queued sends."""
        if not self._should_wait():
            return
        timeout_s = self._context.settings.record_timeout_s
        try:
            async with asyncio.timeout(timeout_s):
                await asyncio.gather(*sends)
        except TimeoutError:
            raise TimeoutError(
                f"A web view's send to {topic} was not committed within record_timeout_s "
                f"({timeout_s:g} s). It may still be committed, so a retry can duplicate it. Check "
                "/health/ready. To respond without waiting, and lose the record in a crash, use "
                "send_soon()."
            ) from None
