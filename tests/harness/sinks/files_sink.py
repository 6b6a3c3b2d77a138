"""Reads the output of a files sink, and kills processes at each of its system calls.

``crash_runs`` forks one process per call: the child works on its sink until its n-th call that
changes the disk, and there kills itself with SIGKILL, before the call or half-way through a write.
The messages that the child has written to its pipe by then stand for a coordinator's knowledge.
"""

from __future__ import annotations

import io
import itertools
import json
import os
import pathlib
import signal
from contextlib import suppress
from enum import StrEnum
from functools import partial
from typing import TYPE_CHECKING, Any

from onceflow.ids import BranchId, CommitEpoch, Incarnation
from onceflow.sinks.gid import Scope

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from onceflow.sinks.files.sink import Files

SCOPE = Scope.of("cluster", "app")


def branch(incarnation: str, commit_epoch: int) -> BranchId:
    return BranchId(Incarnation(incarnation), CommitEpoch(commit_epoch))


def visible_files(directory: pathlib.Path) -> list[pathlib.Path]:
    """Return the files that readers see, skipping the hidden folder, which changes concurrently."""
    found = []
    for folder, folders, names in os.walk(directory):
        folders[:] = [each for each in folders if each != ".onceflow"]
        found += [pathlib.Path(folder, name) for name in names]
    return sorted(found)


def visible_rows(directory: pathlib.Path) -> list[dict[str, Any]]:
    """Rows of all JSON files, in the order of the files' names."""
    return [
        json.loads(line)
        for path in visible_files(directory)
        for line in path.read_text("utf-8").splitlines()
    ]


def hidden_directory(directory: pathlib.Path, sink: Files) -> pathlib.Path:
    return directory / ".onceflow" / SCOPE.scope / sink.name


def kill_self() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


class KillTiming(StrEnum):
    BEFORE = "before"
    """Before the n-th call that changes the disk; the previous call has completed."""
    TORN = "torn"
    """When half of the n-th write is done."""


class KillCountdown:
    """Counts calls, and kills the process at one of them."""

    def __init__(self, call: int, moment: KillTiming) -> None:
        self.left = call
        self.moment = moment

    def around(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def counted(*args: Any, **options: Any) -> Any:
            if self.moment is KillTiming.BEFORE:
                self.left -= 1
            if self.left == 0:
                kill_self()
            return function(*args, **options)

        return counted


class KilledWriter(io.BufferedWriter):
    """A file whose writes count as calls."""

    counter: KillCountdown

    def writelines(self, lines: Any) -> None:
        data = b"".join(lines)
        self.counter.left -= 1
        if self.counter.left == 0:
            if self.counter.moment is KillTiming.TORN:
                self.write(data[: len(data) // 2])
                self.flush()
            kill_self()
        self.write(data)


def _count_calls(call: int, moment: KillTiming) -> None:
    counter = KillCountdown(call, moment)
    # pathlib calls these; the OS keeps a killed process's writes, synced or not.
    os.fsync = counter.around(lambda _: None)
    for name in ("rename", "link", "mkdir", "rmdir", "unlink"):
        setattr(os, name, counter.around(getattr(os, name)))
    opened = pathlib.Path.open

    def open_counted(path: pathlib.Path, mode: str = "r", *args: Any, **options: Any) -> Any:
        if mode != "wb":
            return opened(path, mode, *args, **options)
        writer = KilledWriter(io.FileIO(path, "wb"))
        writer.counter = counter
        return writer

    pathlib.Path.open = open_counted  # type: ignore[method-assign]


def _report_progress(writing: int, said: str) -> None:
    os.write(writing, said.encode() + b"\n")


def crash_runs(
    work: Callable[[Callable[[str], None]], None], moment: KillTiming, stride: int = 1
) -> Iterator[list[str]]:
    """Run ``work`` in processes that die at their first, second, ... call.

    Args:
        work: receives a function with which it reports its progress.
        moment: when during that call they die.
        stride: they die at every n-th call only.

    Yields:
        The reports of each process until it died. The first process that completes is the last.
    """
    for call in itertools.count(stride, stride):
        reading, writing = os.pipe()
        child = os.fork()
        if child == 0:
            with suppress(BaseException):  # the exit code reports it
                os.close(reading)
                _count_calls(call, moment)
                work(partial(_report_progress, writing))
                os._exit(0)
            os._exit(1)
        os.close(writing)
        with os.fdopen(reading) as said:
            lines = said.read().splitlines()
        _, status = os.waitpid(child, 0)
        if os.WIFEXITED(status):
            assert os.WEXITSTATUS(status) == 0, f"the child failed at call {call}"
            yield lines
            return
        assert os.WTERMSIG(status) == signal.SIGKILL
        yield lines
