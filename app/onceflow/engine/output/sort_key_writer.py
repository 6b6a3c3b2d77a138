"""Computes the sort keys of the records that are written to a sorted topic.

An output has the key of the input record that caused it. No key is below the committed watermark
of that record's partition, because readers take the watermark as a bound.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence
from itertools import repeat
from typing import TYPE_CHECKING

from onceflow.decisions.order.sort_state import (
    FIRST_KEY,
    NO_KEY,
    SORT_HEADER,
    get_key_time_ms,
    get_source_id,
    pack_sort_key,
    raise_key_time,
)
from onceflow.engine.clients.old_partition_lookup import find_old_partition
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.engine.execution.record_event import RecordEvent
from onceflow.ids import Partition
from onceflow.kafka.records import Headers, RecordRun

if TYPE_CHECKING:
    from onceflow.decisions.order.order_plan import OrderPlan
    from onceflow.decisions.rescale_plan import RescaleState
    from onceflow.engine.context.worker_context import WorkerContext


class SortKeyWriter(EpochListener):
    """Keeps the keys of each sender rising, so that sorting preserves the order of its records.

    Attributes:
        topics: The sorted topics.
        rescale: The last rescale, if the application has had a shuffle.
        get_watermark_ms: Returns a partition's committed watermark.
    """

    def __init__(self, context: WorkerContext) -> None:
        self._context = context
        self.topics = frozenset[str]()
        self.get_watermark_ms: Callable[[Partition], int]
        self.rescale: RescaleState | None = None
        self._plan: OrderPlan
        self._committed_ms: dict[Hashable, int] = {}
        self._pending_ms: dict[Hashable, int] = {}
        self._committed_keys = defaultdict[int, dict[Hashable, bytes]](dict)
        self._pending_keys = defaultdict[int, dict[Hashable, bytes]](dict)
        """The last key of each sender, by the number of its task."""

    def set_plan(self, plan: OrderPlan) -> None:
        self._plan, self.topics = plan, plan.sorted_topics

    def build_headers(self, topic: str, run: RecordRun, start: int, stop: int) -> list[Headers]:
        """Return the header for each of the records from ``start`` to ``stop``."""
        return [[(SORT_HEADER, key)] for key in self._build_keys(topic, run, start, stop)]

    def build_batch_headers(
        self, topic: str, record: RecordEvent, count: int
    ) -> list[Headers] | None:
        """Return the headers for several outputs of one record, if the topic is sorted."""
        return [self.add_header(topic, record, None)] * count if topic in self.topics else None

    def build_pair_headers(
        self, topic: str, record: RecordEvent, offsets: Sequence[int], times_ms: Sequence[int]
    ) -> list[Headers]:
        """Return the headers of a join's pairs, which the records at ``offsets`` have completed.

        A pair sorts by the later of its records, whichever the join has read first.
        """
        run, start, (cap_ms, plausible_ms) = (
            record.batch.run,
            record.index,
            self._context.get_order_limits_ms(),
        )
        stop = bisect_left(run.offsets, max(offsets)) + 1
        keys = self._build_keys(topic, run, start, stop)
        by_offset = dict(zip(run.offsets[start:stop], keys, strict=True))
        return [
            [(SORT_HEADER, raise_key_time(by_offset[e], min(ms, cap_ms) * (ms <= plausible_ms)))]
            for e, ms in zip(offsets, times_ms, strict=True)
        ]

    def _build_keys(self, sender: Hashable, run: RecordRun, start: int, stop: int) -> list[bytes]:
        keys = self._build_rising_keys(sender, run, start, stop)
        return keys if self.rescale is None else self._raise_keys(self.rescale, run, start, keys)

    def _raise_keys(
        self, rescale: RescaleState, run: RecordRun, start: int, keys: list[bytes]
    ) -> list[bytes]:
        """Sort each record after those that its key's partition had sent before a shuffle."""
        if run.topic in self.topics or not keys:
            return keys
        for old in rescale.old_times:
            if get_key_time_ms(min(keys)) > old.highest_ms.get(run.topic, -1):
                continue
            cap_ms = self._context.get_order_limits_ms()[0]
            for at, key in enumerate(run.keys[start : start + len(keys)]):
                number = find_old_partition(rescale, old.count, run.partition, key)
                offset, _, highest_ms = old.inputs[run.topic][number]
                source = get_source_id(Partition(run.topic, number))
                floor = pack_sort_key(min(highest_ms, cap_ms), source, max(0, offset))
                keys[at] = max(keys[at], floor)
        return keys

    def _build_rising_keys(
        self, sender: Hashable, run: RecordRun, start: int, stop: int
    ) -> list[bytes]:
        """A key stays the same in a chain of sorted topics."""
        if run.sort_keys is None and run.topic not in self.topics:
            return self._compute_keys(sender, run, start, stop)
        keys = run.sort_keys[start:stop] if run.sort_keys else [NO_KEY] * (stop - start)
        if all(keys) or run.topic in self._plan.sortable:
            return [each or FIRST_KEY for each in keys]  # It was written before it was sorted.
        computed = self._compute_keys(sender, run, start, stop)  # It has other producers too.
        return [given or own for given, own in zip(keys, computed, strict=True)]

    def _compute_keys(self, sender: Hashable, run: RecordRun, start: int, stop: int) -> list[bytes]:
        route, (cap_ms, plausible_ms) = (sender, run.partition), self._context.get_order_limits_ms()
        latest_ms = self._pending_ms.get(route) or max(
            self._committed_ms.get(route, 0), min(cap_ms, self.get_watermark_ms(run.partition))
        )
        times_ms, is_extracted = list[int](), run.event_times is not run.kafka_timestamps
        for at_ms, value in zip(run.event_times[start:stop], run.values[start:stop], strict=True):
            # The same records count as for the watermark; see `get_watermark_times`.
            if latest_ms < at_ms <= plausible_ms and not (is_extracted and value is None):
                latest_ms = at_ms if at_ms < cap_ms else max(cap_ms, latest_ms)
            times_ms.append(latest_ms)
        self._pending_ms[route] = latest_ms
        source = repeat(get_source_id(run.partition))
        offsets = run.offsets[start:stop]
        if run.offsets[0] < 0:  # Records with equal keys stay in the order of writing.
            offsets = [max(0, each) for each in offsets]
        return [*map(pack_sort_key, times_ms, source, offsets)]

    def add_header(self, topic: str, record: RecordEvent, headers: Headers | None) -> Headers:
        """Return ``headers`` with a sort key as the last one, which is where readers look."""
        others = [each for each in headers or () if each[0] != SORT_HEADER]
        for each in (headers or ())[:2]:  # In a bulk send, at most the original topic precedes it.
            if each[0] == SORT_HEADER:
                return [*others, each]
        return [*others, (SORT_HEADER, self._build_key(topic, record))]

    def reserve_place(self, record: RecordEvent) -> tuple[bytes, Mapping[Hashable, bytes]]:
        """Return a record's key and the senders' last keys, before later records can raise them."""
        sender, index = record.channel.cursor.owner, record.index
        [key] = self._build_rising_keys((None, sender), record.batch.run, index, index + 1)
        return key, {**self._pending_keys[record.batch.run.number]}

    def _build_key(self, topic: str, record: RecordEvent) -> bytes:
        run, index = record.batch.run, record.index
        agent = record.channel.cursor.owner if record.channel.is_read else ""
        latest = self._pending_keys[run.number]
        pending: Mapping[Hashable, bytes] = latest
        if (due_ms := getattr(record.batch, "due_ms", None)) is not None:
            key = pack_sort_key(max(0, min(due_ms, self._context.get_order_limits_ms()[0])), 0, 0)
        elif topic in self._plan.origins:
            return self._build_keys(topic, run, index, index + 1)[0]
        elif record.turn is not None and record.turn.sort_place is not None:
            key, pending = record.turn.sort_place
        else:
            [key] = self._build_rising_keys((topic, agent), run, index, index + 1)
        route = topic, self._plan.find_sender_group(topic, run.topic, agent)
        key = max(key, pending.get(route) or self._committed_keys[run.number].get(route, NO_KEY))
        latest[route] = max(key, latest.get(route, NO_KEY))
        if self.rescale is None or due_ms is not None:
            return key
        return self._raise_keys(self.rescale, run, index, [key])[0]

    def on_commit(self, ended: EpochEnded) -> None:
        self._committed_ms |= self._pending_ms
        for number, keys in self._pending_keys.items():
            self._committed_keys[number] |= keys
        self.on_abort(ended)

    def on_abort(self, ended: EpochEnded) -> None:
        del ended
        self._pending_ms.clear()
        self._pending_keys.clear()
