"""Keeps the idempotency keys of an agent in key order when a savepoint is restored.

A key contains the record's offset in the pending topic, to which a restored application copies its
input again. The restore therefore stores the *earlier offsets* of those records in the table of
finished records. They are found by content, because a repartition also changes the input's offsets.

To find them, the restore reads the pending topic. Workers keep it for a while from each cut on.

Equal records must get different keys. So their offsets form a linked list, and each record removes
the first item together with its other effects.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from typing import Any, Final

import msgspec

from onceflow.engine.execution.detached_event import DetachedEvent
from onceflow.engine.stores.cache_entry import ABSENT
from onceflow.engine.stores.detached_partition import get_detached_part
from onceflow.kafka.records import RecordRun

_NAME: Final = "earlier"
"""The stored keys and values have the form of marks, like all other entries of the table."""

_HEAD: Final = -1

_KEPT_MS: Final = 7 * 86_400_000
"""Kafka's default retention, after which a savepoint usually lacks its input."""

_MERGED_MS: Final = 3_600_000
"""Savepoints within one such period share an item, so that the metadata record stays small."""


def add_kept_offset(
    kept: Iterable[tuple[int, int]], offset: int, now_ms: int
) -> list[tuple[int, int]]:
    """Add a savepoint to the pairs of an expiry time and the first offset to keep until then."""
    until_ms = (now_ms // _MERGED_MS + 1) * _MERGED_MS + _KEPT_MS
    items = {at_ms: first for at_ms, first in kept if at_ms > now_ms}
    return sorted((items | {until_ms: min(offset, items.get(until_ms, offset))}).items())


def find_first_kept_offset(kept: Iterable[tuple[int, int]], committed: int, now_ms: int) -> int:
    return min([committed, *(first for until_ms, first in kept if until_ms > now_ms)])


def _format_key(digest: int, previous: int = _HEAD) -> str:
    return f"{_NAME}-{digest}-{previous + 1}"


_IN_USE: Final = _format_key(0)
"""Without this entry, a partition has no earlier offsets, and its records need no hash."""


def is_earlier_offset(key: str) -> bool:
    """Return whether a key of the table of finished records belongs to this module."""
    return key.rsplit("-", 2)[0] == _NAME


def hash_record(prefix: str, run: RecordRun, index: int) -> int:
    """``prefix`` is that of the topic's keys. Under another one, an offset may be taken."""
    content = prefix, run.number, run.kafka_timestamps[index], run.keys[index], run.values[index]
    return int.from_bytes(blake2b(msgspec.msgpack.encode(content), digest_size=16).digest())


def iter_entries(offsets: Mapping[int, Sequence[int]]) -> Iterator[tuple[str, int]]:
    """Yield the table entries for the earlier offsets of each hash."""
    if offsets:
        yield _IN_USE, 0
    for digest, items in offsets.items():
        for previous, offset in zip([_HEAD, *items], items, strict=False):
            yield _format_key(digest, previous), offset


def parse_entries(entries: Iterable[tuple[str, int]]) -> dict[int, list[int]]:
    """Undo `iter_entries`. The offsets of a list are ascending."""
    offsets: dict[int, list[int]] = {}
    for key, offset in entries:
        if key != _IN_USE:
            offsets.setdefault(int(key.split("-")[1]), []).append(offset)
    return {digest: sorted(items) for digest, items in offsets.items()}


def take_earlier_offset(table: Any, event: DetachedEvent, prefix: str) -> int | None:
    """Return the offset that a record had before a restore, and buffer its removal."""
    stored = table.parts[event.batch.number]
    if stored.get_value(_IN_USE) is ABSENT:
        return None
    digest = hash_record(prefix, event.batch.run, event.index)
    if stored.get_value(head := _format_key(digest)) is ABSENT:
        return None
    part = get_detached_part(table, event, is_write=True)
    if (offset := part.get_value(head)) is ABSENT:
        return None
    if (following := part.get_value(link := _format_key(digest, offset))) is ABSENT:
        part.delete(part.cell_to_write(head))
    else:
        part.write(part.cell_to_write(head), following)
        part.delete(part.cell_to_write(link))
    return offset
