"""Buffers the records of a stream-stream join until they can no longer find a match.

Time is divided into fixed intervals, called *blocks*. `decisions.joins.stream_join` decides which
records match, and in which blocks they are buffered.

Records with the same key, join side and block share one row in the state store. If each record had
its own row, every lookup would need a range scan, which costs five times as much. When a row is
full, a new row is started, so that adding a record rewrites little data.

All rows of one side and block form a *time segment*. Records that are close in time use the same
segments, so their rows are read from the store together.

When a block expires, all its rows are deleted. No callback runs for them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from itertools import repeat
from operator import attrgetter
from typing import Any, Final, NamedTuple

import orjson

from onceflow.decisions.joins.stream_join import (
    BlockAlignedRange,
    JoinInterval,
    JoinKind,
    JoinSide,
    block_starts_between,
    find_block_aligned_range,
)
from onceflow.engine.event_time.due_entry_scan import ClosedWindowCollector
from onceflow.engine.event_time.grace_window_table import GraceWindowPartition
from onceflow.engine.stores.changelog_flush import PartitionRowChanges
from onceflow.errors import ConfigError
from onceflow.state.join_buffer_codec import (
    BufferedRecord,
    BufferedRecordBlock,
    pack_buffered_records,
    unpack_buffered_records,
)
from onceflow.state.task_store import TaskStore
from onceflow.state.window_key_codec import (
    BOUNDS_BYTES,
    GRACE_KEY,
    SIDES_KEY,
    encode_window_bounds,
    split_window_key,
    to_changelog_key,
    to_changelog_keys,
)

_ROWS_MAX: Final = 64
_ROWS_BYTES_MAX: Final = 64_000
"""The size in bytes at which a row of a join buffer is full.

A row is one state store entry that holds records with the same key. Longer rows are slower to
write, and shorter rows are slower to look up.
"""

JOINED_ROWS_PER_EPOCH: Final = 20_000
"""The number of expired join buffer rows that one transaction deletes, unless commits are slow.

Deleting that many rows takes about 40 ms. In the worst case, each buffered record has a separate
row.
"""

_CACHE_BYTES_MAX: Final = 8_000_000
"""The maximum size of the cached rows in one partition of a join buffer.

The size is checked after each commit. `trim_partition_caches` limits the total over all
partitions.
"""

_RECORD_BYTES: Final = 300
"""Python's memory overhead per buffered record, excluding its value."""

_CACHED_SEGMENTS_MAX: Final = 64
"""How many `JoinBufferTimeSegment` objects a join buffer keeps when it clears its cache.

The most recent ones are kept, without their cached rows.
"""

_CACHED_PLANS_MAX: Final = 1_024
"""The maximum number of cached `JoinLookupPlan` objects.

Each plan covers one time range, and records usually fall into only a few time ranges.
"""

_BLOOM_BYTES: Final = 1 << 18
"""The largest Bloom filter of a segment. At this size, 200,000 keys give 10 % false positives."""

_BLOOM_BYTES_PER_KEY: Final = 8
"""Filters grow with their keys, because a worker with many partitions has thousands of them."""

_AFTER: Final = b"\xff"
"""A byte that is appended to a key prefix to form the upper bound of a prefix scan.

Keys are JSON, so this byte sorts after anything that can follow the prefix in a key.
"""


class JoinSideSpec(NamedTuple):
    """Describes one side (left or right) of a stream-stream join.

    In a self-join, one topic has a spec for each side.

    Fields:
        side: the side that this spec describes.
        emits_unmatched: whether records without a match are emitted, as in an outer join.
        first_ms, last_ms: the earliest and latest timestamp of a match, relative to the record's
            timestamp.
    """

    side: JoinSide
    emits_unmatched: bool
    first_ms: int
    last_ms: int


def build_join_side_spec(side: JoinSide, kind: JoinKind, interval: JoinInterval) -> JoinSideSpec:
    return JoinSideSpec(side, kind.emits_unmatched(side), *interval.match_range_ms(side))


