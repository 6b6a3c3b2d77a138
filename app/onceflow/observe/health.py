"""Computes a worker's liveness and readiness checks, with the reasons for a failure.

A worker is live if its poll thread and its event loop have sent recent heartbeats. Liveness never
depends on Kafka, because restarting a worker does not fix a broker. A worker is ready if all of its
assigned tasks are running. So a worker that is restoring state is live but not ready.

The engine's threads write the health data, and the HTTP thread reads it. This module must not
import any Kafka code.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from onceflow.decisions.upgrade.cutover import SHADOW_STAGES, UpgradeRole, UpgradeStage
from onceflow.environment import env
from onceflow.ids import TaskId
from onceflow.observe.redaction import redact_text
from onceflow.public_names import get_public_name
from onceflow.text_sanitizing import format_error_message


class WorkerState(StrEnum):
    """State of the worker as a whole."""

    STARTING = "starting"
    REBALANCING = "rebalancing"
    RESTORING = "restoring"
    RUNNING = "running"
    STOPPING = "stopping"
    FAILED = "failed"


class TaskState(StrEnum):
    """The states that a task passes through, in order, once it is assigned to a worker.

    A task processes the partitions with the same number in a set of co-partitioned topics.
    """

    TAKING_OVER = "taking_over"
    RESTORING = "restoring"
    RUNNING = "running"


ROLE_NAMES: Final = {
    UpgradeStage.ACTIVE: "active",
    UpgradeStage.DRAINING: "draining",
    UpgradeStage.SHADOW: "standby",
    UpgradeStage.READY: "ready",
    UpgradeStage.INACTIVE: "inactive",
}
"""The name that health checks and metrics show for each stage of a blue/green upgrade."""


class HeartbeatSource(StrEnum):
    """The parts of a worker that send liveness heartbeats: poll thread and event loop."""

    POLL = "poll"
    LOOP = "loop"


class HealthReason(StrEnum):
    """The reason for a failed health check or a health warning.

    The values are a public interface, because scripts depend on them.
    """

    POLL_STALLED = "poll_thread_stalled"
    LOOP_STALLED = "event_loop_stalled"
    FATAL = "fatal_error"
    NOT_ASSIGNED = "no_assignment_yet"
    WARMING_UP = "warming_up"
    TASK_NOT_RUNNING = "task_not_running"
    STALLED = "stands_still"
    STOPPING = "stopping"
    AUTHENTICATION_FAILING = "authentication_failing"
    KAFKA_UNREACHABLE = "kafka_unreachable"
    NOT_ACTIVE = "not_active"
    OUTBOX_STALLED = "outbox_stalled"


_ADVICE = {
    HealthReason.POLL_STALLED: (
        "the process is stuck or starved of CPU: take a stack dump and restart it"
    ),
    HealthReason.LOOP_STALLED: (
        "an agent is blocking the event loop: make the blocking call asynchronous or move it to a "
        "thread"
    ),
    HealthReason.FATAL: (
        "read the error in the log; after exit code 4, fix the cause before you restart (see "
        "'onceflow docs troubleshooting')"
    ),
    HealthReason.WARMING_UP: (
        "wait; after its start-up code, the worker joins its group within warm_up_timeout_s"
    ),
    HealthReason.NOT_ASSIGNED: (
        "the consumer group has not assigned partitions to this worker yet: check that the broker "
        "is reachable"
    ),
    HealthReason.TASK_NOT_RUNNING: (
        "wait; onceflow_restore_remaining_records shows the progress of a restore"
    ),
    HealthReason.STALLED: (
        "read the warnings in the log; the worker exits by itself if a restart may resolve the "
        "stall"
    ),
    HealthReason.STOPPING: "no action is needed: the worker drains, commits and exits",
    HealthReason.AUTHENTICATION_FAILING: (
        "the worker keeps retrying; if this lasts, check the credentials and the token service "
        "(see 'onceflow docs security')"
    ),
    HealthReason.KAFKA_UNREACHABLE: (
        "check the brokers and the network; the worker resumes by itself, and no data is lost"
    ),
    HealthReason.OUTBOX_STALLED: (
        "check that target, and participant_unavailable in the log; the rows wait in the outbox "
        "topic, and delivery resumes by itself"
    ),
    HealthReason.NOT_ACTIVE: (
        "send requests to the active version; 'onceflow upgrade status' shows the roles"
    ),
}
_STALLED = {
    HeartbeatSource.POLL: HealthReason.POLL_STALLED,
    HeartbeatSource.LOOP: HealthReason.LOOP_STALLED,
}

POLL_TIMEOUT_S = 300.0
"""How long the poll thread may go without a heartbeat before the liveness check fails.

