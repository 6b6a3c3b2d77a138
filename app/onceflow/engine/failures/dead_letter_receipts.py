"""The keys of the compacted topic that says which dead letters were replayed or discarded.

Both kinds of key are JSON arrays that begin with the topic id of the dead-letter queue, so they do
not match a recreated queue:

- ``[id, partition, offset]`` is the *receipt* of a replay.
- ``[id, "discarded", "partition:offset"]`` says that nobody intends to replay the record.

A tombstone withdraws either.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import orjson

from onceflow.ids import is_same_topic
from onceflow.kafka.records import RecordRun

_DISCARDED = "discarded"


class StoredReceipt(NamedTuple):
    """A record of the receipt topic. ``place`` is the dead letter's partition and offset."""

    place: tuple[int, int]
    is_discard: bool
    value: bytes | None


def receipt_topic_name(dead_letters: str) -> str:
    """Return the name of the topic that records which dead letters were replayed."""
    return f"{dead_letters}-replayed"


def encode_receipt_key(queue_id: str | None, place: tuple[int, int], *, is_discard: bool) -> bytes:
    number, offset = place
    return orjson.dumps(
        [queue_id, _DISCARDED, f"{number}:{offset}"] if is_discard else [queue_id, number, offset]
    )


def parse_receipts(queue_id: str, run: RecordRun) -> Iterator[StoredReceipt]:
    """Yield the records of ``run`` that concern the dead-letter queue with this topic id."""
    for key, value in zip(run.keys, run.values, strict=True):
        topic_id, number, offset = orjson.loads(key or b"[null,0,0]")
        if is_discard := number == _DISCARDED:
            number, offset = map(int, offset.split(":"))
        if key and is_same_topic(topic_id, queue_id):
            yield StoredReceipt((number, offset), is_discard, value)
