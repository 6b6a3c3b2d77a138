"""Finds the next reader of a partition that several merged agents read record by record.

Each record goes to the agents in the order of their declaration. An agent whose ``select=``
excludes the record would take its turn only to pass over it. The running reader does that for it
instead, in the same order. So the positions of the readers are always ones that their own turns
would have led to, and commits, retries and watermarks see no difference.
"""

from __future__ import annotations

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


def pass_to_selecting_reader(
    cursors: Sequence[SubscriptionCursor], indexes: Sequence[int], batch: InFlightBatch, index: int
) -> SubscriptionCursor | None:
    """Return the first subscription that has yet to get the record at ``index``, and selects it.

    Those before it pass over the record. ``indexes`` is the result of `list_indexes`.
    """
    key, headers = read_selector_arguments(batch.run, index)
    for cursor, at in zip(cursors, indexes, strict=True):
        if at <= index:
            if cursor.selection is None or not cursor.selection.rejects(key, headers):
                return cursor
            cursor.pass_over(batch, index)
    return None
