"""A proxy between Kafka clients and a real Kafka that injects faults by a test's rules.

It listens on one port per broker. Responses that name brokers get the proxy's addresses
(``wire_format``), so that clients always connect through it and the cluster needs no configuration.
Everything runs on a thread of its own: tests may block, and clients may be other processes.

A rule names a request (API, client id, transactional id), a fault, and how often:

    with KafkaProxy(kafka.bootstrap) as proxy:
        late = proxy.rule(Api.END_TXN, Fault.DUPLICATE_LATE)
        ...                      # a producer with bootstrap.servers=proxy.bootstrap commits
        late.wait_hit()
        late.release()           # the copy goes to the broker, its response to ``late.answers``

A held request blocks the later requests of its connection, as a slow network does; other
connections continue. If the client disconnects, a held request still goes to the broker on release,
over a new connection.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from functools import partial
from typing import TYPE_CHECKING, Self

from harness.kafka.fault_rules import RESPONSE_FAULTS, Fault, Rule
from harness.kafka.wire_format import (
    WITH_ADDRESSES,
    Address,
    Api,
    Request,
    addresses,
    error_code,
    parse_request,
    with_addresses,
    with_correlation_id,
    with_failed_read,
    with_future_leader_epoch,
    with_unknown_topic,
    without_brokers,
    without_leader,
)
from harness.loop_thread import LoopThread, close_listener, yield_to_loop

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

FIRST_COPY_ID = 0x7F00_0000
"""The base of the correlation ids of duplicates; clients count from 1 and never reach it."""

_REWRITES = {
    Fault.FAIL_READ: with_failed_read,
    Fault.NOT_LEADER: partial(with_failed_read, code=6),
    Fault.NO_BROKERS: without_brokers,
    Fault.FUTURE_EPOCH: with_future_leader_epoch,
    Fault.NO_LEADER: without_leader,
}


class KafkaProxy:
    """The proxy in front of a cluster; a context manager.

    Args:
        bootstrap: the cluster's addresses.
        round_trip_s: delays every response without holding up others; it may be raised later.
        rewritten: the APIs whose responses are rewritten. Without ApiVersions no version is
            capped, which is enough while no leader changes.
    """

    def __init__(
        self,
        bootstrap: str,
        round_trip_s: float = 0.0,
        rewritten: Collection[Api] = WITH_ADDRESSES,
    ) -> None:
        self.round_trip_s = round_trip_s
        self._rewritten = rewritten
        self._upstream = [
            Address(host, int(port))
            for host, _, port in (item.strip().rpartition(":") for item in bootstrap.split(","))
        ]
        self.counts: Counter[int] = Counter()
        """Requests received, by API."""
        self.passed: Counter[int] = Counter()
        """Requests and duplicates forwarded to a broker, by API."""
        self.failures: list[str] = []
        """Errors of the proxy itself; a test that ends with any fails."""
        self._rules: list[Rule] = []
        self._listeners: dict[Address, asyncio.Server] = {}
        self._addresses: dict[Address, Address] = {}
        self._links: set[_Link] = set()
        self._serving: set[asyncio.Task[None]] = set()
        """Strong references, because the loop holds only weak references to tasks."""
        self._open = asyncio.Event()
        self._loop = LoopThread()

    def __enter__(self) -> Self:
        self._loop.__enter__()
        self._loop.run(self._start())
        return self

    def __exit__(self, kind, *_) -> None:
        self._loop.run(self._stop())
        self._loop.__exit__()
        if kind is None:
            assert not self.failures, self.failures

    @property
    def bootstrap(self) -> str:
        """Addresses for clients."""
        return ",".join(f"{a.host}:{a.port}" for a in map(self._addresses.get, self._upstream))

    def rule(
        self,
        api: Api | None,
        fault: Fault,
        *,
        client_id: str = "*",
        transactional_id: str = "*",
        where: Callable[[Request], bool] = lambda _: True,
        skip: int = 0,
        times: int = 1,
        delay_s: float = 0.0,
    ) -> Rule:
        """Add a rule; if several match a request, the oldest applies.

        Args:
            api: which requests; None: all.
            fault: what happens to them.
            client_id, transactional_id: shell patterns; a request without one has "".
            where: a further condition; it runs on the proxy's thread.
            skip: how many matching requests pass unchanged first.
            times: how many requests the fault applies to.
            delay_s: for the delaying faults.
        """

        def matches(request: Request) -> bool:
            return (
                api in (None, request.api)
                and fnmatchcase(request.client_id, client_id)
                and fnmatchcase(request.transactional_id or "", transactional_id)
                and where(request)
            )

        made = Rule(repr(api), fault, matches, skip, times, delay_s, self._loop.loop)
        self._loop.do(self._rules.append, made)
        return made

    def rewrite(self, api: Api, change: Callable[[Request, bytes], bytes], *, times: int) -> Rule:
        """Add a rule that replaces responses by the result of ``change``."""
        loop = self._loop.loop
        made = Rule(repr(api), Fault.REWRITE, lambda it: it.api == api, 0, times, 0, loop, change)
        self._loop.do(self._rules.append, made)
        return made

    def clear(self) -> None:
        """Release and remove all rules."""

        def clear() -> None:
            for each in self._rules:
                each.let_go()
            self._rules.clear()

        self._loop.do(clear)

    def cut(self) -> None:
        """Close every connection; clients may connect again."""
        self._loop.do(lambda: [link.close() for link in list(self._links)])

    def block(self) -> None:
        """Stop forwarding in both directions, without closing connections, until ``unblock``."""
        self._loop.do(self._open.clear)

    def unblock(self) -> None:
        """Resume forwarding, including the traffic that arrived meanwhile."""
        self._loop.do(self._open.set)

    async def _start(self) -> None:
        self._open.set()
        for address in self._upstream:
            await self._proxied(address)

    async def _stop(self) -> None:
        for each in self._rules:
            each.let_go()
        self._open.set()
        for listener in self._listeners.values():
            await close_listener(listener)
        for link in list(self._links):
            link.close()
        rest = asyncio.all_tasks() - {asyncio.current_task()}
        for task in rest:
            task.cancel()
        await asyncio.gather(*rest, return_exceptions=True)
        await yield_to_loop()

    async def _proxied(self, upstream: Address) -> Address:
        """Return the proxy's address for a broker, opening a port on first use."""
        if upstream not in self._addresses:

            async def accept(reader, writer) -> None:
                await self._serve(upstream, reader, writer)

            listener = await asyncio.start_server(accept, "127.0.0.1", 0)
            self._listeners[upstream] = listener
            port = listener.sockets[0].getsockname()[1]
            self._addresses[upstream] = Address("127.0.0.1", port)
        return self._addresses[upstream]

    async def _serve(self, upstream: Address, reader, writer) -> None:
        task = asyncio.current_task()
        self._serving.add(task)
        task.add_done_callback(self._serving.discard)
        link = _Link(self, upstream, reader, writer)
        self._links.add(link)
        try:
            await link.run()
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - a test must see it
            self._note(error)
        finally:
            self._links.discard(link)
            link.close()

    def _note(self, outcome: BaseException | None) -> None:
        """Record an error, unless it is a normal disconnect."""
        ordinary = (OSError, asyncio.IncompleteReadError, asyncio.CancelledError)
        if outcome is not None and not isinstance(outcome, ordinary):
            self.failures.append(f"{type(outcome).__name__}: {outcome}")

    def _rule_for(self, request: Request) -> Rule | None:
        self.counts[request.api] += 1
        return next((rule for rule in self._rules if rule.takes(request)), None)

    async def _localised(self, request: Request, response: bytes) -> bytes:
        """The response with the proxy's addresses in place of the brokers'."""
        if request.api not in self._rewritten:
            return response
        replacements = {
            address: await self._proxied(address) for address in addresses(request, response)
        }
        return with_addresses(request, response, replacements)


