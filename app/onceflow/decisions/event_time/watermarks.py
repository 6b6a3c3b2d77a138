"""Event time: how far each input partition of a task is, and the tables that it feeds.

1. A window, join or timer waits for the topics that feed it, and for no others. So each table has
   a clock of its own.
2. Records move time. A partition is as far as its newest record, a table as its slowest partition.
3. Silence moves time only once it lasts longer than the data is late anyway. So live data closes
   its last window without another record, and a past day that pauses stands still.
4. What the application sends to itself is as far as its sources
   (`decisions.event_time.watermark_propagation`).

**How late data is** (`InputClock.delay_ms`) is the age of the records that end a silence: the
median of the last ten. A silent partition first stands still for twice as long. Then its time goes
on with the wall clock, as much later. For a past day that is days, so its time stands still. A
partition holds the tables that it feeds back until then, but at most for `HOLD_MS_MAX`.

*Silent* means that the partition has been read to its end, and that nothing comes. One that waits
while others are read is not silent.

The engine keeps the `TaskClock` of the last committed epoch, and adopts the next one with the
commit. So time moves between two epochs: no record pays for it, and an abort has nothing to undo.
Only tasks with timers also follow it from record to record (`engine.event_time.punctuation`).
The clocks of the inputs are in the markers. Those of the tables are not: after a restart they
follow from the inputs, and each table knows itself which windows it has closed (`StoredGrace`).

Times are milliseconds since 1970; ``now_ms`` is a clock of the process that never goes back. Must
never import anything that acts.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median_high
from typing import Final, NamedTuple, TypeAlias

from onceflow.errors import invariant
from onceflow.ids import Partition

HOLD_MS_MAX: Final = 3_600_000
"""How long a silent partition holds others back at most: files that come every half an hour are
complete by then, and a topic that has ended delays nothing for ever."""

_AGES_MAX: Final = 10
"""How many ages of records are kept, to find out how late the data of a partition is."""

_AGED_EACH_MS: Final = 60_000
"""After so long without a silence the age of a record is noted as well. So a topic that had old
records first, and has new ones now, is known to be live after some minutes."""

Feeds: TypeAlias = frozenset[str]
"""The topics that feed a table."""


class Latest(NamedTuple):
    """The event times of consecutive records.

    Fields:
        latest_ms: the largest one; None if there is none.
        ahead: how many records were too far ahead to count.
        first_ms: that of the first record; None if it has none, or counts not.
    """

    latest_ms: int | None
    ahead: int
    first_ms: int | None = None


def latest_of(timestamps_ms: Sequence[int], bound_ms: int) -> Latest:
    """Return how far records move a clock.

    Args:
        timestamps_ms: of the records, at least one; negative for a record without a time.
        bound_ms: a record with a later time is processed but moves no clock: its time is wrong.
    """
    latest_ms, ahead, first_ms = max(timestamps_ms), 0, timestamps_ms[0]
    if latest_ms > bound_ms:
        near = [each for each in timestamps_ms if each <= bound_ms]
        latest_ms, ahead = max(near, default=-1), len(timestamps_ms) - len(near)
    return Latest(
        latest_ms if latest_ms >= 0 else None,
        ahead,
        first_ms if 0 <= first_ms <= bound_ms else None,
    )


class Patience(NamedTuple):
    """How long the silence of a topic says nothing about its time.

    Fields:
        idle_after_ms: at least so long.
        is_exact: whether the application has set it for this topic. Then it is exactly so long,
            however late the data is.
    """

    idle_after_ms: int
    is_exact: bool = False

    def stands_ms(self, delay_ms: int) -> int:
        """Return how long time stands still, for data that is so late."""
        return self.idle_after_ms if self.is_exact else max(self.idle_after_ms, 2 * delay_ms)

    def holds_ms(self, delay_ms: int) -> int:
        """Return how long the partition holds others back."""
        stands_ms = self.stands_ms(delay_ms)
        return stands_ms if self.is_exact else min(stands_ms, max(HOLD_MS_MAX, self.idle_after_ms))


class Progress(NamedTuple):
    """The progress of one partition in an epoch.

    Fields:
        latest_ms: largest event time that was processed; None if no record was.
        is_caught_up: whether the partition is read to its stable end, with nothing of it buffered,
            paused or held back.
        first_age_ms: how old the epoch's first record was; None if no record was processed.
        latest_age_ms: the same for the record with the largest event time, or for how far the
            sources are.
        limit_ms: time goes no further than this, as the application itself sends records here: 0
            as long as that is not known. None if nothing limits it.
        followed: for a partition that only the application fills: how far its sources are. The
            times of its own records do not count then.
    """

    latest_ms: int | None = None
    is_caught_up: bool = False
    first_age_ms: int | None = None
    latest_age_ms: int | None = None
    limit_ms: int | None = None
    followed: Followed | None = None


class Followed(NamedTuple):
    """How far the sources of a partition are, as far as it has processed what they sent.

    Fields:
        clock_ms: None if it is not known, or no source ever had a record.
        quiet_since_ms: since when nothing has come from any of them; None if something may come.
    """

    clock_ms: int | None = None
    quiet_since_ms: int | None = None


@dataclass(frozen=True, slots=True)
class InputClock:
    """The event time of one partition.

    Attributes:
        clock_ms: how far it is; None before the first record.
        rested_ms: how far it would be without silence and limits.
        quiet_since_ms: since when it is caught up without another record; None if it is not.
        ages_ms: how old records were that ended a silence, the last one at the end.
        guess_ms: how late its data is, as long as there are no such records.
        silent_ms: how long it had been silent when this worker took it over.
        follows: whether its sources decide how far it is.
    """

    clock_ms: int | None = None
    rested_ms: int | None = None
    quiet_since_ms: int | None = None
    ages_ms: tuple[int, ...] = ()
    guess_ms: int = 0
    silent_ms: int = 0
    follows: bool = False
    _aged_ms: int = 0

    @classmethod
    def restored(cls, clock_ms: int | None, age_ms: int, delay_ms: int | None) -> InputClock:
        """Return the clock of a partition that is taken over."""
        if delay_ms is None:
            return cls(clock_ms, clock_ms, guess_ms=age_ms)
        return cls(clock_ms, clock_ms, None, (delay_ms,), silent_ms=max(0, age_ms - delay_ms))

    @property
    def delay_ms(self) -> int:
        """How late the data of the partition is."""
        return median_high(self.ages_ms) if self.ages_ms else self.guess_ms

    @property
    def goes_on(self) -> bool:
        """Whether silence has moved its time on."""
        return (self.clock_ms or 0) > (self.rested_ms or 0)

    def holds(self, now_ms: int, patience: Patience, beside_ms: int) -> bool:
        """Return whether the tables that it feeds wait for it.

        Args:
            now_ms: the present time.
            patience: of its topic.
            beside_ms: how late the data beside it is. A partition without any record is taken for
                one that is as late.
        """
        if self.quiet_since_ms is None:
            return True
        silence_ms = self._silence_ms(now_ms, patience)
        if self.follows and self.clock_ms is not None:
            return silence_ms < HOLD_MS_MAX
        return silence_ms < patience.holds_ms(beside_ms if self.clock_ms is None else self.delay_ms)

    def _silence_ms(self, now_ms: int, patience: Patience) -> int:
        """Return how long nothing has come, once that is sure with the time before the takeover."""
        silence_ms = now_ms - (now_ms if self.quiet_since_ms is None else self.quiet_since_ms)
        return silence_ms + (self.silent_ms if silence_ms >= patience.idle_after_ms else 0)

    def advanced(self, progress: Progress, now_ms: int, patience: Patience) -> InputClock:
        """Return the clock after an epoch."""
        if progress.followed is not None:
            clock_ms = latest_known(self.clock_ms, progress.followed.clock_ms)
            quiet_ms = progress.followed.quiet_since_ms
            age_ms = progress.latest_age_ms or 0
            return InputClock(clock_ms, clock_ms, quiet_ms, guess_ms=age_ms, follows=True)
        if progress.latest_ms is None and progress.is_caught_up and self.quiet_since_ms is not None:
            reached_ms = self._moved_by_silence_ms(now_ms, patience)
            return replace(self, clock_ms=self._no_further(reached_ms, progress))
        after = self if progress.latest_ms is None else self._aged(progress, now_ms, patience)
        rested_ms = latest_known(self.clock_ms, self.rested_ms, progress.latest_ms)
        return replace(
            after,
            clock_ms=self._no_further(rested_ms, progress),
            rested_ms=rested_ms,
            quiet_since_ms=now_ms if progress.is_caught_up else None,
        )

    def _no_further(self, reached_ms: int | None, progress: Progress) -> int | None:
        if reached_ms is not None and progress.limit_ms is not None:
            reached_ms = min(reached_ms, progress.limit_ms) or None
        return latest_known(self.clock_ms, reached_ms)

    def _moved_by_silence_ms(self, now_ms: int, patience: Patience) -> int | None:
        silence_ms, delay_ms = self._silence_ms(now_ms, patience), self.delay_ms
        if self.rested_ms is None or silence_ms < patience.stands_ms(delay_ms):
            return self.rested_ms
        return self.rested_ms + silence_ms - (0 if patience.is_exact else 2 * delay_ms)

    def _aged(self, progress: Progress, now_ms: int, patience: Patience) -> InputClock:
        """Return the clock with the age of a record, if one is to be noted."""
        quiet_ms, age_ms = self.quiet_since_ms, progress.first_age_ms
        if quiet_ms is None:
            # What was read belongs to a backlog. How late data is can be guessed by its last
            # record, as its end is often noticed only after that.
            return replace(self, guess_ms=progress.latest_age_ms or 0, silent_ms=0)
        is_due = (
            not self.ages_ms
            or now_ms - self._aged_ms >= _AGED_EACH_MS
            or now_ms - quiet_ms >= patience.idle_after_ms
        )
        if age_ms is None or not is_due:
            return replace(self, silent_ms=0)
        ages_ms = (*self.ages_ms, age_ms)[-_AGES_MAX:]
        return replace(self, ages_ms=ages_ms, silent_ms=0, _aged_ms=now_ms)


class Holder(NamedTuple):
    """The partition that a table waits for; it has no clock before its first record."""

    partition: Partition
    clock_ms: int | None


@dataclass(frozen=True, slots=True)
class TaskClock:
    """The clocks of a task as of one committed epoch.

    Attributes:
        inputs: the clocks of its partitions.
        reached: how far tables are, by the topics that feed them: records for windows that are over
            by then are late. Before a partition that may have records has processed one, there is
            no such time, and nothing is late or due.
    """

    inputs: Mapping[Partition, InputClock] = field(default_factory=dict["Partition", "InputClock"])
    reached: Mapping[Feeds, int] = field(default_factory=dict["Feeds", "int"])

    @property
    def clock_ms(self) -> int | None:
        """How far the slowest table is; None if that is not known."""
        return min(self.reached.values(), default=None)

    def advanced(
        self,
        progress: Mapping[Partition, Progress],
        now_ms: int,
        patience: Callable[[str], Patience],
        feeds: Collection[Feeds],
    ) -> TaskClock:
        """Return the clocks after an epoch; adopt them only once that epoch is committed."""
        inputs = {
            partition: clock.advanced(progress[partition], now_ms, patience(partition.topic))
            for partition, clock in self.inputs.items()
        }
        reached = {
            each: reached_ms
            for each in feeds
            if (reached_ms := self._reached_ms(inputs, each, now_ms, patience)) is not None
        }
        after = TaskClock(inputs, reached)
        after.check_follows(self)
        return after

    def reached_ms(self, feeds: Feeds) -> int | None:
        """Return how far a table is; after a takeover at least as far as its slowest partition."""
        known_ms = self.reached.get(feeds)
        if known_ms is not None:
            return known_ms
        return slowest(clock.clock_ms for clock in _feeding(self.inputs, feeds).values())

    def _reached_ms(
        self,
        inputs: Mapping[Partition, InputClock],
        feeds: Feeds,
        now_ms: int,
        patience: Callable[[str], Patience],
    ) -> int | None:
        known_ms = self.reached_ms(feeds)
        own = _feeding(inputs, feeds)
        holding = _holding(own, now_ms, patience)
        if holding:
            clocks_ms = [clock.clock_ms for clock in holding.values()]
        else:
            clocks_ms = [clock.clock_ms for clock in own.values() if clock.goes_on]
        return latest_known(known_ms, slowest(clocks_ms))

    def raised(self, clocks_ms: Mapping[Feeds, int]) -> TaskClock:
        """Return the clocks with tables advanced to these times, when nothing is left to read."""
        reached = {each: max(self.reached.get(each, at), at) for each, at in clocks_ms.items()}
        return replace(self, reached=reached)

    def with_inputs(self, raised: Mapping[Partition, InputClock]) -> TaskClock:
        """Return the clocks with some partitions moved ahead, and their tables with them."""
        after = TaskClock({**self.inputs, **raised})
        reached = {
            feeds: max(at_ms, after.reached_ms(feeds) or at_ms)
            for feeds, at_ms in self.reached.items()
        }
        return replace(after, reached=reached)

    def at_least(self, reached: Mapping[Feeds, int]) -> TaskClock:
        """Return the clocks with some tables moved on to the times that they reached meanwhile."""
        raised = {
            each: max(self.reached.get(each, at_ms), at_ms) for each, at_ms in reached.items()
        }
        return replace(self, reached={**self.reached, **raised}) if raised else self

    def holding(
        self, feeds: Feeds, now_ms: int, patience: Callable[[str], Patience]
    ) -> set[Partition]:
        """Return the partitions that hold a table back, because they are not idle."""
        return {*_holding(_feeding(self.inputs, feeds), now_ms, patience)}

    def lowered(self, clock_ms: int, read: TaskClock) -> TaskClock:
        """Return the clocks with no table further than this, unless it has ``read`` more."""
        bounds = {each: max(clock_ms, read.reached.get(each, clock_ms)) for each in self.reached}
        reached = {each: min(at_ms, bounds[each]) for each, at_ms in self.reached.items()}
        return replace(self, reached=reached)

    def check_follows(self, before: TaskClock) -> None:
        """Check that these clocks may be committed after ``before``."""
        for partition, clock in self.inputs.items():
            known_ms = before.inputs[partition].clock_ms
            invariant(
                known_ms is None or (clock.clock_ms is not None and clock.clock_ms >= known_ms),
                "INV-CLOCK-1: the watermark must never decrease",
                partition=partition,
                before=known_ms,
                after=clock.clock_ms,
            )

    def holder(
        self, feeds: Feeds, now_ms: int, patience: Callable[[str], Patience]
    ) -> Holder | None:
        """Return the partition that a table waits for; None if time goes on without a record."""
        holding = _holding(_feeding(self.inputs, feeds), now_ms, patience)
        waiting = [Holder(each, at.clock_ms) for each, at in sorted(holding.items())]
        found = min(waiting, key=_how_far, default=None)
        return None if found is None or holding[found.partition].goes_on else found


def _feeding(
    inputs: Mapping[Partition, InputClock], feeds: Feeds
) -> Mapping[Partition, InputClock]:
    return {partition: clock for partition, clock in inputs.items() if partition.topic in feeds}


def _holding(
    inputs: Mapping[Partition, InputClock], now_ms: int, patience: Callable[[str], Patience]
) -> dict[Partition, InputClock]:
    """Return the partitions that hold a table back."""
    used = [clock.delay_ms for clock in inputs.values() if clock.clock_ms is not None]
    beside_ms = max(used, default=0)
    return {
        partition: clock
        for partition, clock in inputs.items()
        if clock.holds(now_ms, patience(partition.topic), beside_ms)
    }


def latest_known(*times_ms: int | None) -> int | None:
    return max((each for each in times_ms if each is not None), default=None)


def slowest(clocks_ms: Iterable[int | None]) -> int | None:
    """Return the smallest of some clocks; None if one of them is unknown, or there is none."""
    smallest_ms: int | None = None
    for each in clocks_ms:
        if each is None:
            return None
        smallest_ms = each if smallest_ms is None else min(smallest_ms, each)
    return smallest_ms


def _how_far(holder: Holder) -> float:
    return float("-inf") if holder.clock_ms is None else holder.clock_ms
