"""Decides what a supervisor does when a worker exits or a shutdown is requested.

``RestartPolicy.handle`` takes an event, and returns the effects that the supervisor must perform.
The table ``TRANSITIONS`` defines how each phase handles each event. The phases change as follows:

- RUNNING to STOPPING: a shutdown is requested, a worker exits with code 2 or 4, or a worker was
  restarted too often.
- RUNNING to STOPPED: all workers of a bounded run (``--until-end``) have finished.
- STOPPING to KILLING: the drain timeout expires, or a shutdown is requested again.
- STOPPING or KILLING to STOPPED: the last worker has exited.

This module does no I/O, and gets the time from the events. It must never import a module with side
effects, such as asyncio, os, signal, subprocess or time.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping
from enum import Enum, auto

from msgspec import Struct

from onceflow.errors import invariant
from onceflow.limits import RESTART_BACKOFF_S, RESTART_BACKOFF_S_MAX, RESTART_WINDOW_S, RESTARTS_MAX

RESTART_STEADY_S = 10.0
"""A worker is restarted without delay if its last two exits are at least this far apart."""


RUN_RESTART_WINDOW_S = 3600.0
"""The time window for counting a worker's restarts in a bounded run (``--until-end``).

The supervisor stops if a worker restarts too often within the window. A stalled worker
exits with code 1, but only after five minutes. With the usual, shorter `RESTART_WINDOW_S`,
that worker would never reach the limit, and would be restarted forever. So exit code 1
uses this longer window.
"""

EXIT_FAILURE = 1
EXIT_DATA_AT_RISK = 4
DONE_WITH_DEAD_LETTERS = 5
"""Tells the supervisor that a bounded run is complete, but must end with `EXIT_FAILURE`."""

ENDED_BY_SIGTERM = -15
"""The exit code of a worker that got SIGTERM before it had installed its handler.

Such a worker has not done any work yet.
"""


class SupervisorPhase(Enum):
    """The lifecycle phases of a supervisor."""

    RUNNING = auto()
    """Workers are running, and are restarted when they exit."""
    STOPPING = auto()
    """Workers are draining, and none is restarted."""
    KILLING = auto()
    """Workers that did not drain in time were killed."""
    STOPPED = auto()
    """No worker is left."""


class WorkerExitReaction(Enum):
    """The supervisor's reaction to a worker's exit."""

    RESTART = auto()
    """Restart the worker with back-off, a limited number of times."""
    RESTART_UNBOUNDED = auto()
    """Restart the worker with back-off, without a limit."""
    STOP_ALL = auto()
    """Stop all workers, and exit with this worker's exit code."""
    MARK_DONE = auto()
    """Record that the worker has processed its part of a bounded run (``--until-end``).

    The supervisor exits when all workers are done.
    """


REACTIONS: dict[int, WorkerExitReaction] = {
    2: WorkerExitReaction.STOP_ALL,  # a wrong configuration stays wrong
    3: WorkerExitReaction.RESTART_UNBOUNDED,  # Kafka may come back
    EXIT_DATA_AT_RISK: WorkerExitReaction.STOP_ALL,  # a blind restart could make it worse
}
"""Maps a worker's exit code to the supervisor's reaction.

The reaction is ``RESTART`` if the code is not listed, or if a signal ended the worker.
"""

BOUNDED_REACTIONS = {
    **REACTIONS,
    0: WorkerExitReaction.MARK_DONE,
    DONE_WITH_DEAD_LETTERS: WorkerExitReaction.MARK_DONE,
}
"""The supervisor's reaction to each exit code in a bounded run (``--until-end``).

In such a run, exit code 0 means that the worker has processed all of its input.
"""


class RestartPolicyAction(Enum):
    """The action that the restart policy takes in response to an event."""

    RESTART_OR_STOP = auto()
    COUNT_DOWN = auto()
    START = auto()
    DRAIN = auto()
    KILL = auto()
    IGNORE = auto()


class WorkerExited(Struct, frozen=True):
    """The event that a worker process has exited.

    ``part`` is the worker's number, and ``at_s`` is the time of the exit. ``code`` is the exit
    code, which is negative if a signal ended the worker.
    """

    part: int
    code: int
    at_s: float


class RestartBackoffElapsed(Struct, frozen=True):
    """The event that a worker's restart delay has elapsed. ``part`` is the worker's number."""

    part: int


