"""Predicts which dead letters would be late if they were replayed.

A replayed record is *late* if its windows have already closed. This module predicts that from
`expected_watermarks`. A window can still close between the prediction and the replay.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import cache
from math import inf
from typing import Any, NamedTuple

from onceflow.decisions.dataflow import AGENT, find_transitive_closure
from onceflow.decisions.event_time.watermarks import HOLD_MS_MAX, max_ignoring_none
from onceflow.engine.event_time.ttl_cutoff import get_ttl_ms
from onceflow.engine.execution.timestamp_extraction import TimestampExtractor, assign_event_times
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords
from onceflow.engine.runtime.runtime import EngineRuntime
from onceflow.engine.runtime.topology_description import (
    EdgeKind,
    Topology,
    TopologyEdge,
    find_reachable_nodes,
)
from onceflow.engine.tables.deduplication_table import DeduplicationTable
from onceflow.engine.tables.timers import Timers
from onceflow.engine.tables.versioned_table import VersionedTable
from onceflow.engine.tables.windowed_aggregate import WindowedAggregate
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun
from onceflow.operate.dlq.dead_letters import (
    DeadLetter,
    DeadLetterId,
    DeadLetterQueue,
    get_source_partition,
)
from onceflow.operate.dlq.expected_watermarks import PartitionTimes, WatermarkForecast
from onceflow.operate.dlq.failure_index import FailureIndex
from onceflow.operate.dlq.key_placement import KeyPlacement, find_destination
from onceflow.operate.dlq.replay_paths import ReplayPaths


class LateRecordOutcome(StrEnum):
    """The outcome for a record that arrives too late for a table or for timers."""

    LATE_TOPIC = "late_topic"
    """The late record is sent to the topic that the table has configured for late records."""
    ONLY_COUNTED = "only_counted"
    """The late record is dropped, and only counted in a metric.

    This happens if the table has no topic for late records.
    """
    FIRES_AT_ONCE = "fires_at_once"
    """The record sets timers for a time that has passed, so they fire immediately."""
    EXPIRES_AT_ONCE = "expires_at_once"
    """The record is older than the table's TTL, so the entry of its own time has expired."""


class LateDeadLetterSummary(NamedTuple):
    """The dead letters that one table would treat as late records if they were replayed.

    ``letters`` is their number, and ``fate`` says what would happen to them. ``late_topic``
    is the table's topic for late records, or None.
    """

    table: str
    letters: int
    fate: LateRecordOutcome
    late_topic: str | None


class LateRedriveReport(NamedTuple):
    """Lists the dead letters that a table would treat as late if they were replayed now.

    Attributes:
        letters: Maps each dead letter to the names of the tables for which it would be late.
        tables: For each such table, the number of late dead letters and what would happen to
            them.
    """

    letters: Mapping[DeadLetterId, tuple[str, ...]]
    tables: Sequence[LateDeadLetterSummary]


@dataclass(frozen=True)
class LateRedriveSearch:
    """Predicts which dead letters would be late if replayed now, and for which tables."""

    runtime: EngineRuntime
    dlq: DeadLetterQueue
    paths: ReplayPaths
    failures: FailureIndex
    placements: Mapping[str, KeyPlacement]

    async def run(self, letters: Sequence[DeadLetter], time_ms: int | None) -> LateRedriveReport:
        """``time_ms``, if given, replaces the event time of every record."""
        sources = {name: each for name, each in self.paths.tables.items() if _has_clock(each)}
        edges = _list_edges_that_keep_event_time(self.runtime, self.paths.topology)
        agents = {AGENT + agent for each in letters for agent in self.paths.find(each).agents}
        reached = find_reachable_nodes(agents, edges)
        sources = {name: each for name, each in sources.items() if f"table:{name}" in reached}
        if not sources:
            return LateRedriveReport({}, ())
        metadata = NO_METADATA
        if (routing := self.dlq.routing) is not None:
            metadata = routing.family.notes.get(self.dlq.app_id, NO_METADATA)
        topics = set[str]().union(*(_find_feeding_topics(name, edges) for name in sources))
        needs_newest = not all(each.follows_clock for each in sources.values())
        times, counts = await WatermarkForecast(
            self.runtime, metadata, self.failures, needs_newest
        ).fetch(topics.union(*map(self.paths.find_inputs, topics)))
        checker = _LateRedriveChecker(self.paths, edges, sources, counts, times, metadata)
        late: dict[DeadLetterId, tuple[str, ...]] = {}
        extractors = self.runtime.topic_registry.time_extractors
        for each in letters:
            at_ms = _get_event_time_ms(each, extractors) if time_ms is None else time_ms
            if at_ms is None or (source := get_source_partition(each)) is None:
                continue
            destination = find_destination(self.placements, source, each.key)
            limits_ms = checker.find_thresholds_ms(self.paths.find(each).agents, destination)
            if names := tuple(name for name, limit_ms in limits_ms.items() if at_ms < limit_ms):
                late[each.place] = names
        totals = sorted(Counter(name for names in late.values() for name in names).items())
        return LateRedriveReport(
            late, [_summarize_late_dead_letters(sources[name], count) for name, count in totals]
        )


