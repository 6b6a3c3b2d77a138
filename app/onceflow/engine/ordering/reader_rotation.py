"""Finds the next reader of a partition that several merged agents read record by record.

Each record goes to the agents in the order of their declaration. An agent whose ``select=``
excludes the record would take its turn only to pass over it. The running reader does that for it
instead, in the same order. So the positions of the readers are always ones that their own turns
would have led to, and commits, retries and watermarks see no difference.

A *turn* is the index of a record in its batch, paired with that of a subscription in ``cursors``.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import TYPE_CHECKING

from onceflow.engine.execution.record_selection import read_selector_arguments

if TYPE_CHECKING:
    from onceflow.engine.execution.cursor import SubscriptionCursor
    from onceflow.engine.execution.stream_reader import InFlightBatch


def list_indexes(cursors: Sequence[SubscriptionCursor], batch: InFlightBatch) -> list[int] | None:
    """Return the index of each subscription's next record in ``batch``.

    Return None if one of them is busy, or has yet to read an earlier batch.
    """
    indexes: list[int] = []
    for cursor in cursors:
        if cursor.in_progress or cursor.turns or cursor.collected:
            return None
        if cursor.batch is batch:
            indexes.append(cursor.index)
            continue
        head = next(cursor.iter_unfinished_batches(batch.partition), None)
        if head is batch:
            indexes.append(cursor.begun.get(batch, 0))
        elif head is None or head.run.offsets[0] >= batch.next_offset:
            indexes.append(len(batch.run.offsets))
        else:
            return None
    return indexes


def find_selected_turn(
    cursors: Sequence[SubscriptionCursor], indexes: Sequence[int], batch: InFlightBatch
) -> tuple[int, int]:
    """Return the next turn whose reader selects its record, or else the end of the batch."""
    if batch.selected is None or batch.selected[0] is not cursors:
        batch.selected = cursors, _list_selected_turns(cursors, batch)
    turns = batch.selected[1]
    for at in range(bisect_left(turns, (min(indexes), 0)), len(turns)):
        index, reader = turns[at]
        if indexes[reader] <= index:
            return index, reader
    return len(batch.run.offsets), 0


def _list_selected_turns(
    cursors: Sequence[SubscriptionCursor], batch: InFlightBatch
) -> list[tuple[int, int]]:
    records = [read_selector_arguments(batch.run, each) for each in range(len(batch.run))]
    turns: list[tuple[int, int]] = []
    for reader, cursor in enumerate(cursors):
        selection = cursor.selection
        indexes = range(len(records)) if selection is None else selection.list_included(records)
        turns += [(each, reader) for each in indexes]
    return sorted(turns)


def pass_over_until(
    cursors: Sequence[SubscriptionCursor],
    indexes: Sequence[int],
    batch: InFlightBatch,
    turn: tuple[int, int],
) -> None:
    """Mark the records of all turns before ``turn`` as read."""
    index, first = turn
    for reader, cursor in enumerate(cursors):
        if (stop := index + (reader < first)) > indexes[reader]:
            cursor.pass_over(batch, stop)