@dataclass(slots=True)
class _PendingRequest:
    """A request that awaits the broker's response; a duplicate's response goes to its rule."""

    request: Request
    rule: Rule | None = None
    is_copy: bool = False


class _Link:
    """One client connection and its connection to the broker."""

    def __init__(self, proxy: KafkaProxy, upstream: Address, reader, writer) -> None:
        self.proxy = proxy
        self.upstream = upstream
        self.client_reader, self.client_writer = reader, writer
        self.broker_reader: asyncio.StreamReader | None = None
        self.broker_writer: asyncio.StreamWriter | None = None
        self.awaited: dict[int, _PendingRequest] = {}
        self.travelling: deque[bytes] = deque()
        self.copies = 0
        self.background: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        self.broker_reader, self.broker_writer = await asyncio.open_connection(*self.upstream)
        answers = asyncio.ensure_future(self._answers())
        answers.add_done_callback(lambda _: self.client_writer.close())
        try:
            await self._requests()
        finally:
            answers.cancel()
            (outcome,) = await asyncio.gather(answers, return_exceptions=True)
            self.proxy._note(outcome)

    def close(self) -> None:
        for writer in (self.client_writer, self.broker_writer):
            if writer is not None:
                writer.close()

    async def _requests(self) -> None:
        while frame := await _read_frame(self.client_reader):
            request = parse_request(frame)
            await self.proxy._open.wait()
            rule = self.proxy._rule_for(request)
            fault = rule.fault if rule is not None else Fault.COUNT
            if fault is Fault.CUT_BEFORE:
                return
            if fault is Fault.DELAY_REQUEST:
                await asyncio.sleep(rule.delay_s)
            elif fault is Fault.HOLD_REQUEST:
                await rule.wait_released()
            elif fault is Fault.REFUSE_PRODUCE:
                request = replace(request, frame=with_unknown_topic(request))
            elif fault is Fault.DROP_REQUEST:
                continue
            await self._pass_on(request, rule)
            if fault is Fault.DUPLICATE:
                await self._send_copy(request, rule)
            elif fault is Fault.DUPLICATE_LATE:
                task = asyncio.ensure_future(self._send_late_copy(request, rule))
                self.background.add(task)
                task.add_done_callback(self.background.discard)

    async def _pass_on(self, request: Request, rule: Rule | None) -> None:
        if request.expects_response:
            self.awaited[request.correlation_id] = _PendingRequest(request, rule)
        self.proxy.passed[request.api] += 1
        if self.broker_writer.is_closing() or self.client_reader.at_eof():
            await self._send_apart(request, rule)
        else:
            await _write_frame(self.broker_writer, request.frame)

    async def _send_copy(self, request: Request, rule: Rule) -> None:
        self.copies += 1
        correlation_id = FIRST_COPY_ID + self.copies
        self.awaited[correlation_id] = _PendingRequest(request, rule, is_copy=True)
        self.proxy.passed[request.api] += 1
        frame = with_correlation_id(request.frame, correlation_id)
        await _write_frame(self.broker_writer, frame)

    async def _send_late_copy(self, request: Request, rule: Rule) -> None:
        await rule.wait_released()
        if self.broker_writer.is_closing():
            self.proxy.passed[request.api] += 1
            await self._send_apart(request, rule)
        else:
            await self._send_copy(request, rule)

    async def _send_apart(self, request: Request, rule: Rule | None) -> None:
        """Send a request that outlived its connection over a new one, and read the response."""
        reader, writer = await asyncio.open_connection(*self.upstream)
        try:
            await _write_frame(writer, request.frame)
            response = await _read_frame(reader) if request.expects_response else b""
            if rule is not None and response:
                rule.answered(_read_error_code(request, response))
        finally:
            writer.close()

    async def _answers(self) -> None:
        while response := await _read_frame(self.broker_reader):
            await self.proxy._open.wait()
            awaited = self.awaited.pop(int.from_bytes(response[:4], "big"))
            rule = awaited.rule
            if awaited.is_copy:
                rule.answered(_read_error_code(awaited.request, response))
                continue
            fault = rule.fault if rule is not None else Fault.COUNT
            if fault in RESPONSE_FAULTS:
                rule.answered(_read_error_code(awaited.request, response))
            if fault is Fault.DROP_RESPONSE:
                continue
            if fault is Fault.CUT_AFTER:
                break
            if fault is Fault.DELAY_RESPONSE:
                await asyncio.sleep(rule.delay_s)
            elif fault in (Fault.HOLD_RESPONSE, Fault.REFUSE_PRODUCE):
                await rule.wait_released()
            elif change := rule and _REWRITES.get(fault, rule.change):
                response = change(awaited.request, response)
            localised = await self.proxy._localised(awaited.request, response)
            if self.proxy.round_trip_s:
                self.travelling.append(localised)
                asyncio.get_running_loop().call_later(self.proxy.round_trip_s, self._arrive)
            else:
                await _write_frame(self.client_writer, localised)
        self.close()

    def _arrive(self) -> None:
        response = self.travelling.popleft()
        if not self.client_writer.is_closing():
            self.client_writer.write(len(response).to_bytes(4, "big") + response)


def _read_error_code(request: Request, response: bytes) -> int:
    with_code = {Api.END_TXN, Api.ADD_OFFSETS_TO_TXN, Api.INIT_PRODUCER_ID}
    return error_code(request, response) if request.api in with_code else 0


async def _read_frame(reader: asyncio.StreamReader) -> bytes:
    """The next message without its length; empty at the end of the connection."""
    head = await reader.read(4)
    if not head:
        return b""
    if len(head) < 4:
        head += await reader.readexactly(4 - len(head))
    return await reader.readexactly(int.from_bytes(head, "big"))


async def _write_frame(writer: asyncio.StreamWriter, frame: bytes) -> None:
    writer.write(len(frame).to_bytes(4, "big") + frame)
    await writer.drain()
