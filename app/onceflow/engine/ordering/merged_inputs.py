"""Sets up the merges of a worker's tasks, and gives them the head of each input.

`ordering.input_merge` orders the records that have reached the agents. The head of an input
without such records is its frontier; see `decisions.progress.tracker`.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import accumulate, repeat
from typing import TYPE_CHECKING, Any, Final

from onceflow.decisions.order.order_plan import AgentInput
from onceflow.decisions.order.sort_state import LAST_KEY, NO_KEY, get_key_time_ms
from onceflow.decisions.progress.initial_load import OPEN, InitialLoad
from onceflow.decisions.progress.tracker import Scope
from onceflow.engine.execution.agent_handoff import AgentHandoff
from onceflow.engine.execution.input_partition import DeliveryWaitReason, InputPartition
from onceflow.engine.ordering.input_merge import (
    AT_ONCE_MS,
    REQUEST_MS,
    UNKNOWN_HEAD_MS,
    MergedInput,
    MergeReader,
    PeerGroup,
)
from onceflow.engine.ordering.merge_heads import Rest
from onceflow.environment import env
from onceflow.ids import MIN_OFFSET, Partition
from onceflow.kafka.records import RecordRun

if TYPE_CHECKING:
    from onceflow.engine.execution.cursor import SubscriptionCursor
    from onceflow.engine.execution.missed_lookups import EntryWaits
    from onceflow.engine.ordering.initial_loads import InitialLoads
    from onceflow.engine.ordering.intake_protocol import InputQueues
    from onceflow.engine.ordering.sorted_inputs import SortedInputs
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

_REQUEST_CLASS: Final = b"ReqRepRequest"
_REQUEST_HEADER: Final = "Faust-Ag-ReplyTo"
"""The two ways in which Faust marks a record as a request of ``ask()``."""


class MergedInputs:
    """The merged partitions of this worker.

    Attributes:
        entry_waits: The failed records that other inputs may overtake.
    """

    def __init__(
        self, intake: InputQueues, sorts: SortedInputs, graph: DataflowGraph, loads: InitialLoads
    ) -> None:
        self._sorted = sorts
        self._intake, self._graph, self.loads = intake, graph, loads
        self._context = intake.context
        self.inputs = intake.inputs
        self._merges: Mapping[str, frozenset[AgentInput]] = {}
        self._peers: Mapping[str, Collection[str]] = {}
        self._followed: Collection[str] = ()
        self._inputs: dict[Partition, MergedInput | None] = {}
        self._readers: dict[tuple[SubscriptionCursor, Partition], MergeReader] = {}
        self._basis: tuple[object, ...] = ()
        self._groups: list[PeerGroup] = []
        self._loading: dict[Partition, None] = {}
        """The partitions whose records may be waiting for an initial load."""
        self._out_of_turn: dict[Partition, None] = {}
        """The partitions whose records may be waiting for their turn in the queue."""
        self._handoff = AgentHandoff()
        self.entry_waits: EntryWaits = {}
        self._late_agents: set[str] = set()

    def continue_without(self, agent: str) -> None:
        """Leave an agent out of its merges until it starts to read."""
        self._late_agents.add(agent)
        self.reset()
        self._intake.deliver_waiting_records(DeliveryWaitReason.ORDER)

    def on_epoch_opened(self) -> None:
        """Keep the merges, unless anything from which they were built has changed."""
        self._loading.clear()  # Each epoch begins with an attempt to deliver all held records.
        self._out_of_turn.clear()
        for partition, offset in [*self.entry_waits]:
            if offset < self._intake.inbox.machine.committed_offsets.get(partition, math.inf):
                del self.entry_waits[partition, offset]
        if self._describe_basis() != self._basis:
            self.reset()

    def _describe_basis(self) -> tuple[object, ...]:
        """Return all that merges are built from. An abort or a rebalance changes the attempt id."""
        context, gate = self._context, self._intake.gate
        topics: Any = context.app.topics
        return (
            gate.attempt_id,
            self._graph.order.graph,
            context.upgrade.role,
            context.upgrade_policy.idle_agents,
            {**context.topology.partition_counts},
            topics.changes,
            [(e, e.owner, bool(e.readers), e.turns) for e in gate.cursors],
        )

    def reset(self) -> None:
        """Set the merges up anew, because the graph or the subscriptions may have changed."""
        for merged in filter(None, self._inputs.values()):
            merged.wake_readers()
        for group in self._groups:
            group.heads.close()  # Concurrent readers may keep their merges for their batches.
        self._groups.clear()
        self._inputs.clear()
        self._readers.clear()
        if self._late_agents:
            self._late_agents -= {each.owner for each in self._intake.gate.cursors if each.readers}
        self._basis = self._describe_basis()
        # The graph can change before the next reset, so both come from the same plan.
        plan = self._graph.order
        self._merges = plan.merges
        self._peers = plan.graph.peers
        self._followed = self._graph.followed_topics
        self._intake.gate.has_merges = bool(self._merges)
        for cursor in self._intake.gate.cursors if self._merges else ():
            cursor.set_batch_aside()  # Its permit knows nothing of the new readers.

    def find_reader(self, cursor: SubscriptionCursor, partition: Partition) -> MergeReader | None:
        """Return a subscription's place in the merge of a partition, if that is merged."""
        reader = self._readers.get((cursor, partition))
        if reader is None and (merged := self.find_input(partition)) is not None:
            reader = self._readers[cursor, partition] = MergeReader(cursor, merged, self._handoff)
        return reader

    def find_input(self, partition: Partition) -> MergedInput | None:
        """Return a partition's place in a merge, or None if it is not merged."""
        if partition.topic not in self._merges:
            return None
        if partition not in self._inputs:
            self._build_merge(partition, self._merges[partition.topic])
        return self._inputs.setdefault(partition, None)

    def _build_merge(self, partition: Partition, members: frozenset[AgentInput]) -> None:
        counts, followed = self._context.topology.partition_counts, self._followed
        # At equal times, a table's change comes before the records that look it up.
        topics = sorted(
            {each.topic for each in members},
            key=lambda e: (e not in followed, self._intake.waits.get_depth(e), e),
        )
        agents = {name: index for index, name in enumerate(self._context.app.agents)}
        inputs: list[MergedInput] = []
        for topic in topics:
            own = Partition(topic, partition.number)
            if counts.get(topic) == counts.get(partition.topic):
                readers = self._intake.get_cursors(own)
                self._inputs[own] = None
                if cursors := self._list_merged_cursors(topic, readers, members, agents):
                    inputs.append(MergedInput(own, len(inputs), cursors, readers, self))
        if sum([len(each.cursors) for each in inputs]) > 1:
            self._add_groups(inputs)

    def _add_groups(self, inputs: Sequence[MergedInput]) -> None:
        """Give each input its group. Topics with the same peers share one set in the plan."""
        groups: dict[int, PeerGroup] = {}
        for each in inputs:
            topics = self._peers[each.partition.topic]
            if (group := groups.get(id(topics))) is None:
                peers = [peer for peer in inputs if peer.partition.topic in topics]
                group = groups[id(topics)] = PeerGroup(peers, self._followed)
                for peer in peers:
                    peer.groups.append(group)
            each.group = group
            for cursor in each.cursors:
                group.turn_takers.setdefault(cursor, set()).add(each.partition)
            self._inputs[each.partition] = each
        self._groups += groups.values()

    def _list_merged_cursors(
        self,
        topic: str,
        cursors: Sequence[SubscriptionCursor],
        members: frozenset[AgentInput],
        agents: Mapping[str, int],
    ) -> list[SubscriptionCursor]:
        idle = self._context.upgrade_policy.idle_agents
        found = [
            each
            for each in cursors
            if each.is_ordered and (topic, each.owner) in members
            if each.owner not in idle and each.owner not in self._late_agents
        ]
        # A stream that is created outside of any agent gets its owner at the first read.
        unstarted = [each for each in cursors if not (each.owner or each.readers)]
        return unstarted + sorted(found, key=lambda each: agents[each.owner])

    # -- heads --

    def get_times(self, run: RecordRun) -> list[int]:
        """Return the times by which a run's records are merged."""
        if run.merge_times is None:
            at = self._intake.inputs[run.partition]
            age_ms = round((env.monotonic() - run.arrived_s) * 1000)
            cap_ms, plausible_ms = self._context.get_order_limits_ms()
            run.merge_times = _compute_merge_times(
                run, _date_tombstones(run, at), at.progress.load, cap_ms - age_ms, plausible_ms
            )
        return run.merge_times

    def _find_position(self, partition: Partition) -> int | None:
        """Return the offset from which a partition is undelivered, unless it is not read yet."""
        intake = self._intake
        offset = intake.inbox.machine.committed_offsets.get(partition)
        if offset is None or self.loads.find_awaited_table(partition):
            return None
        if queue := self.inputs[partition].queue:
            return queue[0].run.offsets[0]
        done = [each.done.get(partition, MIN_OFFSET) for each in intake.get_cursors(partition)]
        return max([offset, *done])

    def find_undelivered_ms(self, partition: Partition, arrived_s: float) -> float:
        """Return the head of an input whose cursors have no record.

        ``arrived_s`` is the arrival time of the record that asks. Later ones are not waited for.
        """
        intake, at = self._intake, self.inputs[partition]
        if (position := self._find_position(partition)) is None:
            return UNKNOWN_HEAD_MS
        if not self._context.upgrade.can_process(partition, position):
            return math.inf
        if at.queue:
            return UNKNOWN_HEAD_MS if at.queue[0].lacking else self.get_times(at.queue[0].run)[0]
        scope = intake.poller.get_scope(partition.topic)
        key = self._sorted.find_frontier(partition, scope, position, arrived_s)
        if key == LAST_KEY:
            return math.inf
        if intake.poll is not None:
            intake.poll.request_room()
        return UNKNOWN_HEAD_MS if key == NO_KEY else get_key_time_ms(key)

    def find_undelivered_rest(self, partition: Partition) -> Rest | None:
        """Return the state of an input whose cursors have no record; see `merge_heads`.

        There is none where the head also depends on an initial load, or on other topics.
        """
        at, poller = self.inputs[partition], self._intake.poller
        if partition.topic in self._followed:
            return None
        if at.queue:
            run, is_timed = at.queue[0].run, not at.queue[0].lacking
            return Rest(is_drained=False, at=self.get_times(run)[0]) if is_timed else None
        is_sorted = partition in self._sorted.sorters
        if is_sorted or poller.get_scope(partition.topic) is not Scope.COMMITTED:
            return None
        position = self._find_position(partition)
        idle_s = -math.inf if position is None else at.progress.find_drained_s(position)
        return Rest(is_drained=True, at=idle_s)

    def request_end(self, partition: Partition, since_s: float) -> bool:
        """Request a poll if a topic's own end at ``since_s`` is unknown. Return whether it is."""
        poller, topic = self._intake.poller, partition.topic
        return (
            partition in self._intake.inbox.machine.committed_offsets
            and poller.get_scope(topic) is Scope.COMMITTED
            and self._context.upgrade.should_consume_topic(topic)
            and poller.find_end(partition, Scope.COMMITTED, since_s) is None
        )

    def on_queue_changed(self, partition: Partition) -> None:
        """Note that records have entered or left a partition's queue."""
        if (merged := self._inputs.get(partition)) is not None:
            merged.unsettle()

    def on_progress(self, *partitions: Partition) -> None:
        """Let the inputs that wait for any of ``partitions`` check again."""
        changed = [*filter(None, map(self.find_input, partitions))]
        for merged in changed:
            merged.unsettle()
            if len(merged.readers) > len(merged.cursors):
                merged.wake_readers()  # Those that trail the merge wait for no head.
        groups = {group: merged for merged in changed for group in merged.groups}
        for group, merged in groups.items():
            if len(group.readers) > 1 and merged.is_in_time_order:
                for each in group.heads.list_candidates():
                    each.wake_next_readers()
            else:
                for cursor in group.readers:
                    cursor.waiters.wake_all()
        if self._loading:
            tables = [each for each in changed if each.partition.topic in self._followed]
            self._deliver_held(self._loading, [group for each in tables for group in each.groups])
        if self._out_of_turn:
            self._deliver_held(self._out_of_turn, groups)

    def _deliver_held(self, held: dict[Partition, None], groups: Iterable[PeerGroup]) -> None:
        for partition in {each: None for group in groups for each in held if each in group.inputs}:
            held.pop(partition, None)
            if (at := self.inputs.get(partition)) and at.held_by is DeliveryWaitReason.ORDER:
                self._intake.deliver_queued(at)

    def count_deliverable(self, at: InputPartition) -> int:
        """Return how many queued records may go to the cursors, where they wait for their turn.

        The search for a poison pill commits up to a suspect at once. During such a search, records
        therefore wait for their turn in the queue. Otherwise they wait only for initial loads.
        """
        run, merged, load = at.queue[0].run, self.find_input(at.partition), at.progress.load
        if load.is_undecided and load.first_ms is None:
            load.first_ms = self.get_times(run)[0]
        if run.topic in self._intake.gate.awaited_topics:
            return len(run)
        is_decided = run.topic in self._followed or all(
            self.loads.try_decide(peer, self.get_times(run)[0], run.arrived_s)
            for peer in (merged.group.tables if merged else ())
        )
        if not is_decided or self.loads.find_awaited_table(at.partition):
            self._loading[at.partition] = None
            return 0
        if merged is None or not self._intake.isolation.is_needed:
            return len(run)
        if not (count := merged.find_stop(run, 0, len(run))):
            self._out_of_turn[at.partition] = None
        return count

    def count_records_before_table(self, run: RecordRun, partition: Partition, agent: str) -> int:
        """Return how many records must not wait for a table, since it may be waiting for them.

        ``agent`` fills the table from ``partition``. If that is merged with the run's topic, the
        merge decides. If it waits through other topics, the records that are older than its next
        change go first. Each wait is then for an older record, so the waits cannot form a cycle.
        """
        merged = self.find_input(partition)
        if (
            merged is not None
            and any(each.owner == agent for each in merged.cursors)
            and run.topic != partition.topic
            and run.partition in merged.group.inputs
        ):
            # Otherwise the merge would not wait for an open transaction.
            is_awaited = self._intake.poller.get_scope(partition.topic) is Scope.UPSTREAM
            has_records = merged.find_next() or self._intake.inputs[partition].queue
            return len(run) if is_awaited or has_records else 0
        if (run.topic, partition.topic) not in self._graph.order.mutual_waits:
            return 0
        next_ms = self._find_next_change_ms(partition, agent)
        return bisect_left([*accumulate(self.get_times(run), max)], next_ms)

    def _find_next_change_ms(self, partition: Partition, agent: str) -> float:
        queue = self._intake.inputs[partition].queue
        for cursor in [each for each in self._intake.get_cursors(partition) if each.owner == agent]:
            position = cursor.get_reached_offset(partition)
            runs = [e.run for e in cursor.iter_unfinished_batches(partition)]
            runs += [queue[0].run] if queue and not queue[0].lacking else []
            for run in sorted(runs, key=lambda each: each.offsets[0]):
                if (index := bisect_left(run.offsets, position)) < len(run):
                    return self.get_times(run)[index]
        return -math.inf

    def find_awaited_partition(self, at: InputPartition) -> Partition | None:
        """Return the input that the next record of ``at`` waits for, if any."""
        is_held = at.held_by is DeliveryWaitReason.ORDER
        if is_held and (table := self.loads.find_awaited_table(at.partition)):
            return table
        if (merged := self.find_input(at.partition)) is None:
            return None
        _, batch, index = merged.find_next() or (None, None, 0)
        if batch is None and at.held_by is not DeliveryWaitReason.ORDER:
            return None
        for peer in merged.group.tables if batch is None else ():
            load = self._intake.inputs[peer.partition].progress.load
            if peer is not merged and (load.end == OPEN or load.is_undecided):
                return peer.partition
        run = at.queue[0].run if batch is None else batch.run
        limit_ms, peer = merged.find_limit(run.arrived_s)
        return peer.partition if self.get_times(run)[index] > limit_ms else None


