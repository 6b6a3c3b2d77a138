"""What an application computes when it is imported, and each process needs for itself.

Forks of one import share it: all workers would draw the same numbers, have one name and the id of
another process, and after a restart live in the time of the first start. So while the application
is imported, calls that return something else each time are noticed. Looking at the modules' values
afterwards would find generators, but no names or times.
"""

from __future__ import annotations

import os
import sys
import time
from _random import Random  # what all generators of Python derive from
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import date
from types import FrameType, ModuleType
from typing import Any, Final

_DRAWS: Final = "draws random numbers"
_TIME: Final = "reads the clock"

_ASKING: Final[dict[object, str]] = {
    os.urandom: _DRAWS,
    os.getpid: "reads the process id",
    time.time: _TIME,
    **dict.fromkeys([time.time_ns, time.monotonic, time.monotonic_ns], _TIME),
    **dict.fromkeys([time.perf_counter, time.perf_counter_ns], _TIME),
    **dict.fromkeys([time.localtime, time.gmtime, time.ctime, time.strftime], _TIME),
}

_HARMLESS: Final = frozenset(
    {"onceflow", "faust", "mode", "aiohttp", "logging", "prometheus_client", "rich", "_strptime"}
)
"""Packages that ask for such things. What the first three keep of it is replaced by `begin_anew`,
what the others keep may be shared."""

_SEEDED: Final = frozenset({"numpy", *sys.stdlib_module_names})
"""Packages whose own random numbers differ after a fork."""

_READ_VARIABLE: Final = os.environ.__class__.__getitem__.__code__


@dataclass(slots=True)
class OwnValues:
    """What was noticed during an import.

    Fields:
        package: the application's own. It may be installed as libraries are.
        why: what a module has computed for this process only; "" for nothing.
        variables: names of environment variables that modules of the application have read.
    """

    package: str
    why: str = ""
    variables: set[str] = field(default_factory=set[str])

    def look(self, frame: FrameType, event: str, called: Any) -> None:
        """Look at a call, as `sys.setprofile` reports it."""
        if event == "c_call":
            what = "" if self.why else _asked(called)
            module = _imported(frame) if what else None
            if module is not None and (what == _DRAWS or self._is_own(module)):
                place = f"{module.f_code.co_filename}, line {module.f_lineno}"
                self.why = f"the application {what} at import time: {place}"
        elif event == "call" and frame.f_code is _READ_VARIABLE:
            module = _imported(frame)
            if module is not None and self._is_own(module):
                self.variables.add(frame.f_locals["key"])

    def _is_own(self, module: FrameType) -> bool:
        file = module.f_code.co_filename
        is_installed = "site-packages" in file or "dist-packages" in file
        return not is_installed or _package_of(module) == self.package


@contextmanager
def noticed(app_path: str) -> Generator[OwnValues]:
    """Notice what this thread computes within the block, in which it imports ``module:app``."""
    found, before = OwnValues(app_path.partition(":")[0].partition(".")[0]), sys.getprofile()
    sys.setprofile(found.look)
    try:
        yield found
    finally:
        sys.setprofile(before)
    numpy_random = sys.modules.get("numpy.random")  # its functions are not reported
    if numpy_random is not None and _is_used(numpy_random):
        found.why = (
            found.why or "the application draws or seeds numpy random numbers at import time"
        )


def _is_used(numpy_random: Any) -> bool:
    """Return whether numpy's global generator does not stand where a new one begins."""
    _, _, new, *_ = numpy_random.RandomState().get_state()
    _, _, present, *_ = numpy_random.get_state()
    return present != new


def _asked(called: Any) -> str:
    """Return what a function of C is asked for if it answers otherwise each time."""
    owner = called.__self__
    if owner.__class__ is ModuleType:
        return _ASKING.get(called, "")
    if isinstance(owner, Random):
        return _DRAWS
    is_date = isinstance(owner, type) and issubclass(owner, date)
    return _TIME if is_date and called.__name__ in {"now", "today", "utcnow"} else ""


def _imported(frame: FrameType | None) -> FrameType | None:
    """Return the module whose import makes a call; None if what it returns may be shared."""
    while frame is not None:
        package = _package_of(frame)
        if package in _HARMLESS:
            return None
        if frame.f_code.co_name == "<module>":
            return None if package in _SEEDED else frame
        frame = frame.f_back
    return None


def _package_of(frame: FrameType) -> str:
    return frame.f_globals.get("__name__", "").partition(".")[0]
