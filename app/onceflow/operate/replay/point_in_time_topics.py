"""Presents an application's topics to a replay as they were at a past time.

Tables are restored from their changelogs in Kafka, up to the offsets of that time. Input records
come from Kafka with their original offsets. Only the input of one commit is in memory at a time.

Nothing is written to Kafka. Output records go to the caller, and changed table entries stay in
memory.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, cast

from msgspec import structs

from onceflow.decisions.commit.offset_metadata_codec import CommitMarker, PartitionReleaseState
from onceflow.engine.context.worker_context import offset_backup_topic_name
from onceflow.engine.execution.batch_slicing import slice_record_run
from onceflow.engine.metadata.values import PatternTopic
from onceflow.errors import ConfigError
from onceflow.ids import CommitEpoch, Partition, new_worker_instance_id
from onceflow.kafka.changelog_reader import (
    LOG_START,
    ChangelogReader,
    LogReadStalled,
    drop_records_from_offset,
)
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.records import RecordRun
from onceflow.limits import LOG_IDLE_TIMEOUT_S, RESTORE_POLL_RECORDS, RESTORE_POLL_S
from onceflow.operate.state.changelog_entries import fold_changelog_to_rows
from onceflow.testing.manual_clock import ManualClock
from onceflow.testing.memory_clients import MemoryLog, MemoryReader, PendingRecord

if TYPE_CHECKING:
    from onceflow.decisions.replay_checkpoints import ReplayStartPosition
    from onceflow.state.restore import StoreKeyLayout

_IDLE_S = 0.01


class RecordedInputReader:
    """Reads the input records of several partitions from Kafka, each up to a requested offset."""

    def __init__(self, config: ClientConfig, positions: Mapping[Partition, int]) -> None:
        self.partitions = positions.keys()
        self._reader = ChangelogReader(config, positions)
        self._waiting: dict[Partition, list[RecordRun]] = {partition: [] for partition in positions}
        if self._reader.jumps:
            self.close()
            topics = ", ".join(sorted({jump.partition.topic for jump in self._reader.jumps}))
            raise ConfigError(
                f"The replay needs records of {topics} that have been deleted. "
                "Nothing was done. Specify a later time."
            )

    def read_up_to_offset(self, partition: Partition, until: int) -> list[RecordRun]:
        """Return a partition's committed records up to, but excluding, offset ``until``.

        Each call continues where the previous call stopped. This call does blocking I/O.
        """
        waiting, last_record_s = self._waiting[partition], time.monotonic()
        end = min(until, self._reader.high_watermarks[partition])
        while self._reader.position(partition) < end and not (
            waiting and waiting[-1].offsets[-1] + 1 >= end
        ):
            for run in self._reader.poll(RESTORE_POLL_RECORDS, RESTORE_POLL_S):
                self._waiting[run.partition].append(run)
                last_record_s = time.monotonic()
            if time.monotonic() - last_record_s > LOG_IDLE_TIMEOUT_S:
                raise LogReadStalled(
                    f"{partition.topic}[{partition.number}] returned no records for "
                    f"{LOG_IDLE_TIMEOUT_S:.0f} s, although offset {end} has not been reached. "
                    "Nothing was changed. Check that the brokers are available."
                )
        taken = drop_records_from_offset(waiting, until)
        self._waiting[partition] = [
            rest for run in waiting if (rest := _slice_from_offset(run, until)) is not None
        ]
        return taken

    def close(self) -> None:
        """Close the underlying reader."""
        self._reader.close()


def _slice_from_offset(run: RecordRun, offset: int) -> RecordRun | None:
    """Return the polled records at or after an offset, or None if there are none."""
    first = bisect_left(run.offsets, offset)
    return slice_record_run(run, first, len(run)) if first < len(run) else None


class BoundedChangelogReader:
    """Reads changelogs, but only the records written before the replayed period began."""

    def __init__(
        self,
        config: ClientConfig,
        starts: Mapping[Partition, int],
        positions: Mapping[Partition, int],
    ) -> None:
        self.high_watermarks = {each: starts[each] for each in positions}
        self._reader = ChangelogReader(config, positions)
        self._positions = {
            each: 0 if at == LOG_START else at if at >= 0 else starts[each]
            for each, at in positions.items()
        }

    def poll(self, max_records: int, timeout_s: float) -> list[RecordRun]:
        """Return the next changelog records.

        At the end of the changelogs, sleep briefly and return an empty list.
        """
        if not self.count_remaining():
            time.sleep(min(timeout_s, _IDLE_S))
            return []
        runs: list[RecordRun] = []
        for run in self._reader.poll(max_records, timeout_s):
            runs += drop_records_from_offset([run], self.high_watermarks[run.partition])
        self._positions = {
            each: max(at, self._reader.position(each)) for each, at in self._positions.items()
        }
        return runs

    def position(self, partition: Partition) -> int:
        """Return the next offset to read."""
        return min(self._positions[partition], self.high_watermarks[partition])

    def count_remaining(self) -> int:
        """Return the number of offsets left to read."""
        return sum(end - self.position(each) for each, end in self.high_watermarks.items())

    def close(self) -> None:
        """Close the underlying reader."""
        self._reader.close()


class _ReplayClock(ManualClock):
    """Shows the original commit time of the records being replayed, which is ``ahead_ms``."""

    def wall_ms(self) -> int:
        return self.ahead_ms


class ReplayLog(MemoryLog):
    """An in-memory stand-in for Kafka that serves past records to a replay.

    Fields:
        sent: the output records that were produced since the caller last cleared this list.
        changed: the table entries that the replay has changed, by changelog partition and key.
        pattern_topics: what the workers have decided about the topics that match a pattern.
    """

    def __init__(self, config: ClientConfig, tables: Mapping[str, StoreKeyLayout]) -> None:
        """Create a log without topics. ``tables`` maps each changelog topic to its key layout."""
        super().__init__()
        self.clock = _ReplayClock()
        self.sent: list[PendingRecord] = []
        self.changed: dict[Partition, dict[bytes, bytes | None]] = {}
        self.pattern_topics: dict[str, PatternTopic] = {}
        self._config = config
        self._tables = tables
        self._recomputed_topics: frozenset[str] = frozenset()
        self._changelog_ends: Mapping[Partition, int] = {}
        self.load_ends: dict[Partition, int] = {}
        self._written = Counter[Partition]()
        self._recorded: dict[Partition, list[RecordRun]] = {}
        self._ends: dict[Partition, int] = {}
        self._owned: frozenset[Partition] = frozenset()
        self._input_topics: frozenset[str] = frozenset()

    def set_replay_start(
        self,
        start: ReplayStartPosition,
        changelog_ends: Mapping[Partition, int],
        recomputed_topics: frozenset[str],
    ) -> None:
        """Position the input topics and changelogs at the offsets where the replay starts.

        Args:
            start: contains the start offset of each input partition.
            changelog_ends: the end offset that each changelog partition had at the start time.
            recomputed_topics: the topics that the replay fills with its own output. All other input
                topics get their original records from Kafka; see `add_recorded_input`.
        """
        self._changelog_ends, self._recomputed_topics = changelog_ends, recomputed_topics
        self._owned = frozenset(start.offsets)
        self._input_topics = frozenset(partition.topic for partition in start.offsets)
        self.set_start_offsets(
            {p: at for p, at in start.offsets.items() if p.topic in recomputed_topics}
        )
        self._ends = {p: at for p, at in start.offsets.items() if p.topic not in recomputed_topics}
        marker = CommitMarker(
            new_worker_instance_id(), CommitEpoch(1), released=PartitionReleaseState.RELEASED
        ).encode()
        self._offsets.update({p: OffsetAndMetadata(at, marker) for p, at in start.offsets.items()})

    def adopt_pattern_topics(self, stored: Mapping[str, PatternTopic]) -> None:
        """Keep the workers' decisions on the topics that exist here, where they have other ids."""
        self.pattern_topics = {
            name: PatternTopic(topic.topic_id, 0, each.is_output, each.is_forwarded)
            for name, each in stored.items()
            if (topic := self.topic(name)) is not None
        }

    def drop_buffered_input(self) -> None:
        """Discard the buffered input records, after the replay has committed their transaction."""
        self._recorded.clear()
        self._arrived.clear()

    def add_recorded_input(self, runs: Iterable[RecordRun]) -> None:
        """Make input records that were read from Kafka available to the application."""
        for run in runs:
            self._recorded.setdefault(run.partition, []).append(run)
            self._ends[run.partition] = run.offsets[-1] + 1
        self.on_change()

    def partitions(self, topic: str) -> list[Partition]:
        """Return the partitions of a topic.

        For an input topic, return only the partitions that are being replayed.
        """
        found = super().partitions(topic)
        return [each for each in found if topic not in self._input_topics or each in self._owned]

    def end(self, partition: Partition) -> int:
        """Return a partition's end offset, which its next record will get."""
        if partition in self._ends:
            return self._ends[partition]
        if partition.topic in self._tables:
            return self._changelog_ends.get(partition, 0) + self._written[partition]
        return super().end(partition)

    def read(
        self, partition: Partition, offset: int, records_max: int, fetch: int
    ) -> RecordRun | None:
        """Return up to ``records_max`` consecutive records, starting at ``offset``.

        Return None if there are no such records. ``fetch`` is stored in the result, so that the
        consumer can recognize records that were read before its last seek.
        """
        if partition not in self._ends:
            return super().read(partition, offset, records_max, fetch)
        for run in self._recorded.get(partition, ()):
            first = bisect_left(run.offsets, offset)
            if first < len(run):
                found = slice_record_run(run, first, min(len(run), first + records_max))
                found.fetch = fetch
                return found
        return None

    def add(
        self, entries: Iterable[PendingRecord], offsets: Mapping[Partition, OffsetAndMetadata]
    ) -> list[tuple[int, int]]:
        """Append the replayed application's writes, and return their partitions and offsets.

        Changelog records are collected in ``self.changed``, and output records in ``self.sent``.
        """
        listed, positions = list(entries), list[tuple[int, int]]()
        changes: dict[Partition, tuple[list[bytes | None], list[bytes | None]]] = {}
        stored: list[PendingRecord] = []
        for entry in listed:
            partition = Partition(entry.topic, entry.partition or 0)
            if entry.topic in self._tables:
                positions.append((partition.number, self.end(partition)))
                self._written[partition] += 1
                keys, values = changes.setdefault(partition, ([], []))
                keys.append(entry.key)
                values.append(entry.value)
            elif (
                entry.topic in self._input_topics - self._recomputed_topics
                or not self._is_stored_in_memory(entry.topic)
            ):
                positions.append((partition.number, 0))
                self.sent.append(
                    structs.replace(entry, timestamp_ms=entry.timestamp_ms or self.clock.wall_ms())
                )
            else:
                positions.append((-1, len(stored)))
                stored.append(entry)
        for partition, columns in changes.items():
            rows = fold_changelog_to_rows(self._tables[partition.topic], *columns)
            self.changed.setdefault(partition, {}).update(rows)
        found = super().add(stored, offsets)
        return [found[at] if number == -1 else (number, at) for number, at in positions]

    def _is_stored_in_memory(self, topic: str) -> bool:
        return topic in self._recomputed_topics or topic.endswith(offset_backup_topic_name(""))

    def open_reader(self, positions: Mapping[Partition, int]) -> MemoryReader:
        """Return a reader for these partitions.

        Changelogs and initial loads are read from Kafka. Other partitions are read from memory.
        """
        ends = {**self._changelog_ends, **self.load_ends}
        if all(each.topic in self._tables or each in self.load_ends for each in positions):
            return cast("MemoryReader", BoundedChangelogReader(self._config, ends, positions))
        return super().open_reader(positions)
