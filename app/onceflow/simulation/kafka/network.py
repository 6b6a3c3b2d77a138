"""Connections between the clients and the broker, with their latencies and faults.

A connection behaves like TCP: it delivers in order, and it loses a message only by breaking. The
client then reconnects and resends its pending requests, so the broker may see them twice.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

from confluent_kafka import KafkaError

from onceflow.ids import Partition
from onceflow.simulation.scheduler import Scheduler, SimulatedProcess

_RECONNECT_S: Final = 0.1
"""The initial reconnect backoff: librdkafka's ``reconnect.backoff.ms``."""

_RECONNECT_S_MAX: Final = 1.0
"""The maximum reconnect backoff: ``reconnect.backoff.max.ms`` as onceflow sets it."""

_ORDER_S: Final = 1e-6
"""The minimum time between the arrivals of two messages on one connection.

This gap keeps the messages in order.
"""


class Fate(Enum):
    """The ways in which a simulated network fault can affect a request.

    In each case, the connection also breaks.
    """

    REQUEST_LOST = "request_lost"
    RESPONSE_LOST = "response_lost"
    REQUEST_LATE = "request_late"
    """The request is delayed and the connection breaks, so the client sends it again.

    The delayed original still reaches the broker later.
    """


class BrokerError(Exception):
    """The broker's rejection of a request, with an error code of Kafka's protocol."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


class Network:
    """The simulated network between clients and broker, with its latencies and faults.

    Test scenarios may change the attributes at any time.

    Attributes:
        latency_s: The possible one-way latencies. One is chosen at random for each message.
        lateness_s: The possible delays of a request that has the fault ``Fate.REQUEST_LATE``.
        loss: The probability that a request or its response is lost.
        broker_started_s: The time at which the broker last started, or None while it is stopped.
        session_s_max: An upper limit on the session timeout of all consumer group members.
        fetch_records_max: For each throttled topic, how many records a fetch returns per partition.
        stalled_partitions: The partitions for which a fetch returns the lag, but no records.
        unstalled_processes: The processes that get the records of stalled partitions too.
        on_request: Callbacks that run when a request is sent. They receive the sending process and
            the request's API name.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self.latency_s: tuple[float, ...] = (0.0003, 0.001, 0.003)
        self.lateness_s: tuple[float, ...] = (0.02, 0.15, 0.3, 1.0, 3.0)
        self.loss = 0.0
        self.broker_started_s: float | None = 0.0
        self.scheduler = scheduler
        self.random = scheduler.get_random("kafka.network")
        self.connections: dict[Connection, None] = {}
        self.session_s_max = float("inf")
        self.fetch_records_max: dict[str, int] = {}
        self.stalled_partitions: set[Partition] = set()
        self.unstalled_processes: set[SimulatedProcess] = set()
        self.on_request: list[Callable[[SimulatedProcess, str], None]] = []
        self._isolated: list[SimulatedProcess] = []
        self._fates: dict[tuple[SimulatedProcess, str], list[Fate]] = {}
        self._permanent_fates: dict[tuple[SimulatedProcess, str], Fate | None] = {}

    def stop_broker(self) -> None:
        """Break all connections and reject new ones. The broker keeps its state."""
        self.broker_started_s = None
        for connection in list(self.connections):
            connection.break_connection()

    def start_broker(self) -> None:
        """End a simulated broker outage, so that clients can connect again."""
        if self.broker_started_s is None:
            self.broker_started_s = self.scheduler.now

    def isolate(self, process: SimulatedProcess) -> None:
        """Cut a process off from the broker until `heal` is called.

        The process's connections break, and its attempts to reconnect fail.
        """
        self._isolated.append(process)
        for connection in list(self.connections):
            if connection.process is process:
                connection.break_connection()

    def heal(self, process: SimulatedProcess) -> None:
        """Let an isolated process connect again."""
        self._isolated = [each for each in self._isolated if each is not process]

    def disturb_next(self, process: SimulatedProcess, request: str, fate: Fate) -> None:
        """Apply the network fault ``fate`` to the next matching request of a process.

        ``request`` is the API name to match, such as ``EndTxn``.
        """
        self._fates.setdefault((process, request), []).append(fate)

    def disturb_all(self, process: SimulatedProcess, request: str, fate: Fate | None) -> None:
        """Apply the network fault ``fate`` to every matching request of a process.

        ``request`` is the API name to match, such as ``EndTxn``. Pass ``fate=None`` to end the
        fault.
        """
        self._permanent_fates[process, request] = fate

    def is_reachable(self, process: SimulatedProcess) -> bool:
        """Return whether a process can connect to the broker."""
        return self.broker_started_s is not None and process not in self._isolated

    def draw_latency_s(self) -> float:
        """Return the one-way latency of the next message."""
        return self.latency_s[int(self.random.random() * len(self.latency_s))]

    def draw_fate(self, process: SimulatedProcess, request: str) -> Fate | None:
        """Choose the network fault for an outgoing request; return None for no fault."""
        if self._fates and (fates := self._fates.get((process, request))):
            return fates.pop(0)
        if self._permanent_fates and (fate := self._permanent_fates.get((process, request))):
            return fate
        if self.loss and self.random.random() < self.loss:
            return self.random.choice((Fate.REQUEST_LOST, Fate.RESPONSE_LOST))
        return None


