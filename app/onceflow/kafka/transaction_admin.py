"""Kafka's admin requests for transactions (KIP-664), which librdkafka does not implement.

aiokafka opens and authenticates the connections. It does not know these requests either, so their
formats are defined here, as is the format of the records in ``__transaction_state``.
"""

# pyright: reportMissingTypeStubs=false

from __future__ import annotations

import inspect
import re
import struct
from collections.abc import Collection
from io import BytesIO
from typing import Any, Final, NamedTuple

import aiokafka.conn
import aiokafka.errors
from aiokafka.protocol.types import (
    Array,
    Boolean,
    CompactArray,
    CompactString,
    Int8,
    Int16,
    Int32,
    Int64,
    Schema,
    String,
    TaggedFields,
)
from confluent_kafka import KafkaError

from onceflow.errors import ConfigError, Unreachable
from onceflow.ids import ListenerAddress, Partition
from onceflow.kafka.aiokafka_security_options import build_aiokafka_options
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.errors import classify_error
from onceflow.public_names import repr_error


class ProducerWithOpenTxn(NamedTuple):
    """A producer that has an open transaction in a partition, according to the partition leader."""

    partition: Partition
    broker: ListenerAddress
    producer_id: int
    producer_epoch: int
    coordinator_epoch: int
    first_offset: int


class CurrentTransactionInfo(NamedTuple):
    """A transactional id and the partitions in its current transaction.

    ``partitions`` is empty once the transaction is complete.
    """

    transactional_id: str
    partitions: frozenset[Partition]


def _message_schema(**fields: Any) -> Schema:
    return Schema(*fields.items(), ("tags", TaggedFields))


def _array_schema(**fields: Any) -> CompactArray:
    return CompactArray(*fields.items(), ("tags", TaggedFields))


_TEXT: Final = CompactString("utf-8")
_TOPICS: Final = _array_schema(name=_TEXT, partitions=CompactArray(Int32))


def _parse_partitions(topics: Any) -> frozenset[Partition]:
    return frozenset(Partition(name, n) for name, numbers, *_ in topics or () for n in numbers)


class _KafkaApiSpec(NamedTuple):
    name: str
    key: int
    version: int
    request: Schema
    response: Schema


_PRODUCERS: Final = _array_schema(
    id=Int64, epoch=Int32, sequence=Int32, timestamp=Int64, coordinator_epoch=Int32, offset=Int64
)
_DESCRIBE_PRODUCERS: Final = _KafkaApiSpec(
    "DescribeProducers",
    key=61,
    version=0,
    request=_message_schema(topics=_TOPICS),
    response=_message_schema(
        throttle_ms=Int32,
        topics=_array_schema(
            name=_TEXT,
            partitions=_array_schema(
                number=Int32, error=Int16, message=_TEXT, producers=_PRODUCERS
            ),
        ),
    ),
)
_LIST_TRANSACTIONS: Final = _KafkaApiSpec(
    "ListTransactions",
    key=66,
    version=0,
    request=_message_schema(states=CompactArray(_TEXT), producer_ids=CompactArray(Int64)),
    response=_message_schema(
        throttle_ms=Int32,
        error=Int16,
        unknown_states=CompactArray(_TEXT),
        transactions=_array_schema(id=_TEXT, producer_id=Int64, state=_TEXT),
    ),
)
_DESCRIBE_TRANSACTIONS: Final = _KafkaApiSpec(
    "DescribeTransactions",
    key=65,
    version=0,
    request=_message_schema(ids=CompactArray(_TEXT)),
    response=_message_schema(
        throttle_ms=Int32,
        transactions=_array_schema(
            error=Int16,
            id=_TEXT,
            state=_TEXT,
            timeout_ms=Int32,
            start_ms=Int64,
            producer_id=Int64,
            producer_epoch=Int16,
            topics=_TOPICS,
        ),
    ),
)
_WRITE_TXN_MARKERS: Final = _KafkaApiSpec(
    "WriteTxnMarkers",
    key=27,
    version=1,
    request=_message_schema(
        markers=_array_schema(
            id=Int64, epoch=Int16, is_commit=Boolean, topics=_TOPICS, coordinator_epoch=Int32
        )
    ),
    response=_message_schema(
        markers=_array_schema(
            id=Int64,
            topics=_array_schema(name=_TEXT, partitions=_array_schema(number=Int32, error=Int16)),
        )
    ),
)


