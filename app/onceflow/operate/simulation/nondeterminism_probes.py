"""Records when a simulated application reads the clock or draws a random number.

The module can also alter the times and numbers that the application receives. Altering a
value shows whether the application's results depend on it.

This module patches functions of the standard library. The patches are never undone,
because each process performs only one simulated run. Calls that do not come from the
application are not recorded or altered.
"""

from __future__ import annotations

import ctypes
import datetime as dt
import gc
import os
import random
import time
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial, update_wrapper
from types import ModuleType
from typing import Any, Final

from onceflow.environment import env
from onceflow.operate.simulation.sandbox_messages import (
    NondeterminismCause,
    OperationOrigin,
    Run,
    RunSchedule,
)
from onceflow.operate.simulation.source_line_attribution import (
    OperationOriginTracker,
    current_event,
    format_frame_location,
    get_event_identity,
)

_IGNORED_PACKAGES: Final = frozenset(
    {"asyncio", "logging", "structlog", "loguru", "prometheus_client", "opentelemetry", "tempfile"}
    | {"aiohttp", "http", "httpx", "httpx2", "requests", "urllib", "urllib3", "importlib"}
)
"""Packages whose clock reads and random draws are not attributed to the application.

These packages use the clock and random numbers only internally.
"""

_SHIFT_S: Final = 400 * 86_400 + 11_843.567
"""How far the simulation sets the clock back, to test whether results depend on the time.

The amount is chosen to change every field of the date and time. The clock is not set forward,
because brokers would reject future timestamps.
"""

_DRIFT_S: Final = 0.0013
"""Seconds added at each clock read, to test whether results depend on durations."""


