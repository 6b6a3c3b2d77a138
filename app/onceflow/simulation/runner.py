"""Runs simulations in subprocesses.

There are two reasons for subprocesses. A simulation is reproducible only with a fixed
``PYTHONHASHSEED``, which must be set before Python starts. A simulation also leaks the threads of
its killed workers.

Each parallel job has one server process. The server imports the simulation function once, and forks
a fresh child after every few simulations. Requests and responses are lines of JSON.
"""

from __future__ import annotations

import ctypes
import gc
import importlib
import json
import os
import selectors
import signal
import subprocess
import sys
import tempfile
import traceback
import warnings
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Final, NoReturn, cast

RUNS_PER_CHILD: Final = 40
"""The number of simulations that one forked child process runs.

Forking costs as much as a small simulation, so a child is reused. But each simulation leaks threads
and a few megabytes, so the child is eventually replaced.
"""

_SCRATCH: Final = "ONCEFLOW_SIMULATION_DIRECTORY"
_MEMORY_DISK: Final = Path("/dev/shm")  # noqa: S108 - only the parent of a private directory
_END_OF_REQUESTS: Final = 113
_END_OF_RUNS: Final = 114
"""The exit code of a child process that has run its share of the simulations.

The parent then forks a new child. The only other expected code is ``_END_OF_REQUESTS``. Any other
code, even 0, means that the simulated code ended the process.
"""


@dataclass(frozen=True, slots=True)
class CrashedRunResult:
    """The result of a simulation that raised an exception or terminated its process."""

    message: str


def run_in_subprocesses(
    target: str,
    arguments: Iterable[Any],
    *,
    jobs: int = 1,
    runs_per_child: int = RUNS_PER_CHILD,
    variables: Mapping[str, str] | None = None,
) -> Generator[tuple[Any, Any]]:
    """Call a function in subprocesses, once per argument, and yield `(argument, result)`.

    The pairs are yielded in order of completion.

    Args:
        target: The function to call, as ``module:name``. Its argument and its result must be
            JSON-serializable.
        arguments: One argument per call. The iterable is read lazily, so an argument may depend on
            earlier results.
        jobs: The number of calls that run in parallel.
        runs_per_child: The number of calls after which a subprocess is replaced.
        variables: Additional environment variables for the subprocesses.
    """
    pending = iter(arguments)
    with ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        parent = _MEMORY_DISK if os.access(_MEMORY_DISK, os.W_OK) else None
        scratch = stack.enter_context(tempfile.TemporaryDirectory("", "onceflow-sim-", parent))
        environ = {**os.environ, **(variables or {}), _SCRATCH: scratch, "PYTHONHASHSEED": "0"}
        for _, argument in zip(range(jobs), pending, strict=False):
            server = stack.enter_context(_start_fork_server(target, runs_per_child, environ))
            selector.register(cast("IO[bytes]", server.stdout), selectors.EVENT_READ, server)
            _send_request(selector, server, argument)
        while selector.get_map():
            for key, _ in selector.select():
                server, argument = key.data
                yield argument, _receive_response(server)
                for following in pending:
                    _send_request(selector, server, following)
                    break
                else:
                    selector.unregister(key.fileobj)


@contextmanager
def temporary_run_directory() -> Generator[Path]:
    """Provide a temporary data directory for one simulation, in memory if possible."""
    with tempfile.TemporaryDirectory(dir=os.environ.get(_SCRATCH)) as directory:
        yield Path(directory)


@contextmanager
def _start_fork_server(
    target: str, runs_per_child: int, environ: Mapping[str, str]
) -> Generator[subprocess.Popen[bytes]]:
    # Symbolic links stay, or the files of libraries would no longer be in `LIBRARY_PATHS`.
    path = os.pathsep.join(str(Path(each).absolute()) for each in sys.path)
    with subprocess.Popen(
        [sys.executable, "-m", __name__, target, str(runs_per_child)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env={**environ, "PYTHONPATH": path},
        process_group=0,
    ) as server:
        try:
            yield server
        finally:
            with suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)


def _send_request(
    selector: selectors.BaseSelector, server: subprocess.Popen[bytes], argument: Any
) -> None:
    requests, responses = cast("IO[bytes]", server.stdin), cast("IO[bytes]", server.stdout)
    selector.modify(responses, selectors.EVENT_READ, (server, argument))
    requests.write(json.dumps(argument).encode() + b"\n")
    requests.flush()


def _receive_response(server: subprocess.Popen[bytes]) -> Any:
    line = cast("IO[bytes]", server.stdout).readline()
    if not line:
        raise ChildProcessError(
            f"The simulation process exited with code {server.wait()}; see its output above."
        )
    response = json.loads(line)
    return CrashedRunResult(response["crash"]) if "crash" in response else response["result"]


def _run_fork_server(target: str, runs_per_child: int) -> None:
    """Serve requests from stdin by calling ``target`` (``module:name``) in forked children."""
    requests, responses = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)  # what the simulated code prints must not mix with the responses
    module, _, name = target.partition(":")
    gc.disable()
    if sys.platform == "linux":  # a woken thread should not preempt the one that hands over to it
        with suppress(OSError):
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    function = getattr(importlib.import_module(module), name)
    while True:
        if (child := _fork_without_thread_warning()) == 0:
            _handle_requests(function, requests, responses, runs_per_child)
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        if code == _END_OF_REQUESTS:
            return
        if code != _END_OF_RUNS:
            _write_response(
                responses, {"crash": f"The process of the run exited with code {code}."}
            )


def _fork_without_thread_warning() -> int:
    """Fork the process, and suppress Python's warning about forking with threads.

    The only other threads belong to jemalloc and OpenBLAS, which are safe to fork.
    """
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        return os.fork()


def _handle_requests(
    function: Callable[[Any], Any], requests: IO[bytes], responses: IO[bytes], runs: int
) -> NoReturn:
    for _ in range(runs):
        if not (line := requests.readline()):
            os._exit(_END_OF_REQUESTS)
        gc.freeze()  # a collection during this run must not finalize the objects of earlier ones
        try:
            with _pin_to_current_core():
                result = function(json.loads(line))
            _write_response(responses, {"result": result})
        except BaseException:  # noqa: BLE001 - the parent reports it
            _write_response(responses, {"crash": traceback.format_exc()})
            break  # a thread of the run may still be running
    os._exit(_END_OF_RUNS)


@contextmanager
def _pin_to_current_core() -> Generator[None]:
    """Keep new threads on this core. They run one at a time, and waking another core is slow."""
    with ExitStack() as stack:
        if sys.platform == "linux":
            with suppress(OSError, ValueError):
                allowed = os.sched_getaffinity(0)
                os.sched_setaffinity(0, {ctypes.CDLL(None).sched_getcpu()})
                stack.callback(os.sched_setaffinity, 0, allowed)
        yield


def _write_response(responses: IO[bytes], response: dict[str, Any]) -> None:
    sys.stdout.flush()
    responses.write(json.dumps(response).encode() + b"\n")
    responses.flush()


if __name__ == "__main__":
    _run_fork_server(sys.argv[1], int(sys.argv[2]))
