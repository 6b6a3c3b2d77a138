"""Asks Kafka for the offsets that the `ProgressTracker` needs, while something waits for them.

There are two kinds of poll. One reads only the end offsets of this worker's partitions. The other
also reads the commits of all their sources. They run independently, so that an unavailable source
does not delay the tasks that do not need it.

A sorted topic is *followed* while it gets records, and this worker owns all its sources. These then
advance only with the worker's own commits. So one poll follows each such commit, before the records
have even been fetched, and asks only for end offsets.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Container, Mapping
from collections.abc import Set as AbstractSet
from typing import TYPE_CHECKING, Final

from onceflow.decisions.commit.offset_metadata_codec import CommittedOffset
from onceflow.decisions.commit.state_machine_effects import PositionToCommit
from onceflow.decisions.order.sort_state import LAST_KEY
from onceflow.decisions.order.wait_graph import Upstream
from onceflow.decisions.progress.bounds import Poll
from onceflow.decisions.progress.source_progress import QUIET_S, PartitionSnapshot
from onceflow.decisions.progress.tracker import Scope, Target
from onceflow.engine.clients.unread_record_detection import EndOffsetTracker
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.ordering.on_demand_poller import OnDemandPoller
from onceflow.engine.ordering.own_sources import OwnSources
from onceflow.environment import env
from onceflow.ids import MIN_OFFSET, Partition
from onceflow.kafka.committed_offsets import OffsetReadConsistency

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.execution.input_partition import InputPartitions
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

_ENDS_INTERVAL_S: Final = 0.02
"""The shortest time between two requests for end offsets, and so the latency that a merge adds."""

_SOURCES_INTERVAL_S: Final = 0.05
"""Half of the default commit interval, with which the sources publish their progress."""

_FLEET_OFFSETS_PER_S: Final = 12_000
"""How many offsets all workers together may read from the one group coordinator."""

_PAUSE_S_MAX: Final = 1.0
"""The longest time for which that limit postpones a poll."""

_FOLLOWED_S: Final = 0.25
"""How long the held records of a followed topic wait for a commit, before they get a poll."""

_IN_DEMAND_COMMITS: Final = 10
"""For how many commits after a request further ones are expected, however slow commits are."""

_STUCK_S: Final = 3.0
"""After this time, a source that stands before its end is searched for records.

