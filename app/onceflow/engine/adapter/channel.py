"""In-memory channels (``app.channel()``) that accept values from any thread."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any

import faust
from faust.types import EventT, RecordMetadata

from onceflow.engine.execution.gate import get_delivery_gate


class Channel(faust.Channel):
    """An in-memory Faust channel that accepts values from any thread.

    Calls from other threads are passed to the worker's event loop.
    """

    async def send(self, **record: Any) -> Awaitable[RecordMetadata]:  # pyright: ignore[reportIncompatibleMethodOverride] - all are passed on
        """Send a value to the channel's readers."""
        loop = get_delivery_gate(self.app).loop
        send = super().send
        return await (loop.run(send, **record) if loop.is_other_thread else send(**record))

    async def put(self, value: EventT[Any]) -> None:
        """Put an event, or a value, into the queues of the channel's readers."""
        loop = get_delivery_gate(self.app).loop
        put = super().put
        await (loop.run(put, value) if loop.is_other_thread else put(value))
