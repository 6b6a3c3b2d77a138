"""Computes the watermarks of a task's input partitions, and of the tables that they feed.

1. Each table has its own watermark, so a window, join or timer waits only for the topics
   that feed it.
2. A partition's watermark is the newest timestamp of its records. A table's watermark is
   the lowest watermark of its input partitions.
3. A partition is *idle* if it is read to its end and no records arrive. After an idle
   timeout, its watermark advances at the speed of the wall clock.
4. If the application itself produces to a topic, the topic takes the watermark of its
   sources (`decisions.event_time.watermark_propagation`).

A partition is not idle if its records merely wait while the worker reads other
partitions.

The idle timeout depends on the *delay of the data* (`InputWatermark.delay_ms`): how far
event times lag behind the wall clock. The delay is the median of the last ten samples,
each taken from a record that ended an idle period. The timeout is twice the delay, but no
less than a configured minimum. An application can also set an exact timeout for a topic.

- Live data has a short delay, so its last window closes without another record.
- Historical data has a delay of days, so a pause in the data closes nothing.
- A partition whose estimate leaves it behind the rest of a live topic follows that topic
  (`decisions.event_time.topic_delay`). A dormant one also follows the live topics that it
  meets (`decisions.event_time.topic_peers`).

A long timeout must not stall a table whose inputs are all behind. So a table ignores a
partition that has been idle for `HOLD_MS_MAX`, unless the application has configured a
longer wait (`PartitionIdleTimeout`).

Watermarks advance only between transactions: at each commit, the engine replaces the
task's `WatermarkState` with a new one. So there is no cost per record, and an abort has
nothing to undo. Tasks with timers are an exception, because they also advance watermarks
per record (`engine.punctuation.punctuation`).

Partition watermarks are stored in the offset metadata. Table watermarks are derived from
them after a restart. Each table also stores which windows it has closed
(`WindowCloseTimeStore`).

Times are milliseconds since 1970, except that ``now_ms`` is monotonic process time. This
module must not import anything with side effects.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from msgspec import Struct, structs

from onceflow.errors import invariant
from onceflow.ids import Partition

HOLD_MS_MAX: Final = 3_600_000
"""The longest time for which an idle partition holds back the watermark by default.

An hour is long enough for a topic that gets data only every half hour. Without a limit, an
abandoned topic could delay results forever. An application can configure a longer wait (see
`PartitionIdleTimeout`).
"""

CURRENT_AGE_MS_MAX: Final = 15_000
"""The age up to which an idle watermark keeps up with the wall clock, so `HOLD_MS_MAX` is moot.

It covers the default idle timeout, and the commits and polls that pass a watermark on.
"""

IDLE_LAG_FACTOR: Final = 3
"""An idle watermark trails the wall clock by the delay, plus the timeout of twice the delay."""

_AGES_MAX: Final = 10
"""The number of samples used to estimate how far event time lags the wall clock."""

_AGE_SAMPLE_INTERVAL_MS: Final = 60_000
"""How often a busy partition measures the lag of its event times behind the wall clock.

