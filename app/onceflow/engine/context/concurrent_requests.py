"""Runs independent requests concurrently, so that their network round trips overlap."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable


async def run_concurrently(*steps: Awaitable[object]) -> None:
    """Run ``steps`` concurrently. If several fail, raise the error of the first in the list.

    Before the error is raised, the remaining steps are cancelled and awaited.
    """
    tasks = [asyncio.ensure_future(step) for step in steps]
    try:
        # Await in order, so that timing does not decide which error the user sees.
        for task in tasks:
            await task
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
