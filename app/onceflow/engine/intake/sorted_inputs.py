"""Runs the sorters of a worker: feeds them, polls their sources, and commits their states."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, MutableMapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

from msgspec import structs

from onceflow.decisions.commit.offset_metadata_codec import (
    CommitMarker,
    CommittedOffset,
    parse_marker,
)
from onceflow.decisions.commit.state_machine_effects import PositionToCommit
from onceflow.decisions.order.sort_state import SortState
from onceflow.decisions.order.source_progress import (
    QUIET_S,
    PartitionSnapshot,
    Poll,
    SourceProgress,
)
from onceflow.engine.clients.worker_context import wall_ms
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.engine.execution.input_partition import DeliveryWaitReason, InputPartition
from onceflow.engine.intake.on_demand_poller import OnDemandPoller
from onceflow.engine.intake.partition_sorter import PartitionSorter
from onceflow.engine.intake.sort_buffer import SortBuffer, has_sort_keys
from onceflow.environment import env
from onceflow.ids import Offset, Partition
from onceflow.kafka.committed_offsets import OffsetReadConsistency
from onceflow.kafka.records import RecordRun

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.intake.intake_protocol import InputQueues
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

_POLL_INTERVAL_S: Final = 0.05
"""Half of the default commit interval, with which the sources publish their progress."""

_RUNS_AHEAD: Final = 2
"""How many full runs of a sorted partition may wait for its agents."""


class SortedInputs(EpochListener):
    """The partitions whose records pass through a `PartitionSorter` before they are queued.

    Attributes:
        ahead: The source partitions that are paused, because their records would only be held.
        on_progress: Tells the merges that a partition may have a new head.
        waits_for_producers: False if no further input is expected, as in a test.
        waits_for_sources: False in a replay that reads the repartition topics as recorded.
    """

    def __init__(self, intake: InputQueues, graph: DataflowGraph, clients: KafkaClients) -> None:
        self._intake, self._graph, self._clients = intake, graph, clients
        self._context = intake.context
        self.sorters: dict[Partition, PartitionSorter] = {}
        self.on_progress: Callable[[Partition], None]
        self.ahead: set[Partition] = set()
        self.waits_for_producers = self.waits_for_sources = True
        self.poller = OnDemandPoller(intake.context, intake.inbox, self._poll, _POLL_INTERVAL_S)
        self.committed: dict[Partition, SortState] = {}
        self._progress: dict[str, SourceProgress] = {}
        self._snapshots: Mapping[Partition, PartitionSnapshot] = {}
        self._committing: dict[Partition, SortState | None] = {}

    # -- records --

    def get_sorter(self, partition: Partition) -> PartitionSorter:
        """Return the sorter of an owned partition, which is created on first use."""
        if partition not in self.sorters:
            offset = self._intake.inbox.machine.committed_offsets[partition]
            self._create_sorter(partition, SortState(offset, offset, ()))
            self.sorters[partition].advance(self._intake.inputs[partition].fetched_to)
        return self.sorters[partition]

    def _create_sorter(self, partition: Partition, state: SortState) -> None:
        directory = Path(self._context.app.conf.appdir)
        self.sorters[partition] = PartitionSorter(
            partition,
            state,
            lambda: SortBuffer(directory, self._get_memory_bytes),
            self._intake.inputs[partition].unfinished.get_record_runs(),
        )
        self._intake.watch_positions()

    def _get_memory_bytes(self) -> int:
        shared_bytes = int(self._context.settings.in_flight_bytes) // max(1, len(self.sorters))
        return env.limit("sort_buffer_bytes", shared_bytes)

    def try_hold(self, run: RecordRun) -> bool:
        """Give polled records to their sorter, and return False if they need none."""
        has_keys = run.topic in self._graph.sortable and has_sort_keys(run)
        if not (has_keys or run.partition in self.sorters):
            return False
        self.get_sorter(run.partition).add_run(run)
        self.poller.request()
        return True

    def release_soon(self, partition: Partition) -> None:
        """Pass on what a partition's sorter can release, once the caller has finished its step."""
        if partition in self.sorters:
            asyncio.get_running_loop().call_soon(self._release_or_fail, partition)

    def _release_or_fail(self, partition: Partition) -> None:
        try:
            self._release(partition)
        except Exception as error:  # noqa: BLE001 - loop root
            self._context.fail(error)

    def _release(self, partition: Partition) -> None:
        intake, sorter = self._intake, self.sorters.get(partition)
        poll, size = intake.poll, self._context.settings.run_records
        if poll is None or sorter is None:
            return
        while (
            partition in poll.started_partitions
            and poll.flight.get_in_flight(partition)[0] < _RUNS_AHEAD * size
            and not (poll.flight.is_full() and poll.flight.get_in_flight(partition)[0])
            and (run := sorter.pop_run(size)) is not None
        ):
            poll.mark_finished(partition, -len(run), -run.size_bytes)
            intake.accept_run(run, poll)
        self.on_progress(partition)

    def rewind(self, offsets: Mapping[Partition, Offset]) -> dict[Partition, int]:
        """Continue the partitions at ``offsets``, and return the offsets to fetch from."""
        found = dict[Partition, int](offsets)
        for partition in sorted(offsets.keys() & self.sorters.keys()):
            self.sorters[partition].rewind(offsets[partition])
            found[partition] = self.sorters[partition].read
            self.release_soon(partition)
        return found

    def count_deliverable(self, at: InputPartition) -> int:
        """Return 0 if ``at`` is a source that is too far ahead, or else its first run's length."""
        is_awaited = at.partition.topic in self._intake.gate.awaited_topics
        return 0 if at.partition in self.ahead and not is_awaited else len(at.queue[0].run)

    # -- the progress of the sources --

    def _list_stages(self, topic: str) -> list[list[Partition]]:
        counts, sources = (
            self._context.topology.partition_counts,
            sorted(self._graph.origins.get(topic, ())),
        )
        stage = [Partition(each, n) for each in sources for n in range(counts.get(each, 0))]
        is_chained = len(sources) == 1 and sources[0] in self._graph.sortable
        return [*(self._list_stages(sources[0]) if is_chained else ()), *filter(None, [stage])]

    def _get_quiet_s(self, topic: str) -> float:
        if self._context.is_bounded or not self.waits_for_producers:
            return 0
        declared = self._context.topology.idle_timeouts.get(topic)
        return QUIET_S if declared is None else declared.idle_after_ms / 1000

    async def _poll(self) -> bool:
        sorters, before = {**self.sorters}, self._snapshots
        stages = {topic: self._list_stages(topic) for topic in sorted({e.topic for e in sorters})}
        sources = {each for chain in stages.values() for stage in chain for each in stage}
        written = {p: max(e.read, before[p].end if p in before else 0) for p, e in sorters.items()}
        poll = Poll(env.monotonic(), wall_ms(), written)
        snapshots = self._snapshots = await self._fetch_snapshots(sources.union(sorters))
        ahead = set[Partition]()
        for topic, chain in stages.items():
            if topic not in self._progress or self._progress[topic].stages != chain:
                self._progress[topic] = SourceProgress(chain, self._get_quiet_s)
            bounds = self._progress[topic].add_poll(poll, snapshots)
            ahead |= self._progress[topic].find_sources_ahead(
                self._context.settings.in_flight_records
            )
            for partition in [each for each in sorters if each.topic == topic]:
                sorters[partition].add_bounds(snapshots[partition].end, bounds)
                self._release(partition)
        # The slowest source could be waiting for a merged one.
        self.ahead = {each for each in ahead if each.topic not in self._graph.order.merges}
        self._intake.deliver_waiting_records(DeliveryWaitReason.AHEAD)
        if self.ahead or any(each.held for each in self.sorters.values()):
            self.poller.request()
        return snapshots != before

    async def _fetch_snapshots(self, wanted: set[Partition]) -> dict[Partition, PartitionSnapshot]:
        if not wanted:
            return {}
        committed = await self._clients.read_offsets(wanted, OffsetReadConsistency.LATEST)
        ends = await self._clients.admin.fetch_end_offsets(wanted)
        return {each: self._build_snapshot(each, committed[each], ends[each]) for each in wanted}

    def _build_snapshot(
        self, partition: Partition, at: CommittedOffset, end: int
    ) -> PartitionSnapshot:
        offset, marker = at.offset or 0, at.marker
        # Input that a blue/green upgrade withholds may never be forwarded by this version.
        if not (self.waits_for_sources and self._context.upgrade.can_process(partition, offset)):
            return PartitionSnapshot(end, end)
        watermark_ms = marker.clock.clock_ms if marker and marker.clock else None
        return PartitionSnapshot(offset, end, watermark_ms, _get_sort_state(at))

    def describe_wait(self, at: InputPartition) -> str:
        """Say what a sorted partition or a paused source waits for; "" if nothing."""
        if at.held_by is DeliveryWaitReason.AHEAD:
            return "paused, because it is far ahead of the other sources of a sorted topic"
        sorter, progress = self.sorters.get(at.partition), self._progress.get(at.partition.topic)
        if not (sorter and sorter.held and progress and progress.slowest):
            return ""
        topic, number = progress.slowest
        return f"sorting: {sorter.held:,} records wait for older ones from {topic}[{number}]"

    # -- commits and takeovers --

    def take_over(self, committed: Mapping[Partition, CommittedOffset]) -> None:
        """Restore the sorters of partitions from their commit markers."""
        self.drop_partitions(frozenset(committed))
        for partition, at in committed.items():
            if (state := _get_sort_state(at)) is not None:
                self._create_sorter(partition, state)
                self.committed[partition] = state

    def drop_partitions(self, partitions: frozenset[Partition]) -> None:
        for partition in partitions & self.sorters.keys():
            self.sorters.pop(partition).close()
            self.committed.pop(partition, None)

    def close(self) -> None:
        """Delete the temporary files. The committed states still protect records from deletion."""
        while self.sorters:
            self.sorters.popitem()[1].close()

    def get_state(self, partition: Partition, position: int) -> SortState | None:
        """Return which records of a partition are done at ``position``, if it is not all before."""
        sorter = self.sorters.get(partition)
        return None if sorter is None else sorter.get_state(position)

    def find_overtaken_key(self, partition: Partition, position: int) -> bytes:
        """Return a lower bound for the unprocessed records that wait behind a newer one."""
        return self.sorters[partition].find_overtaken_key(position)

    def skip_markers(self, partition: Partition, position: int) -> int:
        """Return how far the consumer has read if only markers follow, or else ``position``."""
        at, sorter = self._intake.inputs[partition], self.sorters.get(partition)
        has_records = at.reached > position or (sorter is not None and sorter.has_records)
        return position if has_records else max(position, at.fetched_to)

    def publish_progress(self, offsets: MutableMapping[Partition, Offset]) -> bool:
        """Advance ``offsets`` over transaction markers, and return whether sorters need a commit.

        Readers downstream would take a trailing marker for lag. They also need to see how far a
        sorted source has been read, even if it has released nothing.
        """
        sources, is_needed = self._graph.sortable_sources if self.is_in_use else (), False
        for partition in [each for each in offsets if each.topic in sources] if sources else ():
            offset = offsets[partition]
            end = self.skip_markers(partition, offset)
            if (state := self.get_state(partition, offset)) is not None:
                is_needed |= state != self.committed.get(partition)
            elif offset < end and self._context.upgrade.can_process(partition, end - 1):
                offsets[partition], is_needed = Offset(end), True
        return is_needed

    @property
    def is_in_use(self) -> bool:
        """Whether this worker writes or reads sort keys."""
        return bool(self._graph.sortable and (self.sorters or self._graph.order.sorted_topics))

    def add_states_to_markers(
        self, positions: Mapping[Partition, PositionToCommit]
    ) -> dict[Partition, PositionToCommit]:
        """Return ``positions`` with the sort states that belong to their offsets."""
        found, partitions = {**positions}, positions.keys() & self.sorters.keys()
        self._committing = {p: self.get_state(p, positions[p].offset) for p in partitions}
        for partition, state in self._committing.items():
            marker = cast("CommitMarker", parse_marker(found[partition].metadata))
            metadata = replace(marker, sort=state).encode()
            found[partition] = structs.replace(found[partition], metadata=metadata)
        return found

    def on_commit(self, ended: EpochEnded) -> None:
        for partition in self._committing.keys() & self.sorters.keys() & ended.offsets.keys():
            state = self._committing[partition]
            self.sorters[partition].on_commit(ended.offsets[partition], state)
            self.committed.pop(partition, None)
            if state is not None:
                self.committed[partition] = state

    def get_first_needed_offset(self, partition: Partition, committed: int) -> int:
        """Return the offset before which the records of a repartition topic may be deleted."""
        state = self.committed.get(partition)
        return committed if state is None else min(state.start, state.position)


def _get_sort_state(at: CommittedOffset) -> SortState | None:
    """Return the state in a commit marker, unless ``onceflow reset`` has moved the offset."""
    state = at.marker.sort if at.marker else None
    return state if state is not None and state.position == at.offset else None
