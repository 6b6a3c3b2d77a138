"""Follows the input of an application to a topic that it writes itself.

A *poll* reads the committed offsets of the sources, then the end offsets of all topics involved.
It asks when the records that exist at that moment will have been forwarded. This and later polls
answer with rising bounds. An input partition holds the bound at its watermark

- while it has not committed the records that existed at the poll, however long that takes; or
- while its watermark is advancing but still behind the time of the poll. Its producer may just be
  slower than the others.

If a worker has read the uncommitted records itself, it can raise the bound to the oldest of them.

A partition without lag and without new records holds nothing back. Windows are not affected by
that: a wrong guess would drop their records, so they keep their own idle timeout.

At each topic on the way, a bound becomes a question to that topic's readers: when have they
processed the records below it?
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce
from graphlib import TopologicalSorter
from typing import Final, NamedTuple

from onceflow.decisions.order.sort_state import (
    LAST_KEY,
    NO_KEY,
    SortState,
    get_source_id,
    pack_sort_key,
)
from onceflow.decisions.order.wait_graph import Upstream
from onceflow.decisions.progress.bounds import (
    Bound,
    Poll,
    intersect_bounds,
    reduce_bounds,
    thin_out,
)
from onceflow.ids import Partition

QUIET_S: Final = 1.0
"""How long a source without lag is waited for after its last record, unless it has idle_after=."""


class PartitionSnapshot(NamedTuple):
    """What a poll found out about a partition: its last commit, and its end offset."""

    offset: int
    end: int
    watermark_ms: int | None = None
    sort: SortState | None = None


@dataclass(slots=True)
class _Question:
    """Waits until the partitions in ``ends`` have passed on the records below a bound."""

    wanted: Bound
    ends: Mapping[Partition, int]
    reached: bytes = NO_KEY
    slowest: Partition | None = None


@dataclass(slots=True)
class _Stage:
    """The input that has been written to a topic, and the input that has passed through it."""

    written: list[Bound] = field(default_factory=list[Bound])
    passed: list[Bound] = field(default_factory=list[Bound])
    questions: list[_Question] = field(default_factory=list[_Question])


class SourceProgress:
    """Tracks how far the topics of an `Upstream` have passed their records on.

    Args:
        quiet_s: Returns for how long an input topic is waited for after it has advanced.

    Attributes:
        bounds: The input that has passed through all sources.
        slowest: The first partition on the way that holds a bound back.
        snapshots: The result of the last poll.
    """

    def __init__(self, upstream: Upstream, quiet_s: Callable[[str], float]) -> None:
        self.upstream = upstream
        self.bounds: list[Bound] = []
        self.slowest: Partition | None = None
        self._get_quiet_s = quiet_s
        self._quiet_s: dict[str, float] = {}
        self._stages = {e: _Stage() for e in TopologicalSorter(upstream.sources).static_order()}
        self.snapshots: Mapping[Partition, PartitionSnapshot] = {}
        self._poll: Poll
        self._oldest_ms: Mapping[Partition, int] = {}
        self._history: dict[Partition, list[tuple[int, int]]] = {e: [] for e in upstream.inputs}
        """Pairs of a watermark and an offset that each input partition has committed."""
        self._advanced_s: dict[Partition, float] = {}

    def add_poll(self, poll: Poll, snapshots: Mapping[Partition, PartitionSnapshot]) -> None:
        """Raise ``bounds``. Their records lie before the end offsets of this poll."""
        self._quiet_s = {topic: self._get_quiet_s(topic) for topic in self._stages}
        self._note_advances(poll, snapshots)
        self._poll = poll
        self.add_oldest_times({})

    def add_oldest_times(self, oldest_ms: Mapping[Partition, int]) -> None:
        """Raise ``bounds`` by the oldest times of the records that the last poll has found."""
        poll, snapshots = self._poll, self.snapshots
        self._oldest_ms = oldest_ms
        self.slowest = None
        for topic, stage in self._stages.items():
            ends = {each: snapshots[each].end for each in self.upstream.partitions[topic]}
            before, stage.written = stage.written, self._combine(self.upstream.sources[topic], poll)
            asked = [_Question(each, ends) for each in stage.written if each not in before]
            questions = [*stage.questions, *reversed(asked)]
            risen = [bound for each in questions if (bound := self._answer(each, poll.at_s))]
            stage.questions = [each for each in questions if each.reached < each.wanted.key]
            thin_out(stage.questions)
            stage.passed = reduce_bounds([*risen, *stage.passed])
        self.bounds = self._combine(self.upstream.topics, poll)

    def _combine(self, topics: Sequence[str], poll: Poll) -> list[Bound]:
        passed = [self._stages[each].passed for each in topics]
        return reduce(intersect_bounds, passed, [Bound(poll, LAST_KEY)])

    def _note_advances(self, poll: Poll, snapshots: Mapping[Partition, PartitionSnapshot]) -> None:
        for source, history in self._history.items():
            now, before = snapshots[source], self.snapshots.get(source)
            if now.watermark_ms is not None and (
                before is None
                or (before.offset != now.offset and before.watermark_ms != now.watermark_ms)
            ):
                # After a restart, a long wait continues instead of starting again.
                age_s = 0 if before else (poll.wall_ms - now.watermark_ms) / 1000
                waited_s = max(0, min(age_s, self._quiet_s[source.topic] - QUIET_S))
                self._advanced_s[source] = poll.at_s - waited_s
                history.append((now.watermark_ms, now.offset))
                thin_out(history)
        self.snapshots = snapshots

    def _answer(self, question: _Question, now_s: float) -> Bound | None:
        poll, wanted = question.wanted
        ends, slowest = question.ends, question.slowest
        if slowest and self._get_bound(slowest, ends[slowest], poll, now_s) <= question.reached:
            key = question.reached  # While it stands still, the others do not matter.
        else:
            key, slowest = min(
                [(self._get_bound(e, end, poll, now_s), e) for e, end in ends.items()]
            )
        question.slowest = slowest
        if key < wanted:
            self.slowest = self.slowest or slowest
        if key <= question.reached:
            return None
        question.reached = min(key, wanted)
        return Bound(poll, question.reached)

    def _get_bound(self, partition: Partition, end: int, poll: Poll, now_s: float) -> bytes:
        at = self.snapshots[partition]
        end = min(end, at.end)  # Kafka can lose the end of a log.
        if at.sort is not None and partition not in self._history:
            return at.sort.get_done_bound(end)
        if at.watermark_ms is None or partition not in self._history:
            return LAST_KEY if at.offset >= end else NO_KEY
        is_quiet = now_s - self._advanced_s.get(partition, 0) >= self._quiet_s[partition.topic]
        if at.offset >= end and (is_quiet or at.watermark_ms >= poll.wall_ms):
            return LAST_KEY
        at_ms = max(at.watermark_ms, self._oldest_ms.get(partition, 0))
        return pack_sort_key(at_ms, get_source_id(partition), max(0, at.offset))

    def find_lagging_inputs(self) -> dict[Partition, PartitionSnapshot]:
        """Return the input partitions in which the last poll has found uncommitted records."""
        return {e: at for e in self._history if (at := self.snapshots[e]).offset < at.end}

    def find_sources_ahead(self, records_max: int) -> set[Partition]:
        """Return the sources that are more than ``records_max`` ahead of the slowest with lag."""
        sources = {each: self.snapshots[each] for each in self._history}
        lagging_ms = [at.watermark_ms or 0 for at in sources.values() if at.offset < at.end]
        if not lagging_ms:
            return set()
        found, slowest_ms = set[Partition](), min(lagging_ms)
        for source, history in self._history.items():
            history[:] = [each for each in history if each[0] > slowest_ms]
            if history and sources[source].offset - history[0][1] > records_max:
                found.add(source)
        return found
