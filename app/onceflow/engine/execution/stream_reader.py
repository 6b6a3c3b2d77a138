"""Tracks which records each stream reader is processing, to attribute failures to them.

A reader processes a single record, a batch or a ``take()`` list at a time. The stream already knows
these records, so tracking adds no work per record.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, NamedTuple

from onceflow.ids import AttemptId, Partition
from onceflow.kafka.records import RecordRun


class InFlightBatch:
    """Consecutive records of one partition that are being delivered to agents.

    Attributes:
        number: the partition number, stored here to speed up table writes.
        attempt_id: identifies the partition assignment and transaction attempt of the batch.
            The batch is outdated once the worker's id differs, as after an abort. When the
            assignment changes, `set_attempt_id` gives unfinished batches the new id.
        readers_left: the number of subscriptions that have not finished the batch. At 0, the
            batch no longer counts towards the backpressure limit.
        only: the agents that receive the batch. If the set is empty, all agents receive it.
        exhausted_by: the agents that have no retries left for the batch's record. When such
            an agent reaches the record, the agent's ``on_error`` action is applied. Only
            single-record batches use this field.
        belongs_to: normally None. A rescale can leave a record in the wrong partition. That
            record gets a batch of its own, and this field holds the correct partition, or -1
            if the record needs no forwarding. No agent receives such a batch.
        selected: the turns that merged readers take in the batch; see `ordering.reader_rotation`.
    """

    __slots__ = (
        "attempt_id",
        "belongs_to",
        "exhausted_by",
        "number",
        "only",
        "partition",
        "readers_left",
        "run",
        "selected",
    )

    def __init__(
        self,
        run: RecordRun,
        attempt_id: AttemptId,
        readers: int,
        only: frozenset[str] = frozenset(),
        exhausted_by: frozenset[str] = frozenset(),
    ) -> None:
        self.run = run
        self.partition: Partition = run.partition
        self.number: int = run.number
        self.attempt_id = attempt_id
        self.readers_left = readers
        self.only = only
        self.exhausted_by = exhausted_by
        self.belongs_to: int | None = None
        self.selected: tuple[object, list[tuple[int, int]]] | None = None

    @property
    def next_offset(self) -> int:
        """Return the offset after the last record."""
        return self.run.offsets[-1] + 1

    def get_callback_entry(self) -> tuple[Any, Any] | None:
        """Return the table and the key of the entry whose callback runs; None for input records."""
        return None

    def format_record_id(self, origin: tuple[int, int], prefixes: Mapping[str, str]) -> str:
        """Return the id ``<topic>-<partition>-<offset>`` of a record in this batch.

        The id is unique, and does not change when the record is reprocessed. ``prefixes`` has what
        stands for each topic; see `engine.clients.record_id_prefixes`.
        """
        topic, (number, offset) = self.partition.topic, origin
        return f"{prefixes.get(topic, topic)}-{number}-{offset}"


class FailureOffsetRange(NamedTuple):
    """The offsets of the records that may have caused a failure.

    ``records`` is the number of these records. It is stored because offsets may have gaps.
    """

    partition: Partition
    offset: int
    end_offset: int
    records: int

    @classmethod
    def from_offset(cls, partition: Partition, offset: int) -> FailureOffsetRange:
        return cls(partition, offset, offset + 1, 1)

    def contains(self, offset: int) -> bool:
        return self.offset <= offset < self.end_offset


class SuspectedFailureRecords(NamedTuple):
    """The input records that may have caused a failure (``culprits``).

    ``agent`` was processing these records in the transaction attempt ``attempt_id``.
    """

    agent: str
    attempt_id: AttemptId
    culprits: FailureOffsetRange


class DeliveredRecords(NamedTuple):
    """The records that a stream most recently passed to its agent.

    Fields:
        batch: the batch that the records come from.
        culprits: the offset range of the records. If the agent fails, any record in this
            range may be the cause.
        is_finished: whether the records are acknowledged. Until then, they are in flight.
        record: the stream's current `RecordEvent`, which represents one of the records.
    """

    batch: InFlightBatch
    culprits: FailureOffsetRange
    is_finished: bool
    record: Any = None


class AckMode(Enum):
    """Whether the stream acknowledges each record automatically, or the agent does so."""

    AUTOMATIC = "stream"
    MANUAL = "reader"


@dataclass(slots=True, eq=False)
class StreamReader:
    """The state of one iteration over a stream.

    Fields:
        last: a function that returns the most recently delivered records. It returns None
            before the first delivery and between batches.
        delivered_range: the offsets of the last batch or list, if the stream delivers several
            records together.
        agent: the name of the agent that reads the stream, directly or through a derived
            stream; "" outside agents. The name selects the ``on_error`` policy.
        is_restarted: whether the iteration is restarted after a transaction aborts. This is
            true in agents. In a background task, the same iteration continues, and receives
            the aborted records again.
    """

    last: Callable[[], DeliveredRecords | None]
    delivered_range: FailureOffsetRange | None = None
    agent: str = ""
    is_restarted: bool = False

    def get_in_flight(self) -> DeliveredRecords | None:
        """Return the records that are being processed at this moment, or None."""
        last = self.last()
        return None if last is None or last.is_finished else last


def find_delivered_range(
    readers: Iterable[StreamReader], batch: InFlightBatch, offset: int
) -> FailureOffsetRange:
    """Return the offsets of the records that an agent received together with ``offset``.

    An agent can receive several records at once, as in a ``take()`` list. A failure is then
    blamed on all of them. If none of ``readers`` is processing the record at ``offset``, the
    range covers only that record.
    """
    for reader in readers:
        held = reader.get_in_flight()
        if held is not None and held.batch is batch and held.culprits.contains(offset):
            return held.culprits
    return FailureOffsetRange.from_offset(batch.partition, offset)