class StopRequested(Struct, frozen=True):
    """A shutdown was requested with SIGTERM or SIGINT. A second request kills the workers."""


class ShutdownTimedOut(Struct, frozen=True):
    """The drain timeout has expired."""


SupervisorEvent = WorkerExited | RestartBackoffElapsed | StopRequested | ShutdownTimedOut


class StartWorker(Struct, frozen=True):
    """Instructs the supervisor to start a worker. ``part`` is the worker's number."""

    part: int


class ScheduleRestart(Struct, frozen=True):
    """Instructs the supervisor to restart worker number ``part``, which exited with ``code``.

    After ``delay_s``, the supervisor passes ``RestartBackoffElapsed`` to the restart policy.
    """

    part: int
    code: int
    delay_s: float


class TerminateWorkers(Struct, frozen=True):
    """Instructs the supervisor to send SIGTERM to workers. ``parts`` holds their numbers.

    The supervisor also starts the drain timeout. When the timeout expires, the supervisor
    passes the event ``ShutdownTimedOut`` to the restart policy.
    """

    parts: frozenset[int]
    reason: str


class KillWorkers(Struct, frozen=True):
    """Send SIGKILL to the workers whose numbers are in ``parts``."""

    parts: frozenset[int]


class ExitSupervisor(Struct, frozen=True):
    """Exit the supervisor with ``code``, because no worker is left."""

    code: int


SupervisorEffect = StartWorker | ScheduleRestart | TerminateWorkers | KillWorkers | ExitSupervisor


TRANSITIONS: dict[tuple[SupervisorPhase, type[SupervisorEvent]], RestartPolicyAction] = {
    (SupervisorPhase.RUNNING, WorkerExited): RestartPolicyAction.RESTART_OR_STOP,
    (SupervisorPhase.RUNNING, RestartBackoffElapsed): RestartPolicyAction.START,
    (SupervisorPhase.RUNNING, StopRequested): RestartPolicyAction.DRAIN,
    (SupervisorPhase.RUNNING, ShutdownTimedOut): RestartPolicyAction.IGNORE,
    (SupervisorPhase.STOPPING, WorkerExited): RestartPolicyAction.COUNT_DOWN,
    (SupervisorPhase.STOPPING, RestartBackoffElapsed): RestartPolicyAction.IGNORE,
    (SupervisorPhase.STOPPING, StopRequested): RestartPolicyAction.KILL,
    (SupervisorPhase.STOPPING, ShutdownTimedOut): RestartPolicyAction.KILL,
    (SupervisorPhase.KILLING, WorkerExited): RestartPolicyAction.COUNT_DOWN,
    (SupervisorPhase.KILLING, RestartBackoffElapsed): RestartPolicyAction.IGNORE,
    (SupervisorPhase.KILLING, StopRequested): RestartPolicyAction.IGNORE,
    (SupervisorPhase.KILLING, ShutdownTimedOut): RestartPolicyAction.IGNORE,
    (
        SupervisorPhase.STOPPED,
        WorkerExited,
    ): RestartPolicyAction.COUNT_DOWN,  # violates an invariant: no worker is alive
    (SupervisorPhase.STOPPED, RestartBackoffElapsed): RestartPolicyAction.IGNORE,
    (SupervisorPhase.STOPPED, StopRequested): RestartPolicyAction.IGNORE,
    (SupervisorPhase.STOPPED, ShutdownTimedOut): RestartPolicyAction.IGNORE,
}


