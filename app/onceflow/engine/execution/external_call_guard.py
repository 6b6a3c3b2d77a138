"""Blocks external calls, such as HTTP requests, in shadow mode, a replay or an audit.

In these modes, the application processes records that have been processed before. Any calls for
these records would be duplicates.

The guard wraps the I/O functions through which a call leaves the process. It uses context variables
to find the record for which a call is made. Tasks inherit these variables, and the guard passes
them on to threads. A blocked call stops the worker before the caller sees the error. So no
exception handler or error policy can turn the error into a wrong result.

The sandbox of `onceflow simulate` uses a Python audit hook instead. A hook is unsuitable here for
two reasons. It does not see data that is sent over an open connection. And it cannot be removed
when the version leaves shadow mode.

The guard and the sandbox both protect against accidents. Neither is a security boundary.
"""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from enum import Enum, auto
from functools import partial, wraps
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from faust.agents import current_agent

from onceflow.engine.execution.channel_event import ChannelEvent
from onceflow.engine.execution.guarded_io_functions import OPAQUE_DRIVERS, TARGETS, CallDescriber
from onceflow.engine.execution.record_event import AgentContextMarker, RecordEvent, get_current_ref
from onceflow.errors import ConfigError
from onceflow.monkey_patching import FunctionPatcher
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import LIBRARY_PATHS, EventLogger
from onceflow.output_name_suffix import has_name_suffix
from onceflow.settings import ShadowCalls

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.cross_thread_calls import WorkerEventLoop

log = EventLogger(__name__)

_EXEMPT_MODULES: Final = (
    *("onceflow.kafka.", "onceflow.schemas.", "onceflow.sinks.", "onceflow.coordinator."),
    *(
        "onceflow.environment.",
        "onceflow_consensus.",
        "onceflow.engine.execution.sensor_error_isolation.",
    ),
    *("opentelemetry.sdk.", "opentelemetry.exporter.", "sentry_sdk.transport."),
    *("sentry_sdk.worker.", "bdb.", "platform.", "ctypes.util.", "uuid."),
)
"""Prefixes of the modules that may make external calls even in shadow mode or a replay.

Their calls, such as telemetry, are not side effects of the application's records.
"""

_CALLING_MODULES: Final = ("onceflow.", "asyncio.events.", "asyncio.runners.")
"""Prefixes of the modules that invoke application code, such as onceflow and asyncio.

To find who made an external call, such as an HTTP request, the call stack is searched outwards. The
search stops at these modules.
"""


