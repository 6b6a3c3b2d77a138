"""Deletes the state stores that a worker has not needed for ``state_cleanup_delay_s``."""

from __future__ import annotations

import asyncio
import re
import shutil
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from onceflow.environment import env
from onceflow.errors import OnceflowError
from onceflow.ids import Partition, TaskId
from onceflow.observe.health import format_task_name
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.state.checkpoint_file import read_checkpoints
from onceflow.state.store_directory import StoreDirectory

if TYPE_CHECKING:
    from onceflow.engine.tasks.restore import StoreRestorer

log = EventLogger(__name__)

_TRASH_NAME: Final = "deleted"
_CHECKS_PER_DELAY: Final = 10


def find_stored_tasks(directory: Path) -> set[TaskId]:
    names = (re.fullmatch(r"([0-9]+)-([0-9]+)", each.name) for each in directory.glob("*-*"))
    return {TaskId(int(each[1]), int(each[2])) for each in names if each}


@dataclass(eq=False)
class StoreCleaner:
    """Deletes a store only if its changelogs are complete, as it may be the only other copy.

    Attributes:
        get_needed_tasks: Returns the tasks to keep, or None while the assignment is unknown.
    """

    restorer: StoreRestorer
    get_needed_tasks: Callable[[], Collection[TaskId] | None]

    async def run(self) -> None:
        """Delete stores until cancelled."""
        stores, delay_s = self.restorer.stores, self.restorer.context.settings.state_cleanup_delay_s
        since_s: dict[TaskId, float] = {}
        while True:
            await asyncio.sleep(delay_s / _CHECKS_PER_DELAY)
            now_s = env.monotonic()
            unneeded = filter(self._is_unneeded, find_stored_tasks(stores.directory))
            since_s = {task: since_s.get(task, now_s) for task in sorted(unneeded)}
            for task in [each for each, at_s in since_s.items() if now_s - at_s >= delay_s]:
                with suppress(OnceflowError, OSError):  # The next round tries again.
                    await self._delete(task)

    def _is_unneeded(self, task: TaskId) -> bool:
        needed = self.get_needed_tasks()
        return needed is not None and task not in needed

    async def _delete(self, task: TaskId) -> None:
        stores, context = self.restorer.stores, self.restorer.context
        trash = stores.directory / _TRASH_NAME
        await asyncio.to_thread(shutil.rmtree, trash, ignore_errors=True)
        group = await self.restorer.clients.features.describe_group(context.app.conf.id)
        members = [each.instance_id or "" for each in group.members] if group else []
        if stores.static_member_id.is_directory_shared(members):
            return
        if await self._can_restore(task) and self._is_unneeded(task):
            # A rename is atomic, so neither a takeover nor a kill can meet half a store.
            StoreDirectory(stores.get_task_directory(task)).move_and_release(trash)
            log.info(LogEvent.STORE_DELETED, task=format_task_name(task))
            await asyncio.to_thread(shutil.rmtree, trash)

    async def _can_restore(self, task: TaskId) -> bool:
        stores, guard = self.restorer.stores, self.restorer.changelogs
        sources = stores.list_sources(task)
        names = {Partition(each.changelog_topic_name, task.number): each.name for each in sources}
        stored = read_checkpoints(stores.get_task_directory(task))
        if not stored.tables.keys() <= stores.list_table_names():
            return False  # A removed table may come back, and its changelog is unknown.
        if not names:
            return self.restorer.context.rescale is not None
        inspector = await stores.create_inspector()
        marks = await self.restorer.clients.admin.fetch_watermarks([*names])
        statuses = await inspector.fetch_statuses(marks, await guard.offset_backup.refresh())
        copies = {p: stored.describe_copy(names[p], 0, at.topic_id) for p, at in statuses.items()}
        is_cut = any(each.may_have_lost_head for each in statuses.values())
        return not (is_cut or await inspector.find_losses(statuses, copies))
