"""The fork server: a process that imports the application once, and forks the workers.

A forked worker starts in milliseconds, and workers share the memory of their imports. The server
receives each worker's arguments and environment variables through a socket, and responds with the
process id. If a module's file has changed, the server first re-executes itself.

Before each fork, the server checks that forking is safe. Forking is unsafe if the import started a
thread, opened a file, or computed a value that must differ per process (`fork_safety`). The server
then reports the reason, and the supervisor starts the workers as separate programs.

The server forks an intermediate process, which forks the worker and exits immediately. The
supervisor is a child subreaper, so it adopts the orphaned worker and can wait for it. This works
only on Linux.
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
from importlib import import_module
from pathlib import Path
from threading import Thread
from types import ModuleType

import msgspec
from msgspec import Struct

from onceflow.errors import OnceflowError
from onceflow.limits import STARTING_OBJECTS_MAX
from onceflow.supervisor.fork_safety import ForkSafetyReport, trace_import_for_fork_safety

PR_SET_CHILD_SUBREAPER = 36
"""The ``prctl`` option for adopting orphaned descendants, from Linux's <sys/prctl.h>."""

CONTROL_OPTION = "--control="
"""The command-line option that passes the control socket's descriptor to the fork server."""

_MESSAGE_BYTES_MAX = 65_536

_FORK_SAFE_THREADS = frozenset({"jemalloc_bg_thd"})
"""Names of library threads that stop before a fork, and restart automatically after it."""


class ForkRequest(Struct):
    """A message that asks the fork server to fork one worker.

    It holds the worker's command-line arguments and additional environment variables.
    """

    arguments: Sequence[str]
    environ: Mapping[str, str]


class ForkResponse(Struct):
    """The fork server's reply, with the process id of the new worker.

    If no worker could be forked, ``pid`` is 0 and ``why`` gives the reason.
    """

    pid: int
    why: str = ""