class ExternalCallGuard:
    """Blocks external calls, such as HTTP requests, while an app reprocesses records.

    An application reprocesses records in shadow mode, in a replay and in an audit. Its calls would
    then be duplicates. The first blocked call stops the application.
    """

    def __init__(self, context: WorkerContext, loop: WorkerEventLoop) -> None:
        self._context = context
        self._loop = loop

    @property
    def is_replay(self) -> bool:
        """Whether the application runs in ``onceflow replay`` or ``onceflow audit``."""
        return self._context.mode.on_repeated_call is not None

    @property
    def _should_block_calls(self) -> bool:
        # An inactive version processes nothing: calls that it still makes are for its own records.
        policy = self._context.upgrade_policy
        is_standby = policy.is_shadow and not policy.is_inactive
        is_repeating = is_standby or self.is_replay or has_name_suffix()
        return is_repeating and self._context.settings.shadow_calls is ShadowCalls.REFUSE

    def apply_role(self) -> None:
        """Start or stop blocking external calls, to match the application's current mode.

        Calls are blocked while the application repeats work that is also done elsewhere, for
        example as the standby of a blue/green upgrade or in a replay. The ``shadow_calls``
        setting can turn the blocking off.
        """
        if not self._should_block_calls:
            self.close()
        elif self._context.app not in _guards:
            _guards[self._context.app] = self
            _wrappers.install()
            if drivers := find_unguardable_drivers():
                log.warning(
                    LogEvent.CALLS_NOT_BLOCKED,
                    libraries=drivers,
                    meaning="onceflow cannot block all calls through these libraries, so agents "
                    "that use them may repeat the calls of the active version",
                    action="skip such calls while app.is_shadow is true",
                )

    def close(self) -> None:
        """Uninstall this guard. If no guard remains, restore the patched I/O functions."""
        if _guards.pop(self._context.app, None) is not None and not _guards:
            _wrappers.remove()

    def is_idle(self, agent: str) -> bool:
        """Return whether this version is in shadow mode, and gives ``agent`` no records.

        In a blue/green upgrade, a version in shadow mode may run only some agents: those that it
        needs to build its tables. The other agents are then idle. They cannot duplicate external
        calls, so they need no guard.
        """
        return agent in self._context.upgrade_policy.idle_agents

    def check_call_allowed(self, agent: str, operation: str) -> None:
        """Stop the application and raise `ConfigError` if external calls are currently blocked.

        By default, calls are blocked in shadow mode, in a replay, in an audit and in a copy that
        was started with ``--into``. In these modes, the records are also processed elsewhere, so
        their calls would be duplicates.

        ``operation`` describes the call, such as "connect to db:5432". This method is thread-safe.
        """
        if not self._should_block_calls or self._context.upgrade.allows_calls:
            return
        who = f"Agent {agent}" if agent else "The application"
        error = ConfigError(
            f"{who} tried to {operation}{_format_call_site()} while it processed a record. "
            + self._format_explanation()
        )
        stop = self._context.mode.on_repeated_call or self._context.fail
        if self._loop.is_other_thread:
            self._loop.post(partial(stop, error))
        else:
            stop(error)
        raise error

    def _format_explanation(self) -> str:
        skip = "Otherwise make the code skip the call while app.is_shadow is true."
        if self.is_replay:
            return (
                "A replay or an audit would repeat the external calls of past records, so the call "
                "was blocked and the command stopped. Nothing was changed. If repeating the calls "
                f"is harmless, add --with-calls. {skip} See 'onceflow docs replay'."
            )
        mode = "is a copy (--into)" if has_name_suffix() else "runs in shadow mode"
        return (
            f"{self._context.app.conf.id} {mode}, and would repeat the external calls of records "
            "that another version has processed. The call was blocked, and the record was not "
            "committed. If repeating the calls is harmless, restart the worker with --with-calls "
            f"(the setting shadow_calls='allow'). {skip} See 'onceflow docs blue-green'."
        )


def find_unguardable_drivers() -> list[str]:
    """Return the imported database drivers whose queries the guard cannot block.

    These drivers, such as psycopg2, do their network I/O in C code.
    """
    return sorted(OPAQUE_DRIVERS & sys.modules.keys())


class _GuardedCaller(NamedTuple):
    """The agent that makes an external call, and the guard that checks the call.

    ``agent`` is "" for calls from async I/O functions and from callbacks.
    """

    guard: ExternalCallGuard
    agent: str


class _GuardExemption(Enum):
    EXEMPT = auto()


_guards: dict[object, ExternalCallGuard] = {}
"""Maps each app to its installed `ExternalCallGuard`."""

_scope: ContextVar[_GuardedCaller | _GuardExemption | None] = ContextVar("call_scope", default=None)
"""A context variable that identifies the agent responsible for any external calls.

The value is `_GuardExemption.EXEMPT` in code whose calls are always allowed.
"""


@contextmanager
def _attribute_calls_to(scope: _GuardedCaller | _GuardExemption) -> Generator[None]:
    token = _scope.set(scope)
    try:
        yield
    finally:
        _scope.reset(token)


unguarded: Final = partial(_attribute_calls_to, _GuardExemption.EXEMPT)
"""A context manager that exempts external calls from `ExternalCallGuard`.

The exemption covers the ``with`` block, and any tasks that are started in the block.
"""