class JoinBufferTimeSegment:
    """The records that one side of a stream-stream join has buffered for one time interval.

    The records of each key are stored in one or more rows. A row's store key is ``prefix + key +
    b"]"``. Further rows of the key have ``,1``, ``,2`` and so on before the bracket.

    Fields:
        prefix: the common prefix of this segment's store keys.
        rows: the cached rows, keyed by the part of the store key between ``prefix`` and the
            bracket.
        changed: the keys of the rows that the current transaction changed.
    """

    __slots__ = ("_bloom", "_evicted_rows", "_last_row_numbers", "changed", "prefix", "rows")

    def __init__(self, prefix: bytes, *, is_new: bool) -> None:
        self.prefix = prefix
        self.rows: dict[bytes, BufferedRecordBlock] = {}
        self.changed: dict[bytes, None] = {}
        self._last_row_numbers: dict[bytes, int] = {}
        """For each key with several rows, the highest row number known so far."""
        self._evicted_rows = 0
        self._bloom: bytearray | None = bytearray() if is_new else None
        """A Bloom filter of the keys that were evicted from the cache and may be in the store.

        None means that there is no filter, so any key may be in the store.
        """

    def find_uncached_keys(self, texts: set[bytes]) -> list[bytes]:
        """Return the encoded keys in ``texts`` that must be looked up in the state store.

        A key needs no lookup if it is cached or if the Bloom filter rules it out.
        """
        unread, bloom = texts.difference(self.rows), self._bloom
        if bloom is None:
            return list(unread)
        if not bloom:
            return []
        mask = len(bloom) * 8 - 1
        return [text for text in unread if bloom[(bit := hash(text) & mask) >> 3] >> (bit & 7) & 1]

    def get_rows(self, text: bytes) -> list[BufferedRecordBlock]:
        block = self.rows.get(text)
        found: list[BufferedRecordBlock] = []
        while block is not None:
            found.append(block)
            block = self.rows.get(b"%b,%d" % (text, len(found))) if is_row_full(block) else None
        return found

    def buffer_records(self, texts: list[bytes], records: Iterable[BufferedRecord]) -> None:
        """Buffer records so that later records can match them.

        ``texts[i]`` is the encoded key of the i-th record. ``texts`` may be longer than
        ``records``, in which case the remaining keys are ignored.
        """
        rows = self.rows
        for text, record in zip(texts, records, strict=False):
            block, size_bytes = rows.get(text), len(record[2])
            if block is None:
                block = rows[text] = BufferedRecordBlock()
                block.size_bytes = 0
            elif is_row_full(block) or size_bytes >= _ROWS_BYTES_MAX:
                self._buffer_overflow_record(text, record)
                continue
            block.append(record)
            block.size_bytes += size_bytes
            self.changed[text] = None

    def _buffer_overflow_record(self, text: bytes, record: BufferedRecord) -> None:
        """Buffer a record whose key needs more than one row. ``text`` is the encoded key.

        Either the key's first row is full, or the record is large enough to fill a row alone.
        """
        block, tail, number = self.rows.get(text), text, 0
        if block is not None and is_row_full(block):
            number = self._last_row_numbers.get(text, 1)
            while (block := self.rows.get(b"%b,%d" % (text, number))) and is_row_full(block):
                number += 1
            self._last_row_numbers[text] = number
            tail = b"%b,%d" % (text, number)
        if block is not None and len(record[2]) >= _ROWS_BYTES_MAX:
            # Together they might be too large for Kafka. A long record fills a row: it goes first.
            behind = b"%b,%d" % (text, number + 1)
            self.rows[behind], block = block, None
            self.changed[behind] = None
        if block is None:
            block = self.rows[tail] = BufferedRecordBlock()
            block.size_bytes = 0
        block.append(record)
        block.size_bytes += len(record[2])
        self.changed[tail] = None

    def evict_rows(self) -> None:
        """Remove all rows from the cache.

        The segment may have a Bloom filter of the keys that can be in the state store. Lookups
        skip the store for all other keys. So this method adds the evicted keys to the filter.
        """
        if self._bloom is not None and self.rows:
            bloom = self._bloom = self._bloom or bytearray(1)
            self._evicted_rows += len(self.rows)
            while len(bloom) < min(_BLOOM_BYTES, self._evicted_rows * _BLOOM_BYTES_PER_KEY):
                bloom *= 2  # With one more bit of its hash, an earlier key is in either half.
            mask = len(bloom) * 8 - 1
            for text in self.rows:
                bit = hash(text) & mask
                bloom[bit >> 3] |= 1 << (bit & 7)
        self.rows.clear()
        self.changed.clear()
        self._last_row_numbers.clear()


