"""Decides whether this worker lives and whether it is ready, each with the reasons.

Live means that the process does its work at all: the poll thread and the event loop gave a sign of
life within their bounds. It never depends on Kafka, because restarting workers does not mend a
broker. Ready means that every assigned task runs; a restoring worker lives and is not ready.

The engine reports from its threads; the HTTP thread asks. Must not import anything of Kafka.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from onceflow.decisions.upgrade.cutover import SILENT, Role, Stage
from onceflow.environment import env
from onceflow.ids import TaskId
from onceflow.observe.redaction import redact_text
from onceflow.safe_text import message_of


class WorkerState(StrEnum):
    """State of the worker as a whole."""

    STARTING = "starting"
    REBALANCING = "rebalancing"
    RESTORING = "restoring"
    RUNNING = "running"
    STOPPING = "stopping"
    FAILED = "failed"


class TaskState(StrEnum):
    """Steps of a task from its assignment on, in this order."""

    TAKING_OVER = "taking_over"
    RESTORING = "restoring"
    RUNNING = "running"


ROLE_NAMES: Final = {
    Stage.SPEAKS: "active",
    Stage.FINISHES: "draining",
    Stage.FOLLOWS: "standby",
    Stage.READY: "ready",
    Stage.RESTS: "inactive",
}
"""The roles of a version in a blue/green upgrade, as health checks and metrics name them."""


class Heartbeat(StrEnum):
    """Parts of a worker that give signs of life."""

    POLL = "poll"
    LOOP = "loop"


class Reason(StrEnum):
    """Why a verdict is negative or has a warning; the values are an interface for scripts."""

    POLL_STALLED = "poll_thread_stalled"
    LOOP_STALLED = "event_loop_stalled"
    FATAL = "fatal_error"
    NOT_ASSIGNED = "no_assignment_yet"
    TASK_NOT_RUNNING = "task_not_running"
    STANDS_STILL = "stands_still"
    STOPPING = "stopping"
    AUTHENTICATION_FAILING = "authentication_failing"
    KAFKA_UNREACHABLE = "kafka_unreachable"
    NOT_ACTIVE = "not_active"


_ADVICE = {
    Reason.POLL_STALLED: "the process is stuck or starved of CPU: take a stack dump and restart it",
    Reason.LOOP_STALLED: (
        "an agent is blocking the event loop: make the blocking call asynchronous or move it to a "
        "thread"
    ),
    Reason.FATAL: (
        "read the error in the log; after exit code 4, fix the cause before you restart (see "
        "app/docs/troubleshooting.md)"
    ),
    Reason.NOT_ASSIGNED: (
        "the consumer group has not assigned partitions to this worker yet: check that the broker "
        "is reachable"
    ),
    Reason.TASK_NOT_RUNNING: (
        "wait; onceflow_restore_remaining_records shows the progress of a restore"
    ),
    Reason.STANDS_STILL: (
        "read the warnings in the log; the worker exits by itself if a restart may resolve the "
        "stall"
    ),
    Reason.STOPPING: "no action is needed: the worker drains, commits and exits",
    Reason.AUTHENTICATION_FAILING: (
        "the worker keeps retrying; if this lasts, check the credentials and the token service "
        "(see app/docs/security.md)"
    ),
    Reason.KAFKA_UNREACHABLE: (
        "check the brokers and the network; the worker resumes by itself, and no data is lost"
    ),
    Reason.NOT_ACTIVE: (
        "send requests to the active version; 'onceflow upgrade status' shows the roles"
    ),
}
_STALLED = {Heartbeat.POLL: Reason.POLL_STALLED, Heartbeat.LOOP: Reason.LOOP_STALLED}

POLL_BOUND_S = 300.0
"""Default of librdkafka's ``max.poll.interval.ms``: past it the group has expelled us anyway."""

LOOP_BOUND_S = 60.0
"""Four times the default record bound: until then the engine itself can still act."""


@dataclass(frozen=True, slots=True)
class HealthVerdict:
    """An answer and the JSON-able document that explains it."""

    ok: bool
    document: dict[str, object]


@dataclass(slots=True)
class _TaskHealth:
    """State of one task, since when, and changelog records still to be replayed."""

    state: TaskState
    since_s: float
    remaining_records: int | None = None