def _find_guarded_caller() -> _GuardedCaller | None:
    """Return which agent is making the current external call, and which guard checks it.

    An `ExternalCallGuard` blocks external calls, such as HTTP requests, in shadow mode, a
    replay, an audit or a copy that was started with ``--into``. Return None if the call needs
    no check, for one of these reasons:

    - The call is exempt.
    - The call is not part of processing a record.
    - The record's app has no guard.
    """
    scope = _scope.get()
    if scope is _GuardExemption.EXEMPT:
        return None
    caller = scope or _find_record_caller()
    return None if caller is None or _is_called_from_exempt_module() else caller


def _find_record_caller() -> _GuardedCaller | None:
    reference = get_current_ref(None)
    if reference is None or (type(reference) is AgentContextMarker and reference.reader is None):
        return None  # An agent may prepare itself before it reads its stream.
    event, agent = reference(), current_agent()
    if isinstance(event, ChannelEvent) and event.abort_flag is None:
        return None  # The value of an in-memory channel comes from a task or a view.
    owner = agent if event is None else event
    # A task that has outlived a callback does not know its application any more.
    guard = next(iter(_guards.values()), None) if owner is None else _guards.get(owner.app)
    name = "" if agent is None else agent.name
    has_record = isinstance(event, RecordEvent) and event.live
    if guard is None or (guard.is_idle(name) and not has_record):
        return None
    return _GuardedCaller(guard, name)


def _iter_stack_frames() -> Iterator[FrameType]:
    """Yield this thread's stack frames, innermost first. Skip the frames of this module."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals is not globals():
            yield frame
        frame = frame.f_back


def _is_called_from_exempt_module() -> bool:
    for frame in _iter_stack_frames():
        module = f"{frame.f_globals.get('__name__')}."
        if module.startswith(_EXEMPT_MODULES + _CALLING_MODULES):
            return module.startswith(_EXEMPT_MODULES)
    return False


def _format_call_site() -> str:
    """Return " in file:line" for the application's innermost stack frame, or "" if none."""
    for frame in _iter_stack_frames():
        file = frame.f_code.co_filename
        if not file.startswith(("<", *LIBRARY_PATHS)):
            return f" in {file.removeprefix(os.getcwd() + os.sep)}:{frame.f_lineno}"  # noqa: PTH109
    return ""


def _wrap_with_guard(describe: CallDescriber, function: Any) -> Any:
    @wraps(function)
    def call(*arguments: Any, **options: Any) -> Any:
        caller = _find_guarded_caller()
        if caller is not None and (operation := describe(arguments)):
            caller.guard.check_call_allowed(caller.agent, operation)
        return function(*arguments, **options)

    return call


def _wrap_thread_start(start: Any) -> Any:
    @wraps(start)
    def call(thread: Any) -> None:
        if (caller := _find_guarded_caller()) is not None:
            thread.run = partial(_run_as_caller, caller, thread.run)
        start(thread)

    return call


def _wrap_pool_submit(submit: Any) -> Any:
    @wraps(submit)
    def call(pool: Any, function: Any, /, *arguments: Any, **options: Any) -> Any:
        if (caller := _find_guarded_caller()) is not None:
            function = partial(_run_as_caller, caller, function)
        with unguarded():  # A thread that the pool starts now will also work for other callers.
            return submit(pool, function, *arguments, **options)

    return call


def _run_as_caller(
    caller: _GuardedCaller, function: Any, /, *arguments: Any, **options: Any
) -> Any:
    with _attribute_calls_to(caller):
        return function(*arguments, **options)


_wrappers: Final = FunctionPatcher(
    {
        **{target: partial(_wrap_with_guard, describe) for target, describe in TARGETS.items()},
        "threading:Thread.start": _wrap_thread_start,
        "concurrent.futures.thread:ThreadPoolExecutor.submit": _wrap_pool_submit,
        "logging:Logger.handle": unguarded(),
    }
)
