"""Runs independent requests concurrently, so that they share their round trips."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable


async def run_concurrently(*steps: Awaitable[object]) -> None:
    """Run steps concurrently, but fail as if they had run in order.

    The error of a step is raised only after all earlier steps have succeeded, so timing does not
    decide which error the user sees. The remaining steps are then cancelled and awaited.
    """
    tasks = [asyncio.ensure_future(step) for step in steps]
    try:
        for task in tasks:
            await task
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
