"""Waits for a condition without blocking the event loop; synchronous tests use `waiting`."""

from __future__ import annotations

import asyncio


async def until(event):
    """Wait until ``event()`` is true, and return it. Only the test's own timeout ends it."""
    while not (found := event()):  # noqa: ASYNC110 - no event to await across threads
        await asyncio.sleep(0.01)
    return found
