"""The record that stands for a row of a callback; see `callback_rows`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from onceflow.engine.execution.stream_reader import (
    FailureOffsetRange,
    InFlightBatch,
    SuspectedFailureRecords,
)
from onceflow.engine.failures.dead_letters import NO_OFFSET
from onceflow.ids import Partition, TaskId
from onceflow.kafka.records import RecordRun

if TYPE_CHECKING:
    from onceflow.engine.event_time.window_and_timer_callbacks import CallbackBatch


class CallbackRowId(NamedTuple):
    """Identifies a row across attempts, even if its content varies.

    ``position`` counts the transaction's rows with the same key and time.
    """

    partition: Partition
    key: bytes | None
    time_ms: int | None
    position: int


class CallbackRowBatch(InFlightBatch):
    """A synthetic record of a rows topic, which holds one row of a callback."""

    __slots__ = ("agent", "callback", "row_id")

    def __init__(
        self, run: RecordRun, callback: CallbackBatch, agent: str, row_id: CallbackRowId
    ) -> None:
        super().__init__(run, callback.attempt_id, 1)
        self.callback, self.agent, self.row_id = callback, agent, row_id

    @property
    def task(self) -> TaskId:
        return TaskId(self.callback.table.partition_count, self.number)

    @property
    def suspected(self) -> SuspectedFailureRecords:
        culprits = FailureOffsetRange.from_offset(self.partition, NO_OFFSET)
        return SuspectedFailureRecords(self.agent, self.attempt_id, culprits)

    def get_callback_entry(self) -> tuple[object, object]:
        return self.callback.get_callback_entry()

    def format_record_id(self, origin: tuple[int, int], prefixes: Mapping[str, str]) -> str:
        return f"{self.callback.format_record_id(origin, prefixes)}-{self.row_id.position}"
