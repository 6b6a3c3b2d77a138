"""A process that has imported the application, and forks the supervisor's workers.

So a worker starts in milliseconds, and workers share the memory of what they import. The process
gets the arguments of each worker, and what its environment has of its own, through a socket; it
answers with the process id. Before each fork it looks whether something would break in two: a
second thread, a file that the application opened, or a value that each process needs for itself
(`own_values`). Then it says so, and workers are started as programs. If a module has changed since,
it begins again by itself.

A worker is forked by a process in between, which ends at once. The supervisor adopts the worker,
and waits for it as for any child. Only Linux lets it.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import os
import signal
import socket
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from threading import Thread
from types import ModuleType

import msgspec
from msgspec import Struct

from onceflow.errors import OnceflowError
from onceflow.limits import STARTING_OBJECTS_MAX
from onceflow.supervisor.fork_safety import OwnValues, noticed

PR_SET_CHILD_SUBREAPER = 36
"""From Linux's <sys/prctl.h>."""

CONTROL = "--control="
"""Option with the descriptor of the socket."""

_MESSAGE_BYTES_MAX = 65_536

_FORKS_WELL = frozenset({"jemalloc_bg_thd"})
"""Threads of libraries that end before a fork by themselves, and begin again after it."""


class Request(Struct):
    """Asks for a worker: arguments of its program, and variables of its own."""

    arguments: Sequence[str]
    environ: Mapping[str, str]


class Answer(Struct):
    """The process id of a worker; 0 if it has to be started as a program, and why."""

    pid: int
    why: str = ""


class Forked:
    """A worker that was forked for the supervisor, as `asyncio.subprocess.Process` is one."""

    def __init__(self, pid: int) -> None:
        self.pid = pid

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal. Must not be called after ``wait`` has returned."""
        os.kill(self.pid, number)

    async def wait(self) -> int:
        """Wait for its end; return the exit code, negative for a signal. To be called once."""
        loop, ended = asyncio.get_running_loop(), asyncio.Event()

        def watch() -> None:  # not by a pidfd, which some builds of Python lack
            os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT)
            loop.call_soon_threadsafe(ended.set)

        Thread(target=watch, name=f"worker {self.pid}", daemon=True).start()
        await ended.wait()
        _, status = os.waitpid(self.pid, 0)  # noqa: ASYNC222 - it has ended
        return os.waitstatus_to_exitcode(status)


class Prepared:
    """The supervisor's side: starts the process when it is first needed, or gone."""

    def __init__(self, program: Sequence[str], environ: Mapping[str, str], lifeline: int) -> None:
        self._program = program
        self._environ = environ
        self._lifeline = lifeline
        self._control: socket.socket | None = None
        self._process: asyncio.subprocess.Process | None = None
        self._turn = asyncio.Lock()
        self.why_not = _lack()

    async def fork(self, arguments: Sequence[str], environ: Mapping[str, str]) -> Forked | None:
        """Return a new worker; None if it has to be started as a program: see ``why_not``."""
        own = {k: value for k, value in environ.items() if self._environ.get(k) != value}
        request = msgspec.json.encode(Request(arguments, own))
        async with self._turn:
            while not self.why_not:
                is_new = self._control is None
                answer = await self._ask(self._control or await self._start(), request)
                if answer is None and is_new:
                    self.why_not = "the process that forks workers has exited"
                elif answer is None:  # somebody killed it since
                    await self.end()
                elif answer.pid:
                    return Forked(answer.pid)
                else:
                    self.why_not = answer.why
            await self.end()
        return None

    async def _start(self) -> socket.socket:
        control, other = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with other:
            self._process = await asyncio.create_subprocess_exec(
                *self._program,
                f"{CONTROL}{other.fileno()}",
                env=self._environ,
                pass_fds=(other.fileno(), self._lifeline),
                start_new_session=True,
            )
        control.setblocking(False)
        self._control = control
        return control

    async def _ask(self, control: socket.socket, request: bytes) -> Answer | None:
        """Return the answer to a request; None if the process is gone."""
        loop = asyncio.get_running_loop()
        _adopt(1)
        try:
            await loop.sock_sendall(control, request)
            answer = await loop.sock_recv(control, _MESSAGE_BYTES_MAX)
        except ConnectionError:
            return None
        finally:
            _adopt(0)  # others whose parents end are not ours to wait for
        return msgspec.json.decode(answer, type=Answer) if answer else None

    def stop(self) -> None:
        """Fork no more; who waits for a worker gets none. Workers go on."""
        self.why_not = self.why_not or "all workers are being stopped"
        if self._process is not None:
            with suppress(ProcessLookupError):
                self._process.kill()

    async def end(self) -> None:
        """End the process, and forget it."""
        if self._process is not None and self._control is not None:
            self._control.close()
            with suppress(ProcessLookupError):
                self._process.kill()
            await self._process.wait()
        self._process = self._control = None


