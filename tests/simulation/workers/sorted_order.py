"""Decides in which order the records of a sorted topic count, where the manual allows several.

A reader releases a record once the other sources are quiet. If a producer then writes an older
record, timing decides which of the two is processed first, and one commit can cover both. The
committed offsets do not tell, so the order of the releases is observed. It is accepted only for
such pairs, and for the result of a timer or an outer join, which may follow newer records that were
written before it. All others must be in the order of their sort keys.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Generator
from contextlib import contextmanager
from itertools import combinations
from unittest.mock import patch

from onceflow.decisions.order.sort_state import SORT_HEADER, get_key_time_ms, pack_sort_key
from onceflow.engine.failures.dead_letters import READERS
from onceflow.engine.ordering import partition_sorter
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun

Releases = dict[tuple[Partition, int], int]
"""Per partition and position, the offset of the record that was last released with it."""


@contextmanager
def observe_releases() -> Generator[Releases]:
    """Collect what the sorters of all workers release."""
    releases: Releases = {}
    to_run = partition_sorter.to_run

    def observe(partition: Partition, rows: list, positions: list[int]) -> RecordRun:
        run = to_run(partition, rows, positions)
        for index, position in enumerate(positions):
            releases[partition, position] = run.get_log_offset(index)
        return run

    with patch.object(partition_sorter, "to_run", observe):
        yield releases


def is_callback_key(key: bytes) -> bool:
    """Return whether a sort key has only a time, and no source record."""
    return bool(key) and key == pack_sort_key(get_key_time_ms(key), 0, 0)


def number_sections(records: list) -> dict[int, int]:
    """Map each offset to the section of the log within which its record is sorted.

    A record that was written while the topic was not sorted neither overtakes nor is overtaken. A
    replayed dead letter has no sort key either, but goes first.
    """
    sections = {}
    number = 0
    for record in records:
        is_barrier = not {SORT_HEADER, READERS} & dict(record.headers or ()).keys()
        sections[record.offset] = number + is_barrier
        number += 2 * is_barrier
    return sections


def choose_order(
    by_key: list[int],
    released: list[int],
    get_input_s: Callable[[int], float],
    results: Container[int] = (),
) -> list[int]:
    """Return the offsets of one commit's records in the order that the oracles must assume.

    Args:
        by_key: The offsets in the order of their sort keys.
        released: The offsets in the order in which they were released.
        get_input_s: Returns when the producer wrote the input record behind an offset.
        results: The offsets of the results of callbacks.
    """
    if released == by_key or sorted(released) != sorted(by_key):
        return by_key
    ranks = {offset: rank for rank, offset in enumerate(by_key)}
    is_allowed = all(
        ranks[first] < ranks[second]
        or get_input_s(first) < get_input_s(second)
        or (second in results and first < second)
        for first, second in combinations(released, 2)
    )
    return released if is_allowed else by_key