When a topic moves from historical records to live records, the estimated lag adapts within minutes.
"""

_SAMPLE_WAIT_MS_MAX: Final = 1_000
"""How long a record may wait in the worker, as for its turn in a merge, and still be a sample."""


type FeedingTopics = frozenset[str]
"""The names of the input topics whose records update a table."""


class EventTimeSummary(NamedTuple):
    """The first and the largest event time of a batch of consecutive records.

    Fields:
        latest_ms: the largest event time; None if no record has a usable timestamp.
        future_count: the number of timestamps that were ignored because they are too far in the
            future.
        first_ms: the first record's event time; None if it is missing or ignored.
    """

    latest_ms: int | None
    future_count: int
    first_ms: int | None = None


def summarize_timestamps(timestamps_ms: Sequence[int], limit_ms: int) -> EventTimeSummary:
    """Return the first and the largest event time of consecutive records, for the watermark.

    Args:
        timestamps_ms: the records' timestamps. The sequence must not be empty. A negative value
            means that a record has no timestamp.
        limit_ms: the latest plausible event time. A record with a later timestamp is still
            processed, but does not advance the watermark.
    """
    latest_ms, future_count, first_ms = max(timestamps_ms), 0, timestamps_ms[0]
    if latest_ms > limit_ms:
        plausible = [each for each in timestamps_ms if each <= limit_ms]
        latest_ms, future_count = max(plausible, default=-1), len(timestamps_ms) - len(plausible)
    return EventTimeSummary(
        latest_ms if latest_ms >= 0 else None,
        future_count,
        first_ms if 0 <= first_ms <= limit_ms else None,
    )


class PartitionIdleTimeout(NamedTuple):
    """The time that a partition must be idle before its watermark advances without records.

    Fields:
        idle_after_ms: the minimum timeout. The actual timeout is longer if the partition's event
            times lag far behind the wall clock.
        is_exact: whether the application has set the timeout for this topic. The timeout is then
            exactly ``idle_after_ms``.
    """

    idle_after_ms: int
    is_exact: bool = False

    @property
    def hold_limit_ms(self) -> int:
        """The longest time for which an idle partition holds back a watermark, at any delay."""
        return max(HOLD_MS_MAX, self.idle_after_ms)

    def idle_ms_before_advancing(self, delay_ms: int) -> int:
        """Return how long a partition must be idle before its watermark advances by itself.

        ``delay_ms`` is how far the partition's event times usually lag behind the wall clock.
        The result is twice that delay, but at least ``idle_after_ms``. For example, records that
        are a day old give a timeout of two days. So a short pause in historical data closes no
        windows.

        If the application has set the topic's timeout (``is_exact``), the result is always
        ``idle_after_ms``.
        """
        return self.idle_after_ms if self.is_exact else max(self.idle_after_ms, 2 * delay_ms)

    def max_hold_back_ms(self, delay_ms: int) -> int:
        """Return the longest time for which an idle partition holds back a table's watermark.

        ``delay_ms`` is the usual lag of the partition's event times behind the wall clock.
        """
        return min(self.idle_ms_before_advancing(delay_ms), self.hold_limit_ms)

    def max_upstream_hold_back_ms(self, watermark_ms: int | None, peer_delay_ms: int) -> int:
        """Return `max_hold_back_ms` for a watermark that another task maintains.

        That task advances it after the idle timeout, unless there has never been a record.
        """
        if watermark_ms is None:
            return self.max_hold_back_ms(peer_delay_ms)
        return self.hold_limit_ms


class Progress(NamedTuple):
    """The event-time progress of one input partition during one transaction (epoch).

    The *age* of an event time is how far it lies behind the wall clock.

    The application itself may produce to the partition, as after a ``group_by``. The
    partitions from which those records originate are called *upstream* partitions.

    Fields:
        latest_ms: the largest event time that was processed; None if no record was processed.
        is_caught_up: whether the partition is read up to its last stable offset, and none of
            its records is buffered, paused or held back.
        first_age_ms: the age of the first processed record; None if no record was processed.
        latest_age_ms: the age of ``latest_ms``. If ``upstream`` is set, it is the delay of
            the upstream partitions instead.
        limit_ms: an upper limit for the watermark, so that the watermark does not overtake
            records that are still on their way from upstream. It is 0 while the limit is
            unknown, and None if there is no limit.
        upstream: the watermark of the upstream partitions, which is used instead of the
            timestamps in this partition. It is set only if the application is this
            partition's only producer.
        unconfirmed_ms: the time since the broker last showed that the partition is caught up.
            Records may have arrived since, so this time does not advance the watermark.
        prior_age_ms: the age of `InputWatermark.highest_ms` before this transaction.
        topic_watermark_ms: the watermark that its topic or its peers give to an idle partition.
        has_sender_backlog: whether the application is behind in the input that it sends here.
        spare_ms: how far tables may pass ``limit_ms`` while the partition is idle. It is None
            unless the partition gets the results of a stage, which need no new input.
        is_unused: whether such a partition has had no record, and has the senders' watermark.
        scanned_ms: the time up to which no unknown topic of a pattern can have had records. The
            watermark does not pass it. It is None if no pattern matters to the partition.
        has_results: whether windows or timers of the application send their results here.
        has_ended: whether all upstream topics are deleted, and all their records are processed.
    """

    latest_ms: int | None = None
    is_caught_up: bool = False
    first_age_ms: int | None = None
    latest_age_ms: int | None = None
    limit_ms: int | None = None
    upstream: UpstreamWatermarkProgress | None = None
    unconfirmed_ms: int = 0
    prior_age_ms: int = 0
    topic_watermark_ms: int | None = None
    has_sender_backlog: bool = False
    spare_ms: int | None = None
    is_unused: bool = False
    scanned_ms: int | None = None
    has_results: bool = False
    has_ended: bool = False

    @property
    def sender_ms(self) -> int | None:
        """The value of `InputWatermark.sender_ms`, if the partition is idle."""
        if self.has_sender_backlog:
            return self.limit_ms
        return None if self.spare_ms is None else self.limit_ms and self.limit_ms + self.spare_ms

    def without_sender_lag(self, age_ms: int, time_ms: int | None = None) -> int:
        """Return the part of a live result's age that the watermark of its stage does not explain.

        ``limit_ms`` waits for that stage. If its lag counted as delay, each stage would triple it.
        ``time_ms`` is the time of the result, if an earlier transaction has measured its age.
        """
        if not (self.has_results and self.limit_ms) or age_ms > HOLD_MS_MAX:
            return age_ms
        if time_ms is None:
            time_ms = (self.latest_ms or 0) + (self.latest_age_ms or 0) - age_ms
        return min(age_ms, max(0, self.limit_ms - time_ms))

    @property
    def newest_age_ms(self) -> int:
        """The age of the highest time that the partition has reached, with this transaction."""
        ages_ms = self.prior_age_ms, self.latest_age_ms
        return min(each for each in ages_ms if each is not None)


class UpstreamWatermarkProgress(NamedTuple):
    """The combined watermark and idle state of the upstream partitions that feed a partition.

    When these values are measured, records from upstream may still be waiting in the downstream
    partition. That partition may use the values only after it has processed those records.

    Fields:
        watermark_ms: the combined watermark; None if unknown, or if no upstream partition ever had
            a record.
        idle_since_ms: the time when all upstream partitions became idle; None if more records may
            arrive.
    """

    watermark_ms: int | None = None
    idle_since_ms: int | None = None


class InputWatermark(Struct, frozen=True):
    """The watermark and idle state of one input partition.

    While a partition is idle, its watermark may advance with the wall clock. The usual lag of
    its event times behind the wall clock is tracked for this purpose.

    Attributes:
        watermark_ms: the watermark; None before the first record.
        base_ms: the watermark as of the last records, before it is capped or advanced for the
            idle time since those records.
        idle_since_ms: the time when the partition became idle; None if it is not idle.
        ages_ms: samples of the lag, most recent last. Each sample comes from the first record
            after an idle period.
        estimated_delay_ms: an estimate of the lag, used while ``ages_ms`` is empty.
        prior_idle_ms: how long the partition had been idle before ``idle_since_ms``, such as
            before a takeover or during a broker outage.
        follows_upstream: whether the watermark comes from upstream partitions, as after a
            ``group_by``.
        quiet_since_ms: the time since which the partition has had no record. Unlike
            ``idle_since_ms``, it lasts through outages and takeovers.
        is_left_out: whether tables ignore the idle partition whatever its own delay is, because
            it follows its topic or has reached `HOLD_MS_MAX`.
        topic_lag_ms: the age of the watermark while it follows its topic, or else None.
        sender_ms: the watermark of an idle partition's senders, if they have a backlog or emit
            results. No table passes it, even if it ignores the partition.
        is_unused: see `Progress`. Tables with other input wait only for ``sender_ms``.
        has_ended: see `Progress`. The partition is then an input of no table.
    """

    watermark_ms: int | None = None
    base_ms: int | None = None
    idle_since_ms: int | None = None
    ages_ms: tuple[int, ...] = ()
    estimated_delay_ms: int = 0
    prior_idle_ms: int = 0
    follows_upstream: bool = False
    quiet_since_ms: int | None = None
    is_left_out: bool = False
    topic_lag_ms: int | None = None
    sender_ms: int | None = None
    is_unused: bool = False
    has_ended: bool = False
    _age_sampled_ms: int = 0
    _ended_idleness_ms: tuple[int, int] | None = None
    """The start and the end of the last idle period, until the next record is processed."""
    _last_idle_since_ms: int | None = None
    _record_ms: int = 0
    _first_sampled_ms: int = 0
    """The event time of the first sample, or 0 if an earlier owner has taken it."""

    @classmethod
    def from_takeover(
        cls, watermark_ms: int | None, age_ms: int, delay_ms: int | None
    ) -> InputWatermark:
        """Create the watermark state of a partition that this worker takes over.

        The partition may already be idle. For example, its watermark is 60 s behind the wall
        clock, but its records usually arrive only 5 s after their event time. The partition
        then counts as having been idle for 55 s.

        Args:
            watermark_ms: the partition's stored watermark; None if it has none.
            age_ms: how far that watermark is behind the wall clock now.
            delay_ms: how far the partition's event times usually lag behind the wall clock.
                If this is None (unknown), all of ``age_ms`` counts as lag, not as idle time.
        """
        if delay_ms is None:
            return cls(watermark_ms, watermark_ms, estimated_delay_ms=age_ms)
        return cls(
            watermark_ms, watermark_ms, None, (delay_ms,), prior_idle_ms=max(0, age_ms - delay_ms)
        )

    @property
    def delay_ms(self) -> int:
        """How far the partition's event times usually lag behind the wall clock.

        This is the median of ``ages_ms``, or ``estimated_delay_ms`` if there are no samples yet.
        Of two samples the lower one counts, so that one late record does not set the delay.
        """
        if not self.ages_ms:
            return self.estimated_delay_ms
        return sorted(self.ages_ms)[(len(self.ages_ms) - 1) // 2]

    @property
    def peer_delay_ms(self) -> int:
        """The delay to assume for another input of the same table that has had no record yet."""
        return self.delay_ms if self.topic_lag_ms is None else self.topic_lag_ms // IDLE_LAG_FACTOR

    @property
    def highest_ms(self) -> int:
        """The highest time that the partition has reached, even if it is capped; 0 if none."""
        return max(self.watermark_ms or 0, self.base_ms or 0)

    @property
    def latest_record_ms(self) -> int:
        """The highest time of a record, or of the restored watermark; 0 if there is none."""
        return self._record_ms or self.base_ms or 0

    @property
    def sampled_span_ms(self) -> int:
        """The event time that the records have covered since the first sample of the delay."""
        return self.latest_record_ms - self._first_sampled_ms

    @property
    def has_advanced_while_idle(self) -> bool:
        """Whether the watermark has advanced because the partition is idle."""
        return (self.watermark_ms or 0) > (self.base_ms or 0)

    def has_reached_hold_limit(self, now_ms: int, idle_timeout: PartitionIdleTimeout) -> bool:
        """Return whether the partition is idle, and has had no record for `HOLD_MS_MAX`."""
        return (
            not idle_timeout.is_exact
            and self.idle_since_ms is not None
            and self.quiet_since_ms is not None
            and now_ms - self.idle_since_ms >= idle_timeout.idle_after_ms
            and now_ms - self.quiet_since_ms >= HOLD_MS_MAX
        )

    def is_left_behind(
        self, now_ms: int, lag_ms_max: int, age_ms: Callable[[int], int], *, is_exact: bool
    ) -> bool:
        """Return whether the partition is idle, and its own timeout leaves it that far behind."""
        if self.idle_since_ms is None or self.base_ms is None or self.follows_upstream:
            return False
        idle_ms = now_ms - self.idle_since_ms + self.prior_idle_ms
        return age_ms(self.base_ms) - idle_ms + (0 if is_exact else 2 * self.delay_ms) > lag_ms_max

    def is_holding_back(
        self, now_ms: int, idle_timeout: PartitionIdleTimeout, peer_delay_ms: int
    ) -> bool:
        """Return whether this partition still counts towards the watermark of its tables.

        A table's watermark is the lowest among its input partitions. A partition that has been
        idle for long enough is left out, so that it does not stall the table.

        Args:
            now_ms: the current monotonic time.
            idle_timeout: the idle timeout of the partition's topic.
            peer_delay_ms: how far the event times of the table's other input partitions lag
                behind the wall clock. It stands in for this partition's own delay if this
                partition has never had a record.
        """
        if self.is_left_out or self.is_unused:
            return False
        if self.idle_since_ms is None:
            return True
        if now_ms - self.idle_since_ms < idle_timeout.idle_after_ms and not self.follows_upstream:
            return True  # No timeout is shorter.
        idle_ms = self._idle_duration_ms(now_ms, idle_timeout)
        if self.follows_upstream:
            limit_ms = idle_timeout.max_upstream_hold_back_ms(self.watermark_ms, peer_delay_ms)
            return idle_ms < limit_ms
        return idle_ms < idle_timeout.max_hold_back_ms(
            peer_delay_ms if self.watermark_ms is None else self.delay_ms
        )

    def is_steadily_idle(self, now_ms: int, idle_timeout: PartitionIdleTimeout) -> bool:
        """Return whether the partition is idle, and an outdated watermark can only delay tables.

        That is not so when its timeout has just ended: tables would ignore it, and follow other
        idle partitions, instead of its advancing watermark.
        """
        return self.idle_since_ms is not None and (
            self.has_advanced_while_idle or self.is_holding_back(now_ms, idle_timeout, 0)
        )

    def _idle_duration_ms(self, now_ms: int, idle_timeout: PartitionIdleTimeout) -> int:
        """Return how long the partition has been idle.

        The partition may already have been idle when this worker took it over. That earlier time
        does not count at first. It is added once this worker has itself seen the partition idle
        for ``idle_timeout.idle_after_ms``.
        """
        idle_ms = now_ms - (now_ms if self.idle_since_ms is None else self.idle_since_ms)
        # Idle time from before the takeover counts only once this worker has itself seen the
        # partition idle for the timeout.
        return idle_ms + (self.prior_idle_ms if idle_ms >= idle_timeout.idle_after_ms else 0)

    def after_epoch(
        self, progress: Progress, now_ms: int, idle_timeout: PartitionIdleTimeout
    ) -> InputWatermark:
        """Return the partition's new watermark state after one transaction (epoch)."""
        if progress.upstream is not None:
            watermark_ms = max_ignoring_none(self.watermark_ms, progress.upstream.watermark_ms)
            idle_since_ms = progress.upstream.idle_since_ms
            age_ms = progress.latest_age_ms or 0
            is_still_idle = idle_since_ms is not None and idle_since_ms == self.idle_since_ms
            return InputWatermark(
                watermark_ms,
                self.base_ms if is_still_idle else watermark_ms,
                idle_since_ms,
                estimated_delay_ms=age_ms,
                follows_upstream=True,
                quiet_since_ms=idle_since_ms,
                sender_ms=progress.sender_ms if progress.is_unused else None,
                is_unused=progress.is_unused,
                has_ended=progress.has_ended,
            )
        if progress.latest_ms is None and progress.is_caught_up and self.idle_since_ms is not None:
            own_ms = self._idle_watermark_ms(now_ms - progress.unconfirmed_ms, idle_timeout)
            topic_ms = progress.topic_watermark_ms
            reached_ms = own_ms if topic_ms is None else max_ignoring_none(own_ms, topic_ms)
            return structs.replace(
                self,
                watermark_ms=self._cap_watermark_at_limit(reached_ms, progress),
                # The first results can arrive before the watermark of their stage is known.
                estimated_delay_ms=progress.without_sender_lag(
                    self.estimated_delay_ms, self.latest_record_ms
                ),
                topic_lag_ms=None if topic_ms is None else progress.prior_age_ms,
                sender_ms=progress.sender_ms,
                is_unused=progress.is_unused,
                is_left_out=progress.limit_ms is None
                and (topic_ms is not None or self.has_reached_hold_limit(now_ms, idle_timeout)),
            )
        after = (
            self
            if progress.latest_ms is None
            else self._with_age_sample(progress, now_ms, idle_timeout)
        )
        base_ms = max_ignoring_none(self.watermark_ms, self.base_ms, progress.latest_ms)
        since_ms = self._last_idle_since_ms
        if since_ms is None:
            since_ms = now_ms - self.prior_idle_ms
        # Idle time that is part of the new base must not count again.
        prior_idle_ms = 0 if self.has_advanced_while_idle else after.prior_idle_ms
        if progress.is_caught_up and not idle_timeout.is_exact:
            # After an outage, the last record is old because the worker could not read it. A
            # producer can fall behind too, so only the time since the last catch-up is made up for.
            missed_ms = min(progress.newest_age_ms - after.delay_ms, now_ms - since_ms)
            prior_idle_ms = max(prior_idle_ms, missed_ms)
        ended_ms = self._ended_idleness_ms
        if self.idle_since_ms is not None:
            ended_ms = self.idle_since_ms, now_ms
        is_quiet = progress.latest_ms is None and self.quiet_since_ms is not None
        return structs.replace(
            after,
            watermark_ms=self._cap_watermark_at_limit(base_ms, progress),
            base_ms=base_ms,
            idle_since_ms=now_ms if progress.is_caught_up else None,
            prior_idle_ms=prior_idle_ms,
            quiet_since_ms=self.quiet_since_ms if is_quiet else now_ms,
            is_left_out=False,
            is_unused=False,
            topic_lag_ms=None,
            sender_ms=None,
            _ended_idleness_ms=ended_ms if progress.latest_ms is None else None,
            _last_idle_since_ms=now_ms if progress.is_caught_up else since_ms,
            _record_ms=max(self.latest_record_ms, progress.latest_ms or 0),
        )

    def _cap_watermark_at_limit(self, reached_ms: int | None, progress: Progress) -> int | None:
        if reached_ms is not None and progress.limit_ms is not None:
            reached_ms = min(reached_ms, progress.limit_ms) or None
        if reached_ms is not None and progress.scanned_ms is not None:
            reached_ms = min(reached_ms, progress.scanned_ms)
        return max_ignoring_none(self.watermark_ms, reached_ms)

    def _idle_watermark_ms(self, now_ms: int, idle_timeout: PartitionIdleTimeout) -> int | None:
        idle_ms = self._idle_duration_ms(now_ms, idle_timeout)
        if self.base_ms is None or idle_ms < idle_timeout.idle_after_ms:
            return self.base_ms
        delay_ms = self.delay_ms
        if idle_ms < idle_timeout.idle_ms_before_advancing(delay_ms):
            return self.base_ms
        return self.base_ms + idle_ms - (0 if idle_timeout.is_exact else 2 * delay_ms)

    def _is_leap_from_history(self, progress: Progress) -> bool:
        """Return whether the first record is recent, and skips most of a delay of over an hour.

        A daily batch also ends with recent records, but reaches them step by step.
        """
        if not self.ages_ms or progress.first_age_ms is None:
            return False
        leap_ms = progress.prior_age_ms - progress.first_age_ms
        return progress.first_age_ms <= HOLD_MS_MAX < self.delay_ms < 2 * leap_ms

    def _with_age_sample(
        self, progress: Progress, now_ms: int, idle_timeout: PartitionIdleTimeout
    ) -> InputWatermark:
        """Return a copy with an updated estimate of how far event time lags the wall clock."""
        idle_since_ms, age_ms = self.idle_since_ms, progress.first_age_ms
        ended_ms = self._ended_idleness_ms
        if idle_since_ms is None and ended_ms and now_ms - ended_ms[1] <= _SAMPLE_WAIT_MS_MAX:
            idle_since_ms = ended_ms[0]
        if idle_since_ms is None and self._is_leap_from_history(progress):
            idle_since_ms = now_ms - idle_timeout.idle_after_ms  # No worker saw the idle period.
        is_out_of_order = (progress.latest_ms or 0) < (self.base_ms or 0)
        is_forwarded_late = progress.has_sender_backlog or progress.limit_ms == 0
        if idle_since_ms is None or is_forwarded_late:
            # These records belong to a backlog. Estimate the delay from the newest one, because
            # the end of a backlog is often detected only afterwards.
            newest_age_ms = progress.prior_age_ms if is_out_of_order else progress.latest_age_ms
            delay_ms = progress.without_sender_lag(newest_age_ms or 0)
            return structs.replace(self, estimated_delay_ms=delay_ms, prior_idle_ms=0)
        is_due = (
            not self.ages_ms
            or now_ms - self._age_sampled_ms >= _AGE_SAMPLE_INTERVAL_MS
            or now_ms - idle_since_ms >= idle_timeout.idle_after_ms
            or (age_ms or 0) <= CURRENT_AGE_MS_MAX < HOLD_MS_MAX < self.delay_ms  # History is over.
        )
        if age_ms is None or not is_due:
            return structs.replace(self, prior_idle_ms=0)
        ages_ms = (*self.ages_ms, progress.without_sender_lag(age_ms))[-_AGES_MAX:]
        if is_out_of_order and not self.ages_ms:
            ages_ms = self.estimated_delay_ms, age_ms  # A late record is never the only sample.
        first_ms = (progress.latest_ms or 0) + (progress.latest_age_ms or 0) - age_ms
        return structs.replace(
            self,
            ages_ms=ages_ms,
            prior_idle_ms=0,
            _age_sampled_ms=now_ms,
            _first_sampled_ms=self._first_sampled_ms if self.ages_ms else first_ms,
        )