It equals the default ``max.poll.interval.ms``, after which the group removes the worker anyway.
"""

LOOP_TIMEOUT_S = 60.0
"""How long the event loop may go without a heartbeat before the liveness check fails.

It is four times the default timeout for processing one record. So the engine can deal with a stuck
record before the check fails.
"""


@dataclass(frozen=True, slots=True)
class HealthVerdict:
    """The result of a health check, and the JSON document that explains it."""

    ok: bool
    document: dict[str, object]


@dataclass(slots=True)
class _TaskHealth:
    """The health data of one task.

    It holds the task's state, when the task entered that state, and how many records are left to
    restore.
    """

    state: TaskState
    since_s: float
    remaining_records: int | None = None


@dataclass(slots=True)
class _ReportedHealth:
    """The health data that the engine has most recently reported.

    The lock of `WorkerHealth` guards all fields.
    """

    worker_state: WorkerState = WorkerState.STARTING
    assigned: bool = False
    tasks: dict[TaskId, _TaskHealth] = field(default_factory=dict["TaskId", _TaskHealth])
    last_commit_s: float | None = None
    fatal: str | None = None
    stands: str = ""
    failing_commits: str = ""
    disconnected: str = ""
    warm_up: str = ""
    outbox_stalls: dict[str, str] = field(default_factory=dict[str, str])
    role: UpgradeRole | None = None


def format_task_name(task: TaskId) -> str:
    """Return a task's name as shown in metrics, logs and health checks.

    For example, ``8_3`` is the task for partition 3 of the topics that have 8 partitions.
    """
    return f"{task.partition_count}_{task.number}"


class WorkerHealth:
    """Collects a worker's health data and answers its liveness and readiness checks.

    Every method is thread-safe.

    Attributes:
        authentication_failure: a function that returns why authentication to Kafka is failing, or
            "". A failure is only a warning, because open connections and a cached token may still
            work.
    """

    def __init__(
        self,
        *,
        poll_timeout_s: float = POLL_TIMEOUT_S,
        loop_timeout_s: float = LOOP_TIMEOUT_S,
        clock: Callable[[], float] | None = None,
    ) -> None:
        """Create the health data, and start the liveness timeouts from the current time."""
        self._clock = clock = clock or env.monotonic
        self._timeouts_s = {
            HeartbeatSource.POLL: poll_timeout_s,
            HeartbeatSource.LOOP: loop_timeout_s,
        }
        begun_s = clock()
        self._beats_s = dict.fromkeys(HeartbeatSource, begun_s)
        self._is_in_lifespan = False
        self._lock = env.lock()
        self._facts = _ReportedHealth()
        self.authentication_failure: Callable[[], str] = str

    def record_heartbeat(self, source: HeartbeatSource) -> None:
        """Record that the poll thread or the event loop (``source``) is still running.

        This call is cheap enough to make on every poll.
        """
        self._beats_s[source] = self._clock()

    @contextmanager
    def running_start_up_code(self) -> Generator[None]:
        """Expect no heartbeats: nothing polls yet, and loading a model may block the event loop."""
        self._is_in_lifespan = True
        self.set_warm_up_progress("the start-up code of the application (lifespan) is running")
        try:
            yield
        finally:
            for source in HeartbeatSource:
                self.record_heartbeat(source)
            self._is_in_lifespan = False
            self.set_warm_up_progress("")

    def worker(self, state: WorkerState) -> None:
        """Record the state of the worker as a whole."""
        with self._lock:
            self._facts.worker_state = state

    def role(self, role: UpgradeRole) -> None:
        """Record the worker's role in a blue/green upgrade, such as active or shadow."""
        with self._lock:
            self._facts.role = role

    def set_assigned_tasks(self, tasks: Iterable[TaskId]) -> None:
        """Replace the set of tasks that are assigned to this worker.

        A task that was already assigned keeps its state. A new task starts in the state
        TAKING_OVER.
        """
        at_s = self._clock()
        with self._lock:
            known = self._facts.tasks
            self._facts.tasks = {
                task: known.get(task) or _TaskHealth(TaskState.TAKING_OVER, at_s) for task in tasks
            }
            self._facts.assigned = True

    def task(self, task: TaskId, state: TaskState, remaining_records: int | None = None) -> None:
        """Record a task's state, unless the task is no longer assigned to this worker.

        ``remaining_records`` is the number of changelog records that the task has yet to restore.
        """
        at_s = self._clock()
        with self._lock:
            health = self._facts.tasks.get(task)
            if health is None:
                return
            if health.state is not state:
                health.state, health.since_s = state, at_s
            health.remaining_records = remaining_records

    def get_task_states(self) -> dict[TaskId, TaskState]:
        with self._lock:
            return {task: health.state for task, health in self._facts.tasks.items()}

    def count_tasks_by_state(self) -> Counter[TaskState]:
        """Return how many tasks are in each state; states without a task are left out."""
        with self._lock:
            return Counter(health.state for health in self._facts.tasks.values())

    def committed(self) -> None:
        """Record that a transaction was committed."""
        at_s = self._clock()
        with self._lock:
            self._facts.last_commit_s = at_s

    def set_stall_reason(self, why: str) -> None:
        """Record why the worker is stalled; "" if it is not."""
        with self._lock:
            self._facts.stands = redact_text(why)

    def set_failing_commits(self, why: str) -> None:
        """Record why the worker only aborts transactions; "" if it does not."""
        with self._lock:
            self._facts.failing_commits = redact_text(why)

    def set_outbox_stall(self, sink: str, why: str) -> None:
        """Record why an outbox sink makes no progress; "" if it does."""
        with self._lock:
            self._facts.outbox_stalls[sink] = redact_text(why)

    def set_warm_up_progress(self, progress: str) -> None:
        """Say what a starting worker waits for; "" ends the warm-up."""
        with self._lock:
            self._facts.warm_up = progress

    def set_outage_reason(self, why: str) -> None:
        """Record why the worker is waiting for Kafka. Pass "" if there is no outage."""
        with self._lock:
            self._facts.disconnected = why

    def record_fatal_error(self, error: BaseException) -> None:
        """Record the error that ends this worker; the first one is kept."""
        with self._lock:
            if self._facts.fatal is None:
                self._facts.fatal = redact_text(
                    f"{get_public_name(type(error))}: {format_error_message(error)}"
                )
            self._facts.worker_state = WorkerState.FAILED

    @property
    def is_fatal(self) -> bool:
        """Whether a fatal error has been recorded."""
        with self._lock:
            return self._facts.fatal is not None

    def check_liveness(self) -> HealthVerdict:
        """Run the liveness check, which says whether the process should be left running.

        The result does not depend on whether Kafka is available.
        """
        with self._lock:
            reasons = self._get_fatal_reasons() or self._get_missed_heartbeat_reasons()
        return HealthVerdict(
            not reasons,
            {
                "status": "live" if not reasons else "not_live",
                "reasons": reasons,
                "heartbeats": self._describe_heartbeats(),
            },
        )

    def check_readiness(self) -> HealthVerdict:
        """Return whether the worker is ready: all its tasks are running, and none is stalled.

        Only a task with pending work can count as stalled. A worker without tasks is ready. During
        a blue/green upgrade, a worker of the inactive version can also be ready.
        """
        return self._build_readiness_verdict(self._get_unready_reasons, needs_output=True)

    def active(self) -> HealthVerdict:
        """Check that the worker is ready, and that its application version is the active one.

        In a blue/green upgrade, the active version is the one that emits output. An outage of an
        output is only a warning: it affects all workers, so a load balancer would have none left.
        """
        return self._build_readiness_verdict(
            lambda at_s: self._get_unready_reasons(at_s) + self._get_inactive_reasons(),
            needs_output=False,
        )

    def _build_readiness_verdict(
        self, find_reasons: Callable[[float], list[dict[str, str]]], *, needs_output: bool
    ) -> HealthVerdict:
        at_s, failure = self._clock(), self.authentication_failure()
        warnings = (
            [_build_health_reason_entry("kafka", HealthReason.AUTHENTICATION_FAILING, failure)]
            if failure
            else []
        )
        with self._lock:
            reasons = (
                self._get_fatal_reasons()
                or self._get_missed_heartbeat_reasons() + find_reasons(at_s)
            )
            facts = self._facts
            if facts.fatal is None:
                (reasons if needs_output else warnings).extend(self._get_output_problems())
            document: dict[str, object] = {
                "status": "ready" if not reasons else "not_ready",
                "worker": facts.worker_state.value,
                "role": None if facts.role is None else ROLE_NAMES[facts.role.stage],
                "other_version": "" if facts.role is None else facts.role.other,
                "reasons": reasons,
                "warnings": warnings,
                "tasks": {
                    format_task_name(task): _describe_task_health(health, at_s)
                    for task, health in sorted(facts.tasks.items())
                },
                "last_commit_age_s": (
                    None if facts.last_commit_s is None else round(at_s - facts.last_commit_s, 3)
                ),
                "heartbeats": self._describe_heartbeats(),
            }
        return HealthVerdict(not reasons, document)

    def _describe_heartbeats(self) -> dict[str, dict[str, float]]:
        at_s = self._clock()
        return {
            source.value: {
                "age_s": round(at_s - self._beats_s[source], 3),
                "bound_s": self._timeouts_s[source],
            }
            for source in HeartbeatSource
        }

    def _get_fatal_reasons(self) -> list[dict[str, str]]:
        """Return the worker's fatal error as a one-item list of health check failures.

        The list is empty if there was no fatal error. The caller must hold the lock.
        """
        fatal = self._facts.fatal
        return (
            []
            if fatal is None
            else [_build_health_reason_entry("worker", HealthReason.FATAL, fatal)]
        )

    def _get_missed_heartbeat_reasons(self) -> list[dict[str, str]]:
        at_s = self._clock()
        reasons: list[dict[str, str]] = []
        for source, timeout_s in self._timeouts_s.items():
            age_s = at_s - self._beats_s[source]
            if age_s > timeout_s and not self._is_in_lifespan:
                why = f"no heartbeat for {age_s:.1f} s (timeout {timeout_s:.1f} s)"
                reasons.append(_build_health_reason_entry(source.value, _STALLED[source], why))
        return reasons

    def _get_inactive_reasons(self) -> list[dict[str, str]]:
        role = self._facts.role
        if role is None or role.stage not in SHADOW_STAGES:
            return []
        why = f"its role is {ROLE_NAMES[role.stage]}, so its output is discarded"
        return [_build_health_reason_entry("version", HealthReason.NOT_ACTIVE, why)]

    def _get_output_problems(self) -> list[dict[str, str]]:
        """Describe failing commits and stalled outboxes; the caller holds the lock."""
        facts = self._facts
        found = [("worker", HealthReason.STALLED, "" if facts.stands else facts.failing_commits)]
        for sink, why in facts.outbox_stalls.items():
            found.append((f"sink {sink}", HealthReason.OUTBOX_STALLED, why))
        return [_build_health_reason_entry(what, reason, why) for what, reason, why in found if why]

    def _get_unready_reasons(self, at_s: float) -> list[dict[str, str]]:
        """Collect the reasons why the worker is not ready; the caller holds the lock."""
        facts = self._facts
        reasons: list[dict[str, str]] = []
        if facts.worker_state is WorkerState.STOPPING:
            reasons.append(
                _build_health_reason_entry(
                    "worker", HealthReason.STOPPING, "the worker was asked to stop"
                )
            )
        if facts.disconnected:
            reasons.append(
                _build_health_reason_entry(
                    "worker", HealthReason.KAFKA_UNREACHABLE, facts.disconnected
                )
            )
        if facts.stands:
            reasons.append(_build_health_reason_entry("worker", HealthReason.STALLED, facts.stands))
        if facts.warm_up:
            reasons.append(
                _build_health_reason_entry("worker", HealthReason.WARMING_UP, facts.warm_up)
            )
        elif not facts.assigned:
            why = f"no partitions assigned yet, worker is {facts.worker_state.value}"
            reasons.append(_build_health_reason_entry("worker", HealthReason.NOT_ASSIGNED, why))
        for task, health in sorted(facts.tasks.items()):
            if health.state is not TaskState.RUNNING:
                why = f"{health.state.value} for {at_s - health.since_s:.1f} s"
                if health.remaining_records is not None:
                    why += f", changelog records remaining: {health.remaining_records}"
                reasons.append(
                    _build_health_reason_entry(
                        f"task {format_task_name(task)}", HealthReason.TASK_NOT_RUNNING, why
                    )
                )
        return reasons


def _build_health_reason_entry(what: str, reason: HealthReason, why: str) -> dict[str, str]:
    return {"what": what, "reason": reason.value, "why": why, "do": _ADVICE[reason]}


def _describe_task_health(health: _TaskHealth, at_s: float) -> dict[str, object]:
    return {
        "state": health.state.value,
        "for_s": round(at_s - health.since_s, 3),
        "remaining_records": health.remaining_records,
    }
