"""Performs what ``policy`` decides: starts worker processes, passes signals on, waits.

The loop of ``supervise`` takes one event after the other from a queue, which signal handlers and
waiting tasks fill; nothing else touches the policy. Workers run in sessions of their own, so that a
Ctrl-C in the terminal reaches them once, through the supervisor.

Workers of one supervisor must not share an HTTP port, a static membership or a data directory; the
first two are set in the environment, the directory by the worker's number (``worker_process``).
"""

from __future__ import annotations

import asyncio
import signal
import sys
from asyncio.subprocess import Process
from collections.abc import Coroutine, Mapping
from dataclasses import dataclass, replace

from onceflow.decisions.event_time.bounded_run import RunUntil
from onceflow.settings import Settings, host_port
from onceflow.supervisor.embedded_coordinator import for_app, hosted_group, tell
from onceflow.supervisor.fork_server import Forked, Prepared
from onceflow.supervisor.parent_watchdog import open_lifeline
from onceflow.supervisor.restart_policy import (
    BOUNDED_REACTIONS,
    EXIT_FAILURE,
    REACTIONS,
    BackoffOver,
    DrainBoundOver,
    Effect,
    Event,
    Finish,
    Kill,
    Policy,
    Restart,
    Start,
    StopRequested,
    Terminate,
    WorkerExited,
)

WORKER_PROGRAM = (sys.executable, "-m", "onceflow.supervisor.worker_process")


@dataclass(frozen=True, slots=True)
class Child:
    """Command and environment that start a worker."""

    command: tuple[str, ...]
    environ: dict[str, str]


@dataclass(frozen=True, slots=True)
class Fleet:
    """Properties that the workers of one supervisor share."""

    app_path: str
    """``MODULE:app``, resolved in the working directory."""
    log_level: str
    settings: Settings
    environ: Mapping[str, str]
    """The supervisor's own environment."""
    program: tuple[str, ...] = WORKER_PROGRAM
    """The program of a worker; the arguments of ``plan_child`` follow it."""
    coordinator: str | None = None
    """Address of a group that is hosted for them; used by an application that needs a group and
    names none."""

    broker: str | None = None
    """``host:port`` of the Kafka that they use; None leaves it to the application."""

    is_bounded: bool = False
    """Whether the workers end once all input is read; the first one closes the windows."""

    @property
    def drain_bound_s(self) -> float:
        """Seconds that draining may take: the transaction timeout, after which Kafka aborts."""
        return self.settings.transaction_timeout_ms / 1000


def plan_child(fleet: Fleet, part: int, lifeline: int) -> Child:
    """Return command and environment of worker ``part``, which inherits descriptor ``lifeline``."""
    command = (
        *fleet.program,
        fleet.app_path,
        f"--part={part}",
        f"--lifeline={lifeline}",
        f"--drain-bound-s={fleet.drain_bound_s}",
        f"--log-level={fleet.log_level}",
        *([] if fleet.coordinator is None else [f"--coordinator={fleet.coordinator}"]),
        *([] if fleet.broker is None else [f"--broker={fleet.broker}"]),
        *([f"--until={RunUntil.READ if part else RunUntil.CLOSED}"] if fleet.is_bounded else []),
    )
    settings = fleet.settings
    environ = dict(fleet.environ)
    if settings.worker_id is not None:
        environ["ONCEFLOW_WORKER_ID"] = f"{settings.worker_id}-{part}"
    address = settings.http_address
    if settings.is_explicit("http") and address is not None:
        # A default port needs nothing: each worker takes the next one that is free.
        port = address.port and address.port + part
        environ["ONCEFLOW_HTTP"] = host_port(address.host, port)
    return Child(command, environ)


def supervise(fleet: Fleet) -> int:
    """Run ``fleet.settings.processes`` workers until a signal or their end; return the exit code.

    SIGTERM and SIGINT drain all workers within the drain bound; a second one kills them.
    """
    return asyncio.run(_Supervisor(fleet).run())


def supervise_hosted(fleet: Fleet) -> int:
    """As ``supervise``, with a group of one for an application that needs one and names none.

    The group outlives the workers' drain, in which they send it their last reports.
    """
    if fleet.settings.coordinator is not None:
        return supervise(fleet)
    with hosted_group(for_app(fleet.app_path)) as address:
        return supervise(replace(fleet, coordinator=address))


_CRASH_POINT = "ONCEFLOW_CRASH_POINT"


