"""Lets a stream take part in merges and in the turns of records; see `record_turns`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from onceflow.engine.execution.record_event import RecordEvent
from onceflow.engine.execution.record_turns import SubscriptionTurns
from onceflow.engine.execution.stream_reader import AckMode, StreamReader
from onceflow.engine.output.sender import get_sender
from onceflow.engine.runtime.runtime import get_runtime

if TYPE_CHECKING:
    from onceflow.engine.adapter.topic import Topic


def add_reader(
    channel: Topic[Any, Any],
    reader: StreamReader,
    acks: AckMode,
    *,
    is_single: bool,
    is_list: bool,
    is_alone: bool,
) -> None:
    """Register a reader, and decide whether it processes its records in order.

    It reads single records, lists or else batches. ``is_alone`` means without ``concurrency=``.
    """
    runtime = get_runtime(channel.app)
    cursor = channel.cursor
    is_plain = is_single and acks is AckMode.AUTOMATIC
    runtime.context.topology.on_agent_started(reader.agent, is_batched=not is_plain)
    cursor.readers.append(reader)
    runtime.turns.on_reader_started(channel, acks, is_concurrent=not is_alone, reads_lists=is_list)
    keeps_order = is_alone or (cursor.turns is not None and cursor.turns.keeps_order)
    cursor.is_sequential = is_alone and is_plain
    cursor.is_ordered = keeps_order and (is_plain or runtime.graph.order.joins_merges(reader.agent))
    cursor.is_starting = False
    if runtime.inbox.is_running:
        runtime.intake.merged.reset()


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