@dataclass(slots=True, eq=False)
class Request[T]:
    """A request from a simulated client to the broker, with its handler and callbacks.

    Attributes:
        name: The API name, as in Kafka's protocol guide.
        handle: The function that processes the request on the broker. It replies immediately or
            later, or raises ``BrokerError``.
        on_response: The client's callback for a successful response.
        on_error: The client's callback for a failure. It receives the error code.
        is_retriable: Whether the client resends the request after the connection breaks. If False,
            the request fails with ``_TRANSPORT`` instead.
    """

    name: str
    handle: Callable[[ReplyHandle[T]], None]
    on_response: Callable[[T], object]
    on_error: Callable[[int], object]
    is_retriable: bool = True


def create_immediate_reply_handler[T](
    function: Callable[..., T], *arguments: object
) -> Callable[[ReplyHandle[T]], None]:
    """Return a request handler that calls ``function`` and replies with its result."""
    return lambda reply: reply.send(function(*arguments))


@dataclass(slots=True, eq=False)
class ReplyHandle[T]:
    """Lets the broker respond to a request.

    A request that the client resends gets a new handle each time.
    """

    connection: Connection
    request: Request[T]
    socket: int
    fate: Fate | None

    @property
    def is_awaited(self) -> bool:
        """Whether the client still waits for this response."""
        return self.connection.is_awaiting_reply(self)

    def send(self, response: T) -> None:
        """Respond with a result."""
        self.connection.respond(self, self.request.on_response, response)

    def fail(self, code: int) -> None:
        """Respond with an error code."""
        self.connection.respond(self, self.request.on_error, code)


