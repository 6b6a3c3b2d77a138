"""Determines where the initial load of each followed partition ends, and who waits for it.

`decisions.progress.initial_load` says what belongs to a load. `tasks.table_backfill` writes the
first values. Only a partition that is merged with another needs them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.decisions.commit.state_machine_events import PartitionStartPosition
from onceflow.decisions.dataflow import AGENT, CALLBACK, Access
from onceflow.decisions.order.order_plan import RecordOrder
from onceflow.decisions.order.sort_state import get_source_id
from onceflow.decisions.progress.initial_load import BACKLOG, OPEN, InitialLoad
from onceflow.decisions.progress.tracker import Scope, Target
from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.ordering.input_merge import UNKNOWN_HEAD_MS, MergedInput
from onceflow.environment import env
from onceflow.ids import Partition

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.input_partition import InputPartition, InputPartitions
    from onceflow.engine.ordering.progress_poller import ProgressPoller
    from onceflow.engine.topology.dataflow_graph import DataflowGraph


def read_initial_load(records: MetadataRecords, partition: Partition) -> InitialLoad:
    end = records.get(kinds.INITIAL_LOAD, partition) or 0
    sources = records.get(kinds.LOAD_SOURCES, partition)
    is_pending = end not in (0, BACKLOG) and records.get(kinds.FIRST_VALUES, partition) == []
    return InitialLoad(end, needs_first_values=is_pending, source_ends=dict(sources or ()))


def read_replayed_load(records: MetadataRecords, partition: Partition, offset: int) -> InitialLoad:
    """Return the load that the application had yet to finish at ``offset``."""
    load = read_initial_load(records, partition)
    match records.get(kinds.FIRST_VALUES, partition):
        case [start, end] if offset <= start and not load.end:
            return InitialLoad(end, needs_first_values=True, source_ends=load.source_ends)
        case _:
            return load if load.end > 0 else InitialLoad()


@dataclass(eq=False)
class InitialLoads:
    """The initial loads of this worker's partitions. They are stored, so they survive a crash."""

    context: WorkerContext
    clients: KafkaClients
    backup: OffsetBackup
    poller: ProgressPoller
    inputs: InputPartitions
    graph: DataflowGraph

    def __post_init__(self) -> None:
        self._pending: dict[Partition, InputPartition] = {}
        """The partitions that need first values if they are merged, and perhaps lost ones."""
        self._stored: dict[Partition, InputPartition] = {}
        """The partitions whose loads this worker has stored, and perhaps lost ones."""

    async def take_over(
        self,
        starts: Mapping[Partition, PartitionStartPosition],
        followed: Collection[str],
        partition_counts: Mapping[str, int],
    ) -> None:
        """Begin the loads of the partitions that are read for the first time; resume the others."""
        partitions = sorted([each for each in starts if each.topic in followed])
        new = {each: self._list_inputs(each.topic) for each in partitions if starts[each].is_new}
        siblings = {
            topic: [Partition(topic, each) for each in range(partition_counts[topic])]
            for topic in {each.topic for each in new}
        }
        wanted = sorted(set[Partition]().union(*new.values(), *siblings.values()))
        ends = await self.clients.admin.last_stable_offsets(wanted) if wanted else {}
        self._forget_lost_partitions()
        for partition in partitions:
            load = read_initial_load(self.backup.store.snapshot, partition)
            if partition in new:
                sources = {get_source_id(each): ends[each] for each in new[partition]}
                load = InitialLoad(OPEN, source_ends=sources)
                if not any(sources.values()):
                    is_empty = all(
                        ends[each] <= (starts[each].offset if each in new else 0)
                        for each in siblings[partition.topic]
                    )
                    load = InitialLoad(ends[partition], is_undecided=is_empty)
                load.needs_first_values = load.extends_to(starts[partition].offset)
                self._store(partition, load)
            offset = starts[partition].offset  # It is negative in the backlog of a rescale.
            load.needs_first_values &= offset >= 0 and load.extends_to(offset)
            self.resume(partition, load)

    def resume(self, partition: Partition, load: InitialLoad) -> None:
        """Continue a partition with a load."""
        load.since_s = env.monotonic()
        self.inputs[partition].progress.load = load
        self._pending.pop(partition, None)
        if load.needs_first_values:
            self._pending[partition] = self.inputs[partition]
        self.try_close(partition)

    def _forget_lost_partitions(self) -> None:
        """An uncommitted record of this worker must not reopen a load that another has finished."""
        for partition in [p for p, at in self._stored.items() if self.inputs.get(p) is not at]:
            del self._stored[partition]
            self.backup.store.withdraw(kinds.INITIAL_LOAD, partition)
            self.backup.store.withdraw(kinds.LOAD_SOURCES, partition)
            self.backup.store.withdraw(kinds.FIRST_VALUES, partition)
        self._pending = {p: at for p, at in self._pending.items() if self.inputs.get(p) is at}

    def _list_inputs(self, topic: str) -> list[Partition]:
        is_written = self.poller.get_scope(topic) is Scope.UPSTREAM
        return self.poller.build_upstream(Target(topic)).inputs if is_written else []

    def _store(self, partition: Partition, load: InitialLoad) -> None:
        store = self.backup.store
        stored = read_initial_load(store.snapshot, partition)
        self._stored[partition] = self.inputs[partition]
        if load.source_ends or stored.source_ends:
            store.put(kinds.LOAD_SOURCES, partition, sorted(load.source_ends.items()))
        if load.source_ends or load.end != stored.end:
            store.put(kinds.INITIAL_LOAD, partition, load.end)
        if load.needs_first_values or (store.get(kinds.FIRST_VALUES, partition) and not load.end):
            store.put(kinds.FIRST_VALUES, partition, [])

    def try_close(self, partition: Partition) -> None:
        """Give an open load its end, once the sources have forwarded their first input."""
        load = self.inputs[partition].progress.load
        if load.end == OPEN and (end := self._find_end(partition, load.since_s)) is not None:
            load.end = end
            self._store(partition, load)

    def _find_end(self, partition: Partition, since_s: float) -> int | None:
        return self.poller.find_end(partition, self.poller.get_scope(partition.topic), since_s)

    def try_decide(self, table: MergedInput, record_ms: int, arrived_s: float) -> bool:
        """Decide on a table that was empty at the first start, before a stream's first record.

        A table that has been filled since is loaded too, if it begins after that record. Return
        False while this is unknown.
        """
        at = self.inputs[table.partition]
        load = at.progress.load
        if not load.is_undecided:
            return load.end != OPEN
        first_ms = table.find_head_ms(arrived_s) if load.first_ms is None else load.first_ms
        end = self._find_end(table.partition, arrived_s)
        if first_ms == UNKNOWN_HEAD_MS or end is None:
            return False
        load.is_undecided = False
        if at.unfinished.committed_ms is None and first_ms > record_ms:
            load.end = end
            load.needs_first_values = True
            self._pending[table.partition] = at
            self._store(table.partition, load)
        return True

    # -- first values --

    def is_looked_up(self, table: str) -> bool:
        """Return whether a callback, or an agent that is merged with it, uses a table."""
        orders = self.graph.order.agents
        ordered = {AGENT + name for name, e in orders.items() if e is not RecordOrder.ARRIVAL}
        users = self.graph.flow.get_processors(Access.USES, table)
        return any(each in ordered or each.startswith(CALLBACK) for each in users)

    def _is_awaited(self, partition: Partition) -> bool:
        return (
            partition in self._pending
            and partition.topic in self.graph.order.merged_topics
            and self.context.upgrade.should_consume_topic(partition.topic)
        )

    def list_awaited_loads(self) -> list[Partition]:
        """Return the partitions whose first values are needed, and can be read."""
        self._forget_lost_partitions()
        closed = [each for each, at in self._pending.items() if at.progress.load.end != OPEN]
        return [*filter(self._is_awaited, closed)]

    def finish(self, partition: Partition, start: int) -> None:
        """End a load whose first values are committed. No record is applied before this commits."""
        at = self._pending.pop(partition)
        self.backup.store.put(kinds.FIRST_VALUES, partition, [start, at.progress.load.end])
        self.backup.store.put(kinds.INITIAL_LOAD, partition, 0)
        at.progress.load = InitialLoad()

    def find_awaited_table(self, partition: Partition) -> Partition | None:
        """Return a followed partition whose tables must be prepared before ``partition`` is read.

        Missed records hold up their whole task, or all tasks if a global table lacks them.
        """
        for each, is_global in self.inputs.backfilling.items():
            if is_global or each.number == partition.number:
                return each
        if not self._pending:
            return None
        plan = self.graph.order
        peers = [
            Partition(topic, partition.number)
            for topic in sorted(self.graph.followed_topics)
            if topic in plan.peers.get(partition.topic, ())
            or topic in plan.waits.get(partition.topic, ())
        ]
        return next(filter(self._is_awaited, peers), None)