def _date_tombstones(run: RecordRun, at: InputPartition) -> list[int]:
    """Return a copy of the event times. If they come from the values, estimate those of tombstones.

    A tombstone is taken to be as much older than its Kafka timestamp as the record before it.
    """
    times_ms, sent_ms = [*run.event_times], run.kafka_timestamps
    if run.event_times is sent_ms:
        return times_ms
    for index in range(len(run)) if None in run.values else [-1]:
        if run.values[index] is None:
            is_known = at.delay_ms is not None
            times_ms[index] = sent_ms[index] - (at.delay_ms or 0) if is_known else AT_ONCE_MS
        elif times_ms[index] >= 0:
            at.delay_ms = sent_ms[index] - times_ms[index]
    return times_ms


def _compute_merge_times(
    run: RecordRun, times_ms: list[int], load: InitialLoad, cap_ms: int, plausible_ms: int
) -> list[int]:
    """Return the event times of a run, corrected so that no record blocks its partition."""
    if max(times_ms) > min(cap_ms, plausible_ms) or min(times_ms) < 0:
        times_ms = [min(ms, cap_ms) if 0 <= ms <= plausible_ms else AT_ONCE_MS for ms in times_ms]
    if load.is_applied_at_once(run.offsets[0]):
        is_loaded = map(load.includes, run.offsets, run.sort_keys or repeat(NO_KEY))
        times_ms = [AT_ONCE_MS if e else ms for e, ms in zip(is_loaded, times_ms, strict=True)]
    if run.headers is not None or _REQUEST_CLASS in b"".join(filter(None, run.values)):
        headers: Any = run.headers or [None] * len(run)
        for index, value in enumerate(run.values):
            if _REQUEST_CLASS in (value or b"") or _REQUEST_HEADER in dict(headers[index] or ()):
                times_ms[index] = REQUEST_MS
    return times_ms
