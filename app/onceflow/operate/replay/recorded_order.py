"""Gives recorded input the order in which the workers processed it."""

from __future__ import annotations

import heapq
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from operator import attrgetter

from onceflow.decisions.order.sort_state import SortState
from onceflow.engine.execution.batch_slicing import slice_record_run
from onceflow.engine.ordering.sort_buffer import Row, has_sort_keys, to_rows, to_run
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun


class RecordedSorts:
    """Selects the records of each commit from sorted partitions, by the commit's `SortState`."""

    def __init__(
        self, states: Mapping[tuple[Partition, int], SortState], starts: Mapping[Partition, int]
    ) -> None:
        self._states = states
        self._starts = {each: self._get_state(each, at) for each, at in starts.items()}
        self._held: dict[Partition, tuple[list[Row], list[int]]] = {}

    def _get_state(self, partition: Partition, position: int) -> SortState:
        return self._states.get((partition, position)) or SortState(position, position, ())

    @property
    def first_offsets(self) -> dict[Partition, int]:
        """The offsets from which the partitions must be read."""
        return {each: min(at.start, at.position) for each, at in self._starts.items()}

    def read_commit(
        self, partition: Partition, position: int, read: Callable[[Partition, int], list[RecordRun]]
    ) -> list[RecordRun]:
        """Return the records up to ``position``. ``read`` returns the next ones up to an offset."""
        first, state = self._starts[partition], self._get_state(partition, position)
        runs = read(partition, max(state.end, first.end))
        if not (
            partition in self._held or first.done or state.done or any(map(has_sort_keys, runs))
        ):
            return runs
        rows, positions = self._held.get(partition, ([], []))
        for run in runs:
            rows += [each for each in to_rows(run) if not first.is_done(*each[:2])]
            positions += run.offsets[bisect_left(run.offsets, first.position) :]
        done = [each for each in rows if state.is_done(*each[:2])]
        done = [row for _, part in groupby(done, lambda e: bool(e[0])) for row in sorted(part)]
        left = [each for each in rows if not state.is_done(*each[:2])]
        self._held[partition] = left, positions[len(done) :]
        return [to_run(partition, done, positions[: len(done)])] if done else []


def interleave_by_time(runs: Sequence[RecordRun]) -> Iterable[RecordRun]:
    """Split the runs of merged topics into single records, and order them as a merge does."""

    def split(of_partition: Iterable[RecordRun]) -> Iterator[RecordRun]:
        return (slice_record_run(run, n, n + 1) for run in of_partition for n in range(len(run)))

    partitions = [split([*each]) for _, each in groupby(runs, attrgetter("partition"))]
    return heapq.merge(*partitions, key=attrgetter("event_times"))
