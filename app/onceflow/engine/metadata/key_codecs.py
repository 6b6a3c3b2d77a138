"""The stored formats of metadata keys. Topic names have no spaces, but table names may."""

from __future__ import annotations

import orjson

from onceflow.decisions.dataflow import Access, WatermarkLink
from onceflow.decisions.recreated_topic_detection import RecordedTopicIdentity
from onceflow.engine.metadata.records import KeyCodec
from onceflow.engine.metadata.values import DeadLetterRange, PartitionAccess, SinkKey
from onceflow.ids import Partition


def _decode_entry(text: str, _: int) -> tuple[str, bytes]:
    key, table = text.split(" ", 1)
    return table, bytes.fromhex(key)


def _decode_access(text: str, _: int) -> tuple[PartitionAccess, str]:
    topic, access, target, processor = orjson.loads(text)
    return PartitionAccess(topic, Access(access), target), processor


def _decode_block(text: str, number: int) -> tuple[Partition, int]:
    topic, block = text.split(" ")
    return Partition(topic, number), int(block)


def _decode_identity(text: str, count: int) -> tuple[str, RecordedTopicIdentity]:
    topic, topic_id = text.split(" ", 1)
    return topic, RecordedTopicIdentity(topic_id, count)


def _decode_range(text: str, number: int) -> DeadLetterRange:
    version, queue_id, span = text.split(" ")
    return DeadLetterRange(version, queue_id, number, *map(int, span.split("-")))


SINGLE = KeyCodec[None](lambda _: ("", 0), lambda _text, _number: None, lambda text: not text)
NAME = KeyCodec[str](lambda name: (name, 0), lambda text, _: text)
NUMBERED = KeyCodec[tuple[str, int]](lambda key: key, lambda text, number: (text, number))
PARTITION = KeyCodec[Partition](lambda key: key, Partition, lambda text: " " not in text)
SINK = KeyCodec[SinkKey](
    lambda key: (key.name, int(key.is_outbox)), lambda text, number: SinkKey(text, bool(number))
)
LINK = KeyCodec[tuple[WatermarkLink, int]](
    lambda key: (" ".join(key[0]), key[1]),
    lambda text, number: (WatermarkLink(*text.rsplit(" ", 2)), number),
)
ENTRY = KeyCodec[tuple[str, bytes]](lambda key: (f"{key[1].hex()} {key[0]}", 0), _decode_entry)
ACCESS = KeyCodec[tuple[PartitionAccess, str]](
    lambda key: (orjson.dumps([*key[0], key[1]]).decode(), 0), _decode_access
)
BLOCK = KeyCodec[tuple[Partition, int]](
    lambda key: (f"{key[0].topic} {key[1]}", key[0].number), _decode_block
)
IDENTITY = KeyCodec[tuple[str, RecordedTopicIdentity]](
    lambda key: (f"{key[0]} {key[1].topic_id}", key[1].partition_count), _decode_identity
)
RANGE = KeyCodec[DeadLetterRange](
    lambda key: (f"{key.version} {key.queue_id} {key.first}-{key.last}", key.number), _decode_range
)