def has_windows(source: Any) -> bool:
    return isinstance(source, WindowedAggregate) or source.window is not None


def _has_clock(source: Any) -> bool:
    """Return whether a record can be too old for a table or aggregate."""
    if isinstance(source, VersionedTable):
        return False
    return source.follows_clock or (has_windows(source) and source.can_have_late_records)


def _find_feeding_topics(table: str, edges: Collection[TopologyEdge]) -> set[str]:
    """Return the topics whose records update a table, also through the callbacks of others."""
    previous = defaultdict[str, set[str]](set)
    for edge in edges:
        if edge.kind in (EdgeKind.USES, EdgeKind.READS):
            previous[edge.end].add(edge.start)
    nodes = find_transitive_closure({f"table:{table}"}, previous)
    return {each.removeprefix("topic:") for each in nodes if each.startswith("topic:")}


def _list_edges_that_keep_event_time(
    runtime: EngineRuntime, topology: Topology
) -> list[TopologyEdge]:
    """Leave out the sends of callbacks, and those that lead back in a cycle."""
    feedback = runtime.graph.predict_feedback_topics(topology.read_topics)
    app: Any = runtime.app
    agents: dict[str, Any] = {f"agent:{each.name}": each for each in app.agents.values()}

    def keeps_event_time(send: TopologyEdge) -> bool:
        agent = agents.get(send.start)
        return agent is not None and (
            send.end.removeprefix("topic:") not in feedback
            or agent.referenced_objects.has_derived_streams
            or bool(agent._sinks)  # noqa: SLF001 - Faust has no other way
        )

    return [e for e in topology.edges if e.kind is not EdgeKind.SENDS or keeps_event_time(e)]


def _get_event_time_ms(
    dead_letter: DeadLetter, extractors: Mapping[str, TimestampExtractor]
) -> int | None:
    """Return the event time that a worker would assign to the replayed record; None if unknown."""
    origin = dead_letter.origin
    if origin is None or origin.timestamp_ms is None:
        return None
    if origin.topic in extractors and not dead_letter.is_whole:
        return None
    record = [origin.offset], [dead_letter.key], [dead_letter.value], [origin.timestamp_ms]
    run = RecordRun(Partition(origin.topic, origin.partition), *record, [dead_letter.headers], 0, 0)
    assign_event_times(run, extractors)
    return None if run.untimed else run.event_times[0]


def _summarize_late_dead_letters(source: Any, count: int) -> LateDeadLetterSummary:
    if isinstance(source, Timers):
        return LateDeadLetterSummary(source.name, count, LateRecordOutcome.FIRES_AT_ONCE, None)
    if get_ttl_ms(source) is not None and not isinstance(source, DeduplicationTable):
        return LateDeadLetterSummary(source.name, count, LateRecordOutcome.EXPIRES_AT_ONCE, None)
    outcome = (
        LateRecordOutcome.ONLY_COUNTED if source.late is None else LateRecordOutcome.LATE_TOPIC
    )
    return LateDeadLetterSummary(source.name, count, outcome, source.late)


