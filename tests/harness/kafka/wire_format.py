"""As much of Kafka's wire format as a proxy needs: request headers, and responses with addresses.

Requests are read, never changed, but for the correlation id of a copy. Broker addresses in
responses are rewritten, so that clients stay on the proxy. Two API versions are capped in
ApiVersions (Produce 9, Fetch 15), because later ones carry addresses of new leaders in tagged
fields.

Source: https://kafka.apache.org/protocol, and the message definitions in
``clients/src/main/resources/common/message`` of Apache Kafka. Names of fields are theirs.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple


class Api(IntEnum):
    PRODUCE = 0
    FETCH = 1
    LIST_OFFSETS = 2
    METADATA = 3
    OFFSET_COMMIT = 8
    OFFSET_FETCH = 9
    FIND_COORDINATOR = 10
    JOIN_GROUP = 11
    HEARTBEAT = 12
    LEAVE_GROUP = 13
    SYNC_GROUP = 14
    API_VERSIONS = 18
    INIT_PRODUCER_ID = 22
    ADD_PARTITIONS_TO_TXN = 24
    ADD_OFFSETS_TO_TXN = 25
    END_TXN = 26
    TXN_OFFSET_COMMIT = 28
    DESCRIBE_CONFIGS = 32
    DESCRIBE_CLUSTER = 60
    CONSUMER_GROUP_HEARTBEAT = 68


FLEXIBLE_FROM = {
    Api.PRODUCE: 9,
    Api.METADATA: 9,
    Api.FIND_COORDINATOR: 3,
    Api.API_VERSIONS: 3,
    Api.INIT_PRODUCER_ID: 2,
    Api.ADD_PARTITIONS_TO_TXN: 3,
    Api.ADD_OFFSETS_TO_TXN: 3,
    Api.END_TXN: 3,
    Api.TXN_OFFSET_COMMIT: 3,
    Api.DESCRIBE_CLUSTER: 0,
}
"""First version with compact strings and tagged fields, of the messages that are read here."""

VERSION_CAPS = {Api.PRODUCE: 9, Api.FETCH: 15}

WITH_TRANSACTIONAL_ID = {
    Api.PRODUCE,
    Api.INIT_PRODUCER_ID,
    Api.ADD_PARTITIONS_TO_TXN,
    Api.ADD_OFFSETS_TO_TXN,
    Api.END_TXN,
    Api.TXN_OFFSET_COMMIT,
}
"""Requests whose body begins with a transactional id, in every version that clients send."""

WITH_ADDRESSES = {Api.METADATA, Api.FIND_COORDINATOR, Api.DESCRIBE_CLUSTER, Api.API_VERSIONS}


class Address(NamedTuple):
    host: str
    port: int


@dataclass(frozen=True, slots=True)
class Request:
    """A request's header and the body fields rules match; ``frame`` lacks the length prefix."""

    api: int
    version: int
    correlation_id: int
    client_id: str
    frame: bytes = field(repr=False)
    transactional_id: str | None = None
    producer_epoch: int | None = None
    is_commit: bool | None = None
    """For an EndTxn: True commits, False aborts."""
    expects_response: bool = True


class Reader:
    """Reads fields from the front of a message."""

    def __init__(self, data: bytes, *, flexible: bool = False) -> None:
        self.data = data
        self.at = 0
        self.flexible = flexible

    def number(self, form: str) -> int:
        (value,) = struct.unpack_from(f">{form}", self.data, self.at)
        self.at += struct.calcsize(f">{form}")
        return value

    def varint(self) -> int:
        value = shift = 0
        while True:
            byte = self.data[self.at]
            self.at += 1
            value |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                return value

    def string(self) -> str | None:
        length = self.varint() - 1 if self.flexible else self.number("h")
        if length < 0:
            return None
        self.at += length
        return self.data[self.at - length : self.at].decode()

    def array_length(self) -> int:
        return self.varint() - 1 if self.flexible else self.number("i")

    def tags(self) -> None:
        if self.flexible:
            for _ in range(self.varint()):
                self.varint()
                size = self.varint()
                self.at += size

    def rest(self) -> bytes:
        return self.data[self.at :]


