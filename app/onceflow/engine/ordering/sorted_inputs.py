"""Runs the sorters of a worker: feeds them, passes their records on, and commits their states."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, MutableMapping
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
from onceflow.decisions.dataflow import Access
from onceflow.decisions.order.sort_state import LAST_KEY, NO_KEY, SortState
from onceflow.decisions.progress.tracker import Scope, Target
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.engine.execution.input_partition import DeliveryWaitReason, InputPartition
from onceflow.engine.ordering.partition_sorter import PartitionSorter
from onceflow.engine.ordering.sort_buffer import SortBuffer, has_sort_keys, remove_sort_keys
from onceflow.environment import env
from onceflow.ids import Offset, Partition
from onceflow.kafka.records import RecordRun

if TYPE_CHECKING:
    from onceflow.engine.ordering.intake_protocol import InputQueues
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

_RUNS_AHEAD: Final = 2
"""How many full runs of a sorted partition may wait for its agents."""


class SortedInputs(EpochListener):
    """The partitions whose records pass through a `PartitionSorter` before they are queued.

    Attributes:
        ahead: The source partitions that are paused, because their records would only be held.
    """

    def __init__(self, intake: InputQueues, graph: DataflowGraph) -> None:
        self._intake, self._graph, self._poller = intake, graph, intake.poller
        self._context = intake.context
        self.sorters: dict[Partition, PartitionSorter] = {}
        self.ahead: set[Partition] = set()
        self.committed: dict[Partition, SortState] = {}
        self._committing: dict[Partition, SortState | None] = {}
        self._busy: dict[Partition, PartitionSorter] = {}
        """The sorters with uncommitted records or a committed state. The others cost nothing."""
        self._due: dict[Partition, None] = {}

    # -- records --

    def _get_sorter(self, partition: Partition) -> PartitionSorter:
        """Return the sorter of an owned partition, which is created on first use."""
        if partition not in self.sorters:
            offset = self._intake.inbox.machine.committed_offsets[partition]
            self._create_sorter(partition, SortState(offset, offset, ()))
            self.sorters[partition].advance(self._intake.inputs[partition].progress.fetched_to)
        return self.sorters[partition]

    def _create_sorter(self, partition: Partition, state: SortState) -> None:
        directory = Path(self._context.app.conf.appdir)
        self.sorters[partition] = self._busy[partition] = PartitionSorter(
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
        self._poller.on_fetched(run.partition)
        if run.partition not in self.sorters:
            if not has_sort_keys(run):
                return False
            is_sent = self._graph.flow.get_processors(Access.SENDS, run.topic)
            if not (
                is_sent or run.topic in self._graph.sortable or run.topic in self._graph.origins
            ):
                remove_sort_keys(run)  # They are for another application.
                return False
        sorter = self._busy[run.partition] = self._get_sorter(run.partition)
        sorter.add_run(run)
        self._intake.inputs[run.partition].progress.on_set_aside(run.offsets[-1])
        return True

    def release_soon(self, partition: Partition) -> None:
        """Pass on what a partition's sorter can release, once the caller has finished its step."""
        if partition in self._busy:
            if not self._due:
                asyncio.get_running_loop().call_soon(self._release_due)
            self._due[partition] = None

    def _release_due(self) -> None:
        due, self._due = self._due, {}
        try:
            for partition in due:
                self._release(partition)
        except Exception as error:  # noqa: BLE001 - loop root
            self._context.fail(error)

    def _release(self, partition: Partition) -> None:
        intake, sorter = self._intake, self.sorters.get(partition)
        poll, size = intake.poll, self._context.settings.run_records
        if poll is None or sorter is None:
            return
        bounds = intake.inputs[partition].progress.bounds[Scope.UPSTREAM].get_bounds(sorter.read)
        while (
            partition in poll.started_partitions
            and poll.flight.get_in_flight(partition)[0] < _RUNS_AHEAD * size
            and not (poll.flight.is_full() and poll.flight.get_in_flight(partition)[0])
            and (run := sorter.pop_run(size, bounds)) is not None
        ):
            poll.mark_finished(partition, -len(run), -run.size_bytes)
            intake.accept_run(run, poll)
        if sorter.held:
            self._poller.request_when_due(Target(partition.topic))
        intake.merged.on_progress(partition)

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

    def on_polled(self, partitions: Collection[Partition]) -> None:
        """Release what a poll allows, and pause the sources that are too far ahead."""
        if self.sorters.keys().isdisjoint(partitions):
            return
        for partition in [each for each in partitions if each in self._busy]:
            self._release(partition)
        self._pause_sources_ahead()

    def _pause_sources_ahead(self) -> None:
        known, pausable = self._poller.tracker.sources, self._graph.order.graph.pausable_topics
        self.ahead, records_max = set(), self._context.settings.in_flight_records
        for target in known.keys() & map(Target, {each.topic for each in self.sorters}):
            ahead = {
                e for e in known[target].find_sources_ahead(records_max) if e.topic in pausable
            }
            self.ahead |= ahead
            if ahead:
                self._poller.request_when_due(target)
        self._intake.deliver_waiting_records(DeliveryWaitReason.AHEAD)

    def find_frontier(
        self, partition: Partition, scope: Scope, position: int, since_s: float
    ) -> bytes:
        """Return a lower bound for the sort keys of a partition's records from ``position`` on.

        Only the input that existed at ``since_s`` counts. In a topic that is not sorted, any of it
        may be the oldest, so the result is `LAST_KEY` or `NO_KEY`.
        """
        at, sorter = self._intake.inputs[partition].progress, self.sorters.get(partition)
        read, held = at.skip_markers(position), LAST_KEY
        if sorter is not None and scope is Scope.UPSTREAM:
            read, held = sorter.read, sorter.next_key
        key = min(held, self._poller.find_frontier(partition, scope, read, since_s))
        if sorter is not None and at.reached > position:
            return NO_KEY
        if key == LAST_KEY:
            return key
        is_loading = at.load.extends_to(read if held == LAST_KEY else position)
        return (
            key if partition.topic in self._graph.order.sorted_topics and not is_loading else NO_KEY
        )

    # -- commits and takeovers --

    def take_over(self, committed: Mapping[Partition, CommittedOffset]) -> None:
        """Restore the sorters of partitions from their commit markers."""
        self.drop_partitions(frozenset(committed))
        for partition, at in committed.items():
            if (state := at.sort_state) is not None:
                self._create_sorter(partition, state)
                self.committed[partition] = state

    def drop_partitions(self, partitions: frozenset[Partition]) -> None:
        for partition in partitions & self.sorters.keys():
            self.sorters.pop(partition).close()
            self.committed.pop(partition, None)
            self._busy.pop(partition, None)
        self._poller.forget_commits(partitions)
        if self.ahead:
            asyncio.get_running_loop().call_soon(self._pause_sources_ahead)

    def close(self) -> None:
        """Delete the temporary files. The committed states still protect records from deletion."""
        self._busy.clear()
        while self.sorters:
            self.sorters.popitem()[1].close()

    def get_state(self, partition: Partition, position: int) -> SortState | None:
        """Return which records of a partition are done at ``position``, if it is not all before."""
        sorter = self._busy.get(partition)
        return None if sorter is None else sorter.get_state(position)

    def find_overtaken_key(self, partition: Partition, position: int) -> bytes:
        """Return a lower bound for the unprocessed records that wait behind a newer one."""
        return self.sorters[partition].find_overtaken_key(position)

    def skip_markers(self, partition: Partition, position: int) -> int:
        """Return how far the consumer has read if only markers follow, or else ``position``."""
        if (sorter := self._busy.get(partition)) is not None and sorter.has_records:
            return position
        return self._intake.inputs[partition].progress.skip_markers(position)

    def publish_progress(self, offsets: MutableMapping[Partition, Offset]) -> bool:
        """Advance ``offsets`` over transaction markers, and return whether a commit is needed.

        Once Kafka has deleted a trailing marker, it looks like a lost record. Until then, readers
        downstream would take it for lag. They also need to see how far a sorted source has been
        read, even if it has released nothing.
        """
        sources, inputs, is_needed = self._graph.polled_topics, self._intake.inputs, False
        for partition in [*offsets]:
            offset = offsets[partition]
            if inputs[partition].progress.fetched_to <= offset and partition not in self._busy:
                continue
            end = self.skip_markers(partition, offset)
            if offset < end and self._context.upgrade.can_process(partition, end - 1):
                offsets[partition], is_needed = Offset(end), True
            elif partition.topic in sources and (state := self.get_state(partition, offset)):
                is_needed |= state != self.committed.get(partition)
        return is_needed

    def find_changed_states(self, committed: Mapping[Partition, Offset]) -> frozenset[Partition]:
        """Return the partitions that need a new marker even if their offsets stay ``committed``."""
        return frozenset(
            partition
            for partition, sorter in self._busy.items()
            if partition in committed
            and sorter.get_state(committed[partition]) != self.committed.get(partition)
        )

    def add_states_to_markers(
        self, positions: Mapping[Partition, PositionToCommit]
    ) -> dict[Partition, PositionToCommit]:
        """Return ``positions`` with the sort states that belong to their offsets."""
        found, partitions = {**positions}, positions.keys() & self._busy.keys()
        self._committing = {p: self.get_state(p, positions[p].offset) for p in partitions}
        for partition, state in self._committing.items():
            if state is None:
                continue
            marker = cast("CommitMarker", parse_marker(found[partition].metadata))
            metadata = replace(marker, sort=state).encode()
            found[partition] = structs.replace(found[partition], metadata=metadata)
        return found

    def on_commit(self, ended: EpochEnded) -> None:
        for partition in self._committing.keys() & self._busy.keys() & ended.offsets.keys():
            state = self._committing[partition]
            self._busy[partition].on_commit(ended.offsets[partition], state)
            self.committed.pop(partition, None)
            if state is not None:
                self.committed[partition] = state
            elif self._busy[partition].is_empty:
                del self._busy[partition]

    def get_first_needed_offset(self, partition: Partition, committed: int) -> int:
        """Return the offset before which the records of a repartition topic may be deleted."""
        state = self.committed.get(partition)
        return committed if state is None else min(state.start, state.position)
