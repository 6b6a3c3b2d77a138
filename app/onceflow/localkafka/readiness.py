"""Checks whether a local Kafka cluster is ready for transactions and consumer groups.

An open port is not enough in KRaft mode. The broker may still be fenced, and Kafka creates its
internal topics only on first use. So the cluster is ready when three conditions hold:

- Every broker lists all brokers as live.
- A group coordinator and a transaction coordinator can be found.
- The cluster issues a producer id.

The requests use a plain socket, so no event loop is needed. aiokafka's protocol classes encode
them. Those classes are imported lazily, because every worker's supervisor imports this package.
"""

# pyright: reportMissingTypeStubs=false

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import TYPE_CHECKING, Any

from onceflow.ids import ListenerAddress

if TYPE_CHECKING:
    from aiokafka.protocol.api import RequestStruct

_RESPONSE_BYTES_MIN = 4
"""Minimum size of a Kafka response: the correlation id at its start."""

_RESPONSE_BYTES_MAX = 1 << 20
"""The largest response that a readiness check accepts from a broker.

Kafka's real responses have only a few hundred bytes.
"""


class CoordinatorKind(IntEnum):
    """Whether a FindCoordinator request asks for a group or a transaction coordinator.

    The values are the key type codes of Kafka's protocol.
    """

    GROUP = 0
    TRANSACTION = 1


@dataclass(frozen=True, slots=True)
class ClusterMetadata:
    """A broker's view of its cluster: the cluster id, and the live brokers by id."""

    cluster_id: str
    brokers: dict[int, ListenerAddress]


class KafkaProbeError(Exception):
    """A readiness probe got a Kafka error code or an invalid response. It may be retried."""


def fetch_metadata(address: ListenerAddress, timeout_s: float) -> ClusterMetadata:
    """Send a Metadata request, and return the live brokers.

    Raises:
        KafkaProbeError: the response does not come from Kafka.
    """
    from aiokafka.protocol.metadata import MetadataRequest_v4  # noqa: PLC0415 - slow import

    request = MetadataRequest_v4(topics=[], allow_auto_topic_creation=False)
    response = _send_request(address, request, timeout_s)
    brokers = {node: ListenerAddress(host, port) for node, host, port, _ in response.brokers or ()}
    return ClusterMetadata(response.cluster_id or "", brokers)


def find_coordinator(
    address: ListenerAddress, kind: CoordinatorKind, key: str, timeout_s: float
) -> ListenerAddress:
    """Return the address of a group coordinator or transaction coordinator.

    On a new cluster, the first such request makes Kafka create the coordinator's internal topic
    (``__consumer_offsets`` or ``__transaction_state``).

    Raises:
        KafkaProbeError: there is no coordinator yet.
    """
    from aiokafka.protocol.coordination import FindCoordinatorRequest_v1  # noqa: PLC0415 - slow import

    response = _send_request(address, FindCoordinatorRequest_v1(key, kind), timeout_s)
    _check_error_code(response.error_code, f"the {kind.name.lower()} coordinator")
    return ListenerAddress(response.host, response.port)


def init_producer_id(coordinator: ListenerAddress, transactional_id: str, timeout_s: float) -> None:
    """Send an InitProducerId request, which fails until the cluster can serve transactions.

    Raises:
        KafkaProbeError: it cannot serve transactions yet.
    """
    from aiokafka.protocol.transaction import InitProducerIdRequest_v0  # noqa: PLC0415 - slow import

    request = InitProducerIdRequest_v0(
        transactional_id=transactional_id, transaction_timeout_ms=10_000
    )
    _check_error_code(_send_request(coordinator, request, timeout_s).error_code, "a producer id")


