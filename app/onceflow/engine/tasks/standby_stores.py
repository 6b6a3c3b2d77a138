"""Keeps the stores of tasks that do not run here up to date, by following their changelogs.

These are standby replicas, and the stores of deferred tasks. They are ordinary stores in their
ordinary directories. A takeover has them closed, and then opens and checks them like any other. So
this module must uphold only what holds for every store: it equals its changelog up to the stored
offset (INV-STATE-2), and it is never marked as more recent than it is.

No error here stops the worker. The store is closed, and left to the checks of a takeover.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from onceflow.engine.stores.changelog_follower import ChangelogEnds, ChangelogFollower
from onceflow.environment import env
from onceflow.errors import DataAtRisk, OnceflowError, StorageFailed, Unreachable
from onceflow.ids import TaskId
from onceflow.kafka.committed_offsets import OffsetsPending
from onceflow.limits import STORE_HEARTBEAT_S
from onceflow.observe.health import format_task_name
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.tasks.restore import RestoringStore, StoreRestorer

log = EventLogger(__name__)

WARM_LAG_MAX: Final = 10_000
"""The lag in offsets up to which a store is warm: Kafka Streams' ``acceptable.recovery.lag``."""

_MEASURE_S: Final = 1.0
_WARM_FOR_S: Final = 5.0
"""How long a store stays warm. Under load, each open transaction raises its lag for a moment."""

_PAUSE_S: Final = 0.5
"""The pause between polls while all stores are warm. Larger batches cost less per record."""

_RETRY_S: Final = 30.0
_FREE_BYTES_MIN: Final = 512 * 1024 * 1024
"""The disk space that is left to the running tasks, because a full disk stops the worker."""


