"""Finds where in the application a call has failed, and which other calls pass the same places.

A *call site* is an instruction in one of the application's frames of a traceback. Libraries have
none, because their paths differ between calls to one service, as with a pooled connection.

`sys.monitoring` reports a site for as long as its `CallSite` exists. Each other instruction of the
function reports once and is then disabled, so no code stays slower after a failure.
"""

from __future__ import annotations

import asyncio
import dis
import gc
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, lru_cache
from itertools import pairwise
from types import AsyncGeneratorType, CodeType, CoroutineType, FrameType, GeneratorType
from typing import Any, Final
from weakref import WeakValueDictionary

from onceflow.decisions.outage_evidence import ObservedCall
from onceflow.observe.source_lines import is_application_code, is_installed

_TOOL_ID: Final = 4
"""One of the two ids that Python has not reserved for debuggers, coverage and profilers."""

_CACHED_SITES_MAX: Final = 256
"""Each retry has the same sites, and finding one disassembles its function."""

_ENDS_OF_BLOCK: Final = frozenset(
    {"RETURN_VALUE", "RAISE_VARARGS", "RERAISE"}
    | {"JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT"}
)
_SUCCESSES: Final = frozenset({"RETURN_VALUE", "JUMP_BACKWARD"})
"""A function returns, or a loop goes on to its next item."""

_RESUMABLE: Final = (CoroutineType, AsyncGeneratorType, GeneratorType)

type _Place = tuple[FrameType, int]
"""A frame, and the offset of its instruction."""


@dataclass(frozen=True, eq=False)
class CallSite:
    """Keeps an instruction monitored. It holds ``code``, so that its id is not reused."""

    code: CodeType
    offset: int


_monitored: Final = WeakValueDictionary[tuple[int, int], CallSite]()
_current_call: Final = ContextVar[ObservedCall]("onceflow_observed_call")


def trace_call(call: ObservedCall, task: asyncio.Task[Any] | None = None) -> None:
    """Collect the sites that a task, by default the current one, passes until ``call`` ends."""
    call.passed, call.task = set(), task or asyncio.current_task()
    if task is None:
        _current_call.set(call)
    else:
        task.get_context().run(_current_call.set, call)


def monitor_failure_sites(call: ObservedCall, error: BaseException) -> frozenset[CallSite]:
    """Return the sites at which a call has raised ``error``, or hangs if it has not raised it."""
    places = [*_iter_raising_places(error)] or [*_iter_waiting_places(call.task)]
    places = _select_application_places(places)
    calling = {frame for frame, offset in places if not _is_raise(frame.f_code, offset)}
    sites, is_doomed = set[CallSite](), False
    for frame, offset in reversed(places):
        is_raise = _is_raise(frame.f_code, offset)
        if is_raise and frame in calling:
            continue  # It only passes on the error of a call.
        found = _find_site(frame.f_code, offset, is_doomed=is_raise or is_doomed)
        is_doomed = found is None
        if found is not None:
            sites.add(_monitor(frame.f_code, found))
    return frozenset(sites)


def _iter_raising_places(error: BaseException | None) -> Iterator[_Place]:
    """Yield the places of an error and of those that led to it, outermost first."""
    seen = set[int]()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        entry, modules = error.__traceback__, set[object]()
        while entry is not None:
            modules.add(entry.tb_frame.f_globals.get("__name__"))
            # Unlike `to_thread`, an executor does not tell its thread which call it works for.
            if "concurrent.futures.thread" in modules and "asyncio.threads" not in modules:
                return
            yield entry.tb_frame, entry.tb_lasti
            entry = entry.tb_next
        members: Any = getattr(error, "exceptions", ())
        is_group = isinstance(error, BaseExceptionGroup)
        error = members[0] if is_group else error.__cause__ or error.__context__


