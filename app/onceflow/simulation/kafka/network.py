"""Connections between the clients and the broker, with their latencies and faults.

A connection behaves like TCP: it delivers in order, and it loses a message only by breaking. The
client then reconnects and sends its unanswered requests again, so the broker may see them twice.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final, Generic, TypeVar

from confluent_kafka import KafkaError

from onceflow.simulation.scheduler import Process, Scheduler

T = TypeVar("T")

_RECONNECT_S: Final = 0.1
"""First wait before a client reconnects: librdkafka's ``reconnect.backoff.ms``."""

_RECONNECT_S_MAX: Final = 1.0
"""Longest such wait: ``reconnect.backoff.max.ms`` as onceflow sets it."""

_ORDER_S: Final = 1e-6
"""Least distance between two messages of a connection, which keeps them in order."""


class Fate(Enum):
    """What goes wrong with a request. In each case the connection breaks."""

    REQUEST_LOST = "request_lost"
    RESPONSE_LOST = "response_lost"
    REQUEST_LATE = "request_late"
    """The client sends the request again, and the original reaches the broker later."""


class BrokerError(Exception):
    """The broker's rejection of a request, with an error code of Kafka's protocol."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


class Network:
    """The network's faults. Scenarios may change the attributes at any time.

    Attributes:
        latency_s: one-way latencies to draw from.
        lateness_s: delays to draw from for ``Fate.REQUEST_LATE``.
        loss: probability that a request or its response is lost.
        broker_started_s: when the broker last started; None while it is stopped.
        session_s_max: the broker expires a session after so long, even if its timeout is longer.
        on_request: called with the sender and the name of each request that is under way.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self.latency_s: tuple[float, ...] = (0.0003, 0.001, 0.003)
        self.lateness_s: tuple[float, ...] = (0.02, 0.15, 0.3, 1.0, 3.0)
        self.loss = 0.0
        self.broker_started_s: float | None = 0.0
        self.scheduler = scheduler
        self.random = scheduler.random("kafka.network")
        self.connections: dict[Connection, None] = {}
        self.session_s_max = float("inf")
        self.on_request: list[Callable[[Process, str], None]] = []
        self._isolated: list[Process] = []
        self._fates: dict[tuple[Process, str], list[Fate]] = {}
        self._lasting_fates: dict[tuple[Process, str], Fate | None] = {}

    def stop_broker(self) -> None:
        """Break all connections and refuse new ones. The broker keeps its state."""
        self.broker_started_s = None
        for connection in list(self.connections):
            connection.sever()

    def start_broker(self) -> None:
        """Accept connections again."""
        if self.broker_started_s is None:
            self.broker_started_s = self.scheduler.now

    def isolate(self, process: Process) -> None:
        """Break the connections of one process and refuse its new ones."""
        self._isolated.append(process)
        for connection in list(self.connections):
            if connection.process is process:
                connection.sever()

    def heal(self, process: Process) -> None:
        """Let an isolated process connect again."""
        self._isolated = [each for each in self._isolated if each is not process]

    def disturb_next(self, process: Process, request: str, fate: Fate) -> None:
        """Disturb the next request of a process that has this name, such as ``EndTxn``."""
        self._fates.setdefault((process, request), []).append(fate)

    def disturb_all(self, process: Process, request: str, fate: Fate | None) -> None:
        """Disturb every request of a process that has this name, until called with None."""
        self._lasting_fates[process, request] = fate

    def is_reachable(self, process: Process) -> bool:
        """Return whether a process can connect to the broker."""
        return self.broker_started_s is not None and process not in self._isolated

    def draw_latency_s(self) -> float:
        """Return the one-way latency of the next message."""
        return self.latency_s[int(self.random.random() * len(self.latency_s))]

    def draw_fate(self, process: Process, request: str) -> Fate | None:
        """Return what goes wrong with a request that is being sent, if anything."""
        if self._fates and (fates := self._fates.get((process, request))):
            return fates.pop(0)
        if self._lasting_fates and (fate := self._lasting_fates.get((process, request))):
            return fate
        if self.loss and self.random.random() < self.loss:
            return self.random.choice((Fate.REQUEST_LOST, Fate.RESPONSE_LOST))
        return None


@dataclass(slots=True, eq=False)
class Request(Generic[T]):
    """A request to the broker.

    Attributes:
        name: as in Kafka's protocol guide.
        handle: runs on the broker. It replies now or later, or raises ``BrokerError``.
        on_response: runs on the client.
        on_error: runs on the client, with the error code.
        is_retriable: if not, a broken connection fails the request with ``_TRANSPORT``.
    """

    name: str
    handle: Callable[[Reply[T]], None]
    on_response: Callable[[T], object]
    on_error: Callable[[int], object]
    is_retriable: bool = True


def at_once(function: Callable[..., T], *arguments: object) -> Callable[[Reply[T]], None]:
    """Return a request handler that replies with the result of a call."""
    return lambda reply: reply.send(function(*arguments))


@dataclass(slots=True, eq=False)
class Reply(Generic[T]):
    """The broker's way to respond to one transmission of a request."""

    connection: Connection
    request: Request[T]
    socket: int
    fate: Fate | None

    @property
    def is_awaited(self) -> bool:
        """Whether the client still waits for this response."""
        return self.connection.awaits(self)

    def send(self, response: T) -> None:
        """Respond with a result."""
        self.connection.respond(self, self.request.on_response, response)

    def fail(self, code: int) -> None:
        """Respond with an error code."""
        self.connection.respond(self, self.request.on_error, code)


