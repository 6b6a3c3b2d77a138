"""Blocks the external calls of code that processes records in shadow mode, a replay or an audit.

These records have been processed before, so their calls would be duplicates. The guard wraps the
functions through which a call leaves the process, and identifies the caller by its context: that of
a record, which tasks inherit, and which the guard passes on to threads. A blocked call stops the
worker before the caller sees the error, so no handler and no error policy can turn it into a wrong
result.

The sandbox of `onceflow simulate` uses an audit hook instead. That would not do here: a hook does
not see data that is sent over an open connection, and it cannot be removed when the version becomes
active. Both protect against accidents; neither is a security boundary.
"""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from enum import Enum, auto
from functools import partial, wraps
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from faust.agents import current_agent

from onceflow.decisions.upgrade.cutover import Stage
from onceflow.engine.execution.channel_event import CarriedEvent
from onceflow.engine.execution.event import AgentRef, RecordEvent, present_ref
from onceflow.engine.execution.external_call_targets import OPAQUE_DRIVERS, TARGETS, Describe
from onceflow.errors import ConfigError
from onceflow.name_suffix import is_elsewhere
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import INSTALLED, EventLogger
from onceflow.patching import Wrappers
from onceflow.settings import SilentCalls

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context
    from onceflow.engine.execution.engine_loop import EngineLoop

log = EventLogger(__name__)

_EXEMPT_MODULES: Final = (
    *("onceflow.kafka.", "onceflow.schemas.", "onceflow.sinks.", "onceflow.coordinator."),
    *("onceflow.environment.", "onceflow_consensus.", "onceflow.engine.execution.sensor_errors."),
    *("opentelemetry.sdk.", "opentelemetry.exporter.", "sentry_sdk.transport."),
    *("sentry_sdk.worker.", "bdb.", "platform.", "ctypes.util.", "uuid."),
)
"""Modules whose calls are not effects of a record: onceflow's own clients, telemetry, the debugger,
and parts of the standard library that run a program to describe the system."""

_CALLING_MODULES: Final = ("onceflow.", "asyncio.events.", "asyncio.runners.")
"""Modules that run the application's code. Frames further out say nothing about its calls."""


class CallGuard:
    """Decides whether the calls of one application are blocked, and stops it at the first one.

    Attributes:
        is_replay: whether the application runs in `onceflow replay` or `onceflow audit`.
        stop: ends the run with an error; it is called on the worker's event loop.
    """

    def __init__(self, context: Context, loop: EngineLoop) -> None:
        self.is_replay = False
        self.stop: Callable[[ConfigError], None] = context.fail
        self._context = context
        self._loop = loop

    @property
    def _is_needed(self) -> bool:
        # An inactive version processes nothing: calls that it still makes are for its own records.
        is_standby = self._context.succession.role.stage in {Stage.FOLLOWS, Stage.READY}
        is_repeating = is_standby or self.is_replay or is_elsewhere()
        return is_repeating and self._context.settings.silent_calls is SilentCalls.REFUSE

    def apply_role(self) -> None:
        """Install or remove the guard, as the role of the application requires."""
        if not self._is_needed:
            self.close()
        elif self._context.app not in _guards:
            _guards[self._context.app] = self
            _wrappers.install()
            if drivers := opaque_drivers():
                log.warning(
                    LogEvent.CALLS_NOT_BLOCKED,
                    libraries=drivers,
                    meaning="onceflow cannot block all calls through these libraries, so agents "
                    "that use them may repeat the calls of the active version",
                    action="skip such calls while app.is_shadow is true",
                )

    def close(self) -> None:
        """Remove the guard, and with the last guard of the process all wrappers."""
        if _guards.pop(self._context.app, None) is not None and not _guards:
            _wrappers.remove()

    def is_idle(self, agent: str) -> bool:
        """Return whether an agent gets no records, so that it has no calls to repeat."""
        succession = self._context.succession
        return succession.is_silent and agent in succession.plan.idle_agents

    def check(self, agent: str, operation: str) -> None:
        """Stop the application and raise, unless it may make calls. Thread-safe."""
        if not self._is_needed or self._context.succession.allows_calls:
            return
        who = f"Agent {agent}" if agent else "The application"
        error = ConfigError(
            f"{who} tried to {operation}{_location()} while it processed a record. "
            + self._explanation()
        )
        if self._loop.is_elsewhere:
            self._loop.post(partial(self.stop, error))
        else:
            self.stop(error)
        raise error

    def _explanation(self) -> str:
        skip = "Otherwise make the code skip the call while app.is_shadow is true."
        if self.is_replay:
            return (
                "A replay or an audit would repeat the external calls of past records, so the call "
                "was blocked and the command stopped. Nothing was changed. If repeating the calls "
                f"is harmless, add --with-calls. {skip} See app/docs/replay.md."
            )
        mode = "is a copy (--into)" if is_elsewhere() else "runs in shadow mode"
        return (
            f"{self._context.app.conf.id} {mode}, and would repeat the external calls of records "
            "that another version has processed. The call was blocked, and the record was not "
            "committed. If repeating the calls is harmless, restart the worker with --with-calls "
            f"(the setting shadow_calls='allow'). {skip} See app/docs/blue-green.md."
        )


