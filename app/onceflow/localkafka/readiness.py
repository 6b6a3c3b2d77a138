"""Decides when a cluster is ready: when a transactional producer and a consumer could start.

A listening port says little about Kafka in KRaft mode: the broker may still be fenced, and the
topics behind groups and transactions are created at their first use. So a cluster is ready when
every broker lists all brokers, a group and a transaction coordinator are found, and a producer id
is given.

aiokafka's protocol classes encode the requests, which go over a plain socket so that no event loop
is needed. They are imported on first use, because every worker's supervisor imports this package.
"""

# pyright: reportMissingTypeStubs=false

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import TYPE_CHECKING, Any

from onceflow.ids import Address

if TYPE_CHECKING:
    from aiokafka.protocol.api import RequestStruct

_ANSWER_BYTES_MIN = 4
"""An answer begins with a correlation id."""

_ANSWER_BYTES_MAX = 1 << 20
"""Answers here are some hundred bytes; anything larger comes from something other than Kafka."""


class CoordinatorKind(IntEnum):
    """Whose coordinator FindCoordinator looks for, with the protocol's numbers."""

    GROUP = 0
    TRANSACTION = 1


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
    from aiokafka.protocol.metadata import MetadataRequest_v4  # noqa: PLC0415 - slow import

    request = MetadataRequest_v4(topics=[], allow_auto_topic_creation=False)
    response = _ask(address, request, timeout_s)
    brokers = {node: Address(host, port) for node, host, port, _ in response.brokers or ()}
    return Cluster(response.cluster_id or "", brokers)


def find_coordinator(
    address: Address, kind: CoordinatorKind, key: str, timeout_s: float
) -> Address:
    """Ask for the coordinator of a group or a transactional id; the first time creates its topic.

    Raises:
        ProtocolError: there is no coordinator yet.
    """
    from aiokafka.protocol.coordination import FindCoordinatorRequest_v1  # noqa: PLC0415 - slow import

    response = _ask(address, FindCoordinatorRequest_v1(key, kind), timeout_s)
    _check(response.error_code, f"the {kind.name.lower()} coordinator")
    return Address(response.host, response.port)


def init_producer_id(coordinator: Address, transactional_id: str, timeout_s: float) -> None:
    """Begin the life of a transactional producer, which fails until transactions can be written.

    Raises:
        ProtocolError: it cannot serve transactions yet.
    """
    from aiokafka.protocol.transaction import InitProducerIdRequest_v0  # noqa: PLC0415 - slow import

    request = InitProducerIdRequest_v0(
        transactional_id=transactional_id, transaction_timeout_ms=10_000
    )
    _check(_ask(coordinator, request, timeout_s).error_code, "a producer id")


def _ask(address: Address, request: RequestStruct, timeout_s: float) -> Any:
    """Send a request on a new connection, and return the decoded response."""
    header = request.build_request_header(correlation_id=1, client_id="onceflow-localkafka")
    frame = header.encode() + request.encode()
    with socket.create_connection(address, timeout=timeout_s) as connection:
        connection.sendall(len(frame).to_bytes(4) + frame)
        size = int.from_bytes(_receive(connection, 4), signed=True)
        if not _ANSWER_BYTES_MIN <= size <= _ANSWER_BYTES_MAX:
            raise ProtocolError(f"port {address.port} does not use the Kafka protocol")
        body = _receive(connection, size)[_ANSWER_BYTES_MIN:]
    try:
        return request.RESPONSE_TYPE.decode(body)
    except ValueError as error:
        raise ProtocolError(
            "the response is truncated; check that this port belongs to a Kafka broker"
        ) from error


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