def is_row_full(block: BufferedRecordBlock) -> bool:
    """Return whether a row of buffered records has reached its count or size limit."""
    return len(block) >= _ROWS_MAX or block.size_bytes >= _ROWS_BYTES_MAX


class JoinSideLookupPlan(NamedTuple):
    """The parts of the join buffer to use for new records from one side of a join.

    The buffer is divided into segments by event time. The new records are stored in the
    segment ``own``. Their matches are looked up in ``others``, which are segments of the
    opposite side.
    """

    role: JoinSideSpec
    own: JoinBufferTimeSegment
    others: tuple[JoinBufferTimeSegment, ...]


class JoinLookupPlan(NamedTuple):
    """Specifies where a stream-stream join stores new records and where it looks for matches.

    The join buffer is divided into blocks of time. All records in ``time_range`` are stored
    in the same block. Their matches also lie in the same set of blocks, so these records can
    share one plan.

    ``searches`` has one entry for each side of the join (left or right) that the records
    belong to.
    """

    time_range: BlockAlignedRange
    searches: tuple[JoinSideLookupPlan, ...]


class JoinBufferPartition(GraceWindowPartition):
    """One partition of the buffer in which a stream-stream join keeps its records.

    Fields:
        segments: the cached time segments, by store key prefix. A segment holds the records of
            one side of the join in one interval of event time.

    Raises:
        ConfigError: a topic with buffered records has moved to the other side of the join.
    """

    __slots__ = (
        "_block_ms",
        "_cached_bytes",
        "_has_stored_sides",
        "_lengths_ms",
        "_plans",
        "_sides",
        "_stored_blocks",
        "segments",
    )
    has_blocks = True

    def __init__(
        self,
        sides: Mapping[str, list[JoinSide]],
        interval: JoinInterval,
        codec: Any,
        number: int,
        store: Any,
    ) -> None:
        stored = list_stored_blocks(store, codec.name)
        if stored:
            _check_join_sides_unchanged(codec.name, store.get(codec.name, SIDES_KEY), sides)
        lengths_ms = {interval.block_ms, *stored}
        super().__init__(replace(interval, longest_ms=max(lengths_ms)), codec, number, store)
        self.segments: dict[bytes, JoinBufferTimeSegment] = {}
        self._sides = orjson.dumps(sides)
        self._has_stored_sides = False
        self._block_ms = interval.block_ms
        self._lengths_ms = lengths_ms
        self._stored_blocks = stored
        self._plans: dict[tuple[tuple[JoinSideSpec, ...], BlockAlignedRange], JoinLookupPlan] = {}
        self._cached_bytes = 0
        """Size of the rows that were read or written since memory was last freed."""

    # -- lookups and buffering --

    def plan_lookups(
        self, roles: tuple[JoinSideSpec, ...], times_ms: list[int]
    ) -> list[tuple[JoinLookupPlan, int]]:
        """Plan where to buffer records with these timestamps, and where to search for matches.

        ``roles`` are the sides of the join that the records belong to. Call `prefetch_rows` after
        this method.

        Consecutive records with close timestamps share a plan, so the result is a list of
        (plan, count) pairs. For example, ``[(a, 3), (b, 2)]`` means that plan ``a`` applies to the
        first three records, and plan ``b`` to the next two.
        """
        found: list[tuple[JoinLookupPlan, int]] = []
        since_ms = until_ms = start = 0
        plan: JoinLookupPlan | None = None
        for index, at_ms in enumerate(times_ms):
            if plan is None or not since_ms <= at_ms < until_ms:
                if plan is not None:
                    found.append((plan, index - start))
                plan, start = self._get_lookup_plan(roles, at_ms), index
                since_ms, until_ms = plan.time_range
        if plan is not None:
            found.append((plan, len(times_ms) - start))
        return found

    def _get_lookup_plan(self, roles: tuple[JoinSideSpec, ...], at_ms: int) -> JoinLookupPlan:
        distances_ms = [each for role in roles for each in (role.first_ms, role.last_ms)]
        time_range = find_block_aligned_range(at_ms, distances_ms, self._lengths_ms)
        plan = self._plans.get((roles, time_range))
        if plan is None:
            if len(self._plans) > _CACHED_PLANS_MAX:
                self._plans.clear()
            searches = tuple([self._build_segment_search(role, at_ms) for role in roles])
            plan = self._plans[roles, time_range] = JoinLookupPlan(time_range, searches)
        return plan

    def _build_segment_search(self, role: JoinSideSpec, at_ms: int) -> JoinSideLookupPlan:
        first_ms, last_ms = at_ms + role.first_ms, at_ms + role.last_ms
        own = self._get_segment(role.side, at_ms - at_ms % self._block_ms, self._block_ms)
        others = [
            self._get_segment(role.side.other, start_ms, self._block_ms)
            for start_ms in block_starts_between(first_ms, last_ms, self._block_ms)
        ]
        for block_ms, starts in self._stored_blocks.items():
            if block_ms != self._block_ms:
                # These few blocks are from an earlier application version and get no new records.
                starts_ms = block_starts_between(first_ms, last_ms, block_ms)
                found = [each for each in starts if each in starts_ms]
                others += [self._get_segment(role.side.other, each, block_ms) for each in found]
        return JoinSideLookupPlan(role, own, tuple(others))

    def _get_segment(self, side: JoinSide, start_ms: int, block_ms: int) -> JoinBufferTimeSegment:
        bounds = encode_window_bounds(start_ms / 1000, (start_ms + block_ms) / 1000)
        begin = b'%b["%b",' % (bounds, side.encode())
        segment = self.segments.get(begin)
        if segment is None:
            stored = next(self.store.scan_keys(self.codec.name, begin, begin + _AFTER), None)
            segment = self.segments[begin] = JoinBufferTimeSegment(begin, is_new=stored is None)
        return segment

    def prefetch_rows(self, plans: list[tuple[JoinLookupPlan, int]], texts: list[bytes]) -> None:
        """Fill the cache with the stored rows that are needed to join a batch of records.

        ``texts`` holds the encoded key of each record, in order. Each item of ``plans`` is
        ``(plan, count)``, and means that the next ``count`` records use that lookup plan.
        """
        wanted: dict[JoinBufferTimeSegment, set[bytes]] = {}
        start = 0
        for plan, count in plans:
            present = texts[start : start + count]
            start += count
            for _, own, others in plan.searches:
                for segment in (own, *others):
                    wanted.setdefault(segment, set()).update(present)
        for segment, keys in wanted.items():
            unread, number = segment.find_uncached_keys(keys), 0
            while unread:
                tails = [b"%b,%d" % (text, number) for text in unread] if number else unread
                store_keys = [b"%b%b]" % (segment.prefix, tail) for tail in tails]
                found = self.store.get_many(self.codec.name, store_keys)
                unread = self._cache_rows(segment, zip(unread, tails, found, strict=True))
                number += 1

    def _cache_rows(
        self, segment: JoinBufferTimeSegment, found: Iterable[tuple[bytes, bytes, bytes | None]]
    ) -> list[bytes]:
        """Cache rows that were read from the store, and return the keys that may have more rows.

        The buffered records of one record key can span several rows. If a row is full, its record
        key is returned, so that the caller reads that key's next row.

        Each item of ``found`` is (encoded record key, key in ``segment``'s cache, stored row or
        None).
        """
        more: list[bytes] = []
        for text, tail, row in found:
            if row is not None:
                block = segment.rows[tail] = unpack_buffered_records(row)
                self._cached_bytes += len(row) + _RECORD_BYTES * len(block)
                # The key's records may continue in a further row.
                if is_row_full(block):
                    more.append(text)
        return more

    def check_newest_rows(self, segment: JoinBufferTimeSegment, text: bytes) -> None:
        """Raise `RecordTooLarge` if the record that was just buffered for a key does not fit.

        That record is in one of the key's last two rows. ``text`` is the encoded key.
        """
        for number, block in [*enumerate(segment.get_rows(text))][-2:]:
            tail = b"%b,%d" % (text, number) if number else text
            if tail in segment.changed:
                store_key = b"%b%b]" % (segment.prefix, tail)
                self.check_entry_size(store_key, pack_buffered_records(block))

    # -- the epoch --

    @property
    def is_dirty(self) -> bool:
        """Whether the buffer has uncommitted changes, or has expired records left to delete."""
        return bool(self.changed_bytes or self.expired.keys or self.expiry.backlog)

    def changed_rows(self) -> PartitionRowChanges:
        """Return the join buffer's rows to which the current transaction has added records."""
        rows = PartitionRowChanges()
        for segment in filter(attrgetter("changed"), self.segments.values()):
            # Each tail acts as the separator between the prefix and the bracket.
            rows.store_keys += map(bytes.join, segment.changed, repeat((segment.prefix, b"]")))
            rows.values += [pack_buffered_records(segment.rows[tail]) for tail in segment.changed]
        rows.changelog_keys = to_changelog_keys(rows.store_keys)
        return rows

    def seal(self) -> PartitionRowChanges:
        """Return the changelog rows for the current transaction's additions and deletions.

        The buffer has one metadata row that says which topic is on which side of the join. It
        reveals a later deployment that swaps the sides. If the metadata row is missing or
        outdated, it is written along with the other rows.
        """
        rows = super().seal()
        if not self._has_stored_sides and len(rows):
            self._has_stored_sides = self.store.get(self.codec.name, SIDES_KEY) == self._sides
            if not self._has_stored_sides:
                rows.add(SIDES_KEY, to_changelog_key(SIDES_KEY), self._sides)
        return rows

    def on_commit(self) -> None:
        self._cached_bytes += self.changed_bytes
        super().on_commit()
        for segment in filter(attrgetter("changed"), self.segments.values()):
            segment.changed.clear()
        if self._cached_bytes > _CACHE_BYTES_MAX:
            self.evict_cache()

    def on_abort(self) -> None:
        super().on_abort()
        self.evict_cache()

    def account_for_buffered_records(self, records: int, size_bytes: int) -> None:
        """Account for the memory of newly buffered records."""
        self.changed_bytes += size_bytes
        self._cached_bytes += _RECORD_BYTES * records

    @property
    def cached_bytes(self) -> int:
        return super().cached_bytes + self._cached_bytes

    def evict_cache(self) -> None:
        super().evict_cache()
        for begin in [*self.segments][:-_CACHED_SEGMENTS_MAX]:
            del self.segments[begin]
        for segment in self.segments.values():
            segment.evict_rows()
        self._plans.clear()
        self._cached_bytes = 0

    # -- expired blocks --

    def has_due_changes(self, watermark_ms: int) -> bool:
        horizon = self._get_horizon(watermark_ms)
        return min(self.segments, default=horizon) < horizon

    def find_expired_blocks(self, watermark_ms: int) -> set[bytes]:
        """Return the blocks that have expired at this watermark and still hold records.

        A block is a fixed interval of event time, whose records are buffered together. Each
        block is returned as its encoded (start, end), which is the prefix of its store keys.
        """
        name, horizon = self.codec.name, self.horizon_key(watermark_ms)
        found = {begin[:BOUNDS_BYTES] for begin in self.segments if begin < horizon}
        first = None if self.expiry.is_known_empty(horizon) else self.expiry.floor
        while first is not None and first < horizon:
            first = next(self.store.scan_keys(name, first or None, horizon), None)
            if first is not None:
                found.add(first[:BOUNDS_BYTES])
                first = first[:BOUNDS_BYTES] + _AFTER
        return found

    def delete_block(self, bounds: bytes, rows_max: int) -> int:
        """Delete up to ``rows_max`` rows of an expired block, and return how many were deleted.

        A block holds the buffered records of one time interval. ``bounds`` is that interval in
        encoded form, which is the prefix of the block's store keys.
        """
        for side in JoinSide:
            self.segments.pop(b'%b["%b",' % (bounds, side.encode()), None)
        self._plans.clear()
        found = self.store.list_keys_to_delete(self.codec.name, bounds, bounds + _AFTER, rows_max)
        if found:
            self.expired.keys += found
            self.expired.stop = found[-1] + b"\x00"
            self.expiry.advance_scan_start_on_commit(self.expired.stop)
        return len(found)