class WatermarkBlockingPartition(NamedTuple):
    """An input partition that keeps a table's watermark from advancing.

    ``watermark_ms`` is the partition's own watermark, or None before its first record.
    """

    partition: Partition
    watermark_ms: int | None


@dataclass(frozen=True, slots=True)
class WatermarkState:
    """The watermarks of one task's input partitions and tables, as of the last commit.

    Attributes:
        inputs: the watermark of each input partition.
        table_watermarks: maps a set of input topics to the watermark of the tables that
            those topics feed. The entry is missing while the tables still wait for an input
            partition's first record. During that wait, no record is late and no window is
            due.
    """

    inputs: Mapping[Partition, InputWatermark] = field(
        default_factory=dict["Partition", "InputWatermark"]
    )
    table_watermarks: Mapping[FeedingTopics, int] = field(
        default_factory=dict["FeedingTopics", "int"]
    )

    @property
    def watermark_ms(self) -> int | None:
        """The lowest watermark of any table, or None if no table has a watermark."""
        return min(self.table_watermarks.values(), default=None)

    def after_epoch(
        self,
        progress: Mapping[Partition, Progress],
        now_ms: int,
        idle_timeout: Callable[[str], PartitionIdleTimeout],
        feeds: Collection[FeedingTopics],
    ) -> WatermarkState:
        """Return the task's watermarks as they will be after a transaction (epoch).

        ``progress`` says how far each input partition advanced in that transaction. An input
        without an entry keeps its watermark. The caller must not use the result until the
        transaction has committed.
        """
        inputs = {**self.inputs} | {
            partition: self.inputs[partition].after_epoch(
                own, now_ms, idle_timeout(partition.topic)
            )
            for partition, own in progress.items()
            if partition in self.inputs
        }
        reached = {
            each: reached_ms
            for each in feeds
            if (reached_ms := self._next_table_watermark_ms(inputs, each, now_ms, idle_timeout))
            is not None
        }
        after = WatermarkState(inputs, reached)
        after.check_monotonic(self)
        return after

    def table_watermark_ms(self, feeds: FeedingTopics) -> int | None:
        """Return the watermark of the table whose input topics are ``feeds``; None if unknown."""
        known_ms = self.table_watermarks.get(feeds)
        if known_ms is not None:
            return known_ms
        # Right after a rebalance, the table has no watermark of its own yet.
        return min_watermark(
            watermark.watermark_ms
            for watermark in _select_table_input_watermarks(self.inputs, feeds).values()
        )

    def _next_table_watermark_ms(
        self,
        inputs: Mapping[Partition, InputWatermark],
        feeds: FeedingTopics,
        now_ms: int,
        idle_timeout: Callable[[str], PartitionIdleTimeout],
    ) -> int | None:
        known_ms = self.table_watermark_ms(feeds)
        own = _select_table_input_watermarks(inputs, feeds)
        if len(own) == 1:
            [only] = own.values()
            if only.watermark_ms == known_ms:
                return known_ms
            if only.sender_ms is None and only.has_advanced_while_idle:
                return max_ignoring_none(known_ms, only.watermark_ms)  # It decides in any case.
        # Later stages follow the partitions, so a table must never be behind all of them.
        deciding = _select_deciding_inputs(own, now_ms, idle_timeout).values() or [
            each for each in own.values() if each.watermark_ms is not None
        ]
        reached_ms = min_watermark([each.watermark_ms for each in deciding])
        for each in own.values():
            if each.sender_ms is not None:
                limit_ms = max_ignoring_none(each.watermark_ms, each.sender_ms or None)
                reached_ms = min_watermark([reached_ms, limit_ms])
        return max_ignoring_none(known_ms, reached_ms)

    def find_deciding_partition(
        self, feeds: FeedingTopics, now_ms: int, idle_timeout: Callable[[str], PartitionIdleTimeout]
    ) -> Partition | None:
        """Return the input partition that a table's watermark depends on, even if it is idle."""
        own = _select_table_input_watermarks(self.inputs, feeds)
        deciding = _select_deciding_inputs(own, now_ms, idle_timeout) or own
        deciding = {*deciding, *[each for each, at in own.items() if at.sender_ms is not None]}
        return min(sorted(deciding), key=lambda each: own[each].watermark_ms or 0, default=None)

    def with_final_watermarks(self, watermarks_ms: Mapping[FeedingTopics, int]) -> WatermarkState:
        """Return a copy with the table watermarks to use once all input has been read.

        Each watermark is raised to its value in ``watermarks_ms``, unless it is already higher.
        The copy has only the table watermarks that ``watermarks_ms`` lists.
        """
        reached = {
            each: max(self.table_watermarks.get(each, at), at) for each, at in watermarks_ms.items()
        }
        return replace(self, table_watermarks=reached)

    def with_input_watermarks(self, advanced: Mapping[Partition, InputWatermark]) -> WatermarkState:
        """Return a copy with new watermarks for the partitions in ``advanced``.

        The watermarks of the tables that these partitions feed advance accordingly.
        """
        after = WatermarkState({**self.inputs, **advanced})
        reached = {
            feeds: max(at_ms, after.table_watermark_ms(feeds) or at_ms)
            for feeds, at_ms in self.table_watermarks.items()
        }
        return replace(after, table_watermarks=reached)

    def with_tables_advanced(self, reached: Mapping[FeedingTopics, int]) -> WatermarkState:
        """Return a copy in which table watermarks are raised to the values in ``reached``.

        ``reached`` identifies each table by its set of input topics. No watermark is lowered.
        """
        raised = {
            each: max(self.table_watermarks.get(each, at_ms), at_ms)
            for each, at_ms in reached.items()
        }
        return (
            replace(self, table_watermarks={**self.table_watermarks, **raised}) if raised else self
        )

    def find_blocking_partitions(
        self, feeds: FeedingTopics, now_ms: int, idle_timeout: Callable[[str], PartitionIdleTimeout]
    ) -> set[Partition]:
        """Return the input partitions that a table's watermark must wait for.

        ``feeds`` is the set of the table's input topics. Partitions that have been idle for long
        enough are left out.
        """
        own = _select_table_input_watermarks(self.inputs, feeds)
        awaited = {partition for partition, at in own.items() if at.sender_ms is not None}
        return awaited.union(_select_inputs_blocking_watermark(own, now_ms, idle_timeout))

    def with_tables_capped(self, watermark_ms: int, read: WatermarkState) -> WatermarkState:
        """Return a copy in which table watermarks are capped at ``watermark_ms``.

        At the end of a bounded run, the watermarks jump ahead to close the remaining windows.
        But one transaction may close only some of these windows. The cap keeps the committed
        watermarks at the time up to which windows were actually closed.

        ``read`` holds the watermarks from before the jump, which come from input records. No
        table is lowered below its watermark in ``read``.
        """
        bounds = {
            each: max(watermark_ms, read.table_watermarks.get(each, watermark_ms))
            for each in self.table_watermarks
        }
        reached = {each: min(at_ms, bounds[each]) for each, at_ms in self.table_watermarks.items()}
        return replace(self, table_watermarks=reached)

    def check_monotonic(self, before: WatermarkState) -> None:
        """Check that no partition's watermark is lower than in ``before``."""
        for partition, watermark in self.inputs.items():
            known_ms = before.inputs[partition].watermark_ms
            if watermark.watermark_ms == known_ms:
                continue
            invariant(
                known_ms is None
                or (watermark.watermark_ms is not None and watermark.watermark_ms >= known_ms),
                "INV-CLOCK-1: the watermark must never decrease",
                partition=partition,
                before=known_ms,
                after=watermark.watermark_ms,
            )

    def find_slowest_partition(
        self, feeds: FeedingTopics, now_ms: int, idle_timeout: Callable[[str], PartitionIdleTimeout]
    ) -> WatermarkBlockingPartition | None:
        """Return the input partition that holds back a table's watermark the most.

        ``feeds`` are the table's input topics. Return None if no partition holds the watermark
        back. Also return None if the slowest partition is idle and its watermark already
        advances with the wall clock.
        """
        holding = _select_inputs_blocking_watermark(
            _select_table_input_watermarks(self.inputs, feeds), now_ms, idle_timeout
        )
        waiting = [
            WatermarkBlockingPartition(each, at.watermark_ms)
            for each, at in sorted(holding.items())
        ]
        found = min(waiting, key=_watermark_sort_key, default=None)
        return None if found is None or holding[found.partition].has_advanced_while_idle else found


