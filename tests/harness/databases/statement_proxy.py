"""A proxy before a real database, which does to statements what a test's rules say.

It knows of PostgreSQL's and MySQL's protocols no more than where a statement stands and where its
answer ends. A held request goes to the server on release, also when its client is gone by then: so
a PREPARE comes late. TCP repeats nothing, but clients may; DUPLICATE runs the statement over a
session of its own first, as another process would that finished the same branch.
"""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress

from harness.kafka.fault_rules import Fault, Rule
from harness.loop_thread import close_entrance, turns


class PostgresWire:
    """Messages of PostgreSQL's protocol 3 (its documentation, "Message Formats")."""

    ENCRYPTION = (80877103, 80877104)
    """Requests to encrypt, which are declined."""

    def __init__(self):
        self._is_started = False

    async def request(self, reader, writer):
        """The client's next message, and the statement in it if there is one."""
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
        """The server's next message, and whether an answer ends with it."""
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


ENDED = 1
"""Stands for an answer where the server ended the session before it gave one."""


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
        await close_entrance(self._server)
        for rule in self._rules:
            rule.let_go()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._server.wait_closed()
        await turns()  # sockets are closed in the turns after

    async def _serve(self, reader, writer):
        task = asyncio.current_task()
        self._tasks.add(task)
        far_writer = None
        # The server may be down, either side may go, and the test may end.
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
            # What was passed on late is still carried out, though its client is gone.
            await self.is_idle.wait()
        finally:
            answers.cancel()
            await asyncio.gather(answers, return_exceptions=True)
            for rule in self.owed:
                rule.answered(ENDED)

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
        """Do to a request what its rule says; whether the connection goes on."""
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
        """Let the end of an answer wait as its rule says."""
        if rule.fault is Fault.DELAY_RESPONSE:
            await asyncio.sleep(rule.delay_s)
        elif rule.fault is Fault.HOLD_RESPONSE:
            await rule.wait_released()
