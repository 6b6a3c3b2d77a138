"""Patches clocks, randomness and hashes so that third-party code is deterministic.

Faust, its service library ``mode``, and user code call `time`, `random` and `os.urandom` directly.
Faust also keeps its services and channels in sets, whose order depends on memory addresses. These
sources of nondeterminism are replaced while a simulation runs.

onceflow's own code needs no patches, because it uses `onceflow.environment`.
"""

from __future__ import annotations

import asyncio
import os
import random
import sys
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from itertools import count
from types import FunctionType
from typing import Any, Final, cast

import faust
import mode
from faust.tables.base import Collection

from onceflow.environment import env
from onceflow.simulation.scheduler import Scheduler
from onceflow.simulation.virtual_time_loop import VirtualLoop

_LIBRARIES: Final = ("faust", "mode")
_HASHED_BY_ADDRESS: Final[tuple[Any, ...]] = (mode.Service, faust.Channel, Collection)

_active: list[Scheduler] = []
"""The scheduler of the simulation that is running, if any."""


def _redirect_when_simulated(
    real: Callable[..., Any], simulated: Callable[..., Any]
) -> Callable[..., Any]:
    """Return a wrapper that calls either ``simulated`` or ``real``.

    The wrapper calls ``simulated`` on a thread of the simulation, and ``real`` on any other thread.
    """

    def call_real_or_simulated(*args: Any) -> Any:
        is_simulated = _active and _active[-1].is_caller_the_running_thread
        return simulated(*args) if is_simulated else real(*args)

    call_real_or_simulated.__name__ = call_real_or_simulated.__qualname__ = real.__name__
    return call_real_or_simulated


def _sleep_in_virtual_time(seconds: float) -> None:
    _active[-1].sleep(float(seconds))


def _simulated_urandom(size: int) -> bytes:
    return env.token_bytes(int(size))


_SIMULATED: Final[dict[Callable[..., Any], Callable[..., Any]]] = {
    time.monotonic: lambda: env.monotonic(),  # noqa: PLW0108 - looked up at each call
    time.perf_counter: lambda: env.monotonic(),  # noqa: PLW0108
    time.time: lambda: env.time(),  # noqa: PLW0108
    time.monotonic_ns: lambda: int(env.monotonic() * 1e9),
    time.perf_counter_ns: lambda: int(env.monotonic() * 1e9),
    time.time_ns: lambda: int(env.time() * 1e9),
    time.sleep: _sleep_in_virtual_time,
    os.urandom: _simulated_urandom,
    asyncio.new_event_loop: lambda: VirtualLoop(_active[-1].current),  # for asyncio.run
}

_REPLACEMENTS: Final = {
    id(real): _redirect_when_simulated(real, each) for real, each in _SIMULATED.items()
}


@contextmanager
def make_libraries_deterministic(scheduler: Scheduler) -> Generator[None]:
    """Patch clocks, randomness and object hashes for the duration of a simulation.

    The patches cover the standard library, Faust, and Faust's service library ``mode``.
    """
    names = ["time", "os", "random", "asyncio", "asyncio.events"]
    names += [name for name in sys.modules if name.partition(".")[0] in _LIBRARIES]
    with ExitStack() as restore:
        for name in names:
            for namespace, key, real in _find_patch_targets(name):
                restore.callback(namespace.__setitem__, key, real)
                namespace[key] = _REPLACEMENTS[id(real)]
        restore.enter_context(_patch_hashes_for_determinism())
        restore.callback(random.setstate, random.getstate())
        random.seed(f"{scheduler.seed} random")
        _active.append(scheduler)
        restore.callback(_active.pop)
        yield


@cache
def _find_patch_targets(module: str) -> list[tuple[dict[str, Any], str, object]]:
    """Find where a module refers to functions that must be patched, such as ``time.time``.

    Return a (namespace, name, original function) tuple for each reference.
    """
    return [
        (namespace, name, value)
        for namespace in _iter_namespaces(vars(sys.modules[module]))
        for name, value in namespace.items()
        if id(value) in _REPLACEMENTS
    ]


def _iter_namespaces(module: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the dicts in which a module may refer to a function that must be patched.

    These are the module's globals, and the keyword-only defaults of its functions and methods.
    For example, ``def f(*, clock=time.time)`` keeps such a reference in its defaults.
    """
    yield module
    members: list[object] = [*module.values()]
    for value in module.values():
        if type in type(cast("object", value)).__mro__:  # `isinstance` would evaluate a lazy proxy
            members += cast("dict[str, object]", vars(value)).values()
    for value in members:
        if type(value) is FunctionType and value.__kwdefaults__:
            yield value.__kwdefaults__


@contextmanager
def _patch_hashes_for_determinism() -> Generator[None]:
    """Make the hashes of Faust's services, channels and tables the same in every run.

    These objects normally hash by memory address, so a set of them has a different order in
    each run. While the patch is active, each object is numbered when it is first hashed, and
    that number is its hash.
    """
    numbers = count()

    def hash_by_first_use(self: object) -> int:
        attributes = vars(self)
        if "_simulated_hash" not in attributes:
            attributes["_simulated_hash"] = next(numbers)
        return attributes["_simulated_hash"]

    with ExitStack() as restore:
        for cls in _HASHED_BY_ADDRESS:
            restore.callback(setattr, cls, "__hash__", cls.__hash__)
            setattr(cls, "__hash__", hash_by_first_use)  # noqa: B010 - the type checker forbids assignment
        yield
