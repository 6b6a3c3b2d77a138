"""Reads from Kafka what `decisions.changelog_loss` needs to judge a changelog.

Checkpoints and repairs are metadata records in the offset backup topic. Each names the changelog's
topic id, so it does not apply to a mirrored topic, which has other offsets.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Final

from onceflow.decisions.changelog_loss import (
    ChangelogCheckpoint,
    ChangelogCopy,
    ChangelogLoss,
    ChangelogStatus,
    RecordFingerprint,
    is_explained_by_compaction,
    may_miss_tombstones,
)
from onceflow.engine.clients.topic_creation import can_retention_delete_live_keys
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.ids import Partition, is_same_topic
from onceflow.kafka.blocking_admin_requests import LogStartAndEndOffsets
from onceflow.kafka.changelog_reader import poll_until_end
from onceflow.kafka.records import RecordRun

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.state.restore import StoreKeyLayout

DELETE_RETENTION_MS: Final = 86_400_000
"""Kafka's default ``delete.retention.ms``.

A local store is reused only if it was updated within half of this time. An older store could miss
tombstones that Kafka has since removed from the changelog. Deleted keys would then reappear.
"""


_CONFIRM_S: Final = 2.0
"""The wait before a changelog that seems too short is measured again.

A broker that has just lost the partition's leadership may report an outdated end offset.
"""

_LOOKBACK_OFFSETS: Final = 100
"""How far before a missing record to search for its key. The limit keeps the search short."""


def compute_trusted_for_ms(config: Mapping[str, str]) -> int:
    """Return how long a copy may lag behind a changelog with these settings."""
    return int(config.get("delete.retention.ms", DELETE_RETENTION_MS)) // 2


def fingerprint_record(run: RecordRun, index: int) -> RecordFingerprint:
    return RecordFingerprint.of(run.keys[index], run.values[index], run.kafka_timestamps[index])


@dataclass(frozen=True, slots=True)
class ChangelogInspector:
    """Compares changelogs with their checkpoints. The mappings are keyed by changelog topic."""

    clients: KafkaClients
    layouts: Mapping[str, StoreKeyLayout]
    topic_ids: Mapping[str, str]

    async def fetch_statuses(
        self, marks: Mapping[Partition, LogStartAndEndOffsets], metadata: MetadataRecords
    ) -> dict[Partition, ChangelogStatus]:
        """Describe changelog partitions. ``metadata`` is that of the application that owns them."""
        cut = {p.topic for p, at in marks.items() if at.low and self.layouts[p.topic].is_permanent}
        configs = await self.clients.features.fetch_topic_configs(cut) if cut else {}
        known, statuses = metadata.scan(kinds.TOPIC), dict[Partition, ChangelogStatus]()
        for partition, (low, high) in marks.items():
            topic, topic_id = partition.topic, self.topic_ids[partition.topic]
            repair = metadata.get(kinds.CHANGELOG_REPAIR, partition)
            if repair is not None and repair.topic_id != topic_id:
                repair = None
            checkpoint = metadata.get(kinds.CHANGELOG_CHECKPOINT, partition)
            if checkpoint is not None and (
                checkpoint.topic_id != topic_id
                or (repair is not None and checkpoint.generation < repair.generation)
            ):
                checkpoint = None
            statuses[partition] = ChangelogStatus(
                topic_id,
                low,
                high,
                is_permanent=self.layouts[topic].is_permanent,
                has_retention=topic not in configs
                or can_retention_delete_live_keys(configs[topic]),
                is_recreated=topic in known and not is_same_topic(known[topic].topic_id, topic_id),
                checkpoint=checkpoint,
                repair=repair,
            )
        return statuses

    async def find_losses(
        self,
        statuses: Mapping[Partition, ChangelogStatus],
        copies: Mapping[Partition, ChangelogCopy],
    ) -> dict[Partition, ChangelogLoss]:
        """Return the partitions that no copy may use until they are repaired.

        A deleted head is left to the caller, because it harms only a copy that lacks those records.
        """
        losses: dict[Partition, ChangelogLoss] = {}
        expected: dict[Partition, list[ChangelogCheckpoint]] = {}
        for partition, status in statuses.items():
            copy = copies.get(partition, ChangelogCopy())
            if status.is_recreated:
                losses[partition] = ChangelogLoss.TOPIC
            elif (loss := status.merge_checkpoints(copy).loss) is not None:
                losses[partition] = loss
            else:
                expected[partition] = status.list_checkpoints(copy)
        marks = {p: LogStartAndEndOffsets(at.low, at.high) for p, at in statuses.items()}
        truncated = await self.find_truncated(expected, marks)
        return losses | dict.fromkeys(truncated, ChangelogLoss.TAIL)

    async def find_truncated(
        self,
        expected: Mapping[Partition, Sequence[ChangelogCheckpoint]],
        marks: Mapping[Partition, LogStartAndEndOffsets],
    ) -> list[Partition]:
        """Return the partitions that end before a checkpoint, or lack a checkpoint's record."""
        ends = {p: max((each.offset for each in known), default=0) for p, known in expected.items()}
        if any(end > marks[p].high for p, end in ends.items()):
            await asyncio.sleep(_CONFIRM_S)
            marks = await self.clients.admin.fetch_watermarks([*expected])
        truncated = {p for p, end in ends.items() if end > marks[p].high}
        left = {
            p: [*{(c.offset - 1, c.record): 0 for c in known if c.record and c.offset > low}]
            for p, known in expected.items()
            for low in [marks[p].low]
        }
        while wanted := {p: each.pop() for p, each in left.items() if each and p not in truncated}:
            found = await asyncio.to_thread(self._read_at, {p: at for p, (at, _) in wanted.items()})
            for partition, (offset, record) in wanted.items():
                if not (
                    record.has_same_content(found[partition])
                    if partition in found
                    else await self._was_compacted(partition, offset, record)
                ):
                    truncated.add(partition)
        return sorted(truncated)

    def read_ranges(self, ranges: Mapping[Partition, tuple[int, int]]) -> Generator[RecordRun]:
        """Yield at least the committed records of the offset ranges ``[start, stop)``. Blocks."""
        starts = {partition: start for partition, (start, _) in ranges.items()}
        marks = {partition: LogStartAndEndOffsets(*each) for partition, each in ranges.items()}
        with closing(self.clients.open_reader(starts, watermarks=marks)) as reader:
            reader.stops = {partition: stop for partition, (_, stop) in ranges.items()}
            yield from chain.from_iterable(poll_until_end(reader))

    def _read_at(self, offsets: Mapping[Partition, int]) -> dict[Partition, RecordFingerprint]:
        return {
            run.partition: fingerprint_record(run, 0)
            for run in self.read_ranges({p: (at, at + 1) for p, at in offsets.items()})
            if run.offsets[0] == offsets[run.partition]
        }

    async def _was_compacted(
        self, partition: Partition, offset: int, missing: RecordFingerprint
    ) -> bool:
        configs = await self.clients.features.fetch_topic_configs([partition.topic])
        trusted_for_ms = compute_trusted_for_ms(configs.get(partition.topic, {}))
        is_old = may_miss_tombstones(missing.timestamp_ms, wall_ms(), trusted_for_ms)

        def search(start: int, stop: int) -> bool:
            with closing(self.read_ranges({partition: (start, stop)})) as runs:
                records = (
                    (at, fingerprint_record(run, index))
                    for run in runs
                    for index, at in enumerate(run.offsets)
                )
                return is_explained_by_compaction(offset, missing, records, is_old=is_old)

        # During a search, compaction may replace the key's record with one beyond the range.
        start = offset - _LOOKBACK_OFFSETS
        for _ in range(2):
            low, high = (await self.clients.admin.fetch_watermarks([partition]))[partition]
            if low > offset or await asyncio.to_thread(search, max(low, start), high):
                return True
        return False
