"""A subscription's unread batches, in order of arrival and indexed by partition.

A worker that is behind on live input has thousands of short batches. Nothing that is done once per
batch may visit them all.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import chain
from operator import itemgetter
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from onceflow.engine.execution.stream_reader import InFlightBatch
    from onceflow.ids import Partition

_Entry = tuple[int, "InFlightBatch"]
"""A batch behind its place in the queue. Places are unique, so batches are never compared."""

_get_batch = itemgetter(1)


class BatchQueue:
    """A FIFO queue from which the first batch of any partition, its *head*, can be taken too."""

    __slots__ = ("_by_partition", "_first", "_heads", "_last")

    def __init__(self) -> None:
        self._by_partition: dict[Partition, deque[_Entry]] = {}
        self._heads: list[_Entry] = []
        self._first = self._last = 0

    def __bool__(self) -> bool:
        return bool(self._heads)

    def __iter__(self) -> Iterator[InFlightBatch]:
        """Iterate over all batches, which takes a sort."""
        return map(_get_batch, sorted(chain.from_iterable(self._by_partition.values())))

    def __contains__(self, partition: Partition) -> bool:
        return partition in self._by_partition

    def iter_heads(self) -> Iterator[InFlightBatch]:
        """Iterate over the first batch of each partition, in the order of the queue."""
        return map(_get_batch, self._heads)

    def iter_partition(self, partition: Partition) -> Iterator[InFlightBatch]:
        return map(_get_batch, self._by_partition.get(partition, ()))

    def get_head(self, partition: Partition) -> InFlightBatch | None:
        entries = self._by_partition.get(partition)
        return None if entries is None else entries[0][1]

    def append(self, batch: InFlightBatch) -> None:
        self._last += 1
        entry = self._last, batch
        if (entries := self._by_partition.get(batch.partition)) is None:
            self._by_partition[batch.partition] = deque([entry])
            self._heads.append(entry)
        else:
            entries.append(entry)

    def prepend(self, batch: InFlightBatch) -> None:
        self._first -= 1
        entry, entries = (
            (self._first, batch),
            self._by_partition.setdefault(batch.partition, deque()),
        )
        if entries:
            self._remove_from_heads(entries[0])
        entries.appendleft(entry)
        self._heads.insert(0, entry)

    def pop_first(self) -> InFlightBatch:
        return self.pop_head(self._heads[0][1].partition)

    def pop_head(self, partition: Partition) -> InFlightBatch:
        entries = self._by_partition[partition]
        entry = entries.popleft()
        self._remove_from_heads(entry)
        if entries:
            insort(self._heads, entries[0])
        else:
            del self._by_partition[partition]
        return entry[1]

    def drop_partitions(self, partitions: Iterable[Partition]) -> None:
        for partition in partitions:
            if (entries := self._by_partition.pop(partition, None)) is not None:
                self._remove_from_heads(entries[0])

    def _remove_from_heads(self, entry: _Entry) -> None:
        del self._heads[bisect_left(self._heads, entry)]
