"""What this worker knows of an input partition that it reads.

All of it stands in one `Input`, which goes with the partition. `Intake` has the way of the records;
each reason why they wait (`HeldBy`) is a rule in a module of its own, and reads and changes the
`Input` that it is about.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, NamedTuple

from onceflow.engine.execution.async_io_results import CallsAhead
from onceflow.engine.execution.uncommitted_records import EventTimes, Missed, Unfinished
from onceflow.ids import Offset, Partition
from onceflow.kafka.records import Run
from onceflow.limits import PIECE_RECORDS_FIRST

if TYPE_CHECKING:
    from onceflow.decisions.event_time.watermark_propagation import Marks


class HeldBy(Enum):
    """Why the first run of a queue waits. The reasons are checked in this order."""

    TABLES = "the tables of after= are not as far as the records"
    PAUSED = "somebody has paused an agent that reads them"
    SCHEMAS = "the registry has not sent a schema yet"
    CALLS = "a function that is called ahead of an agent has not returned"
    SUSPECTS = "a record failed, and is to be tried alone"
    READERS = "several agents read the partition, and one has not read the piece before"
    OTHER_VERSION = "another version of the application is not as far, or takes over"


class Arrival(NamedTuple):
    """The arrival time of records: by `TableWaits.process_ms`, and by the clock of the clients."""

    process_ms: int
    monotonic_s: float


@dataclass(slots=True)
class QueuedRun:
    """Records in a queue.

    Fields:
        run: the records.
        arrival: when they came.
        lacking: the schemas that they name and that are not known yet, and agents that were paused
            when they came.
        held_by: why they wait. Invariant: TABLES until they are first in their queue.
    """

    run: Run
    arrival: Arrival
    lacking: set[bytes]
    held_by: HeldBy = HeldBy.TABLES


@dataclass(slots=True, weakref_slot=True, eq=False)
class Input:
    """An input partition of this worker.

    Fields:
        queue: the runs that wait, in order.
        paused_at: where reading goes on, if too much of the partition waits; None if it is read.
        piece: what all its readers read now, and when they got it (s); see `lockstep`.
        piece_records: how many records the next piece has.
        slow: the records of the last slow piece, and how long it took (s).
        retry: the timer that ends the wait of a record that failed; None while no record waits.
        failed: how often records failed that have had no effects, by offset and agent.
        fails_since_ms: when its next record failed first, in Unix time, or None.
        calls: the calls ahead of agents, by agent.
        is_refused: whether the partition is not read because a sink does not take its rows.
        unfinished: records that arrived and are not committed.
        reached: the offset after the last record that arrived.
        lag: the records that Kafka's client has not handed over, and the age of the oldest of them
            in seconds; None before the client's first statistics.
        shown: the same with the records that arrived, as the metrics have it.
        end_offset: its end, from the client's last statistics.
        at_end_s: when the client had nothing to fetch, on the monotonic clock.
        timestamp_ms: of the last record that agents got, as Kafka has it; None before one.
        event_ms: the event time of that record.
        event_times: of the records of the open epoch, if the app has event time.
        withheld_ms: its largest event time, until it is known whether the partition follows others.
        marks: how far the sources are, if the application fills the partition itself.
        followed_ms: the largest event time that tables have of it, for records with ``after=``.
        first_end: the end when tables began to follow it.
        missed: earlier records that new tables lack, until they are committed.
        moved: progress of what it waits for, as `StandstillWatch` saw it last.
    """

    partition: Partition
    queue: deque[QueuedRun] = field(default_factory=deque["QueuedRun"])
    paused_at: Offset | None = None
    piece: tuple[Run, float] | None = None
    piece_records: int = PIECE_RECORDS_FIRST
    slow: tuple[int, float] | None = None
    retry: asyncio.TimerHandle | None = None
    failed: dict[tuple[int, str], int] = field(default_factory=dict["tuple[int, str]", int])
    fails_since_ms: int | None = None
    calls: dict[str, CallsAhead] = field(default_factory=dict[str, "CallsAhead"])
    is_refused: bool = False
    unfinished: Unfinished = field(default_factory=Unfinished)
    reached: int = 0
    lag: tuple[int, float] | None = None
    shown: tuple[int, float] | None = None
    end_offset: int | None = None
    at_end_s: float = float("-inf")
    timestamp_ms: int | None = None
    event_ms: int | None = None
    event_times: EventTimes = field(default_factory=EventTimes)
    withheld_ms: int | None = None
    marks: Marks | None = None
    followed_ms: int | None = None
    first_end: int | None = None
    missed: Missed | None = None
    moved: int | None = None

    @property
    def held_by(self) -> HeldBy | None:
        """Why its records wait, or None if they do not wait."""
        return self.queue[0].held_by if self.queue else None

    @property
    def waiting(self) -> int:
        """How many records wait. It goes through all runs."""
        return sum([len(each.run) for each in self.queue])

    def end_wait(self) -> None:
        """Let the record that failed be tried again."""
        if self.retry is not None:
            self.retry.cancel()
            self.retry = None


class Inputs(dict[Partition, Input]):
    """The input partitions of this worker. `Input`s are made when they are first asked for.

    Fields:
        busy: those with records that are not committed, for whatever goes through them often.
    """

    __slots__ = ("busy",)

    def __init__(self) -> None:
        super().__init__()
        self.busy: dict[Input, None] = {}

    def __missing__(self, partition: Partition) -> Input:
        made = self[partition] = Input(partition)
        return made

    def arrived(self, run: Run) -> Input:
        """Count the records of a run that the poll thread handed over; return their partition."""
        at = self[run.partition]
        at.reached = run.offsets[-1] + 1
        at.unfinished.arrived(run)
        self.busy[at] = None
        return at

    def committed(self, offsets: Mapping[Partition, int]) -> int:
        """Return how many records these offsets commit, each counted once."""
        records = 0
        for at in [*self.busy]:
            records += at.unfinished.take(offsets.get(at.partition, 0))
            if not at.unfinished:
                del self.busy[at]
        return records

    def leave(self, partitions: Iterable[Partition]) -> None:
        """Forget partitions that this worker lost, and all that is known of them."""
        for partition in partitions:
            at = self.pop(partition, None)
            if at is not None:
                at.end_wait()
                self.busy.pop(at, None)
