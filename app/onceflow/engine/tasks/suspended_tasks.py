"""Keeps the stores of revoked tasks open, in case the next assignment returns the tasks.

The classic group protocol revokes all partitions in every rebalance. Closing and opening a store
costs a flush, and its share of the block cache.

**Safety.** Other workers may run a task while it is suspended here, so nothing is assumed about the
time in between. The `Task`, its table partitions and their caches are discarded. Only the RocksDB
database and the directory's lock remain, so the store has the contents that a closed one would
have. `TaskStore.open` reads and checks its metadata again, and the takeover fences, checks the
changelogs and restores as always. A query that spans the rebalance finds another `TaskStore`
object, and discards what it has read.

**The lock.** Another process may need the directory, so a revoked task's store is closed:

- as soon as another worker uses the data directory. That worker may get the task;
- if no assignment arrives within the session timeout. The group may then be empty, which allows
  commands such as ``reset`` and ``state repair`` to run.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from onceflow.environment import env
from onceflow.ids import TaskId
from onceflow.observe.health import format_task_name
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.state.data_files import is_file_locked
from onceflow.state.store_directory import MARKER_NAME

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.stores.store_manager import StoreManager
    from onceflow.state.task_store import TaskStore

log = EventLogger(__name__)

_CHECK_S: Final = 0.1
LOCK_WAIT_S_MAX: Final = 15.0
"""How long a takeover waits for another worker to close a store."""


@dataclass(eq=False)
class SuspendedTasks:
    """The tasks that have stopped on this worker, but may soon be taken over again.

    Attributes:
        stores: The store of each such task; None if the task has none.
    """

    context: WorkerContext
    manager: StoreManager

    def __post_init__(self) -> None:
        self.stores: dict[TaskId, TaskStore | None] = {}
        self._expected: frozenset[TaskId] = frozenset()
        self._timer: asyncio.TimerHandle | None = None

    def suspend_or_close(self, task: TaskId, store: TaskStore | None) -> list[TaskStore]:
        """Suspend a task that has stopped, if it may return. Return the stores to close."""
        store = self.take(task) or store  # A takeover may end before it has taken the store.
        may_return = task in self._expected and not self.context.is_stopping
        if not may_return or (store is not None and store.is_damaged):
            log.info(LogEvent.TASK_CLOSED, task=format_task_name(task))
            return [] if store is None else [store]
        if store is not None:
            store.suspend()
        self.stores[task] = store
        return []

    def take(self, task: TaskId) -> TaskStore | None:
        """End a task's suspension, and return its store if it has one."""
        return self.stores.pop(task, None)

    def keep_only(self, assigned: frozenset[TaskId]) -> None:
        """Begin to close all other tasks' stores, and do not suspend those tasks from now on."""
        self._cancel_timer()
        self._expected = assigned
        gone = sorted(self.stores.keys() - assigned)
        if closing := [store for task in gone for store in self.suspend_or_close(task, None)]:
            self.manager.begin_closing(closing).add_done_callback(self._on_closed)

    def expect_assignment(self, assigned: frozenset[TaskId]) -> None:
        """Keep the revoked tasks too, until the next `keep_only` or until their locks matter."""
        self._cancel_timer()
        self._check(assigned, env.monotonic() + self.context.settings.session_timeout_ms / 1000)

    def _check(self, assigned: frozenset[TaskId], until_s: float) -> None:
        if env.monotonic() > until_s or self.manager.static_member_id.has_other_holders():
            self.keep_only(assigned)
        else:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(_CHECK_S, self._check, assigned, until_s)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _on_closed(self, job: asyncio.Future[None]) -> None:
        if not job.cancelled():
            self.context.fail(job.exception())

    async def wait_for_other_workers(self, tasks: Iterable[TaskId]) -> None:
        """Wait while another worker in this data directory has the store of one of ``tasks`` open.

        It may have suspended the store before this worker started. If the wait times out, opening
        the store reports the cause.
        """
        for task in tasks if self.manager.static_member_id.has_other_holders() else ():
            marker = self.manager.get_task_directory(task) / MARKER_NAME
            until_s = env.monotonic() + LOCK_WAIT_S_MAX
            while self.stores.get(task) is None and is_file_locked(marker):
                if env.monotonic() > until_s:
                    return
                await asyncio.sleep(_CHECK_S)
