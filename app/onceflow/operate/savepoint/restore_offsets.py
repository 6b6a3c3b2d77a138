"""Chooses the offset at which a restored application reads each partition.

Input continues at the cut. A topic that the application writes itself has records from after the
cut, which will be written again. It is therefore read from its end, where the restore appends the
records that were in flight.
"""

from __future__ import annotations

import asyncio
from contextlib import closing
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from onceflow.decisions.commit.offset_metadata_codec import CommittedOffset, parse_marker
from onceflow.engine.runtime.topology_description import EdgeKind, describe_topology
from onceflow.errors import ConfigError
from onceflow.ids import Offset, Partition
from onceflow.kafka.admin import describe_group
from onceflow.kafka.changelog_reader import ReaderPool
from onceflow.operate.progress_reporting import PrintLine
from onceflow.operate.record_search import RecordSearch
from onceflow.operate.reset.planning import ResetRequest, ResetStartPosition
from onceflow.operate.savepoint.anchors import (
    Anchor,
    hash_records,
    iter_hashed_records,
    match_anchor,
)
from onceflow.operate.savepoint.manifest import InputKind, SavedInput
from onceflow.operate.savepoint.restore_plan import OffsetSource, RestoredInput, RestorePlan
from onceflow.operate.shared_topics import select_shared_topics
from onceflow.operate.stopped_app.guards import RESTORE_GUARD

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime


