"""Recognizes background work: code that is known to have no client waiting for a response.

Any server can embed an application, and none offers a hook for its requests. So code counts as a
request handler unless it is one of these:

- an agent, a callback with a record, or a task or pool job that such code has started;
- other code that onceflow or Faust calls, such as an ``@app.task``, a service or a command;
- the main task of a script, or a notebook cell;
- a task that only background work waits for, as in `asyncio.gather`.

Context variables cannot identify the last three, because the handlers of a server inherit the
context of the task that has started the server.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor  # noqa: TID251 - the pools of the application
from contextvars import ContextVar
from functools import partial, wraps
from itertools import dropwhile
from types import FrameType
from typing import Any, Final

import faust
from faust.agents import current_agent

from onceflow.monkey_patching import FunctionPatcher

_SEND_API: Final = ("onceflow.", "faust.")
"""The modules whose frames lie between the application's code and this module."""

_CALLERS_OF_BACKGROUND_WORK: Final = ("onceflow.engine.", "mode.services")

_WAITS_FOR_TASKS: Final = frozenset({"TaskGroup.__aexit__", asyncio.wait.__qualname__})

_is_agents_job: ContextVar[bool] = ContextVar("is_agents_job", default=False)


def works_for_agent() -> bool:
    """Return whether the caller is part of an agent or a record, which a commit may wait for."""
    return current_agent() is not None or faust.current_event() is not None or _is_agents_job.get()


def is_background_task() -> bool:
    """Return whether the current task is background work. Call this on an event loop."""
    graph = asyncio.capture_call_graph()
    if graph is None:
        return False
    frames = (each.frame for each in graph.call_stack)
    callers = [*dropwhile(lambda frame: _get_module(frame).startswith(_SEND_API), frames)]
    return _is_background(graph, callers)


def _is_background(graph: asyncio.FutureCallGraph, frames: Sequence[FrameType]) -> bool:
    if any(map(_runs_background_work, frames)) or _is_main_task_of_script(graph.future):
        return True
    return bool(graph.awaited_by) and all(
        _is_waiting_for_tasks(waiter)
        and _is_background(waiter, [each.frame for each in waiter.call_stack])
        for waiter in graph.awaited_by
    )


def _runs_background_work(frame: FrameType) -> bool:
    is_cell = frame.f_code.co_name == "<module>"  # Its code has a top-level `await`.
    return is_cell or _get_module(frame).startswith(_CALLERS_OF_BACKGROUND_WORK)


def _is_waiting_for_tasks(waiter: asyncio.FutureCallGraph) -> bool:
    """Return False for a task that owns a task group, but does something else, like accept()."""
    awaited = getattr(waiter.future, "_fut_waiter", None)
    if isinstance(awaited, asyncio.Task) or hasattr(awaited, "_children"):  # that of gather()
        return True
    return any(each.frame.f_code.co_qualname in _WAITS_FOR_TASKS for each in waiter.call_stack)


def _is_main_task_of_script(task: Any) -> bool:
    """Return whether the main thread runs its loop for ``task``, and not within a request."""
    callbacks: list[tuple[Any, Any]] = task._callbacks or []  # noqa: SLF001 - there is no other sign
    return (
        any("run_until_complete" in getattr(each, "__qualname__", "") for each, _ in callbacks)
        and threading.current_thread() is threading.main_thread()
        and not any(map(_is_synchronous_server, _iter_stack_frames()))
    )


def _is_synchronous_server(frame: FrameType) -> bool:
    """Return whether a frame is a WSGI application (PEP 3333), or Python's own socket server."""
    return "start_response" in frame.f_code.co_varnames or _get_module(frame) == "socketserver"


def _iter_stack_frames() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    while frame is not None:
        yield frame
        frame = frame.f_back


def _get_module(frame: FrameType) -> str:
    return frame.f_globals.get("__name__", "")


def _mark_jobs_of_agents(submit: Any) -> Any:
    @wraps(submit)
    def call(pool: Any, function: Any, /, *arguments: Any, **options: Any) -> Any:
        # A subclass may pickle the function.
        if type(pool) is ThreadPoolExecutor and works_for_agent():
            function = partial(_run_for_agent, function)
        return submit(pool, function, *arguments, **options)

    return call


def _run_for_agent(function: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
    with _is_agents_job.set(True):
        return function(*arguments, **options)


_PATCHER: Final = FunctionPatcher(
    {"concurrent.futures.thread:ThreadPoolExecutor.submit": _mark_jobs_of_agents}
)


def install_agent_job_marking() -> None:
    """Mark the pool jobs of agents from now on: `run_in_executor` passes no context on."""
    _PATCHER.install()
