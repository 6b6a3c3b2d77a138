"""Records the clock reads and random draws of the application, and varies them in experiments.

The probes replace functions of the standard library for the rest of the process, which ends with
its run. Calls that do not come from the application go to the replaced function.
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
from onceflow.operate.simulation.call_sites import Origins, current_event, identity_of, line_of
from onceflow.operate.simulation.protocol import Cause, Origin, Run, Schedule

_IGNORED: Final = frozenset(
    {"asyncio", "logging", "structlog", "loguru", "prometheus_client", "opentelemetry", "tempfile"}
    | {"aiohttp", "http", "httpx", "httpx2", "requests", "urllib", "urllib3", "importlib"}
)
"""Packages that use the clock and random numbers only for their own purposes."""

_SHIFT_S: Final = 400 * 86_400 + 11_843.567
"""How far an experiment sets the clock back. Every field of a date and a time changes. It cannot be
set forward, because brokers reject records with timestamps in the future."""

_DRIFT_S: Final = 0.0013
"""How much time passes with each read in an experiment, so that measured durations change too."""


class Probes:
    """Replaces the clocks and the sources of randomness.

    Attributes:
        reads: By cause and by ``function() at file:line``, the origins of the reads.
    """

    def __init__(self, run: Run, origins: Origins) -> None:
        self.reads: dict[Cause, dict[str, list[Origin]]] = {Cause.CLOCK: {}, Cause.RANDOM: {}}
        self._run = run
        self._origins = origins
        self._drift_s = 0.0
        self._draws = Counter[object]()
        self._seeded: tuple[object, random.Random] | None = None

    def install(self) -> None:
        self._install_clocks()
        self._install_randomness()

    def _observe(self, cause: Cause, function: str) -> tuple[bool, bool]:
        """Return whether the application makes this call, and whether this run varies it."""
        frame = self._origins.code.caller(_IGNORED)
        if frame is None:
            return False, False
        line = line_of(frame)
        name = f"{function} at {line}"
        if self._run.schedule is Schedule.REFERENCE:
            self.reads[cause].setdefault(name, []).append(self._origins.at(line))
        return True, self._run.cause is cause and name in self._run.suspects

    def _offset_s(self, function: str) -> float:
        _, is_varied = self._observe(Cause.CLOCK, function)
        if not is_varied:
            return 0.0
        self._drift_s += _DRIFT_S
        return self._drift_s - _SHIFT_S

    def _install_clocks(self) -> None:
        def wall_s(function: str) -> float:
            return env.time() + self._offset_s(function)

        def monotonic_s(function: str) -> float:
            return env.monotonic() + self._offset_s(function)

        clocks: dict[str, Callable[..., object]] = {}
        for name in ("time", "monotonic", "perf_counter"):
            read = wall_s if name == "time" else monotonic_s
            clocks[name] = partial(read, f"time.{name}()")
            clocks[f"{name}_ns"] = partial(_nanoseconds, read, f"time.{name}_ns()")
        for name in ("gmtime", "localtime", "ctime"):
            clocks[name] = partial(_converted, getattr(time, name), wall_s)
        clocks["strftime"] = partial(_formatted, time.strftime, clocks["localtime"])
        _replace(time, clocks)

        def now(cls: type[dt.datetime], tz: dt.tzinfo | None = None) -> object:
            return cls.fromtimestamp(wall_s("datetime.now()"), tz)

        def utcnow(cls: type[dt.datetime]) -> object:
            return cls.fromtimestamp(wall_s("datetime.utcnow()"), dt.UTC).replace(tzinfo=None)

        def today(cls: type[dt.date]) -> object:
            return cls.fromtimestamp(wall_s(f"{cls.__name__}.today()"))

        _set_class_method(dt.datetime, now)
        _set_class_method(dt.datetime, utcnow)
        _set_class_method(dt.date, today)

    def _generator(self, function: str) -> random.Random | None:
        """Return the generator for one draw of the application; None for a draw of other code.

        Without faults, a draw depends only on its record, so it is the same in every schedule.
        """
        is_user, is_varied = self._observe(Cause.RANDOM, function)
        if not is_user:
            return None
        event = current_event()
        if event is not None and self._seeded is not None and self._seeded[0] is event:
            return self._seeded[1]
        draw = (function, event and identity_of(event)[:-1])
        self._draws[draw] += 1
        salt = self._run.seed if self._run.schedule is Schedule.FAULTS else is_varied
        return random.Random(repr((salt, draw, self._draws[draw])))  # noqa: S311 - must repeat

    def _install_randomness(self) -> None:
        names = set(random.__all__) - {"Random", "SystemRandom", "seed", "getstate", "setstate"}
        _replace(random, {name: self._drawing(name, getattr(random, name)) for name in names})
        urandom, seed_shared, seed_own = os.urandom, random.seed, random.Random.seed

        def random_bytes(size: int) -> bytes:
            generator = self._generator("a random id or token")
            return urandom(size) if generator is None else generator.randbytes(size)

        def seed_for_record(a: Any = None, version: int = 2) -> None:
            # Numbers that follow from the record itself are the same in every attempt.
            if a is not None and current_event() is not None:
                self._seeded = (current_event(), random.Random(a))  # noqa: S311 - as requested
            seed_shared(a, version)

        def seed_instance(self: random.Random, a: Any = None, version: int = 2) -> None:
            seed_own(self, random_bytes(16) if a is None else a, version)

        _replace(os, {"urandom": random_bytes})
        _replace(random, {"_urandom": random_bytes, "seed": seed_for_record})
        random.Random.seed = seed_instance

    def _drawing(self, name: str, replaced: Callable[..., object]) -> Callable[..., object]:
        def draw(*arguments: object, **options: object) -> object:
            generator = self._generator(f"random.{name}()")
            function = replaced if generator is None else getattr(generator, name)
            return function(*arguments, **options)

        return draw


def _nanoseconds(read_s: Callable[[str], float], function: str) -> int:
    return int(read_s(function) * 1e9)


def _converted(
    convert: Callable[[float], object], wall_s: Callable[[str], float], seconds: float | None = None
) -> object:
    return convert(wall_s(f"time.{convert.__name__}()") if seconds is None else seconds)


def _formatted(
    strftime: Callable[..., str], localtime: Callable[[], object], form: str, at: object = None
) -> str:
    return strftime(form, at or localtime())


def _replace(module: ModuleType, functions: Mapping[str, Callable[..., object]]) -> None:
    """Replace built-in functions by ones that likewise do not become methods in a class."""
    for name, function in functions.items():
        setattr(module, name, staticmethod(update_wrapper(function, getattr(module, name))))


def _set_class_method(cls: type, function: Callable[..., object]) -> None:
    """Replace a class method of a built-in type, which `setattr` refuses.

    A subclass in place of `datetime` would break the serializers that compare types by identity.
    """
    (attributes,) = gc.get_referents(vars(cls))
    attributes[function.__name__] = classmethod(function)
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(cls))
