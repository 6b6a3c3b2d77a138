"""Determines and stores where the initial load of each followed partition ends.

`decisions.progress.initial_load` says what belongs to a load.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.decisions.commit.state_machine_events import PartitionStartPosition
from onceflow.decisions.order.sort_state import get_source_id
from onceflow.decisions.progress.initial_load import OPEN, InitialLoad
from onceflow.decisions.progress.tracker import Scope, Target
from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.ordering.input_merge import UNKNOWN_HEAD_MS, MergedInput
from onceflow.environment import env
from onceflow.ids import Partition

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.execution.input_partition import InputPartitions
    from onceflow.engine.ordering.progress_poller import ProgressPoller


def read_initial_load(records: MetadataRecords, partition: Partition) -> InitialLoad:
    end = records.get(kinds.INITIAL_LOAD, partition) or 0
    sources = records.get(kinds.LOAD_SOURCES, partition)
    return InitialLoad(end, source_ends=dict(sources or ()))


@dataclass(eq=False)
class InitialLoads:
    """The initial loads of this worker's partitions. They are stored, so they survive a crash."""

    clients: KafkaClients
    backup: OffsetBackup
    poller: ProgressPoller
    inputs: InputPartitions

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
                self._store(partition, load)
            load.since_s, self.inputs[partition].progress.load = env.monotonic(), load
            self.try_close(partition)

    def _list_inputs(self, topic: str) -> list[Partition]:
        is_written = self.poller.get_scope(topic) is Scope.UPSTREAM
        return self.poller.build_upstream(Target(topic)).inputs if is_written else []

    def _store(self, partition: Partition, load: InitialLoad) -> None:
        stored = read_initial_load(self.backup.store.snapshot, partition)
        if load.source_ends or stored.source_ends:
            ends = sorted(load.source_ends.items())
            self.backup.store.put(kinds.LOAD_SOURCES, partition, ends)
        if load.source_ends or load.end != stored.end:
            self.backup.store.put(kinds.INITIAL_LOAD, partition, load.end)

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
            batches = [e for cursor in table.cursors for e in cursor.list_unfinished_batches()]
            for each in (*batches, *at.queue):
                each.run.merge_times = None
            table.wake_readers()
        return True
