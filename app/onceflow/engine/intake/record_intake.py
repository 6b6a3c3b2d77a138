"""Passes records from the poll thread to the agents, through one queue per partition.

A polled record is delivered immediately, unless a `DeliveryWaitReason` applies. The record
then waits in its partition's queue, and all later records wait behind it. Commits do not
wait for queued records, and after a crash these records are read again.

Queued records count towards the in-flight limits. Some records may wait a long time, for
example until a table has caught up or an async I/O call has finished. If these records
used up the limits, the worker could not fetch the table's updates. So they may use only a
share of the limits. A partition that exceeds the share is paused, and is resumed later.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import (
    Awaitable,
    Callable,
    Collection,
    Coroutine,
    Hashable,
    Iterable,
    Mapping,
    Sequence,
)
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, cast

from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.error_policy import FailurePolicy
from onceflow.engine.clients.topic_creation import PENDING_SUFFIX
from onceflow.engine.context.worker_context import WorkerContext
from onceflow.engine.execution import reader_lockstep
from onceflow.engine.execution.batch_slicing import split_record_run
from onceflow.engine.execution.commit_event_queue import CommitEventInbox, EpochEnded, EpochListener
from onceflow.engine.execution.consumer_lag_tracker import ReadProgress
from onceflow.engine.execution.input_partition import (
    DeliveryWaitReason,
    InputPartition,
    InputPartitions,
    QueuedRecordRun,
)
from onceflow.engine.execution.stream_reader import InFlightBatch
from onceflow.engine.execution.timestamp_extraction import assign_event_times
from onceflow.engine.failures.dead_letters import (
    NOBODY,
    DeadLetterWriter,
    count_leading_same_recipients,
    pop_readers_header,
    resolve_recipients,
)
from onceflow.engine.failures.fingerprints import find_skipping_agents
from onceflow.engine.failures.poison_pill_search import PoisonPillIsolator
from onceflow.engine.intake.epoch_size_limit import EpochSizeLimiter
from onceflow.engine.intake.misrouted_records import MisroutedRecordHandler
from onceflow.engine.intake.schema_prefetch import SchemaPrefetcher
from onceflow.engine.intake.set_up_hold import SetUpHold
from onceflow.engine.ordering.global_table_wait import GlobalTableProgress
from onceflow.engine.ordering.initial_loads import InitialLoads
from onceflow.engine.ordering.merged_inputs import MergedInputs
from onceflow.engine.ordering.order_reports import OrderGapReporter
from onceflow.engine.ordering.progress_poller import ProgressPoller
from onceflow.engine.ordering.sorted_inputs import SortedInputs
from onceflow.engine.ordering.table_catch_up_wait import TableWaitTracker
from onceflow.environment import env
from onceflow.errors import Unreachable, invariant
from onceflow.ids import MIN_OFFSET, Offset, Partition
from onceflow.kafka.records import RecordRun
from onceflow.observe import metric_definitions

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.execution.cursor import SubscriptionCursor
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.engine.intake.call_protocol import CallScheduler
    from onceflow.engine.intake.topic_registry import TopicRegistry
    from onceflow.engine.topology.dataflow_graph import DataflowGraph
    from onceflow.kafka.client_protocols import PollThreadProtocol


_TABLE_CHECK_S: Final = 0.05
"""How often records that wait for tables are checked for a timeout."""

_HELD_SHARE: Final = 1 / 4
"""The fraction of ``in_flight_records`` and ``in_flight_bytes`` for blocked records.