class Writer:
    """Writes fields, to replace those that were read."""

    def __init__(self, *, flexible: bool) -> None:
        self.data = bytearray()
        self.flexible = flexible

    def number(self, form: str, value: int) -> None:
        self.data += struct.pack(f">{form}", value)

    def varint(self, value: int) -> None:
        while value >= 0x80:
            self.data.append(value & 0x7F | 0x80)
            value >>= 7
        self.data.append(value)

    def string(self, value: str | None) -> None:
        encoded = b"" if value is None else value.encode()
        length = -1 if value is None else len(encoded)
        self.varint(length + 1) if self.flexible else self.number("h", length)
        self.data += encoded

    def array_length(self, value: int) -> None:
        self.varint(value + 1) if self.flexible else self.number("i", value)


def is_flexible(api: int, version: int) -> bool:
    return version >= FLEXIBLE_FROM.get(api, 1 << 15)


def parse_request(frame: bytes) -> Request:
    """Read a request. Of unknown messages only the header is read, which all share."""
    reader = Reader(frame)
    api, version = reader.number("h"), reader.number("h")
    correlation_id, client_id = reader.number("i"), reader.string() or ""
    request = Request(api, version, correlation_id, client_id, frame)
    if api not in WITH_TRANSACTIONAL_ID:
        return request
    reader.flexible = is_flexible(api, version)
    reader.tags()
    transactional_id = reader.string()
    producer_epoch = is_commit = None
    expects_response = True
    if api == Api.END_TXN:
        reader.number("q")
        producer_epoch, is_commit = reader.number("h"), bool(reader.number("b"))
    elif api == Api.PRODUCE:
        expects_response = reader.number("h") != 0
    return Request(
        api,
        version,
        correlation_id,
        client_id,
        frame,
        transactional_id,
        producer_epoch,
        is_commit,
        expects_response,
    )


def with_correlation_id(frame: bytes, correlation_id: int) -> bytes:
    return frame[:4] + struct.pack(">i", correlation_id) + frame[8:]


def error_code(request: Request, response: bytes) -> int:
    """Error code of the answer to an EndTxn, AddOffsetsToTxn or InitProducerId."""
    assert request.api in {Api.END_TXN, Api.ADD_OFFSETS_TO_TXN, Api.INIT_PRODUCER_ID}
    reader = _after_header(request, response)
    reader.number("i")
    return reader.number("h")


def addresses(request: Request, response: bytes) -> list[Address]:
    """Return the broker addresses in a response, in order, without placeholders (port -1)."""
    found: list[Address] = []

    def note(address: Address) -> Address:
        found.append(address)
        return address

    _REWRITERS[Api(request.api)](request, response, note)
    return [address for address in found if address.port > 0]


def with_addresses(
    request: Request, response: bytes, replacements: dict[Address, Address]
) -> bytes:
    """Replace the addresses that a response names, and cap versions in ApiVersions."""
    return _REWRITERS[Api(request.api)](
        request, response, lambda address: replacements.get(address, address)
    )


def with_unknown_topic(request: Request) -> bytes:
    """Return a Produce request's frame with its topic changed to a nonexistent one."""
    assert request.version >= 9, "earlier versions have other strings"
    reader = Reader(request.frame)
    reader.at = 8
    reader.string()
    reader.flexible = True
    reader.tags()
    reader.string()
    reader.number("h")
    reader.number("i")
    reader.array_length()
    reader.varint()
    return request.frame[: reader.at] + b"-" + request.frame[reader.at + 1 :]