def _select_table_input_watermarks(
    inputs: Mapping[Partition, InputWatermark], feeds: FeedingTopics
) -> Mapping[Partition, InputWatermark]:
    return {each: at for each, at in inputs.items() if each.topic in feeds and not at.has_ended}


def _select_inputs_blocking_watermark(
    inputs: Mapping[Partition, InputWatermark],
    now_ms: int,
    idle_timeout: Callable[[str], PartitionIdleTimeout],
) -> dict[Partition, InputWatermark]:
    """Return the input partitions that keep a table's watermark from advancing."""
    peers, peer_delay_ms = [at for at in inputs.values() if at.watermark_ms is not None], 0
    if len(peers) < len(inputs):
        peer_delay_ms = max([at.peer_delay_ms for at in peers], default=0)
    return {
        partition: watermark
        for partition, watermark in inputs.items()
        if watermark.is_holding_back(now_ms, idle_timeout(partition.topic), peer_delay_ms)
    }


def _select_deciding_inputs(
    inputs: Mapping[Partition, InputWatermark],
    now_ms: int,
    idle_timeout: Callable[[str], PartitionIdleTimeout],
) -> dict[Partition, InputWatermark]:
    """Return the input partitions whose lowest watermark is that of their table.

    If all are idle, these are the advancing ones. `HOLD_MS_MAX` applies among them too.
    """
    if holding := _select_inputs_blocking_watermark(inputs, now_ms, idle_timeout):
        return holding
    advancing = {
        each: at for each, at in inputs.items() if at.has_advanced_while_idle and not at.is_unused
    }
    return {
        each: at
        for each, at in advancing.items()
        if not at.has_reached_hold_limit(now_ms, idle_timeout(each.topic))
        or IDLE_LAG_FACTOR * at.delay_ms <= CURRENT_AGE_MS_MAX
    } or advancing


def max_ignoring_none(*times_ms: int | None) -> int | None:
    largest_ms: int | None = None
    for each in times_ms:
        if each is not None and (largest_ms is None or each > largest_ms):
            largest_ms = each
    return largest_ms


def min_watermark(watermarks_ms: Iterable[int | None]) -> int | None:
    """Return the lowest watermark. Return None if the input is empty or contains None."""
    smallest_ms: int | None = None
    for each in watermarks_ms:
        if each is None:
            return None
        if smallest_ms is None or each < smallest_ms:
            smallest_ms = each
    return smallest_ms


def _watermark_sort_key(holder: WatermarkBlockingPartition) -> float:
    return float("-inf") if holder.watermark_ms is None else holder.watermark_ms
