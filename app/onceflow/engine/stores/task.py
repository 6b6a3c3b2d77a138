"""A task: partition N of all co-partitioned input topics, together with their state store."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from onceflow.decisions.event_time.watermark_holds import CloseDelay
from onceflow.decisions.event_time.watermarks import WatermarkState
from onceflow.ids import Partition, TaskId

if TYPE_CHECKING:
    from onceflow.state.task_store import TaskStore


@dataclass(slots=True, weakref_slot=True, eq=False)
class Task:
    """The state of one task (a set of co-partitioned input partitions) on this worker.

    The object exists from the assignment of the partitions until they are revoked.

    Fields:
        id: the task's partition number and partition count.
        partitions: the input partitions with which the task was opened.
        store: the task's state store; None if no table has this partition count.
        is_running: whether the task processes records. False until its state is restored
            and its previous owner is fenced.
        close_delays: the delays that `ChainedStages` has determined for the task's tables.
        applied_s: when changes were last written to the store, on the monotonic clock.
        watermarks: the watermarks after the last completed transaction.
        pending: the watermarks that will apply once the commit in progress succeeds; None
            outside a commit.
        punctuated: the watermarks up to which window and timer callbacks have already run
            in the open transaction.
        taken_over_ms: the Unix time at which this worker restored the watermarks.
        resumed_empty_ms: when each partition was last resumed before its first record.
        sender_limits_ms: the last `Progress.limit_ms` of each input partition.
        checkpointed: the table watermarks last recorded in the state history for
            ``onceflow replay``; see `commit.replay_checkpointer`.
        read: the watermarks that the task has reached by reading its input. In a commit,
            they normally equal ``pending``. At the end of a bounded run, ``pending`` is
            advanced further to close the remaining windows.
        has_backlog: whether the last transaction left some due windows for the next
            transaction to close.
        paused_due_topics: the inputs of the paused tables, if the last transaction left due windows
            in them. None if it left none.
        has_marked_held: whether the last commit passed results that a held watermark delays.
        has_marked_due: the value of ``has_due_left`` in the last committed offset metadata.
            Downstream tables wait as long as this flag is True. So the task must commit
            again to clear the flag, even if it finds no window to close.
    """

    id: TaskId
    partitions: frozenset[Partition]
    store: TaskStore | None = None
    is_running: bool = False
    close_delays: dict[str, CloseDelay] = field(default_factory=dict[str, CloseDelay])
    applied_s: float = 0.0
    watermarks: WatermarkState = field(default_factory=WatermarkState)
    pending: WatermarkState | None = None
    punctuated: dict[frozenset[str], int] = field(default_factory=dict["frozenset[str]", "int"])
    taken_over_ms: int = 0
    resumed_empty_ms: dict[Partition, int] = field(default_factory=dict["Partition", int])
    sender_limits_ms: Mapping[Partition, int | None] = field(
        default_factory=dict["Partition", "int | None"]
    )
    checkpointed: Mapping[frozenset[str], int] = field(
        default_factory=dict["frozenset[str]", "int"]
    )
    read: WatermarkState = field(default_factory=WatermarkState)
    has_backlog: bool = False
    paused_due_topics: frozenset[str] | None = None
    has_marked_due: bool = False
    has_marked_held: bool = False

    @property
    def has_due_left(self) -> bool:
        """Whether the last transaction left due windows in any table."""
        return self.has_backlog or self.paused_due_topics is not None

    def has_due_left_behind(self, topics: Iterable[str]) -> bool:
        """Return whether the last transaction may have left due windows that ``topics`` feed."""
        paused = self.paused_due_topics
        return self.has_backlog or (paused is not None and not paused.isdisjoint(topics))


type OpenTasks = dict[TaskId, Task]
"""Maps task ids to a worker's open tasks.

The order of the mapping matters: the tasks close their windows in this order.
"""
