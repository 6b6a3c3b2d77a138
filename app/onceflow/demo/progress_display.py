"""Watches a run from outside, by the offsets that its group has committed, and shows its progress.

Each look reads the group's committed offsets with their markers. A commit of any worker moves them;
the marker names the incarnation that committed and its epoch, so the highest epoch of each
incarnation counts its commits. A kill is survived when every partition with flights has moved past
its offset at the kill, and nothing belongs to the killed incarnation any more: only the next owner
of a partition finishes what it left in sinks.

``Display`` is a bar on a terminal, and a line now and then elsewhere. It writes to standard error;
the verdict alone is a result.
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

from onceflow.decisions.commit.marker import CommittedOffset, Handover, parse
from onceflow.demo.names import (
    APP_ID,
    FLIGHTS,
    PARTITIONS,
    WEATHER,
    partitions_of,
    repartitioned,
)
from onceflow.errors import DataAtRisk
from onceflow.ids import CommitEpoch, Incarnation, Offset, Partition
from onceflow.kafka.admin import Admin
from onceflow.kafka.changelog_reader import ChangelogReader
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.offsets import CommittedOffsets, Stability
from onceflow.safe_text import readable

_LINES = 10
"""Progress lines of a whole run where no bar can be drawn."""


class Display:
    """Shows the steps of a run and the progress of its flights."""

    def __init__(self, flights: int) -> None:
        self._console = Console(stderr=True, markup=False, emoji=False)
        self._flights = flights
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

    def tell(self, step: str) -> None:
        """Show that a step begins, or that something has happened."""
        self._console.print(Text.assemble(("·", "dim"), " ", readable(step)))

    def show(self, done: int, note: str) -> None:
        """Show the number of committed flights, and a note."""
        done = min(done, self._flights)  # one that is passed on lies in two partitions
        if self._console.is_terminal:
            if self._bar is None:
                self._bar = self._progress.add_task("flights", total=self._flights, note="")
            self._progress.update(self._bar, completed=done, note=note)
            return
        lines = _LINES * done // max(1, self._flights)
        if lines > self._lines:
            self._lines = lines
            self.tell(f"{done:,} of {self._flights:,} flights, {note}")

    def figures(self, figures: Mapping[str, str]) -> None:
        """Show the run's figures as a table, below the bar in its last state."""
        self._progress.stop()
        table = Table(show_header=False, box=None, padding=(0, 2))
        for name, value in figures.items():
            table.add_row(name, value)
        self._console.print(table)


_READ_RECORDS = 10_000
_READ_S = 1.0

_RATE_S = 2.0
"""Time over which a rate is measured: some twenty commits."""

_NOTHING = CommittedOffset(None, None)


@dataclass(slots=True)
class Kill:
    """A kill: its time (monotonic), who died, the offsets at that time, and the time to recover."""

    at_s: float
    incarnation: str
    stood: dict[Partition, int]
    recovery_s: float | None = None


