"""Predicts how far the event time of each input partition gets before a replayed record arrives.

The committed watermark is only a lower bound. A replayed record is appended behind the partition's
backlog, and an idle watermark advances without being committed.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from onceflow.decisions.commit.offset_metadata_codec import PartitionReleaseState
from onceflow.decisions.event_time.watermarks import (
    max_ignoring_none,
    summarize_timestamps,
)
from onceflow.engine.execution.timestamp_extraction import assign_event_times
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.runtime.runtime import EngineRuntime
from onceflow.environment import env
from onceflow.ids import Partition
from onceflow.kafka.blocking_admin_requests import LogStartAndEndOffsets
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.kafka.records import RecordRun
from onceflow.limits import ADMIN_S_MAX, OFFSETS_S_MAX
from onceflow.operate.dlq.failure_index import FailureIndex
from onceflow.operate.dlq.input_reading import read_preceding_records
from onceflow.operate.lag import (
    fetch_committed_offsets,
    open_admin_clients,
    try_parse_commit_marker,
)

_RECENT_OFFSETS: Final = 1_000
"""How many processed offsets show a partition's newest time, if no watermark records it."""


class PartitionTimes(NamedTuple):
    """The event times of one partition. Each is None if unknown.

    Fields:
        watermark_ms: The watermark after the backlog.
        idle_ms: The watermark, if it has advanced since the last record.
        newest_ms: The newest time of a record that has not failed. It is the clock of ``expires=``.
        is_owned: Whether a worker may be running, so that the watermark advances while idle.
    """

    watermark_ms: int | None
    idle_ms: int | None
    newest_ms: int | None
    has_backlog: bool
    is_owned: bool


@dataclass(frozen=True)
class WatermarkForecast:
    """``needs_newest`` says whether a table has ``expires=``, and so needs ``newest_ms``."""

    runtime: EngineRuntime
    metadata: MetadataRecords
    failures: FailureIndex
    needs_newest: bool

    async def fetch(
        self, topics: Collection[str]
    ) -> tuple[dict[Partition, PartitionTimes], Mapping[str, int]]:
        """Return the times of the partitions of ``topics``, and the partition counts of all."""
        async with open_admin_clients(self.runtime.clients.config) as (admin, offsets):
            known = await admin.list_partitions()
            read = sorted(each for each in known if each.topic in topics)
            committed, _ = await fetch_committed_offsets(
                offsets, self.runtime.app.conf.id, read, OFFSETS_S_MAX, ADMIN_S_MAX
            )
            bounds = await admin.fetch_watermarks(read)
            stable = await admin.last_stable_offsets(read)
        times = {
            each: await asyncio.to_thread(
                self._predict, each, committed.get(each), bounds[each], stable[each]
            )
            for each in read
        }
        return times, Counter(each.topic for each in known)

    def _predict(
        self,
        partition: Partition,
        at: OffsetAndMetadata | None,
        bounds: LogStartAndEndOffsets,
        stable: int,
    ) -> PartitionTimes:
        marker = None if at is None else try_parse_commit_marker(at.metadata)[0]
        watermark_ms = marker.clock.clock_ms if marker and marker.clock else None
        unread = min(bounds.high, max(bounds.low, (at and at.offset) or 0))
        start = max(bounds.low, unread - _RECENT_OFFSETS * self.needs_newest)
        runs = read_preceding_records(
            self.runtime.clients.config,
            partition,
            range(start, bounds.high),
            stable,
            skips_deleted=True,
        )
        backlog_ms, newest_ms = self._read_times(runs, unread)
        idle_ms = None if backlog_ms is not None else self._predict_idle_ms(partition)
        watermark_ms = max_ignoring_none(watermark_ms, backlog_ms)
        return PartitionTimes(
            watermark_ms,
            watermark_ms and max_ignoring_none(watermark_ms, idle_ms),
            newest_ms,
            has_backlog=backlog_ms is not None,
            is_owned=marker is not None and marker.released is not PartitionReleaseState.RELEASED,
        )

    def _read_times(self, runs: Iterable[RecordRun], unread: int) -> tuple[int | None, int | None]:
        """Return the newest time of the backlog, and that of all records that have not failed."""
        limit_ms = round(env.time() * 1000) + self.runtime.context.settings.clock_ahead_ms
        backlog_ms = newest_ms = None
        for run in runs:
            assign_event_times(run, self.runtime.topic_registry.time_extractors)
            backlog = [-1]
            succeeded = [-1]
            for offset, value, at_ms in zip(run.offsets, run.values, run.event_times, strict=True):
                if offset >= unread:
                    backlog.append(at_ms)
                if not self.failures.list_at(run.partition, offset, value):
                    succeeded.append(at_ms)
            backlog_ms = max_ignoring_none(backlog_ms, summarize_timestamps(backlog, limit_ms)[0])
            newest_ms = max_ignoring_none(newest_ms, summarize_timestamps(succeeded, limit_ms)[0])
        return backlog_ms, newest_ms

    def _predict_idle_ms(self, partition: Partition) -> int | None:
        """An idle watermark trails the wall clock by the delay of the data and the idle timeout."""
        backup = self.metadata.get(kinds.POSITION, partition)
        if backup is None or backup.delay_ms is None:
            return None
        timeout = self.runtime.tasks.watermarks.get_idle_timeout(partition.topic)
        lag_ms = backup.delay_ms + timeout.idle_ms_before_advancing(backup.delay_ms)
        return round(env.time() * 1000) - lag_ms
