"""Lets concurrent sends share the Kafka requests that must precede the first of them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from onceflow.engine.clients.client_factories import AdminClientProvider


class SharedLookups:
    """Runs one lookup per name at a time. Its callers resume in the order in which they called."""

    def __init__(self, clients: AdminClientProvider) -> None:
        self._clients = clients
        self._running: dict[tuple[str, asyncio.AbstractEventLoop], asyncio.Task[None]] = {}

    @property
    def is_running(self) -> bool:
        return bool(self._running)

    async def run(self, name: str, lookup: Callable[[], Awaitable[None]]) -> None:
        """Run ``lookup``, or wait for the running lookup of the same name."""
        # Without a worker, each thread may send on a loop of its own.
        key = name, asyncio.get_running_loop()
        if key not in self._running:
            # The sending record must not see an outage as its own error.
            finding = self._clients.retry_transient_errors(lookup, self._clients.retry_until_s)
            self._running[key] = asyncio.ensure_future(finding)
            self._running[key].add_done_callback(lambda _: self._running.pop(key))
        await asyncio.shield(self._running[key])
