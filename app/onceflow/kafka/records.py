"""Defines `RecordRun`: consecutive records of one partition, stored as columns.

A run is built once, is never changed afterwards, and is read by the event loop. This module must
not import confluent_kafka, so that pure code and tests can build runs directly.

``build_record_runs`` is the hot path of the poll thread: about 0.4 us per record, all of it in C
loops over methods of ``confluent_kafka.Message`` (``map`` of an unbound method is the cheapest way
to read one field of many messages). No Python statement runs per record unless a message is an
error.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import groupby
from types import MappingProxyType
from typing import Final, NamedTuple, TypeAlias, cast

from confluent_kafka import Message

from onceflow.ids import Partition

Headers: TypeAlias = "list[tuple[str, bytes | None]]"

_ALL_TIMED: Final[Mapping[int, Exception]] = MappingProxyType({})


@dataclass(slots=True, eq=False, repr=False)
class RecordRun:
    """Consecutive records of one partition, as non-empty columns of equal length.

    Offsets grow strictly but need not be contiguous: control records of transactions and compacted
    records take offsets too (confluent-kafka-python #1706).

    Attributes:
        keys: raw keys; None where the record has none.
        values: raw values; None is a tombstone.
        kafka_timestamps: create or append time as the topic has it, in milliseconds since 1970 UTC.
            Kafka's retention, seeks by time and the time lag use these.
        headers: per record its headers or None; the column is None when no record has any.
        size_bytes: bytes of keys, values and headers; counts for back-pressure.
        fetch: the fetch generation of the partition in which the run was read. A run with another
            generation than the present one was read before a seek and must be dropped.
        event_times: in milliseconds since 1970 UTC; windows and joins use these. The same list as
            ``kafka_timestamps``, unless the times are in the values or headers of the records.
        untimed: the error of each record without an event time, by offset; may cover other runs.
    """

    partition: Partition
    offsets: list[int]
    keys: list[bytes | None]
    values: list[bytes | None]
    kafka_timestamps: list[int]
    headers: list[Headers | None] | None
    size_bytes: int
    fetch: int
    event_times: list[int] = field(init=False)
    untimed: Mapping[int, Exception] = field(init=False)
    topic: str = field(init=False)
    number: int = field(init=False)

    def __post_init__(self) -> None:
        """Unpack the partition into topic and number, which are read for every record."""
        self.topic, self.number = self.partition
        self.event_times, self.untimed = self.kafka_timestamps, _ALL_TIMED

    def __len__(self) -> int:
        return len(self.offsets)

    def __repr__(self) -> str:
        span = f"{self.offsets[0]}..{self.offsets[-1]}" if self.offsets else "empty"
        return f"<Run {self.topic}[{self.number}] {span} n={len(self)} fetch={self.fetch}>"


UNREADABLE_NAME = "\ufffd"
"""The replacement for a header name that is not UTF-8; Kafka does not enforce that."""

_offset = cast("Callable[[Message], int]", Message.offset)
_key = cast("Callable[[Message], bytes | None]", Message.key)
_value = cast("Callable[[Message], bytes | None]", Message.value)
_headers = cast("Callable[[Message], Headers | None]", Message.headers)
_topic = cast("Callable[[Message], str]", Message.topic)
_number = cast("Callable[[Message], int]", Message.partition)


class PolledMessages(NamedTuple):
    """The result of one poll: its messages grouped by partition, and its errors."""

    groups: dict[Partition, list[Message]]
    errors: list[Message]


def split_by_partition(messages: list[Message]) -> PolledMessages:
    """Group the messages of one poll by partition, keeping their order within each."""
    errors: list[Message] = []
    if any(map(Message.error, messages)):
        errors = [m for m in messages if m.error() is not None]
        messages = [m for m in messages if m.error() is None]
    groups: dict[Partition, list[Message]] = {}
    # librdkafka delivers long chunks of one partition, so these loops run only a few times.
    for topic, of_topic in groupby(messages, _topic):
        for number, chunk in groupby(of_topic, _number):
            groups.setdefault(Partition(topic, number), []).extend(chunk)
    return PolledMessages(groups, errors)


def build_record_run(partition: Partition, messages: list[Message], fetch: int) -> RecordRun:
    """Convert consecutive messages of one partition into a columnar `RecordRun`."""
    keys = list(map(_key, messages))
    values = list(map(_value, messages))
    try:
        headers = list(map(_headers, messages))
    except SystemError:
        headers = list(map(_read_non_utf8_headers, messages))
    found = headers if any(headers) else None
    return RecordRun(
        partition=partition,
        offsets=list(map(_offset, messages)),
        keys=keys,
        values=values,
        kafka_timestamps=[stamp[1] for stamp in map(Message.timestamp, messages)],
        headers=found,
        size_bytes=total_size_bytes(keys, values, found),
        fetch=fetch,
    )


def total_size_bytes(
    keys: list[bytes | None],
    values: list[bytes | None],
    headers: list[Headers | None] | None = None,
) -> int:
    size_bytes = sum(map(len, filter(None, values))) + sum(map(len, filter(None, keys)))
    if headers is not None:
        size_bytes += sum([len(value) for each in headers if each for _, value in each if value])
    return size_bytes


def _read_non_utf8_headers(message: Message) -> Headers | None:
    """Return a message's headers even if the client raises on a name that is not UTF-8.

    On a second call the client returns tuples with a null pointer in place of such a name. Reading
    it would crash the process, so only the value is extracted.
    """
    try:
        found = _headers(message)
    except SystemError:
        found = _headers(message)
    return found and [
        (UNREADABLE_NAME, each[1]) if repr(each).startswith("(<NULL>") else each for each in found
    ]


def build_record_runs(
    partition: Partition, messages: list[Message], fetch: int, records_max: int
) -> list[RecordRun]:
    """Convert one partition's messages to `RecordRun` batches of ``records_max`` or fewer."""
    if len(messages) <= records_max:
        return [build_record_run(partition, messages, fetch)]
    return [
        build_record_run(partition, messages[start : start + records_max], fetch)
        for start in range(0, len(messages), records_max)
    ]
