"""Begins and ends the turns of the records that a stream delivers; see `record_turns`."""

from __future__ import annotations

from collections.abc import Sequence

from onceflow.engine.execution.record_event import RecordEvent
from onceflow.engine.execution.record_turns import SubscriptionTurns
from onceflow.engine.output.sender import get_sender


def begin_turn(turns: SubscriptionTurns, event: RecordEvent, stop: int) -> None:
    """Take the turn for the records from ``event`` up to the index ``stop`` of its batch."""
    run, records = event.batch.run, slice(event.index, stop)
    time_ms = max(run.event_times[records], default=0)
    event.turn = turns.begin(event.batch, {*run.keys[records]}, time_ms)
    if turns.keeps_order and (sort_keys := get_sender(event.app).sort_keys).topics:
        event.turn.sort_place = sort_keys.reserve_place(event)


def end_turn(events: Sequence[RecordEvent]) -> None:
    """End the turn of records that were delivered together, if they have one."""
    if not events or events[-1].turn is None:
        return
    batch, cursor = events[-1].batch, events[-1].channel.cursor
    if cursor.turns is not None:
        cursor.turns.end(events[-1].turn, batch, events)
        # Other instances may keep the subscription busy with other tasks.
        if not cursor.turns.is_busy(batch.number) and (merge := cursor.find_merge(batch.partition)):
            merge.on_batch_left()