@dataclass(slots=True)
class _Facts:
    """What the engine reported last; guarded by the health's lock."""

    worker_state: WorkerState = WorkerState.STARTING
    assigned: bool = False
    tasks: dict[TaskId, _TaskHealth] = field(default_factory=dict["TaskId", _TaskHealth])
    last_commit_s: float | None = None
    fatal: str | None = None
    stands: str = ""
    disconnected: str = ""
    role: Role | None = None


def task_name(task: TaskId) -> str:
    """Name a task as metrics, logs and health do: partition count, then partition number."""
    return f"{task.partition_count}_{task.number}"


class Health:
    """The worker's health; every method may be called from any thread.

    Attributes:
        authentication_failure: returns why logins to Kafka are failing; "" if they are not. That is
            only a warning, because open connections and a cached token may still work.
    """

    def __init__(
        self,
        *,
        poll_bound_s: float = POLL_BOUND_S,
        loop_bound_s: float = LOOP_BOUND_S,
        clock: Callable[[], float] | None = None,
    ) -> None:
        """Start with both heartbeats fresh, so that a start gets the whole bound as patience."""
        self._clock = clock = clock or env.monotonic
        self._bounds_s = {Heartbeat.POLL: poll_bound_s, Heartbeat.LOOP: loop_bound_s}
        begun_s = clock()
        self._beats_s = dict.fromkeys(Heartbeat, begun_s)
        self._lock = env.lock()
        self._facts = _Facts()
        self.authentication_failure: Callable[[], str] = str

    def beat(self, source: Heartbeat) -> None:
        """Record a sign of life. One dictionary store: cheap enough for every poll."""
        self._beats_s[source] = self._clock()

    def worker(self, state: WorkerState) -> None:
        """Record the state of the worker as a whole."""
        with self._lock:
            self._facts.worker_state = state

    def role(self, role: Role) -> None:
        """Record the role of this version in a blue/green upgrade."""
        with self._lock:
            self._facts.role = role

    def assigned(self, tasks: Iterable[TaskId]) -> None:
        """Replace the set of tasks: kept ones keep their state, others begin by taking over."""
        at_s = self._clock()
        with self._lock:
            known = self._facts.tasks
            self._facts.tasks = {
                task: known.get(task) or _TaskHealth(TaskState.TAKING_OVER, at_s) for task in tasks
            }
            self._facts.assigned = True

    def task(self, task: TaskId, state: TaskState, remaining_records: int | None = None) -> None:
        """Record a task's state. A task that is not assigned is ignored: it has just been lost."""
        at_s = self._clock()
        with self._lock:
            health = self._facts.tasks.get(task)
            if health is None:
                return
            if health.state is not state:
                health.state, health.since_s = state, at_s
            health.remaining_records = remaining_records

    def task_states(self) -> dict[TaskId, TaskState]:
        with self._lock:
            return {task: health.state for task, health in self._facts.tasks.items()}

    def tasks_by_state(self) -> Counter[TaskState]:
        """Return how many tasks are in each state; states without a task are left out."""
        with self._lock:
            return Counter(health.state for health in self._facts.tasks.values())

    def committed(self) -> None:
        """Record that a transaction was committed."""
        at_s = self._clock()
        with self._lock:
            self._facts.last_commit_s = at_s

    def stands(self, why: str) -> None:
        """Record what has waited for too long, and the reason; "" if nothing has."""
        with self._lock:
            self._facts.stands = redact_text(why)

    def disconnected(self, why: str) -> None:
        """Record why the worker waits for Kafka; "" if it does not."""
        with self._lock:
            self._facts.disconnected = why

    def fatal(self, error: BaseException) -> None:
        """Record the error that ends this worker; the first one is kept."""
        with self._lock:
            if self._facts.fatal is None:
                self._facts.fatal = redact_text(f"{type(error).__name__}: {message_of(error)}")
            self._facts.worker_state = WorkerState.FAILED

    @property
    def is_fatal(self) -> bool:
        """Whether an error ends this worker."""
        with self._lock:
            return self._facts.fatal is not None

    def live(self) -> HealthVerdict:
        """Return whether the process should be left running. Independent of Kafka's state."""
        with self._lock:
            reasons = self._dead() or self._stalled()
        return HealthVerdict(
            not reasons,
            {
                "status": "live" if not reasons else "not_live",
                "reasons": reasons,
                "heartbeats": self._heartbeats(),
            },
        )

    def ready(self) -> HealthVerdict:
        """Return whether every assigned task runs, and makes progress if it has work.

        A worker that is assigned no task is ready, and so is one whose version is not active.
        """
        return self._readiness(self._not_ready)

    def active(self) -> HealthVerdict:
        """Return whether the worker is ready, and its version is the one that emits output."""
        return self._readiness(lambda at_s: self._not_ready(at_s) + self._not_active())

    def _readiness(self, find_reasons: Callable[[float], list[dict[str, str]]]) -> HealthVerdict:
        at_s, failure = self._clock(), self.authentication_failure()
        warnings = [_reason("kafka", Reason.AUTHENTICATION_FAILING, failure)] if failure else []
        with self._lock:
            reasons = self._dead() or self._stalled() + find_reasons(at_s)
            facts = self._facts
            document: dict[str, object] = {
                "status": "ready" if not reasons else "not_ready",
                "worker": facts.worker_state.value,
                "role": None if facts.role is None else ROLE_NAMES[facts.role.stage],
                "other_version": "" if facts.role is None else facts.role.other,
                "reasons": reasons,
                "warnings": warnings,
                "tasks": {
                    task_name(task): _task_document(health, at_s)
                    for task, health in sorted(facts.tasks.items())
                },
                "last_commit_age_s": (
                    None if facts.last_commit_s is None else round(at_s - facts.last_commit_s, 3)
                ),
                "heartbeats": self._heartbeats(),
            }
        return HealthVerdict(not reasons, document)

    def _heartbeats(self) -> dict[str, dict[str, float]]:
        at_s = self._clock()
        return {
            source.value: {
                "age_s": round(at_s - self._beats_s[source], 3),
                "bound_s": self._bounds_s[source],
            }
            for source in Heartbeat
        }

    def _dead(self) -> list[dict[str, str]]:
        """Return why the worker has ended, if its process goes on; the caller holds the lock."""
        fatal = self._facts.fatal
        return [] if fatal is None else [_reason("worker", Reason.FATAL, fatal)]

    def _stalled(self) -> list[dict[str, str]]:
        at_s = self._clock()
        reasons: list[dict[str, str]] = []
        for source, bound_s in self._bounds_s.items():
            age_s = at_s - self._beats_s[source]
            if age_s > bound_s:
                why = f"no heartbeat for {age_s:.1f} s (timeout {bound_s:.1f} s)"
                reasons.append(_reason(source.value, _STALLED[source], why))
        return reasons

    def _not_active(self) -> list[dict[str, str]]:
        role = self._facts.role
        if role is None or role.stage not in SILENT:
            return []
        why = f"its role is {ROLE_NAMES[role.stage]}, so its output is discarded"
        return [_reason("version", Reason.NOT_ACTIVE, why)]

    def _not_ready(self, at_s: float) -> list[dict[str, str]]:
        """Collect the reasons why the worker is not ready; the caller holds the lock."""
        facts = self._facts
        reasons: list[dict[str, str]] = []
        if facts.worker_state is WorkerState.STOPPING:
            reasons.append(_reason("worker", Reason.STOPPING, "the worker was asked to stop"))
        if facts.disconnected:
            reasons.append(_reason("worker", Reason.KAFKA_UNREACHABLE, facts.disconnected))
        if facts.stands:
            reasons.append(_reason("worker", Reason.STANDS_STILL, facts.stands))
        if not facts.assigned:
            why = f"no partitions assigned yet, worker is {facts.worker_state.value}"
            reasons.append(_reason("worker", Reason.NOT_ASSIGNED, why))
        for task, health in sorted(facts.tasks.items()):
            if health.state is not TaskState.RUNNING:
                why = f"{health.state.value} for {at_s - health.since_s:.1f} s"
                if health.remaining_records is not None:
                    why += f", changelog records remaining: {health.remaining_records}"
                reasons.append(_reason(f"task {task_name(task)}", Reason.TASK_NOT_RUNNING, why))
        return reasons


def _reason(what: str, reason: Reason, why: str) -> dict[str, str]:
    return {"what": what, "reason": reason.value, "why": why, "do": _ADVICE[reason]}


def _task_document(health: _TaskHealth, at_s: float) -> dict[str, object]:
    return {
        "state": health.state.value,
        "for_s": round(at_s - health.since_s, 3),
        "remaining_records": health.remaining_records,
    }