class NondeterminismCallPatcher:
    """Patches the clock and random functions in a simulated application.

    The patches record each call from the application, and can alter the value that it returns.

    Attributes:
        reads: Where the application read the clock or drew a random number. The outer key is the
            cause (clock or random), and the inner key is ``function() at file:line``.
    """

    def __init__(self, run: Run, origins: OperationOriginTracker) -> None:
        self.reads: dict[NondeterminismCause, dict[str, list[OperationOrigin]]] = {
            NondeterminismCause.CLOCK: {},
            NondeterminismCause.RANDOM: {},
        }
        self._run = run
        self._origins = origins
        self._drift_s = 0.0
        self._draws = Counter[object]()
        self._seeded: tuple[object, random.Random] | None = None

    def install(self) -> None:
        self._patch_clock_functions()
        self._patch_random_functions()

    def _record_clock_or_random_call(
        self, cause: NondeterminismCause, function: str
    ) -> tuple[bool, bool]:
        """Record a call that reads the clock or draws a random number.

        Return two flags: whether the call came from the application, and whether this simulated run
        must alter the call's return value.
        """
        frame = self._origins.code.find_calling_frame(_IGNORED_PACKAGES)
        if frame is None:
            return False, False
        line = format_frame_location(frame)
        name = f"{function} at {line}"
        if self._run.schedule is RunSchedule.REFERENCE:
            self.reads[cause].setdefault(name, []).append(self._origins.capture_origin(line))
        return True, self._run.cause is cause and name in self._run.suspects

    def _next_clock_offset_s(self, function: str) -> float:
        _, is_varied = self._record_clock_or_random_call(NondeterminismCause.CLOCK, function)
        if not is_varied:
            return 0.0
        self._drift_s += _DRIFT_S
        return self._drift_s - _SHIFT_S

    def _patch_clock_functions(self) -> None:
        def wall_s(function: str) -> float:
            return env.time() + self._next_clock_offset_s(function)

        def monotonic_s(function: str) -> float:
            return env.monotonic() + self._next_clock_offset_s(function)

        clocks: dict[str, Callable[..., object]] = {}
        for name in ("time", "monotonic", "perf_counter"):
            read = wall_s if name == "time" else monotonic_s
            clocks[name] = partial(read, f"time.{name}()")
            clocks[f"{name}_ns"] = partial(_read_nanoseconds, read, f"time.{name}_ns()")
        for name in ("gmtime", "localtime", "ctime"):
            clocks[name] = partial(_convert_given_or_current_time, getattr(time, name), wall_s)
        clocks["strftime"] = partial(
            _strftime_with_patched_clock, time.strftime, clocks["localtime"]
        )
        _patch_module_functions(time, clocks)

        def now(cls: type[dt.datetime], tz: dt.tzinfo | None = None) -> object:
            return cls.fromtimestamp(wall_s("datetime.now()"), tz)

        def utcnow(cls: type[dt.datetime]) -> object:
            return cls.fromtimestamp(wall_s("datetime.utcnow()"), dt.UTC).replace(tzinfo=None)

        def today(cls: type[dt.date]) -> object:
            return cls.fromtimestamp(wall_s(f"{cls.__name__}.today()"))

        _set_class_method(dt.datetime, now)
        _set_class_method(dt.datetime, utcnow)
        _set_class_method(dt.date, today)

    def _get_random_generator(self, function: str) -> random.Random | None:
        """Return the random number generator to use for a call of ``function``.

        Return None if the call does not come from the simulated application.
        """
        is_user, is_varied = self._record_clock_or_random_call(NondeterminismCause.RANDOM, function)
        if not is_user:
            return None
        event = current_event()
        if event is not None and self._seeded is not None and self._seeded[0] is event:
            return self._seeded[1]
        # Seed from the record, so that a fault-free run draws the same values regardless of timing.
        draw = (function, event and get_event_identity(event)[:-1])
        self._draws[draw] += 1
        salt = self._run.seed if self._run.schedule is RunSchedule.FAULTS else is_varied
        return random.Random(repr((salt, draw, self._draws[draw])))  # noqa: S311 - must repeat

    def _patch_random_functions(self) -> None:
        public: list[str] = vars(random)["__all__"]
        names = set(public) - {"Random", "SystemRandom", "seed", "getstate", "setstate"}
        _patch_module_functions(
            random,
            {name: self._wrap_random_function(name, getattr(random, name)) for name in names},
        )
        urandom, seed_shared, seed_own = os.urandom, random.seed, random.Random.seed

        def random_bytes(size: int) -> bytes:
            generator = self._get_random_generator("a random id or token")
            return urandom(size) if generator is None else generator.randbytes(size)

        def seed_for_record(a: Any = None, version: int = 2) -> None:
            # Numbers that follow from the record itself are the same in every attempt.
            if a is not None and current_event() is not None:
                self._seeded = (current_event(), random.Random(a))  # noqa: S311 - as requested
            seed_shared(a, version)

        def seed_random_instance(self: random.Random, a: Any = None, version: int = 2) -> None:
            seed_own(self, random_bytes(16) if a is None else a, version)

        _patch_module_functions(os, {"urandom": random_bytes})
        _patch_module_functions(random, {"_urandom": random_bytes, "seed": seed_for_record})
        random.Random.seed = seed_random_instance

    def _wrap_random_function(
        self, name: str, replaced: Callable[..., object]
    ) -> Callable[..., object]:
        def draw_random_value(*arguments: object, **options: object) -> object:
            generator = self._get_random_generator(f"random.{name}()")
            function = replaced if generator is None else getattr(generator, name)
            return function(*arguments, **options)

        return draw_random_value


def _read_nanoseconds(read_s: Callable[[str], float], function: str) -> int:
    return int(read_s(function) * 1e9)


def _convert_given_or_current_time(
    convert: Callable[[float], object], wall_s: Callable[[str], float], seconds: float | None = None
) -> object:
    return convert(wall_s(f"time.{convert.__name__}()") if seconds is None else seconds)


def _strftime_with_patched_clock(
    strftime: Callable[..., str], localtime: Callable[[], object], form: str, at: object = None
) -> str:
    return strftime(form, at or localtime())


def _patch_module_functions(
    module: ModuleType, functions: Mapping[str, Callable[..., object]]
) -> None:
    """Replace built-in functions of a module with the wrappers in ``functions``.

    User code may store such a function as a class attribute. A built-in function does not
    receive ``self`` there, but a Python function would. So each wrapper is made a
    ``staticmethod``.
    """
    for name, function in functions.items():
        setattr(module, name, staticmethod(update_wrapper(function, getattr(module, name))))


def _set_class_method(cls: type, function: Callable[..., object]) -> None:
    """Install ``function`` as a class method of a built-in type, such as ``datetime.now``."""
    # setattr cannot modify a built-in type. A subclass would not do either, because some
    # serializers compare types by identity.
    (attributes,) = gc.get_referents(vars(cls))
    attributes[function.__name__] = classmethod(function)
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(cls))
