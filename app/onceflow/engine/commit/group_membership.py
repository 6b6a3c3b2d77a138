"""Manages a worker's membership in the consumer group, and handles rebalances."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Coroutine, Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.copartition import check_tasks_not_split, find_missing_partitions
from onceflow.decisions.commit.epoch_states import EpochState
from onceflow.decisions.commit.prepared_txn_recovery import find_owners_that_may_still_write
from onceflow.engine.clients.memory_warnings import find_shrunk_fetches
from onceflow.engine.topology.agent_inspection import get_topic_names
from onceflow.environment import env
from onceflow.errors import OnceflowError, TopologyError, Unreachable
from onceflow.ids import LEADER_SUFFIX, Partition, TaskId, is_same_topic
from onceflow.kafka.backlog import BacklogReader
from onceflow.kafka.cluster_inspection import fetch_api_versions
from onceflow.kafka.committed_offsets import OffsetReadConsistency
from onceflow.kafka.configuration import ClientHooks, build_consumer_config
from onceflow.kafka.consumer_lag_stats import has_forgotten_brokers
from onceflow.kafka.errors import OffsetOutOfRange
from onceflow.kafka.group_membership import PartitionAssignment, check_consumer_protocol
from onceflow.kafka.poll_thread import PollLimits, PollThread
from onceflow.limits import CLOSE_S_MAX, OFFSETS_S_MAX, OUTAGE_AT_STOP_S, STOP_IN_OUTAGE_S
from onceflow.observe.health import WorkerState
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.metric_definitions import RebalanceKind
from onceflow.settings import GroupProtocol

if TYPE_CHECKING:
    from onceflow.engine.calls.async_call_manager import AsyncCallManager
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.failures.failure_handler import FailureHandler
    from onceflow.engine.intake.record_intake import RecordIntake
    from onceflow.engine.tasks.task_manager import TaskManager
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

log = EventLogger(__name__)

RELEASE_S_MAX = 2.5
"""Extra time for a worker to clean up after a revocation or shutdown has timed out.

The worker aborts its transaction and releases its partitions. That takes milliseconds, or a second
if the coordinator has changed.

If the release fails, the next owner must fence this worker. A worker with two-phase sinks then also
needs a new instance id.
"""

_VISIBLE_S_MAX = 1.0
"""How long a rebalance may wait for a release to become visible, which takes milliseconds."""

_VISIBLE_POLL_S = 0.01

_STATISTICS_MS = 1000
_PARTITIONS_MANY = 500
_STATISTICS_SELDOM_MS = 2000
"""The interval between librdkafka's statistics reports if there are many partitions.

A report on 1,000 partitions takes about 10 ms. The interval must stay below `RESPONSE_AGE_S_MAX`.
Otherwise a report expires before the next arrives, and the worker no longer knows which partitions
are fully read.
"""

_OUTAGE_S = 15.0
"""How long Kafka may be unresponsive before the worker reports that it is not ready.

By default, Kafka replaces a failed broker within 9 s.
"""

_REJECTIONS_MAX = 15
"""The worker rejoins the group after this many consecutive commits with rejected offsets.

The attempts are a second apart, so a working consumer has had time for several heartbeats, and
would have reported a rebalance.
"""

_RELEASE_SHARE = 0.5
"""The extra time for releasing partitions, as a fraction of the revocation timeout.