class ExpiredJoinBufferBlocks(ClosedWindowCollector):
    """Finds and deletes the expired time intervals (blocks) of one join buffer partition.

    Unlike a closing window, an expired block triggers no callback.
    """

    part: JoinBufferPartition
    is_writable_by_callbacks = False

    def read_due_rows(self) -> dict[bytes, bytes]:
        self.part.expiry.backlog = False
        return dict.fromkeys(self.part.find_expired_blocks(self.watermark_ms), b"")

    def pop_due(self, row_key: bytes) -> None:
        """Delete the records of one expired time interval, up to the transaction's row limit."""
        del self.stored[row_key]
        self.closed_count += self.part.delete_block(row_key, self._rows_max - self.closed_count)

    def finish(self, *, is_left: bool) -> None:
        """Set the partition's ``backlog`` flag if expired records may still be stored.

        One transaction deletes only a limited number of expired records. The flag makes a later
        transaction delete the rest.
        """
        del is_left
        # Records remain if the transaction ran out of time or reached its row limit.
        self.part.expiry.backlog = bool(self.stored) or self.closed_count >= self._rows_max

    @property
    def _rows_max(self) -> int:
        return JOINED_ROWS_PER_EPOCH + self.part.expiry.extra_rows


def _check_join_sides_unchanged(
    join: str, stored: bytes | None, sides: Mapping[str, list[JoinSide]]
) -> None:
    """Raise `ConfigError` if a topic with buffered records has switched sides in the join."""
    for topic, former in orjson.loads(stored or b"{}").items():
        now = sides.get(topic, former)
        if not {*former}.intersection(now):
            raise ConfigError(
                f"Join {join} has buffered records of {topic} on the {former[0]} side, but the "
                f"topic is now on the {now[0]} side, so its records would be joined with each "
                "other. No records were processed. Swap the sides back, or give the join a new "
                "name= to start with empty state."
            )


def list_stored_blocks(store: TaskStore, table: str) -> dict[int, list[int]]:
    """List the blocks (fixed time intervals) for which a join buffer has stored records.

    The result maps each block length to the start times of the blocks of that length, all in
    ms. This takes one store seek per block.
    """
    starts_ms: dict[int, list[int]] = {}
    key = store.first_key(table)
    while key is not None and key < GRACE_KEY:
        _, start_s, end_s = split_window_key(key)
        starts_ms.setdefault(round((end_s - start_s) * 1000), []).append(round(start_s * 1000))
        key = next(store.scan_keys(table, key[:BOUNDS_BYTES] + _AFTER), None)
    return starts_ms
