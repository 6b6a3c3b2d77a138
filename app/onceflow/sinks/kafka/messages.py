"""The records that agents yield to a Kafka sink, and their form in the outbox topic.

A message holds one serialized record, so the target can reject each record separately. It is a
MessagePack array that begins with the format version.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from datetime import datetime
from typing import Annotated, Any, Final, NamedTuple, cast

import msgspec

from onceflow.errors import LaterVersion, SerializationError
from onceflow.sinks.row_conversion import Delete

_VERSION: Final = 1

_TIMESTAMP_S_MAX: Final = 1e11
"""A time in the year 5138. A larger number is probably in milliseconds."""


@dataclass(frozen=True, slots=True)
class KafkaRecord:
    """A value that an agent yields to a `Kafka` sink, to write a record with a key or metadata.

    Args:
        value: The record value. None writes a tombstone.
        key: The record key, which selects the partition as in Kafka's Java producer.
        headers: A dict, or a list of `(name, value)` pairs. A value is bytes, a string or None.
        timestamp: Seconds since the Unix epoch, or a `datetime` with a time zone. The default is
            the time of the delivery.
        partition: A partition number that overrides the choice by key.
    """

    value: Any
    _: KW_ONLY
    key: Any = None
    headers: Mapping[str, bytes | str | None] | Sequence[tuple[str, bytes | str | None]] | None = (
        None
    )
    timestamp: float | datetime | None = None
    partition: int | None = None


class RecordEncoders(NamedTuple):
    """The functions that serialize keys and values other than None and bytes."""

    key: Callable[[Any], bytes | None]
    value: Callable[[Any], bytes | None]


class SerializedRecord(msgspec.Struct, array_like=True, gc=False):
    """The content of an outbox message."""

    version: Annotated[int, msgspec.Meta(ge=_VERSION, le=_VERSION)]
    key: bytes | None
    value: bytes | None
    headers: list[tuple[str, bytes | None]] | None
    timestamp_ms: int | None
    partition: int | None


_DECODER: Final = msgspec.msgpack.Decoder(SerializedRecord)


def serialize_record(item: object, encoders: RecordEncoders) -> SerializedRecord:
    """Serialize a yielded value, `KafkaRecord` or `Delete`. The encoders may raise any error."""
    if not isinstance(item, KafkaRecord):
        item = KafkaRecord(None, key=item.key) if isinstance(item, Delete) else KafkaRecord(item)
        if item.key is None and item.value is None:
            raise SerializationError("a tombstone needs a key; yield Delete(key)")
    partition = item.partition
    if partition is not None and (type(partition) is not int or not 0 <= partition < 2**31):
        raise SerializationError(f"partition={partition!r} is not a partition number")
    return SerializedRecord(
        _VERSION,
        _serialize(item.key, encoders.key, "key"),
        _serialize(item.value, encoders.value, "value"),
        _serialize_headers(item.headers) if item.headers else None,
        None if item.timestamp is None else _to_milliseconds(item.timestamp),
        partition,
    )


def _serialize(data: object, encode: Callable[[Any], object], part: str) -> bytes | None:
    if data is None or isinstance(data, bytes):
        return data
    encoded = encode(data)
    if not isinstance(encoded, bytes):
        raise SerializationError(
            f"a {part} of type {type(data).__name__} does not fit the sink's {part}_type and "
            f"{part}_serializer; convert the {part}, or set {part}_serializer='json'"
        )
    return encoded


def _serialize_headers(headers: Any) -> list[tuple[str, bytes | None]]:
    pairs = cast("Any", headers.items() if isinstance(headers, Mapping) else headers)
    found: list[tuple[str, bytes | None]] = []
    for name, value in pairs:
        if not (isinstance(name, str) and isinstance(value, bytes | str | None)):
            raise SerializationError(
                f"the header {name!r} needs a string as its name, and bytes, a string or None as "
                "its value"
            )
        found.append((name, value.encode() if isinstance(value, str) else value))
    return found


def _to_milliseconds(timestamp: object) -> int:
    if isinstance(timestamp, datetime) and timestamp.tzinfo is not None:
        timestamp = timestamp.timestamp()
    if not (isinstance(timestamp, int | float) and 0 <= timestamp < _TIMESTAMP_S_MAX):
        raise SerializationError(
            f"timestamp={timestamp!r} is neither seconds since 1970 nor a datetime with a time zone"
        )
    if not (milliseconds := round(timestamp * 1000)):
        raise SerializationError(
            "the Kafka client cannot write the timestamp 0; use 0.001, or None for the time of "
            "the delivery"
        )
    return milliseconds


def choose_partition(record: SerializedRecord, outbox_number: int, count: int) -> int | None:
    """Return a record's partition in a topic with ``count`` of them, unless its key decides."""
    if record.partition is None and record.key is None:  # A random one would lose the order.
        return outbox_number % count
    return record.partition


def decode_message(message: bytes) -> SerializedRecord:
    """Return the record of an outbox message; raise `SerializationError` if it is malformed."""
    try:
        return _DECODER.decode(message)
    except (msgspec.DecodeError, UnicodeError) as error:
        if _read_version(message) > _VERSION:
            raise LaterVersion(
                "A later version of onceflow wrote a message in the outbox of a Kafka sink. The "
                "message stays there. Upgrade this worker."
            ) from error
        raise SerializationError(f"the outbox message is malformed: {error}") from error


def _read_version(message: bytes) -> int:
    try:
        first, *_ = msgspec.msgpack.decode(message, type=list[object])
    except msgspec.DecodeError, ValueError:
        return 0
    return first if isinstance(first, int) else 0
