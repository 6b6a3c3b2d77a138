"""Starts, restarts and stops worker processes, as ``restart_policy`` decides.

Signal handlers and worker exits put events on a queue. The loop in ``supervise`` passes these
events to the policy, one at a time. No other code calls the policy.

Each worker runs in its own process session. So a Ctrl-C in the terminal reaches only the
supervisor, which then signals each worker once.

Each worker needs a separate HTTP port, static membership id and data directory. The supervisor sets
the port and the id through environment variables. ``worker_process`` derives the directory from the
worker's number.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from asyncio.subprocess import Process
from collections.abc import Coroutine, Mapping
from dataclasses import dataclass, replace

from onceflow.decisions.event_time.end_of_input import WorkerExitCondition
from onceflow.settings import Settings, host_port
from onceflow.supervisor.embedded_coordinator import (
    build_coordinator_app_args,
    keep_coordinator_process,
    log_supervisor_event,
)
from onceflow.supervisor.fork_server import ForkedProcess, ForkServerClient
from onceflow.supervisor.parent_watchdog import open_supervisor_liveness_pipe
from onceflow.supervisor.restart_policy import (
    BOUNDED_REACTIONS,
    EXIT_FAILURE,
    REACTIONS,
    ExitSupervisor,
    KillWorkers,
    RestartBackoffElapsed,
    RestartPolicy,
    ScheduleRestart,
    ShutdownTimedOut,
    StartWorker,
    StopRequested,
    SupervisorEffect,
    SupervisorEvent,
    TerminateWorkers,
    WorkerExited,
)

WORKER_PROGRAM = (sys.executable, "-m", "onceflow.supervisor.worker_process")


@dataclass(frozen=True, slots=True)
class WorkerCommand:
    """Command and environment that start a worker."""

    command: tuple[str, ...]
    environ: dict[str, str]


@dataclass(frozen=True, slots=True)
class WorkerPoolConfig:
    """The configuration that all workers of one supervisor share."""

    app_path: str
    """The application as ``MODULE:APP``, resolved in the working directory."""
    log_level: str
    settings: Settings
    environ: Mapping[str, str]
    """The supervisor's own environment."""
    program: tuple[str, ...] = WORKER_PROGRAM
    """The command that starts a worker. ``build_worker_command`` appends the arguments."""
    broker: str | None = None
    """The Kafka broker for the workers, as ``host:port``.

    With None, the workers use the application's broker setting.
    """

    until: WorkerExitCondition = WorkerExitCondition.STOPPED
    """When worker 0 exits. In a bounded run, the others exit once they have read all input."""

    started_ms: int = 0
    """The Unix time at which a bounded run began."""

    @property
    def is_bounded(self) -> bool:
        """Whether the workers exit by themselves."""
        return self.until is not WorkerExitCondition.STOPPED

    @property
    def drain_timeout_s(self) -> float:
        """The graceful shutdown timeout: the time for calls, plus the transaction timeout."""
        return self.settings.drain_timeout_s + self.settings.transaction_timeout_ms / 1000


def build_worker_command(config: WorkerPoolConfig, part: int, lifeline: int) -> WorkerCommand:
    """Return the command line and environment that start worker number ``part``.

    ``lifeline`` is the pipe by which the worker detects that the supervisor has exited.
    """
    command = (
        *config.program,
        config.app_path,
        f"--part={part}",
        f"--processes={config.settings.processes}",
        f"--lifeline={lifeline}",
        f"--drain-bound-s={config.drain_timeout_s}",
        f"--log-level={config.log_level}",
        *([] if config.broker is None else [f"--broker={config.broker}"]),
        *(
            [
                f"--started-ms={config.started_ms}",
                f"--until={WorkerExitCondition.READ if part else config.until}",
            ]
            if config.is_bounded
            else []
        ),
    )
    settings = config.settings
    environ = dict(config.environ)
    if settings.worker_id is not None:
        environ["ONCEFLOW_WORKER_ID"] = f"{settings.worker_id}-{part}"
    address = settings.http_address
    if settings.is_explicit("http") and address is not None:
        # A default port needs nothing: each worker takes the next one that is free.
        port = address.port and address.port + part
        environ["ONCEFLOW_HTTP"] = host_port(address.host, port)
    return WorkerCommand(command, environ)


def supervise(config: WorkerPoolConfig) -> int:
    """Run the workers until they finish or a signal stops them, and return the exit code.

    On SIGTERM or SIGINT, all workers shut down gracefully within the drain timeout. A second such
    signal kills the workers.
    """
    return asyncio.run(_WorkerProcessSupervisor(config).run())


def supervise_with_coordinator(config: WorkerPoolConfig) -> int:
    """Run the workers like ``supervise``, with an embedded coordinator if none is configured."""
    if config.settings.coordinator is not None:
        return supervise(config)
    # The coordinator stops last, because workers send it reports while they shut down.
    with keep_coordinator_process(build_coordinator_app_args(config.app_path)):
        return supervise(config)


_CRASH_POINT = "ONCEFLOW_CRASH_POINT"


