"""A headless Chromium that is driven over its DevTools protocol, for tests of pages."""

from __future__ import annotations

import asyncio
import base64
import itertools
import os
import subprocess
import tempfile
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp


class Tab:
    """One page of the browser.

    ``complaints``: the page's logged errors and uncaught exceptions.
    """

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self.complaints: list[str] = []
        self._socket = socket
        self._numbers = itertools.count(1)
        self._answers: dict[int, asyncio.Future[dict]] = {}
        self._loaded = asyncio.Event()
        self._reading = asyncio.ensure_future(self._read())

    async def _read(self) -> None:
        async for message in self._socket:
            said = message.json()
            if "id" in said:
                self._answers.pop(said["id"]).set_result(said)
            elif said["method"] == "Page.loadEventFired":
                self._loaded.set()
            elif said["method"] == "Runtime.exceptionThrown":
                self.complaints.append(str(said["params"]["exceptionDetails"]))
            elif said["method"] == "Log.entryAdded":
                entry = said["params"]["entry"]
                if entry["level"] == "error":
                    self.complaints.append(f"{entry['text']} {entry.get('url', '')}")

    async def call(self, method: str, **parameters) -> dict:
        number = next(self._numbers)
        answer = self._answers[number] = asyncio.get_running_loop().create_future()
        await self._socket.send_json({"id": number, "method": method, "params": parameters})
        said = await answer
        assert "error" not in said, said
        return said["result"]

    async def open(self, url: str, *, width: int, height: int = 900, scheme: str = "light") -> None:
        """Show a page at a width, in a colour scheme."""
        for domain in ("Page", "Runtime", "Log"):
            await self.call(f"{domain}.enable")
        await self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=width < 700,
        )
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        await self.call("Emulation.setEmulatedMedia", features=features)
        self._loaded.clear()
        await self.call("Page.navigate", url=url)
        await self._loaded.wait()

    async def value(self, expression: str):
        """Evaluate JavaScript and return its value."""
        said = await self.call(
            "Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True
        )
        assert "exceptionDetails" not in said, said
        return said["result"].get("value")

    async def until(self, expression: str) -> None:
        """Wait until an expression is true."""
        while not await self.value(expression):  # noqa: ASYNC110 - no event to await
            await asyncio.sleep(0.05)

    async def screenshot(self, file: Path) -> None:
        """Write the whole page as PNG."""
        taken = await self.call("Page.captureScreenshot", captureBeyondViewport=True, format="png")
        await asyncio.to_thread(file.write_bytes, base64.b64decode(taken["data"]))

    async def close(self) -> None:
        await self._socket.close()
        self._reading.cancel()
        await asyncio.gather(self._reading, return_exceptions=True)


class Browser:
    """A running browser."""

    def __init__(self, session: aiohttp.ClientSession, port: int) -> None:
        self._session = session
        self._port = port

    @asynccontextmanager
    async def tab(self):
        """Yield a new page."""
        address = f"http://127.0.0.1:{self._port}"
        async with self._session.put(f"{address}/json/new") as answer:
            said = await answer.json()
        socket = await self._session.ws_connect(said["webSocketDebuggerUrl"], max_msg_size=0)
        tab = Tab(socket)
        try:
            yield tab
        finally:
            await tab.close()
            async with self._session.get(f"{address}/json/close/{said['id']}"):
                pass


@asynccontextmanager
async def running_browser(program: str):
    """Run a browser with a temporary profile."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        port_file = Path(profile) / "DevToolsActivePort"
        process = subprocess.Popen(  # noqa: ASYNC220 - milliseconds
            [
                program,
                "--headless=new",
                "--no-sandbox",
                "--disable-gpu",
                "--disable-dev-shm-usage",
                "--disable-background-networking",
                "--disable-component-update",
                "--disable-extensions",
                "--no-first-run",
                "--hide-scrollbars",
                "--remote-debugging-port=0",
                f"--user-data-dir={profile}",
                "about:blank",
            ],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
            env={**os.environ, "HOME": profile},
        )
        try:
            while not (port_file.exists() and port_file.read_text().count("\n")):
                assert process.poll() is None, f"{program} ended with {process.returncode}"
                await asyncio.sleep(0.05)
            async with aiohttp.ClientSession() as session:
                yield Browser(session, int(port_file.read_text().split()[0]))
        finally:
            os.killpg(process.pid, 15)
            try:
                process.wait(10)
            except subprocess.TimeoutExpired:
                os.killpg(process.pid, 9)
                process.wait()
