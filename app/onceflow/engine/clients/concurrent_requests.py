"""Runs independent requests concurrently, so that their network round trips overlap."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable


async def run_concurrently(*steps: Awaitable[object]) -> None:
    """Run ``steps`` concurrently, but report errors as if the steps had run in order.

    A step's error is raised only after all earlier steps have succeeded. So timing does not decide
    which error the user sees. Before the error is raised, the remaining steps are cancelled and
    awaited.
    """
    tasks = [asyncio.ensure_future(step) for step in steps]
    try:
        for task in tasks:
            await task
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
