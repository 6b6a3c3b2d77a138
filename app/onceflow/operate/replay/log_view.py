"""An application's topics as they were at a moment of its past, for the engine to run on.

Tables are restored from their changelogs in Kafka, up to the noted ends. Records come from Kafka,
with their offsets, and only those of the step that is processed are held. What the application
writes stays in memory: its results are handed on, and of its tables the changed rows are kept.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, cast

from onceflow.decisions.commit.marker import Handover, Marker
from onceflow.engine.clients.context import positions_topic
from onceflow.errors import ConfigError
from onceflow.ids import CommitEpoch, Partition, new_incarnation
from onceflow.kafka.changelog_reader import LOG_START, ChangelogReader, LogSilent, before
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.offsets import Committed
from onceflow.kafka.records import Run
from onceflow.limits import LOG_SILENCE_S, RESTORE_POLL_RECORDS, RESTORE_POLL_S
from onceflow.operate.state.table_reader import fold
from onceflow.testing.memory_clients import Entry, MemoryLog, MemoryReader

if TYPE_CHECKING:
    from onceflow.decisions.replay_checkpoints import Start
    from onceflow.state.restore import KeyLayout

_IDLE_S = 0.01


class Recorded:
    """Reads the records of several partitions, each up to where it is asked for."""

    def __init__(self, config: ClientConfig, positions: Mapping[Partition, int]) -> None:
        self.partitions = positions.keys()
        self._reader = ChangelogReader(config, positions)
        self._waiting: dict[Partition, list[Run]] = {partition: [] for partition in positions}
        if self._reader.jumps:
            self.close()
            topics = ", ".join(sorted({jump.partition.topic for jump in self._reader.jumps}))
            raise ConfigError(
                f"The replay needs records of {topics} that have been deleted. "
                "Nothing was done. Specify a later time."
            )

    def take(self, partition: Partition, until: int) -> list[Run]:
        """Return the committed records up to an offset that were not taken yet. Blocks."""
        waiting, heard_s = self._waiting[partition], time.monotonic()
        end = min(until, self._reader.high_watermarks[partition])
        while self._reader.position(partition) < end and not (
            waiting and waiting[-1].offsets[-1] + 1 >= end
        ):
            for run in self._reader.poll(RESTORE_POLL_RECORDS, RESTORE_POLL_S):
                self._waiting[run.partition].append(run)
                heard_s = time.monotonic()
            if time.monotonic() - heard_s > LOG_SILENCE_S:
                raise LogSilent(
                    f"{partition.topic}[{partition.number}] returned no records for "
                    f"{LOG_SILENCE_S:.0f} s, although offset {end} has not been reached. Nothing "
                    "was changed. Check that the brokers are available."
                )
        taken = before(waiting, until)
        self._waiting[partition] = [
            rest for run in waiting if (rest := _from(run, until)) is not None
        ]
        return taken

    def close(self) -> None:
        """End the reader."""
        self._reader.close()


def _from(run: Run, offset: int) -> Run | None:
    """Return the records of a run from an offset on; None if there are none."""
    first = bisect_left(run.offsets, offset)
    return part_of(run, first, len(run)) if first < len(run) else None


def part_of(run: Run, first: int, end: int) -> Run:
    """Return some records of a run, as they came from Kafka."""
    return Run(
        run.partition,
        run.offsets[first:end],
        run.keys[first:end],
        run.values[first:end],
        run.kafka_timestamps[first:end],
        None if run.headers is None else run.headers[first:end],
        run.size_bytes * (end - first) // len(run),
        run.fetch,
    )


class PastReader:
    """Reads partitions as they were: what lies in Kafka up to their start, and nothing after it."""

    def __init__(
        self,
        config: ClientConfig,
        starts: Mapping[Partition, int],
        positions: Mapping[Partition, int],
    ) -> None:
        self.high_watermarks = {each: starts[each] for each in positions}
        self._reader = ChangelogReader(config, positions)
        self._at = {
            each: 0 if at == LOG_START else at if at >= 0 else starts[each]
            for each, at in positions.items()
        }

    def poll(self, max_records: int, timeout_s: float) -> list[Run]:
        """Read some records; waits a moment if there are none left."""
        if not self.remaining():
            time.sleep(min(timeout_s, _IDLE_S))
            return []
        runs: list[Run] = []
        for run in self._reader.poll(max_records, timeout_s):
            runs += before([run], self.high_watermarks[run.partition])
        self._at = {each: max(at, self._reader.position(each)) for each, at in self._at.items()}
        return runs

    def position(self, partition: Partition) -> int:
        """Return the next offset to read."""
        return min(self._at[partition], self.high_watermarks[partition])

    def remaining(self) -> int:
        """Return how much is left."""
        return sum(end - self.position(each) for each, end in self.high_watermarks.items())

    def close(self) -> None:
        """End the reader."""
        self._reader.close()


class PastLog(MemoryLog):
    """The topics of one application from a moment of its past on.

    Fields:
        sent: the records that the application has sent to others since they were last taken.
        changed: the rows that it has changed, by partition of the changelog and store key.
    """

    def __init__(self, config: ClientConfig, tables: Mapping[str, KeyLayout]) -> None:
        """Have no topics yet; ``tables`` has the layouts of the keys, by changelog."""
        super().__init__()
        self.sent: list[Entry] = []
        self.changed: dict[Partition, dict[bytes, bytes | None]] = {}
        self._config = config
        self._tables = tables
        self._remade: frozenset[str] = frozenset()
        self._behind: Mapping[Partition, int] = {}
        self._written = Counter[Partition]()
        self._recorded: dict[Partition, list[Run]] = {}
        self._ends: dict[Partition, int] = {}
        self._owned: frozenset[Partition] = frozenset()
        self._split: frozenset[str] = frozenset()

    def begin(self, start: Start, behind: Mapping[Partition, int], remade: frozenset[str]) -> None:
        """Be as the application was.

        Args:
            start: where its partitions are.
            behind: up to which offset changelogs have the rows of that moment.
            remade: topics that have what the application sends there now. All others that it reads
                have the recorded records, see `arrive`.
        """
        self._behind, self._remade = behind, remade
        self._owned = frozenset(start.offsets)
        self._split = frozenset(partition.topic for partition in start.offsets)
        self.begin_at({p: at for p, at in start.offsets.items() if p.topic in remade})
        self._ends = {p: at for p, at in start.offsets.items() if p.topic not in remade}
        marker = Marker(new_incarnation(), CommitEpoch(1), released=Handover.RELEASED).encode()
        self._offsets.update({p: Committed(at, marker) for p, at in start.offsets.items()})

    def now_ms(self) -> int:
        """Return the recorded time."""
        return self.ahead_ms

    def forget(self) -> None:
        """Drop the recorded records, because they are committed."""
        self._recorded.clear()
        self._arrived.clear()

    def arrive(self, runs: Iterable[Run]) -> None:
        """Add recorded records."""
        for run in runs:
            self._recorded.setdefault(run.partition, []).append(run)
            self._ends[run.partition] = run.offsets[-1] + 1
        self.on_change()

    def partitions(self, topic: str) -> list[Partition]:
        """Return the partitions of a topic; of input only those that are replayed."""
        found = super().partitions(topic)
        return [each for each in found if topic not in self._split or each in self._owned]

    def end(self, partition: Partition) -> int:
        """Return the offset that the next record gets."""
        if partition in self._ends:
            return self._ends[partition]
        if partition.topic in self._tables:
            return self._behind.get(partition, 0) + self._written[partition]
        return super().end(partition)

    def read(self, partition: Partition, offset: int, records_max: int, fetch: int) -> Run | None:
        """Return the records from an offset on as a run, or None if there are none."""
        if partition not in self._ends:
            return super().read(partition, offset, records_max, fetch)
        for run in self._recorded.get(partition, ()):
            first = bisect_left(run.offsets, offset)
            if first < len(run):
                found = part_of(run, first, min(len(run), first + records_max))
                found.fetch = fetch
                return found
        return None

    def add(
        self, entries: Iterable[Entry], offsets: Mapping[Partition, Committed]
    ) -> list[tuple[int, int]]:
        """Add records and offsets; keep those of tables as changed rows, and others as sent."""
        listed, places = list(entries), list[tuple[int, int]]()
        changes: dict[Partition, tuple[list[bytes | None], list[bytes | None]]] = {}
        kept: list[Entry] = []
        for entry in listed:
            partition = Partition(entry.topic, entry.partition or 0)
            if entry.topic in self._tables:
                places.append((partition.number, self.end(partition)))
                self._written[partition] += 1
                keys, values = changes.setdefault(partition, ([], []))
                keys.append(entry.key)
                values.append(entry.value)
            elif entry.topic in self._split - self._remade or not self._is_own(entry.topic):
                places.append((partition.number, 0))
                self.sent.append(entry._replace(timestamp_ms=entry.timestamp_ms or self.now_ms()))
            else:
                places.append((-1, len(kept)))
                kept.append(entry)
        for partition, columns in changes.items():
            rows = fold(self._tables[partition.topic], *columns)
            self.changed.setdefault(partition, {}).update(rows)
        found = super().add(kept, offsets)
        return [found[at] if number == -1 else (number, at) for number, at in places]

    def _is_own(self, topic: str) -> bool:
        return topic in self._remade or topic.endswith(positions_topic(""))

    def open_reader(self, positions: Mapping[Partition, int]) -> MemoryReader:
        """Return a reader of these partitions: of tables as Kafka has them, else of this log."""
        if all(partition.topic in self._tables for partition in positions):
            return cast("MemoryReader", PastReader(self._config, self._behind, positions))
        return super().open_reader(positions)