def _send_request(address: ListenerAddress, request: RequestStruct, timeout_s: float) -> Any:
    """Send a request on a new connection, and return the decoded response."""
    header = request.build_request_header(correlation_id=1, client_id="onceflow-localkafka")
    frame = header.encode() + request.encode()
    with socket.create_connection(address, timeout=timeout_s) as connection:
        connection.sendall(len(frame).to_bytes(4) + frame)
        size = int.from_bytes(_receive_exactly(connection, 4), signed=True)
        if not _RESPONSE_BYTES_MIN <= size <= _RESPONSE_BYTES_MAX:
            raise KafkaProbeError(f"port {address.port} does not use the Kafka protocol")
        body = _receive_exactly(connection, size)[_RESPONSE_BYTES_MIN:]
    try:
        return request.RESPONSE_TYPE.decode(body)
    except ValueError as error:
        raise KafkaProbeError(
            "the response is truncated; check that this port belongs to a Kafka broker"
        ) from error


def _receive_exactly(connection: socket.socket, count: int) -> bytes:
    parts: list[bytes] = []
    missing = count
    while missing:
        part = connection.recv(missing)
        if not part:
            raise ConnectionResetError("the broker closed the connection")
        parts.append(part)
        missing -= len(part)
    return b"".join(parts)


def _check_error_code(error: int, what: str) -> None:
    if error:
        raise KafkaProbeError(f"the request for {what} failed with Kafka error code {error}")


_PROBE_ID = "onceflow-localkafka-probe"
"""Group id and transactional id of the readiness probes, which never begin a transaction."""

_RETRY_DELAY_S = 0.1
"""Delay between two checks of whether a local Kafka cluster is ready.

It is small compared with the two seconds that a broker needs to start.
"""

_REQUEST_TIMEOUT_S = 2.0
"""Timeout of one request. A healthy broker responds within milliseconds."""

_LIVENESS_TIMEOUT_S = 10.0
"""How long to wait for a local broker to respond before it is considered dead."""


def wait_for_cluster_ready(
    addresses: Sequence[ListenerAddress], timeout_s: float, check: Callable[[], None]
) -> str:
    """Wait until the brokers at ``addresses`` form a cluster that serves transactions.

    Args:
        addresses: one address per broker; every broker must list all of them as live.
        timeout_s: the total time to wait.
        check: called between attempts; raises to end the wait, as when a broker has died.

    Returns:
        The cluster's id.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            return probe_readiness(addresses)
        except (OSError, KafkaProbeError) as error:
            obstacle = str(error)
        check()
        if time.monotonic() > deadline:
            raise TimeoutError(obstacle)
        time.sleep(_RETRY_DELAY_S)


def probe_readiness(addresses: Sequence[ListenerAddress]) -> str:
    """Check once that the cluster is ready, and return its id. Raise if it is not."""
    cluster_id = ""
    for address in addresses:
        cluster = fetch_metadata(address, _REQUEST_TIMEOUT_S)
        missing = set(addresses) - set(cluster.brokers.values())
        if missing:
            raise KafkaProbeError(
                f"the broker on port {address.port} does not list {sorted(missing)} as live"
            )
        cluster_id = cluster.cluster_id
    find_coordinator(addresses[0], CoordinatorKind.GROUP, _PROBE_ID, _REQUEST_TIMEOUT_S)
    coordinator = find_coordinator(
        addresses[0], CoordinatorKind.TRANSACTION, _PROBE_ID, _REQUEST_TIMEOUT_S
    )
    init_producer_id(coordinator, _PROBE_ID, _REQUEST_TIMEOUT_S)
    return cluster_id


def is_broker_responding(address: ListenerAddress) -> bool:
    """Return whether a Kafka broker responds at ``address`` within `_LIVENESS_TIMEOUT_S`."""
    try:
        fetch_metadata(address, _LIVENESS_TIMEOUT_S)
    except OSError, KafkaProbeError:
        return False
    return True


def has_joined_cluster(address: ListenerAddress) -> bool:
    """Return whether the broker at ``address`` responds and lists itself as a live broker."""
    try:
        return address in fetch_metadata(address, _REQUEST_TIMEOUT_S).brokers.values()
    except OSError, KafkaProbeError:
        return False
