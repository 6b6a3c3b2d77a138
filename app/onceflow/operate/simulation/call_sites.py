"""Attributes an operation to a line of the application, and to the record being processed."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from types import FrameType
from typing import Final

import onceflow
import onceflow_consensus
from onceflow.engine.execution.event import RecordEvent, present_ref
from onceflow.observe.logs import INSTALLED
from onceflow.operate.simulation.protocol import Origin
from onceflow.operate.simulation.report import RecordPosition

_OWN_DIRECTORY: Final = str(Path(__file__).parent)

_FRAMEWORKS: Final = frozenset({"onceflow", "faust", "mode"})
"""Packages whose operations are their own, even if the application has called them."""


class UserCode:
    """Distinguishes the source files of the application from those of installed libraries."""

    def __init__(self, app_path: str) -> None:
        name = app_path.partition(":")[0]
        package = name.partition(".")[0]
        self._installed_app: tuple[str, ...] = ()
        if package == "onceflow":  # the demo
            path = Path(onceflow.__file__).parents[1].joinpath(*name.split("."))
            self._installed_app = (f"{path}.py",)
        elif package.isidentifier() and (spec := find_spec(package)) is not None:
            directories = [each + os.sep for each in spec.submodule_search_locations or ()]
            self._installed_app = tuple(directories) or (spec.origin or os.devnull,)
        packages = [*onceflow.__path__, *onceflow_consensus.__path__]
        self._libraries = ("<", *INSTALLED[:-1], *(each + os.sep for each in packages))
        self.has_file = cache(self._has_file)

    def _has_file(self, path: str) -> bool:
        return path.startswith(self._installed_app) or not path.startswith(self._libraries)

    def caller(self, ignored: frozenset[str] = frozenset()) -> FrameType | None:
        """Return the frame of the application that has caused the current call, if there is one.

        Args:
            ignored: Further packages whose calls do not count as calls of the application.
        """
        for frame in stack():
            path = frame.f_code.co_filename
            if self.has_file(path):
                return frame
            package = frame.f_globals.get("__name__", "").partition(".")[0]
            is_import = frame.f_code.co_name == "<module>"
            if is_import or package in _FRAMEWORKS or package in ignored:
                return None
        return None

    def innermost(self) -> FrameType | None:
        """Return the innermost frame of the application, whatever it has called."""
        return next((each for each in stack() if self.has_file(each.f_code.co_filename)), None)


class Origins:
    """Describes where and when the running code of the application does something.

    Attributes:
        sources: The file and line of each input record, by topic, partition and offset.
        step: The number of the portion of the input that was appended last.
    """

    def __init__(self, code: UserCode) -> None:
        self.code = code
        self.sources: dict[tuple[str, int, int], str] = {}
        self.step = -1

    def at(self, line: str | None) -> Origin:
        """Return the origin of an operation in this line of code, with the current record."""
        event = current_event()
        if event is None:
            return Origin(line, step=self.step)
        key = (event.batch.run.keys[event.index] or b"").decode(errors="replace")
        if is_callback(event):
            return Origin(line, key=key, step=self.step)
        position = (event.batch.run.topic, event.batch.run.number, event.offset)
        record = RecordPosition(*position, self.sources.get(position))
        return Origin(line, event.channel.cursor.owner or None, record, key, self.step)


def stack() -> Iterator[FrameType]:
    """Yield the frames of the calling thread from the inside out, without those of this package."""
    frame = sys._getframe(1)  # pyright: ignore[reportPrivateUsage] # noqa: SLF001 - documented
    while frame is not None:
        if not frame.f_code.co_filename.startswith(_OWN_DIRECTORY):
            yield frame
        frame = frame.f_back


def line_of(frame: FrameType) -> str:
    return line_in(frame.f_code.co_filename, frame.f_lineno)


@cache
def line_in(file: str, number: int) -> str:
    """Return ``file:line``, relative to the working directory if the file is below it."""
    return f"{file.removeprefix(f'{Path.cwd()}{os.sep}')}:{number}"


def current_event() -> RecordEvent | None:
    """Return the event of the running agent, ``ahead=`` function or callback."""
    reference = present_ref(None)
    event = None if reference is None else reference()
    return event if isinstance(event, RecordEvent) else None


def is_callback(event: RecordEvent) -> bool:
    """Return whether the engine has made this event for a window or timer callback."""
    run = event.batch.run
    return run.size_bytes == 0 and run.keys[0] is not None


def identity_of(event: RecordEvent) -> tuple[object, ...]:
    """Return a value that is equal for all attempts to process one record, window or timer."""
    run = event.batch.run
    return (*run.partition, event.offset, run.keys[event.index], run.event_times[event.index])