def opaque_drivers() -> list[str]:
    """Return the imported libraries whose calls the guard cannot block, or not all of them."""
    return sorted(OPAQUE_DRIVERS & sys.modules.keys())


class _Caller(NamedTuple):
    """Code that works for a record. ``agent`` is "" in ``ahead=`` functions and in callbacks."""

    guard: CallGuard
    agent: str


class _Exemption(Enum):
    EXEMPT = auto()


_guards: dict[object, CallGuard] = {}
"""The installed guards, by app."""

_scope: ContextVar[_Caller | _Exemption | None] = ContextVar("call_scope", default=None)
"""The caller for which a thread works, or the exemption of the running code."""


@contextmanager
def _in_scope(scope: _Caller | _Exemption) -> Generator[None]:
    token = _scope.set(scope)
    try:
        yield
    finally:
        _scope.reset(token)


unguarded: Final = partial(_in_scope, _Exemption.EXEMPT)
"""Returns a context that permits the calls of its block, and of the tasks that this starts."""


def _caller() -> _Caller | None:
    """Return the running code if it works for a record of a guarded application."""
    scope = _scope.get()
    if scope is _Exemption.EXEMPT:
        return None
    caller = scope or _record_caller()
    return None if caller is None or _is_exempt() else caller


def _record_caller() -> _Caller | None:
    reference = present_ref(None)
    if reference is None or (type(reference) is AgentRef and reference.reader is None):
        return None  # An agent may prepare itself before it reads its stream.
    event, agent = reference(), current_agent()
    if isinstance(event, CarriedEvent) and event.fate is None:
        return None  # The value of an in-memory channel comes from a task or a view.
    owner = agent if event is None else event
    # A task that has outlived a callback does not know its application any more.
    guard = next(iter(_guards.values()), None) if owner is None else _guards.get(owner.app)
    name = "" if agent is None else agent.name
    has_record = isinstance(event, RecordEvent) and event.live
    if guard is None or (guard.is_idle(name) and not has_record):
        return None
    return _Caller(guard, name)


def _stack() -> Iterator[FrameType]:
    """Yield the frames of this thread from the inside out, without those of this module."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals is not globals():
            yield frame
        frame = frame.f_back


def _is_exempt() -> bool:
    for frame in _stack():
        module = f"{frame.f_globals.get('__name__')}."
        if module.startswith(_EXEMPT_MODULES + _CALLING_MODULES):
            return module.startswith(_EXEMPT_MODULES)
    return False


def _location() -> str:
    """Name the innermost line of the application on the stack, if there is one."""
    for frame in _stack():
        file = frame.f_code.co_filename
        if not file.startswith(("<", *INSTALLED)):
            return f" in {file.removeprefix(os.getcwd() + os.sep)}:{frame.f_lineno}"  # noqa: PTH109
    return ""


def _guarded(describe: Describe, function: Any) -> Any:
    @wraps(function)
    def call(*arguments: Any, **options: Any) -> Any:
        caller = _caller()
        if caller is not None and (operation := describe(arguments)):
            caller.guard.check(caller.agent, operation)
        return function(*arguments, **options)

    return call


def _passing_to_thread(start: Any) -> Any:
    @wraps(start)
    def call(thread: Any) -> None:
        if (caller := _caller()) is not None:
            thread.run = partial(_run_for, caller, thread.run)
        start(thread)

    return call


def _passing_to_pool(submit: Any) -> Any:
    @wraps(submit)
    def call(pool: Any, function: Any, /, *arguments: Any, **options: Any) -> Any:
        if (caller := _caller()) is not None:
            function = partial(_run_for, caller, function)
        with unguarded():  # A thread that the pool starts now will also work for other callers.
            return submit(pool, function, *arguments, **options)

    return call


def _run_for(caller: _Caller, function: Any, /, *arguments: Any, **options: Any) -> Any:
    with _in_scope(caller):
        return function(*arguments, **options)


_wrappers: Final = Wrappers(
    {
        **{target: partial(_guarded, describe) for target, describe in TARGETS.items()},
        "threading:Thread.start": _passing_to_thread,
        "concurrent.futures.thread:ThreadPoolExecutor.submit": _passing_to_pool,
        "logging:Logger.handle": unguarded(),
    }
)