class StandbyStores:
    """Follows the changelogs of a changing set of tasks, with one consumer.

    Attributes:
        open: The stores that are open, by task.
        is_sharing_loop: Whether tasks are running, which then get half of the event loop's time.
    """

    def __init__(self, restorer: StoreRestorer) -> None:
        self.open: dict[TaskId, RestoringStore] = {}
        self.is_sharing_loop = False
        self._restorer = restorer
        self._stores = restorer.stores
        self._followed: frozenset[TaskId] = frozenset()
        self._job: asyncio.Task[None] | None = None
        self._warm_s: dict[TaskId, float] = {}
        self._failed_s: dict[TaskId, float] = {}

    @property
    def warm(self) -> frozenset[TaskId]:
        return _select_recent(self._warm_s, _WARM_FOR_S)

    @property
    def failed(self) -> frozenset[TaskId]:
        """The tasks that are not followed for now, because of an error."""
        return _select_recent(self._failed_s, _RETRY_S)

    def follow(self, tasks: frozenset[TaskId]) -> None:
        """Start following ``tasks``, unless a job runs. Call `release_others` first."""
        if tasks and (self._job is None or self._job.done()):
            self._followed = tasks
            self._job = asyncio.ensure_future(self._run(tasks))
            self._job.add_done_callback(self._on_job_done)

    async def release_others(self, tasks: frozenset[TaskId]) -> None:
        """Prepare for following exactly ``tasks``."""
        if tasks != self._followed:
            await self._cancel_job()
        await self.release(self.open.keys() - tasks)

    async def release(self, tasks: Collection[TaskId]) -> None:
        """Close the stores of ``tasks``, and do not open them until the next `follow`."""
        if not self._followed.isdisjoint(tasks):
            await self._cancel_job()
        for task in tasks:
            self._warm_s.pop(task, None)
        closing = [self.open.pop(task).store for task in sorted(self.open.keys() & tasks)]
        for store in closing:
            with suppress(OnceflowError):
                store.save_checkpoints()
        with suppress(OnceflowError):  # Whoever opens the store next meets the cause.
            await self._stores.close_stores(closing)

    async def _cancel_job(self) -> None:
        while self._job is not None and not self._job.done():
            self._job.cancel()
            await asyncio.wait({self._job}, timeout=_PAUSE_S)
        self._followed = frozenset()

    def _on_job_done(self, job: asyncio.Task[None]) -> None:
        if not job.cancelled():
            self._restorer.context.fail(job.exception())  # Only a bug gets here.

    async def _run(self, tasks: frozenset[TaskId]) -> None:
        try:
            admitted = [self.open[task] for task in sorted(tasks) if await self._admit(task)]
            if len(admitted) == len(tasks):
                async with self._restorer.follow(admitted, is_background=True) as follower:
                    await self._load_forever(follower, admitted)
        except (Unreachable, OffsetsPending) as error:
            self._restorer.context.transient_errors.record(error)
        except (OnceflowError, OSError) as error:
            self._give_up(tasks, error)

    async def _admit(self, task: TaskId) -> bool:
        """Open and check one store. Return False if it cannot be followed."""
        identity = await self._stores.fetch_cluster_and_topic_ids()
        await self._stores.wait_until_closed()
        try:
            if task not in self.open:
                self.open[task] = self._restorer.open(task, identity)
                self.open[task].store.on_failure = None
                self.open[task].store.is_standby = True
            await self._restorer.admit([self.open[task]])
        except Unreachable, OffsetsPending:
            raise
        except OnceflowError as error:
            self._give_up([task], error)
            return False
        return True

    def _give_up(self, tasks: Iterable[TaskId], error: Exception) -> None:
        self._failed_s |= dict.fromkeys(tasks, env.monotonic())
        log.warning(
            LogEvent.STANDBY_UNAVAILABLE,
            tasks=[*map(format_task_name, sorted(tasks))],
            error=str(error),
            meaning="processing continues, but taking these tasks over may need a full restore",
        )

    async def _load_forever(
        self, follower: ChangelogFollower, admitted: list[RestoringStore]
    ) -> None:
        targets = {partition: each for each in admitted for partition in each.sources}
        follower.reached = follower.reached._replace(
            measured_ms=min(map(_get_complete_ms, admitted))
        )
        goal = ends = await self._measure_ends(follower)
        measured_s = env.monotonic()
        while True:
            busy_since_s = env.monotonic()  # Polling counts too, because it holds the GIL.
            runs = await follower.poll()
            for run in runs:
                env.reach("standby_write")
                await targets[run.partition].load(run)
                if self.is_sharing_loop:
                    await asyncio.sleep(min(env.monotonic() - busy_since_s, _PAUSE_S))
                    busy_since_s = env.monotonic()
            is_warm = self._update_warmth(follower, admitted, ends)
            if follower.reached is not goal and follower.has_reached(goal.offsets):
                self._mark_caught_up(follower, admitted, goal)
            if env.monotonic() - measured_s > _MEASURE_S:
                ends, measured_s = await self._measure_ends(follower), env.monotonic()
                goal = ends if follower.reached is goal else goal
            is_idle = is_warm and sum(map(len, runs)) < WARM_LAG_MAX // 2
            await asyncio.sleep(_PAUSE_S if is_idle else 0)

    async def _measure_ends(self, follower: ChangelogFollower) -> ChangelogEnds:
        if shutil.disk_usage(self._stores.directory).free < _FREE_BYTES_MIN:
            raise StorageFailed(
                f"The disk of {self._stores.directory} is almost full. Free up space."
            )
        return await follower.measure_ends()

    def _update_warmth(
        self, follower: ChangelogFollower, admitted: list[RestoringStore], ends: ChangelogEnds
    ) -> bool:
        for each in admitted:
            each.measure_lags(follower, ends.offsets)
            if each.lag <= WARM_LAG_MAX:
                self._warm_s[each.task] = env.monotonic()
        return all(each.lag <= WARM_LAG_MAX for each in admitted)

    def _mark_caught_up(
        self, follower: ChangelogFollower, admitted: list[RestoringStore], ends: ChangelogEnds
    ) -> None:
        trusted_for_ms = self._stores.trusted_for_ms
        if follower.find_outdated(ends, trusted_for_ms):
            # The stores keep their age, so they are discarded when they are next opened.
            raise DataAtRisk(
                "The stores lagged for so long that tombstones may have expired, so they will be "
                "rebuilt. If this recurs, raise delete.retention.ms of the changelogs."
            )
        follower.reached = ends
        interval_ms = min(STORE_HEARTBEAT_S * 1000, trusted_for_ms // 8)
        for each in admitted:
            each.store.save_checkpoints()
            if ends.measured_ms - _get_complete_ms(each) > interval_ms:
                for store, table in each.tables.values():
                    store.mark_caught_up(table, now_ms=ends.measured_ms)


def _get_complete_ms(restoring: RestoringStore) -> int:
    """Return the Unix time at which all tables of a store were last known to be complete."""
    return min(store.complete_as_of_ms(table) or 0 for store, table in restoring.tables.values())


def _select_recent(times_s: dict[TaskId, float], age_s: float) -> frozenset[TaskId]:
    since_s = env.monotonic() - age_s
    return frozenset(task for task, at_s in times_s.items() if at_s > since_s)