class RestartPolicy:
    """The state machine of a supervisor with ``processes`` workers, numbered from 0."""

    phase: SupervisorPhase
    """The current lifecycle phase. Only ``handle`` changes it, and never backwards."""

    alive: set[int]
    """The numbers of the running workers.

    The supervisor must report exactly one exit for each start of a worker.
    """

    exit_code: int
    """The exit code that the supervisor will return.

    Code 4 means that data is at risk. Once code 4 is set, later worker exits do not change it.
    """

    def __init__(
        self, processes: int, reactions: Mapping[int, WorkerExitReaction] = REACTIONS
    ) -> None:
        self.phase = SupervisorPhase.RUNNING
        self._reactions = reactions
        self._is_bounded = 0 in reactions
        self._unfinished_workers = processes
        """The number of workers that have not yet finished their input, with ``--until-end``."""
        self.alive = set(range(processes))
        self.exit_code = 0
        self._restarts: defaultdict[int, deque[float]] = defaultdict(deque)

    def start(self) -> list[SupervisorEffect]:
        """Return the instructions for the supervisor to start all workers.

        Call this once, before ``handle``.
        """
        return [StartWorker(part) for part in sorted(self.alive)]

    def handle(self, event: SupervisorEvent) -> list[SupervisorEffect]:
        """Process one event, and return the instructions for the supervisor, in order."""
        match TRANSITIONS[self.phase, type(event)], event:
            case RestartPolicyAction.RESTART_OR_STOP, WorkerExited():
                return self._restart_or_stop(event)
            case RestartPolicyAction.COUNT_DOWN, WorkerExited():
                return self._on_exit_while_stopping(event)
            case RestartPolicyAction.START, RestartBackoffElapsed():
                return self._restart_worker(event.part)
            case RestartPolicyAction.DRAIN, _:
                return self._stop_all_workers(
                    EXIT_FAILURE if self._is_bounded else 0, "shutdown requested"
                )
            case RestartPolicyAction.KILL, _:
                self.phase = SupervisorPhase.KILLING
                return [KillWorkers(frozenset(self.alive))]
            case _:
                return []

    def _restart_or_stop(self, exited: WorkerExited) -> list[SupervisorEffect]:
        self._record_exit(exited)
        reaction = self._reactions.get(exited.code, WorkerExitReaction.RESTART)
        if reaction is WorkerExitReaction.MARK_DONE:
            self._unfinished_workers -= 1
            self.exit_code = EXIT_FAILURE if exited.code else self.exit_code
            return [] if self._unfinished_workers else self._finish_if_no_workers()
        if reaction is WorkerExitReaction.STOP_ALL:
            return self._stop_all_workers(
                exited.code, f"worker {exited.part} exited with code {exited.code}"
            )
        may_be_stalled = self._is_bounded and exited.code == EXIT_FAILURE
        window_s = RUN_RESTART_WINDOW_S if may_be_stalled else RESTART_WINDOW_S
        recent = self._restarts[exited.part]
        while recent and recent[0] <= exited.at_s - window_s:
            recent.popleft()
        if reaction is WorkerExitReaction.RESTART and len(recent) >= RESTARTS_MAX:
            return self._stop_all_workers(
                exited.code if exited.code > 0 else EXIT_FAILURE,
                f"worker {exited.part} was restarted {len(recent)} times in "
                f"{window_s:.0f} s and exited again with code {exited.code}",
            )
        is_steady = not recent or exited.at_s - recent[-1] >= RESTART_STEADY_S
        backoff_s = min(RESTART_BACKOFF_S * 2 ** len(recent), RESTART_BACKOFF_S_MAX)
        delay_s = 0.0 if is_steady else backoff_s
        recent.append(exited.at_s)
        return [ScheduleRestart(exited.part, exited.code, delay_s)]

    def _on_exit_while_stopping(self, exited: WorkerExited) -> list[SupervisorEffect]:
        """Record a worker's exit during a shutdown, and update the supervisor's exit code."""
        self._record_exit(exited)
        if exited.code == EXIT_DATA_AT_RISK:
            self.exit_code = EXIT_DATA_AT_RISK
        elif exited.code not in {0, ENDED_BY_SIGTERM} and not self.exit_code:
            self.exit_code = EXIT_FAILURE
        return self._finish_if_no_workers()

    def _restart_worker(self, part: int) -> list[SupervisorEffect]:
        invariant(
            part not in self.alive,
            "INV-SUPERVISOR-1: at most one process runs per worker",
            part=part,
        )
        self.alive.add(part)
        return [StartWorker(part)]

    def _record_exit(self, exited: WorkerExited) -> None:
        invariant(
            exited.part in self.alive,
            "INV-SUPERVISOR-1: an exit is reported once per start",
            part=exited.part,
        )
        self.alive.discard(exited.part)

    def _stop_all_workers(self, code: int, reason: str) -> list[SupervisorEffect]:
        self.phase = SupervisorPhase.STOPPING
        self.exit_code = code
        if self.alive:
            return [TerminateWorkers(frozenset(self.alive), reason)]
        return self._finish_if_no_workers()

    def _finish_if_no_workers(self) -> list[SupervisorEffect]:
        if self.alive:
            return []
        self.phase = SupervisorPhase.STOPPED
        return [ExitSupervisor(self.exit_code)]
