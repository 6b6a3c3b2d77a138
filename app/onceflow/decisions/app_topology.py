"""The facts about an application's topics and agents on which its dataflow graph is built."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from onceflow.decisions.event_time.watermarks import PartitionIdleTimeout
from onceflow.decisions.topic_patterns import MatchedTopics
from onceflow.ids import Partition


@dataclass(frozen=True, slots=True, order=True)
class DeclaredJoin:
    """Describes a join that the application declares, for display.

    Attributes:
        name: The name of the join.
        left, right: The joined topics or tables, each as ``topic:name`` or ``table:name``.
        how: The join type, such as ``inner``. It decides whether unmatched records are emitted.
        by: The join condition, in words.
        parts: The internal agents, tables and topics of the join, each as ``kind:name``.
    """

    name: str
    left: tuple[str, ...]
    right: tuple[str, ...]
    how: str
    by: str
    parts: tuple[str, ...]


class AppTopology:
    """An application's topics and joins as far as they are known, and the agents that may add more.

    Fields:
        partition_counts: The partition count with which the worker reads each topic.
        earlier_counts: The counts from which an input has grown without a rescale.
        history_ms: The longest ``history`` of the versioned tables that follow each topic.
        patterns: The topics of each pattern, by the name of its placeholder topic.
        matched_ids: The last id of each topic that is or was known only through a pattern. Such a
            topic may be deleted or recreated at any time.
        joined_ms: When each topic joined its patterns, unless that was at the first start.
        joins: Descriptions of all joins, for display.
        repartition_topics: The internal topics whose records are deleted once they are
            processed.
        original_topics: The topic that the records of an internal topic were first read from. It
            is None if there are several; see `original_topics`.
        late_topics: The topics that a ``late=`` argument names.
        uses_default_late_topic: Whether a table, aggregate or join has the default ``late=``.
        idle_timeouts: The idle timeout of each topic that declares ``idle_after``.
        selectively_timed_topics: The topics in which only selected records have an event time.
        other_names: An `App.group_by` topic has two possible names. This dict maps the name
            in use to the other name. See `repartition_topic_names`.
        pending_repartitions: The agents that have not started yet and may repartition
            records. Until they start, it is unknown which topics they feed.
        starting_agents: The agents that have not started to read yet, and whose code may still
            subscribe to further topics.
        awaited_agents: The agents whose set-up continues after the worker has joined the group,
            each with the topics that it has opened. Emptied when the tasks have those topics.
        switched_off_agents: The agents that have returned without reading. Nothing waits for them.
        batch_agents: The agents that have read lists or batches, or with ``noack()``.
        joined_topics: The topics that were added to a task while the task was already
            running. The name has nothing to do with stream joins.
        has_event_time: Whether any table or aggregate depends on the watermark, for example
            to close windows or fire timers.
        may_sort: Whether the application is expected to have a sorted topic.
        on_change: Must be called when an agent or a subscribed topic is added or removed.
            `DataflowGraph` sets it.
    """

    def __init__(self) -> None:
        self._partition_counts: dict[str, int] = {}
        self.partition_counts: Mapping[str, int] = self._partition_counts
        self.earlier_counts: dict[str, set[int]] = {}
        self.history_ms: dict[str, int] = {}
        self.patterns: dict[str, MatchedTopics] = {}
        self.matched_ids: dict[str, str] = {}
        self.joined_ms: dict[str, int] = {}
        self.joins: list[DeclaredJoin] = []
        self.repartition_topics: set[str] = set()
        self.original_topics: dict[str, str | None] = {}
        self.late_topics: set[str] = set()
        self.uses_default_late_topic = False
        self.idle_timeouts: dict[str, PartitionIdleTimeout] = {}
        self.selectively_timed_topics: set[str] = set()
        self.other_names: dict[str, str] = {}
        self.pending_repartitions: set[str] = set()
        self.starting_agents: set[str] = set()
        self.awaited_agents: dict[str, set[str]] = {}
        self.switched_off_agents: set[str] = set()
        self.batch_agents: set[str] = set()
        self.joined_topics: set[str] = set()
        self.has_event_time = False
        self.may_sort = False
        self.on_change: Callable[[], None] = lambda: None

    @property
    def has_watermarks(self) -> bool:
        """Whether partitions commit watermarks. They tell a sort how far its sources have got."""
        return self.has_event_time or self.may_sort

    @property
    def subscribed_partitions(self) -> frozenset[Partition]:
        counts = self.partition_counts.items()
        return frozenset(Partition(topic, number) for topic, n in counts for number in range(n))

    def is_added(self, partition: Partition) -> bool:
        """Return whether a partition was added after the application began to read its input."""
        earlier = self.earlier_counts.get(partition.topic, ())
        return partition.topic in self.joined_ms or any(partition.number >= n for n in earlier)

    def find_patterns(self, topic: str) -> list[MatchedTopics]:
        """Return the patterns that match a name, whether or not they read the topic."""
        return [each for each in self.patterns.values() if each.regex.match(topic)]

    def is_unread_placeholder(self, topic: str) -> bool:
        """Return whether a topic is the placeholder of a pattern that has topics of its own."""
        pattern = self.patterns.get(topic)
        return pattern is not None and topic not in (*pattern, *(pattern.forwarded or ()))

    def remove_topic(self, topic: str) -> None:
        """Record that the worker no longer subscribes to a topic."""
        self._partition_counts.pop(topic, None)
        self.earlier_counts.pop(topic, None)
        self.on_change()

    def on_agent_started(
        self, name: str, *, is_reading: bool = True, is_batched: bool = False
    ) -> None:
        """Record that an agent has started to read, or has ended, so that its topics are known."""
        self.pending_repartitions.discard(name)
        self.starting_agents.discard(name)
        if is_reading == (name in self.switched_off_agents):
            self.switched_off_agents ^= {name}
            self.on_change()
        if is_batched and name not in self.batch_agents:
            self.batch_agents.add(name)
            self.on_change()

    def set_partition_count(self, topic: str, count: int) -> None:
        """Record that the worker subscribes to a topic that has ``count`` partitions."""
        is_changed = self._partition_counts.get(topic) != count
        self._partition_counts[topic] = count
        if is_changed:
            self.on_change()
