"""Finds a committed offset again in a mirror of its topic, where records have other offsets.

MirrorMaker's own translation of offsets is approximate. An *anchor* instead identifies the records
next to the offset by their timestamps, keys and values, which a mirror preserves.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import closing
from hashlib import blake2b
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import ReaderPool, open_reader_pool, read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.records import RecordRun

_ANCHOR_RECORDS: Final = 16
"""How many records an anchor identifies. One is not enough, because records can be identical."""

_LOOKAHEAD_RECORDS: Final = 10_000
"""How many newer records must follow a match before the search for a second match ends."""


class Anchor(msgspec.Struct, frozen=True):
    """The records next to a committed offset.

    Attributes:
        digests: The hashes of consecutive records; empty if the partition had no records.
        oldest_ms, newest_ms: The range of their timestamps.
        has_expired: Whether the processed records had expired. The hashes are then those of the
            first unprocessed records, instead of the last processed ones.
    """

    digests: tuple[str, ...] = ()
    oldest_ms: int = 0
    newest_ms: int = 0
    has_expired: bool = False


class HashedRecord(NamedTuple):
    """A record's position, and the hash of the parts that a mirror preserves."""

    offset: int
    timestamp_ms: int
    digest: str


def read_anchors(config: ClientConfig, offsets: Mapping[Partition, int]) -> dict[Partition, Anchor]:
    """Return the anchor of each committed offset. This call does blocking I/O."""
    if not offsets:
        return {}
    with open_reader_pool(config) as pool:
        with closing(pool.open(dict.fromkeys(offsets, 0))) as reader:
            starts = {each: reader.position(each) for each in offsets}
        return {each: _read_anchor(pool, each, starts[each], at) for each, at in offsets.items()}


def _read_anchor(pool: ReaderPool, partition: Partition, low: int, offset: int) -> Anchor:
    found, span = list[HashedRecord](), 4 * _ANCHOR_RECORDS
    until = offset
    # Transaction markers, aborted records and compaction leave gaps between the offsets.
    while until > low and len(found) < _ANCHOR_RECORDS:
        start = max(low, until - span)
        records = iter_hashed_records(pool, partition, start, until)
        found[:0] = deque(records, _ANCHOR_RECORDS - len(found))
        until, span = start, span * 8
    if has_expired := low > 0 and not found:
        with closing(iter_hashed_records(pool, partition, offset)) as records:
            found = [*islice(records, _ANCHOR_RECORDS if offset >= low else 0)]
    times_ms = [each.timestamp_ms for each in found] or [0]
    return Anchor(tuple(each.digest for each in found), min(times_ms), max(times_ms), has_expired)


def iter_hashed_records(
    pool: ReaderPool, partition: Partition, start: int, until: int | None = None
) -> Generator[HashedRecord]:
    """Yield the committed records of a partition. This call does blocking I/O."""
    with closing(read_to_end(pool, partition, start, until=until, skips_deleted=True)) as polls:
        for run in (run for runs, _ in polls for run in runs):
            yield from hash_records(run)


def hash_records(run: RecordRun) -> Iterator[HashedRecord]:
    columns = run.offsets, run.kafka_timestamps, run.keys, run.values
    for offset, at_ms, key, value in zip(*columns, strict=True):
        content = msgspec.msgpack.encode((at_ms, key, value))
        yield HashedRecord(offset, at_ms, blake2b(content, digest_size=8).hexdigest())


def match_anchor(anchor: Anchor, records: Iterable[HashedRecord]) -> list[int]:
    """Return up to two offsets that fit an anchor. Only a single match identifies the offset."""
    nearest = anchor.digests[0 if anchor.has_expired else -1]
    window = deque[HashedRecord](maxlen=len(anchor.digests))
    complete, partial, newer = list[int](), list[int](), 0
    for record in records:
        window.append(record)
        if record.digest == nearest and len(partial) <= 1:
            partial.append(record.offset + (not anchor.has_expired))
        is_last = record.digest == anchor.digests[-1]
        if is_last and tuple(each.digest for each in window) == anchor.digests:
            complete.append(window[0].offset if anchor.has_expired else record.offset + 1)
        newer += bool(partial) and record.timestamp_ms > anchor.newest_ms
        if len(complete) > 1 or newer > _LOOKAHEAD_RECORDS:
            break
    # The mirror may have compacted, expired or repeated some of the other records.
    return complete or (partial if anchor.digests.count(nearest) == 1 else [])
