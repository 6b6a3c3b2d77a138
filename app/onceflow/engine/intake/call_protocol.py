"""The part of `calls.async_call_manager.AsyncCallManager` that the intake uses."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from onceflow.ids import Partition
    from onceflow.kafka.records import RecordRun


class CallScheduler(Protocol):
    """Starts the calls for queued records. `AsyncCallManager` documents the members."""

    def add_run(self, run: RecordRun) -> None: ...

    def count_deliverable(self, run: RecordRun) -> int: ...

    def drop_partitions(self, partitions: frozenset[Partition]) -> None: ...
