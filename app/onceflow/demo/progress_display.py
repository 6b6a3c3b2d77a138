"""Monitors a demo run through its committed offsets, and displays its progress.

Each poll reads the consumer group's committed offsets. An offset's metadata holds the id
of the worker instance that committed it, and the sequence number of that commit. So the
highest number seen for an instance is its commit count.

The demo kills workers on purpose. The application has recovered from a kill when both of
these conditions hold:

- Every partition of flight records has advanced since the kill, or is fully processed.
- The killed instance no longer owns any partition. This matters because the instance may
  have left prepared transactions in the sinks. Only a partition's next owner commits them
  or rolls them back.

``ProgressDisplay`` shows a progress bar on a terminal, and prints an occasional line
otherwise. It writes to standard error. Only the demo's final result goes to standard
output.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass, field
from typing import Self

from rich.console import Console
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    TaskID,
    TextColumn,
    TimeElapsedColumn,
)
from rich.table import Table
from rich.text import Text

from onceflow.decisions.commit.offset_metadata_codec import (
    CommittedOffset,
    PartitionReleaseState,
    parse_marker,
)
from onceflow.demo.topic_and_table_names import (
    APP_ID,
    FLIGHTS,
    PARTITIONS,
    WEATHER,
    list_partitions,
    repartition_topic_name,
)
from onceflow.errors import DataAtRisk
from onceflow.ids import CommitEpoch, Incarnation, Offset, Partition
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.changelog_reader import ChangelogReader
from onceflow.kafka.committed_offsets import CommittedOffsetReader, OffsetReadConsistency
from onceflow.kafka.configuration import ClientConfig
from onceflow.text_sanitizing import escape_controls

_LINES = 10
"""The number of progress lines per run when the output is not a terminal."""


class ProgressDisplay:
    """Shows the steps of a run and the progress of its flights.

    Attributes:
        flights: the number of flights in the run. Set it before the first `update_progress`.
    """

    def __init__(self, flights: int = 0) -> None:
        self._console = Console(stderr=True, markup=False, emoji=False)
        self.flights = flights
        self._progress = Progress(
            TextColumn("{task.description}", markup=False),
            BarColumn(),
            MofNCompleteColumn(),
            TimeElapsedColumn(),
            TextColumn("{task.fields[note]}", markup=False),
            console=self._console,
            refresh_per_second=4,
            disable=not self._console.is_terminal,
        )
        self._bar: TaskID | None = None
        self._lines = 0

    def __enter__(self) -> Self:
        self._progress.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._progress.stop()

    def report(self, step: str) -> None:
        """Print a status line about a step or an event."""
        self._console.print(Text.assemble(("·", "dim"), " ", escape_controls(step)))

    def update_progress(self, done: int, status: str) -> None:
        """Show the number of committed flights, followed by a status text."""
        done = min(done, self.flights)  # a forwarded record is in two partitions
        if self._console.is_terminal:
            if self._bar is None:
                self._bar = self._progress.add_task("flights", total=self.flights, note="")
            self._progress.update(self._bar, completed=done, note=status)
            return
        lines = _LINES * done // max(1, self.flights)
        if lines > self._lines:
            self._lines = lines
            self.report(f"{done:,} of {self.flights:,} flights, {status}")

    def print_summary(self, figures: Mapping[str, str]) -> None:
        """Stop the progress bar, and print the run's figures as a table below it."""
        self._progress.stop()
        table = Table(show_header=False, box=None, padding=(0, 2))
        for name, value in figures.items():
            table.add_row(name, value)
        self._console.print(table)


_READ_RECORDS = 10_000
_READ_S = 1.0

_RATE_S = 2.0
"""The demo measures throughput over intervals of this many seconds (about twenty commits)."""

_NO_OFFSET = CommittedOffset(None, None)


@dataclass(slots=True)
class WorkerKillRecord:
    """Describes one kill of a worker in the demo, and how long the recovery took.

    Fields:
        at_s: The monotonic time of the kill.
        incarnation: The id of the worker instance that was killed.
        stood: The committed offsets at the time of the kill.
        recovery_s: The seconds from the kill until all partitions advanced again, or None during
            the recovery.
    """

    at_s: float
    incarnation: str
    stood: dict[Partition, int]
    recovery_s: float | None = None