The extra time starts when that timeout expires. The fraction must be below 1, because the poll
thread waits only twice the timeout in total.
"""


class FaustRebalanceCallbacks(NamedTuple):
    """The callbacks through which the engine notifies Faust of rebalances and aborts.

    `adapter.consumer` implements and documents them.
    """

    assigned: Callable[[PartitionAssignment], None]
    assignments_applied: Callable[[], Awaitable[None]]
    revoked: Callable[[frozenset[Partition]], Awaitable[None]]
    end_rebalance: Callable[[], bool]
    replace_actors: Callable[[], Awaitable[None]]


@dataclass(eq=False)
class GroupMembership:
    """Manages the worker's consumer group membership, and reacts to rebalances.

    The consumer runs on a poll thread, but the rebalance callbacks of this class run on the event
    loop. A *task* is one partition number across all co-partitioned topics.

    Fields:
        hooks: The callbacks that notify Faust. They are set when the app creates its consumer.
        assigned: The partitions that the group has assigned to this worker, even if their takeover
            is not complete.
        incomplete: The assigned partitions that wait for the other partitions of their task. With
            the KIP-848 protocol, an assignment arrives in several parts, but a task is taken over
            only as a whole.
        is_member: Whether the worker has received an assignment since the group last revoked all of
            its partitions.
        has_new_counts: Whether an input has grown since the application last claimed partitions.
        explain_assignment: Looks for added partitions, and returns whether there are any.
        group_metadata: Maps the sequence number of each assignment to the consumer's group
            metadata.
    """

    context: WorkerContext
    clients: KafkaClients
    inbox: CommitEventInbox
    intake: RecordIntake
    calls: AsyncCallManager
    failures: FailureHandler
    tasks: TaskManager
    graph: DataflowGraph

    def __post_init__(self) -> None:
        self.hooks: FaustRebalanceCallbacks
        self.assigned: frozenset[Partition] = frozenset()
        self.incomplete: frozenset[Partition] = frozenset()
        self.is_member = self.has_new_counts = False
        self.joined_without_partitions = asyncio.Event()
        self._suspensions = 0
        self.explain_assignment: Callable[[], Coroutine[None, None, bool]]
        self._last_number = 0
        self._has_lost_session = self._has_full_fetches = False
        self._rejections = 0
        self._subscribed: set[str] = set()
        self._connected: PollThread | None = None
        """The poll thread that `connect` started in advance for the first subscription."""
        self.group_metadata: dict[int, object] = {}
        self._assigned_s = 0.0
        """The time at which the latest assignment arrived, or 0 once processing has resumed."""
        self._revokes: list[tuple[ev.RevokeRequested, asyncio.Event]] = []

    @property
    def has_subscribed(self) -> bool:
        return bool(self._subscribed)

    @property
    def _is_suspended(self) -> bool:
        return self._suspensions > 0

    def connect(self) -> None:
        """Create the Kafka consumer ahead of time, so that a later `subscribe` is faster.

        The consumer can then find the group coordinator while the worker is still starting.
        """
        if self.intake.poll is None:
            self._choose_fetch_size(inspects_code=False)
            self._connected = self._start_polling(_STATISTICS_MS)

    async def subscribe(self, topics: list[str]) -> None:
        """Subscribe to these topics; the first call joins the group."""
        intake, settings = self.intake, self.context.settings
        if self._subscribed and self.context.is_stopping:
            return
        if intake.poll is None and settings.group_protocol is GroupProtocol.CONSUMER:
            requested = self.clients.config
            check_consumer_protocol(
                await asyncio.to_thread(fetch_api_versions, requested, OFFSETS_S_MAX)
            )
        is_changed = self.tasks.static_member_id.begin_subscription(
            self._get_partition_counts(topics)
        )
        if intake.poll is None:
            connected, self._connected = self._connected, None
            is_large = sum(self._get_partition_counts(topics).values()) > _PARTITIONS_MANY
            # By now, the agents have opened their streams, and the kept behaviours are known.
            is_resized = self._choose_fetch_size(inspects_code=True)
            self._warn_of_shrunk_fetches(self.clients.admin.broker_count)
            if is_large or is_resized or connected is None:
                is_seldom = is_large or connected is None
                if connected is not None:
                    await connected.stop()
                connected = self._start_polling(
                    _STATISTICS_SELDOM_MS if is_seldom else _STATISTICS_MS
                )
            intake.poll = connected
            connected.backlog = BacklogReader(self.clients.config, self.context.backlogs)
            common = self._get_common_topic_counts(with_patterns=True)
            # Without a persistent directory, the previous subscription is unknown. But an outdated
            # assignment lacks the partitions of a new topic.
            intake.poll.is_outdated = lambda assigned: (
                is_changed
                or self.has_new_counts
                or bool(find_missing_partitions(_filter_by_topics(assigned, common), common))
            )
        elif added := {*topics} - self._subscribed:
            # A static member that reconnects during this change gets its previous assignment.
            earlier = intake.poll.is_outdated
            intake.poll.is_outdated = lambda assigned: (
                not _filter_by_topics(assigned, added) or bool(earlier and earlier(assigned))
            )
        if self.context.topology.patterns:
            self.context.transient_errors.restart_denial_period()
        self._subscribed = {*topics}
        try:
            await intake.poll.subscribe(topics)
        except Unreachable:
            if not self.context.is_stopping:  # Otherwise the shutdown has ended the poll thread.
                raise

    def _choose_fetch_size(self, *, inspects_code: bool) -> bool:
        """Decide whether fetches ignore the memory budget, and return whether that has changed.

        A full fetch has room for every partition, so backlogs advance together. Small ones serve a
        few at a time. Only a budget that the user has set may change results in that way.
        """
        before = self._has_full_fetches
        if not self.context.settings.is_explicit("memory_budget_bytes"):
            self._has_full_fetches = self.graph.depends_on_arrival_order(
                inspects_code=inspects_code
            )
        return self._has_full_fetches != before

    def _warn_of_shrunk_fetches(self, brokers: int) -> None:
        warning = find_shrunk_fetches(self.context.settings, brokers)
        if warning and self.graph.depends_on_arrival_order(inspects_code=False):
            log.warning(
                LogEvent.MEMORY_BUDGET_SHRINKS_FETCHES,
                meaning=warning.meaning,
                action=warning.action,
            )

    def _start_polling(self, statistics_ms: int) -> PollThread:
        intake, settings, shared = self.intake, self.context.settings, self.clients.config
        config = build_consumer_config(
            shared.with_full_fetches() if self._has_full_fetches else shared,
            self.context.app.conf.id,
            worker_id=self._static_member_id,
            protocol=settings.group_protocol,
            session_timeout_ms=settings.session_timeout_ms,
            max_poll_interval_ms=settings.max_poll_interval_ms,
            brokers=self.clients.admin.broker_count,
            hooks=ClientHooks(
                on_statistics=self._on_statistics,
                statistics_interval_ms=statistics_ms,
            ),
        )
        poll = PollThread(
            config,
            loop=asyncio.get_running_loop(),
            on_runs=intake.on_runs,
            on_assigned=self.on_assigned,
            on_revoked=self.on_revoked,
            on_lost=self.on_lost,
            on_failure=self._on_client_failed,
            bounds=PollLimits(
                run_records_max=settings.run_records,
                flight_records_max=settings.in_flight_records,
                flight_bytes_max=int(settings.in_flight_bytes),
                # Calls may take as long to finish as the records in flight, and as the release.
                revoke_s=settings.revoke_timeout_s * (3 if self.calls.agents else 2),
            ),
        )
        poll.on_overdue = self.on_revoke_overdue
        poll.start()
        return poll

    def _on_statistics(self, document: str) -> None:
        """Handle the consumer's statistics. Runs on the poll thread."""
        self.intake.progress.on_statistics(document)
        poll = self.intake.poll
        if poll is not None and has_forgotten_brokers(document):
            poll.rejoin("Kafka reported no live brokers, so the consumer has forgotten them all")

    async def unsubscribe(self, topics: Collection[str]) -> None:
        """Drop topics from the subscription, because the consumer fails on those that are gone."""
        if not self._subscribed.isdisjoint(topics):
            await self.subscribe(sorted(self._subscribed.difference(topics)))

    def on_commit_result(self, result: ev.EpochEvent) -> None:
        """Rejoin the group if it keeps rejecting offsets, although no rebalance is reported."""
        if isinstance(result, ev.TransactionEnded):
            self._rejections = 0
        elif isinstance(result, ev.OffsetsRejected):
            self._rejections += 1
        if self._rejections >= _REJECTIONS_MAX and self.intake.poll is not None:
            self._rejections = 0
            self.intake.poll.rejoin("The consumer group keeps rejecting this worker's offsets")

    def _on_client_failed(self, error: BaseException) -> None:
        if isinstance(error, OffsetOutOfRange):
            self.inbox.spawn(self._handle_offset_out_of_range(error))
        elif isinstance(error, TopologyError) and any(
            str(error).startswith(f"consume {name}[") for name in self.context.topology.matched_ids
        ):
            self.context.transient_errors.record(error)  # The pattern watcher reports a deletion.
        else:
            self.failures.on_client_error(error)

    async def _handle_offset_out_of_range(self, error: OffsetOutOfRange) -> None:
        """Handle an "offset out of range" error, and stop the worker unless it is harmless.

        The error usually means that records were deleted before they were processed. It is
        harmless if another worker has taken over the partition and has committed a later offset.
        The deleted records were then processed by that worker.
        """
        clients, partition = self.clients, error.partition
        if topic_id := self.context.topology.matched_ids.get(partition.topic):
            topics = await clients.retry_transient_errors(
                lambda: clients.admin.fetch_current_topics([partition.topic])
            )
            if not any(is_same_topic(each.topic_id, topic_id) for each in topics.values()):
                self.context.transient_errors.record(error)  # The pattern watcher reacts to it.
                return
        found = await clients.retry_transient_errors(
            lambda: clients.read_offsets([partition], OffsetReadConsistency.LATEST)
        )
        offset, marker = found[partition].offset, found[partition].marker
        # While this worker was suspended, a new owner may have processed the records and deleted
        # them from an internal topic. That is harmless.
        is_taken_over = marker is not None and marker.incarnation != self.context.incarnation
        if not (is_taken_over and offset is not None and offset > error.offset):
            message = (
                f"Offset {error.offset} of {partition.topic}[{partition.number}] is no longer in "
                "its log: unprocessed records were deleted (by retention or manually), or the "
                "topic was truncated or recreated. Continuing could lose records. To accept the "
                "loss, stop all workers and run 'onceflow reset MODULE:APP --keep-tables --to kept "
                "--execute', which says where it needs --offset. "
                "See 'onceflow docs troubleshooting'."
            )
            self.failures.on_client_error(OffsetOutOfRange(message, partition, error.offset))

    def _get_partition_counts(self, topics: Collection[str]) -> dict[str, int]:
        """Return the partition count of each of these topics."""
        counts = self.context.topology.partition_counts
        return {name: counts[name] for name in topics if name in counts}

    @property
    def _static_member_id(self) -> str | None:
        """The ``group.instance.id`` for Kafka's static membership, or None."""
        settings = self.context.settings
        is_classic = settings.group_protocol is GroupProtocol.CLASSIC
        # With KIP-848, static membership is opt-in. Until a static member's session expires, the
        # group rejects a killed worker's id and reserves a stopped worker's partitions.
        return settings.worker_id if is_classic or settings.is_explicit("worker_id") else None

    @property
    def is_takeover_pending(self) -> bool:
        """Whether the worker has no assignment yet, or has not claimed all of it."""
        return not (self.is_member and self.assigned <= self.inbox.machine.committed_offsets.keys())

    @property
    def outage(self) -> str:
        """A description of the current Kafka outage, or "" if there is none."""
        if (unresponsive_s := self.clients.admin.unresponsive_s) > _OUTAGE_S:
            return f"Kafka has not answered for {unresponsive_s:.0f} s"
        return "the consumer group session has expired" if self._has_lost_session else ""

    async def stop(self, *, must_leave: bool = False) -> None:
        """Stop polling, and leave the consumer group.

        If `Settings.keeps_place` is true, the worker stays in the group, so that it gets the
        same partitions back after a restart. A bounded run and ``must_leave`` override that. The
        worker does not try to leave while Kafka is unreachable.
        """
        intake = self.intake
        self.tasks.on_assignment_changed(())
        if self._connected is not None:
            await self._connected.stop()
            self._connected = None
        if intake.poll is not None:
            leaves = must_leave or self.context.is_bounded or not self.context.settings.keeps_place
            is_unreachable = self.clients.admin.unresponsive_s > OUTAGE_AT_STOP_S
            if leaves and not is_unreachable:
                try:
                    await intake.poll.leave_group()
                except Unreachable as error:
                    log.warning(LogEvent.KAFKA_UNREACHABLE, error=str(error))
            try:
                await intake.poll.stop(STOP_IN_OUTAGE_S if is_unreachable else CLOSE_S_MAX)
            except Unreachable as error:
                log.warning(LogEvent.KAFKA_UNREACHABLE, error=str(error))
            intake.poll = None

    def drop_all(self, further: Collection[Partition] = ()) -> frozenset[Partition]:
        """Treat all partitions as lost, so that their next owner fences this worker."""
        owned = self.assigned.union(self.inbox.machine.committed_offsets, further)
        self.on_revoke_overdue(owned)
        return owned

    async def release_all(self, *, finishes_calls: bool, can_commit: bool = True) -> None:
        """Release all partitions, and ignore further assignments until `rejoin` is called."""
        self._suspensions += 1
        if not can_commit:
            await self.hooks.revoked(self.drop_all())
        if not finishes_calls:
            self.calls.cancel(self.assigned)
        await self.on_revoked(self.assigned)
        # A revocation that has timed out ends before its partitions are dropped.
        while self.inbox.machine.state is not EpochState.UNASSIGNED or self.tasks.open:  # noqa: ASYNC110
            await asyncio.sleep(_VISIBLE_POLL_S)

    def rejoin(self) -> None:
        """Have the group assign the partitions again, according to the present counts.

        That takes a new consumer, because librdkafka refreshes its metadata only every 5 minutes.
        """
        self._suspensions = max(0, self._suspensions - 1)
        if (poll := self.intake.poll) is not None:
            poll.is_outdated = lambda _: True  # A static member gets its previous assignment.
            poll.rejoin(None)

    def _omit_added_partitions(self, partitions: frozenset[Partition]) -> frozenset[Partition]:
        """Return ``partitions`` without those beyond the partition counts that the worker uses.

        They must not be read until a rescale has moved the state, or the worker has adopted them.
        Topics that have left a pattern are omitted too.
        """
        topology, counts = self.context.topology, self.context.topology.partition_counts
        if topology.patterns:
            left = [p for p in partitions if p.topic not in counts and topology.find_patterns(p[0])]
            partitions = partitions.difference(left)
        return frozenset(p for p in partitions if p.number < counts.get(p.topic, p.number + 1))

    async def _handle_split_task(self, number: int, error: OnceflowError) -> None:
        """Stop the worker with ``error``, unless added partitions have split the task."""
        if not await self.explain_assignment():
            self.context.fail(error)
        elif number == self._last_number and not (self._is_suspended or self.context.is_stopping):
            self.rejoin()

    def on_assigned(self, assignment: PartitionAssignment) -> None:
        """Handle a new assignment: check co-partitioning, and start to take over the partitions.

        Co-partitioned partitions are taken over together, once all of them are assigned.
        """
        self._last_number = assignment.number
        if self._is_suspended:
            return
        usable = self._omit_added_partitions(assignment.partitions)
        if usable != assignment.partitions:
            self.inbox.spawn(self.explain_assignment())
        assignment = assignment._replace(
            partitions=usable, added=usable - (self.assigned - assignment.added)
        )
        log.info(
            LogEvent.PARTITIONS_ASSIGNED,
            partitions=[f"{p.topic}-{p.number}" for p in sorted(assignment.partitions)],
        )
        self.tasks.static_member_id.confirm_subscription(
            self._get_partition_counts(assignment.subscribed)
        )
        self.assigned = assignment.partitions
        self.tasks.on_assignment_changed(self.assigned)
        self.calls.on_assigned(self.assigned)
        self.is_member, self._has_lost_session = True, False
        self._rejections = 0
        if assignment.partitions:
            self.joined_without_partitions.clear()
            self.context.report_state(WorkerState.REBALANCING)
        else:
            # Without partitions no gate opens, which would do this.
            self.tasks.report_takeover_started(())
            self.joined_without_partitions.set()
            self.context.report_state(WorkerState.RUNNING)
        added = assignment.added | (self.incomplete & assignment.partitions)
        self._assigned_s = env.monotonic()
        counts = self.context.topology.partition_counts
        try:
            if self.context.settings.group_protocol is GroupProtocol.CLASSIC:
                self._check_copartitioning(assignment.partitions)
            absent = find_missing_partitions(assignment.partitions, counts)
        except OnceflowError as error:
            self.assigned = _filter_by_topics(self.assigned, counts)
            self.inbox.spawn(self._handle_split_task(assignment.number, error))
            return
        self.incomplete = frozenset(p for p in added if TaskId(counts[p.topic], p.number) in absent)
        self.hooks.assigned(assignment)
        inbox, known = self.inbox, self.group_metadata
        known[assignment.number] = assignment.group_metadata
        for number in [n for n in known if n < inbox.machine.membership]:
            del known[number]
        inbox.post(ev.PartitionsAssigned(added - self.incomplete, assignment.number))

    def _check_copartitioning(self, assigned: frozenset[Partition]) -> None:
        """Raise an error if the assignment splits co-partitioned topics between workers.

        Only topics that every worker subscribes to at startup are checked.
        """
        # A worker subscribes to the topics of `group_by()`, `through()` and `@app.task` only when
        # its code reaches them. Until all workers have, split partitions are expected and wait.
        common = self._get_common_topic_counts()
        read = _filter_by_topics(assigned, common)
        check_tasks_not_split(read, common)
        if any(common[each.topic] == 1 for each in read):
            # All subscribe to the leader's topic too: another worker gets it if subscriptions
            # differ.
            counts = self.context.topology.partition_counts
            common |= {topic: 1 for topic in counts if topic.endswith(LEADER_SUFFIX)}
            check_tasks_not_split(_filter_by_topics(assigned, common), common)

    def _get_common_topic_counts(self, *, with_patterns: bool = False) -> dict[str, int]:
        """Return the partition counts of the topics on which the agents are declared.

        Every worker subscribes to these topics at startup. Other topics, such as those of
        ``group_by()``, are subscribed to only when the code reaches them. Workers also adopt the
        topics of a pattern at different times.
        """
        channels = [agent.channel for agent in self.context.app.agents.values()]
        channels = [e for e in channels if with_patterns or not getattr(e, "pattern", None)]
        named = {name for each in channels for name in get_topic_names(each)}
        named.update(self.context.topology.patterns if with_patterns else ())
        counts = self.context.topology.partition_counts
        return {topic: count for topic, count in counts.items() if topic in named}

    def on_gate_opened(self) -> None:
        """Report how long record processing took to resume after the last partition assignment."""
        if self._assigned_s:
            took_s, self._assigned_s = env.monotonic() - self._assigned_s, 0.0
            self.context.metrics.record_rebalance(RebalanceKind.ASSIGNED, took_s)

    async def on_revoked(self, partitions: frozenset[Partition]) -> None:
        """Handle a revocation: commit, release the partitions, and then notify Faust."""
        partitions = self._omit_added_partitions(partitions)
        await self.calls.hand_over(partitions)
        # The classic protocol revokes all partitions, and then returns many of them.
        may_return = self.context.settings.group_protocol is GroupProtocol.CLASSIC
        left = self._remove_from_assignment(partitions, may_return=may_return)
        log.info(
            LogEvent.PARTITIONS_REVOKED,
            partitions=[f"{p.topic}-{p.number}" for p in sorted(partitions)],
        )
        started_s = env.monotonic()
        deferred = self.inbox.machine.deferred
        owned = left.intersection(self.inbox.machine.committed_offsets)
        await self.revoke(left, self.context.settings.revoke_timeout_s)
        left_s = started_s + self.context.settings.revoke_timeout_s - env.monotonic()
        await self._wait_until_release_is_visible(owned, min(_VISIBLE_S_MAX, left_s))
        await self.tasks.release_standbys(deferred & left)
        await self.hooks.revoked(partitions)
        self.context.metrics.record_rebalance(RebalanceKind.REVOKED, env.monotonic() - started_s)

    async def _wait_until_release_is_visible(
        self, partitions: frozenset[Partition], timeout_s: float
    ) -> None:
        """Wait until the next owner can see the release, so that it does not fence this worker.

        Kafka acknowledges a commit before the group coordinator shows its offsets. Being fenced
        only costs an abort, so a failed read is ignored.
        """
        if not partitions or timeout_s <= 0 or self.context.is_stopping:
            return
        with suppress(TimeoutError, OnceflowError):
            async with asyncio.timeout(timeout_s):
                while True:
                    read = await self.clients.read_offsets(partitions, OffsetReadConsistency.LATEST)
                    if self.context.incarnation not in find_owners_that_may_still_write(read):
                        return
                    await asyncio.sleep(_VISIBLE_POLL_S)

    async def revoke(self, partitions: frozenset[Partition], timeout_s: float) -> None:
        """Commit the open transaction, and release ``partitions`` for reassignment.

        If the commit takes longer than ``timeout_s``, the transaction is aborted instead.
        """
        inbox = self.inbox
        while self._is_suspended and self._revokes:  # `release_all` and the group take turns.
            await self._revokes[0][1].wait()
        if inbox.stopped.is_set():
            return
        requested, revoked = ev.RevokeRequested(partitions), asyncio.Event()
        # Several requests can be pending: if the poll thread times out, it cancels this call, but
        # the request remains.
        self._revokes.append((requested, revoked))
        inbox.post(requested)
        with enforce_revocation_timeouts(inbox, timeout_s):
            await revoked.wait()

    def unblock_handled_revocations(self, unhandled: Collection[object]) -> None:
        """Unblock each `revoke` call whose event the commit state machine has handled.

        A `revoke` call posts an event to the state machine, and then waits. ``unhandled`` holds
        the events that are still queued. The calls that posted these events keep waiting.
        """
        waiting = {id(event) for event in unhandled}
        for requested, revoked in self._revokes:
            if id(requested) not in waiting:
                revoked.set()
        self._revokes = [each for each in self._revokes if not each[1].is_set()]

    async def on_lost(self, partitions: frozenset[Partition]) -> None:
        """Drop lost partitions without committing, because another worker may already own them."""
        partitions = self._omit_added_partitions(partitions)
        if (
            self.has_new_counts
            and self.inbox.machine.state is EpochState.UNASSIGNED
            and not self.assigned
        ):
            return  # `release_all` has released them.
        left = self._remove_from_assignment(partitions)
        cause = "Kafka received no heartbeat from this worker for session_timeout_ms"
        condition = "if this repeats"
        if any(each.topic in self.context.topology.matched_ids for each in partitions):
            cause = f"a topic of a pattern was deleted, or {cause}"
            condition += " without pattern_topic_deleted"
        log.warning(
            LogEvent.PARTITIONS_LOST,
            partitions=[f"{p.topic}-{p.number}" for p in sorted(partitions)],
            meaning=f"{cause}; other workers take over its partitions",
            action=f"{condition}, check for CPU starvation, a slow network or blocking agents",
        )
        self._has_lost_session = True
        self.inbox.post(ev.PartitionsLost(left))
        await self.hooks.revoked(partitions)
        self.context.metrics.record_rebalance(RebalanceKind.LOST, 0.0)

    def on_revoke_overdue(self, partitions: frozenset[Partition]) -> None:
        """Treat partitions as lost, because the worker did not release them in time.

        The poll thread waits only a limited time for a revocation to finish. After that, it
        releases the partitions anyway and calls this method.
        """
        self.inbox.post(
            ev.PartitionsLost(self._remove_from_assignment(self._omit_added_partitions(partitions)))
        )

    def _remove_from_assignment(
        self, partitions: frozenset[Partition], *, may_return: bool = False
    ) -> frozenset[Partition]:
        """Remove partitions from `assigned`, and return the partitions to stop reading.

        Co-partitioned partitions can only be read together. If the worker now has just a part of
        such a set, the result includes that part too.

        Call this method only from rebalance callbacks, never from the commit protocol. The
        protocol drops a partition some time after the revocation. By then, the group may have
        assigned the partition to this worker again, and the call would undo the new assignment.
        """
        self.assigned -= partitions
        self.is_member = bool(self.assigned)
        counts = self.context.topology.partition_counts
        absent = find_missing_partitions(self.assigned, counts)
        self.incomplete = frozenset(
            p for p in self.assigned if TaskId(counts[p.topic], p.number) in absent
        )
        # With KIP-848, a worker may lose just one of several co-partitioned partitions. The rest
        # are not read until the set is complete again.
        left = partitions | self.incomplete
        self.tasks.on_assignment_changed(self.assigned - left, may_return=may_return)
        if may_return:
            self.calls.suspend(left)
        else:
            self.calls.cancel(left)
        return left


def _filter_by_topics(
    partitions: frozenset[Partition], topics: Collection[str]
) -> frozenset[Partition]:
    return frozenset(each for each in partitions if each.topic in topics)


@contextmanager
def enforce_revocation_timeouts(inbox: CommitEventInbox, timeout_s: float) -> Generator[None]:
    """Set two deadlines for a ``with`` block that waits for a revocation or a shutdown.

    1. After ``timeout_s``, the worker aborts the open transaction.
    2. A little later, the worker drops its partitions without recording their release in
       Kafka.

    Leaving the block cancels the deadlines that have not passed yet.
    """
    loop = asyncio.get_running_loop()
    release_s = min(timeout_s * _RELEASE_SHARE, RELEASE_S_MAX)
    timers = (
        loop.call_later(timeout_s, inbox.post, ev.HandoverDrainTimedOut()),
        loop.call_later(timeout_s + release_s, inbox.post, ev.RevokeTimedOut()),
    )
    try:
        yield
    finally:
        for timer in timers:
            timer.cancel()
