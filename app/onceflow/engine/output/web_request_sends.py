"""Notices a web request that ends while one of its sends is not committed.

The response is not held back, because a view may be meant to respond during an outage of Kafka.
An ASGI server that embeds the application offers no hook for requests. But it runs each request
in a task of its own, as Faust's server does, so the end of that task stands for the response.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from onceflow.engine.output.pending_sends import PendingSend
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.diagnostics import DiagnosticReporter
from onceflow.observe.source_lines import SourceLine, find_calling_line

_REQUEST_MODULES: Final = (
    "aiohttp.web_protocol",
    "django.core.handlers.",
    "hypercorn.",
    "starlette.middleware.",
    "uvicorn.protocols.http.",
)
"""The modules whose coroutines are the outermost ones in the task of a request."""


def _is_request(task: asyncio.Task[Any]) -> bool:
    frame = getattr(task.get_coro(), "cr_frame", None)
    module = "" if frame is None else str(frame.f_globals.get("__name__"))
    # AnyIO wraps the coroutine, and names the task after it.
    return module.startswith(_REQUEST_MODULES) or task.get_name().startswith(_REQUEST_MODULES)


def is_in_web_request() -> bool:
    """Return whether the current task handles an HTTP request."""
    try:
        task = asyncio.current_task()
    except RuntimeError:  # This thread has no event loop.
        return False
    return task is not None and _is_request(task)


class WebRequestSends:
    """The last send of each running request. Its earlier sends are committed no later."""

    def __init__(self, diagnostics: DiagnosticReporter) -> None:
        self._diagnostics = diagnostics
        self._last: dict[asyncio.Task[Any], tuple[PendingSend, SourceLine | None]] = {}

    def watch(self, send: PendingSend) -> None:
        """Check a send at the end of the current task, if that task handles a request."""
        task = asyncio.current_task()
        if task is None or not _is_request(task):
            return
        if self._diagnostics.is_wanted(DiagnosticKind.RESPONSE_BEFORE_COMMIT, send.topic):
            if task not in self._last:
                task.add_done_callback(self._on_request_ended)
            self._last[task] = send, find_calling_line()

    def _on_request_ended(self, task: asyncio.Task[Any]) -> None:
        send, line = self._last.pop(task)
        if not (send.future.done() or task.cancelled()):
            self._diagnostics.report(
                DiagnosticKind.RESPONSE_BEFORE_COMMIT,
                topic=send.topic,
                code=line,
                meaning="a web view responded while its record was only queued. A crash at that "
                "moment would lose the record, and the client would not know",
            )