_REQUEST_HEADER: Final = Schema(
    ("key", Int16), ("version", Int16), ("correlation_id", Int32), ("client_id", String("utf-8"))
)
_API_VERSIONS_KEY: Final = 18
_API_VERSIONS: Final = Schema(
    ("error", Int16), ("apis", Array(("key", Int16), ("lowest", Int16), ("highest", Int16)))
)


class TransactionAdmin:
    """A client for Kafka's admin requests that inspect and end transactions.

    It connects to each broker on first use. Use it from one asyncio task at a time, and close it
    afterwards.
    """

    def __init__(self, config: ClientConfig) -> None:
        self._options = build_aiokafka_options(config)
        if "version_hint" in inspect.signature(aiokafka.conn.AIOKafkaConnection).parameters:
            # Before 0.13, aiokafka needs this to negotiate the version of the SASL handshake.
            self._options["version_hint"] = (3, 0, 0)
        self._connections: dict[ListenerAddress, Any] = {}
        self._versions: dict[ListenerAddress, dict[int, range]] = {}

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()

    async def fetch_open_producers(
        self, partition: Partition, broker: ListenerAddress
    ) -> list[ProducerWithOpenTxn]:
        """Ask a partition's leader which producers have an open transaction there."""
        _, topics, _ = await self._send_request(
            broker, _DESCRIBE_PRODUCERS, _encode_topics_field(partition)
        )
        [(_, [(_, error, _, producers, _)], _)] = topics
        if error == KafkaError.TOPIC_AUTHORIZATION_FAILED:
            raise ConfigError(
                f"An open transaction blocks the topic {partition.topic}. Finding out whether it "
                f"is hanging needs the Read ACL on {partition.topic}."
            )
        _raise_for_error_code(error, _DESCRIBE_PRODUCERS)
        return [
            ProducerWithOpenTxn(
                partition, broker, producer_id, producer_epoch, coordinator_epoch, offset
            )
            for producer_id, producer_epoch, _, _, coordinator_epoch, offset, _ in producers
            if offset >= 0
        ]

    async def fetch_transactions(
        self, broker: ListenerAddress, producer_ids: Collection[int], ids: re.Pattern[str]
    ) -> dict[int, CurrentTransactionInfo]:
        """Return the current transaction of each given producer id, as ``broker`` knows it.

        A broker knows only the transactions that it coordinates. Transactional ids that do not
        match ``ids`` are skipped.
        """
        _, error, _, listed, _ = await self._send_request(
            broker, _LIST_TRANSACTIONS, [], [*producer_ids]
        )
        _raise_for_error_code(error, _LIST_TRANSACTIONS)
        names = [name for name, *_ in listed if ids.fullmatch(name)]
        if not names:
            return {}
        _, described, _ = await self._send_request(broker, _DESCRIBE_TRANSACTIONS, names)
        found: dict[int, CurrentTransactionInfo] = {}
        for error, name, _, _, _, producer_id, _, topics, _ in described:
            _raise_for_error_code(error, _DESCRIBE_TRANSACTIONS)
            found[producer_id] = CurrentTransactionInfo(name, _parse_partitions(topics))
        return found

    async def write_transaction_marker(
        self, producer: ProducerWithOpenTxn, *, is_commit: bool
    ) -> None:
        """Commit or abort a producer's open transaction in one partition."""
        marker = (
            *(producer.producer_id, producer.producer_epoch, is_commit),
            *(_encode_topics_field(producer.partition), max(0, producer.coordinator_epoch)),
            dict[int, bytes](),
        )
        markers, _ = await self._send_request(producer.broker, _WRITE_TXN_MARKERS, [marker])
        [(_, [(_, [(_, error, _)], _)], _)] = markers
        if error == KafkaError.CLUSTER_AUTHORIZATION_FAILED:
            raise ConfigError(
                f"A hanging transaction blocks the topic {producer.partition.topic}. Completing "
                "it needs the Alter or ClusterAction ACL on the cluster."
            )
        _raise_for_error_code(error, _WRITE_TXN_MARKERS)

    async def _send_request(
        self, broker: ListenerAddress, api: _KafkaApiSpec, *fields: object
    ) -> Any:
        try:
            if broker not in self._connections:
                await self._connect(broker)
            if api.version not in self._versions[broker].get(api.key, ()):
                raise ConfigError(
                    f"This Kafka service does not support the {api.name} request, so onceflow "
                    "cannot repair hanging transactions on it."
                )
            # In these versions, both headers and both bodies end with tagged fields.
            body = TaggedFields.encode({}) + api.request.encode((*fields, dict[int, bytes]()))
            response = await self._exchange_frames(broker, api.key, api.version, body)
        except (aiokafka.errors.KafkaError, OSError) as error:
            raise Unreachable(
                f"The {api.name} request to {broker.host}:{broker.port} failed: {repr_error(error)}"
            ) from error
        TaggedFields.decode(response)
        return api.response.decode(response)

    async def _connect(self, broker: ListenerAddress) -> None:
        self._connections[broker] = await aiokafka.conn.create_conn(*broker, **self._options)  # pyright: ignore[reportUnknownMemberType]
        found: Any = _API_VERSIONS.decode(
            await self._exchange_frames(broker, _API_VERSIONS_KEY, 0, b"")
        )
        self._versions[broker] = {key: range(low, high + 1) for key, low, high in found[1]}

    async def _exchange_frames(
        self, broker: ListenerAddress, key: int, version: int, body: bytes
    ) -> BytesIO:
        """Send a request; return its response, without the correlation id."""
        header = _REQUEST_HEADER.encode((key, version, 0, self._options["client_id"]))
        # This method exchanges raw frames. The interface of `send` differs between releases.
        response = await self._connections[broker]._send_sasl_token(header + body)
        return BytesIO(response[4:])


