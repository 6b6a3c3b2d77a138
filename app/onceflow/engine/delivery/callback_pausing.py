"""Pauses callbacks while their rows cannot be written.

That is the case while a sink is down or a rejected row awaits its retry, and while older rows wait
in a rows topic. A worker looks for such rows whenever it takes over a task. They can be in any
partition, because the topic is partitioned by the table's encoded key, which need not be the key of
the input. If the task's last owner sent all rows through that topic, the pause also lasts until the
outboxes have delivered them; see `callback_routes`.

The pause covers one *part* of the application in one task: all that is connected with the callback
through topics, tables or sinks. Its callbacks pause, and so do the inputs that could overtake them:
those that update a table with a callback, and those whose agents write to the same sinks.

Each retry of a row aborts the transaction. If the tasks took turns at that, nothing else would ever
commit. So after such an abort the part *yields* in all tasks, until other aborted input commits.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from onceflow.decisions.dataflow import AGENT, Part
from onceflow.decisions.retry_turns import RetryTurns
from onceflow.engine.clients.unread_record_detection import EndOffsetTracker
from onceflow.engine.delivery.callback_routes import OutboxBarrier
from onceflow.engine.delivery.paused_partitions import Pause, TableCallbacks
from onceflow.engine.execution.commit_event_queue import CommitEventInbox, EpochEnded, EpochListener
from onceflow.engine.ordering.on_demand_poller import OnDemandPoller
from onceflow.engine.topology.agent_inspection import get_topic_names
from onceflow.environment import env
from onceflow.ids import MIN_OFFSET, Partition, TaskId
from onceflow.kafka.committed_offsets import OffsetReadConsistency
from onceflow.limits import RETRY_BACKOFF_S_MAX

if TYPE_CHECKING:
    from onceflow.decisions.commit.state_machine_events import PartitionStartPosition
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.delivery.callback_row_batch import CallbackRowBatch
    from onceflow.engine.delivery.outbox_sinks import OutboxSinks
    from onceflow.engine.delivery.paused_partitions import SinkPausedPartitions
    from onceflow.engine.event_time.window_and_timer_callbacks import CallbackBatch
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
    from onceflow.engine.tasks.task_manager import TaskManager
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

_POLL_S: Final = 0.1
"""The default commit interval, with which other workers publish their progress."""

_YIELD_S: Final = 0.25
"""How long a part yields if no other input was aborted. Other callbacks may be due meanwhile."""


class _Yield(NamedTuple):
    """A pause that ends with the first commit past one of ``offsets``."""

    offsets: Mapping[Partition, int]
    end: Callable[[], None]


@dataclass(eq=False)
class CallbackPauser(EpochListener):
    """Decides which callbacks and input partitions pause for the rows of callbacks."""

    context: WorkerContext
    clients: KafkaClients
    state: StatefulOperatorRegistry
    graph: DataflowGraph
    tasks: TaskManager
    paused: SinkPausedPartitions
    inbox: CommitEventInbox
    outboxes: OutboxSinks

    def __post_init__(self) -> None:
        self._awaited: dict[Partition, dict[Partition, int]] = {}
        """The offsets whose commit a task waits for, by its partition of their rows topic."""
        self._barriers: dict[Partition, OutboxBarrier] = {}
        """What a task waits for after those offsets, by its partition of a rows topic."""
        self._failed_tables: dict[str, int] = {}
        """The tables with a failure in this transaction, and their partition counts."""
        self._yields: dict[str, _Yield] = {}
        self._turns = RetryTurns()
        self._markers = EndOffsetTracker(self.clients)
        self._poller = OnDemandPoller(self.context, self.inbox, self._poll_offsets, _POLL_S)

    def _map_rows_topics(self) -> dict[str, str]:
        """Map each rows topic to the name of its table."""
        tables = self.state.list_tables()
        return {each.rows.get_topic_name(): each.name for each in tables if each.rows is not None}

    def _find_part_of_table(self, table: str) -> Part:
        agents: dict[str, Any] = dict(self.context.app.agents)
        sink_ids = {AGENT + name: each.sink_ids for name, each in agents.items()}
        first = {sink: name for name, own in sink_ids.items() for sink in own}
        links = [(name, first[sink]) for name, own in sink_ids.items() for sink in own]
        return self.graph.flow.find_part(table, links)

    def build_pause(self, task: TaskId, rows_topic: str) -> Pause:
        """Return the callbacks and inputs of a task that pause for the rows of one table."""
        return self.build_table_pause(task, self._map_rows_topics()[rows_topic])

    def build_input_pause(self, partition: Partition) -> Pause:
        """Return a partition, with the callbacks that produce its records if it holds rows."""
        if partition.topic not in self._map_rows_topics():
            return frozenset({partition})
        task = TaskId(self.context.topology.partition_counts[partition.topic], partition.number)
        return self.build_pause(task, partition.topic)

    def build_table_pause(self, task: TaskId, name: str) -> Pause:
        """Return the callbacks and inputs of a task that pause with the callback of a table."""
        agents: dict[str, Any] = dict(self.context.app.agents)
        part = self._find_part_of_table(name)
        rows_topics = self._map_rows_topics().keys() & part.topics
        writers = [({*get_topic_names(e.channel)}, e.sink_ids) for e in agents.values()]
        sinks = {sink for read, own in writers if read & rows_topics for sink in own}
        topics = rows_topics.union(*(read for read, own in writers if own & sinks))
        tables = [each for each in self.state.list_tables() if each.name in part.tables]
        for table in tables:
            if table.closes_windows():
                topics |= self.graph.get_topics_that_update_table(table)
        inputs = self.tasks.open[task].partitions if task in self.tasks.open else ()
        own = [each for each in tables if TaskId(each.partition_count, task.number) == task]
        callbacks = [TableCallbacks(task.number, each.name) for each in own]
        return frozenset([*callbacks, *(each for each in inputs if each.topic in topics)])

    def pause_for(self, batch: CallbackRowBatch, for_s: float) -> None:
        """Pause the callback of a row for a backoff. The caller must abort the transaction."""
        self.pause_callback(batch.callback, for_s)

    def pause_callback(self, batch: CallbackBatch, for_s: float) -> None:
        """Pause a callback for a backoff. The caller must abort the transaction.

        A slow attempt holds up the whole worker. So retries take turns, and leave as much time
        between them for other work.
        """
        table = batch.table
        self._failed_tables[table.name] = table.partition_count
        if TableCallbacks(batch.number, table.name) not in self.paused.callbacks:
            task = TaskId(table.partition_count, batch.number)
            for_s = max(for_s, self._reserve_turn_s(batch))
            self.paused.pause_for(self.build_table_pause(task, table.name), for_s)

    def _reserve_turn_s(self, batch: CallbackBatch) -> float:
        """Return the time until the turn of a failed callback's retry."""
        if batch.suspended_s is None or self.context.mode.outage_failures_max is not None:
            return 0.0
        now_s = env.monotonic()
        return self._turns.reserve(batch.table.name, now_s - batch.suspended_s, now_s)

    async def take_over(self, starts: Mapping[Partition, PartitionStartPosition]) -> None:
        """Pause the callbacks of the new tasks until they can overtake no older row."""
        for each in starts:
            self._barriers.pop(each, None)
        topics = self._map_rows_topics().keys()
        barriers = await self._create_barriers(starts)
        context, awaited = self.context, dict[Partition, int]()
        read = {
            each: starts[each].offset
            for each in sorted(starts)
            if each.topic in topics and context.upgrade.should_consume_topic(each.topic)
        }
        if read and not context.upgrade_policy.is_shadow:
            awaited = await self._find_ends_of_rows(read)
        self._barriers |= barriers
        for each in sorted(starts):
            ends = {p: at for p, at in awaited.items() if p.topic == each.topic}
            if ends or each in self._awaited or each in barriers:
                self._awaited[each] = ends
        for task in self.tasks.open.values():
            for cause in sorted(task.partitions & self._awaited.keys()):
                pause = self.build_pause(task.id, cause.topic)
                fetched = (p for p in task.partitions if p not in starts or p.topic in topics)
                self.paused.pin(cause, pause.difference(fetched))
        if self._awaited:
            self._poller.request()

    async def _create_barriers(
        self, starts: Mapping[Partition, PartitionStartPosition]
    ) -> dict[Partition, OutboxBarrier]:
        """Return barriers for the partitions of rows topics whose rows change their route."""
        context, routes = self.context, self.outboxes.callback_routes
        topics = {*self._map_rows_topics()}
        writers = {
            topic: found
            for topic in sorted(topics.intersection(each.topic for each in starts))
            if (found := self.outboxes.list_writers_of(topic))
        }
        if writers and routes.backup.is_enabled:
            await routes.backup.read_metadata()
        barriers, is_active = dict[Partition, OutboxBarrier](), not context.upgrade_policy.is_shadow
        for topic, found in writers.items():
            every = [Partition(topic, n) for n in range(context.topology.partition_counts[topic])]
            ends, barrier = await self.clients.admin.fetch_end_offsets(every), OutboxBarrier(found)
            for each in every:
                if each in starts and routes.take_over(
                    each,
                    starts[each].last_owner if is_active else None,
                    has_had_rows=is_active and any(ends.values()),
                ):
                    barriers[each] = barrier
        return barriers

    async def _poll_barriers(self) -> None:
        for barrier in dict.fromkeys(self._barriers.values()):
            topics = {p.topic for p, each in self._barriers.items() if each is barrier}
            has_queued_rows = any(p.topic in topics for at in self._awaited.values() for p in at)
            if topics and not has_queued_rows and await barrier.is_passed():
                for partition in [p for p, each in self._barriers.items() if each is barrier]:
                    del self._barriers[partition]
                    self.outboxes.callback_routes.record(partition)
        self._resume_tasks({})

    async def _find_ends_of_rows(self, own: Mapping[Partition, int]) -> dict[Partition, int]:
        """Return where the waiting rows end, in all partitions of the topics of ``own``."""
        counts, topics = self.context.topology.partition_counts, {each.topic for each in own}
        others = {Partition(each, n) for each in topics for n in range(counts[each])} - own.keys()
        starts = {**own, **await self._read_offsets(others)}
        ends = await self.clients.admin.fetch_end_offsets(starts)
        # A single offset is the transaction marker after the last row.
        ranges = {p: range(at, ends[p]) for p, at in starts.items() if ends[p] > at + 1}
        # The other partitions are not read, because their owners may delete records meanwhile.
        found = {each: ends[each] - 1 for each in ranges if each in others}
        await self.tasks.backfill.read_ranges(
            {each: ranges[each] for each in ranges if each in own},
            lambda run: found.update({run.partition: run.offsets[-1] + 1}),
        )
        return found

    async def _read_offsets(self, partitions: set[Partition]) -> dict[Partition, int]:
        if not partitions:
            return {}
        found = await self.clients.read_offsets(partitions, OffsetReadConsistency.LATEST)
        return {each: found[each].offset or 0 for each in sorted(partitions)}

    async def _poll_offsets(self) -> bool:
        """Look for the commits of other workers. Return False, so that a long wait polls less."""
        if offsets := await self._read_offsets(set[Partition]().union(*self._awaited.values())):
            await self._markers.fetch_end_offsets(offsets)
        skip = self._markers.skip_offsets_without_records
        self._resume_tasks({each: skip(each, at) for each, at in offsets.items()})
        await self._poll_barriers()
        if self._awaited:
            self._poller.request()
        return False

    def _resume_tasks(self, committed: Mapping[Partition, int]) -> None:
        if not self._awaited:
            return
        owned = {each for task in self.tasks.open.values() for each in task.partitions}
        self._barriers = {p: each for p, each in self._barriers.items() if p in owned}
        for cause, ends in [*self._awaited.items()]:
            left = {p: end for p, end in ends.items() if committed.get(p, MIN_OFFSET) < end}
            self._awaited[cause] = left
            if not (left or cause in self._barriers) or cause not in owned:
                del self._awaited[cause]
                self.paused.unpin(cause)

    def on_commit(self, ended: EpochEnded) -> None:
        self._resume_tasks(ended.offsets)
        for table, each in [*self._yields.items()]:
            if any(ended.offsets.get(p, at + 1) > at for p, at in each.offsets.items()):
                self._yields.pop(table).end()

    def on_abort(self, ended: EpochEnded) -> None:
        while self._failed_tables:
            self._yield_to_other_parts(*self._failed_tables.popitem(), ended)
        self.paused.include_idle_partitions()

    def _yield_to_other_parts(self, table: str, count: int, ended: EpochEnded) -> None:
        tasks = [TaskId(count, n) for n in range(count) if TaskId(count, n) in self.tasks.open]
        pause: Pause = frozenset().union(*(self.build_table_pause(each, table) for each in tasks))
        own = self._find_part_of_table(table).topics  # These may wait for the paused inputs.
        aborted = {
            at.partition: ended.offsets.get(at.partition, MIN_OFFSET)
            for at in ended.inputs
            if at.partition.topic not in own and not at.is_held_by_sink and at.held_by is None
        }
        if aborted:
            end = self.paused.pause_for(pause, RETRY_BACKOFF_S_MAX)
            self._yields[table] = _Yield(aborted, end)
        elif len({each.number for each in self.paused.callbacks if each in pause}) > 1:
            self.paused.pause_for(pause, _YIELD_S)
