"""Finds input that went into a table of the active version, but that the standby cannot read.

Retention and DeleteRecords remove the beginning of a partition, and compaction removes records from
its middle. Neither matters for records that the active version never read, that the standby read
in time, or whose windows are closed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import closing
from itertools import chain
from typing import TYPE_CHECKING, Final

from onceflow.decisions.upgrade.cutover import Closed
from onceflow.decisions.upgrade.manifest import TablePlan, is_listed
from onceflow.engine.clients.state_provenance import first_offset_in
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.limits import ADMIN_S_MAX
from onceflow.operate.upgrade.comparison import Comparison, interval_of, trait_ms
from onceflow.operate.upgrade.versions import Version

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import Clients

_NAMED_MAX: Final = 3
"""How many partitions a message names."""

_UNBOUNDED: Final = frozenset({"table", "set", "timers", "wall-clock timers", "versioned"})
"""The kinds of tables whose entries can depend on records of any age."""


def has_windows(table: TablePlan) -> bool:
    """Return whether each entry of a table depends on a limited period of event time."""
    return table.definition.traits["kind"] not in _UNBOUNDED


class InputCoverage:
    """The beginnings of the input partitions, and where both versions began to read them."""

    def __init__(self, clients: Clients) -> None:
        self._clients = clients
        self._active: Version
        self._standby: Version
        self._log_starts: Mapping[Partition, int] = {}
        self._first_seen: dict[Partition, int] = {}
        """The log start offsets at the first `refresh`; the standby began there or earlier."""
        self._is_compacted: dict[str, bool] = {}
        self._first_times_ms: dict[Partition, int] = {}
        self._covered: set[str] = set()
        """The changelogs of the tables whose open windows began after the missing records."""

    async def refresh(
        self, active: Version, standby: Version, topics: Collection[str], *, is_paused: bool
    ) -> None:
        """Look up the input topics. While the output is paused, no records are read."""
        self._active, self._standby, admin = active, standby, self._clients.admin
        partitions = sorted(each for each in active.committed if each.topic in topics)
        self._log_starts = await admin.earliest(partitions) if partitions else {}
        self._first_seen = {**self._log_starts, **self._first_seen}
        if unknown := sorted({*topics} - self._is_compacted.keys()):
            configs = await self._clients.features.topic_configs(unknown)
            for topic in unknown:
                own = [each for each in partitions if each.topic == topic]
                is_compacted = "compact" in configs.get(topic, {}).get("cleanup.policy", "")
                if is_compacted and not is_paused:
                    is_compacted = await asyncio.to_thread(any, map(self._has_holes, own))
                self._is_compacted[topic] = is_compacted

    def _has_holes(self, partition: Partition) -> bool:
        """Return whether offsets lack a record. Transaction markers look the same. Blocks."""
        expected = self._log_starts[partition]
        with closing(read_to_end(self._clients.config, partition, expected)) as pieces:
            for run in chain.from_iterable(runs for runs, _ in pieces):
                expected += len(run)
                if run.offsets[-1] + 1 != expected:
                    return True
        return False

    def unreadable(self, table: TablePlan) -> str:
        """Describe the records that were deleted ahead of the standby; "" if there are none."""
        active, standby = self._active.offsets, self._standby.offsets
        ranges = {
            partition: range(standby[partition], min(log_start, active[partition]))
            for partition, log_start in self._log_starts.items()
            if partition.topic in table.inputs and partition in standby
        }
        places = _described(ranges)
        return places and f"Kafka has deleted {places}, which it has not read"

    async def missing(
        self,
        table: TablePlan,
        closed: Closed | None,
        comparison: Comparison | None,
        *,
        is_paused: bool,
    ) -> str:
        """Describe the records that a table needs and that the standby lacks; "" if there are none.

        Args:
            table: its plan.
            closed: what the standby reports about its stream time.
            comparison: with its predecessor, if there is one.
            is_paused: whether the output is paused, so that no records may be read.
        """
        causes: list[str] = []
        ranges = self._unread(table)
        if ranges and has_windows(table) and table.definition.changelog not in self._covered:
            if not is_paused:
                await self._read_first_times(ranges)
            if await asyncio.to_thread(self._is_covered, table, ranges, closed, comparison):
                self._covered.add(table.definition.changelog)
        if ranges and table.definition.changelog not in self._covered:
            is_deleted = all(each.stop <= self._log_starts[p] for p, each in ranges.items())
            reason = "retention or DeleteRecords" if is_deleted else "consumer_auto_offset_reset"
            name = self._standby.name
            causes.append(f"{name} has not read {_described(ranges)}, because of {reason}")
        # A table that is materialized from a topic needs only the last record of each key.
        followed = table.definition.traits.get("source topics", "").split(", ")
        if compacted := [t for t in table.inputs if self._is_compacted[t] and t not in followed]:
            causes.append(f"compaction may have removed records from {', '.join(compacted)}")
        return ", and ".join(causes)

    def _unread(self, table: TablePlan) -> dict[Partition, range]:
        """Return the offsets that the active version has read, and that precede the standby's."""
        active, manifest = self._active, self._active.manifest
        source = None if manifest is None else manifest.tables.get(table.source)
        # A carried table also contains the input of earlier versions.
        is_own = (
            manifest is not None
            and source is not None
            and (not manifest.carries_state or is_listed(table.source, source, manifest.rebuild))
        )
        ranges: dict[Partition, range] = {}
        for partition in self._log_starts:
            began = first_offset_in(active.notes, partition) if is_own else None
            first = first_offset_in(self._standby.notes, partition)
            first = self._first_seen[partition] if first is None else first
            unread = range(began or 0, min(first, active.committed[partition].offset or 0))
            if unread and partition.topic in table.inputs:
                ranges[partition] = unread
        return ranges

    def _is_covered(
        self,
        table: TablePlan,
        ranges: Mapping[Partition, range],
        closed: Closed | None,
        comparison: Comparison | None,
    ) -> bool:
        """Return whether all open windows of a table begin after the missing records. Blocks."""
        if not self._first_times_ms.keys() >= ranges.keys():
            return False
        starts_ms = [None if comparison is None else comparison.first_start_ms()]
        if closed is not None and (step_ms := trait_ms(table, "window step")):
            if not closed.clocks_ms:
                return False
            end_ms = (min(closed.clocks_ms.values()) - closed.windows.lag_ms) // step_ms * step_ms
            starts_ms.append(end_ms + step_ms - trait_ms(table, "window size"))
        start_ms = min((each for each in starts_ms if each is not None), default=None)
        if start_ms is None:
            return False
        # A missing record can be newer than the one after it, by as much as the grace period.
        margin_ms = 0 if closed is None else closed.windows.lag_ms
        if (interval := interval_of(table)) is not None:
            margin_ms += max(interval.first_ms, -interval.last_ms, 0)
        return max(self._first_times_ms[each] for each in ranges) + margin_ms < start_ms

    async def _read_first_times(self, ranges: Mapping[Partition, range]) -> None:
        """Look up the timestamps of the first records after these ranges."""
        clients = self._clients
        positions = {
            partition: max(unread.stop, self._log_starts[partition])
            for partition, unread in ranges.items()
            if partition not in self._first_times_ms
        }
        find = clients.makers.next_timestamps
        found = await asyncio.to_thread(find, clients.config, positions, ADMIN_S_MAX)
        self._first_times_ms |= {p: at_ms for p, at_ms in found.items() if at_ms is not None}


def _described(ranges: Mapping[Partition, range]) -> str:
    places = [
        f"{_offsets(unread)} of {partition.topic}[{partition.number}]"
        for partition, unread in ranges.items()
        if unread
    ]
    more = len(places) - _NAMED_MAX
    return ", ".join(places[:_NAMED_MAX]) + (f" and {more:,} more ranges" if more > 0 else "")


def _offsets(unread: range) -> str:
    return f"offset {unread.start}" if len(unread) == 1 else f"offsets {unread.start}-{unread[-1]}"