class ForkedProcess:
    """A forked worker, with the same interface as `asyncio.subprocess.Process`."""

    def __init__(self, pid: int) -> None:
        self.pid = pid

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal. Must not be called after ``wait`` has returned."""
        os.kill(self.pid, number)

    async def wait(self) -> int:
        """Wait for the worker and return its exit code (negative for a signal). Call only once."""
        loop, ended = asyncio.get_running_loop(), asyncio.Event()

        def wait_for_exit_and_notify() -> None:  # not by a pidfd, which some builds of Python lack
            os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT)
            loop.call_soon_threadsafe(ended.set)

        Thread(target=wait_for_exit_and_notify, name=f"worker {self.pid}", daemon=True).start()
        await ended.wait()
        _, status = os.waitpid(self.pid, 0)  # noqa: ASYNC222 - it has ended
        return os.waitstatus_to_exitcode(status)


class ForkServerClient:
    """The supervisor's client for the fork server, the process that forks new workers.

    The client starts the server on first use, and restarts the server if it was killed.
    """

    def __init__(self, program: Sequence[str], environ: Mapping[str, str], lifeline: int) -> None:
        self._program = program
        self._environ = environ
        self._lifeline = lifeline
        self._control: socket.socket | None = None
        self._process: asyncio.subprocess.Process | None = None
        self._lock = asyncio.Lock()
        self.unavailable_reason = _explain_missing_fork_support()

    async def fork(
        self, arguments: Sequence[str], environ: Mapping[str, str]
    ) -> ForkedProcess | None:
        """Ask the fork server to fork a worker.

        If forking is impossible, set ``unavailable_reason`` and return None.
        """
        own = {k: value for k, value in environ.items() if self._environ.get(k) != value}
        request = msgspec.json.encode(ForkRequest(arguments, own))
        async with self._lock:
            while not self.unavailable_reason:
                is_new = self._control is None
                response = await self._send_request(
                    self._control or await self._start_server(), request
                )
                if response is None and is_new:
                    self.unavailable_reason = "the process that forks workers has exited"
                elif response is None:  # somebody killed it since
                    await self.kill_server()
                elif response.pid:
                    return ForkedProcess(response.pid)
                else:
                    self.unavailable_reason = response.why
            await self.kill_server()
        return None

    async def _start_server(self) -> socket.socket:
        control, other = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with other:
            self._process = await asyncio.create_subprocess_exec(
                *self._program,
                f"{CONTROL_OPTION}{other.fileno()}",
                env=self._environ,
                pass_fds=(other.fileno(), self._lifeline),
                start_new_session=True,
            )
        control.setblocking(False)
        self._control = control
        return control

    async def _send_request(self, control: socket.socket, request: bytes) -> ForkResponse | None:
        """Send a request and return the response, or None if the fork server has exited."""
        loop = asyncio.get_running_loop()
        _set_child_subreaper(1)
        try:
            await loop.sock_sendall(control, request)
            response = await loop.sock_recv(control, _MESSAGE_BYTES_MAX)
        except ConnectionError:
            return None
        finally:
            _set_child_subreaper(0)  # do not adopt unrelated orphans
        return msgspec.json.decode(response, type=ForkResponse) if response else None

    def stop(self) -> None:
        """Kill the fork server, so that no more workers are forked.

        Pending calls of ``fork`` return None. Running workers are not affected.
        """
        self.unavailable_reason = self.unavailable_reason or "all workers are being stopped"
        if self._process is not None:
            with suppress(ProcessLookupError):
                self._process.kill()

    async def kill_server(self) -> None:
        """Kill the fork server, and wait for it to exit."""
        if self._process is not None and self._control is not None:
            self._control.close()
            with suppress(ProcessLookupError):
                self._process.kill()
            await self._process.wait()
        self._process = self._control = None


def _set_child_subreaper(enabled: int) -> int:
    """Set whether this process adopts orphaned descendants. Return 0 on success."""
    return int(ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, enabled, 0, 0, 0))


def _explain_missing_fork_support() -> str:
    """Return why this system cannot fork workers for a supervisor, or "" if it can."""
    if sys.platform != "linux":
        return "forking workers is supported on Linux only"
    return (
        "the prctl system call is not permitted"
        if _set_child_subreaper(1) or _set_child_subreaper(0)
        else ""
    )


def run_fork_server(app_path: str, control: int) -> Sequence[str]:
    """Import the application, and fork a worker for each request. Linux only.

    ``control`` is the file descriptor of the socket on which the requests arrive.

    Returns:
        The worker's command-line arguments. The call returns only in each forked worker, and never
        in the fork server itself.
    """
    control_socket = socket.socket(fileno=control)
    files = _list_open_files()
    report = _import_app(app_path)
    why = report.why
    if not os.fork():
        os._exit(0)  # this trial fork makes libraries stop their threads
    os.wait()
    mtimes = _read_mtimes(path for path in map(_get_module_file, [*sys.modules.values()]) if path)
    while control_socket.recv(_MESSAGE_BYTES_MAX, socket.MSG_PEEK):
        if _read_mtimes(mtimes) != mtimes:
            os.execv(sys.executable, sys.orig_argv)  # noqa: S606 - this program
        request = msgspec.json.decode(control_socket.recv(_MESSAGE_BYTES_MAX), type=ForkRequest)
        why = (
            why
            or _find_fork_obstacle(files)
            or _describe_env_conflict(report.variables & request.environ.keys())
        )
        pid = 0 if why else _fork_worker()
        if pid is None:
            control_socket.close()
            os.environ.update(request.environ)
            if (
                "numpy" in sys.modules
            ):  # unlike Python's own, its generator is not reseeded by a fork
                sys.modules["numpy"].random.seed()
            return request.arguments
        if not pid:
            why = why or "the operating system could not create another process"
        control_socket.send(msgspec.json.encode(ForkResponse(pid, why)))
    # Skip the application's exit handlers, which are meant for workers.
    os._exit(0)


def _import_app(app_path: str) -> ForkSafetyReport:
    """Import the application, and return a report on whether workers can safely be forked."""
    gc.set_threshold(STARTING_OBJECTS_MAX)
    from onceflow.engine.adapter.worker import import_app  # noqa: PLC0415 - slow

    # Otherwise each worker would import these, perhaps after a deployment has replaced the files.
    import_module("onceflow.engine.delivery.outbox_applier")
    import_module("onceflow.http.server")
    with trace_import_for_fork_safety(app_path) as report:
        try:
            import_app(app_path)
        except OnceflowError:
            report.why = "the application cannot be imported"
    gc.collect()
    gc.freeze()  # otherwise garbage collection would write to shared memory pages
    return report


def _describe_env_conflict(variables: set[str]) -> str:
    """Return a message that says why the environment ``variables`` prevent forking.

    ``variables`` are the per-worker environment variables that the application read at
    import time. The import runs only once, in the fork server. So a forked worker would
    keep the server's values instead of reading its own.

    Return "" if there are no such variables.
    """
    names = ", ".join(sorted(variables))
    return (
        f"the application reads per-worker environment variables at import time: {names}"
        if names
        else ""
    )


def _fork_worker() -> int | None:
    """Fork a worker.

    In the fork server, return the worker's process id, or 0 if the fork failed. In the new worker,
    return None.
    """
    sys.stdout.flush()
    sys.stderr.flush()
    reading, writing = os.pipe()
    intermediate_pid = os.fork()
    if not intermediate_pid:
        try:
            worker = os.fork()
        except OSError:
            os._exit(1)
        if worker:
            os.write(writing, b"%d" % worker)
            os._exit(0)
    os.close(writing)
    pid_text = b""
    if intermediate_pid:
        os.waitpid(intermediate_pid, 0)
        pid_text = os.read(reading, 20)
    else:
        os.setsid()
    os.close(reading)
    return int(pid_text or 0) if intermediate_pid else None


def _find_fork_obstacle(files: set[str]) -> str:
    """Return the reason why forking this process is unsafe, or "" if it is safe.

    Forking is unsafe if importing the application has left files open or threads running.
    ``files`` holds the files that were already open before the import, which do not count.
    """
    opened = sorted(_list_open_files() - files)
    if opened:
        return f"importing the application opened {', '.join(opened)}"
    threads = [path.read_text().strip() for path in Path("/proc/self/task").glob("*/comm")]
    others = len(threads) - 1 - sum(name in _FORK_SAFE_THREADS for name in threads)
    return f"importing the application started threads: {others}" if others else ""


def _list_open_files() -> set[str]:
    """Return a description of each file descriptor that this process has open."""
    found: set[str] = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # the one for this directory is closed again
            found.add(f"{descriptor.readlink()} ({descriptor.name})")
    return found


def _get_module_file(module: object) -> str | None:
    file = module.__dict__.get("__file__") if isinstance(module, ModuleType) else None
    return file if isinstance(file, str) else None


def _read_mtimes(paths: Iterable[str]) -> dict[str, int]:
    """Return the modification time of each file in nanoseconds, or 0 if it is missing."""
    found: dict[str, int] = {}
    for path in paths:
        try:
            found[path] = Path(path).stat().st_mtime_ns
        except OSError:
            found[path] = 0
    return found
