"""The slow service that classifies tickets."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

CALL_S = 3


def choose_label(ticket: int, previous_label: str) -> str:
    """Return a label that shows a stale or repeated ``previous_label``."""
    return f"{previous_label}/{ticket}"


@dataclass
class Service:
    on_call: Callable[[int], object]
    is_down: Callable[[], bool]
    call_s: float = CALL_S

    async def classify(self, ticket: int, previous_label: str) -> str:
        if self.is_down():
            raise ConnectionRefusedError("the service is unavailable")
        self.on_call(ticket)
        await asyncio.sleep(self.call_s)
        return choose_label(ticket, previous_label)
