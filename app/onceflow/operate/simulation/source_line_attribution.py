"""Finds which source line and input record caused an operation in a simulated application.

An operation is, for example, a clock read or an HTTP request.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from types import FrameType
from typing import Final, cast

import onceflow
import onceflow_consensus
from onceflow.engine.execution.record_event import RecordEvent, get_current_ref
from onceflow.observe.logs import LIBRARY_PATHS
from onceflow.operate.simulation.report import RecordPosition
from onceflow.operate.simulation.sandbox_messages import OperationOrigin

_OWN_DIRECTORY: Final = str(Path(__file__).parent)

_FRAMEWORKS: Final = frozenset({"onceflow", "faust", "mode"})
"""The framework packages: onceflow, Faust and mode.

An operation inside these packages is not attributed to the application, even if the application
called the package.
"""


class UserCodeDetector:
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
        self._libraries = ("<", *LIBRARY_PATHS[:-1], *(each + os.sep for each in packages))
        self.has_file = cache(self._has_file)

    def _has_file(self, path: str) -> bool:
        return path.startswith(self._installed_app) or not path.startswith(self._libraries)

    def find_calling_frame(self, ignored: frozenset[str] = frozenset()) -> FrameType | None:
        """Return the stack frame of the application code that made the current call, or None.

        The search goes outward through the stack, and returns the first frame of the
        application's own code. It stops early and returns None at either of these frames:

        - A frame of a framework.
        - The top-level code of a library module, which runs during an import.

        In both cases, the application did not make the call itself. The result is also None if
        the stack has no application code.

        Args:
            ignored: Further packages to treat as frameworks.
        """
        for frame in iter_stack_frames():
            path = frame.f_code.co_filename
            if self.has_file(path):
                return frame
            package = frame.f_globals.get("__name__", "").partition(".")[0]
            is_import = frame.f_code.co_name == "<module>"
            if is_import or package in _FRAMEWORKS or package in ignored:
                return None
        return None

    def find_innermost_frame(self) -> FrameType | None:
        """Return the innermost stack frame that runs application code, or None.

        Unlike `find_calling_frame`, this method searches past the frames of frameworks.
        """
        return next(
            (each for each in iter_stack_frames() if self.has_file(each.f_code.co_filename)), None
        )


class OperationOriginTracker:
    """Finds the line of code, agent and input record behind an operation of the application.

    An operation is, for example, a clock read or an HTTP request.

    Attributes:
        sources: Maps each input record, as (topic, partition, offset), to the file and line
            that it was read from.
        step: The number of the current step. The simulation feeds its input in groups of
            records, called steps.
    """

    def __init__(self, code: UserCodeDetector) -> None:
        self.code = code
        self.sources: dict[tuple[str, int, int], str] = {}
        self.step = -1

    def capture_origin(self, line: str | None) -> OperationOrigin:
        """Return where an operation is happening: in which line, and for which input record.

        ``line`` is the line of application code that performs the operation. The agent, the
        record and its key are taken from the record being processed, if there is one. In a window
        or timer callback, only the key is available.
        """
        event = current_event()
        if event is None:
            return OperationOrigin(line, step=self.step)
        key = (event.batch.run.keys[event.index] or b"").decode(errors="replace")
        if is_callback_event(event):
            return OperationOrigin(line, key=key, step=self.step)
        position = (event.batch.run.topic, event.batch.run.number, event.offset)
        record = RecordPosition(*position, self.sources.get(position))
        return OperationOrigin(line, event.channel.cursor.owner or None, record, key, self.step)


def iter_stack_frames() -> Iterator[FrameType]:
    """Yield the calling thread's frames, innermost first, skipping this package's frames."""
    frame = sys._getframe(1)  # pyright: ignore[reportPrivateUsage] # noqa: SLF001 - documented
    while frame is not None:
        if not frame.f_code.co_filename.startswith(_OWN_DIRECTORY):
            yield frame
        frame = frame.f_back


def format_frame_location(frame: FrameType) -> str:
    return format_location(frame.f_code.co_filename, frame.f_lineno)


@cache
def format_location(file: str, number: int) -> str:
    """Return ``file:line``, relative to the working directory if the file is below it."""
    return f"{file.removeprefix(f'{Path.cwd()}{os.sep}')}:{number}"


def current_event() -> RecordEvent | None:
    """Return the event that is being processed, or None if there is no such event.

    The event belongs to the running agent, async I/O (``ahead=``) function or callback.
    """
    reference = get_current_ref(None)
    event = None if reference is None else reference()
    return cast("RecordEvent", event) if isinstance(event, RecordEvent) else None


def is_callback_event(event: RecordEvent) -> bool:
    """Return whether the engine created this event for a window or timer callback."""
    run = event.batch.run
    return run.size_bytes == 0 and run.keys[0] is not None


def get_event_identity(event: RecordEvent) -> tuple[object, ...]:
    """Return a value that identifies the record, window or timer of an event.

    The value is the same in every attempt to process that record, window or timer.
    """
    run = event.batch.run
    return (*run.partition, event.offset, run.keys[event.index], run.event_times[event.index])
