"""Event time of partitions that the application fills itself: they are as far as their sources.

Behind a ``group_by`` the records of all source partitions are mixed, so the times of the records
that came do not show which times are still to come. The clocks of the sources do. They are in the
markers, which are committed together with the records that were sent on. So the reader of a
partition behind the sources repeats two steps, in this order: it reads the markers of all source
partitions, and then the end of its own partition, as a read_uncommitted client sees it. Every
record that the sources sent up to these clocks lies before that end. Once the reader has passed
the end, its partition is as far as the sources were. If Kafka lost the end of the log, the
remaining records lie before the new end.

The sources together are as far as the slowest of them. Their owners know how late their data is,
and commit a clock that goes on in silence once a second. So a source whose clock stands still holds
the others back, until it has been read to its end and silent for `HOLD_MS_MAX`. One without any
record may be left out sooner, if the data beside it is live. A source that is behind a ``group_by``
itself is never left out once it has a clock: it may be quiet only while its own sources are slow.

Control records in the partition itself would show the same. But they would cost each worker a
record per partition and second, and every reader would have to know them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from onceflow.decisions.event_time.watermarks import (
    HOLD_MS_MAX,
    Followed,
    Holder,
    Patience,
    latest_known,
)
from onceflow.ids import Partition

_MARKS_MAX = 64
"""Most ends that are remembered for a partition that is read slowly. If there are more, every other
one is dropped, so that its clock moves in longer steps."""


class Look(NamedTuple):
    """The state of one source partition at one look.

    Fields:
        offset: the committed one; None before the first.
        clock_ms: in its marker; None if it has none, as markers from before event time.
        is_read: whether no record was left behind the offset, by a later look at the end.
            False for a partition behind a ``group_by``, unless none of its sources has a clock.
        has_due_left: whether results that are due by that clock have yet to be sent. The clock
            then says nothing about what has arrived, and the previous one still applies.
    """

    offset: int | None
    clock_ms: int | None
    is_read: bool
    has_due_left: bool = False


class _Source(NamedTuple):
    """One source.

    Fields:
        look: the last one.
        since_ms: since when it looks so; None with unread records.
        goes_on: whether its clock has moved without a record.
    """

    look: Look
    since_ms: int | None
    goes_on: bool = False


@dataclass(frozen=True, slots=True)
class SourceClocks:
    """How far all partitions are whose records go to one topic.

    Attributes:
        clock_ms: of the slowest; None if it is unknown, or none ever had a record.
        holder: the source that the others wait for.
        quiet_since_ms: since when nothing has come from any of them; None if something may come.
        looked_ms: when the last look was.
    """

    clock_ms: int | None
    holder: Holder | None
    quiet_since_ms: int | None
    looked_ms: int
    _sources: Mapping[Partition, _Source]

    @classmethod
    def none(cls) -> SourceClocks:
        """Return the clocks before the first look."""
        return cls(None, None, None, 0, {})

    def looked(
        self,
        looks: Mapping[Partition, Look],
        now_ms: int,
        age_ms: Callable[[int], int],
        patience: Patience,
    ) -> SourceClocks:
        """Return the clocks after another look at every source partition.

        Args:
            looks: by partition.
            now_ms: the present time, of a clock that never goes back.
            age_ms: returns how long ago an event time is.
            patience: with sources that never had a record.
        """
        sources = {each: self._seen(each, look, now_ms) for each, look in looks.items()}
        ages_ms = [age_ms(look.clock_ms) for look in looks.values() if look.clock_ms is not None]
        unused_ms = patience.holds_ms(max(ages_ms, default=0))
        holding = [
            Holder(partition, look.clock_ms)
            for partition, (look, since_ms, _) in sorted(sources.items())
            if since_ms is None
            or now_ms - since_ms < (unused_ms if look.clock_ms is None else HOLD_MS_MAX)
        ]
        holder = min(holding, key=lambda each: each.clock_ms or -1, default=None)
        times_ms = [since_ms for _, since_ms, _ in sources.values() if since_ms is not None]
        return SourceClocks(
            latest_known(self.clock_ms, None if holder is None else holder.clock_ms),
            holder,
            max(times_ms) if len(times_ms) == len(sources) else None,
            now_ms,
            sources,
        )

    def _seen(self, partition: Partition, look: Look, now_ms: int) -> _Source:
        before = self._sources.get(partition)
        if look.has_due_left:
            clock_ms = None if before is None else before.look.clock_ms
            return _Source(Look(look.offset, clock_ms, is_read=False), None)
        if not look.is_read:
            return _Source(look, None)
        if before is None or before.since_ms is None or before.look.offset != look.offset:
            return _Source(look, now_ms)
        if before.look != look:
            return _Source(look, now_ms, goes_on=True)
        return _Source(look, before.since_ms, before.goes_on)

    def awaited(self) -> Holder | None:
        """Return the source that the others wait for; None if time goes on without a record."""
        holder = self.holder
        return None if holder is None or self._sources[holder.partition].goes_on else holder

    def unseen(self) -> SourceClocks:
        """Return the clocks after a failed look: quiet sources may have unread records by now."""
        sources = {each: _Source(at.look, None) for each, at in self._sources.items()}
        return replace(self, quiet_since_ms=None, _sources=sources)


class Marks:
    """Past ends of one partition, each with the clock that its sources had just before."""

    def __init__(self) -> None:
        self._marks: list[tuple[int, int]] = []
        """(end, clock). Invariant: both grow."""
        self._quiet: tuple[int, int] | None = None
        """The last end, and since when all sources are quiet, if they are."""

    def add(self, end: int, sources: SourceClocks) -> None:
        """Note the end of the partition, looked up after the markers of its sources.

        Args:
            end: as a read_uncommitted client sees it.
            sources: how far they are.
        """
        clock_ms, since_ms = sources.clock_ms, sources.quiet_since_ms
        last_end, last_ms = self._marks[-1] if self._marks else (0, -1)
        if end < last_end:
            self._marks = [mark for mark in self._marks if mark[0] < end] + [(end, last_ms)]
            last_end = end
        self._quiet = None if since_ms is None else (end, since_ms)
        if clock_ms is None or clock_ms <= last_ms:
            return  # An earlier end has at least this clock.
        if self._marks and end == last_end:
            del self._marks[-1]
        self._marks.append((end, clock_ms))
        if len(self._marks) > _MARKS_MAX:
            del self._marks[1:-1:2]

    def unseen(self) -> None:
        """Record that it is not known whether the sources are still quiet."""
        self._quiet = None

    def passed(self, position: int) -> Followed:
        """Return how far the sources are, once all records below ``position`` are processed."""
        quiet = self._quiet
        return Followed(
            max((at_ms for end, at_ms in self._marks if end <= position), default=None),
            quiet[1] if quiet is not None and position >= quiet[0] else None,
        )

    def forget(self, clock_ms: int | None) -> None:
        """Remove the ends whose clock the partition has reached for good."""
        if clock_ms is not None:
            self._marks = [mark for mark in self._marks if mark[1] > clock_ms]
