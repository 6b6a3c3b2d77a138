"""Tracks watermarks across topics that the application both writes and reads.

The watermark of such a topic, for example a repartition topic, depends on the watermarks of the
upstream topics that feed it. `decisions.event_time.watermark_propagation` has the rules.

About once a second, this module has the `ProgressPoller` read the upstream watermarks. It asks for
nothing if the worker reads no such topic, and `QuietPartitions` needs nothing. `IdleMode` leaves
out the polls that can bring no news.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Generator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Protocol

from onceflow.decisions.commit.offset_metadata_codec import CommittedOffset
from onceflow.decisions.event_time.stage_graph import NO_STAGES, StageGraph
from onceflow.decisions.event_time.watermark_propagation import (
    PendingWatermarks,
    SourcePartitionSnapshot,
    SourceWatermarks,
)
from onceflow.decisions.event_time.watermarks import (
    CURRENT_AGE_MS_MAX,
    HOLD_MS_MAX,
    IDLE_LAG_FACTOR,
    PartitionIdleTimeout,
    Progress,
    UpstreamWatermarkProgress,
    WatermarkBlockingPartition,
)
from onceflow.decisions.order.sort_state import SortState, get_key_time_ms
from onceflow.engine.watermarks.ended_partitions import EndedPartitions
from onceflow.engine.watermarks.idle_timeout import (
    get_inherited_idle_timeout,
    get_longest_declared_timeout_ms,
)
from onceflow.engine.watermarks.quiet_partitions import QuietPartitions
from onceflow.engine.watermarks.scan_limit import ScanLimit
from onceflow.errors import OnceflowError
from onceflow.ids import Partition
from onceflow.kafka.consumer_lag_stats import RESPONSE_AGE_S_MAX

if TYPE_CHECKING:
    from onceflow.decisions.dataflow import UpstreamTopicSources
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.input_partition import InputPartitions
    from onceflow.engine.ordering.progress_poller import ProgressPoller
    from onceflow.engine.topology.dataflow_graph import DataflowGraph


class SortedPartitions(Protocol):
    """What watermarks need to know about the records that `SortedInputs` holds."""

    def get_state(self, partition: Partition, position: int) -> SortState | None: ...

    def find_overtaken_key(self, partition: Partition, position: int) -> bytes: ...

    def skip_markers(self, partition: Partition, position: int) -> int: ...


class UpstreamWatermarks:
    """Computes watermarks for topics that the application both writes and reads.

    For example, a repartition topic's watermark is derived from those of its source topics.
    """

    def __init__(
        self,
        context: WorkerContext,
        graph: DataflowGraph,
        inputs: InputPartitions,
        sorts: SortedPartitions,
        poller: ProgressPoller,
        timed_by_value: Container[str],
    ) -> None:
        self._context = context
        self._graph = graph
        self._inputs = inputs
        self._sources: dict[str, SourceWatermarks] = {}
        """Maps each intermediate topic to the watermarks of its source topics.

        An intermediate topic is a topic that the app both writes and reads.
        """
        self.sorted = sorts
        self.poller = poller
        self.quiet = QuietPartitions(context, timed_by_value)
        self.scans = ScanLimit(context, graph)
        self._ended = EndedPartitions(context, graph)
        self.backlogged_topics: set[str] = set()
        """The topics whose senders have yet to process input that the previous poll has seen."""
        self._stages = NO_STAGES
        self._unused_topics: set[str] = set()
        """The repartitions of topics of results that never had a record."""
        self._ends: Mapping[Partition, int] = {}
        self._markers: Mapping[Partition, CommittedOffset] = {}
        self._counts: Mapping[str, int] = {}
        self._poll_lock = asyncio.Lock()
        self._senders: Mapping[str, UpstreamTopicSources] = {}

    def _refresh_senders(self) -> Mapping[str, UpstreamTopicSources]:
        """Return the sources of each topic, and forget what was polled from other sources."""
        counts = self._context.topology.partition_counts
        if counts != self._counts:
            if not self._counts.items() <= counts.items():
                self._sources = {}  # They lack the partitions that an input has gained.
            self._counts = {**counts}
        before, self._senders = self._senders, self._graph.find_internal_topic_sources()
        if before is not self._senders:
            changed = {topic for topic in before if before[topic] != self._senders.get(topic)}
            self._sources = {k: known for k, known in self._sources.items() if k not in changed}
            for partition, at in self._inputs.items():
                at.progress.marks = None if partition.topic in changed else at.progress.marks
        return self._senders

    async def poll_sources(
        self,
        watermarks: Callable[[], Mapping[Partition, int | None]],
        now_ms: int,
        age_ms: Callable[[int], int],
        stages: StageGraph = NO_STAGES,
    ) -> None:
        """Fetch the upstream watermarks for the internal topics that this worker reads.

        An internal topic, such as a repartition topic, takes its watermark from the upstream
        topics that feed it. The upstream watermarks are read from the metadata of committed
        offsets.

        If a partition is assigned during this call, its upstream watermarks are not fetched
        until the next call.

        Args:
            watermarks: returns the current watermark of each of this worker's input partitions.
            now_ms: the current processing time.
            age_ms: returns how far an event time lies behind the wall clock.
            stages: tells which topics get results, and so must not be left out while empty.
        """
        self._stages = stages
        filled = self._graph.origins.keys() | self._graph.find_internal_topic_sources().keys()
        if any(p.topic in filled for p in watermarks()) or self.quiet.list_wanted_partitions():
            async with self._poll_lock:
                own = {each: at for each, at in watermarks().items() if each.topic in filled}
                with self._noting_failure():
                    await self._fetch_source_state(own, now_ms, age_ms)

    async def is_unchanged_before(self, due_ms: int) -> bool:
        """Return whether the commits of the last poll are the latest, and precede ``due_ms``."""
        known = self._markers
        if not known or any((_marker_watermark_ms(at) or 0) >= due_ms for at in known.values()):
            return False
        with self._noting_failure():
            return await self.poller.read_commits(known) == self._markers
        return False

    def is_timing_empty_source(self) -> bool:
        """Return whether the ``idle_after=`` of an empty source runs, which only a poll can end."""
        holders = [each.holder for each in self._sources.values() if each.holder is not None]
        empty = [each.partition.topic for each in holders if each.watermark_ms is None]
        return get_longest_declared_timeout_ms(self._context, self._graph, empty) > 0

    @contextmanager
    def _noting_failure(self) -> Generator[None]:
        # Sources count as idle only while brokers respond, like other partitions.
        timeout = asyncio.get_running_loop().call_later(RESPONSE_AGE_S_MAX, self._on_poll_failed)
        try:
            yield
        except OnceflowError as error:
            self._on_poll_failed()
            self._context.transient_errors.record_or_raise(error)
        finally:
            timeout.cancel()

    def _on_poll_failed(self) -> None:
        self._markers = {}
        for at in self._inputs.values():
            if at.progress.marks is not None:
                at.progress.marks.clear_idle_state()
        self._sources = {topic: known.with_failed_poll() for topic, known in self._sources.items()}

    async def _fetch_source_state(
        self, own: Mapping[Partition, int | None], now_ms: int, age_ms: Callable[[int], int]
    ) -> None:
        origins, causes = self._graph.origins, self._refresh_senders()
        own = {p: at_ms for p, at_ms in own.items() if p.topic in origins or p.topic in causes}
        # A partition that is revoked and reassigned meanwhile gets new pending watermarks.
        pending = {partition: self._get_pending_watermarks(partition) for partition in own}
        topics = {each.topic for each in own}
        upstream_topics = self._graph.find_origin_topics(
            topics.union(*[each.topics for each in causes.values()])
        )
        sources = {
            topic: self._source_partitions(topic)
            for topic in upstream_topics & {*origins, *causes} | topics
        }
        wanted = self.quiet.list_wanted_partitions().union(own, *sources.values())
        counts = self._counts
        flow = self._graph.flow
        limits_ms = {each: self.scans.get_limit_ms(each) for each in sources}
        markers, ends = await self.poller.poll_sources(wanted)
        self.quiet.add_poll(markers, now_ms)
        if self._refresh_senders() != causes or counts is not self._counts:
            return
        idle_timeout = partial(get_inherited_idle_timeout, self._context, self._graph)
        self._markers = markers
        self._find_backlogs(markers, ends)
        self._ended.add_poll(flow, markers, self._is_processed)
        if merged := self._stages.merged_topics.keys():
            empty = merged - {each.topic for each, end in ends.items() if end}
            self._unused_topics = {topic for topic, each in origins.items() if each <= empty}
        for topic, partitions in sources.items():
            if partitions:
                snapshots = {
                    p: self._build_source_snapshot(p, markers[p], ends[p], topic).limit_to(
                        limits_ms[topic]
                    )
                    for p in partitions
                }
                if topic in self._graph.joins:
                    self._skip_finished_join_steps(topic, snapshots)
                snapshots = self._ended.remove_from(snapshots)
                known = self._sources.get(topic) or SourceWatermarks.initial()
                polled = known.with_poll_result(snapshots, now_ms, age_ms, idle_timeout)
                for source in self.backlogged_topics & {each.topic for each in partitions}:
                    senders = self._sources.get(source) or SourceWatermarks.initial()
                    polled = polled.held_by(senders, causes[source].later_ms, known)
                if topic in self._stages.fed_topics:
                    earlier = self._graph.flow.find_upstream_topics({topic}) - {topic}
                    polled = polled.awaiting_first_watermark(
                        each for name, each in self._sources.items() if name in earlier
                    )
                self._sources[topic] = polled
        for partition, at_ms in own.items():
            pending[partition].discard_reached_watermarks(at_ms)
            known = self._sources.get(partition.topic)
            if known is not None:
                pending[partition].add(ends[partition], known)

    def _skip_finished_join_steps(
        self, topic: str, snapshots: dict[Partition, SourcePartitionSnapshot]
    ) -> None:
        """Remove a foreign-key join's own topics from the sources, if none of them has work.

        They would only delay the watermark, and keep the topic from becoming idle.
        """
        steps = {
            p: self._markers[p] for p in snapshots if p.topic in self._graph.joins[topic].steps
        }
        if all(
            _marker_watermark_ms(at) is not None  # Otherwise it cannot show unsent responses.
            and not _marker_has_unsent_results(at)
            and self._is_processed(each)
            for each, at in steps.items()
        ):
            for each in steps:
                del snapshots[each]

    def _is_processed(self, partition: Partition) -> bool:
        """Return whether the last poll has found a partition committed to its end."""
        offset = self._markers[partition].offset or 0
        return self.poller.skip_markers(partition, offset) >= self._ends[partition]

    def _find_backlogs(
        self, markers: Mapping[Partition, CommittedOffset], ends: Mapping[Partition, int]
    ) -> None:
        before, self._ends = self._ends, ends
        behind = {
            each.topic
            for each, end in ends.items()
            if self.poller.skip_markers(each, markers[each].offset or 0) < before.get(each, end)
            and self._context.upgrade.should_consume_topic(each.topic)
        }
        self.backlogged_topics = {
            topic
            for topic, senders in self._senders.items()
            if behind and behind & self._graph.flow.find_upstream_topics(senders.topics)
        }

    def _get_pending_watermarks(self, partition: Partition) -> PendingWatermarks:
        at = self._inputs[partition]
        at.progress.marks = at.progress.marks or PendingWatermarks()
        return at.progress.marks

    def _source_partitions(self, topic: str) -> list[Partition]:
        """Return all partitions of the upstream topics that feed ``topic``.

        The list is empty until the partition counts of all these topics are known.
        """
        counts = self._context.topology.partition_counts
        if (names := self._graph.origins.get(topic)) is None:
            names = self._graph.find_internal_topic_sources()[topic].topics
        if not names <= counts.keys():
            return []
        return [Partition(name, number) for name in names for number in range(counts[name])]

    def _build_source_snapshot(
        self, partition: Partition, at: CommittedOffset, end: int, target: str
    ) -> SourcePartitionSnapshot:
        """Return the offset and watermark of a source of the topic ``target``."""
        is_result = target in self._graph.flow.result_topics
        watermark_ms, topic = _marker_watermark_ms(at), partition.topic
        may_be_idle = topic not in self._graph.origins or (
            watermark_ms is None and self._never_had_source_records(topic)
        )
        if watermark_ms is None and topic in self._stages.merged_topics:
            # It gets the watermark of its senders, unless they have no input either.
            senders = self._sources.get(topic) or SourceWatermarks.initial()
            may_be_idle = senders.watermark_ms is None and senders.idle_since_ms is not None
        is_read = (
            may_be_idle
            and at.offset is not None
            and self.poller.skip_markers(partition, at.offset) >= end
        )
        has_due_left = is_result and _marker_has_unsent_results(at)
        found = SourcePartitionSnapshot(at.offset, watermark_ms, is_read, has_due_left)
        is_written = topic in self._graph.origins or topic in self._senders
        if is_result or is_written or topic in self._context.topology.idle_timeouts:
            return found
        return found._replace(quiet_ms=self.quiet.get_quiet_ms(partition, at.offset))

    def _never_had_source_records(self, topic: str) -> bool:
        """Return whether all upstream topics that feed ``topic`` have always been empty.

        In that case ``topic`` cannot get a watermark.
        """
        known = self._sources.get(topic)
        return known is not None and known.watermark_ms is None and known.holder is None

    def compute_event_time_progress(
        self, partition: Partition, position: int, age_ms: Callable[[int], int]
    ) -> Progress:
        """Return the event-time progress of a partition that the application itself writes.

        An example is a partition of a repartition topic. It inherits its watermark from the
        upstream topics.

        Args:
            partition: The partition.
            position: The offset below which all of its records have been processed.
            age_ms: A function that returns how far an event time lags behind the wall clock.
        """
        pending = self._inputs[partition].progress.marks
        if pending is None:
            return Progress()
        if partition in self._ended:
            return Progress(upstream=UpstreamWatermarkProgress(), has_ended=True)
        sort = self.sorted.get_state(partition, position)
        if sort is None:
            found = pending.progress_at(self.sorted.skip_markers(partition, position))
        elif not self._graph.order.has_event_time_keys(partition.topic):
            found = self._get_progress_at(pending, partition, position)
        else:  # The watermark stays before the first record that waits to be processed.
            upstream_ms = pending.progress_at(sort.end).watermark_ms or 0
            at_ms = min(upstream_ms, get_key_time_ms(sort.get_done_bound(sort.end)) - 1)
            found = UpstreamWatermarkProgress(at_ms if at_ms > 0 else None)
        if found.watermark_ms is None:
            is_outdated = found.idle_since_ms is not None and self._has_unpolled_input(partition)
            return Progress(upstream=UpstreamWatermarkProgress() if is_outdated else found)
        factor = IDLE_LAG_FACTOR if self._is_idle_advancing(partition.topic) else 1
        progress = Progress(upstream=found, latest_age_ms=age_ms(found.watermark_ms) // factor)
        if position == 0 and partition.topic in self._unused_topics:
            spare_ms = self._stages.find_spare_ms(partition.topic)
            return progress._replace(limit_ms=found.watermark_ms, spare_ms=spare_ms, is_unused=True)
        return progress

    def _has_unpolled_input(self, partition: Partition) -> bool:
        """Return whether this worker has read source records that the last poll has not seen.

        They advance the watermark of their own task, so its empty repartition is no longer idle.
        """
        topics = self._graph.find_origin_topics([partition.topic]) - {partition.topic}
        sources = (Partition(topic, partition.number) for topic in topics)
        return any(
            self._inputs[each].progress.reached > self._ends.get(each, 0)
            for each in sources
            if each in self._inputs
        )

    def _is_idle_advancing(self, topic: str) -> bool:
        """Return whether a repartition topic's watermark follows the clock of an idle source."""
        known = self._sources.get(topic)
        if topic not in self._graph.origins or known is None or known.holder is None:
            return False
        source = known.holder.partition.topic
        return known.find_blocking_source() is None or self._is_idle_advancing(source)

    def _get_progress_at(
        self, pending: PendingWatermarks, partition: Partition, position: int
    ) -> UpstreamWatermarkProgress:
        """Return the sources' watermark at the lowest offset of an unprocessed record."""
        if (sort := self.sorted.get_state(partition, position)) is not None:
            return UpstreamWatermarkProgress(pending.progress_at(sort.start).watermark_ms)
        return pending.progress_at(self.sorted.skip_markers(partition, position))

    def get_sorted_limit_ms(self, partition: Partition, position: int) -> int | None:
        """Return how far the records of a sorted partition may advance its watermark.

        The watermark must pass neither that of the sources, nor a record that waits behind a newer
        one. None or 0 means that it advances only at commits.
        """
        pending, sort = (
            self._inputs[partition].progress.marks,
            self.sorted.get_state(partition, position),
        )
        if pending is None or sort is None or not get_key_time_ms(sort.get_done_bound(sort.end)):
            return None
        if not self._graph.order.has_event_time_keys(partition.topic):
            return None
        overtaken_ms = get_key_time_ms(self.sorted.find_overtaken_key(partition, position))
        return min(pending.progress_at(sort.end).watermark_ms or 0, max(0, overtaken_ms - 1))

    def watermark_limit_ms(
        self, partition: Partition, position: int, idle_timeout: PartitionIdleTimeout, delay_ms: int
    ) -> int | None:
        """Return the highest watermark allowed for an input partition.

        If the application itself writes to the partition's topic, older records may still be on
        their way from upstream partitions. The watermark must not overtake those records. There
        is no limit for other topics, or once the upstream partitions have been idle for long
        enough.

        Returns:
            The limit, or None if there is no limit. It is 0 while the upstream watermark is
            unknown.
        """
        causes = self._refresh_senders().get(partition.topic)
        if causes is None:
            return None
        pending, sources = (
            self._inputs[partition].progress.marks,
            self._sources.get(partition.topic),
        )
        if pending is None or sources is None:
            return 0
        watermark_ms, idle_since_ms = self._get_progress_at(pending, partition, position)
        if idle_since_ms is not None:
            holds_ms = get_longest_declared_timeout_ms(self._context, self._graph, causes.topics)
            if watermark_ms is None:
                holds_ms = max(holds_ms, idle_timeout.max_hold_back_ms(delay_ms))
            else:  # The sources' watermark is expected to stand still until their timeout.
                holds_ms += HOLD_MS_MAX
            if sources.polled_ms - idle_since_ms >= holds_ms:
                return None
        return 0 if watermark_ms is None else max(0, watermark_ms - causes.later_ms)

    def trace_holder(self, partition: Partition, watermark_ms: int | None) -> Partition:
        """Return the furthest known source that a partition's watermark waits for, or itself."""
        seen = set[str]()
        while partition.topic not in seen and (known := self._sources.get(partition.topic)):
            seen.add(partition.topic)
            senders = self._senders.get(partition.topic)
            limit_ms = (known.watermark_ms or 0) - (senders.later_ms if senders else 0)
            if known.holder is None or limit_ms > (watermark_ms or 0) + CURRENT_AGE_MS_MAX:
                break
            partition, watermark_ms = known.holder
        return partition

    def find_blocking_source(
        self, topic: str, known: WatermarkBlockingPartition
    ) -> WatermarkBlockingPartition | None:
        """Return the upstream partition that keeps the watermark of ``topic`` from advancing.

        If the application itself writes to ``topic``, the topic's watermark depends on the
        partitions that feed it. Return None if none of those partitions holds it back.

        ``known`` is the slowest partition of ``topic`` itself. It is returned if no upstream
        partitions are tracked for the topic.
        """
        sources = self._sources.get(topic)
        return known if sources is None else sources.find_blocking_source()


def _marker_has_unsent_results(at: CommittedOffset) -> bool:
    return at.marker is not None and at.marker.clock is not None and at.marker.clock.has_due_left


def _marker_watermark_ms(at: CommittedOffset) -> int | None:
    return None if at.marker is None or at.marker.clock is None else at.marker.clock.clock_ms
