"""Computes the sort keys of records that are forwarded to a sorted repartition topic."""

from __future__ import annotations

from collections.abc import Callable
from itertools import repeat

from onceflow.decisions.order.sort_state import (
    FIRST_KEY,
    SORT_HEADER,
    get_source_id,
    pack_sort_key,
)
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.engine.execution.record_event import RecordEvent
from onceflow.ids import Partition
from onceflow.kafka.records import Headers, RecordRun


class SortKeyWriter(EpochListener):
    """Tracks the highest time that each source partition has forwarded.

    Attributes:
        topics: The sorted topics.
        get_watermark_ms: Returns a partition's committed watermark, below which no key may be.
        get_limits_ms: Returns the time at which keys are capped, and the highest plausible time.
    """

    def __init__(self) -> None:
        self.topics: set[str] = set()
        self.get_watermark_ms: Callable[[Partition], int]
        self.get_limits_ms: Callable[[], tuple[int, int]]
        self._committed_ms: dict[tuple[str, Partition], int] = {}
        self._pending_ms: dict[tuple[str, Partition], int] = {}

    def build_headers(self, topic: str, run: RecordRun, start: int, stop: int) -> list[Headers]:
        """Return the header for each of the records from ``start`` to ``stop``."""
        if run.sort_keys is not None:  # A key stays the same in a chain of repartitions.
            return [[(SORT_HEADER, key or FIRST_KEY)] for key in run.sort_keys[start:stop]]
        if run.topic in self.topics:  # These records were written before the chain was sorted.
            return [[(SORT_HEADER, FIRST_KEY)] for _ in range(start, stop)]
        route, (cap_ms, plausible_ms) = (topic, run.partition), self.get_limits_ms()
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
        keys = map(pack_sort_key, times_ms, source, run.offsets[start:stop])
        return [[(SORT_HEADER, key)] for key in keys]

    def add_header(self, topic: str, record: RecordEvent, headers: Headers | None) -> Headers:
        """Return ``headers`` with a sort key as the last one, which is where readers look."""
        others = [each for each in headers or () if each[0] != SORT_HEADER]
        if headers and headers[0][0] == SORT_HEADER:  # The record is part of a bulk send.
            return [*others, headers[0]]
        [own] = self.build_headers(topic, record.batch.run, record.index, record.index + 1)
        return others + own

    def on_commit(self, ended: EpochEnded) -> None:
        self._committed_ms |= self._pending_ms
        self.on_abort(ended)

    def on_abort(self, ended: EpochEnded) -> None:
        del ended
        self._pending_ms.clear()