@dataclass(slots=True)
class Watch:
    """The observations of one version of the application.

    Fields: connection to Kafka, and its administration; the version's id; committed and end offsets
    by partition; partition counts by topic; the highest commit epoch by incarnation; the kills; the
    most flights per second.
    """

    config: ClientConfig
    admin: Admin
    app_id: str = APP_ID
    committed: dict[Partition, CommittedOffset] = field(
        default_factory=dict["Partition", CommittedOffset]
    )
    ends: dict[Partition, int] = field(default_factory=dict["Partition", int])
    counts: dict[str, int] = field(default_factory=dict[str, int])
    commit_epochs: dict[Incarnation, CommitEpoch] = field(
        default_factory=dict["Incarnation", "CommitEpoch"]
    )
    kills: list[Kill] = field(default_factory=list[Kill])
    most_per_s: float = 0.0
    _measured: tuple[float, int] = (0.0, 0)
    _offsets: CommittedOffsets = field(init=False)

    def __post_init__(self) -> None:
        self._offsets = CommittedOffsets(self.config)

    def close(self) -> None:
        """End its readers. Blocks."""
        self._offsets.close()

    async def look(self) -> None:
        """Read committed and end offsets.

        Raises:
            Unreachable: Kafka does not answer.
        """
        # The repartition topic is made by the application at its first start.
        topics = await self.admin.topics([WEATHER, FLIGHTS, repartitioned(self.app_id)])
        self.counts = {name: topic.partition_count for name, topic in topics.items()}
        partitions = [each for topic in topics for each in self._partitions(topic)]
        found = await self._offsets.committed(self.app_id, partitions, Stability.LATEST)
        for partition, row in found.items():
            marker = parse(row.metadata)
            self.committed[partition] = CommittedOffset(Offset(row.offset or 0), marker)
            if marker is not None:
                seen = self.commit_epochs.get(marker.incarnation, marker.commit_epoch)
                self.commit_epochs[marker.incarnation] = max(seen, marker.commit_epoch)
        self.ends = await self.admin.end_offsets(partitions)
        self._note_recoveries()
        now_s, done = time.monotonic(), self.flights_done
        since_s, before = self._measured
        if now_s - since_s >= _RATE_S:
            self.most_per_s = max(self.most_per_s, (done - before) / (now_s - since_s))
            self._measured = now_s, done

    @property
    def commits(self) -> int:
        """Commits seen, over all incarnations."""
        return sum(self.commit_epochs.values())

    @property
    def flights_done(self) -> int:
        """Flights whose offsets are committed."""
        return sum(self._position(each) for each in self._partitions(FLIGHTS))

    @property
    def survived(self) -> int:
        """Number of kills after which all partitions made progress."""
        return sum(kill.recovery_s is not None for kill in self.kills)

    def is_done(self, topic: str) -> bool:
        """Whether everything in a topic was committed at the last look."""
        return all(
            self._position(each) >= self.ends.get(each, 0) for each in self._partitions(topic)
        )

    def has_read_old_partitions(self) -> bool:
        """Whether the flights in the partitions that there were at first are committed.

        Workers must have these partitions now, or they have none to hand over when they stop.
        """
        old = partitions_of(FLIGHTS)
        markers = [self.committed.get(each, _NOTHING).marker for each in old]
        return all(self._position(each) >= self.ends.get(each, 0) for each in old) and all(
            each is not None and each.released is Handover.HELD for each in markers
        )

    @property
    def owners(self) -> frozenset[str]:
        """The incarnations that have partitions."""
        return frozenset(at.marker.incarnation for at in self.committed.values() if at.marker)

    def note_kill(self, at_s: float, incarnation: str) -> None:
        """Record that an incarnation was killed at ``at_s`` (monotonic)."""
        stood = {
            each: self._position(each)
            for each in self._partitions(FLIGHTS)
            if self.committed.get(each, _NOTHING).marker  # nobody reads the others yet
        }
        self.kills.append(Kill(at_s, incarnation, stood))

    def is_recovering(self) -> bool:
        """Whether partitions of a killed worker have yet to make progress."""
        return any(kill.recovery_s is None for kill in self.kills)

    def _partitions(self, topic: str) -> list[Partition]:
        return partitions_of(topic, self.counts.get(topic, PARTITIONS))

    def has_rest(self) -> bool:
        """Whether flights, or what ``group_by`` wrote, are not committed as processed. Blocks.

        End offsets do not show it: the ends of transactions take offsets too, without a record.
        """
        partitions = [*self._partitions(FLIGHTS), *self._partitions(repartitioned(self.app_id))]
        starts = {each: self._position(each) for each in partitions}
        try:
            with closing(ChangelogReader(self.config, starts)) as reader:
                while reader.remaining():
                    if reader.poll(_READ_RECORDS, _READ_S):
                        return True
        except DataAtRisk:
            # Workers delete what they have read: they have committed more since the last look.
            return True
        return False

    def _position(self, partition: Partition) -> int:
        return self.committed.get(partition, _NOTHING).offset or 0

    def _note_recoveries(self) -> None:
        now_s = time.monotonic()
        for kill in self.kills:
            if (
                kill.recovery_s is None
                and kill.incarnation not in self.owners
                and all(
                    self._position(each) > stood or stood >= self.ends.get(each, 0)
                    for each, stood in kill.stood.items()
                )
            ):
                kill.recovery_s = now_s - kill.at_s
