"""Detects that a target topic has lost records of a sink.

The partition then ends before those records, or gives their offsets to later records. Retention and
compaction do neither. Each transaction stores the known end offsets in the progress topic, so that
any worker notices both before it commits a record behind the gap, also after a restart.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from onceflow.environment import env
from onceflow.errors import OnceflowError
from onceflow.ids import Partition
from onceflow.kafka.blocking_admin_requests import list_watermarks
from onceflow.kafka.cli_transaction_writer import OutgoingRecord
from onceflow.kafka.client_protocols import DeliveryCallback
from onceflow.kafka.partitioner import partition_for
from onceflow.sinks.kafka.topics import TargetTopics

_ENDS_INTERVAL_S: Final = 30.0
"""How often end offsets are read. They show a loss in a partition that gets no more records."""

_ENDS_TIMEOUT_S: Final = 1.0
"""How long a partition without a leader can delay the delivery to other partitions."""


class TruncationDetector:
    """Compares the known end offset of each partition with later acknowledgements and its end.

    Attributes:
        ends: The offset after the last record that any worker has written, by partition. It must
            not change between the sending of records and their acknowledgement.
        problem: The first loss that was found. Later records may hide it, so it is never reset.
    """

    def __init__(self, topics: TargetTopics) -> None:
        self.ends: dict[int, int] = {}
        self.problem = ""
        self._topics = topics
        self._sent_ends: dict[int, int] = {}
        self._marker_offsets: dict[int, int] = {}
        """The lowest possible offset of the last commit marker, which precedes later records."""
        self._unmarked: set[int] = set()
        """Without their marker, committed records get the outcome of the open transaction."""
        self._ends_read_s = float("-inf")

    def adopt_ends(self, ends: Mapping[int, int]) -> None:
        self.ends |= {n: end for n, end in ends.items() if end > self.ends.get(n, 0)}

    def begin_transaction(self) -> None:
        self._sent_ends = {}

    def build_callbacks(self, records: Sequence[OutgoingRecord]) -> list[DeliveryCallback | None]:
        """Return a callback for the first and the last record of each partition.

        A delivery report for every record would cost two thirds more CPU time.
        """
        count = self._topics.partition_count
        numbers = [partition_for(e.key, count) if e.number is None else e.number for e in records]
        indexes = range(len(records))
        firsts = dict(zip(reversed(numbers), reversed(indexes), strict=True))
        callbacks: list[DeliveryCallback | None] = [None] * len(records)
        for index in dict(zip(numbers, indexes, strict=True)).values():
            callbacks[index] = self._record_delivery
        for index in firsts.values():
            callbacks[index] = self._check_delivery
        return callbacks

    def _check_delivery(self, error: object, message: Any) -> None:
        if error is None and (offset := message.offset()) is not None:
            number = message.partition()
            self._compare({number: offset})
            if offset == self._marker_offsets.get(number):
                self._unmarked.add(number)
        self._record_delivery(error, message)

    def _record_delivery(self, error: object, message: Any) -> None:
        if error is None and (offset := message.offset()) is not None:  # A retry may get none.
            self._sent_ends[message.partition()] = offset + 1

    def finish_sending(self) -> None:
        self.adopt_ends(self._sent_ends)

    def record_commit(self) -> None:
        self._marker_offsets |= self._sent_ends
        self._unmarked.clear()

    def record_abort(self) -> None:
        self.problem = self.problem or ", ".join(
            f"partition {number} has lost the commit marker of its last records"
            for number in sorted(self._unmarked)
        )

    def check_end_offsets_if_due(self) -> None:
        if self.ends and env.monotonic() - self._ends_read_s >= _ENDS_INTERVAL_S:
            self._ends_read_s = env.monotonic()
            with suppress(OnceflowError):  # Other partitions may still be available.
                self.check_end_offsets(self._ends_read_s + _ENDS_TIMEOUT_S)

    def check_end_offsets(self, deadline_s: float) -> None:
        # Without topic ids, the ends may be those of a recreated topic with more partitions.
        numbers = [each for each in self.ends if each < self._topics.partition_count]
        partitions = [Partition(self._topics.topic, each) for each in numbers]
        marks = self._topics.request(lambda c, s: list_watermarks(c, partitions, s), deadline_s)
        self._compare({p.number: each.high for p, each in marks.items()})

    def _compare(self, found: Mapping[int, int]) -> None:
        self.problem = self.problem or ", ".join(
            f"partition {number} went back from offset {self.ends[number]} to {end}"
            for number, end in sorted(found.items())
            if 0 <= end < self.ends.get(number, 0)
        )
