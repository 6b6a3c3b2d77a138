"""Pauses the callbacks of a task while their rows cannot be written.

That is the case while a sink is down or a rejected row awaits its retry, and while older rows wait
in a rows topic. Releases up to 0.3.0 send all rows of callbacks through that topic, so a worker
looks for such rows whenever it takes over a task.

The inputs that could overtake the callbacks pause with them: those that update a table with a
callback, and those whose agents write to the same sinks.

An application of those releases keeps using the topic for rows that nothing can overtake, so that
its inputs need not pause for them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

from onceflow.decisions.compatibility import KeptBehavior
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.engine.topology.agent_inspection import get_topic_names
from onceflow.ids import MIN_OFFSET, Partition, TaskId

if TYPE_CHECKING:
    from onceflow.decisions.commit.state_machine_events import PartitionStartPosition
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.worker_context import WorkerContext
    from onceflow.engine.delivery.paused_partitions import SinkPausedPartitions
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
    from onceflow.engine.tasks.task_manager import TaskManager
    from onceflow.engine.topology.dataflow_graph import DataflowGraph


@dataclass(eq=False)
class CallbackPauser(EpochListener):
    """Decides which tasks and input partitions pause for the rows of callbacks."""

    context: WorkerContext
    clients: KafkaClients
    state: StatefulOperatorRegistry
    graph: DataflowGraph
    tasks: TaskManager
    paused: SinkPausedPartitions

    def __post_init__(self) -> None:
        self._last_offsets: dict[TaskId, dict[Partition, int]] = {}
        """For each task that waits for rows topics, the offsets of their last rows."""

    @cached_property
    def _topics_with_shared_sinks(self) -> set[str]:
        """The inputs of the agents whose sinks may have another writer."""
        agents: list[Any] = list(self.context.app.agents.values())
        # Sinks with the same label may be different objects for one database table.
        targets = [
            each.sink_ids.union(
                sink.label.rpartition(".")[2].lower()
                for sink in (*each.participants, *each.outbox_sinks)
            )
            for each in agents
        ]
        return {
            topic
            for agent, own in zip(agents, targets, strict=True)
            # Any code can write to the other kinds of sink: topics, agents and functions.
            if agent.sink_ids.difference(map(id, (*agent.participants, *agent.outbox_sinks)))
            or any(own & others for others in targets if others is not own)
            for topic in get_topic_names(agent.channel)
        }

    def is_queue(self, rows_topic: str) -> bool:
        """Return whether all rows of a callback pass through its topic, and pause nothing."""
        is_kept = KeptBehavior.CALLBACK_ROWS_QUEUED in self.context.compatibility.kept
        return is_kept and rows_topic not in self._topics_with_shared_sinks

    def _list_rows_topics(self) -> set[str]:
        topics = [e.rows.get_topic_name() for e in self.state.list_tables() if e.rows is not None]
        return {each for each in topics if not self.is_queue(each)}

    def find_dependent_inputs(self, tasks: Iterable[TaskId]) -> frozenset[Partition]:
        """Return the input partitions that pause with the callbacks of ``tasks``."""
        rows_topics = self._list_rows_topics()
        agents: list[Any] = list(self.context.app.agents.values())
        writers = [({*get_topic_names(each.channel)}, each.sink_ids) for each in agents]
        sinks = {sink for read, own in writers if read & rows_topics for sink in own}
        topics = rows_topics.union(*(read for read, own in writers if own & sinks))
        for table in self.state.list_tables():
            if table.closes_windows():
                topics |= self.graph.get_topics_that_update_table(table)
        owned = [self.tasks.open[each].partitions for each in tasks if each in self.tasks.open]
        return frozenset(each for inputs in owned for each in inputs if each.topic in topics)

    def pause_for(self, task: TaskId, for_s: float) -> None:
        """Pause a task's callbacks for a backoff. The caller must abort the transaction."""
        if task not in self.paused.tasks:
            self.paused.tasks.add(task)
            self.paused.pause_for(self.find_dependent_inputs([task]), for_s)

    async def take_over(self, starts: Mapping[Partition, PartitionStartPosition]) -> None:
        """Pause the new tasks whose rows topics have rows, until these rows are committed."""
        if not (topics := self._list_rows_topics()):
            return
        context = self.context
        for partition in starts:
            for offsets in self._last_offsets.values():
                offsets.pop(partition, None)
        read = [
            each
            for each in sorted(starts)
            if each.topic in topics and context.upgrade.should_consume_topic(each.topic)
        ]
        if read and not context.upgrade_policy.is_shadow:
            ends = await self.clients.admin.fetch_end_offsets(read)
            # A single offset is the transaction marker after the last row.
            ranges = {
                p: range(starts[p].offset, ends[p]) for p in read if ends[p] > starts[p].offset + 1
            }
            last: dict[Partition, int] = {}
            await self.tasks.backfill.read_ranges(
                ranges, lambda run: last.update({run.partition: run.offsets[-1]})
            )
            for task in self.tasks.open.values():
                for partition in task.partitions & last.keys():
                    self._last_offsets.setdefault(task.id, {})[partition] = last[partition]
        for task_id in self._last_offsets:
            inputs = self.find_dependent_inputs([task_id]).intersection(starts)
            self.paused.pin(task_id, frozenset(e for e in inputs if e.topic not in topics))

    def on_commit(self, ended: EpochEnded) -> None:
        for task, last in [*self._last_offsets.items()]:
            is_written = all(ended.offsets.get(each, MIN_OFFSET) > at for each, at in last.items())
            if is_written or task not in self.tasks.open:
                del self._last_offsets[task]
                self.paused.unpin(task)

    def on_abort(self, ended: EpochEnded) -> None:
        del ended
        self.paused.include_idle_partitions()
