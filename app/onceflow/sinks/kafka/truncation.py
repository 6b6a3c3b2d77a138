"""Detects that a target topic has lost records which this process has committed.

The partition then ends before those records, or gives their offsets to later records. Retention and
compaction do neither.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from onceflow.environment import env
from onceflow.errors import OnceflowError
from onceflow.ids import Partition
from onceflow.kafka.blocking_admin_requests import list_watermarks
from onceflow.kafka.client_protocols import DeliveryCallback
from onceflow.sinks.kafka.topics import TargetTopics

_SAMPLED_RECORDS: Final = 64
"""The delivery reports per transaction. One for every record would cost two thirds more CPU."""

_ENDS_INTERVAL_S: Final = 30.0
"""How often end offsets are read. They show a loss in a partition that gets no more records."""

_ENDS_TIMEOUT_S: Final = 1.0
"""How long a partition without a leader can delay the delivery to other partitions."""


class TruncationDetector:
    """Compares each partition's last committed offset with later acknowledgements and its end.

    Attributes:
        problem: The first loss that was found. Later records may hide it, so it is never reset.
    """

    def __init__(self, topics: TargetTopics) -> None:
        self.problem = ""
        self._topics = topics
        self._committed: dict[int, int] = {}
        self._first_since_commit: dict[int, int | None] = {}
        self._last_in_transaction: dict[int, Any] = {}
        self._ends_read_s = env.monotonic()

    def begin_transaction(self) -> None:
        self._last_in_transaction.clear()

    def sample_deliveries(self, count: int) -> list[DeliveryCallback | None]:
        """Return the callbacks for ``count`` records. The sample includes the first and last."""
        callbacks: list[DeliveryCallback | None] = [None] * count
        for index in range(0, count, count // _SAMPLED_RECORDS + 1):
            callbacks[index] = callbacks[-1] = self._record_delivery
        return callbacks

    def _record_delivery(self, error: object, message: Any) -> None:
        if error is None:
            self._last_in_transaction[number := message.partition()] = message
            if number not in self._first_since_commit:
                self._first_since_commit[number] = message.offset()

    def check_sent_records(self) -> None:
        """Look for a loss before the records that would follow it are committed."""
        self._compare(self._first_since_commit)

    def record_commit(self) -> None:
        self._first_since_commit.clear()
        for number, message in self._last_in_transaction.items():
            if (offset := message.offset()) is not None:  # A retried request may get no offset.
                self._committed[number] = offset

    def check_end_offsets(self) -> None:
        if self._committed and env.monotonic() - self._ends_read_s >= _ENDS_INTERVAL_S:
            self._ends_read_s = env.monotonic()
            partitions = [Partition(self._topics.topic, each) for each in self._committed]
            with suppress(OnceflowError):  # Other partitions may still be available.
                marks = self._topics.request(
                    lambda client, s: list_watermarks(client, partitions, s),
                    self._ends_read_s + _ENDS_TIMEOUT_S,
                )
                self._compare({p.number: each.high for p, each in marks.items()})

    def _compare(self, ends: Mapping[int, int | None]) -> None:
        losses = [
            f"partition {number} went back from offset {self._committed[number] + 1} to {end}"
            for number, end in sorted(ends.items())
            if end is not None and 0 <= end <= self._committed.get(number, -1)
        ]
        self.problem = self.problem or ", ".join(losses)
