"""Decides up to which sort key a repartition topic has all its records.

A *poll* reads the committed offsets of the sources, then the end offsets of all topics involved.
It asks when the records that exist at that moment will have been forwarded. This and later polls
answer with rising bounds. A source partition holds the bound at its watermark

- while it has not committed the records that existed at the poll, however long that takes; or
- while its watermark is advancing but still behind the time of the poll. Its producer may just be
  slower than the others.

A source without lag and without new records holds nothing back. Windows are not affected by that:
they wait for the watermark, which is propagated separately.

If the source is itself sorted, as in ``deduplicate``, each bound becomes a question to its readers:
when have they processed the records below that bound?
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, TypeVar

from onceflow.decisions.order.sort_state import (
    LAST_KEY,
    NO_KEY,
    SortState,
    get_source_id,
    pack_sort_key,
)
from onceflow.ids import Partition

T = TypeVar("T")

QUIET_S: Final = 1.0
"""How long a source without lag is waited for after its last record, unless it has idle_after=."""

_PENDING_MAX: Final = 32
"""The length at which a list of pending polls is thinned out. Bounds then rise in larger steps."""


def thin_out(pending: list[T]) -> None:
    """Drop every second item of a list that has grown too long, but not the first or the last."""
    if len(pending) > _PENDING_MAX:
        del pending[1:-1:2]


class Poll(NamedTuple):
    """The start of a poll, in monotonic time and by the wall clock.

    ``written`` has offsets up to which the sorted partitions had been written before.
    """

    at_s: float
    wall_ms: int
    written: Mapping[Partition, int]


class PartitionSnapshot(NamedTuple):
    """What a poll found out about a partition: its last commit, and its end offset."""

    offset: int
    end: int
    watermark_ms: int | None = None
    sort: SortState | None = None


class SortBound(NamedTuple):
    """Says that all records that existed at ``poll`` and sort before ``key`` were forwarded."""

    poll: Poll
    key: bytes


def reduce_bounds(bounds: Sequence[SortBound]) -> list[SortBound]:
    """Drop the bounds that a later poll has reached too. The result starts with the latest poll."""
    kept: list[SortBound] = []
    for each in sorted(bounds, key=lambda each: (each.poll.at_s, each.key), reverse=True):
        if not kept or each.key > kept[-1].key:
            kept.append(each)
    return kept


@dataclass(slots=True)
class _Question:
    """Waits until the partitions in ``ends`` have passed on the records below a bound."""

    wanted: SortBound
    ends: Mapping[Partition, int]
    reached: bytes = NO_KEY


class SourceProgress:
    """Follows the records of one sorted topic from their sources.

    Args:
        stages: The source partitions, followed by those of each sorted topic on the way.
        quiet_s: Returns for how long a source topic is waited for after it has advanced.
    """

    def __init__(
        self, stages: Sequence[Sequence[Partition]], quiet_s: Callable[[str], float]
    ) -> None:
        self.stages = stages
        self.slowest: Partition | None = None
        self._quiet_s = quiet_s
        self._questions: list[list[_Question]] = [[] for _ in stages]
        self._snapshots: Mapping[Partition, PartitionSnapshot] = {}
        self._history: dict[Partition, list[tuple[int, int]]] = {
            each: [] for stage in stages[:1] for each in stage
        }
        """Pairs of a watermark and an offset that each source has committed."""
        self._advanced_s: dict[Partition, float] = {}

    def add_poll(
        self, poll: Poll, snapshots: Mapping[Partition, PartitionSnapshot]
    ) -> list[SortBound]:
        """Return new bounds. They apply once the sorted topic is read up to this poll's ends."""
        self._note_advances(poll, snapshots)
        bounds, self.slowest = [SortBound(poll, LAST_KEY)], None
        for stage, questions in zip(self.stages, self._questions, strict=True):
            ends = {each: snapshots[each].end for each in stage}
            questions.extend(_Question(each, ends) for each in reversed(bounds))
            risen = [bound for each in questions if (bound := self._answer(each, poll.at_s))]
            questions[:] = [each for each in questions if each.reached < each.wanted.key]
            thin_out(questions)
            bounds = reduce_bounds(risen)
        return bounds

    def _note_advances(self, poll: Poll, snapshots: Mapping[Partition, PartitionSnapshot]) -> None:
        for source, history in self._history.items():
            now, before = snapshots[source], self._snapshots.get(source)
            if now.watermark_ms is not None and (
                before is None
                or (before.offset != now.offset and before.watermark_ms != now.watermark_ms)
            ):
                # After a restart, a long wait continues instead of starting again.
                age_s = 0 if before else (poll.wall_ms - now.watermark_ms) / 1000
                waited_s = max(0, min(age_s, self._quiet_s(source.topic) - QUIET_S))
                self._advanced_s[source] = poll.at_s - waited_s
                history.append((now.watermark_ms, now.offset))
                thin_out(history)
        self._snapshots = snapshots

    def _answer(self, question: _Question, now_s: float) -> SortBound | None:
        poll, wanted = question.wanted
        key, slowest = min(
            (self._get_bound(each, end, poll, now_s), each) for each, end in question.ends.items()
        )
        if key < wanted:
            self.slowest = self.slowest or slowest
        if key <= question.reached:
            return None
        question.reached = min(key, wanted)
        return SortBound(poll, question.reached)

    def _get_bound(self, partition: Partition, end: int, poll: Poll, now_s: float) -> bytes:
        at = self._snapshots[partition]
        end = min(end, at.end)  # Kafka can lose the end of a log.
        if at.sort is not None and partition not in self._history:
            return at.sort.get_done_bound(end)
        if at.watermark_ms is None or partition not in self._history:
            return LAST_KEY if at.offset >= end else NO_KEY
        is_quiet = now_s - self._advanced_s.get(partition, 0) >= self._quiet_s(partition.topic)
        if at.offset >= end and (is_quiet or at.watermark_ms >= poll.wall_ms):
            return LAST_KEY
        return pack_sort_key(at.watermark_ms, get_source_id(partition), at.offset)

    def find_sources_ahead(self, records_max: int) -> set[Partition]:
        """Return the sources that are more than ``records_max`` ahead of the slowest with lag."""
        sources = {each: self._snapshots[each] for each in self._history}
        lagging_ms = [at.watermark_ms or 0 for at in sources.values() if at.offset < at.end]
        if not lagging_ms:
            return set()
        found, slowest_ms = set[Partition](), min(lagging_ms)
        for source, history in self._history.items():
            history[:] = [each for each in history if each[0] > slowest_ms]
            if history and sources[source].offset - history[0][1] > records_max:
                found.add(source)
        return found