def _iter_waiting_places(task: Any) -> Iterator[_Place]:
    """Yield the places at which a task is suspended, outermost first."""
    awaited, seen = task and task.get_coro(), set[int]()
    while awaited is not None and id(awaited) not in seen:
        seen.add(id(awaited))
        inner = None
        if isinstance(awaited, _RESUMABLE):
            if (frame := _read_first(awaited, "cr_frame", "ag_frame", "gi_frame")) is None:
                return
            yield frame, frame.f_lasti
            inner = _read_first(awaited, "cr_await", "ag_await", "gi_yieldfrom")
        # No attribute leads on from the `asend()` of a generator, or from code that drives another.
        held = (each for each in gc.get_referents(awaited) if isinstance(each, _RESUMABLE))
        awaited = next(held, None) if inner is None else inner


def _read_first(holder: object, *names: str) -> Any:
    return next((getattr(holder, name) for name in names if hasattr(holder, name)), None)


def _select_application_places(places: list[_Place]) -> list[_Place]:
    """Leave out the libraries. An installed application is the outermost package."""
    places = [each for each in places if is_application_code(each[0].f_code, each[0].f_globals)]
    packages = [str(frame.f_globals.get("__name__")).partition(".")[0] for frame, _ in places]
    return [each for each in places if not is_installed(each[0].f_code)] or [
        each for each, package in zip(places, packages, strict=True) if package == packages[0]
    ]


def _is_raise(code: CodeType, offset: int) -> bool:
    return dis.opname[code.co_code[offset]] == "RAISE_VARARGS"


@lru_cache(_CACHED_SITES_MAX)
def _find_site(code: CodeType, offset: int, *, is_doomed: bool) -> int | None:
    """Return the offset that a successful call passes where a failed one was at ``offset``.

    No success passes an instruction that ``is_doomed`` to raise. Its site is the line of the last
    condition that could have avoided it, and None if the function has no such condition.
    """
    instructions = [*dis.get_instructions(code)]
    start = next(n for n, each in enumerate(instructions) if each.opname == "RESUME")
    instructions = instructions[start + 1 :]
    failed = next((each for each in reversed(instructions) if each.offset <= offset), None)
    if failed is None:
        return None
    if not is_doomed:  # An `await` has several instructions, and only the first one always runs.
        return next(each.offset for each in instructions if each.positions == failed.positions)
    line = _find_guard_line(instructions, failed.offset)
    return line and next(each.offset for each in instructions if each.line_number == line)


def _find_guard_line(instructions: list[dis.Instruction], offset: int) -> int | None:
    sources = defaultdict[int, list[int]](list)
    for each, following in pairwise(instructions):
        if each.opname not in _ENDS_OF_BLOCK and each.offset != offset:
            sources[following.offset].append(each.offset)
    for each in instructions:
        if each.opcode in dis.hasjump:
            sources[each.jump_target].append(each.offset)

    def walk_back(offsets: list[int]) -> list[int]:
        found = set(offsets)
        for each in offsets:
            offsets += [source for source in sources[each] if source not in found]
            found.update(sources[each])
        return offsets

    succeeding = {*walk_back([each.offset for each in instructions if each.opname in _SUCCESSES])}
    guard = next((each for each in walk_back([offset])[1:] if each in succeeding), None)
    return next((each.line_number for each in instructions if each.offset == guard), None)


def _monitor(code: CodeType, offset: int) -> CallSite:
    if (site := _monitored.get((id(code), offset))) is None:
        site = _monitored[id(code), offset] = CallSite(code, offset)
        _register_tool()
        sys.monitoring.set_local_events(_TOOL_ID, code, 0)  # Forgets the disabled instructions.
        sys.monitoring.set_local_events(_TOOL_ID, code, sys.monitoring.events.INSTRUCTION)
    return site


@cache
def _register_tool() -> None:
    sys.monitoring.use_tool_id(_TOOL_ID, "onceflow")
    sys.monitoring.register_callback(_TOOL_ID, sys.monitoring.events.INSTRUCTION, _on_instruction)


def _on_instruction(code: CodeType, offset: int) -> object:
    if (site := _monitored.get((id(code), offset))) is None:
        return sys.monitoring.DISABLE
    if (call := _current_call.get(None)) and (passed := call.passed) is not None:
        passed.add(site)
    return None