def _adopt(how: int) -> int:
    """Set whether this process gets descendants whose parent has ended; return 0 if that worked."""
    return int(ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, how, 0, 0, 0))


def _lack() -> str:
    """Return what this system lacks for a supervisor to have forked workers; "" for nothing."""
    if sys.platform != "linux":
        return "forking workers is supported on Linux only"
    return "the prctl system call is not permitted" if _adopt(1) or _adopt(0) else ""


def fork_workers(app_path: str, control: int) -> Sequence[str]:
    """Import the application, and fork a worker for each request. Linux only.

    Returns:
        in each worker the arguments of its program. In the process itself it never returns.
    """
    asking = socket.socket(fileno=control)
    files = _open_files()
    values = _import(app_path)
    why = values.why
    if not os.fork():
        os._exit(0)  # libraries end threads that would be in the way
    os.wait()
    stamps = _stamps(path for path in map(_file_of, [*sys.modules.values()]) if path)
    while asking.recv(_MESSAGE_BYTES_MAX, socket.MSG_PEEK):
        if _stamps(stamps) != stamps:
            os.execv(sys.executable, sys.orig_argv)  # noqa: S606 - this program
        request = msgspec.json.decode(asking.recv(_MESSAGE_BYTES_MAX), type=Request)
        why = why or _obstacle(files) or _misread(values.variables & request.environ.keys())
        pid = 0 if why else _fork()
        if pid is None:
            asking.close()
            os.environ.update(request.environ)
            if "numpy" in sys.modules:  # unlike Python's own, its random numbers go on after a fork
                sys.modules["numpy"].random.seed()
            return request.arguments
        if not pid:
            why = why or "the operating system could not create another process"
        asking.send(msgspec.json.encode(Answer(pid, why)))
    # What the application does at the end of a worker is not for this process.
    os._exit(0)


def _import(app_path: str) -> OwnValues:
    """Import the application; return which of its values forks must not share."""
    gc.set_threshold(STARTING_OBJECTS_MAX)
    from onceflow.engine.adapter.worker import find_app  # noqa: PLC0415 - slow

    with noticed(app_path) as found:
        try:
            find_app(app_path)
        except OnceflowError:
            found.why = "the application cannot be imported"
    gc.collect()
    gc.freeze()  # else looking for garbage would write to memory that is shared
    return found


def _misread(variables: set[str]) -> str:
    """Return that the application has read variables that a worker has otherwise; "" for none."""
    names = ", ".join(sorted(variables))
    return (
        f"the application reads per-worker environment variables at import time: {names}"
        if names
        else ""
    )


def _fork() -> int | None:
    """Return the process id of a new worker, 0 if there can be none; and None in the worker."""
    sys.stdout.flush()
    sys.stderr.flush()
    reading, writing = os.pipe()
    between = os.fork()
    if not between:
        try:
            worker = os.fork()
        except OSError:
            os._exit(1)
        if worker:
            os.write(writing, b"%d" % worker)
            os._exit(0)
    os.close(writing)
    told = b""
    if between:
        os.waitpid(between, 0)
        told = os.read(reading, 20)
    else:
        os.setsid()
    os.close(reading)
    return int(told or 0) if between else None


def _obstacle(files: set[str]) -> str:
    """Return what would break if this process were forked; "" if nothing would."""
    opened = sorted(_open_files() - files)
    if opened:
        return f"importing the application opened {', '.join(opened)}"
    threads = [path.read_text().strip() for path in Path("/proc/self/task").glob("*/comm")]
    others = len(threads) - 1 - sum(name in _FORKS_WELL for name in threads)
    return f"importing the application started threads: {others}" if others else ""


def _open_files() -> set[str]:
    """Return what this process has open, a text for each descriptor."""
    found: set[str] = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # the one for this directory is closed again
            found.add(f"{descriptor.readlink()} ({descriptor.name})")
    return found


def _file_of(module: object) -> str | None:
    file = module.__dict__.get("__file__") if isinstance(module, ModuleType) else None
    return file if isinstance(file, str) else None


def _stamps(paths: Iterable[str]) -> dict[str, int]:
    """Return when each file was last changed, 0 for one that is gone."""
    found: dict[str, int] = {}
    for path in paths:
        try:
            found[path] = Path(path).stat().st_mtime_ns
        except OSError:
            found[path] = 0
    return found