class Connection:
    """One connection of a client. It is opened by the first request.

    ``on_failure`` is called when it has broken, and after each failed attempt to connect.

    Attributes:
        is_up: whether the client takes the connection for established.
        failed_attempts: attempts to connect that failed since the last successful one.
    """

    def __init__(
        self,
        network: Network,
        process: Process,
        name: str,
        on_failure: Callable[[Connection], None],
    ) -> None:
        self.process = process
        self.name = name
        self.is_up = False
        self.failed_attempts = 0
        self._network = network
        self._scheduler = network.scheduler
        self._on_failure = on_failure
        self._unanswered: dict[Request[Any], None] = {}
        # Grows whenever the connection breaks, which invalidates all messages under way.
        self._socket = 0
        self._is_connecting = False
        self._is_closed = False
        self._last_request_s = self._last_response_s = 0.0

    def send(self, request: Request[T]) -> Request[T]:
        """Send a request, as soon as the connection is established."""
        if self._is_closed:
            return request
        self._unanswered[request] = None
        if self.is_up:
            self._transmit(request)
        elif not self._is_connecting:
            self._is_connecting = True
            self.process.call_later(self._network.draw_latency_s(), self._connect)
        return request

    def cancel(self, request: Request[Any] | None) -> None:
        """Stop retrying a request and ignore its response. The broker may still carry it out."""
        if request is not None:
            self._unanswered.pop(request, None)

    def is_unanswered(self, *names: str) -> bool:
        """Return whether a request with one of these names waits for its response."""
        return any(request.name in names for request in self._unanswered)

    def close(self) -> None:
        """Cancel all requests, and send no further ones."""
        self._is_closed = True
        self._unanswered.clear()
        self._network.connections.pop(self, None)

    def sever(self) -> None:
        """Break the connection. The client notices it a little later."""
        self._socket += 1
        if self in self._network.connections:
            del self._network.connections[self]
            self.process.call_later(self._network.draw_latency_s(), self._notice_disconnect)

    def awaits(self, reply: Reply[Any]) -> bool:
        """Return whether the client would accept this reply."""
        return reply.socket == self._socket and reply.request in self._unanswered

    def respond(self, reply: Reply[Any], callback: Callable[[T], object], value: T) -> None:
        """Send the broker's response to the client."""
        if not self.awaits(reply):
            return
        if reply.fate is Fate.RESPONSE_LOST:
            self._scheduler.count("kafka.response_lost")
            self.sever()
            return
        now = self._scheduler.now
        arrival_s = max(now + self._network.draw_latency_s(), self._last_response_s + _ORDER_S)
        self._last_response_s = arrival_s
        self.process.call_later(arrival_s - now, self._receive, reply, callback, value)

    def _receive(self, reply: Reply[Any], callback: Callable[[T], object], value: T) -> None:
        if self.awaits(reply):
            del self._unanswered[reply.request]
            callback(value)

    def _transmit(self, request: Request[Any]) -> None:
        if self not in self._network.connections:
            return  # The connection is broken, and the client has not noticed it yet.
        now = self._scheduler.now
        arrival_s = max(now + self._network.draw_latency_s(), self._last_request_s + _ORDER_S)
        self._last_request_s = arrival_s
        fate = self._network.draw_fate(self.process, request.name)
        reply = Reply(self, request, self._socket, fate)
        self._scheduler.call_later(arrival_s - now, self._arrive, reply)
        for listener in self._network.on_request:
            listener(self.process, request.name)

    def _arrive(self, reply: Reply[Any]) -> None:
        if reply.socket != self._socket:
            return
        if reply.fate is Fate.REQUEST_LOST:
            self._scheduler.count("kafka.request_lost")
            self.sever()
        elif reply.fate is Fate.REQUEST_LATE:
            self.sever()
            lateness_s = self._network.random.choice(self._network.lateness_s)
            self._scheduler.call_later(lateness_s, self._arrive_late, reply)
        else:
            _handle(reply)

    def _arrive_late(self, reply: Reply[Any]) -> None:
        if self._network.broker_started_s is not None:
            self._scheduler.count("kafka.late_duplicate")
            self._scheduler.trace("kafka.late_duplicate", self.process.name, reply.request.name)
            _handle(reply)

    def _notice_disconnect(self) -> None:
        if self._is_closed:
            return
        self.is_up, self._is_connecting = False, True
        self._on_failure(self)
        for request in [each for each in self._unanswered if not each.is_retriable]:
            del self._unanswered[request]
            request.on_error(KafkaError._TRANSPORT)
        self._reconnect_later()

    def _reconnect_later(self) -> None:
        backoff_s = min(_RECONNECT_S * 2 ** min(self.failed_attempts, 10), _RECONNECT_S_MAX)
        self.process.call_later(backoff_s * self._network.random.uniform(0.2, 1.2), self._connect)

    def _connect(self) -> None:
        if self._is_closed:
            return
        if not self._network.is_reachable(self.process):
            self.failed_attempts += 1
            self._on_failure(self)
            self._reconnect_later()
            return
        self.is_up, self._is_connecting, self.failed_attempts = True, False, 0
        self._network.connections[self] = None
        for request in self._unanswered:
            self._transmit(request)


def _handle(reply: Reply[Any]) -> None:
    try:
        reply.request.handle(reply)
    except BrokerError as error:
        reply.fail(error.code)
