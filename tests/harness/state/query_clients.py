"""Clients that write table entries through a topic, query them from workers, and record a history.

A write completes when a worker confirms that its record is committed. Strong reads are checked for
linearizability. A weak read passes the position of the previous one, and must not return a value
that is older in the topic's order.
"""

from __future__ import annotations

import asyncio
import http.client
import itertools
import json
import random
import socket
import time
from contextlib import closing, suppress

import aiohttp
from confluent_kafka import Producer

from onceflow_consensus.testing.linearizability import find_linearizability_violation
from onceflow_consensus.testing.operation_history import parse_history

TOKEN = "a token for rows of tables"
RESPONSE_TIMEOUT_S = 15
PAUSE_S = 0.02
"""Between two reads of a client, so that workers also get to do something else."""
HEADERS = {"Authorization": f"Bearer {TOKEN}"}


def free_ports(count):
    """Ports that nobody listens on now."""
    listening = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [each.getsockname()[1] for each in listening]
    for each in listening:
        each.close()
    return ports


class QueryClients:
    """Reads and writes ``table`` of an application while a test injects faults into its workers.

    Attributes:
        done: successful operations so far.
        ports: the ports of the workers to query.
    """

    def __init__(self, bootstrap, topic, table, ports, *, keys, seed=0):
        self.done = 0
        self.lines = []
        self.weak = 0
        self._producer = Producer(
            {"bootstrap.servers": bootstrap, "partitioner": "murmur2_random", "linger.ms": 0}
        )
        self._topic, self._table, self.ports = topic, table, ports
        self.keys = [f"k{number}" for number in range(keys)]
        self._chance = random.Random(seed)
        self._values, self._processes = itertools.count(1), itertools.count(1)
        self._offsets = {}
        """The offset of each value's record; offsets define the order of a key's values."""
        self._is_over = False
        self._tasks = []

    async def __aenter__(self):
        self._session = aiohttp.ClientSession(
            headers=HEADERS, timeout=aiohttp.ClientTimeout(total=RESPONSE_TIMEOUT_S)
        )
        return self

    def start(self, clients):
        """Let clients read and write until the end."""
        self._tasks = [asyncio.create_task(self._run()) for _ in range(clients)]

    async def __aexit__(self, kind, error, trace):
        self._is_over = True
        for result in await asyncio.gather(*self._tasks, return_exceptions=True):
            if kind is None and isinstance(result, BaseException):
                raise result
        await self._session.close()

    async def wait_more(self, count, tell):
        """Wait for further successful operations."""
        wanted, until_s = self.done + count, time.monotonic() + 120
        while self.done < wanted:
            assert time.monotonic() < until_s, f"{self.done} of {wanted}\n{tell()}"
            await asyncio.sleep(0.02)

    def note(self, process, kind, op, key, value):
        """Add a line to the history."""
        self.lines.append(
            {"process": process, "type": kind, "op": op, "key": key, "value": value,
             "time": time.monotonic()}
        )  # fmt: skip

    async def _run(self):
        process, seen = next(self._processes), {}
        while not self._is_over:
            key = self._chance.choice(self.keys)
            doing = self._chance.random()
            if doing < 0.3:
                is_known = await self.write(process, key)
                process = process if is_known else next(self._processes)
            elif doing < 0.7:
                await self._read_strong(process, key)
            else:
                await self._read_weak(key, seen)

    async def _ask(self, key, **query):
        """Query a random worker; return None if there is no usable response."""
        url = f"http://127.0.0.1:{self._chance.choice(self.ports)}/state/{self._table}/{key}"
        try:
            async with self._session.get(url, params=query) as response:
                assert response.status != 400, await response.text()
                return await response.json() if response.status in (200, 404) else None
        except aiohttp.ClientError, TimeoutError:
            return None

    async def write(self, process, key):
        """Write a new value; return whether the outcome is known."""
        value, sent = next(self._values), asyncio.get_running_loop().create_future()
        self.note(process, "invoke", "write", key, value)

        def delivered(error, record):
            assert error is None, error
            self._offsets[value] = record.offset()
            sent.set_result(f"{self._topic}:{record.partition()}:{record.offset()}")

        self._producer.produce(self._topic, json.dumps(value), key, on_delivery=delivered)
        await self._delivered(value)
        while not self._is_over:
            if await self._ask(key, after=sent.result(), wait="5") is not None:
                self.note(process, "ok", "write", key, value)
                self.done += 1
                return True
            await asyncio.sleep(0.01)
        self.note(process, "info", "write", key, value)
        return False

    async def _delivered(self, value):
        """Wait for a value's offset; a reader may see the value before its delivery report."""
        while value not in self._offsets:
            self._producer.poll(0)
            await asyncio.sleep(0.001)
        return self._offsets[value]

    async def _read_strong(self, process, key):
        self.note(process, "invoke", "read", key, None)
        self._noted(process, key, await self._ask(key, read="strong"))
        await asyncio.sleep(PAUSE_S)

    def _noted(self, process, key, found):
        if found is None:
            self.note(process, "fail", "read", key, None)
        else:
            self.note(process, "ok", "read", key, found["value"])
            self.done += 1

    async def _read_weak(self, key, seen):
        before, after = seen.get(key, (-1, ""))
        found = await self._ask(key, after=after)
        if found is not None:
            offset = -1 if found["value"] is None else await self._delivered(found["value"])
            assert offset < 0 or found["as_of"]["after"], f"an answer without a position: {found}"
            assert offset >= before, f"{key} went back from {before} to {offset}"
            seen[key] = offset, found["as_of"]["after"]
            self.weak += 1
            self.done += 1
        await asyncio.sleep(PAUSE_S)

    def ask_frozen(self, port):
        """Send a strong query for each key to a frozen worker; `told` collects the responses."""
        asked = []
        for key in self.keys:
            connection = http.client.HTTPConnection("127.0.0.1", port, timeout=RESPONSE_TIMEOUT_S)
            process = next(self._processes)
            self.note(process, "invoke", "read", key, None)
            connection.request("GET", f"/state/{self._table}/{key}?read=strong", headers=HEADERS)
            asked.append((process, key, connection))
        return asked

    def told(self, asked):
        """Record the responses to `ask_frozen`; the worker may exit without responding."""
        for process, key, connection in asked:
            found = None
            with suppress(ConnectionError), closing(connection):
                response = connection.getresponse()
                text = response.read()
                found = json.loads(text) if response.status in (200, 404) else None
            self._noted(process, key, found)

    def wrong(self):
        """Return the linearizability violations in the history."""
        text = "\n".join(json.dumps(line) for line in self.lines)
        return [each.describe() for each in find_linearizability_violation(parse_history(text))]