@dataclass
class _LateRedriveChecker:
    """Finds the event time below which a replayed record is late, for each table on its way."""

    paths: ReplayPaths
    edges: Sequence[TopologyEdge]
    sources: Mapping[str, Any]
    counts: Mapping[str, int]
    times: Mapping[Partition, PartitionTimes]
    metadata: MetadataRecords

    def __post_init__(self) -> None:
        self.find_thresholds_ms = cache(self._find_thresholds_ms)
        self._find_highest_threshold_ms = cache(self._find_highest_threshold_ms)
        self._combine_upstream = cache(self._combine_upstream)
        self._find_upstream_newest_ms = cache(self._find_upstream_newest_ms)

    def _find_thresholds_ms(self, agents: frozenset[str], at: Partition) -> dict[str, float]:
        """Return the thresholds for a record that ``agents`` receive from the partition ``at``."""
        nodes = {AGENT + each for each in agents}
        reached = find_reachable_nodes(nodes, self.edges)
        found: dict[str, float] = {}
        for name, source in sorted(self.sources.items()):
            if f"table:{name}" not in reached or self._is_past_deduplication(source, nodes, at):
                continue
            # A record that is repartitioned on the way could reach any partition.
            number = at.number if self._is_direct(name, nodes, at.topic) else None
            found[name] = self._find_highest_threshold_ms(name, number, at.topic)
        return found

    def _find_highest_threshold_ms(self, table: str, number: int | None, topic: str) -> float:
        """A ``number`` of None stands for all partitions of the table."""
        source = self.sources[table]
        count = self.counts.get(source.changelog_topic_name, 0)
        numbers = range(count) if number is None else [number]
        topics = [e for e in _find_feeding_topics(table, self.edges) if self.counts[e] == count]
        return max(
            (self._find_threshold_ms(source, topics, each, topic) for each in numbers), default=-inf
        )

    def _is_past_deduplication(self, source: Any, agents: Collection[str], at: Partition) -> bool:
        if not isinstance(source, DeduplicationTable) or not self._list_users(source.name, agents):
            return False
        is_unchecked = source.topics is not None and at.topic == str(source.topics.by_id)
        return not is_unchecked and bool(self._list_repartitioners(agents, at.topic))

    def _list_users(self, table: str, agents: Collection[str]) -> list[str]:
        return [e.start for e in self.edges if e.start in agents and e.end == f"table:{table}"]

    def _list_repartitioners(self, agents: Collection[str], topic: str) -> list[str]:
        edges = [each for each in self.edges if each.kind is EdgeKind.REPARTITIONS]
        return [e.start for e in edges if e.start in agents and e.end == f"topic:{topic}"]

    def _is_direct(self, table: str, agents: Collection[str], topic: str) -> bool:
        users = self._list_users(table, agents)
        onward = {e.end for e in self.edges if e.kind is EdgeKind.REPARTITIONS and e.start in users}
        return bool(users) and onward <= {f"topic:{topic}"}

    def _find_threshold_ms(
        self, source: Any, topics: Collection[str], number: int, replayed_topic: str
    ) -> float:
        """Return the earliest event time that is not late in one partition of a table."""
        inputs = [Partition(each, number) for each in topics]
        if source.follows_clock:
            clock_ms = self._combine(inputs, replayed_topic)
        else:
            newest_ms = [self.times[each].newest_ms for each in inputs if each in self.times]
            newest_ms += map(self._find_upstream_newest_ms, topics)
            clock_ms = max(filter(None, newest_ms), default=None)
        if clock_ms is None:
            return -inf
        if isinstance(source, DeduplicationTable):
            retention = self.metadata.get(kinds.ID_RETENTION, (source.name, number))
            return -inf if retention is None else clock_ms - retention.current_ms
        return compute_late_threshold_ms(source, clock_ms)

    def _list_upstream(self, topic: str) -> list[Partition]:
        inputs = self.paths.find_inputs(topic)
        return [each for each in self.times if each.topic in inputs]

    def _find_upstream_newest_ms(self, topic: str) -> int | None:
        newest_ms = (self.times[each].newest_ms for each in self._list_upstream(topic))
        return max(filter(None, newest_ms), default=None)

    def _combine_upstream(self, topic: str, replayed_topic: str) -> int | None:
        return self._combine(self._list_upstream(topic), replayed_topic)

    def _combine(self, inputs: Iterable[Partition], replayed_topic: str) -> int | None:
        """Return the lowest watermark among the partitions that can hold a table back."""
        known = [(e, self._find_watermark_ms(e, replayed_topic)) for e in inputs if e in self.times]
        found = {each: at_ms for each, at_ms in known if at_ms is not None}
        dormant_ms = max(found.values(), default=0) - HOLD_MS_MAX
        holding = [e for e in found if found[e] > dormant_ms or self.times[e].has_backlog]
        return min((found[each] for each in holding), default=None)

    def _find_watermark_ms(self, partition: Partition, replayed_topic: str) -> int | None:
        times = self.times[partition]
        if partition.topic == replayed_topic:
            # A worker that starts later finds the replayed record, so this partition is not idle.
            return times.idle_ms if times.is_owned else times.watermark_ms
        upstream_ms = self._combine_upstream(partition.topic, replayed_topic)
        return max_ignoring_none(times.idle_ms, upstream_ms)


def compute_late_threshold_ms(source: Any, watermark_ms: int) -> float:
    """Return the earliest event time that is not late, given the watermark.

    ``source`` is a table or a `Timers` object. For a windowed table, a record is late if any of its
    windows has closed.
    """
    if isinstance(source, Timers):
        return watermark_ms
    if (ttl_ms := get_ttl_ms(source)) is not None:
        return watermark_ms - ttl_ms + 1
    if isinstance(source, WindowedAggregate):
        spec = source.spec
        closed_ms = watermark_ms - (
            (spec.expires_ms if spec.grace_ms is None else spec.grace_ms) or 0
        )
        if spec.gap_ms is not None:
            return closed_ms - spec.gap_ms
        return spec.grid.find_closed_bounds(closed_ms).until_ms
    return source.kind.window_type.late_before_ms(source.grace, watermark_ms)