class _Supervisor:
    def __init__(self, fleet: Fleet) -> None:
        environ = dict(fleet.environ)
        self._crash_point = environ.pop(_CRASH_POINT, None)
        """For the first start of the first worker: no other would ever get past it."""
        self._fleet = fleet = replace(fleet, environ=environ)
        reactions = BOUNDED_REACTIONS if fleet.is_bounded else REACTIONS
        self._policy = Policy(fleet.settings.processes, reactions)
        self._events: asyncio.Queue[Event] = asyncio.Queue()
        self._processes: dict[int, Process | Forked] = {}
        self._waits: set[asyncio.Task[None]] = set()
        self._asked: dict[int, signal.Signals] = {}
        """Signals for workers that have no process yet."""
        self._restarted: set[int] = set()
        """Workers that retry a rejected login. Their exit code 2 would stop all workers."""
        self._lifeline, self._lifeline_writer = open_lifeline()
        self._prepared = Prepared([*WORKER_PROGRAM, fleet.app_path], fleet.environ, self._lifeline)

    async def run(self) -> int:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._events.put_nowait, StopRequested())
        effects = self._policy.start()
        while True:
            for effect in effects:
                if isinstance(effect, Finish):
                    await self._prepared.end()
                    return effect.code
                self._perform(effect)
            effects = self._policy.handle(await self._events.get())

    def _perform(self, effect: Effect) -> None:
        match effect:
            case Start(part):
                self._spawn(self._live(part))
            case Restart(part, code, delay_s):
                self._restarted.add(part)
                when = f"in {delay_s:g} s" if delay_s else "immediately"
                tell(f"worker {part} exited with code {code}; it is restarted {when}")
                self._later(delay_s, BackoffOver(part))
            case Terminate(parts, reason):
                bound_s = self._fleet.drain_bound_s
                self._prepared.stop()
                tell(f"{reason}; stopping {_workers(len(parts))} (drain timeout: {bound_s:g} s)")
                self._signal(parts, signal.SIGTERM)
                self._later(bound_s, DrainBoundOver())
            case Kill(parts):
                tell(f"killing {_workers(len(parts))}; Kafka aborts any open transactions")
                self._signal(parts, signal.SIGKILL)
            case Finish():
                pass

    async def _live(self, part: int) -> None:
        """Start worker ``part``, and report its end."""
        code = EXIT_FAILURE
        try:
            process = await self._start(part)
        except OSError as error:
            # A lack of processes or memory is as good a reason for back-off as a crash.
            tell(f"worker {part} cannot be started: {error}")
        else:
            if process is not None:
                self._processes[part] = process
                tell(f"worker {part} started, process {process.pid}")
                if part in self._asked:
                    process.send_signal(self._asked[part])
                code = await process.wait()
                del self._processes[part]
            else:
                code = -self._asked[part]
        self._events.put_nowait(WorkerExited(part, code, _now_s()))

    async def _start(self, part: int) -> Process | Forked | None:
        """Return the worker's process; None if it was to stop before it began."""
        child = plan_child(self._fleet, part, self._lifeline)
        if part in self._restarted:
            child = replace(child, command=(*child.command, "--restarted"))
        if not part and self._crash_point is not None:
            child.environ[_CRASH_POINT], self._crash_point = self._crash_point, None
        if self._fleet.program == WORKER_PROGRAM:
            was_told = bool(self._prepared.why_not)
            arguments = child.command[len(WORKER_PROGRAM) :]
            forked = await self._prepared.fork(arguments, child.environ)
            if forked is not None:
                return forked
            if part in self._asked:
                return None
            if not was_told:
                tell(
                    "workers are not forked, so each worker imports the application itself: "
                    f"{self._prepared.why_not}"
                )
        return await asyncio.create_subprocess_exec(
            *child.command,
            env=child.environ,
            pass_fds=(self._lifeline,),
            start_new_session=True,
        )

    def _later(self, delay_s: float, event: Event) -> None:
        asyncio.get_running_loop().call_later(delay_s, self._events.put_nowait, event)

    def _spawn(self, waiting: Coroutine[object, object, None]) -> None:
        task = asyncio.create_task(waiting)
        self._waits.add(task)
        task.add_done_callback(self._waits.discard)

    def _signal(self, parts: frozenset[int], number: signal.Signals) -> None:
        for part in parts:
            if part in self._processes:
                self._processes[part].send_signal(number)
            else:  # it has ended, and that is in the queue; or it is being started
                self._asked[part] = number


def _now_s() -> float:
    return asyncio.get_running_loop().time()


def _workers(count: int) -> str:
    return "1 worker" if count == 1 else f"{count} workers"
