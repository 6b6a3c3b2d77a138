"""Converts polled Kafka messages into column-oriented batches (`RecordRun`).

A batch holds consecutive records of one partition. It is built on the poll thread, and is then used
by the event loop. It holds no client objects, so tests can build batches directly.

``build_record_runs`` is the hot path of the poll thread, at about 0.4 us per record. It reads each
field with ``map`` and an unbound method of ``confluent_kafka.Message``, which is the cheapest way
to loop in C.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import groupby
from operator import ge
from types import MappingProxyType
from typing import Final, NamedTuple, cast

import msgspec
from confluent_kafka import Message

from onceflow.ids import Partition

type Headers = "list[tuple[str, bytes | None]]"

_ALL_TIMED: Final[Mapping[int, Exception]] = MappingProxyType({})


@dataclass(slots=True, eq=False, repr=False)
class RecordRun:
    """A non-empty batch of consecutive records of one partition, with one list per field.

    All lists have the same length. Offsets increase but may have gaps, because transaction markers
    and compacted records also take offsets (confluent-kafka-python #1706).

    Attributes:
        keys: the raw keys; None for a record without a key.
        values: the raw values; None is a tombstone.
        kafka_timestamps: each record's create time or log append time, in Unix milliseconds.
            Kafka's retention, seeks by time and the time lag use these timestamps.
        headers: each record's headers, or None for a record without headers. The whole attribute is
            None if no record has headers.
        size_bytes: the total size of the keys, values and headers, which is used for backpressure.
        fetch: the partition's fetch generation when the batch was read. A seek changes the
            generation, and a batch of an older generation must be dropped.
        event_times: each record's event time in Unix milliseconds, for windows and joins. This is
            the list ``kafka_timestamps``, unless event times are extracted from values or headers.
        untimed: the records whose event time could not be extracted, as a map from offset to
            error. Slices of a batch share the map, so it may list offsets outside this batch.
        arrived_s: the monotonic time at which the records were queued.
        merge_times: the times by which the records are merged with other inputs, once computed.
        sort_keys, log_offsets: each record's sort key and its offset in Kafka, if the partition is
            sorted. ``offsets`` then has the records' positions in the sorted order.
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
    arrived_s: float = field(init=False, default=0.0)
    merge_times: list[int] | None = field(init=False, default=None)
    sort_keys: list[bytes] | None = field(init=False, default=None)
    log_offsets: list[int] | None = field(init=False, default=None)

    def __post_init__(self) -> None:
        """Set the derived fields: topic name, partition number and default event times."""
        self.topic, self.number = self.partition
        self.event_times, self.untimed = self.kafka_timestamps, _ALL_TIMED

    def get_log_offset(self, index: int) -> int:
        """Return the offset that a record has in Kafka, which never changes."""
        return (self.log_offsets or self.offsets)[index]

    def __len__(self) -> int:
        return len(self.offsets)

    def __repr__(self) -> str:
        span = f"{self.offsets[0]}..{self.offsets[-1]}" if self.offsets else "empty"
        return f"<Run {self.topic}[{self.number}] {span} n={len(self)} fetch={self.fetch}>"


UNREADABLE_NAME = "\ufffd"
"""The placeholder for a header name that is not valid UTF-8. Kafka allows such names."""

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
    """Convert consecutive messages of one partition into a columnar `RecordRun`.

    ``fetch`` is a number that changes with each seek (the fetch generation). The batch is tagged
    with it, so that batches from before a seek can be dropped.
    """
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
    keys: Sequence[bytes | None],
    values: Sequence[bytes | None],
    headers: list[Headers | None] | None = None,
) -> int:
    size_bytes = sum(map(len, filter(None, values))) + sum(map(len, filter(None, keys)))
    if headers is not None:
        size_bytes += sum([len(value) for each in headers if each for _, value in each if value])
    return size_bytes


def _read_non_utf8_headers(message: Message) -> Headers | None:
    """Return a message's headers, with `UNREADABLE_NAME` for each non-UTF-8 name."""
    # For a non-UTF-8 name, confluent_kafka raises on the first call. The second call succeeds.
    try:
        found = _headers(message)
    except SystemError:
        found = _headers(message)
    # Such a name is a null pointer. Reading it would crash the process, so read only the value.
    return found and [
        (UNREADABLE_NAME, each[1]) if repr(each).startswith("(<NULL>") else each for each in found
    ]


def build_record_runs(
    partition: Partition, messages: list[Message], fetch: int, records_max: int
) -> list[RecordRun]:
    """Convert one partition's messages to batches of at most ``records_max`` records.

    ``fetch`` is a number that changes with each seek (the fetch generation). The batches are tagged
    with it, so that batches from before a seek can be dropped.
    """
    if len(messages) <= records_max:
        return [build_record_run(partition, messages, fetch)]
    return [
        build_record_run(partition, messages[start : start + records_max], fetch)
        for start in range(0, len(messages), records_max)
    ]


def has_rewind(runs: Sequence[RecordRun], position: int) -> bool:
    """Return whether any record of one partition's ``runs`` repeats or precedes an earlier offset.

    ``position`` is the offset after the records that came before ``runs``.
    """
    for run in runs:
        offsets = run.offsets
        if offsets[0] < position or any(map(ge, offsets, offsets[1:])):
            return True
        position = offsets[-1] + 1
    return False


def hash_content(key: bytes | None, value: bytes | None) -> str:
    return blake2b(msgspec.msgpack.encode([key, value]), digest_size=8).hexdigest()
