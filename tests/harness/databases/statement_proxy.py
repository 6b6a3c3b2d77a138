"""A proxy in front of a real database that injects faults into statements by a test's rules.

It parses the PostgreSQL and MySQL protocols just enough to find a statement and the end of its
response. A held request goes to the server on release even if its client has disconnected, which
simulates a late PREPARE. TCP never duplicates, but clients may: DUPLICATE first runs the statement
in a separate session, like another process that finishes the same branch.
"""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress

from harness.kafka.fault_rules import Fault, Rule
from harness.loop_thread import close_listener, yield_to_loop


class PostgresWire:
    """Messages of PostgreSQL's protocol 3 (its documentation, "Message Formats")."""

    ENCRYPTION = (80877103, 80877104)
    """Requests to encrypt, which are declined."""

    def __init__(self):
        self._is_started = False

    async def request(self, reader, writer):
        """Read the client's next message; return it and its statement, if any."""
        while not self._is_started:
            head = await reader.readexactly(8)
            if int.from_bytes(head[4:]) not in self.ENCRYPTION:
                self._is_started = True
                return head + await reader.readexactly(int.from_bytes(head[:4]) - 8), None
            writer.write(b"N")
        message = await self._message(reader)
        if message[:1] == b"Q":
            return message, message[5:-1].decode()
        if message[:1] == b"P":
            return message, message[5:].split(b"\0")[1].decode()
        return message, None

    async def answer(self, reader):
        """Read the server's next message; return it and whether it ends a response."""
        message = await self._message(reader)
        return message, message[:1] == b"Z"

    async def _message(self, reader):
        head = await reader.readexactly(5)
        return head + await reader.readexactly(int.from_bytes(head[1:]) - 4)


class MariadbWire:
    """Packets of MySQL's protocol; statements about branches are answered by one packet."""

    QUERY = 3

    async def request(self, reader, _):
        """As for PostgreSQL."""
        packet = await self._packet(reader)
        is_query = packet[3] == 0 and packet[4:5] == bytes([self.QUERY])
        return packet, packet[5:].decode(errors="replace") if is_query else None

    async def answer(self, reader):
        """As for PostgreSQL."""
        return await self._packet(reader), True

    async def _packet(self, reader):
        head = await reader.readexactly(4)
        return head + await reader.readexactly(int.from_bytes(head[:3], "little"))


SESSION_ENDED = 1
"""Recorded in place of a response if the server closed the session before responding."""


class StatementProxy:
    """The proxy, on the loop of a ``LoopThread``; a context manager.

    Args:
        wire: the class of the protocol.
        run: runs a statement on a session of its own, for DUPLICATE.
    """

    def __init__(self, loop, port, wire, run):
        self.port = 0
        self._loop = loop
        self._target = port
        self._wire = wire
        self._run = run
        self._rules = []
        self._tasks = set()
        self._server = None

    def __enter__(self):
        self._loop.run(self._open())
        return self

    def __exit__(self, *_):
        self._loop.run(self._close())

    def rule(self, statement, fault, *, skip=0, times=1, delay_s=0.0):
        """Add a rule for statements that begin with these words; see ``fault_rules``."""
        pattern = re.compile(statement, re.IGNORECASE)
        made = Rule(statement, fault, pattern.match, skip, times, delay_s, self._loop.loop)
        self._loop.do(self._rules.append, made)
        return made

    async def _open(self):
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]

    async def _close(self):
        await close_listener(self._server)
        for rule in self._rules:
            rule.let_go()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._server.wait_closed()
        await yield_to_loop()  # sockets close in later loop iterations

    async def _serve(self, reader, writer):
        task = asyncio.current_task()
        self._tasks.add(task)
        far_writer = None
        # The server may be down, either side may disconnect, and the test may end.
        with suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self._target)
            await _Session(self._wire(), self, (reader, writer), (far_reader, far_writer)).run()
        for each in (writer, far_writer):
            if each is not None:
                each.transport.abort()
        self._tasks.discard(task)


class _Session:
    """One connection of a client, and its connection to the server."""

    def __init__(self, wire, proxy, near, far):
        self.wire, self.proxy = wire, proxy
        self.reader, self.writer = near
        self.far_reader, self.far_writer = far
        self.owed = []
        self.is_idle = asyncio.Event()
        self.is_idle.set()

    async def run(self):
        answers = asyncio.ensure_future(self._answers())
        try:
            requests = asyncio.ensure_future(self._requests())
            answers.add_done_callback(lambda _: requests.cancel())
            await requests
            # A request that was forwarded late is still executed, although its client is gone.
            await self.is_idle.wait()
        finally:
            answers.cancel()
            await asyncio.gather(answers, return_exceptions=True)
            for rule in self.owed:
                rule.answered(SESSION_ENDED)

    async def _requests(self):
        with suppress(asyncio.IncompleteReadError):
            while True:
                message, statement = await self.wire.request(self.reader, self.writer)
                rule = self._rule_for(statement)
                if rule is None:
                    self.far_writer.write(message)
                    await self.far_writer.drain()
                elif not await self._harm(rule, message, statement):
                    return

    def _rule_for(self, statement):
        if statement is None:
            return None
        return next((rule for rule in self.proxy._rules if rule.takes(statement)), None)

    async def _harm(self, rule, message, statement):
        """Apply a rule's fault to a request; return whether the connection stays open."""
        if rule.fault is Fault.CUT_BEFORE:
            return False
        if rule.fault is Fault.DROP_REQUEST:
            return True
        self.owed.append(rule)
        self.is_idle.clear()
        if rule.fault is Fault.DELAY_REQUEST:
            await asyncio.sleep(rule.delay_s)
        elif rule.fault is Fault.HOLD_REQUEST:
            await rule.wait_released()
        elif rule.fault is Fault.DUPLICATE:
            await asyncio.to_thread(self.proxy._run, statement)
        self.far_writer.write(message)
        await self.far_writer.drain()
        return True

    async def _answers(self):
        while True:
            message, is_end = await self.wire.answer(self.far_reader)
            rule = self.owed[0] if self.owed else None
            if rule is not None and is_end:
                self.owed.pop(0)
                self.is_idle.set()
                rule.answered(0)
                await self._hold_back(rule)
            if rule is not None and rule.fault is Fault.CUT_AFTER:
                if is_end:
                    return
            elif rule is None or rule.fault is not Fault.DROP_RESPONSE:
                # Nobody reads it if the client is gone.
                with suppress(OSError):
                    self.writer.write(message)
                    await self.writer.drain()

    async def _hold_back(self, rule):
        """Delay or hold the last message of a response, as the rule specifies."""
        if rule.fault is Fault.DELAY_RESPONSE:
            await asyncio.sleep(rule.delay_s)
        elif rule.fault is Fault.HOLD_RESPONSE:
            await rule.wait_released()
