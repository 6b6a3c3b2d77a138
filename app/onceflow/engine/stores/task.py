"""A task: partition N of all co-partitioned input topics, together with their state store."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypeAlias

from onceflow.decisions.event_time.watermarks import WatermarkState
from onceflow.ids import Partition, TaskId

if TYPE_CHECKING:
    from onceflow.state.task_store import TaskStore


@dataclass(slots=True, weakref_slot=True, eq=False)
class Task:
    """The state of one task on this worker, from its takeover until its partitions are revoked.

    Fields:
        id: its partition number and partition count.
        partitions: its input partitions.
        store: its state store; None if no table has this partition count.
        is_running: whether it processes records. Before that it is being restored and claimed.
        applied_s: when changes were last written to its store, on the monotonic clock.
        watermarks: its watermarks as of the last completed epoch.
        pending: its watermarks as of the epoch being committed; None at other times.
        punctuated: the watermarks at which callbacks ran between the records of the open epoch.
        checkpointed: the table watermarks last recorded for replay checkpoints; see
            `commit.replay_checkpointer`.
        read: ``pending`` as derived from the records alone, at the end of a bounded run.
        has_due_left: whether the last epoch left due windows to the next one.
        has_marked_due: whether its commit markers have ``has_due_left`` set. Downstream tables wait
            until a commit clears that flag, so one is needed even if nothing turns out to be due.
    """

    id: TaskId
    partitions: frozenset[Partition]
    store: TaskStore | None = None
    is_running: bool = False
    applied_s: float = 0.0
    watermarks: WatermarkState = field(default_factory=WatermarkState)
    pending: WatermarkState | None = None
    punctuated: dict[frozenset[str], int] = field(default_factory=dict["frozenset[str]", "int"])
    checkpointed: Mapping[frozenset[str], int] = field(
        default_factory=dict["frozenset[str]", "int"]
    )
    read: WatermarkState = field(default_factory=WatermarkState)
    has_due_left: bool = False
    has_marked_due: bool = False


OpenTasks: TypeAlias = dict[TaskId, Task]
"""A worker's open tasks, in the order in which they close their windows."""
