"""The graph of all waits between topics, which keeps them free of deadlocks.

The inputs of a merge may wait for each other, because the oldest record can always go. A wait for
a source is different: it ends only with that source's commit. So it is left out if it would close
a cycle. Ordering a cycle would take a commit for about every second record.

A cycle through a *pivot*, which is the input topic of a followed table, is kept: it takes a commit
only for each change of that table. The sources in it commit the time of their next record, so each
wait is for an older record, as in a merge.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cached_property
from typing import NamedTuple

from onceflow.decisions.dataflow import find_transitive_closure
from onceflow.ids import Partition


class Upstream(NamedTuple):
    """The part of the wait graph that leads to one topic.

    Fields:
        topics: The direct sources.
        sources: Maps these and all topics before them to their own sources. Inputs have none.
        partitions: The partitions of each topic in ``sources``.
    """

    topics: Sequence[str]
    sources: Mapping[str, Sequence[str]]
    partitions: Mapping[str, Sequence[Partition]]

    @property
    def inputs(self) -> list[Partition]:
        """The partitions at which the records enter."""
        return [p for topic, of in self.sources.items() if not of for p in self.partitions[topic]]


class WaitGraph:
    """Says which topics the records of each topic wait for.

    Args:
        sorts: Maps the repartition topics that are sorted in any case to their sources.
        peers: Maps each merged topic to those with which it takes turns.
        waits: Maps topics to those of the tables in ``after=``.
        requests: Maps topics to those of the agents that their records ``ask()``.
        pivots: The topics for which a merge or ``after=`` may wait in a cycle.

    Attributes:
        sources: Maps topics to the sources on which their frontiers depend.
        loads: Maps topics to the topics of the global tables that they wait for.
        cyclic: The topics of which a wait was left out.
    """

    def __init__(
        self,
        sorts: Mapping[str, Collection[str]],
        peers: Mapping[str, Collection[str]],
        waits: Mapping[str, Collection[str]],
        requests: Mapping[str, Collection[str]],
        pivots: Collection[str] = (),
    ) -> None:
        self.peers = peers
        self._pivots = pivots
        self._all_fixed = peers, waits, requests
        """The waits that cannot be left out."""
        self._fixed = _remove_targets(peers, pivots), _remove_targets(waits, pivots), requests
        self.sources = {topic: {*sources} for topic, sources in sorts.items()}
        self.loads: dict[str, set[str]] = {}
        # These still wait for their sources, so nothing may wait for the records that they hold.
        self._unawaited = {e for e, sources in sorts.items() if e in self.find_awaited(sources)}
        self.cyclic = {*self._unawaited}

    def find_awaited(self, topics: Iterable[str], *more: Mapping[str, Collection[str]]) -> set[str]:
        """Return ``topics`` and all that they wait for, if there were ``more`` waits too."""
        return find_transitive_closure(topics, self.sources, self.loads, *self._fixed, *more)

    def add_loads(self, readers: Iterable[str], followed: Collection[str]) -> None:
        """Let ``readers`` wait for the topics of a global table, except in a cycle."""
        for topic in sorted(readers):
            if topic in self.find_awaited(followed):
                self.cyclic.update(followed)
            elif followed:
                self.loads.setdefault(topic, set()).update(followed)

    def add_sources(self, topics: Iterable[str], senders: Mapping[str, Collection[str]]) -> None:
        """Let ``topics`` wait for their ``senders``, and these for theirs, up to any cycle."""
        waiting = sorted(topics)
        for topic in waiting:
            for source in sorted({*senders.get(topic, ())} - self.sources.get(topic, set())):
                if topic in self.find_awaited({source}):
                    self.cyclic.add(topic)
                else:
                    self.sources.setdefault(topic, set()).add(source)
            waiting += sorted(self.sources.get(topic, set()).difference(waiting))

    def can_wait_for_sources(self, topic: str) -> bool:
        """Return whether other topics wait for records that are on their way to ``topic``."""
        return topic in self.sources and topic not in self._unawaited

    def list_new_waits(self, before: WaitGraph) -> list[str]:
        """Return the topics that wait for more sources than they did."""
        return sorted(e for e, now in self.sources.items() if now - before.sources.get(e, set()))

    def has_new_loads(self, before: WaitGraph) -> bool:
        """Return whether a topic waits for a global table that it did not wait for."""
        return any(now - before.loads.get(topic, set()) for topic, now in self.loads.items())

    def build_upstream(self, topics: Collection[str], counts: Mapping[str, int]) -> Upstream:
        """Return the graph that ends with ``topics``, without those that nobody reads."""
        names = sorted(find_transitive_closure(topics, self.sources) & counts.keys())
        return Upstream(
            sorted(counts.keys() & topics),
            {each: sorted(counts.keys() & self.sources.get(each, ())) for each in names},
            {each: [Partition(each, n) for n in range(counts[each])] for each in names},
        )

    @cached_property
    def polled_topics(self) -> frozenset[str]:
        """The topics whose commits other workers may wait for."""
        return frozenset[str]().union(*self.sources.values(), *self.loads.values())

    @cached_property
    def pausable_topics(self) -> frozenset[str]:
        """The sources that may be paused while they are ahead, since no source waits for them."""
        graphs = self.loads, *self._all_fixed
        needed = {e for topic in self.polled_topics for of in graphs for e in of.get(topic, ())}
        return self.polled_topics - self.find_awaited(needed, *self._all_fixed)

    @cached_property
    def alternating_topics(self) -> frozenset[str]:
        """The topics in the cycles that pass through both a pivot and a wait for a source."""
        found: set[str] = set()
        for pivot in self._pivots:
            reached = self.find_awaited({pivot}, *self._all_fixed)
            cycle = {e for e in reached if pivot in self.find_awaited({e}, *self._all_fixed)}
            if any(cycle & self.sources.get(each, set()) for each in cycle):
                found |= cycle
        return frozenset(found)

    @cached_property
    def alternating_sources(self) -> frozenset[str]:
        """The inputs whose watermarks must advance to their next record, even while it waits."""
        return (self.alternating_topics & self.polled_topics).difference(self.sources)

    @property
    def has_only_timed_waits_in_cycles(self) -> bool:
        """Whether no ``ask()`` or global table, which ignore time, links `alternating_topics`."""
        topics = self.alternating_topics
        untimed = self.loads, self._all_fixed[-1]
        return all(topics.isdisjoint(of.get(each, ())) for of in untimed for each in topics)


def _remove_targets(
    graph: Mapping[str, Collection[str]], targets: Collection[str]
) -> dict[str, set[str]]:
    """Topics that share a collection in ``graph`` also share it in the result."""
    shared = {id(each): each for each in graph.values()}
    kept = {key: {*each}.difference(targets) for key, each in shared.items()}
    return {topic: kept[id(awaited)] for topic, awaited in graph.items()}