Its remaining offsets may be only transaction markers.
"""


class _ProgressPolls(OnDemandPoller):
    def _get_interval_s(self) -> float:
        return self.context.mode.progress_poll_s or self.interval_s


class ProgressPoller:
    """Reads the frontiers of partitions from the tracker, and polls until they are known.

    Attributes:
        on_polled: Called with the owned partitions of which a poll has brought news.
    """

    def __init__(
        self,
        context: WorkerContext,
        clients: KafkaClients,
        graph: DataflowGraph,
        inbox: CommitEventInbox,
        inputs: InputPartitions,
        timed_by_value: Container[str],
        on_polled: Callable[[Collection[Partition]], None],
    ) -> None:
        self._context, self._clients, self._graph = context, clients, graph
        self._inbox, self._inputs, self.tracker = inbox, inputs, inputs.tracker
        self.on_polled = on_polled
        self._ends = _ProgressPolls(context, inbox, self._poll_ends, _ENDS_INTERVAL_S)
        self._sources = _ProgressPolls(context, inbox, self._poll_in_turn, _SOURCES_INTERVAL_S)
        self._wanted = {each: set[Partition]() for each in (Scope.COMMITTED, Scope.WRITTEN)}
        self._targets: set[Target] = set()
        self._lock, self._next_poll_s = asyncio.Lock(), 0.0
        self._markers = EndOffsetTracker(clients)
        self._stuck: dict[Partition, tuple[tuple[int, int], float]] = {}
        self._own = OwnSources(context, inbox, inputs, timed_by_value)
        self._followed: set[Target] = set()
        self._holding: set[Target] = set()
        """The followed topics that wait for the next commit, or else for ``_timer``."""
        self._timer: asyncio.TimerHandle | None = None
        self._requested_commit = -math.inf
        self._commits = 0
        self._end_sums: dict[str, int] = {}

    # -- questions --

    def get_scope(self, topic: str, otherwise: Scope = Scope.COMMITTED) -> Scope:
        """Return which records of ``topic`` the other topics wait for."""
        graph = self._graph.order.graph
        can_wait = self._context.mode.waits_for_sources and graph.can_wait_for_sources(topic)
        return Scope.UPSTREAM if can_wait else otherwise

    def find_end(self, partition: Partition, scope: Scope, since_s: float) -> int | None:
        """Return an offset after the input that existed at ``since_s``, or else request a poll."""
        if (end := self._inputs[partition].progress.bounds[scope].find_end(since_s)) is not None:
            return end
        if scope is Scope.UPSTREAM:
            self.request(Target(partition.topic))
        else:
            self._wanted[scope].add(partition)
            self._ends.request()
        return None

    def find_frontier(
        self, partition: Partition, scope: Scope, offset: int, since_s: float
    ) -> bytes:
        """Return `PartitionProgress.find_frontier`, and request a poll if that can raise it."""
        key = self._inputs[partition].progress.find_frontier(scope, offset, since_s)
        if key != LAST_KEY:
            self.find_end(partition, scope, since_s)
        return key

    def request(self, target: Target) -> None:
        """Make sure that the sources of ``target`` are polled again."""
        self._requested_commit = self._commits
        self._schedule([target])

    def request_when_due(self, target: Target) -> None:
        """Like `request`, but wait a while for the next commit if ``target`` is followed."""
        if target not in self._followed:
            self.request(target)
            return
        self._holding.add(target)
        if self._timer is None:
            wait_s = self._context.mode.progress_poll_s or _FOLLOWED_S
            self._timer = asyncio.get_running_loop().call_later(wait_s, self._schedule, ())

    def _schedule(self, targets: Collection[Target]) -> None:
        self._targets.update(targets, self._holding)
        self._holding.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._targets:
            self._sources.request()

    @property
    def is_in_demand(self) -> bool:
        """Whether records have lately waited for a poll that began only after their arrival."""
        return self._commits - self._requested_commit < _IN_DEMAND_COMMITS

    def build_upstream(self, target: Target) -> Upstream:
        graph = self._graph.order.graph
        topics = [target.topic] if target.is_processed else graph.sources.get(target.topic, ())
        counts = self._context.topology.partition_counts
        return graph.build_upstream(topics if self._context.mode.waits_for_sources else (), counts)

    def skip_markers(self, partition: Partition, committed: int) -> int:
        """Return the committed offset of a source, past the markers that are known to follow."""
        return self._markers.skip_offsets_without_records(partition, committed)

    def forget_topic(self, topic: str) -> None:
        """Stop asking for a topic that may be deleted, and whose offsets may be used again."""
        self._markers, self._stuck = EndOffsetTracker(self._clients), {}
        self._targets.discard(Target(topic))
        self._holding.discard(Target(topic))
        self._followed.clear()
        self._own.forget_lag()
        for wanted in self._wanted.values():
            wanted.difference_update([each for each in wanted if each.topic == topic])

    # -- the worker's own progress --

    def on_committed(self, positions: Mapping[Partition, PositionToCommit]) -> None:
        """Take a commit that Kafka has confirmed, and poll the followed topics that it affects."""
        self._commits += 1
        moved = self._own.add_commit(positions)
        known = self.tracker.sources
        self._schedule([e for e in self._followed if moved & known[e].upstream.sources.keys()])

    def forget_commits(self, partitions: Collection[Partition]) -> None:
        """Ask Kafka for the commits of partitions that are lost, or whose commit is in doubt."""
        self._own.forget(partitions)
        self._followed.clear()
        self._schedule(())

    def on_fetched(self, partition: Partition) -> None:
        """Note that records of a partition are about to be queued."""
        if self._own.try_complete_lag(partition):
            self._inbox.spawn(self._release_ahead())

    async def _release_ahead(self) -> None:
        if targets := self._own.look_ahead():
            self.on_polled(self._list_partitions(targets))

    # -- polls --

    async def _poll_ends(self) -> bool:
        admin = self._clients.admin
        for scope, wanted in self._wanted.items():
            if partitions := sorted(wanted):
                poll, is_stable = Poll(env.monotonic(), wall_ms(), {}), scope is Scope.COMMITTED
                fetch = admin.last_stable_offsets if is_stable else admin.fetch_end_offsets
                self.tracker.add_ends(scope, poll, await fetch(partitions))
                wanted.difference_update(partitions)  # Whoever still waits asks again.
                self.on_polled([each for each in partitions if each in self._inputs])
        return True

    async def _poll_in_turn(self) -> bool:
        is_paced = self._context.mode.waits_for_producers
        if is_paced and (pause_s := self._next_poll_s - env.monotonic()) > 0:
            await asyncio.sleep(pause_s)
        before = self.tracker.snapshots
        await self.poll_sources()
        return self.tracker.snapshots != before

    async def poll_sources(
        self, further: Collection[Partition] = ()
    ) -> tuple[Mapping[Partition, CommittedOffset], Mapping[Partition, int]]:
        """Poll now. Return the commits and end offsets of at least the ``further`` partitions."""
        async with self._lock:
            targets = {each: self.build_upstream(each) for each in sorted(self._targets)}
            own = self._list_partitions(targets)
            sources = {p for e in targets.values() for of in e.partitions.values() for p in of}
            if not (wanted := sources.union(own, further)) and not targets:
                return {}, {}
            poll = Poll(env.monotonic(), wall_ms(), {p: self._get_written(p) for p in own})
            counts = {**self._context.topology.partition_counts}
            commits = self._commits
            self._postpone_next_poll(len(wanted))
            known = self._own.find_commits(sources)
            asked = (sources - known.keys()).union(further)
            committed = await self.read_commits(asked) if asked else {}
            ends: dict[Partition, int] = {}
            if own and sources <= known.keys():
                # The records before these ends precede the next request, so this poll covers them.
                ends = await self._clients.admin.fetch_end_offsets(own)
                written = {p: max(ends[p], before) for p, before in poll.written.items()}
                poll = Poll(poll.at_s, wall_ms(), written)
            if rest := sources.union(wanted - ends.keys()):
                ends = ends | await self._clients.admin.fetch_end_offsets(rest)
            if stuck := self._find_stuck_sources(committed, ends):
                await self._markers.fetch_end_offsets(stuck)
            if counts != self._context.topology.partition_counts:
                targets.clear()  # The poll lacks the new partitions.
                self._sources.request()
            owned = self._inbox.machine.committed_offsets
            snapshots = {p: PartitionSnapshot(owned.get(p, 0), ends[p]) for p in own}
            for partition, at in {**committed, **known}.items():
                snapshots[partition] = self._build_snapshot(partition, at, ends[partition])
            self.tracker.add_sources(poll, targets, snapshots, self._get_quiet_s)
            if commits == self._commits:
                self._targets.difference_update(targets)
            else:  # The followed topics need a poll that begins after the commit.
                self._targets.difference_update(targets.keys() - self._followed)
            if targets:
                self._on_targets_polled(poll, targets, known.keys())
            return committed, {each: ends[each] for each in committed}

    def _on_targets_polled(
        self, poll: Poll, targets: Mapping[Target, Upstream], owned: AbstractSet[Partition]
    ) -> None:
        plan = self._graph.order
        sums = dict.fromkeys([each.topic for each in poll.written], 0)
        for partition, end in poll.written.items():
            sums[partition.topic] += end
        growing = {topic for topic, total in sums.items() if total != self._end_sums.get(topic)}
        self._end_sums |= sums
        self._holding.difference_update(targets)  # Whoever still waits asks again.
        self._followed.difference_update(targets)
        self._followed.update(
            target
            for target in map(Target, growing & plan.sorted_topics)
            if all(owned >= {*each} for each in targets[target].partitions.values())
        )
        self._own.note_lag(targets, plan.look_ahead_topics, owned)
        self.on_polled(self._list_partitions([*targets, *self._own.look_ahead()]))

    def _list_partitions(self, targets: Collection[Target]) -> list[Partition]:
        topics = {each.topic for each in targets if not each.is_processed}
        return [each for each in self._inputs if each.topic in topics]

    async def read_commits(
        self, partitions: Collection[Partition]
    ) -> Mapping[Partition, CommittedOffset]:
        """Return the last commits of some partitions, without waiting for open transactions."""
        return await self._clients.read_offsets(partitions, OffsetReadConsistency.LATEST)

    def _get_written(self, partition: Partition) -> int:
        at, before = self._inputs[partition].progress, self.tracker.snapshots.get(partition)
        return max(at.polled_to, at.fetched_to, before.end if before else MIN_OFFSET)

    def _postpone_next_poll(self, partitions: int) -> None:
        now_s, owned = env.monotonic(), self._inbox.machine.committed_offsets
        workers = sum(self._context.topology.partition_counts.values()) / max(1, len(owned))
        cost_s = partitions * workers / _FLEET_OFFSETS_PER_S
        self._next_poll_s = min(max(self._next_poll_s, now_s) + cost_s, now_s + _PAUSE_S_MAX)

    def _find_stuck_sources(
        self, committed: Mapping[Partition, CommittedOffset], ends: Mapping[Partition, int]
    ) -> dict[Partition, int]:
        found, now_s = dict[Partition, int](), env.monotonic()
        polled, owned = self._graph.polled_topics, self._inbox.machine.committed_offsets
        for partition, at in committed.items():
            if at.offset is None or partition.topic not in polled or partition in owned:
                continue
            unread = self.skip_markers(partition, at.offset), ends[partition]
            if partition not in self._stuck or self._stuck[partition][0] != unread:
                self._stuck[partition] = unread, now_s
            is_old = now_s - self._stuck[partition][1] > _STUCK_S
            if is_old and unread[0] < unread[1] and at.sort_state is None:
                found[partition] = at.offset
        return found

    def _build_snapshot(
        self, partition: Partition, at: CommittedOffset, end: int
    ) -> PartitionSnapshot:
        offset, marker = self.skip_markers(partition, at.offset or 0), at.marker
        # Input that a blue/green upgrade withholds may never be forwarded by this version.
        if not self._context.upgrade.can_process(partition, offset):
            return PartitionSnapshot(end, end)
        watermark_ms = marker.clock.clock_ms if marker and marker.clock else None
        return PartitionSnapshot(offset, end, watermark_ms, at.sort_state)

    def _get_quiet_s(self, target: Target, topic: str) -> float:
        is_stream = target.topic in self._graph.order.sorted_streams and not target.is_processed
        if self._context.is_bounded or not (self._context.mode.waits_for_producers and is_stream):
            return 0
        declared = self._context.topology.idle_timeouts.get(topic)
        return QUIET_S if declared is None else declared.idle_after_ms / 1000