Queued records can be blocked for a long time, for example until a table catches up or an
async I/O call returns. `_LONG_HOLDS` lists all reasons. When blocked records exceed this
fraction, the worker pauses fetching their partitions.
"""


_LONG_HOLDS: Final = (
    *(
        DeliveryWaitReason.TABLES,
        DeliveryWaitReason.PAUSED,
        DeliveryWaitReason.COLUMNS,
        DeliveryWaitReason.CALLS,
        DeliveryWaitReason.AHEAD,
        DeliveryWaitReason.ORDER,
        DeliveryWaitReason.SUSPECTS,
        DeliveryWaitReason.OTHER_VERSION,
    ),
)
"""The reasons for which queued records may wait a long time; see `_HELD_SHARE`."""


def _encode_pause_token(agent: str) -> bytes:
    return f"agent {agent}".encode()


class RecordIntake(EpochListener):
    """Queues polled records per partition and delivers them to the agents.

    The components ``waits``, ``schemas``, ``calls`` and ``isolation`` can keep a record in
    its queue. They are checked in that order. `DeliveryWaitReason` lists these and further
    reasons to wait.

    Fields:
        inputs: the input partitions of this worker.
        held_bytes: estimates the size of the current transaction, after a run of a task number.
        records: the number of records finished since the last commit. Reaching a limit
            triggers a commit.
        size_bytes: the size of those finished records, which stay in memory until the commit.
        progress: tracks the lag of each partition.
        poller: finds out which records can still come.
        waits: delays records until the tables that they need have caught up.
        schemas: delays records until their schemas have been fetched.
        calls: delays records until their async I/O calls have finished.
        sorted: puts the records of intermediate topics in time order before they are queued.
        merged: makes the inputs of a task that share state take turns.
        isolation: delays records so that a suspected poison pill is processed alone.
        size_limiter: delays records so that epochs stay small after a commit has timed out.
        misrouted: forwards records that are in the wrong partition, because their producer
            still uses an old partition count.
        paused: the agents that are paused, and so receive no records. Other agents that read
            the same topics have to wait too.
        suspended: the partitions that are not fetched because of this application version's
            role in a blue/green upgrade.
    """

    def __init__(  # noqa: PLR0913
        self,
        *,
        context: WorkerContext,
        clients: KafkaClients,
        offset_backup: OffsetBackup,
        topic_registry: TopicRegistry,
        graph: DataflowGraph,
        gate: RecordDeliveryGate,
        inbox: CommitEventInbox,
        policy: FailurePolicy,
        dead_letters: DeadLetterWriter,
        held_bytes: Callable[[int], int],
        catch_up_replicas: Callable[[], Awaitable[None]],
        is_set_up_blocked: Callable[[str], bool],
    ) -> None:
        self.context = context
        self._times = topic_registry.time_extractors
        self.gate = gate
        self.inbox = inbox
        self.held_bytes = held_bytes
        self.calls: CallScheduler
        self.count_ready_for_columns: Callable[[InputPartition], int] | None = None
        self._graph = graph
        self.inputs = InputPartitions()
        self._order_gaps = OrderGapReporter(graph)
        self.progress = ReadProgress(context, inbox, self.inputs, lambda: self.poll)
        poller = ProgressPoller(
            context, clients, graph, inbox, self.inputs, self._times, self._on_polled
        )
        self.poller = poller
        loads = InitialLoads(context, clients, offset_backup, poller, self.inputs, graph)
        self.sorted = SortedInputs(self, graph)
        self.merged = MergedInputs(self, self.sorted, graph, loads)
        self.waits = TableWaitTracker(
            context,
            graph,
            poller,
            self.sorted,
            self.merged,
            GlobalTableProgress(context, inbox, poller, catch_up_replicas),
            cursors=self.get_cursors,
            changed=self._on_table_progress,
            gate=gate,
        )
        self.schemas = SchemaPrefetcher(
            context,
            graph,
            topic_registry.schema_topics,
            inbox,
            self._find_schema_waiters,
            self._on_dependency_ready,
        )
        self.isolation = PoisonPillIsolator(
            inbox, gate, policy, dead_letters, self.inputs, self.get_cursors, self.deliver_queued
        )
        self.misrouted = MisroutedRecordHandler(context, inbox, dead_letters)
        self.size_limiter = EpochSizeLimiter(context, gate, inbox, self.get_cursors)
        self.set_up_hold = SetUpHold(
            context,
            is_set_up_blocked,
            lambda: self.deliver_waiting_records(DeliveryWaitReason.PAUSED),
        )
        self._reasons = self._map_wait_reasons()
        self.paused = frozenset[str]()
        self.suspended: set[Partition] = set()
        self.records = self.size_bytes = 0
        self.poll: PollThreadProtocol | None = None
        self._began_s: dict[int, float] = {}
        self._backlogged: set[Partition] = set()
        """The partitions whose queues have had records ever since the epoch began."""
        self._read_s: dict[str, float] = {}
        """Maps each topic to the monotonic time at which its agents last finished a slice.

        A slice is a group of records that several agents read in lockstep; see `reader_lockstep`.
        """
        self._timer: asyncio.TimerHandle | None = None
        self._is_table_check_due = False

    def _map_wait_reasons(self) -> dict[DeliveryWaitReason, Callable[[InputPartition], int]]:
        """Map each reason to a function that counts the queued records that it lets through."""
        return {
            DeliveryWaitReason.TABLES: self._count_ready_for_tables,
            DeliveryWaitReason.PAUSED: self._count_ready_for_agents,
            DeliveryWaitReason.SCHEMAS: lambda at: (
                0 if at.queue[0].lacking else len(at.queue[0].run)
            ),
            DeliveryWaitReason.COLUMNS: lambda at: (
                count(at)
                if (count := self.count_ready_for_columns)
                else len(at.queue[0].run.offsets)
            ),
            DeliveryWaitReason.CALLS: lambda at: self.calls.count_deliverable(at.queue[0].run),
            DeliveryWaitReason.AHEAD: self.sorted.count_deliverable,
            DeliveryWaitReason.ORDER: self.merged.count_deliverable,
            DeliveryWaitReason.OTHER_VERSION: lambda at: (
                self.context.upgrade.count_processable_records(at.queue[0].run)
            ),
            DeliveryWaitReason.SUSPECTS: lambda at: self.isolation.count_deliverable(
                at, at.queue[0].run
            ),
            DeliveryWaitReason.READERS: self._count_ready_for_lockstep,
            DeliveryWaitReason.EPOCH_SIZE: self.size_limiter.count_deliverable,
        }

    def get_cursors(self, partition: Partition) -> list[SubscriptionCursor]:
        """Return the subscriptions that read ``partition``."""
        topics: Any = self.context.app.topics
        return topics.get_cursors(partition)

    # -- into the queues --

    def check_read_up_to(self, partition: Partition, offset: int) -> None:
        """Stop the worker if a commit of ``offset`` would skip a record that is still waiting."""
        at = self.inputs.get(partition)
        invariant(
            at is None or not at.queue or at.queue[0].run.offsets[0] >= offset,
            "INV-EPOCH-2: no undelivered record is below a committed offset",
            partition=partition,
        )
        invariant(
            not any(each.is_behind(partition, offset) for each in self.get_cursors(partition)),
            "INV-EPOCH-2: every subscription has reached a committed offset",
            partition=partition,
        )

    def on_runs(self, runs: list[RecordRun]) -> None:
        """Queue the records of a poll, and deliver the records that do not have to wait."""
        poll = self.poll
        if poll is None:
            return
        for run in runs:
            is_current = poll.is_current(run)
            invariant(
                not is_current or run.offsets[0] >= self.inputs[run.partition].progress.fetched_to,
                "INV-EPOCH-2: no record arrives before a position that the consumer has reported",
                partition=run.partition,
            )
            if not is_current and (at := self.inputs.get(run.partition)) is not None:
                at.progress.on_set_aside(run.offsets[-1])
            if is_current and not self.sorted.try_hold(run):
                self.accept_run(run, poll)
            else:
                poll.mark_finished(run.partition, len(run), run.size_bytes)
                self.sorted.release_soon(run.partition)

    def accept_run(self, run: RecordRun, poll: PollThreadProtocol) -> None:
        """Queue records that were polled or sorted."""
        run.arrived_s = env.monotonic()
        at = self.inputs.add_run(run)
        self._ingest_records(at, run)
        if self._needs_backpressure(at, poll):
            self._pause_fetching(at, poll)
        self.merged.on_progress(run.partition)

    def watch_positions(self) -> None:
        """Have the consumer report its position in the topics that anything waits for."""
        graph, order = self._graph, self._graph.order
        topics = graph.polled_topics.union(
            order.merges,
            order.graph.sources,
            *order.waits.values(),
            [each.topic for each in (*self.sorted.sorters, *self.context.backlogs)],
            [*graph.origins, *graph.flow.sources] if self.context.topology.has_event_time else (),
        )
        if self.poll is not None:
            self.poll.watch_positions(topics, self._on_position)

    def _on_position(self, partition: Partition, offset: int) -> None:
        self.inputs[partition].progress.fetched_to = offset
        self.progress.moved_numbers.add(partition.number)
        if (sorter := self.sorted.sorters.get(partition)) is not None:
            sorter.advance(offset)
            self.sorted.release_soon(partition)
        self.merged.on_progress(partition)
        self._on_table_progress()
        self.gate.progress.set()

    def _on_polled(self, partitions: Collection[Partition]) -> None:
        for partition in partitions:
            self.merged.loads.try_close(partition)
        self.sorted.on_polled(partitions)
        self.merged.on_progress(*partitions)
        self.deliver_waiting_records(DeliveryWaitReason.TABLES)

    def _ingest_records(self, at: InputPartition, run: RecordRun) -> None:
        """Queue records that were just polled, or that are reprocessed after an abort."""
        update = self.context.metrics.update
        update(metric_definitions.RECORDS_CONSUMED, len(run), run.topic, run.number)
        update(metric_definitions.RUNS_CONSUMED, 1, run.topic, run.number)
        for part in self.misrouted.split_out_special_records(run):
            self._enqueue_records(at, part)

    def _enqueue_records(self, at: InputPartition, run: RecordRun) -> None:
        # A paused agent's async calls do not start either.
        missing = self.schemas.request_missing_schemas(run)
        lacking: set[Hashable] = {*missing, *self._find_paused_agents(at)}
        queue = at.queue
        if queue:
            lacking |= queue[-1].lacking  # neither it nor its async calls may overtake that run
        queue.append(QueuedRecordRun(run, self.waits.get_arrival_time(), lacking))
        if not lacking:
            self._extract_times_and_start_calls(run)
        self.deliver_queued(at)

    def _find_paused_agents(self, at: InputPartition) -> set[bytes]:
        """Return a token for each paused agent that reads the partition ``at``.

        A queued batch of records is held back while its `QueuedRecordRun.lacking` contains any
        token. A paused agent's token has the form ``b"agent <name>"``, and is removed when the
        agent is resumed.
        """
        if self.context.is_shuffle_settling and not at.partition.topic.endswith(PENDING_SUFFIX):
            return {b"rescale"}  # Pending records cannot move once some of them are finished.
        if not self.paused:
            return set()
        readers = {cursor.owner for cursor in self.get_cursors(at.partition)}
        return {_encode_pause_token(agent) for agent in self.paused & readers}

    def set_paused_agents(self, agents: frozenset[str]) -> None:
        """Pause delivery to these agents, and resume it for all others."""
        resumed, self.paused = self.paused - agents, agents
        for agent in resumed:
            self._on_dependency_ready(_encode_pause_token(agent))
        self.deliver_waiting_records(DeliveryWaitReason.PAUSED)

    def _extract_times_and_start_calls(self, run: RecordRun) -> None:
        """Extract the event times of queued records, and start their async calls.

        The schemas of the records must already be known.
        """
        assign_event_times(run, self._times)
        self.calls.add_run(run)

    def _needs_backpressure(self, at: InputPartition, poll: PollThreadProtocol) -> bool:
        """Return whether to pause fetching a partition, because too many records are queued.

        A partition is paused only if its records may have to wait a long time, for example for
        a table to catch up (see `_LONG_HOLDS`). The limit on queued records applies to the total
        of all partitions.
        """
        flight = poll.flight
        if (
            at.held_by not in _LONG_HOLDS
            or self._compute_queue_usage(flight.records, flight.size_bytes) <= 1
        ):
            return False  # without scanning the queues, which may be thousands of small runs
        return (
            self._compute_total_queue_usage() - self._compute_queue_usage_of_records([at.queue[-1]])
            > 1
        )

    def _compute_queue_usage(self, records: int, size_bytes: int) -> float:
        """Return the fraction of the queue capacity that ``records`` and ``size_bytes`` take up.

        The queues have one limit for the record count and another for bytes. The larger of the
        two fractions is returned. A result above 1 means that a limit is exceeded.
        """
        settings = self.context.settings
        records_share = records / settings.in_flight_records
        return max(records_share, size_bytes / int(settings.in_flight_bytes)) / _HELD_SHARE

    def _compute_queue_usage_of_records(self, queued: Iterable[QueuedRecordRun]) -> float:
        """Return how much of the queue capacity these records use, where 1 means all of it."""
        runs = [each.run for each in queued]
        return self._compute_queue_usage(
            sum([len(run) for run in runs]), sum([run.size_bytes for run in runs])
        )

    def _compute_total_queue_usage(self) -> float:
        """Return the combined usage of all partition queues that may be blocked for long.

        A queue counts if it waits for one of the reasons in `_LONG_HOLDS`, such as a table
        that must catch up. These queues share one size limit. A result of 1 means that they
        have reached the limit.
        """
        return self._compute_queue_usage_of_records(
            [each for at in self.get_waiting_partitions(*_LONG_HOLDS) for each in at.queue]
        )

    def _pause_fetching(self, at: InputPartition, poll: PollThreadProtocol) -> None:
        """Pause fetching a partition if it has more than its fair share of the queued records.

        All partitions share one queue limit, so a partition whose records must wait could starve
        the others. The excess records of its latest poll are dropped, and fetched again later.
        """
        last = at.queue[-1]
        part = 1 / len(self.inbox.machine.committed_offsets) - self._compute_queue_usage_of_records(
            [*at.queue][:-1]
        )
        allowed = int(part / self._compute_queue_usage_of_records([last]) * len(last.run))
        if allowed >= len(last.run):
            return
        # Keep the first record, because its event time decides when the partition may continue.
        last.run, dropped = split_record_run(last.run, max(allowed, 1))
        poll.pause([at.partition])
        at.paused_at = Offset(last.run.offsets[-1] + 1)
        if dropped is not None:
            poll.mark_finished(at.partition, len(dropped), dropped.size_bytes)
            at.paused_at = Offset(dropped.offsets[0])
            at.progress.on_set_aside(dropped.offsets[-1])

    # -- in the queues --

    def get_waiting_partitions(self, *reasons: DeliveryWaitReason) -> list[InputPartition]:
        """Return the partitions whose queued records wait for any of the given reasons."""
        return [at for at in self.inputs.busy if at.held_by in reasons]

    def count_waiting_records(self) -> dict[str, int]:
        """Return how many records of each topic wait for a table, a merge or a sorter."""
        found = Counter(dict.fromkeys([*self.waits.waits, *self._graph.order.merges], 0))
        for at in [*self.inputs.busy]:
            if at.held_by is DeliveryWaitReason.TABLES:
                found[at.partition.topic] += at.queued_records
            elif self.merged.find_awaited_partition(at) is not None:
                found[at.partition.topic] += at.unfinished.count_records_before(
                    at.progress.reached
                )[0]
        for partition, sorter in self.sorted.sorters.items():
            found[partition.topic] += sorter.held
        return found

    def on_epoch_opened(self) -> None:
        """Reset the record and byte counters at the start of a transaction.

        If some records are suspected poison pills, also decide which records the transaction may
        read, so that a suspect is processed in isolation.
        """
        self.records = self.size_bytes = 0
        self.size_limiter.on_epoch_opened()
        self.waits.on_epoch_opened()
        self.merged.on_epoch_opened()
        self._order_gaps.check_plan(self.context)
        self.watch_positions()
        held = self.get_waiting_partitions(
            DeliveryWaitReason.SUSPECTS, DeliveryWaitReason.READERS, DeliveryWaitReason.EPOCH_SIZE
        )
        self._backlogged = {at.partition for at in held}
        # An epoch that is reserved for a record that the role forbids would block all other input.
        runs = [at.queue[0].run for at in held]
        allowed = filter(self.context.upgrade.count_processable_records, runs)
        self.isolation.plan_epoch({run.partition: Offset(run.offsets[0]) for run in allowed})

    def deliver_waiting_records(self, *reasons: DeliveryWaitReason) -> None:
        """Try again to deliver the queued records that wait for any of the given reasons."""
        for at in self.get_waiting_partitions(*reasons):
            self.deliver_queued(at)

    def deliver_queued(self, at: InputPartition) -> None:
        """Deliver a partition's queued records to its agents, up to the first that must wait.

        Also resume fetching the partition if backpressure paused it and there is room again.
        """
        while at.queue and self._split_off_deliverable_records(at):
            run = at.queue.popleft().run
            skipping = self.isolation.on_records_delivered(run, self._get_excluded_agents(run))
            if len(readers := self.get_cursors(at.partition)) > 1:
                if self.merged.find_input(at.partition) is None:
                    reader_lockstep.make_readers_wait_for_priority(at.partition, readers)
                if not (
                    self.isolation.is_searching(at.partition)
                    or self.misrouted.find_target_partition(run) is not None
                ):
                    reader_lockstep.start_lockstep_slice(at, run)
            self._push_to_cursors(at, run, skipping)
        self.merged.on_queue_changed(at.partition)
        if at.paused_at is not None and not (
            at.queue and self._compute_total_queue_usage() > 1 / 2
        ):
            offset, at.paused_at = at.paused_at, None
            self.resume_fetching({at.partition: offset})
        if at.held_by is DeliveryWaitReason.TABLES and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(
                _TABLE_CHECK_S, self._recheck_table_waits
            )

    def _split_off_deliverable_records(self, at: InputPartition) -> bool:
        """Separate the records that can be delivered now from the records that must wait.

        The batch at the head of the partition's queue is split before the first record that
        must wait. Both parts stay in the queue, in order. Return False if no record can be
        delivered yet.
        """
        first, tables = at.queue[0], DeliveryWaitReason.TABLES
        for reason, ready in self._reasons.items():
            if reason is tables is not first.held_by:
                continue
            first.held_by = reason
            records = ready(at)
            if not records:
                return False
            if records >= len(first.run.offsets):
                continue
            first.run, rest = split_record_run(first.run, records)
            if rest is not None:
                at.queue.insert(1, replace(first, run=rest, lacking={*first.lacking}))
        return True

    def _count_ready_for_tables(self, at: InputPartition) -> int:
        """Return how many records at the head of a partition's queue need not wait for a table.

        Records wait until the tables in their agent's ``after=`` have caught up.
        """
        first, topic = at.queue[0], at.partition.topic
        if first.lacking and topic in self._times and topic in self.waits.waits:
            return 0  # their times are not known yet
        return self.waits.count_deliverable(first.run, first.arrival)

    def _count_ready_for_agents(self, at: InputPartition) -> int:
        """Return 0 if an agent of the partition is paused, or is awaited during its set-up."""
        if self._find_paused_agents(at):
            return 0
        is_held = self.set_up_hold.try_hold(self.get_cursors(at.partition))
        return 0 if is_held else len(at.queue[0].run)

    def _count_ready_for_lockstep(self, at: InputPartition) -> int:
        """Return how many queued records to deliver now, so that no agent gets far ahead.

        If several agents read one partition, they get its records in slices. The next slice is
        delivered only when every agent has finished the previous one. Until then, the result is 0.
        """
        run, is_alone = at.queue[0].run, len(self.get_cursors(at.partition)) <= 1
        if self.isolation.is_searching(at.partition) or (is_alone and at.piece is None):
            return len(run)
        if self.misrouted.find_target_partition(run) is not None:
            return 1  # no agent reads it
        if at.piece is not None:
            return 0
        size = self.gate.pacer.choose_slice_size(at, probes_topic=self.context.mode.probes_topics)
        return min(size, self._count_same_recipients(run))

    def _on_table_progress(self) -> None:
        if self._timer is not None and not self._is_table_check_due:
            self._is_table_check_due = True
            asyncio.get_running_loop().call_soon(self._check_table_progress)

    def _check_table_progress(self) -> None:
        self._is_table_check_due = False
        self.deliver_waiting_records(DeliveryWaitReason.TABLES)

    def _recheck_table_waits(self) -> None:
        self._timer = None
        self.deliver_waiting_records(DeliveryWaitReason.TABLES)

    def _find_schema_waiters(self, schema: Hashable) -> list[Partition]:
        """Return the partitions whose queued records are waiting for ``schema`` to be fetched."""
        busy = self.inputs.busy
        return [at.partition for at in busy if any(schema in each.lacking for each in at.queue)]

    def _on_dependency_ready(self, schema: Hashable) -> None:
        for each in [each for at in self.inputs.busy for each in at.queue]:
            if schema in each.lacking:
                each.lacking.remove(schema)
                if not each.lacking:
                    self._extract_times_and_start_calls(each.run)
        self.deliver_waiting_records(DeliveryWaitReason.SCHEMAS)

    # -- out of the queues --

    def _push_to_cursors(
        self, at: InputPartition, run: RecordRun, skipping: Sequence[SubscriptionCursor] = ()
    ) -> None:
        """Deliver records to every subscription of their partition that is not in ``skipping``."""
        readers, policy = self.get_cursors(run.partition), self.isolation.policy
        cursors = [each for each in readers if each not in skipping] if skipping else readers
        rest: RecordRun | None = run
        while rest is not None:
            only = frozenset[str]()
            belongs_to = self.misrouted.find_target_partition(rest)
            if belongs_to is not None:
                run, rest = rest, None
            else:
                is_alone = len(readers) == 1
                most = (
                    self._count_records_before_skipped(rest)
                    if is_alone
                    else self._count_same_recipients(rest)
                )
                run, rest = split_record_run(rest, most)
                if run.headers is not None:
                    subscribers = self._find_possible_readers(run.partition)
                    only = resolve_recipients(run, 0, subscribers, self.context.upgrade.lineage)
                    pop_readers_header(run)
            if excluded := self._get_excluded_agents(run):
                owners = only or frozenset([each.owner for each in readers])
                only = owners - excluded or NOBODY
            exhausted_by = policy.get_exhausted_records(run.partition).get(
                Offset(run.offsets[0]), ()
            )
            batch = InFlightBatch(
                run, self.gate.attempt_id, len(cursors), only, frozenset(exhausted_by)
            )
            batch.belongs_to = belongs_to
            for cursor in cursors:
                cursor.push(batch)
            for cursor in skipping:
                cursor.done[run.partition] = batch.next_offset
            self.progress.on_records_delivered(at, run)
            at.undelivered.on_delivered(run.offsets[0])
            now_s = self._began_s[id(run)] = env.monotonic()
            self.gate.first_delivery_s = self.gate.first_delivery_s or now_s
            if not batch.readers_left:
                self.on_records_finished(run)

    def _find_possible_readers(self, partition: Partition) -> Collection[str]:
        """Return the agents that read a partition, or may be about to."""
        cursors = self.get_cursors(partition)
        if any(not (each.owner or each.readers) for each in cursors):
            return self.context.app.agents.keys()  # The stream was created outside of any agent.
        return self._graph.find_possible_readers(partition.topic).union(e.owner for e in cursors)

    def _get_excluded_agents(self, run: RecordRun) -> frozenset[str]:
        """Return the names of the agents that must skip the first record of ``run``.

        In a blue/green upgrade, an agent skips a record in two cases:

        - This version runs in shadow mode, and does not need the agent to build its tables.
        - The same agent of the other version dead-lettered the record.
        """
        upgrade = self.context.upgrade
        excluded = upgrade.policy.idle_agents
        if upgrade.left_out.get(run.partition):
            return excluded.union(find_skipping_agents(self.context, run, 0))
        return excluded

    def _count_same_recipients(self, run: RecordRun) -> int:
        """Count the records at the start of ``run`` that are addressed to the same agents."""
        return min(count_leading_same_recipients(run), self._count_records_before_skipped(run))

    def _count_records_before_skipped(self, run: RecordRun) -> int:
        """Return how many records at the start of ``run`` can be delivered as one batch.

        Some records need a batch of their own, because an agent may have to skip them. That is the
        case if a record has used up its retries, has no event time, or was dead-lettered by the
        other version of a blue/green upgrade. The count stops before the first such record. If
        ``run`` begins with such a record, the result is 1.
        """
        exhausted = self.isolation.policy.get_exhausted_records(run.partition)
        left_out = self.context.upgrade.left_out.get(run.partition, ())
        if not exhausted and not run.untimed and not left_out:
            return len(run)
        ending = (
            index
            for index, offset in enumerate(run.offsets)
            if offset in run.untimed or offset in exhausted or offset in left_out
        )
        return next(ending, len(run)) or 1

    def on_batch_finished(self, batch: InFlightBatch) -> None:
        """Handle a batch that all its readers have read."""
        self.size_limiter.on_records_finished(batch.run)
        self.on_records_finished(batch.run)
        at = self.inputs.get(batch.partition)
        if at is not None and at.held_by is DeliveryWaitReason.EPOCH_SIZE:
            self.deliver_queued(at)

    def on_records_finished(self, run: RecordRun) -> None:
        """Stop counting finished or dropped records towards the backpressure limit.

        Also request a commit if the epoch has reached its record or byte limit.
        """
        if self.poll is not None:
            self.poll.mark_finished(run.partition, len(run), run.size_bytes)
        self.sorted.release_soon(run.partition)
        began_s = self._began_s.pop(id(run), None)
        if began_s is not None:
            self.context.metrics.update(
                metric_definitions.RECORD_LATENCY, env.monotonic() - began_s
            )
        if not self.records:  # otherwise an idle worker checks for a commit a second later
            self.gate.progress.set()
        self.records += len(run)
        self.size_bytes += run.size_bytes
        settings, inbox = self.context.settings, self.inbox
        if self.records >= settings.commit_records and inbox.is_open:
            inbox.post(ev.CommitDue(ev.CommitReason.RECORDS))
        elif inbox.is_open and self.held_bytes(run.number) >= settings.commit_bytes:
            inbox.post(ev.CommitDue(ev.CommitReason.BYTES))
        at = self.inputs.get(run.partition)
        if at is not None and reader_lockstep.finish_lockstep_slice(
            at, run, self._read_s.get(run.topic, 0.0)
        ):
            self._read_s[run.topic] = env.monotonic()
            if not at.queue:
                self._backlogged.discard(at.partition)
            elif at.partition in self._backlogged:
                for cursor in self.get_cursors(at.partition):
                    cursor.was_idle = False  # It has only waited for the other readers.
            self.deliver_queued(at)

    # -- aborts, and partitions that come and go --

    def resume_fetching(self, offsets: Mapping[Partition, Offset]) -> None:
        """Resume fetching partitions at these offsets.

        Partitions that a blue/green upgrade has suspended stay suspended.
        """
        is_fetched = self.context.upgrade.should_consume_topic
        self.suspended.difference_update(offsets)
        self.suspend_fetching(
            {each: at for each, at in offsets.items() if not is_fetched(each.topic)}
        )
        offsets = {each: at for each, at in offsets.items() if each not in self.suspended}
        # Do not await: the poll thread may be in a revocation, which waits for later events.
        if offsets:
            poll = self.poll
            invariant(poll is not None, "INV-EPOCH-3: only a subscribed consumer is positioned")
            for partition in offsets.keys() & self.inputs.keys():
                self.inputs[partition].unfinished.truncate(offsets[partition])
                self.inputs[partition].progress.fetched_to = MIN_OFFSET
            started = cast("PollThreadProtocol", poll).start_at(self.sorted.rewind(offsets))
            self.inbox.spawn(self._wait_for_seek(started))

    def suspend_fetching(self, offsets: Mapping[Partition, Offset]) -> None:
        """Stop fetching the partitions in ``offsets``, each at the given offset.

        Records that were already polled are dropped if they are at or after that offset. A
        blue/green upgrade uses this method for the topics that this version must not read in its
        current role.
        """
        if not offsets:
            return
        if self.poll is not None:
            self.poll.pause(offsets)
        self.drop_queues(offsets)
        self.calls.drop_partitions(frozenset(offsets))
        for partition in offsets.keys() & self.inputs.keys():
            self.inputs[partition].unfinished.truncate(offsets[partition])
        self.suspended.update(offsets)

    def start_fetching(self, offsets: Mapping[Partition, Offset]) -> None:
        """Start fetching partitions at the given offsets. Skip partitions that are being read."""
        paused = {each for each, at in self.inputs.items() if at.paused_at is not None}
        read = self.progress.fetched_partitions | paused
        self.resume_fetching({each: at for each, at in offsets.items() if each not in read})

    async def _wait_for_seek(self, started: Coroutine[Any, Any, int]) -> None:
        try:
            await started
        except Unreachable:
            # The poll thread no longer answers once the worker has left the group.
            if not self.inbox.stopped.is_set():
                raise

    def on_abort(self, ended: EpochEnded) -> None:
        """Empty all queues after an abort. `requeue_uncommitted` refills them afterwards."""
        del ended
        self.waits.on_abort()
        self.gate.pacer.on_abort()
        self.set_up_hold.on_abort(self.gate.cursors)
        self.isolation.clear_plan()
        for at in [*self.inputs.busy]:
            self._clear_queue(at)

    def requeue_uncommitted(self) -> None:
        """After an abort, queue the uncommitted records again for reprocessing.

        Some partitions may have to wait a long time, for example for a sink or a paused agent.
        To save memory, their records are not queued. Those partitions are paused, and their
        records are fetched from Kafka again later.
        """
        poll = self.poll
        if poll is None:
            return
        suspected = self.isolation.policy.partitions_with_failing_records
        for at in [*self.inputs.busy]:
            if at.is_held_by_sink or at.partition in suspected or self._find_paused_agents(at):
                at.paused_at = None
                poll.pause([at.partition])
            elif at.partition in poll.started_partitions or at.paused_at is not None:
                for run in at.unfinished.get_record_runs(at.paused_at):
                    poll.mark_finished(run.partition, -len(run), -run.size_bytes)
                    self._ingest_records(at, run)

    def drop_queues(self, partitions: Iterable[Partition]) -> None:
        """Drop the queues of partitions. Their records are fetched again after the next seek."""
        for at in [self.inputs[each] for each in partitions if each in self.inputs]:
            at.cancel_retry_timer()
            at.progress.restart(env.monotonic())
            at.paused_at = None
            self._clear_queue(at)

    def _clear_queue(self, at: InputPartition) -> None:
        at.piece = None
        queue, at.queue = at.queue, deque()
        self.merged.on_queue_changed(at.partition)
        for queued in queue:
            self.on_records_finished(queued.run)

    def drop_partitions(self, partitions: frozenset[Partition]) -> None:
        """Stop reading partitions that this worker lost, and drop their queues and async calls.

        `TaskManager.close` removes the rest of their state.
        """
        if self.poll is not None:
            self.poll.pause(partitions)
        self.drop_queues(partitions)
        self.calls.drop_partitions(partitions)
        self.sorted.drop_partitions(partitions)
        self.suspended.difference_update(partitions)
        for partition in partitions:
            self.context.metrics.remove_gauges(topic=partition.topic, partition=partition.number)