def with_failed_read(request: Request, response: bytes, code: int = -1) -> bytes:
    """A Fetch response whose first partition has an error, by default UNKNOWN_SERVER_ERROR.

    The error code is preceded by the correlation id and tags, throttle time, error code, session
    id, the number of topics, a topic id, the number of its partitions, and the partition's own
    number.
    """
    assert request.version >= 13, "earlier versions name topics"
    place = 4 + 1 + 4 + 2 + 4 + 1 + 16 + 1 + 4
    return response[:place] + struct.pack(">h", code) + response[place + 2 :]


def with_one_new_leader(request: Request, response: bytes, node: int, address: Address) -> bytes:
    """A Fetch response in which this broker leads none of the requested partitions.

    Only the last partition of each topic has a new leader (KIP-951).
    """
    assert request.version >= 16, "earlier versions name no endpoints"
    topics = _list_fetched_partitions(request)
    body = response[:4] + struct.pack(">BihiB", 0, 0, 0, 0, len(topics) + 1)
    for topic_id, numbers in topics.items():
        body += topic_id + bytes([len(numbers) + 1])
        for number in numbers:
            body += struct.pack(">ihqqqBiB", number, 6, -1, -1, -1, 0, -1, 1)
            leader = node if number == numbers[-1] else -1
            body += struct.pack(">BBBiiB", 1, 1, 9, leader, 0, 0)  # The tagged field CurrentLeader
        body += bytes(1)
    endpoints = Writer(flexible=True)
    endpoints.array_length(1)
    endpoints.number("i", node)
    endpoints.string(address.host)
    endpoints.data += struct.pack(">iBB", address.port, 0, 0)
    return body + bytes([1, 0, len(endpoints.data)]) + endpoints.data


def _list_fetched_partitions(request: Request) -> dict[bytes, list[int]]:
    """Return the partition numbers of a Fetch request of version 15 or later, by topic id."""
    reader, topics = Reader(request.frame), {}
    reader.at = 8
    reader.string()
    reader.flexible = True
    reader.tags()
    reader.at += 4 + 4 + 4 + 1 + 4 + 4  # From MaxWaitMs to SessionEpoch
    for _ in range(reader.array_length()):
        numbers = topics[reader.rest()[:16]] = []
        reader.at += 16
        for _ in range(reader.array_length()):
            numbers.append(reader.number("i"))
            reader.at += 4 + 8 + 4 + 8 + 4  # From CurrentLeaderEpoch to PartitionMaxBytes
            reader.tags()
        reader.tags()
    return topics


def without_brokers(request: Request, response: bytes) -> bytes:
    """A Metadata response with an empty list of brokers."""
    reader = _after_header(request, response)
    reader.number("i")
    head, writer = response[: reader.at], Writer(flexible=reader.flexible)
    for _ in range(reader.array_length()):
        reader.number("i")
        reader.string()
        reader.number("i")
        reader.string()
        reader.tags()
    writer.array_length(0)
    return head + writer.data + reader.rest()


def with_future_leader_epoch(request: Request, response: bytes) -> bytes:
    """A Metadata response in which partition 0 of each topic has a huge leader epoch."""
    return _with_partition_field(request, response, 4, 1 << 24)


def without_leader(request: Request, response: bytes) -> bytes:
    """A Metadata response in which partition 0 of each topic has no leader."""
    return _with_partition_field(request, response, 0, -1)


def _with_partition_field(request: Request, response: bytes, place: int, value: int) -> bytes:
    """Replace the number that is ``place`` bytes after the index of each partition 0."""
    assert request.version >= 10, "earlier versions have no topic ids"
    reader, changed = _after_header(request, response), bytearray(response)
    reader.number("i")
    _rewrite_brokers(reader, "s", lambda address: address)
    reader.string()
    reader.number("i")
    for _ in range(reader.array_length()):
        reader.number("h")
        reader.string()
        reader.at += 16 + 1  # TopicId, IsInternal
        for _ in range(reader.array_length()):
            reader.number("h")
            if reader.number("i") == 0:
                struct.pack_into(">i", changed, reader.at + place, value)
            reader.at += 4 + 4  # LeaderId, LeaderEpoch
            for _ in ("ReplicaNodes", "IsrNodes", "OfflineReplicas"):
                count = reader.array_length()
                reader.at += 4 * count
            reader.tags()
        reader.number("i")
        reader.tags()
    return bytes(changed)


