"""Lets a record that has the turn of its task wait for the reply to ``ask()``.

The records of the asked agent pass it meanwhile. So it continues only between two of them.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

from onceflow.engine.execution.callback_requests import is_in_flight

if TYPE_CHECKING:
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.engine.execution.record_event import RecordEvent

_POLL_S: Final = 0.001
"""How often a record that has its reply checks whether those that passed it have ended."""


@asynccontextmanager
async def waiting_for_reply(
    gate: RecordDeliveryGate, record: RecordEvent | None
) -> AsyncGenerator[None]:
    """Mark ``record`` as waiting for a reply, and then wait for the records that have passed it."""
    if record is None or not record.channel.is_read:
        yield
        return
    cursor = record.channel.cursor
    # A record that is already in flight may be waiting for this one.
    was_alone = not _is_overlapped(record)
    cursor.requests += 1
    try:
        yield
    finally:  # After a timeout or an error, the record may continue too.
        try:
            while was_alone and is_in_flight(gate, record) and _is_overlapped(record):  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)
        finally:
            cursor.requests -= 1


def _is_overlapped(record: RecordEvent) -> bool:
    cursor = record.channel.cursor
    if cursor.turns is not None and cursor.turns.is_overlapped(record.batch.number):
        return True
    merge = cursor.find_merge(record.batch.partition)
    return merge is not None and merge.is_overlapped
