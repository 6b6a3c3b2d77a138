"""Decides when a cluster is ready: when a transactional producer and a consumer could start.

A listening port says little about Kafka in KRaft mode: the broker may still be fenced, and the
topics behind groups and transactions are created at their first use. So a cluster is ready when
every broker lists all brokers, a group and a transaction coordinator are found, and a producer id
is given.

The requests for that are written by hand over a socket, because this room has no client library.
All are of the oldest kind of encoding (no tagged fields), which Kafka 4 still accepts: Metadata 4,
FindCoordinator 1, InitProducerId 1. Source: https://kafka.apache.org/protocol (messages by name and
version).
"""

from __future__ import annotations

import socket
import struct
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

_METADATA = 3
_FIND_COORDINATOR = 10
_INIT_PRODUCER_ID = 22

_ANSWER_BYTES_MIN = 4
"""An answer begins with a correlation id."""

_ANSWER_BYTES_MAX = 1 << 20
"""Answers here are some hundred bytes; anything larger comes from something other than Kafka."""


class CoordinatorKind(IntEnum):
    """Whose coordinator FindCoordinator looks for, with the protocol's numbers."""

    GROUP = 0
    TRANSACTION = 1


class Address(NamedTuple):
    """Host and port of a broker's listener."""

    host: str
    port: int


@dataclass(frozen=True, slots=True)
class Cluster:
    """What a broker knows about its cluster: the living brokers by id, and the cluster's id."""

    cluster_id: str
    brokers: dict[int, Address]


class ProtocolError(Exception):
    """The answer is an error of Kafka, or not Kafka's at all. Reaction: ask again, or give up."""


def metadata(address: Address, timeout_s: float) -> Cluster:
    """Ask a broker which brokers live.

    Raises:
        ProtocolError: the answer is not Kafka's.
    """
    # An empty list of topics asks for none; the last byte forbids creating any.
    answer = _ask(address, _METADATA, 4, struct.pack(">i?", 0, False), timeout_s)
    answer.int32()  # throttle time
    brokers: dict[int, Address] = {}
    for _ in range(answer.int32()):
        node = answer.int32()
        brokers[node] = Address(answer.string(), answer.int32())
        answer.string()  # rack
    return Cluster(answer.string(), brokers)


def find_coordinator(
    address: Address, kind: CoordinatorKind, key: str, timeout_s: float
) -> Address:
    """Ask for the coordinator of a group or a transactional id; the first time creates its topic.

    Raises:
        ProtocolError: there is no coordinator yet.
    """
    body = _string(key) + struct.pack(">b", kind)
    answer = _ask(address, _FIND_COORDINATOR, 1, body, timeout_s)
    answer.int32()  # throttle time
    _check(answer.int16(), f"the {kind.name.lower()} coordinator")
    answer.string()  # error message
    answer.int32()  # node
    return Address(answer.string(), answer.int32())


def init_producer_id(coordinator: Address, transactional_id: str, timeout_s: float) -> None:
    """Begin the life of a transactional producer, which fails until transactions can be written.

    Raises:
        ProtocolError: it cannot serve transactions yet.
    """
    body = _string(transactional_id) + struct.pack(">i", 10_000)
    answer = _ask(coordinator, _INIT_PRODUCER_ID, 1, body, timeout_s)
    answer.int32()  # throttle time
    _check(answer.int16(), "a producer id")


class _Answer:
    """Reads an answer's fields in their order."""

    def __init__(self, body: bytes) -> None:
        self._body = body
        self._position = 0

    def int16(self) -> int:
        return int.from_bytes(self._take(2), signed=True)

    def int32(self) -> int:
        return int.from_bytes(self._take(4), signed=True)

    def string(self) -> str:
        """A string; the null string reads as an empty one."""
        return self._take(max(0, self.int16())).decode()

    def _take(self, count: int) -> bytes:
        taken = self._body[self._position : self._position + count]
        if len(taken) < count:
            raise ProtocolError(
                "the response is truncated; check that this port belongs to a Kafka broker"
            )
        self._position += count
        return taken


def _ask(address: Address, api: int, version: int, body: bytes, timeout_s: float) -> _Answer:
    header = struct.pack(">hhi", api, version, 1) + _string("onceflow-localkafka")
    request = header + body
    with socket.create_connection(address, timeout=timeout_s) as connection:
        connection.sendall(struct.pack(">i", len(request)) + request)
        size = int.from_bytes(_receive(connection, 4), signed=True)
        if not _ANSWER_BYTES_MIN <= size <= _ANSWER_BYTES_MAX:
            raise ProtocolError(f"port {address.port} does not use the Kafka protocol")
        answer = _Answer(_receive(connection, size))
    answer.int32()  # correlation id
    return answer


def _receive(connection: socket.socket, count: int) -> bytes:
    parts: list[bytes] = []
    missing = count
    while missing:
        part = connection.recv(missing)
        if not part:
            raise ConnectionResetError("the broker closed the connection")
        parts.append(part)
        missing -= len(part)
    return b"".join(parts)


def _string(text: str) -> bytes:
    encoded = text.encode()
    return struct.pack(">h", len(encoded)) + encoded


def _check(error: int, what: str) -> None:
    if error:
        raise ProtocolError(f"the request for {what} failed with Kafka error code {error}")


_PROBE_ID = "onceflow-localkafka-probe"
"""Group and transactional id of the probes; no transaction is ever begun with it."""

_PAUSE_S = 0.1
"""Between two attempts; a broker takes two seconds to start, so this costs little."""

_ANSWER_S = 2.0
"""Bound of one request; a healthy broker answers within milliseconds."""

_PATIENCE_S = 10.0
"""How long a broker may stand still, with its machine, before it is taken for dead."""


def wait_ready(addresses: Sequence[Address], timeout_s: float, check: Callable[[], None]) -> str:
    """Wait until the brokers at ``addresses`` form a cluster that serves transactions.

    Args:
        addresses: one per broker; all of them must be listed by all.
        timeout_s: bound of the whole wait.
        check: called between attempts; raises to end the wait, as when a broker has died.

    Returns:
        The cluster's id.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            return probe(addresses)
        except (OSError, ProtocolError) as error:
            obstacle = str(error)
        check()
        if time.monotonic() > deadline:
            raise TimeoutError(obstacle)
        time.sleep(_PAUSE_S)


def probe(addresses: Sequence[Address]) -> str:
    """Ask once whether the cluster is ready; returns its id."""
    cluster_id = ""
    for address in addresses:
        cluster = metadata(address, _ANSWER_S)
        missing = set(addresses) - set(cluster.brokers.values())
        if missing:
            raise ProtocolError(
                f"the broker on port {address.port} does not list {sorted(missing)} as live"
            )
        cluster_id = cluster.cluster_id
    find_coordinator(addresses[0], CoordinatorKind.GROUP, _PROBE_ID, _ANSWER_S)
    coordinator = find_coordinator(addresses[0], CoordinatorKind.TRANSACTION, _PROBE_ID, _ANSWER_S)
    init_producer_id(coordinator, _PROBE_ID, _ANSWER_S)
    return cluster_id


def answers(address: Address) -> bool:
    """Whether a Kafka broker answers at ``address`` within `_PATIENCE_S`."""
    try:
        metadata(address, _PATIENCE_S)
    except (OSError, ProtocolError):
        return False
    return True


def lists_itself(address: Address) -> bool:
    """Whether the broker at ``address`` answers and counts itself among the living."""
    try:
        return address in metadata(address, _ANSWER_S).brokers.values()
    except (OSError, ProtocolError):
        return False