def _after_header(request: Request, response: bytes) -> Reader:
    reader = Reader(response, flexible=is_flexible(request.api, request.version))
    reader.number("i")
    reader.tags()
    return reader


def _rewrite_address(reader: Reader, writer: Writer, swap) -> None:
    """Read a host and a port, and write their replacements."""
    host, port = reader.string(), reader.number("i")
    address = swap(Address(host or "", port))
    writer.string(address.host)
    writer.number("i", address.port)


def _rewrite_metadata(request: Request, response: bytes, swap) -> bytes:
    reader = _after_header(request, response)
    if request.version >= 3:
        reader.number("i")
    return _rewrite_brokers(reader, "" if request.version == 0 else "s", swap)


def _rewrite_brokers(reader: Reader, rest: str, swap) -> bytes:
    """Replace a broker list's addresses; ``rest`` names fields after each: rack (s), flag (b)."""
    start = reader.at
    writer = Writer(flexible=reader.flexible)
    count = reader.array_length()
    writer.array_length(count)
    for _ in range(count):
        writer.number("i", reader.number("i"))
        _rewrite_address(reader, writer, swap)
        begin = reader.at
        for form in rest:
            reader.string() if form == "s" else reader.number(form)
        reader.tags()
        writer.data += reader.data[begin : reader.at]
    return reader.data[:start] + bytes(writer.data) + reader.rest()


def _rewrite_describe_cluster(request: Request, response: bytes, swap) -> bytes:
    reader = _after_header(request, response)
    reader.number("i")
    reader.number("h")
    reader.string()
    if request.version >= 1:
        reader.number("b")
    reader.string()
    reader.number("i")
    return _rewrite_brokers(reader, "sb" if request.version >= 2 else "s", swap)


def _rewrite_find_coordinator(request: Request, response: bytes, swap) -> bytes:
    reader = _after_header(request, response)
    writer = Writer(flexible=reader.flexible)
    if request.version >= 1:
        reader.number("i")
    if request.version < 4:
        reader.number("h")
        if request.version >= 1:
            reader.string()
        reader.number("i")
        start = reader.at
        _rewrite_address(reader, writer, swap)
        return response[:start] + bytes(writer.data) + reader.rest()
    start = reader.at
    count = reader.array_length()
    writer.array_length(count)
    for _ in range(count):
        writer.string(reader.string())
        writer.number("i", reader.number("i"))
        _rewrite_address(reader, writer, swap)
        begin = reader.at
        reader.number("h")
        reader.string()
        reader.tags()
        writer.data += response[begin : reader.at]
    return response[:start] + bytes(writer.data) + reader.rest()


def _cap_api_versions(request: Request, response: bytes, _) -> bytes:
    # The header of this response has no tagged fields in any version (KIP-511).
    reader = Reader(response, flexible=is_flexible(request.api, request.version))
    reader.number("i")
    if reader.number("h") != 0:
        return response
    capped = bytearray(response)
    for _ in range(reader.array_length()):
        api, _, highest = reader.number("h"), reader.number("h"), reader.number("h")
        if highest > VERSION_CAPS.get(api, highest):
            struct.pack_into(">h", capped, reader.at - 2, VERSION_CAPS[api])
        reader.tags()
    return bytes(capped)


_REWRITERS = {
    Api.METADATA: _rewrite_metadata,
    Api.DESCRIBE_CLUSTER: _rewrite_describe_cluster,
    Api.FIND_COORDINATOR: _rewrite_find_coordinator,
    Api.API_VERSIONS: _cap_api_versions,
}
