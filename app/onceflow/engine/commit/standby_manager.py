"""Decides which stores a worker follows: its standby replicas, and those of its deferred tasks.

A takeover *defers* a task that needs a long restore, so that the worker's other tasks can run. The
task's store is then followed like a replica. Once it is warm, another takeover claims the task.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.epoch_states import EpochState
from onceflow.decisions.standby_placement import StandbyHint, StandbyPlacement
from onceflow.engine.tasks.standby_hints import HINT_INTERVAL_S, HintExchange
from onceflow.engine.tasks.store_cleanup import StoreCleaner, find_stored_tasks
from onceflow.environment import env
from onceflow.ids import Partition, TaskId
from onceflow.observe import metric_definitions
from onceflow.observe.health import HeartbeatSource, format_task_name
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.status_page_data import StandbyReplicaRow, StandbyStatus, truncate_rows

if TYPE_CHECKING:
    from onceflow.engine.clients.topic_creation import TopicCreator
    from onceflow.engine.commit.group_membership import GroupMembership

log = EventLogger(__name__)

_WAIT_STEP_S: Final = 0.1
"""How often a warm-up or a deferred task is checked for its end."""
_LOG_INTERVAL_S: Final = 10.0


@dataclass(eq=False)
class StandbyManager:
    """Runs the warm-up, the standby replicas, the deferred restores and the deletion of stores."""

    membership: GroupMembership
    topic_creator: TopicCreator

    def __post_init__(self) -> None:
        self._context, self._inbox = self.membership.context, self.membership.inbox
        self._tasks = self.membership.tasks
        self._standbys, self._stores = self._tasks.standbys, self._tasks.restorer.stores
        self._hints: HintExchange | None = None
        self._is_started = self._has_joined = self._is_directory_shared = False
        self._planned: frozenset[TaskId] = frozenset()
        self._shown: set[TaskId] = set()
        self._deferred_lag = 0

    async def start(self) -> bool:
        """Start the jobs, and return when the worker should join its group.

        Return whether it has waited for a warm-up. Later calls do nothing.
        """
        if self._is_started or not (counts := self._find_stateful_counts()):
            return False
        self._is_started = True
        self._inbox.spawn(StoreCleaner(self._tasks.restorer, self._get_needed_tasks).run())
        self._inbox.spawn(self._run())
        if not self._context.settings.standby_replicas or self._context.is_bounded:
            return False
        if self._context.settings.standby_replicas > 1:
            log.warning(
                LogEvent.STANDBY_UNAVAILABLE,
                meaning="only one standby replica per task is kept",
                action="set table_standby_replicas=1",
            )
        self._hints = HintExchange(
            self._context, self.membership.clients, self.topic_creator, counts, self._build_hint
        )
        self._inbox.spawn(self._hints.run())
        await self._warm_up(self._hints)
        return True

    def _find_stateful_counts(self) -> set[int]:
        counts = self._context.topology.partition_counts.values()
        return {count for count in counts if self._stores.list_sources(TaskId(count, 0))}

    def _find_tasks(self, partitions: Iterable[Partition]) -> frozenset[TaskId]:
        counts = self._context.topology.partition_counts
        return frozenset(TaskId(counts[each.topic], each.number) for each in partitions)

    @property
    def _running(self) -> set[TaskId]:
        return {each.id for each in self._tasks.open.values() if each.is_running}

    def _get_needed_tasks(self) -> frozenset[TaskId] | None:
        if not self.membership.is_member or self._context.is_rescale_settling:
            return None
        return self._planned.union(self._find_tasks(self.membership.assigned), self._tasks.open)

    # -- joining --

    def _build_hint(self) -> StandbyHint:
        failed = self._standbys.failed
        if self._is_directory_shared:
            counts = self._find_stateful_counts()
            failed = frozenset(TaskId(count, number) for count in counts for number in range(count))
        domain = self._context.settings.failure_domain or env.hostname()
        return StandbyHint(
            domain, not self._has_joined, self._standbys.warm | self._running, failed
        )

    async def _warm_up(self, hints: HintExchange) -> None:
        context, on_disk = self._context, find_stored_tasks(self._stores.directory)
        until_s, log_s = env.monotonic() + context.settings.warm_up_timeout_s, 0.0
        while not (hints.error or context.is_stopping or context.is_bounded):
            context.health.record_heartbeat(HeartbeatSource.POLL)  # Nothing polls yet.
            if (placement := hints.placement) is not None:
                cold = placement.count_cold_stores()
                if placement.can_skip_warm_up(hints.name, on_disk) or (
                    hints.has_heard_all and not cold
                ):
                    break
                lag = sum(each.lag for each in self._standbys.open.values())
                context.health.set_warm_up_progress(
                    f"{cold} stores are catching up; changelog records remaining here: {lag}"
                )
                if env.monotonic() >= log_s:
                    log_s = env.monotonic() + _LOG_INTERVAL_S
                    log.info(LogEvent.WARMING_UP, cold_stores=cold, remaining=lag)
            if env.monotonic() >= until_s:
                log.warning(
                    LogEvent.WARM_UP_TIMED_OUT,
                    meaning="the worker joins, and moved tasks pause until they are restored",
                    action="raise warm_up_timeout_s",
                )
                break
            await asyncio.sleep(_WAIT_STEP_S)
        context.health.set_warm_up_progress("")

    # -- following --

    async def _run(self) -> None:
        wake = self._tasks.has_deferred
        while not self._context.is_stopping:
            wake.clear()
            is_taking_over = self._inbox.machine.state is EpochState.TAKING_OVER
            if not is_taking_over:
                self._plan()
                await self._standbys.release_others(self._find_wanted_tasks())
                self._standbys.is_sharing_loop = bool(self._running)
                self._standbys.follow(self._find_wanted_tasks())  # A takeover may have begun.
                self._resume_deferred_tasks()
                self._publish()
            wait_s = HINT_INTERVAL_S if self._hints or self._shown else None
            if is_taking_over or self._inbox.machine.deferred:
                wait_s = _WAIT_STEP_S
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await wake.wait()

    def _plan(self) -> None:
        hints, is_member = self._hints, self.membership.is_member
        if hints is None or hints.placement is None or self._check_shared(hints.placement):
            self._planned = frozenset()
        elif is_member or not self._has_joined:  # A rebalance briefly revokes all partitions.
            keep = hints.placement.find_tasks_to_keep(hints.name)
            self._planned = frozenset(keep - self._find_tasks(self.membership.assigned))
        self._has_joined |= is_member

    def _check_shared(self, placement: StandbyPlacement) -> bool:
        """Return whether a replica could lock the store of another worker's task."""
        workers = placement.members | placement.joiners
        is_shared = self._stores.static_member_id.is_directory_shared(workers)
        if is_shared and not self._is_directory_shared:
            log.warning(
                LogEvent.STANDBY_UNAVAILABLE,
                meaning="another worker shares the data directory, so it gets no replicas",
                action="give each worker its own datadir",
            )
        self._is_directory_shared = is_shared
        return is_shared

    def _find_wanted_tasks(self) -> frozenset[TaskId]:
        assigned = self._find_tasks(self.membership.assigned)
        deferred = self._find_tasks(self._inbox.machine.deferred) & assigned
        return (self._planned - assigned | deferred).difference(
            self._tasks.open, self._standbys.failed
        )

    def _resume_deferred_tasks(self) -> None:
        """Have deferred tasks taken over once they are warm, or if they cannot be followed."""
        deferred, ready = self._inbox.machine.deferred, self._standbys.warm | self._standbys.failed
        if partitions := frozenset(each for each in deferred if self._find_tasks([each]) <= ready):
            self._tasks.undeferrable |= self._find_tasks(partitions)
            self._inbox.post(ev.DeferredTakeoverDue(partitions))

    def _publish(self) -> None:
        context, followed = self._context, self._standbys.open
        for task in self._shown - followed.keys() - self._tasks.open.keys():
            self._tasks.clear_reports(task)
        self._shown = {*followed}
        deferred, warm = self._find_tasks(self._inbox.machine.deferred), self._standbys.warm
        before, self._deferred_lag = self._deferred_lag, 0
        rows: list[StandbyReplicaRow] = []
        for task, each in sorted(followed.items()):
            if task in deferred:
                self._tasks.restorer.report_progress(each)
                self._deferred_lag += each.lag
            else:
                rows.append(StandbyReplicaRow(format_task_name(task), each.lag, task in warm))
                context.metrics.update(metric_definitions.STANDBY_LAG, each.lag, rows[-1].task)
        self._stores.restored += max(0, before - self._deferred_lag)
        if (hints := self._hints) is not None:
            placement = hints.placement or StandbyPlacement(hints.counts, frozenset(), {}, {})
            unprotected = len(placement.find_unprotected_tasks(hints.name, self._running))
            context.metrics.update(metric_definitions.TASKS_WITHOUT_STANDBY, unprotected)
            context.status_board.standby = StandbyStatus(truncate_rows(rows), unprotected)
