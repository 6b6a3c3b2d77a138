"""Finds the line of the application that has called onceflow."""

from __future__ import annotations

import inspect
import sysconfig
from typing import Final, NamedTuple

_FRAMEWORKS: Final = frozenset({"onceflow", "faust", "mode"})
_STANDARD_LIBRARY: Final = (sysconfig.get_path("stdlib"), "<frozen")
_INSTALLED: Final = (sysconfig.get_path("purelib"), sysconfig.get_path("platlib"))


class SourceLine(NamedTuple):
    """A line in one of the application's files."""

    file: str
    number: int

    def __str__(self) -> str:
        return f"{self.file}:{self.number}"


def find_calling_line() -> SourceLine | None:
    """Return the innermost line of the application on the stack of the current task."""
    frame = inspect.currentframe()
    while frame is not None:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package == "asyncio":
            break  # The outer frames have only started the event loop.
        file = frame.f_code.co_filename
        is_standard = file.startswith(_STANDARD_LIBRARY) and not file.startswith(_INSTALLED)
        if package not in _FRAMEWORKS and not is_standard:
            return SourceLine(file, frame.f_lineno)
        frame = frame.f_back
    return None
