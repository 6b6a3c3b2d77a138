"""An event loop on its own thread, so proxies and clusters keep running while a test blocks."""

from __future__ import annotations

import asyncio
import threading

_TURNS = 10


async def yield_to_loop() -> None:
    """Let the loop run its pending callbacks, such as those that close sockets."""
    for _ in range(_TURNS):
        await asyncio.sleep(0)


async def close_listener(server: asyncio.Server) -> None:
    """Close a server once the connections that it has just accepted have reached its handler.

    Asyncio never closes the socket of a connection that is cancelled earlier.
    """
    loop = asyncio.get_running_loop()
    for listening in server.sockets:
        loop.remove_reader(listening)
    await yield_to_loop()
    server.close()


class LoopThread:
    """Runs coroutines for a synchronous test; a context manager."""

    def __init__(self):
        self.loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self.loop.run_forever, name="test-loop", daemon=True)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join(10)
        self.loop.close()

    def run(self, coroutine, timeout_s=None):
        """Run a coroutine on the loop and return its result."""
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(timeout_s)

    def do(self, function, *arguments):
        """Call a function on the loop and return its result."""

        async def call():
            return function(*arguments)

        return self.run(call())
