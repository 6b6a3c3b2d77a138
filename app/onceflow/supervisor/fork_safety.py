"""Detects whether worker processes can safely be forked after an application's import.

Forked workers inherit everything that was computed during the import. For example, all workers
would get the same random numbers, the same generated names, and the parent's process id. A
restarted worker would still see the time of the first start.

So this module traces the import, and looks for calls that return a different value each time.
Inspecting the modules after the import would find random generators, but would miss stored names
and times.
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

_DRAWS_RANDOM: Final = "draws random numbers"
_READS_CLOCK: Final = "reads the clock"

_PER_PROCESS_CALLS: Final[dict[object, str]] = {
    os.urandom: _DRAWS_RANDOM,
    os.getpid: "reads the process id",
    time.time: _READS_CLOCK,
    **dict.fromkeys([time.time_ns, time.monotonic, time.monotonic_ns], _READS_CLOCK),
    **dict.fromkeys([time.perf_counter, time.perf_counter_ns], _READS_CLOCK),
    **dict.fromkeys([time.localtime, time.gmtime, time.ctime, time.strftime], _READS_CLOCK),
}

_HARMLESS_PACKAGES: Final = frozenset(
    {"onceflow", "faust", "mode", "aiohttp", "logging", "prometheus_client", "rich", "_strptime"}
)
"""Packages that may read the clock, the pid or random numbers without making a fork unsafe.

A forked worker inherits the values that were read at import time. For onceflow, faust and mode,
`reinitialize_after_fork` replaces them. For the other packages, sharing them is harmless.
"""

_RESEEDED_PACKAGES: Final = frozenset({"numpy", *sys.stdlib_module_names})
"""Packages whose random generators are reseeded after a fork."""

_ENVIRON_GETITEM_CODE: Final = os.environ.__class__.__getitem__.__code__


@dataclass(slots=True)
class ForkSafetyReport:
    """Records whether an imported application can safely be forked into workers.

    Fields:
        package: the name of the application's package. Its modules count as application
            code, even if they are installed in ``site-packages``.
        why: the reason why forking is unsafe, or "" if no reason was found.
        variables: the names of the environment variables that application code has read.
    """

    package: str
    why: str = ""
    variables: set[str] = field(default_factory=set[str])

    def on_profile_event(self, frame: FrameType, event: str, called: Any) -> None:
        """Record calls that make forking unsafe, and reads of environment variables.

        This method is the `sys.setprofile` callback while the application is imported.
        """
        if event == "c_call":
            description = "" if self.why else _describe_fork_unsafe_call(called)
            module = _find_importing_module(frame) if description else None
            if module is not None and (description == _DRAWS_RANDOM or self._is_app_module(module)):
                location = f"{module.f_code.co_filename}, line {module.f_lineno}"
                self.why = f"the application {description} at import time: {location}"
        elif event == "call" and frame.f_code is _ENVIRON_GETITEM_CODE:
            module = _find_importing_module(frame)
            if module is not None and self._is_app_module(module):
                self.variables.add(frame.f_locals["key"])

    def _is_app_module(self, module: FrameType) -> bool:
        file = module.f_code.co_filename
        is_installed = "site-packages" in file or "dist-packages" in file
        return not is_installed or _get_package_name(module) == self.package


@contextmanager
def trace_import_for_fork_safety(app_path: str) -> Generator[ForkSafetyReport]:
    """Trace an application's import, and report whether workers can be forked afterwards.

    The caller imports the application inside the ``with`` block. The yielded report is complete
    after the block. Only the calling thread is traced.
    """
    report, before = (
        ForkSafetyReport(app_path.partition(":")[0].partition(".")[0]),
        sys.getprofile(),
    )
    sys.setprofile(report.on_profile_event)
    try:
        yield report
    finally:
        sys.setprofile(before)
    numpy_random = sys.modules.get("numpy.random")  # its functions are not reported
    if numpy_random is not None and _was_numpy_random_used(numpy_random):
        report.why = (
            report.why or "the application draws or seeds numpy random numbers at import time"
        )


def _was_numpy_random_used(numpy_random: Any) -> bool:
    """Return whether numbers have been drawn from numpy's global random generator."""
    _, _, new, *_ = numpy_random.RandomState().get_state()
    _, _, present, *_ = numpy_random.get_state()
    return present != new


def _describe_fork_unsafe_call(called: Any) -> str:
    """Return why a call to the built-in function ``called`` makes forking unsafe, or "".

    Example results are "reads the clock" and "draws random numbers".
    """
    owner = called.__self__
    if owner.__class__ is ModuleType:
        return _PER_PROCESS_CALLS.get(called, "")
    if isinstance(owner, Random):
        return _DRAWS_RANDOM
    is_date = isinstance(owner, type) and issubclass(owner, date)
    return _READS_CLOCK if is_date and called.__name__ in {"now", "today", "utcnow"} else ""


def _find_importing_module(frame: FrameType | None) -> FrameType | None:
    """Return the frame of the module whose import led to the call in ``frame``.

    That is the nearest frame up the stack that runs a module's top-level code. Return None if there
    is no such frame. Also return None if the call cannot make a fork unsafe:

    - The call came through one of the `_HARMLESS_PACKAGES`.
    - The module belongs to one of the `_RESEEDED_PACKAGES`.
    """
    while frame is not None:
        package = _get_package_name(frame)
        if package in _HARMLESS_PACKAGES:
            return None
        if frame.f_code.co_name == "<module>":
            return None if package in _RESEEDED_PACKAGES else frame
        frame = frame.f_back
    return None


def _get_package_name(frame: FrameType) -> str:
    return frame.f_globals.get("__name__", "").partition(".")[0]