class _WorkerProcessSupervisor:
    def __init__(self, config: WorkerPoolConfig) -> None:
        environ = dict(config.environ)
        self._crash_point = environ.pop(_CRASH_POINT, None)
        """The name of the step at which a worker must crash for a test, or None.

        It applies only to the first start of worker 0, so that the restart succeeds.
        """
        self._config = config = replace(config, environ=environ)
        reactions = BOUNDED_REACTIONS if config.is_bounded else REACTIONS
        self._policy = RestartPolicy(config.settings.processes, reactions)
        self._events: asyncio.Queue[SupervisorEvent] = asyncio.Queue()
        self._processes: dict[int, Process | ForkedProcess] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._pending_signals: dict[int, signal.Signals] = {}
        """Maps worker numbers to a signal that must be sent once the worker's process starts."""
        self._restarted: set[int] = set()
        """The numbers of the workers that have been restarted.

        A restarted worker retries a failed authentication, instead of exiting with code 2.
        """
        self._lifeline, self._lifeline_writer = open_supervisor_liveness_pipe()
        self._fork_server = ForkServerClient(
            [*WORKER_PROGRAM, config.app_path], config.environ, self._lifeline
        )

    async def run(self) -> int:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._events.put_nowait, StopRequested())
        effects = self._policy.start()
        while True:
            for effect in effects:
                if isinstance(effect, ExitSupervisor):
                    await self._fork_server.kill_server()
                    return effect.code
                self._perform_effect(effect)
            effects = self._policy.handle(await self._events.get())

    def _perform_effect(self, effect: SupervisorEffect) -> None:
        match effect:
            case StartWorker(part):
                self._spawn_background_task(self._run_worker(part))
            case ScheduleRestart(part, code, delay_s):
                self._restarted.add(part)
                when = f"in {delay_s:g} s" if delay_s else "immediately"
                log_supervisor_event(
                    f"worker {part} exited with code {code}; it is restarted {when}"
                )
                self._schedule_event(delay_s, RestartBackoffElapsed(part))
            case TerminateWorkers(parts, reason):
                timeout_s = self._config.drain_timeout_s
                self._fork_server.stop()
                log_supervisor_event(
                    f"{reason}; stopping {_format_worker_count(len(parts))} (drain timeout: "
                    f"{timeout_s:g} s)"
                )
                self._signal_workers(parts, signal.SIGTERM)
                self._schedule_event(timeout_s, ShutdownTimedOut())
            case KillWorkers(parts):
                log_supervisor_event(
                    f"killing {_format_worker_count(len(parts))}; Kafka aborts any open "
                    "transactions"
                )
                self._signal_workers(parts, signal.SIGKILL)
            case ExitSupervisor():
                pass

    async def _run_worker(self, part: int) -> None:
        """Start worker ``part``, wait for it, and queue its exit event."""
        code = EXIT_FAILURE
        try:
            process = await self._start_worker_process(part)
        except OSError as error:
            # Treat a lack of processes or memory like a crash, and back off.
            log_supervisor_event(f"worker {part} cannot be started: {error}")
        else:
            if process is not None:
                self._processes[part] = process
                log_supervisor_event(f"worker {part} started, process {process.pid}")
                if part in self._pending_signals:
                    process.send_signal(self._pending_signals[part])
                code = await process.wait()
                del self._processes[part]
            else:
                code = -self._pending_signals[part]
        self._events.put_nowait(WorkerExited(part, code, _now_s()))

    async def _start_worker_process(self, part: int) -> Process | ForkedProcess | None:
        """Fork or spawn a worker. Return None if a stop was requested before it could be forked."""
        child = build_worker_command(self._config, part, self._lifeline)
        if part in self._restarted:
            child = replace(child, command=(*child.command, "--restarted"))
        if not part and self._crash_point is not None:
            child.environ[_CRASH_POINT], self._crash_point = self._crash_point, None
        if self._config.program == WORKER_PROGRAM:
            was_reported = bool(self._fork_server.unavailable_reason)
            arguments = child.command[len(WORKER_PROGRAM) :]
            forked = await self._fork_server.fork(arguments, child.environ)
            if forked is not None:
                return forked
            if part in self._pending_signals:
                return None
            if not was_reported:
                log_supervisor_event(
                    "workers are not forked, so each worker imports the application itself: "
                    f"{self._fork_server.unavailable_reason}"
                )
        return await asyncio.create_subprocess_exec(
            *child.command,
            env=child.environ,
            pass_fds=(self._lifeline,),
            start_new_session=True,
        )

    def _schedule_event(self, delay_s: float, event: SupervisorEvent) -> None:
        asyncio.get_running_loop().call_later(delay_s, self._events.put_nowait, event)

    def _spawn_background_task(self, waiting: Coroutine[object, object, None]) -> None:
        task = asyncio.create_task(waiting)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _signal_workers(self, parts: frozenset[int], number: signal.Signals) -> None:
        for part in parts:
            if part in self._processes:
                self._processes[part].send_signal(number)
            else:  # the worker is starting, or its exit event is queued
                self._pending_signals[part] = number


def _now_s() -> float:
    return asyncio.get_running_loop().time()


def _format_worker_count(count: int) -> str:
    return "1 worker" if count == 1 else f"{count} workers"
