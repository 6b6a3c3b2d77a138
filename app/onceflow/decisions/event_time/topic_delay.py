"""Estimates the delay of a topic, for an idle partition whose own estimate leaves it behind.

A partition alone cannot tell a day of silence from a producer that is a day behind. The other
partitions of its topic, its *siblings*, can. The topic has the delay D if the newest watermark of
the siblings has kept advancing to within D of the wall clock for 2D, and the partition has been
idle all that time, and for the minimum idle timeout. So neither historical input, nor a file that
reaches one partition just before the others, makes a topic look live.

If the whole topic pauses, the partition waits until a sibling's own idle timeout has expired, and
then advances with the wall clock as that sibling does.

The siblings of a dormant partition also include the partitions of its peers (`topic_peers`).

The partition's owner advances the watermark, and commits it as usual. So its own timers fire first,
and the readers of its output need no rule of their own.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from typing import NamedTuple

from onceflow.decisions.event_time.watermarks import (
    HOLD_MS_MAX,
    IDLE_LAG_FACTOR,
    PartitionIdleTimeout,
    max_ignoring_none,
)


class SiblingSnapshot(NamedTuple):
    """The committed offset and the watermark of one partition of the topic.

    A partition that ``gets_results`` of windows or timers has new records even if all input pauses.
    """

    offset: int | None
    watermark_ms: int | None
    gets_results: bool = False


class TopicDelayEstimator[K: Hashable]:
    """Watches a topic during one idle period of one of its partitions.

    Args:
        idle_timeout: the idle timeout of the topic.
        has_own_samples: whether the partition has measured its own delay. Only a sibling with
            later records can then overrule it, not one that just advances with the wall clock.
        has_senders: whether the application writes the topic. The watermarks of its senders cap
            those of all partitions, so an earlier lag of the siblings says nothing about the data.
            Its own samples may just reflect one quiet source.
    """

    def __init__(
        self, idle_timeout: PartitionIdleTimeout, *, has_own_samples: bool, has_senders: bool
    ) -> None:
        self._idle_timeout = idle_timeout
        self._needs_records = has_own_samples and not has_senders
        self._forgets_peaks = has_senders and not has_own_samples
        self._first: Mapping[K, SiblingSnapshot] = {}
        self._newest_ms = 0
        self._delay_ms: int | None = None
        self._offsets: Mapping[K, int | None] = {}
        self._paused_ms = self._moved_ms = 0
        """When an offset has last changed, and when the newest watermark has."""
        self._sibling_lag_ms: int | None = None
        """The age of the newest watermark, if it has advanced without a record since."""
        self._idle_lag_ms: int | None = None
        self._peaks: list[tuple[int, int]] = []
        """Pairs of a time, and the highest age since then. The ages decrease along the list."""

    def add_poll(self, siblings: Mapping[K, SiblingSnapshot], now_ms: int, wall_ms: int) -> None:
        """Update the estimate from the siblings, and the partition itself."""
        first = self._first = self._first or siblings
        before_ms = self._newest_ms
        self._newest_ms = max(
            (
                at.watermark_ms or 0
                for each, at in siblings.items()
                if not self._needs_records or at.offset != first.get(each, at).offset
            ),
            default=0,
        )
        age_ms, has_moved = max(0, wall_ms - self._newest_ms), self._newest_ms != before_ms
        if self._ends_pause(siblings):
            self._paused_ms = now_ms
            self._sibling_lag_ms = None
        elif has_moved and age_ms <= HOLD_MS_MAX:
            self._sibling_lag_ms = min(age_ms, self._sibling_lag_ms or age_ms)
        self._offsets = {each: at.offset for each, at in siblings.items()}
        delay_ms = (self._sibling_lag_ms or 0) // IDLE_LAG_FACTOR
        is_idle = now_ms - self._paused_ms >= self._idle_timeout.idle_ms_before_advancing(delay_ms)
        self._idle_lag_ms = self._sibling_lag_ms if is_idle else None
        # A short gap between two records says nothing about their delay.
        self._moved_ms = now_ms if has_moved else self._moved_ms
        if has_moved or now_ms - self._moved_ms > self._idle_timeout.idle_after_ms:
            self._add_sample(now_ms, age_ms)

    def _ends_pause(self, siblings: Mapping[K, SiblingSnapshot]) -> bool:
        """Return whether there are new records, other than results that trail the newest input."""
        if siblings.keys() != self._offsets.keys():
            return True
        is_input_ahead = any(
            not at.gets_results and at.watermark_ms == self._newest_ms for at in siblings.values()
        )
        return any(
            at.offset != self._offsets[each] and not (at.gets_results and is_input_ahead)
            for each, at in siblings.items()
        )

    def _add_sample(self, now_ms: int, age_ms: int) -> None:
        since_ms = now_ms
        # Historical input would add a pair at every poll, and no timeout is long enough for it.
        is_forgetting = self._forgets_peaks or age_ms > HOLD_MS_MAX
        while self._peaks and (is_forgetting or self._peaks[-1][1] <= age_ms):
            since_ms, _ = self._peaks.pop()
        self._peaks.append((since_ms, age_ms))
        self._delay_ms = None
        minimum_ms = self._idle_timeout.idle_after_ms
        if age_ms > HOLD_MS_MAX or now_ms - self._peaks[0][0] < minimum_ms:
            return
        for index, (since_ms, peak_ms) in reversed([*enumerate(self._peaks)]):
            # A burst of records is not yet a live topic, however fresh they are.
            if now_ms - since_ms >= max(2 * peak_ms, minimum_ms // 2):
                self._delay_ms = peak_ms
                self._peaks[:index] = self._peaks[: min(index, 1)]  # One pair covers the rest.
                break

    def get_watermark_ms(self, wall_ms: int) -> int | None:
        """Return the watermark of a partition that was idle until ``wall_ms``; None if unknown.

        Until the topic is idle, it does not pass the newest sibling, so idle partitions cannot
        drive each other forward.
        """
        return max_ignoring_none(
            None if self._delay_ms is None else min(self._newest_ms, wall_ms - self._delay_ms),
            None if self._idle_lag_ms is None else wall_ms - self._idle_lag_ms,
        )
