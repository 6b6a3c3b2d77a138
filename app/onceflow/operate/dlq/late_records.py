"""Predicts which dead letters would be late if they were replayed.

A replayed record is *late* if its windows have already closed. This module predicts that from the
watermarks that are stored with the committed offsets. Watermarks keep advancing on idle partitions,
so the actual replay may have more late records than predicted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, NamedTuple

import orjson

from onceflow.engine.event_time.ttl_cutoff import get_ttl_ms
from onceflow.engine.execution.timestamp_extraction import TimestampExtractor, assign_event_times
from onceflow.engine.runtime.runtime import EngineRuntime, get_runtime
from onceflow.engine.runtime.topology_description import (
    EdgeKind,
    Topology,
    TopologyEdge,
    describe_topology,
    find_reachable_nodes,
)
from onceflow.engine.tables.deduplication_table import DeduplicationTable
from onceflow.engine.tables.timers import Timers
from onceflow.engine.tables.versioned_table import VersionedTable
from onceflow.engine.tables.windowed_aggregate import WindowedAggregate
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.kafka.records import RecordRun
from onceflow.limits import ADMIN_S_MAX, OFFSETS_S_MAX
from onceflow.operate.dlq.dead_letters import DeadLetter, DeadLetterId
from onceflow.operate.dlq.key_placement import KeyPlacement, find_destination
from onceflow.operate.lag import (
    fetch_committed_offsets,
    open_admin_clients,
    try_parse_commit_marker,
)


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


async def find_late_dead_letters(
    app: Any,
    dead_letters: Sequence[DeadLetter],
    time_ms: int | None = None,
    placements: Mapping[str, KeyPlacement] | None = None,
) -> LateRedriveReport:
    """Predict which dead letters would be late if replayed now, and for which tables.

    ``time_ms``, if given, replaces the event time of every record.
    """
    runtime = get_runtime(app)
    sources = {
        str(each.name): each
        for each in runtime.state_registry.list_state_sources()
        if each.follows_clock and not isinstance(each, VersionedTable | DeduplicationTable)
    }
    if not sources or not dead_letters:
        return LateRedriveReport({}, ())
    topology = describe_topology(runtime)
    async with open_admin_clients(runtime.clients.config) as (admin, offsets):
        known = await admin.list_partitions()
        read = [each for each in known if each.topic in topology.read_topics]
        committed, _ = await fetch_committed_offsets(
            offsets, app.conf.id, read, OFFSETS_S_MAX, ADMIN_S_MAX
        )
    edges = _list_edges_that_keep_event_time(runtime, topology)
    partitions = Counter(each.topic for each in known)
    checker = _LateRedriveChecker(
        edges, sources, partitions, _parse_committed_watermarks(committed), placements or {}
    )
    late = {
        each.place: checker.find_late_tables(
            each,
            _get_event_time_ms(each, runtime.topic_registry.time_extractors)
            if time_ms is None
            else time_ms,
        )
        for each in dead_letters
    }
    counts = Counter(name for names in late.values() for name in names)
    return LateRedriveReport(
        {dead_letter_id: names for dead_letter_id, names in late.items() if names},
        [
            _summarize_late_dead_letters(sources[name], count)
            for name, count in sorted(counts.items())
        ],
    )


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
    if get_ttl_ms(source) is not None:
        return LateDeadLetterSummary(source.name, count, LateRecordOutcome.EXPIRES_AT_ONCE, None)
    outcome = (
        LateRecordOutcome.ONLY_COUNTED if source.late is None else LateRecordOutcome.LATE_TOPIC
    )
    return LateDeadLetterSummary(source.name, count, outcome, source.late)


def _parse_committed_watermarks(
    committed: Mapping[Partition, OffsetAndMetadata],
) -> dict[Partition, int]:
    """Return each partition's watermark, parsed from its committed offset's metadata.

    Partitions whose metadata has no watermark are omitted.
    """
    watermarks: dict[Partition, int] = {}
    for partition, at in committed.items():
        marker, _ = try_parse_commit_marker(at.metadata)
        if marker is not None and marker.clock is not None:
            watermarks[partition] = marker.clock.clock_ms
    return watermarks


@dataclass(frozen=True, slots=True)
class _LateRedriveChecker:
    """Predicts whether a dead letter would be too late for a table if it were replayed.

    A replayed record normally keeps its event time, while the watermarks have moved on.
    """

    ways: Sequence[TopologyEdge]
    sources: Mapping[str, Any]
    counts: Mapping[str, int]
    clocks: Mapping[Partition, int]
    placements: Mapping[str, KeyPlacement]

    def find_late_tables(self, dead_letter: DeadLetter, at_ms: int | None) -> tuple[str, ...]:
        """Return the names of the tables for which a dead letter would be late if replayed.

        ``at_ms`` is the record's event time. Only the tables that the replayed record could
        reach are checked. The result is empty if the record's event time or origin is unknown.
        """
        origin = dead_letter.origin
        if origin is None or at_ms is None:
            return ()
        agents = self._find_recipient_agents(dead_letter)
        source = Partition(origin.topic, origin.partition)
        number = find_destination(self.placements, source, dead_letter.key).number
        tables = {f"table:{name}": name for name in self.sources}
        found = find_reachable_nodes(agents, self.ways)
        return tuple(
            name
            for node, name in sorted(tables.items())
            if node in found
            and at_ms
            < self._find_late_threshold_ms(name, self._find_table_partition(node, agents, number))
        )

    def _find_recipient_agents(self, dead_letter: DeadLetter) -> list[str]:
        """Return the agents that would receive a dead letter's record if it were replayed.

        Workers apply the same rule in `pop_readers_header`.
        """
        topic = "" if dead_letter.origin is None else dead_letter.origin.topic
        readers = {
            edge.end
            for edge in self.ways
            if edge.kind is EdgeKind.READS and edge.start == f"topic:{topic}"
        }
        named = orjson.loads(dead_letter.readers or "[null]")[1:]
        return sorted(readers.intersection([f"agent:{name}" for name in named]) or readers)

    def _find_table_partition(self, table: str, agents: Collection[str], number: int) -> int | None:
        """Return the table partition that input partition ``number`` feeds, or None if unknown."""
        edges = [each for each in self.ways if each.start in agents]
        users = {each.start for each in edges if each.end == table and each.kind is EdgeKind.USES}
        # A record that is repartitioned on the way could reach any partition.
        is_repartitioned = any(e.kind is EdgeKind.REPARTITIONS and e.start in users for e in edges)
        return number if users and not is_repartitioned else None

    def _find_late_threshold_ms(self, name: str, number: int | None) -> float:
        """Return the earliest event time that is not late for the table ``name``.

        ``number`` is a partition of the table. If it is None, use the partition with the highest
        watermark, which has the strictest threshold. The result is minus infinity if no watermark
        is known.
        """
        source = self.sources[name]
        count = self.counts.get(source.changelog_topic_name, 0)
        users = {e.start for e in self.ways if e.kind is EdgeKind.USES and e.end == f"table:{name}"}
        feeding = {e.start for e in self.ways if e.kind is EdgeKind.READS and e.end in users}
        slowest_ms: dict[int, int] = {}
        for partition, watermark_ms in self.clocks.items():
            topic, at = partition
            if f"topic:{topic}" in feeding and self.counts[topic] == count:
                slowest_ms[at] = min(watermark_ms, slowest_ms.get(at, watermark_ms))
        watermarks_ms = [at_ms for at, at_ms in slowest_ms.items() if number in {None, at}]
        return (
            compute_late_threshold_ms(source, max(watermarks_ms))
            if watermarks_ms
            else float("-inf")
        )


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
        spec, closed_ms = source.spec, watermark_ms - (source.spec.grace_ms or 0)
        if spec.gap_ms is not None:
            return closed_ms - spec.gap_ms
        return spec.grid.find_closed_bounds(closed_ms).until_ms
    return source.kind.window_type.late_before_ms(source.grace, watermark_ms)