@dataclass
class StartOffsetChooser:
    """Fills in `RestorePlan.inputs`, or refuses the partitions whose offset cannot be exact."""

    runtime: EngineRuntime
    plan: RestorePlan
    pool: ReaderPool
    report: PrintLine
    _is_shared: dict[str, bool] = field(default_factory=dict[str, bool])

    async def choose(self) -> ResetRequest:
        """Return the request of a reset to the chosen offsets."""
        plan, request = self.plan, self.plan.request
        saved = {
            Partition(plan.topics[each.topic], each.number): each
            for each in plan.savepoint.manifest.inputs
            if each.topic in plan.topics
        }
        topology = describe_topology(self.runtime)
        internal = {each.name for each in topology.topics if each.is_own}
        internal |= {p.topic for p, each in saved.items() if each.kind is InputKind.INTERNAL}
        loops = {e.end.removeprefix("topic:") for e in topology.edges if e.kind is EdgeKind.SENDS}
        loops |= {p.topic for p, each in saved.items() if each.kind is InputKind.LOOP}
        if chosen := sorted(internal & {each.topic for each in request.offsets}):
            raise ConfigError(
                f"--offset does not apply to the internal topic {chosen[0]}, whose unprocessed "
                "records are in the savepoint. Nothing was changed."
            )
        starts: dict[Partition, int] = {}
        for partition, bounds in sorted(plan.state.bounds.items()):
            at, topic = saved.get(partition), partition.topic
            if topic in internal:
                found = bounds.high, OffsetSource.END
            elif topic in loops and topic in plan.counts:
                found = await self._choose_in_loop(partition, at)
            else:
                found = await self._choose_in_input(partition, at)
            starts[partition] = found[0]
            if at is not None:
                plan.inputs[partition] = RestoredInput(at, *found)
        return ResetRequest(offsets={**starts, **request.offsets}, at_end=request.at_end)

    async def _choose_in_input(
        self, partition: Partition, saved: SavedInput | None
    ) -> tuple[int, OffsetSource]:
        request, bounds = self.plan.request, self.plan.state.bounds[partition]
        if partition in request.offsets or partition.topic in request.at_end:
            return request.offsets.get(partition, bounds.high), OffsetSource.OPTION
        if saved is None or saved.offset is None:
            return await self._choose_by_time(partition), OffsetSource.OPTION
        is_same = self.plan.is_same_topic(partition, saved)
        # A materialized table must not miss a change, wherever the other input starts.
        if request.start_at and not (is_same and partition.topic in self.plan.state.followed):
            return await self._choose_by_time(partition), OffsetSource.OPTION
        if not is_same:
            return await self._find_anchor(partition, saved), OffsetSource.ANCHOR
        nearest = min(max(saved.offset, bounds.low), bounds.high)
        if nearest != saved.offset:
            cause = "has expired" if nearest > saved.offset else "was lost"
            self.plan.refuse(
                f"input {cause}: the savepoint continues {_format(partition)} at offset "
                f"{saved.offset}, but it has the offsets {bounds.low} to {bounds.high}: use "
                f"another savepoint, or accept the gap with --offset "
                f"{_format_option(partition)}={nearest}"
            )
        return nearest, OffsetSource.SAVEPOINT

    async def _choose_by_time(self, partition: Partition) -> int:
        """Apply ``--to``, or start where a worker would have started at the time of the cut."""
        plan, (low, high, _) = self.plan, self.plan.state.bounds[partition]
        start_at, at_ms = plan.request.start_at, plan.request.time_ms
        if partition.topic not in plan.counts:  # The application no longer reads it.
            committed = plan.state.committed[partition].offset
            return min(max(committed or 0, low), high)
        if start_at is None and self.runtime.context.reset_policy == "latest":
            at_ms = plan.savepoint.manifest.created_ms
        if low == high or partition.topic in plan.state.followed:
            return low
        if at_ms is None:
            return high if start_at is ResetStartPosition.LATEST else low
        return await self._seek(partition, at_ms)

    async def _seek(self, partition: Partition, at_ms: int) -> int:
        low, high, _ = self.plan.state.bounds[partition]
        if at_ms <= 0:  # Records may lack a timestamp.
            return low
        found = (await self.runtime.clients.admin.offsets_for_times({partition: at_ms}))[partition]
        return high if found is None else min(found, high)

    async def _find_anchor(self, partition: Partition, saved: SavedInput) -> int:
        low, high, _ = self.plan.state.bounds[partition]
        anchor, found = saved.anchor or Anchor(has_expired=True), list[int]()
        if anchor.digests and low < high:
            self.report(f"searching {_format(partition)} for the savepoint's position")
            start = await self._seek(partition, anchor.oldest_ms)
            with closing(iter_hashed_records(self.pool, partition, start, high)) as records:
                found = await asyncio.to_thread(match_anchor, anchor, records)
        elif not anchor.digests and low == 0 and not (anchor.has_expired and high):
            found = [0]
        if len(found) == 1:
            return found[0]
        if partition.topic not in self.plan.topic_ids:
            self.plan.refuse(
                f"the input topic {partition.topic} does not exist: mirror it, or name the topic "
                f"that replaces it with --renamed NEW={saved.topic}, or leave it out with --drop "
                f"{saved.topic}"
            )
        else:
            cause = "it lacks the records at the cut, as a recreated topic or a lagging mirror does"
            if found:
                cause = f"both offset {found[0]} and offset {found[1]} fit the records at the cut"
            self.plan.refuse(
                f"{_format(partition)} is not the saved topic, and {cause}: use an older "
                f"savepoint, or give the first unprocessed record with --offset "
                f"{_format_option(partition)}=OFFSET. If the topic has only new records, treat it "
                f"as a new input with --drop {saved.topic}"
            )
        return low

    async def _choose_in_loop(
        self, partition: Partition, saved: SavedInput | None
    ) -> tuple[int, OffsetSource]:
        """Only a sort key tells the application's records in a user's topic from others."""
        plan, (low, high, _) = self.plan, self.plan.state.bounds[partition]
        is_same = saved is not None and self.plan.is_same_topic(partition, saved)
        if is_same and plan.is_beside_original and partition.number == 0:
            await self._check_original_is_stopped(partition.topic)
        if partition in plan.request.offsets:
            return plan.request.offsets[partition], OffsetSource.OPTION
        cut = None if saved is None else saved.offset if saved.end is None else saved.end
        since = (cut or 0) if is_same else 0
        if low <= since <= high and not await self._has_records(partition, since, None):
            if saved and is_same and saved.offset is not None and _find_first_needed(saved) >= low:
                return saved.offset, OffsetSource.SAVEPOINT
        elif partition.topic not in plan.request.at_end and not (
            low <= since <= high and await self._will_be_written_again(partition, since, saved)
        ):
            plan.refuse(
                f"the application both writes and reads {partition.topic}, which has received "
                f"records since the cut: if it has no other producer, add --at-end "
                f"{partition.topic}. Otherwise use that option and send their records again, or "
                "choose with --offset"
            )
        return high, OffsetSource.END

    async def _will_be_written_again(
        self, partition: Partition, start: int, saved: SavedInput | None
    ) -> bool:
        """Return whether all records from ``start`` on are results, or an earlier run's copies."""
        plan = self.plan
        is_unfinished = any(each.startswith(RESTORE_GUARD) for each in plan.state.guards)
        if is_unfinished and not await self._has_records(partition, start, saved):
            return True
        inputs = [each.partition for each in plan.savepoint.manifest.inputs]
        sources = [
            e for e in inputs if plan.topics.get(e.topic, partition.topic) != partition.topic
        ]
        offsets = range(start, plan.state.bounds[partition].high)
        search = RecordSearch(self.runtime.clients.config)
        has_results = await asyncio.to_thread(search.has_only_results, partition, offsets, sources)
        return has_results and not await self._has_other_writer(partition.topic)

    async def _has_other_writer(self, topic: str) -> bool:
        if topic not in self._is_shared:
            saved_id = self.plan.savepoint.manifest.app_id
            shared = await select_shared_topics(self.runtime, [topic], saved_id)
            self._is_shared[topic] = topic in shared
        return self._is_shared[topic]

    async def _has_records(
        self, partition: Partition, start: int, ignored: SavedInput | None
    ) -> bool:
        """Return whether there are records from ``start`` on, besides those of ``ignored``."""
        high = self.plan.state.bounds[partition].high

        def read() -> bool:
            runs = self.plan.savepoint.iter_in_flight(ignored.partition) if ignored else ()
            appended = {each.digest for run in runs for each in hash_records(run)}
            with closing(iter_hashed_records(self.pool, partition, start, high)) as records:
                return any(each.digest not in appended for each in records)

        return start < high and await asyncio.to_thread(read)

    async def _check_original_is_stopped(self, topic: str) -> None:
        original = self.plan.savepoint.manifest.app_id
        if (await describe_group(self.runtime.clients.admin, original)).members:
            self.plan.refuse(
                f"{original} is running, and would process what {self.plan.app_id} writes to "
                f"{topic}: stop it for good, or give the copy its own topics with --into SUFFIX"
            )
        self.plan.warnings.append(
            f"Do not start {original} again: both applications write and read {topic}."
        )


def _find_first_needed(saved: SavedInput) -> int:
    offset = Offset(saved.offset or 0)
    sort = CommittedOffset(offset, parse_marker(saved.marker)).sort_state
    return offset if sort is None else sort.start


def _format(partition: Partition) -> str:
    return f"{partition.topic}[{partition.number}]"


def _format_option(partition: Partition) -> str:
    return f"{partition.topic}:{partition.number}"
