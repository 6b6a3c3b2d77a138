"""A simulated machine that runs a worker process, and restarts it whenever it exits."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from onceflow.engine.context.run_mode import RunMode
from onceflow.engine.runtime.runtime import EngineRuntime, get_runtime
from onceflow.environment import env
from onceflow.errors import OnceflowError
from onceflow.simulation.scheduler import Scheduler, SimulatedProcess, Timer
from onceflow.simulation.virtual_time_loop import VirtualLoop

RESTART_S: Final = 0.2
"""The default delay before a simulated worker restarts after its process has exited."""

_BACKOFF_S: Final = 0.1
"""The base of the extra delay before a simulated worker restarts after repeated crashes.

The delay is this value times the square of the number of earlier crashes. It keeps crash loops
cheap to simulate.
"""

_NAMES: Final = "names"
"""The name of the data subdirectory that stores the worker's name.

Simulated backups skip it. The stored name is tied to its file's inode, so a copy is not valid.
"""


class WorkerUnavailable(Exception):  # noqa: N818 - named like the other errors
    """A call to a simulated worker failed, because the worker was down or did not respond."""


class WorkerExit(NamedTuple):
    """Describes how a simulated worker process exited.

    Attributes:
        code: The exit code, or None if the process was killed.
        error: The exception that ended the process, if any.
        was_requested: Whether the simulation caused the exit. This is true after a kill, and after
            a clean shutdown on SIGTERM.
        was_starting: Whether the process exited before it began to join the consumer group.
    """

    code: int | None
    error: BaseException | None
    was_requested: bool
    was_starting: bool = False


class SimulatedWorker:
    """A simulated machine that runs a worker process, and restarts it whenever it exits.

    The machine's data directory survives restarts.

    Attributes:
        process: The current process, or None between an exit and the next start.
        app: The application object of the current process, or None until it has been created.
        starts: The number of times that the worker has been started.
        exits: A description of how each earlier process exited.
        restart_s: The delay before the next restart. If None, the worker is not restarted.
        skew_s: The number of seconds by which the machine's wall clock is ahead of the true time.
        on_exit: Callbacks that run after each exit of the worker process.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        name: str,
        directory: Path,
        make_app: Callable[[], Any],
        mode: RunMode,
    ) -> None:
        self.name = name
        self.directory = directory
        self.process: SimulatedProcess | None = None
        self.app: Any = None
        self.starts = 0
        self.exits: list[WorkerExit] = []
        self.restart_s: float | None = RESTART_S
        self.skew_s = 0.0
        self.on_exit: list[Callable[[WorkerExit], None]] = []
        self._scheduler = scheduler
        self._make_app = make_app
        self._mode = mode
        self._loop: VirtualLoop | None = None
        self._restart: Timer | None = None
        self._error: BaseException | None = None
        self._is_terminated = False
        self._disk_changes: list[Callable[[], object]] = []
        self._retained_objects: list[object] = []

    def __repr__(self) -> str:
        return self.name

    @property
    def runtime(self) -> EngineRuntime | None:
        """The `EngineRuntime` of the running worker process, or None if it has no app yet."""
        return None if self.app is None else get_runtime(self.app)

    def start(self) -> None:
        """Start a process now, unless one is running."""
        if self.process is not None:
            return
        if self._restart is not None:
            self._restart.cancel()
        self.starts += 1
        self._error, self._is_terminated, self.restart_s = None, False, RESTART_S
        process = self.process = self._scheduler.create_process(f"{self.name}.{self.starts}")
        process.skew_s = self.skew_s
        process.on_error = partial(self._on_thread_error, process)
        process.on_exit.append(self._on_process_exit)
        process.spawn(partial(self._run_process, process), "event-loop")

    def kill(self) -> None:
        """Send SIGKILL to the worker.

        If one of the worker's own threads makes this call, the call never returns.
        """
        if self.process is not None:
            self.process.kill()

    def stop(self) -> None:
        """Send SIGTERM to the worker, which then commits, releases its partitions and exits."""
        if self.process is not None:
            self._is_terminated = True
            self.process.on_terminate()

    def shut_down(self) -> None:
        """Send SIGTERM, and keep the worker down until `start` is called."""
        self.restart_s = None
        if self._restart is not None:
            self._restart.cancel()
        self.stop()

    def pause(self) -> None:
        """Suspend the worker process, as SIGSTOP does.

        If its consumer group session expires during the pause, the worker resumes as a zombie.
        """
        if self.process is not None:
            self.process.pause()

    def resume(self) -> None:
        if self.process is not None:
            self.process.resume()

    def set_clock_skew(self, skew_s: float) -> None:
        """Set the machine's wall clock to this many seconds ahead of the true time."""
        self.skew_s = skew_s
        if self.process is not None:
            self.process.skew_s = skew_s

    def lose_disk(self) -> None:
        """Kill the worker, and let the next process start with an empty data directory."""
        self._disk_changes.append(partial(shutil.rmtree, self.directory, ignore_errors=True))
        self.kill()

    def back_up_disk(self) -> None:
        """Kill the worker, and copy its data directory before the next process starts."""
        self._disk_changes.append(
            partial(_replace_directory, self._backup_directory, self.directory)
        )
        self.kill()

    def restore_disk(self) -> None:
        """Kill the worker, and restore its data directory before the next process starts.

        The directory is restored from the outdated copy that `back_up_disk` made.
        """
        self._disk_changes.append(
            partial(_replace_directory, self.directory, self._backup_directory)
        )
        self.kill()

    def call[T](self, function: Callable[[Any], Coroutine[Any, Any, T]], timeout_s: float) -> T:
        """Await `function(app)` on the worker's event loop, and return its result. Blocks.

        Raises:
            WorkerUnavailable: The worker is down, or there was no result within the timeout.
        """
        process, loop, app = self.process, self._loop, self.app
        if process is None or loop is None or app is None:
            raise WorkerUnavailable(f"{self.name} is not running")

        async def await_function() -> T:
            return await function(app)

        done = self._scheduler.create_event()
        process.on_exit.append(done.set)
        self._retained_objects.append(coroutine := await_function())
        future = asyncio.run_coroutine_threadsafe(coroutine, loop)
        future.add_done_callback(lambda _: done.set())
        done.wait(timeout_s)
        if not future.done() or future.cancelled():
            future.cancel()
            raise WorkerUnavailable(f"{self.name} exited or did not respond within {timeout_s} s")
        return future.result()

    @property
    def _backup_directory(self) -> Path:
        return self.directory.with_name(f"{self.name}-backup")

    def _run_process(self, process: SimulatedProcess) -> None:
        while self._disk_changes:
            self._disk_changes.pop(0)()
        loop = self._loop = VirtualLoop(process)
        asyncio.set_event_loop(loop)
        terminated = asyncio.Event()
        process.on_terminate = lambda: self._terminate(loop, terminated)
        app = self._make_app()
        self._configure_app(app)
        self.app = app
        loop.run_until_complete(_run_app(app, terminated))
        env.exit(0)

    def _terminate(self, loop: VirtualLoop, terminated: asyncio.Event) -> None:
        self._is_terminated = True
        loop.call_soon_threadsafe(terminated.set)

    def _configure_app(self, app: Any) -> None:
        """Configure the app as a standalone worker, without services that need sockets."""
        app.conf.datadir = self.directory
        runtime = get_runtime(app)
        runtime.set_mode(self._mode)
        exit_with_error = runtime.context.exit_with_error

        def record_error_and_exit(error: BaseException, exit_code: int) -> None:
            self._error = error
            exit_with_error(error, exit_code)

        runtime.context.exit_with_error = record_error_and_exit

    def _on_thread_error(self, process: SimulatedProcess, error: BaseException) -> None:
        """Terminate the process after an unhandled exception in one of its threads."""
        self._error = error
        process.exit_code = error.exit_code if isinstance(error, OnceflowError) else 1
        process.kill()

    def _on_process_exit(self) -> None:
        code = None if self.process is None else self.process.exit_code
        was_requested = code is None or (code == 0 and self._is_terminated)
        was_starting = self.runtime is None or self.runtime.intake.poll is None
        ended = WorkerExit(code, self._error, was_requested, was_starting)
        self.exits.append(ended)
        # Collecting the coroutines of a dead process would run their `finally` blocks.
        self._retained_objects += [
            self.app,
            self._loop,
            self._loop and asyncio.all_tasks(self._loop),
        ]
        self.process = self.app = self._loop = None
        for listener in self.on_exit:
            listener(ended)
        if self.restart_s is not None:
            failures = sum(not each.was_requested for each in self.exits)
            backoff_s = 0.0 if ended.was_requested else _BACKOFF_S * (failures - 1) ** 2
            self._restart = self._scheduler.call_later(self.restart_s + backoff_s, self.start)


async def _run_app(app: Any, terminated: asyncio.Event) -> None:
    """Run an app until SIGTERM or a crash, as Faust's worker does."""

    async def run_until_stopped() -> None:
        await app.start()
        await app.wait_until_stopped()

    running, signalled = (
        asyncio.ensure_future(run_until_stopped()),
        asyncio.ensure_future(terminated.wait()),
    )
    await asyncio.wait([running, signalled], return_when=asyncio.FIRST_COMPLETED)
    if running.done():
        running.result()
    await app.stop()
    if app.crash_reason is not None:
        raise app.crash_reason


def _replace_directory(target: Path, source: Path) -> None:
    """Replace the contents of the data directory ``target`` with a copy of ``source``.

    The subdirectory that stores the worker's name is neither deleted nor copied.
    """
    for entry in [*target.iterdir()] if target.exists() else ():
        if entry.name != _NAMES:
            shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
    if source.exists():
        shutil.copytree(source, target, ignore=shutil.ignore_patterns(_NAMES), dirs_exist_ok=True)