@dataclass(slots=True)
class ProgressMonitor:
    """Tracks the committed offsets, commits and recoveries of one application version.

    Fields:
        config: The Kafka client configuration.
        admin: The Kafka admin client.
        app_id: The application id of the version.
        committed: The committed offset of each partition.
        ends: The end offset of each partition.
        counts: The partition count of each topic.
        commit_epochs: Maps each worker instance to the number of its latest commit.
        kills: The worker kills so far.
        most_per_s: The peak throughput, in flights per second.
    """

    config: ClientConfig
    admin: KafkaAdmin
    app_id: str = APP_ID
    committed: dict[Partition, CommittedOffset] = field(
        default_factory=dict["Partition", CommittedOffset]
    )
    ends: dict[Partition, int] = field(default_factory=dict["Partition", int])
    counts: dict[str, int] = field(default_factory=dict[str, int])
    commit_epochs: dict[Incarnation, CommitEpoch] = field(
        default_factory=dict["Incarnation", "CommitEpoch"]
    )
    kills: list[WorkerKillRecord] = field(default_factory=list[WorkerKillRecord])
    most_per_s: float = 0.0
    _measured: tuple[float, int] = (0.0, 0)
    _offsets: CommittedOffsetReader = field(init=False)

    def __post_init__(self) -> None:
        self._offsets = CommittedOffsetReader(self.config)

    def close(self) -> None:
        """Close the Kafka clients that read the committed offsets. This call blocks."""
        self._offsets.close()

    async def poll_offsets(self) -> None:
        """Fetch the committed offsets and end offsets, and update the monitor's statistics.

        Raises:
            Unreachable: Kafka does not respond.
        """
        # The repartition topic is created by the application at its first start.
        topics = await self.admin.describe_topics(
            [WEATHER, FLIGHTS, repartition_topic_name(self.app_id)]
        )
        self.counts = {name: topic.partition_count for name, topic in topics.items()}
        partitions = [each for topic in topics for each in self._list_partitions(topic)]
        found = await self._offsets.fetch_committed(
            self.app_id, partitions, OffsetReadConsistency.LATEST
        )
        for partition, row in found.items():
            marker = parse_marker(row.metadata)
            self.committed[partition] = CommittedOffset(Offset(row.offset or 0), marker)
            if marker is not None:
                seen = self.commit_epochs.get(marker.incarnation, marker.commit_epoch)
                self.commit_epochs[marker.incarnation] = max(seen, marker.commit_epoch)
        self.ends = await self.admin.fetch_end_offsets(partitions)
        self._record_recoveries()
        now_s, done = time.monotonic(), self.flights_done
        since_s, before = self._measured
        if now_s - since_s >= _RATE_S:
            self.most_per_s = max(self.most_per_s, (done - before) / (now_s - since_s))
            self._measured = now_s, done

    @property
    def commits(self) -> int:
        """The number of commits observed so far, summed over all worker instances."""
        return sum(self.commit_epochs.values())

    @property
    def flights_done(self) -> int:
        """The number of flights whose offsets are committed."""
        return sum(self._get_committed_offset(each) for each in self._list_partitions(FLIGHTS))

    @property
    def survived(self) -> int:
        """The number of worker kills after which all partitions made progress again."""
        return sum(kill.recovery_s is not None for kill in self.kills)

    def is_done(self, topic: str) -> bool:
        """Return whether the application had processed all records of a topic at the last poll."""
        return all(
            self._get_committed_offset(each) >= self.ends.get(each, 0)
            for each in self._list_partitions(topic)
        )

    def has_read_old_partitions(self, stopped: frozenset[str] = frozenset()) -> bool:
        """Return whether the input partitions that existed before the rescale are fully processed.

        Each of them must also be owned by a running worker. ``stopped`` holds the ids of the worker
        instances that are no longer running.
        """
        old = list_partitions(FLIGHTS)
        markers = [self.committed.get(each, _NO_OFFSET).marker for each in old]
        # The rescale needs a running owner, which releases the partition when it stops.
        return all(
            self._get_committed_offset(each) >= self.ends.get(each, 0) for each in old
        ) and all(
            each is not None
            and each.released is PartitionReleaseState.HELD
            and each.incarnation not in stopped
            for each in markers
        )

    @property
    def owners(self) -> frozenset[str]:
        """The ids of the worker instances that made the latest commit of at least one partition."""
        return frozenset(at.marker.incarnation for at in self.committed.values() if at.marker)

    def record_kill(self, at_s: float, incarnation: str) -> None:
        """Record that a worker instance was killed at the monotonic time ``at_s``."""
        stood = {
            each: self._get_committed_offset(each)
            for each in self._list_partitions(FLIGHTS)
            if self.committed.get(each, _NO_OFFSET).marker  # nobody reads the others yet
        }
        self.kills.append(WorkerKillRecord(at_s, incarnation, stood))

    def is_recovering(self) -> bool:
        """Return whether the application is still recovering from the kill of a worker."""
        return any(kill.recovery_s is None for kill in self.kills)

    def _list_partitions(self, topic: str) -> list[Partition]:
        return list_partitions(topic, self.counts.get(topic, PARTITIONS))

    def has_unprocessed_records(self) -> bool:
        """Return whether the input or the repartition topic has records left to process. Blocks."""
        partitions = [
            *self._list_partitions(FLIGHTS),
            *self._list_partitions(repartition_topic_name(self.app_id)),
        ]
        # Read the records instead of comparing with the end offsets, because transaction markers
        # occupy offsets too.
        starts = {each: self._get_committed_offset(each) for each in partitions}
        try:
            with closing(ChangelogReader(self.config, starts)) as reader:
                reader.skips_deleted = True
                while reader.count_remaining():
                    if reader.poll(_READ_RECORDS, _READ_S):
                        return True
        except DataAtRisk:
            # Workers delete what they have read: they have committed more since the last poll.
            return True
        return False

    def _get_committed_offset(self, partition: Partition) -> int:
        return self.committed.get(partition, _NO_OFFSET).offset or 0

    def _record_recoveries(self) -> None:
        now_s = time.monotonic()
        for kill in self.kills:
            if (
                kill.recovery_s is None
                and kill.incarnation not in self.owners
                and all(
                    self._get_committed_offset(each) > stood or stood >= self.ends.get(each, 0)
                    for each, stood in kill.stood.items()
                )
            ):
                kill.recovery_s = now_s - kill.at_s