def _encode_topics_field(partition: Partition) -> list[tuple[str, list[int], dict[int, bytes]]]:
    return [(partition.topic, [partition.number], {})]


def _raise_for_error_code(error: int, api: _KafkaApiSpec) -> None:
    if error:
        raise classify_error(KafkaError(error), api.name)


class TransactionLogRecord(NamedTuple):
    """A record of ``__transaction_state``."""

    producer_id: int
    state: int
    partitions: frozenset[Partition]


_LOGGED: Final = (("id", Int64), ("epoch", Int16), ("timeout_ms", Int32), ("state", Int8))
_LOG_FORMATS: Final = {
    b"\0\0": Schema(
        *_LOGGED, ("topics", Array(("name", String("utf-8")), ("partitions", Array(Int32))))
    ),
    b"\0\1": Schema(*_LOGGED, ("topics", _TOPICS)),
}
"""The schemas of the record values in ``__transaction_state``, by format version.

The version is two bytes long. A schema covers only the leading fields of a value.
"""


def parse_txn_log_record(value: bytes) -> TransactionLogRecord:
    """Decode the value of a record of ``__transaction_state``."""
    try:
        fields: Any = _LOG_FORMATS[value[:2]].decode(BytesIO(value[2:]))
        producer_id, _, _, state, topics = fields
        return TransactionLogRecord(producer_id, state, _parse_partitions(topics))
    except (KeyError, ValueError, TypeError, struct.error) as error:
        raise ConfigError(
            "This version of onceflow does not support the format of the brokers' transaction log "
            "(__transaction_state), so it did not end any hanging transactions. Upgrade onceflow."
        ) from error
