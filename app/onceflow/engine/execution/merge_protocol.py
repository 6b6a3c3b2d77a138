"""What a cursor and its stream need from a merge. `input_merge` implements it."""

from __future__ import annotations

from collections.abc import Awaitable, Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from onceflow.engine.execution.stream_reader import InFlightBatch
    from onceflow.ids import Partition


class MergeParticipant(Protocol):
    """Tells a reader when it is the turn of its records; see `input_merge.MergeReader`."""

    free_until: int

    @property
    def is_first(self) -> bool: ...

    @property
    def is_overtaking(self) -> bool: ...

    @property
    def is_overlapped(self) -> bool: ...

    def find_stop(self, batch: InFlightBatch, start: int, stop: int) -> int: ...

    def permit(self, batch: InFlightBatch, index: int) -> None: ...

    def try_deliver(self, records: Sequence[tuple[InFlightBatch, int]]) -> bool: ...

    def wait(self, batch: InFlightBatch, index: int) -> Awaitable[None] | None: ...

    def give_way(self) -> Awaitable[None]: ...

    def find_choice(self) -> tuple[Iterable[Partition], Collection[Partition]] | None: ...

    def on_batch_left(self) -> None: ...
