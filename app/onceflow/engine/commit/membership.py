"""Membership of the consumer group: assignments and revocations."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from onceflow.decisions.commit import events as ev
from onceflow.decisions.commit.copartition import check_assignment, missing
from onceflow.engine.topology.agent_inspection import topic_names
from onceflow.environment import env
from onceflow.errors import OnceflowError, Unreachable
from onceflow.ids import LEADER_SUFFIX, Partition, TaskId
from onceflow.kafka.broker_probe import supported_requests
from onceflow.kafka.configuration import Hooks, consumer_config
from onceflow.kafka.errors import OffsetOutOfRange
from onceflow.kafka.membership import Assignment, require_protocol
from onceflow.kafka.offsets import Stability
from onceflow.kafka.poll_thread import Bounds, PollThread
from onceflow.limits import (
    CLOSE_S_MAX,
    OFFSETS_S_MAX,
    RELEASE_S_MAX,
    SILENT_AT_STOP_S,
    STOP_IN_OUTAGE_S,
)
from onceflow.observe.catalogue import RebalanceKind
from onceflow.observe.health import WorkerState
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.settings import GroupProtocol

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context
    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.execution.epoch_inbox import Inbox
    from onceflow.engine.failures.failure_handler import Failures
    from onceflow.engine.intake.record_intake import Intake
    from onceflow.engine.tasks.task_manager import Tasks

log = EventLogger(__name__)

_STATISTICS_MS = 1000
_STATISTICS_OFTEN_MS = 100
"""The same if records wait for tables: the statistics show when a table has caught up."""

_PARTITIONS_MANY = 500
_STATISTICS_SELDOM_MS = 2000
"""The same with many partitions: a report of 1,000 takes some 10 ms. It stays below
`ANSWER_AGE_S_MAX`, or partitions would not count as read to their ends between two reports."""

_OUTAGE_S = 15.0
"""After so long without an answer the worker is not ready. By default Kafka replaces a broker that
has died within 9 s."""

_RELEASE_SHARE = 0.5
"""Extra time for a release, as a share of the bound; the poll thread waits for two bounds."""


class FaustHooks(NamedTuple):
    """Calls from the engine into Faust, implemented and documented by `adapter.consumer`."""

    assigned: Callable[[Assignment], None]
    assignments_applied: Callable[[], Awaitable[None]]
    revoked: Callable[[frozenset[Partition]], Awaitable[None]]
    end_rebalance: Callable[[], bool]
    replace_actors: Callable[[], Awaitable[None]]


@dataclass(eq=False)
class Membership:
    """Handles the rebalance callbacks of the poll thread, on the event loop.

    Fields:
        hooks: calls into Faust; set when the app creates its consumer.
        assigned: partitions of the current assignment, claimed or not.
        incomplete: assigned partitions whose task still lacks partitions. With KIP-848 an
            assignment arrives in pieces, and a task is claimed as a whole.
        is_member: whether the group has assigned anything since it last revoked everything.
        group_metadata: the consumer's group metadata by assignment number.
    """

    context: Context
    clients: Clients
    inbox: Inbox
    inflow: Intake
    failures: Failures
    tasks: Tasks

    def __post_init__(self) -> None:
        self.hooks: FaustHooks
        self.assigned: frozenset[Partition] = frozenset()
        self.incomplete: frozenset[Partition] = frozenset()
        self.is_member = False
        self._has_lost_session = False
        self._connected: PollThread | None = None
        """The poll thread until the first subscription."""
        self.group_metadata: dict[int, object] = {}
        self._assigned_s = 0.0
        """When the current assignment arrived; 0 once its records are processed."""
        self._revokes: list[tuple[ev.RevokeRequested, asyncio.Event]] = []

    def connect(self) -> None:
        """Create the consumer, so that it has found the coordinator when `subscribe` is called."""
        if self.inflow.poll is None:
            self._connected = self._start_polling(_STATISTICS_MS)

    async def subscribe(self, topics: list[str]) -> None:
        """Subscribe to these topics; the first call joins the group."""
        inflow, settings = self.inflow, self.context.settings
        if inflow.poll is None and settings.group_protocol is GroupProtocol.CONSUMER:
            asked = self.clients.config
            require_protocol(await asyncio.to_thread(supported_requests, asked, OFFSETS_S_MAX))
        is_changed = self.tasks.lasting_name.begins_to_read(self._counted(topics))
        if inflow.poll is None:
            connected, self._connected = self._connected, None
            if sum(self._counted(topics).values()) > _PARTITIONS_MANY or connected is None:
                if connected is not None:
                    await connected.stop()
                connected = self._start_polling(_STATISTICS_SELDOM_MS)
            inflow.poll = connected
            common = self._common_counts()
            # Where no directory lasts, nobody knows what the last process read. But what it had
            # lacks partitions of a topic that is new.
            inflow.poll.is_outdated = lambda assigned: (
                is_changed or bool(missing(_within(assigned, common), common))
            )
        await inflow.poll.subscribe(topics)

    def _start_polling(self, statistics_ms: int) -> PollThread:
        inflow, settings = self.inflow, self.context.settings
        config = consumer_config(
            self.clients.config,
            self.context.app.conf.id,
            worker_id=self._name,
            protocol=settings.group_protocol,
            session_timeout_ms=settings.session_timeout_ms,
            max_poll_interval_ms=settings.max_poll_interval_ms,
            hooks=Hooks(
                on_statistics=inflow.progress.on_statistics,
                statistics_interval_ms=_STATISTICS_OFTEN_MS
                if inflow.waits.waits
                else statistics_ms,
            ),
        )
        poll = PollThread(
            config,
            loop=asyncio.get_running_loop(),
            on_runs=inflow.on_runs,
            on_assigned=self.on_assigned,
            on_revoked=self.on_revoked,
            on_lost=self.on_lost,
            on_failure=self._client_failed,
            bounds=Bounds(
                run_records_max=settings.run_records,
                flight_records_max=settings.in_flight_records,
                flight_bytes_max=int(settings.in_flight_bytes),
                revoke_s=settings.revoke_bound_s * 2,
            ),
        )
        poll.on_overdue = self.on_overdue
        poll.start()
        return poll

    def _client_failed(self, error: BaseException) -> None:
        if isinstance(error, OffsetOutOfRange):
            self.inbox.spawn(self._check_out_of_range(error))
        else:
            self.failures.client_failed(error)

    async def _check_out_of_range(self, error: OffsetOutOfRange) -> None:
        """Fail the worker, unless another one has processed the records that are gone.

        A worker that was suspended fetches at its old position before it learns that it has lost
        the partition. By then the new owner may have deleted those records from an internal topic.
        """
        clients, partition = self.clients, error.partition
        found = await clients.answered(lambda: clients.read_offsets([partition], Stability.LATEST))
        offset, marker = found[partition].offset, found[partition].marker
        is_taken_over = marker is not None and marker.incarnation != self.context.incarnation
        if not (is_taken_over and offset is not None and offset > error.offset):
            self.failures.client_failed(error)

    def _counted(self, topics: Collection[str]) -> dict[str, int]:
        """The number of partitions of each topic."""
        return {name: self.context.partition_counts[name] for name in topics}

    @property
    def _name(self) -> str | None:
        """The name that makes the member a static one.

        Under KIP-848 one that the directory keeps does not: there the group refuses the name of a
        killed worker until its session ends, and keeps the partitions of a stopped one so long.
        """
        settings = self.context.settings
        is_classic = settings.group_protocol is GroupProtocol.CLASSIC
        return settings.worker_id if is_classic or settings.is_explicit("worker_id") else None

    @property
    def outage(self) -> str:
        """Why the worker is cut off from Kafka; "" if it is not."""
        if (silent_s := self.clients.admin.silent_s) > _OUTAGE_S:
            return f"Kafka has not answered for {silent_s:.0f} s"
        return "the consumer group session has expired" if self._has_lost_session else ""

    async def stop(self) -> None:
        """Stop reading, and let others have the partitions unless a next process is to."""
        inflow = self.inflow
        if self._connected is not None:
            await self._connected.stop()
            self._connected = None
        if inflow.poll is not None:
            leaves = self.context.is_bounded or not self.context.settings.keeps_place
            is_silent = self.clients.admin.silent_s > SILENT_AT_STOP_S
            if leaves and not is_silent:
                try:
                    await inflow.poll.leave()
                except Unreachable as error:
                    log.warning(LogEvent.KAFKA_UNREACHABLE, error=str(error))
            try:
                await inflow.poll.stop(STOP_IN_OUTAGE_S if is_silent else CLOSE_S_MAX)
            except Unreachable as error:
                log.warning(LogEvent.KAFKA_UNREACHABLE, error=str(error))
            inflow.poll = None

    def _read(self, partitions: frozenset[Partition]) -> frozenset[Partition]:
        """Return the partitions without those that wait until the rows of their keys have moved."""
        if not self.context.is_settling:
            return partitions
        counts = self.context.partition_counts
        return frozenset(each for each in partitions if each.number < counts[each.topic])

    def on_assigned(self, assignment: Assignment) -> None:
        """Check co-partitioning, then start the takeover of complete tasks."""
        if self.context.is_settling:
            assignment = assignment._replace(
                partitions=self._read(assignment.partitions), added=self._read(assignment.added)
            )
        log.info(
            LogEvent.PARTITIONS_ASSIGNED,
            partitions=[f"{p.topic}-{p.number}" for p in sorted(assignment.partitions)],
        )
        self.tasks.lasting_name.reads(self._counted(assignment.subscribed))
        self.assigned = assignment.partitions
        self.is_member, self._has_lost_session = True, False
        if assignment.partitions:
            self.context.show(WorkerState.REBALANCING)
        else:
            # Without partitions no gate opens, which would do this.
            self.tasks.taking_over(())
            self.context.show(WorkerState.RUNNING)
        added = assignment.added | (self.incomplete & assignment.partitions)
        self._assigned_s = env.monotonic()
        counts = self.context.partition_counts
        try:
            if self.context.settings.group_protocol is GroupProtocol.CLASSIC:
                self._check_split(assignment.partitions)
            absent = missing(assignment.partitions, counts)
        except OnceflowError as error:
            self.context.fail(error)
            return
        self.incomplete = frozenset(p for p in added if TaskId(counts[p.topic], p.number) in absent)
        self.hooks.assigned(assignment)
        inbox, known = self.inbox, self.group_metadata
        known[assignment.number] = assignment.group_metadata
        for number in [n for n in known if n < inbox.machine.membership]:
            del known[number]
        inbox.post(ev.Assigned(added - self.incomplete, assignment.number))

    def _check_split(self, assigned: frozenset[Partition]) -> None:
        """Refuse an assignment that splits topics which every worker reads from its start on.

        Topics of ``group_by()``, ``through()`` and tasks are subscribed when the code reaches them,
        which may be later in another worker. Until then the partitions of incomplete tasks wait.
        """
        common = self._common_counts()
        read = _within(assigned, common)
        check_assignment(read, common)
        if any(common[each.topic] == 1 for each in read):
            # All subscribe to the leader's topic too: it is elsewhere if others read other topics.
            counts = self.context.partition_counts
            common |= {topic: 1 for topic in counts if topic.endswith(LEADER_SUFFIX)}
            check_assignment(_within(assigned, common), common)

    def _common_counts(self) -> dict[str, int]:
        """Partition counts of the topics that every worker reads from its start on."""
        agents = self.context.app.agents.values()
        named = {name for agent in agents for name in topic_names(agent.channel)}
        counts = self.context.partition_counts
        return {topic: count for topic, count in counts.items() if topic in named}

    def opened(self) -> None:
        """Measure the time from the assignment until its records are processed."""
        if self._assigned_s:
            took_s, self._assigned_s = env.monotonic() - self._assigned_s, 0.0
            self.context.metrics.rebalanced(RebalanceKind.ASSIGNED, took_s)

    async def on_revoked(self, partitions: frozenset[Partition]) -> None:
        """Commit and release the partitions, then inform Faust."""
        partitions = self._read(partitions)
        left = self._give_up(partitions)
        log.info(
            LogEvent.PARTITIONS_REVOKED,
            partitions=[f"{p.topic}-{p.number}" for p in sorted(partitions)],
        )
        started_s = env.monotonic()
        await self.revoke(left, self.context.settings.revoke_bound_s)
        await self.hooks.revoked(partitions)
        self.context.metrics.rebalanced(RebalanceKind.REVOKED, env.monotonic() - started_s)

    async def revoke(self, partitions: frozenset[Partition], bound_s: float) -> None:
        """Commit, or abort after the bound, then release; return when the partitions may go.

        Several calls may wait at once: the poll thread gives up on one after its own bound.
        """
        inbox = self.inbox
        if inbox.stopped.is_set():
            return
        requested, revoked = ev.RevokeRequested(partitions), asyncio.Event()
        self._revokes.append((requested, revoked))
        inbox.post(requested)
        with departing(inbox, bound_s):
            await revoked.wait()

    def finish_revokes(self, not_taken: Collection[object]) -> None:
        """Let `revoke` calls return, except those whose event is still in ``not_taken``."""
        waiting = {id(event) for event in not_taken}
        for requested, revoked in self._revokes:
            if id(requested) not in waiting:
                revoked.set()
        self._revokes = [each for each in self._revokes if not each[1].is_set()]

    async def on_lost(self, partitions: frozenset[Partition]) -> None:
        """Drop partitions that may already belong to another member."""
        partitions = self._read(partitions)
        left = self._give_up(partitions)
        log.warning(
            LogEvent.PARTITIONS_LOST,
            partitions=[f"{p.topic}-{p.number}" for p in sorted(partitions)],
            meaning="Kafka received no heartbeat from this worker for session_timeout_ms; other "
            "workers take over its partitions",
            action="if this repeats, check for CPU starvation, a slow network or blocking agents",
        )
        self._has_lost_session = True
        self.inbox.post(ev.Lost(left))
        await self.hooks.revoked(partitions)
        self.context.metrics.rebalanced(RebalanceKind.LOST, 0.0)

    def on_overdue(self, partitions: frozenset[Partition]) -> None:
        """Treat partitions as lost whose revocation took too long for the poll thread."""
        self.inbox.post(ev.Lost(self._give_up(self._read(partitions))))

    def _give_up(self, partitions: frozenset[Partition]) -> frozenset[Partition]:
        """Remove partitions from `assigned`; return them and all others of incomplete tasks.

        With KIP-848 a task may lose a single partition. Its others are not read until the task is
        complete again. Only the group changes `assigned`: the epochs may forget a partition after
        it was assigned again.
        """
        self.assigned -= partitions
        self.is_member = bool(self.assigned)
        counts = self.context.partition_counts
        absent = missing(self.assigned, counts)
        self.incomplete = frozenset(
            p for p in self.assigned if TaskId(counts[p.topic], p.number) in absent
        )
        left = partitions | self.incomplete
        self.inflow.calls.cancel(left)
        return left


def _within(partitions: frozenset[Partition], topics: Collection[str]) -> frozenset[Partition]:
    return frozenset(each for each in partitions if each.topic in topics)


@contextmanager
def departing(inbox: Inbox, bound_s: float) -> Generator[None]:
    """Abort the open epoch after the bound, and stop waiting for the release a while later."""
    loop = asyncio.get_running_loop()
    release_s = min(bound_s * _RELEASE_SHARE, RELEASE_S_MAX)
    timers = (
        loop.call_later(bound_s, inbox.post, ev.DepartureDue()),
        loop.call_later(bound_s + release_s, inbox.post, ev.RevokeTimedOut()),
    )
    try:
        yield
    finally:
        for timer in timers:
            timer.cancel()