class Connection:
    """A simulated connection from a client to the broker. The first request opens it.

    ``on_failure`` is called when the connection breaks, and after each failed attempt to connect.

    Attributes:
        is_up: whether the client considers the connection established.
        failed_attempts: the number of failed attempts to connect since the last success.
    """

    def __init__(
        self,
        network: Network,
        process: SimulatedProcess,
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
        self._pending_requests: dict[Request[Any], None] = {}
        # Incremented whenever the connection breaks, which invalidates all messages in flight.
        self._socket = 0
        self._is_connecting = False
        self._is_closed = False
        self._last_request_s = self._last_response_s = 0.0

    def send[T](self, request: Request[T]) -> Request[T]:
        """Send a request, as soon as the connection is established."""
        if self._is_closed:
            return request
        self._pending_requests[request] = None
        if self.is_up:
            self._transmit_request(request)
        elif not self._is_connecting:
            self._is_connecting = True
            self.process.call_later(self._network.draw_latency_s(), self._connect)
        return request

    def cancel(self, request: Request[Any] | None) -> None:
        """Stop retrying a request and ignore its response. The broker may still carry it out."""
        if request is not None:
            self._pending_requests.pop(request, None)

    def has_pending_request(self, *names: str) -> bool:
        """Return whether a request with one of these API names is still unanswered."""
        return any(request.name in names for request in self._pending_requests)

    def close(self) -> None:
        """Cancel all requests, and send no further ones."""
        self._is_closed = True
        self._pending_requests.clear()
        self._network.connections.pop(self, None)

    def break_connection(self) -> None:
        """Break the connection. The client notices it a little later."""
        self._socket += 1
        if self in self._network.connections:
            del self._network.connections[self]
            self.process.call_later(self._network.draw_latency_s(), self._handle_disconnect)

    def is_awaiting_reply(self, reply: ReplyHandle[Any]) -> bool:
        """Return whether the client is still waiting for this reply from the broker.

        The result is False if the connection has broken since the request was sent.
        """
        return reply.socket == self._socket and reply.request in self._pending_requests

    def respond[T](
        self, reply: ReplyHandle[Any], callback: Callable[[T], object], value: T
    ) -> None:
        """Send the response ``value`` to the client's ``callback``, if the client still waits."""
        if not self.is_awaiting_reply(reply):
            return
        if reply.fate is Fate.RESPONSE_LOST:
            self._scheduler.count_path("kafka.response_lost")
            self.break_connection()
            return
        now = self._scheduler.now
        arrival_s = max(now + self._network.draw_latency_s(), self._last_response_s + _ORDER_S)
        self._last_response_s = arrival_s
        self.process.call_later(arrival_s - now, self._receive_response, reply, callback, value)

    def _receive_response[T](
        self, reply: ReplyHandle[Any], callback: Callable[[T], object], value: T
    ) -> None:
        if self.is_awaiting_reply(reply):
            del self._pending_requests[reply.request]
            callback(value)

    def _transmit_request(self, request: Request[Any]) -> None:
        if self not in self._network.connections:
            return  # The connection is broken, and the client has not noticed it yet.
        now = self._scheduler.now
        arrival_s = max(now + self._network.draw_latency_s(), self._last_request_s + _ORDER_S)
        self._last_request_s = arrival_s
        fate = self._network.draw_fate(self.process, request.name)
        reply = ReplyHandle(self, request, self._socket, fate)
        self._scheduler.call_later(arrival_s - now, self._deliver_request, reply)
        for listener in self._network.on_request:
            listener(self.process, request.name)

    def _deliver_request(self, reply: ReplyHandle[Any]) -> None:
        if reply.socket != self._socket:
            return
        if reply.fate is Fate.REQUEST_LOST:
            self._scheduler.count_path("kafka.request_lost")
            self.break_connection()
        elif reply.fate is Fate.REQUEST_LATE:
            self.break_connection()
            lateness_s = self._network.random.choice(self._network.lateness_s)
            self._scheduler.call_later(lateness_s, self._deliver_late_request, reply)
        else:
            _dispatch_request(reply)

    def _deliver_late_request(self, reply: ReplyHandle[Any]) -> None:
        if self._network.broker_started_s is not None:
            self._scheduler.count_path("kafka.late_duplicate")
            self._scheduler.trace("kafka.late_duplicate", self.process.name, reply.request.name)
            _dispatch_request(reply)

    def _handle_disconnect(self) -> None:
        if self._is_closed:
            return
        self.is_up, self._is_connecting = False, True
        self._on_failure(self)
        for request in [each for each in self._pending_requests if not each.is_retriable]:
            del self._pending_requests[request]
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
        for request in self._pending_requests:
            self._transmit_request(request)


def _dispatch_request(reply: ReplyHandle[Any]) -> None:
    try:
        reply.request.handle(reply)
    except BrokerError as error:
        reply.fail(error.code)
