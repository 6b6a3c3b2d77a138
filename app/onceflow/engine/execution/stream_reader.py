"""The readers of streams, and the records that each has in hand.

If processing fails, the records in hand are blamed: one, or the batch or list that the reader took
as a whole. The stream knows them, so the loop per record need not store anything.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum
from typing import Any, NamedTuple

from onceflow.ids import Partition, Stamp
from onceflow.kafka.records import Run


class Batch:
    """One run of consecutive records of one partition, while the engine works on it.

    Attributes:
        number: the partition's number, for quick table writes.
        stamp: the assignment and attempt that it belongs to; it is stale in any other.
        readers_left: subscriptions that have not finished it; 0 frees its share of the
            back-pressure bound.
        only: the agents that get it; the others skip it. If empty, all agents get it.
        given_up: the agents that gave up its only record. The record ends when they come to it.
        belongs_to: the partition of its only record, if that is another one since the topic has
            more partitions. No agent gets it here.
    """

    __slots__ = (
        "belongs_to",
        "given_up",
        "number",
        "only",
        "partition",
        "readers_left",
        "run",
        "stamp",
    )

    def __init__(
        self,
        run: Run,
        stamp: Stamp,
        readers: int,
        only: frozenset[str] = frozenset(),
        given_up: frozenset[str] = frozenset(),
    ) -> None:
        self.run = run
        self.partition: Partition = run.partition
        self.number: int = run.number
        self.stamp = stamp
        self.readers_left = readers
        self.only = only
        self.given_up = given_up
        self.belongs_to: int | None = None

    @property
    def next_offset(self) -> int:
        """Return the offset after the last record."""
        return self.run.offsets[-1] + 1

    def identity(self, offset: int) -> str:
        """Return a name for a record that is unique, and the same in every attempt."""
        return f"{self.partition.topic}-{self.number}-{offset}"


class Blamed(NamedTuple):
    """Offsets with one or more records to blame; ``records`` counts them, as offsets have gaps."""

    partition: Partition
    offset: int
    end_offset: int
    records: int

    @classmethod
    def one(cls, partition: Partition, offset: int) -> Blamed:
        return cls(partition, offset, offset + 1, 1)

    def has(self, offset: int) -> bool:
        return self.offset <= offset < self.end_offset


class Suspected(NamedTuple):
    """Records to blame for a failure, the agent that processed them, and in which attempt."""

    agent: str
    stamp: Stamp
    blamed: Blamed


class HandedOut(NamedTuple):
    """The records that a reader got last (``blamed``). They are in hand until ``is_finished``.

    ``record`` is one of them, as the agent got it (a `RecordEvent`).
    """

    batch: Batch
    blamed: Blamed
    is_finished: bool
    record: Any = None


class Acks(Enum):
    """Records are finished by the stream, when its reader asks for the next, or by the reader."""

    OF_STREAM = "stream"
    OF_READER = "reader"


@dataclass(slots=True, eq=False)
class Reader:
    """The reader of one stream.

    Fields:
        last: returns the records that were handed out last; None before that, and between two
            batches.
        handed_out: the records of the last batch or list, if the stream hands out several at once.
        agent: name of the agent that iterates the stream or one derived from it, for its
            ``on_error``; "" for streams of tasks.
        is_restarted: whether the agent starts a new reader after an abort. The reader of a task
            continues with the replayed records.
    """

    last: Callable[[], HandedOut | None]
    handed_out: Blamed | None = None
    agent: str = ""
    is_restarted: bool = False

    def in_hand(self) -> HandedOut | None:
        """Return the records that are being processed at this moment, or None."""
        last = self.last()
        return None if last is None or last.is_finished else last


def handed_out_with(readers: Iterable[Reader], batch: Batch, offset: int) -> Blamed:
    """Return the records that a reader was given together with the record at ``offset``."""
    for reader in readers:
        held = reader.in_hand()
        if held is not None and held.batch is batch and held.blamed.has(offset):
            return held.blamed
    return Blamed.one(batch.partition, offset)
