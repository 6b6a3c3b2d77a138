"""Finds deleted input that a blue/green upgrade needs in order to rebuild a table.

The upgrade's inactive version (the standby) rebuilds a table by reading the input topics again.
Kafka may have removed some of that input. Retention and DeleteRecords remove the beginning of a
partition, and compaction removes records from the middle.

A removed record does not matter in any of these cases:

- The active version never read the record either.
- The standby read the record before it was removed.
- All windows that contain the record are closed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import closing
from itertools import chain
from typing import TYPE_CHECKING, Final

from onceflow.decisions.event_time.window_grid import FixedGrid
from onceflow.decisions.upgrade.cutover import WindowClosingProgress
from onceflow.decisions.upgrade.table_manifest import ShadowTablePlan, is_listed_for_rebuild
from onceflow.engine.event_time.grid_windows import load_grid
from onceflow.engine.metadata import kinds
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.limits import ADMIN_S_MAX
from onceflow.operate.upgrade.table_comparison import (
    RebuiltTableComparator,
    get_join_interval,
    get_table_duration_ms,
)
from onceflow.operate.upgrade.version_state_reader import VersionSnapshot

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients

_NAMED_MAX: Final = 3
"""Maximum number of offset ranges that a message lists."""

_UNBOUNDED: Final = frozenset({"table", "set", "timers", "wall-clock timers", "versioned"})
"""The kinds of tables that have no time limit: any past input record can affect an entry."""


def has_windows(table: ShadowTablePlan) -> bool:
    """Return whether a table is windowed.

    In a windowed table, an input record affects the entries only for a limited time. In
    other tables, any past input record can still affect an entry.
    """
    return table.definition.traits["kind"] not in _UNBOUNDED


class RebuildInputChecker:
    """Checks that Kafka still has all the input that is needed to rebuild a table.

    In a blue/green upgrade, the inactive version (the standby) rebuilds tables from the input.
    """

    def __init__(self, clients: KafkaClients) -> None:
        self._clients = clients
        self._active: VersionSnapshot
        self._standby: VersionSnapshot
        self._log_starts: Mapping[Partition, int] = {}
        self._first_seen: dict[Partition, int] = {}
        """The log start offset that each input partition had when `refresh` first saw it.

        The upgrade's inactive version began to read at these offsets or earlier.
        """
        self._is_compacted: dict[str, bool] = {}
        self._first_times_ms: dict[Partition, int] = {}
        self._covered: set[str] = set()
        """The changelog names of the tables that can be rebuilt despite missing input.

        Some input records may be missing, for example because retention deleted them. A
        windowed table does not need those records if they are older than all its open windows.
        """

    async def refresh(
        self,
        active: VersionSnapshot,
        standby: VersionSnapshot,
        topics: Collection[str],
        *,
        is_paused: bool,
    ) -> None:
        """Fetch the input topics' log start offsets, and check the topics for compaction.

        ``cleanup.policy=compact`` alone does not show that Kafka has removed any records. So this
        method reads each topic with that policy, and looks for gaps in the offsets.

        ``is_paused`` means that a cutover has paused the output. The method then skips the read,
        and assumes that records were removed.
        """
        self._active, self._standby, admin = active, standby, self._clients.admin
        partitions = sorted(each for each in active.committed if each.topic in topics)
        self._log_starts = await admin.fetch_start_offsets(partitions) if partitions else {}
        self._first_seen = {**self._log_starts, **self._first_seen}
        if unknown := sorted({*topics} - self._is_compacted.keys()):
            configs = await self._clients.features.fetch_topic_configs(unknown)
            for topic in unknown:
                own = [each for each in partitions if each.topic == topic]
                is_compacted = "compact" in configs.get(topic, {}).get("cleanup.policy", "")
                # Gaps in the offsets show whether compaction may have removed records.
                if is_compacted and not is_paused:
                    is_compacted = await asyncio.to_thread(any, map(self._has_offset_gaps, own))
                self._is_compacted[topic] = is_compacted

    def _has_offset_gaps(self, partition: Partition) -> bool:
        """Return whether a partition's offsets have gaps, from compaction or transaction markers.

        This call does blocking I/O.
        """
        expected = self._log_starts[partition]
        with closing(
            read_to_end(self._clients.config, partition, expected, skips_deleted=True)
        ) as pieces:
            for run in chain.from_iterable(runs for runs, _ in pieces):
                expected += len(run)
                if run.offsets[-1] + 1 != expected:
                    return True
        return False

    def describe_deleted_input(self, table: ShadowTablePlan) -> str:
        """Describe the input records that Kafka deleted before the standby could read them.

        The standby is the inactive version in a blue/green upgrade. To rebuild ``table``, the
        standby needs every input record of that table that the active version has read. Return ""
        if the standby has missed none.
        """
        active, standby = self._active.offsets, self._standby.offsets
        ranges = {
            partition: range(standby[partition], min(log_start, active[partition]))
            for partition, log_start in self._log_starts.items()
            if partition.topic in table.inputs and partition in standby
        }
        places = _format_ranges(ranges)
        return places and f"Kafka has deleted {places}, which it has not read"

    async def describe_missing_input(
        self,
        table: ShadowTablePlan,
        closed: WindowClosingProgress | None,
        comparison: RebuiltTableComparator | None,
        *,
        is_paused: bool,
    ) -> str:
        """Describe the input that the standby lacks for rebuilding a table, or return "".

        In a blue/green upgrade, the standby version rebuilds the table from the input topics.
        Some records that the active version has read may be unavailable to the standby, for
        example because of retention or compaction.

        For a windowed table, a range of unread offsets is not reported if it is known to be
        older than all open windows.

        Args:
            table: The standby's plan for filling the table.
            closed: The watermarks up to which the standby has closed the table's windows.
            comparison: The table's contents in both versions, or None. They are used to find
                the earliest window.
            is_paused: Whether a cutover has paused the output. If so, this method reads no
                records.
        """
        causes: list[str] = []
        ranges = self._find_unread_ranges(table)
        if ranges and has_windows(table) and table.definition.changelog not in self._covered:
            if not is_paused:
                await self._fetch_timestamps_after_gaps(ranges)
            if await asyncio.to_thread(
                self._are_open_windows_complete, table, ranges, closed, comparison
            ):
                self._covered.add(table.definition.changelog)
        if ranges and table.definition.changelog not in self._covered:
            is_deleted = all(each.stop <= self._log_starts[p] for p, each in ranges.items())
            reason = "retention or DeleteRecords" if is_deleted else "consumer_auto_offset_reset"
            name = self._standby.name
            causes.append(f"{name} has not read {_format_ranges(ranges)}, because of {reason}")
        # A table that is materialized from a topic needs only the last record of each key.
        materialized = table.definition.traits.get("source topics", "").split(", ")
        if compacted := [
            t for t in table.inputs if self._is_compacted[t] and t not in materialized
        ]:
            causes.append(f"compaction may have removed records from {', '.join(compacted)}")
        return ", and ".join(causes)

    def _find_unread_ranges(self, table: ShadowTablePlan) -> dict[Partition, range]:
        """Return the offsets of a table's input that the standby version has never read.

        Only offsets that contributed to the active version's table are included. Each partition's
        range ends no later than the offset at which the standby began to read.
        """
        active, manifest = self._active, self._active.manifest
        source = None if manifest is None else manifest.tables.get(table.source)
        # A carried table also contains the input of earlier versions.
        is_own = (
            manifest is not None
            and source is not None
            and (
                not manifest.carries_state
                or is_listed_for_rebuild(table.source, source, manifest.rebuild)
            )
        )
        ranges: dict[Partition, range] = {}
        for partition in self._log_starts:
            began = active.notes.get(kinds.FIRST_OFFSET, partition) if is_own else None
            first = self._standby.notes.get(kinds.FIRST_OFFSET, partition)
            first = self._first_seen[partition] if first is None else first
            unread = range(began or 0, min(first, active.committed[partition].offset or 0))
            if unread and partition.topic in table.inputs:
                ranges[partition] = unread
        return ranges

    def _are_open_windows_complete(
        self,
        table: ShadowTablePlan,
        ranges: Mapping[Partition, range],
        closed: WindowClosingProgress | None,
        comparison: RebuiltTableComparator | None,
    ) -> bool:
        """Return whether a rebuilt table's open windows are complete despite missing input.

        The standby version rebuilds the table from its input, but some input records may no
        longer be available. The open windows are complete if they all begin after the
        missing records. Return False if this cannot be established yet.

        ``ranges`` holds the offsets of the missing records. ``closed`` holds the standby's
        watermarks. This call does blocking I/O.
        """
        if not self._first_times_ms.keys() >= ranges.keys():
            return False
        starts_ms = [None if comparison is None else comparison.find_earliest_window_start_ms()]
        if closed is not None and "window step" in table.definition.traits:
            if not closed.clocks_ms:
                return False
            windows, end_ms = (
                closed.windows,
                min(map(closed.get_last_closed_end_ms, closed.clocks_ms)),
            )
            grid = (
                load_grid(windows.grid)
                if windows.grid
                else FixedGrid(get_table_duration_ms(table, "window size"), windows.step_ms)
            )
            starts_ms.append(grid.find_closed_bounds(end_ms).first_open_ms)
        start_ms = min((each for each in starts_ms if each is not None), default=None)
        if start_ms is None:
            return False
        # A missing record can be newer than the one after it, by as much as the grace period.
        margin_ms = 0 if closed is None else closed.windows.lag_ms
        if (interval := get_join_interval(table)) is not None:
            margin_ms += max(interval.first_ms, -interval.last_ms, 0)
        return max(self._first_times_ms[each] for each in ranges) + margin_ms < start_ms

    async def _fetch_timestamps_after_gaps(self, ranges: Mapping[Partition, range]) -> None:
        """Fetch and cache the timestamp of the first record after each gap in the input.

        ``ranges`` has each partition's gap: the offsets that the standby version could not
        read. The timestamps show how recent the missing records may be, and so whether they
        could belong to a window that is still open.
        """
        clients = self._clients
        positions = {
            partition: max(unread.stop, self._log_starts[partition])
            for partition, unread in ranges.items()
            if partition not in self._first_times_ms
        }
        find = clients.factories.next_timestamps
        found = await asyncio.to_thread(find, clients.config, positions, ADMIN_S_MAX)
        self._first_times_ms |= {p: at_ms for p, at_ms in found.items() if at_ms is not None}


def _format_ranges(ranges: Mapping[Partition, range]) -> str:
    places = [
        f"{_format_offsets(unread)} of {partition.topic}[{partition.number}]"
        for partition, unread in ranges.items()
        if unread
    ]
    more = len(places) - _NAMED_MAX
    return ", ".join(places[:_NAMED_MAX]) + (f" and {more:,} more ranges" if more > 0 else "")


def _format_offsets(unread: range) -> str:
    return f"offset {unread.start}" if len(unread) == 1 else f"offsets {unread.start}-{unread[-1]}"
