"""A task of this worker: partition N of all topics that are processed together, and their store."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypeAlias

from onceflow.decisions.event_time.watermarks import TaskClock
from onceflow.ids import Partition, TaskId

if TYPE_CHECKING:
    from onceflow.state.task_store import TaskStore


@dataclass(slots=True, weakref_slot=True, eq=False)
class Task:
    """What this worker knows of a task, from its takeover until its partitions leave.

    Fields:
        id: its number, and how many tasks there are beside it.
        partitions: its input partitions.
        store: the rows of its tables; None if no table has so many partitions.
        is_running: whether it processes records; before that it is restored and claimed.
        applied_s: when its store got changes last, on the monotonic clock.
        clock: its event time as of the last epoch that ended.
        pending: the same as of the epoch that is being decided; None at other times.
        punctuated: the watermarks at which callbacks ran between the records of the open epoch.
        noted: how far its tables are by the last notes about the past, see
            `commit.replay_checkpointer`.
        read: ``pending`` by the records alone, at the end of a bounded run.
        has_due_left: whether the last epoch left windows that are due to the next one.
        has_marked_due: whether its committed markers say so. Downstream tables wait until a commit
            clears that flag, so one is needed even if nothing turns out to be due.
    """

    id: TaskId
    partitions: frozenset[Partition]
    store: TaskStore | None = None
    is_running: bool = False
    applied_s: float = 0.0
    clock: TaskClock = field(default_factory=TaskClock)
    pending: TaskClock | None = None
    punctuated: dict[frozenset[str], int] = field(default_factory=dict["frozenset[str]", "int"])
    noted: Mapping[frozenset[str], int] = field(default_factory=dict["frozenset[str]", "int"])
    read: TaskClock = field(default_factory=TaskClock)
    has_due_left: bool = False
    has_marked_due: bool = False


OpenTasks: TypeAlias = dict[TaskId, Task]
"""The open tasks of a worker. The first one closes its windows first."""
