"""Lets the loops of a stream pass over the records that a topic's ``select=`` excludes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from onceflow.engine.execution.record_selection import Unselected
from onceflow.engine.runtime.runtime import get_runtime

if TYPE_CHECKING:
    from onceflow.engine.adapter.topic import Topic
    from onceflow.engine.execution.stream_reader import InFlightBatch


def report_undecoded(channel: Topic, batch: InFlightBatch, index: int, error: Exception) -> None:
    """Apply the error policy to a record that was not decoded, unless it is just unselected."""
    if not isinstance(error, Unselected):
        get_runtime(channel.app).failures.on_decode_error(channel, batch, index, error)


def limit_to_selection(channel: Topic, batch: InFlightBatch, stop: int) -> int:
    """Return where the next slice of ``batch`` ends. A slice begins with a selected record.

    If it would not, pass over the first records instead, and return the index where they began.
    """
    cursor, selection, start = channel.cursor, channel.selection, channel.cursor.index
    if selection is None:
        return stop
    if (first := selection.find_first_included(batch.run, start, stop)) > start:
        cursor.advance_to(batch, first)
    else:
        stop, error = selection.find_first_failure(batch.run, start, stop)
        if error is None or stop > start:
            return stop
        cursor.advance_to(batch, start + 1)
        report_undecoded(channel, batch, start, error)
    cursor.gate.signal_progress()
    return start
