"""How far the sources are of partitions that the application fills itself.

`decisions.event_time.watermark_propagation` decides. Kafka is asked about once a second, for all of
them together, and not at all without such partitions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from onceflow.decisions.commit.marker import CommittedOffset
from onceflow.decisions.event_time.watermark_propagation import Look, Marks, SourceClocks
from onceflow.decisions.event_time.watermarks import HOLD_MS_MAX, Holder, Patience, Progress
from onceflow.engine.clients.end_offsets import LogEnds
from onceflow.errors import OnceflowError
from onceflow.ids import Partition
from onceflow.kafka.offsets import Stability
from onceflow.kafka.statistics import ANSWER_AGE_S_MAX

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context
    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.execution.input_partition import Inputs
    from onceflow.engine.topology.dataflow_graph import Graph


class Following:
    """How far this worker's partitions may be if they follow others."""

    def __init__(self, context: Context, clients: Clients, graph: Graph, inputs: Inputs) -> None:
        self._context = context
        self._clients = clients
        self._graph = graph
        self._ends = LogEnds(clients)
        self._inputs = inputs
        self._sources: dict[str, SourceClocks] = {}
        """By the topic that the records of the sources go to."""
        self._looking = asyncio.Lock()

    async def look(
        self,
        clocks: Callable[[], Mapping[Partition, int | None]],
        now_ms: int,
        age_ms: Callable[[int], int],
    ) -> None:
        """Look at the sources of those partitions once more that have clocks when it begins."""
        filled = self._graph.origins.keys() | self._graph.find_causes().keys()
        if any(partition.topic in filled for partition in clocks()):
            async with self._looking:
                own = {each: at for each, at in clocks().items() if each.topic in filled}
                # Sources count as quiet only as long as brokers answer, like other partitions.
                silent = asyncio.get_running_loop().call_later(ANSWER_AGE_S_MAX, self._unseen)
                try:
                    await self._look(own, now_ms, age_ms)
                except OnceflowError as error:
                    self._unseen()
                    self._context.trouble.note_or_raise(error)
                finally:
                    silent.cancel()

    def _unseen(self) -> None:
        for at in self._inputs.values():
            if at.marks is not None:
                at.marks.unseen()
        self._sources = {topic: known.unseen() for topic, known in self._sources.items()}

    async def _look(
        self, own: Mapping[Partition, int | None], now_ms: int, age_ms: Callable[[int], int]
    ) -> None:
        # Partitions that are revoked meanwhile and come again get new marks.
        marks = {partition: self._marks_of(partition) for partition in own}
        origins, causes = self._graph.origins, self._graph.find_causes()
        topics = {each.topic for each in own}
        behind = self._graph.before(topics.union(*[each.topics for each in causes.values()]))
        sources = {topic: self._sources_of(topic) for topic in behind & origins.keys() | topics}
        markers = await self._clients.read_offsets(
            frozenset(own).union(*sources.values()), Stability.LATEST
        )
        ends = await self._ends.look(
            {
                partition: at.offset
                for partition, at in markers.items()
                if at.offset is not None
                and (partition in own or partition.topic not in origins or _clock_ms(at) is None)
            }
        )
        patience = Patience(self._context.settings.idle_after_ms)
        for topic, partitions in sources.items():
            if partitions:
                looks = {p: self._looked(p, markers[p], ends, topic) for p in partitions}
                known = self._sources.get(topic) or SourceClocks.none()
                self._sources[topic] = known.looked(looks, now_ms, age_ms, patience)
        for partition, at_ms in own.items():
            marks[partition].forget(at_ms)
            known = self._sources.get(partition.topic)
            if known is not None and partition in ends:
                marks[partition].add(ends[partition], known)

    def _marks_of(self, partition: Partition) -> Marks:
        at = self._inputs[partition]
        at.marks = at.marks or Marks()
        return at.marks

    def _sources_of(self, topic: str) -> list[Partition]:
        """Return all partitions whose records go to a topic; none before they are known."""
        counts = self._context.partition_counts
        names = self._graph.origins.get(topic) or self._graph.find_causes()[topic].topics
        if not names <= counts.keys():
            return []
        return [Partition(name, number) for name in names for number in range(counts[name])]

    def _looked(
        self, partition: Partition, at: CommittedOffset, ends: Mapping[Partition, int], target: str
    ) -> Look:
        """Return the state of a source partition of the topic ``target``."""
        clock_ms, topic = _clock_ms(at), partition.topic
        may_be_quiet = topic not in self._graph.origins or (
            clock_ms is None and self._is_unused(topic)
        )
        is_read = (
            may_be_quiet
            and at.offset is not None
            and self._ends.passed(partition, at.offset) >= ends[partition]
        )
        has_due_left = target in self._graph.result_topics and _has_due_left(at)
        return Look(at.offset, clock_ms, is_read, has_due_left)

    def _is_unused(self, topic: str) -> bool:
        """Return whether no source of a topic ever had a record, so that it cannot get a clock."""
        known = self._sources.get(topic)
        return known is not None and known.clock_ms is None and known.holder is None

    def progress(
        self, partition: Partition, position: int, age_ms: Callable[[int], int]
    ) -> Progress:
        """Return how far event time is in a partition that is processed up to ``position``."""
        marks = self._inputs[partition].marks
        if marks is None:
            return Progress()
        found = marks.passed(self._ends.passed(partition, position))
        return Progress(
            followed=found,
            latest_age_ms=None if found.clock_ms is None else age_ms(found.clock_ms),
        )

    def limit_ms(
        self, partition: Partition, position: int, patience: Patience, delay_ms: int
    ) -> int | None:
        """Return how far event time may be at most, as the application itself sends records here.

        Returns:
            0 as long as it is not known; None if nothing limits it.
        """
        causes = self._graph.find_causes().get(partition.topic)
        if causes is None:
            return None
        marks, sources = self._inputs[partition].marks, self._sources.get(partition.topic)
        if marks is None or sources is None:
            return 0
        clock_ms, quiet_ms = marks.passed(self._ends.passed(partition, position))
        holds_ms = patience.holds_ms(delay_ms) if clock_ms is None else HOLD_MS_MAX
        if quiet_ms is not None and sources.looked_ms - quiet_ms >= holds_ms:
            return None
        return 0 if clock_ms is None else max(0, clock_ms - causes.later_ms)

    def holder(self, topic: str, known: Holder) -> Holder | None:
        """Return the source that the partitions of a topic wait for, else ``known``."""
        sources = self._sources.get(topic)
        return known if sources is None else sources.awaited()


def _has_due_left(at: CommittedOffset) -> bool:
    return at.marker is not None and at.marker.clock is not None and at.marker.clock.has_due_left


def _clock_ms(at: CommittedOffset) -> int | None:
    return None if at.marker is None or at.marker.clock is None else at.marker.clock.clock_ms
