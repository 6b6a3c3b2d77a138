"""Lets idle workers commit their watermarks rarely, while nothing waits for them.

The watermark of an idle source advances with the wall clock, and reaches a repartition topic only
through a commit. A worker leaves out these commits (*idle mode*) while no worker has records, and
its own watermarks are before the first time at which an entry of any worker is due.

- Nothing closes early, because readers still follow only committed watermarks.
- Nothing closes late. An entry waits until the sources pass its due time, and each of them is
  committed once a second again just before it does.
- Due times change only in a commit, so they are searched for again after each.

A worker that shares the application tells the others its first due time in an `IdleNotice`. The
transaction of its next record deletes the notice. The others see that at their role poll, and
commit at once. The owner of every partition must have a notice; the offset backup names the owners,
because every claim writes it. So a takeover and an overdue role poll both end the idle mode.

Watermarks still advance in memory, at each empty epoch. Those behind a repartition follow only at
commits, so they may admit a record that would have been late. None of its windows has been emitted.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Final, Protocol

from onceflow.decisions.commit.offset_metadata_codec import WATERMARK_MS_MAX, parse_marker
from onceflow.decisions.commit.state_machine_events import CommitDue, CommitReason
from onceflow.decisions.upgrade.cutover import UpgradeStage
from onceflow.engine.context.worker_context import WorkerContext, wall_ms
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.values import IdleNotice
from onceflow.engine.stores.table_base import StoredTable
from onceflow.environment import env
from onceflow.ids import EMPTY_TOPIC_SUFFIXES

if TYPE_CHECKING:
    from onceflow.decisions.event_time.watermarks import InputWatermark
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.execution.consumer_lag_tracker import ReadProgress
    from onceflow.engine.metadata.store import MetadataRecords
    from onceflow.engine.stores.state_source import StateSource
    from onceflow.engine.stores.task import OpenTasks, Task
    from onceflow.engine.stores.window_expiry import ExpiringPartition
    from onceflow.engine.watermarks.upstream_watermarks import UpstreamWatermarks
    from onceflow.ids import Offset, Partition

IDLE_PROPAGATION_MS: Final = 30_000
"""How often watermarks are committed in idle mode, for restarts and for monitoring."""

_IDLE_AFTER_S: Final = 3.0
"""How long a worker must have had no record before it searches for its first due time."""

_NOTICE_AFTER_S: Final = 15.0
"""The shortest pause, past and expected, that is worth a notice, which all workers must read."""

_LEAD_MS: Final = 1_000
"""How long before a due time the idle mode ends, so that readers see the sources advance."""

_METADATA_AGE_S_MAX: Final = 2.0
"""How long notices are trusted after a role poll. The next one is due after a second."""

_POLL_INTERVAL_S: Final = 35.0
"""How often unchanged sources are polled in idle mode, so that idle times keep counting."""

_LONG_EPOCH_S: Final = 3.0
"""How long an empty epoch may last in idle mode, while the first due time is far away."""

_NEVER_MS: Final = WATERMARK_MS_MAX


class WatermarkView(Protocol):
    """What the idle mode needs from `TaskWatermarks`."""

    tasks: OpenTasks
    progress: ReadProgress
    upstream: UpstreamWatermarks

    def find_source_topics(self) -> set[str]: ...

    def tasks_with_watermarks(self) -> list[Task]: ...

    def iter_table_watermarks(
        self, tasks: Iterable[Task]
    ) -> Iterator[tuple[Task, list[tuple[StateSource, ExpiringPartition, int | None]]]]: ...


class IdleMode(EpochListener):
    """Decides whether this worker is in idle mode, and keeps its notice up to date.

    Attributes:
        is_on: Whether nothing waits for the watermarks of the last epoch.
        has_nothing_due: Whether no entry of this worker needs a commit at those watermarks.
        requires_commit: Whether the epoch changes the notice.
    """

    def __init__(
        self,
        context: WorkerContext,
        watermarks: WatermarkView,
        backup: OffsetBackup,
        inbox: CommitEventInbox,
    ) -> None:
        self._context, self._watermarks = context, watermarks
        self._backup, self._inbox = backup, inbox
        self.is_on = self.has_nothing_due = self.requires_commit = False
        self._is_idle = self._is_alone = False
        self._offsets: Mapping[Partition, Offset] = {}
        self._taken_over_ms = 0
        self._active_s = env.monotonic()
        self._due_ms: int | None = None
        self._until_ms = 0
        """The first due time of all workers."""
        self._notice: tuple[Partition, IdleNotice] | None = None
        """The key and the value of the notice that may be stored."""
        self._is_deleting = self._is_notice_in_doubt = False
        self._others: tuple[MetadataRecords, int] | None = None
        self._metadata_s = self._polled_s = self._epoch_end_s = -math.inf

    def update(self, offsets: Mapping[Partition, Offset]) -> None:
        """Decide for the epoch that ends at ``offsets``, once its watermarks are computed."""
        now_s, notice_ms = env.monotonic(), 0
        tasks = self._watermarks.tasks.values()
        # A task may return at the same offsets, after another owner has replaced the notice.
        taken_over_ms = max([task.taken_over_ms for task in tasks], default=0)
        if offsets != self._offsets or taken_over_ms != self._taken_over_ms or self._is_busy():
            self._offsets, self._taken_over_ms, self._active_s = {**offsets}, taken_over_ms, now_s
            self._due_ms = self._others = None
        self.is_on = self.has_nothing_due = False
        self._epoch_end_s = -math.inf
        self._is_idle = now_s - self._active_s > _IDLE_AFTER_S
        if self._is_idle and (sources := self._watermarks.find_source_topics()):
            inputs = [e for task in tasks for e in (task.pending or task.watermarks).inputs.items()]
            own = {partition: at for partition, at in inputs if partition.topic in sources}
            # All inputs count, because a quiet partition needs polls to follow its siblings.
            soon_ms = max([at.watermark_ms or 0 for _, at in inputs], default=0) + _LEAD_MS
            self._is_alone = len(offsets) == sum(self._context.topology.partition_counts.values())
            due_ms = self._get_due_ms()
            self.has_nothing_due = all(
                at_ms < due_ms
                for task in tasks
                for at_ms in (task.pending or task.watermarks).table_watermarks.values()
            )
            if not self._is_alone:
                notice_ms = self._choose_notice_ms([at for _, at in inputs], now_s)
                is_current = now_s - self._metadata_s <= _METADATA_AGE_S_MAX
                due_ms = min(notice_ms, self._get_others_due_ms()) if is_current else 0
            self._until_ms = due_ms
            self.is_on = soon_ms < due_ms and self._can_restart_behind(own, due_ms)
            if self.is_on and now_s - self._active_s >= _NOTICE_AFTER_S:
                self._plan_long_epoch([at for _, at in inputs], now_s)
        self._write_notice(notice_ms)

    def _can_restart_behind(self, sources: Mapping[Partition, InputWatermark], due_ms: int) -> bool:
        """Return whether a restart from older watermarks of these sources would delay no result.

        Without a measured delay, the next owner takes the age of a watermark for the delay. That
        does no harm if the partition can follow a sibling: one with a measured delay, or with a new
        record. A new record is sure to be a sibling's only if there is no other input topic.
        """
        topology = self._context.topology
        topics = topology.partition_counts.keys() - topology.repartition_topics
        is_only_topic = sum(not each.endswith(EMPTY_TOPIC_SUFFIXES) for each in topics) == 1
        awaits_sibling = is_only_topic and due_ms == _NEVER_MS
        advancing = [(p.topic, at) for p, at in sources.items() if at.has_advanced_while_idle]
        measured = {topic for topic, at in advancing if at.ages_ms}
        return all(
            topic in measured or awaits_sibling
            for topic, at in advancing
            if not (at.ages_ms or at.follows_upstream)
        )

    def _plan_long_epoch(self, inputs: list[InputWatermark], now_s: float) -> None:
        # With ``idle_after=``, a late record would lose the idle time since the last epoch.
        if self._context.topology.idle_timeouts:
            return
        # A watermark can jump to the wall clock, but gains no further on it.
        reached_ms = max([wall_ms(), *[at.highest_ms for at in inputs]])
        if reached_ms + 2_000 * _LONG_EPOCH_S < self._until_ms:
            self._epoch_end_s = now_s + _LONG_EPOCH_S

    def can_prolong_empty_epoch(self) -> bool:
        """Return whether nothing needs the watermarks to be computed yet."""
        now_s = env.monotonic()
        return (
            now_s < self._epoch_end_s
            and (self._is_alone or now_s - self._metadata_s <= _METADATA_AGE_S_MAX)
            and self._inbox.machine.committed_offsets == self._offsets
            and not self._backup.is_offset_recommit_due()
        )

    def _is_busy(self) -> bool:
        context, watermarks = self._context, self._watermarks
        inputs = watermarks.progress.inputs
        return (
            context.is_bounded
            or context.is_event_time_frozen
            or context.upgrade.role.stage is not UpgradeStage.ACTIVE
            or not context.mode.spaces_watermark_commits
            or context.mode.recorded_watermarks is not None
            or not all(task.is_running for task in watermarks.tasks.values())
            or any(inputs[p].progress.has_records_from(at) for p, at in self._offsets.items())
        )

    def can_postpone_expiry(self, table: StateSource) -> bool:
        """Return whether the expired entries of a table can wait for the next commit."""
        # The buffer of a join has no results. Those of an outer join come from timers.
        return self._is_idle and isinstance(table, StoredTable) and bool(table.pairs_topics)

    def _get_due_ms(self) -> int:
        """Return a watermark at which none of this worker's entries is due yet."""
        if self._due_ms is None:
            due_ms, watermarks = _NEVER_MS, self._watermarks
            for _, tables in watermarks.iter_table_watermarks(watermarks.tasks_with_watermarks()):
                for table, part, _ in tables:
                    if not self.can_postpone_expiry(table):
                        due_ms = _find_time_before_due(part, due_ms)
            self._due_ms = due_ms
        return self._due_ms

    # -- notices --

    def _choose_notice_ms(self, inputs: list[InputWatermark], now_s: float) -> int:
        """Return the time that the notice should have, or 0 if there should be none."""
        if now_s - self._active_s < _NOTICE_AFTER_S or not self._backup.is_enabled:
            return 0
        if any(at.topic_lag_ms is not None for at in inputs):
            return 0  # A partition that follows its topic needs the commits of its siblings.
        due_ms = self._get_due_ms()
        reached_ms = max([at.watermark_ms or 0 for at in inputs], default=0)
        if due_ms - reached_ms >= _NOTICE_AFTER_S * 1000:
            return due_ms
        return min(due_ms, self._notice[1].due_ms) if self._notice else 0

    def _write_notice(self, due_ms: int) -> None:
        wanted = IdleNotice(self._context.incarnation, due_ms) if due_ms and self._offsets else None
        key, stored = self._notice or (None, None)
        if wanted != stored or self._is_notice_in_doubt:
            key = key or min(self._offsets)
            self._backup.store.put_once(kinds.IDLE_NOTICE, key, wanted)
            self.requires_commit = self._is_notice_in_doubt = True
            self._is_deleting = wanted is None
            self._notice = self._notice if wanted is None else (key, wanted)

    def _get_others_due_ms(self) -> int:
        """Return the first time in the notices of the other workers, or 0 if one is missing."""
        metadata = self._backup.store.snapshot
        if self._others is None or self._others[0] is not metadata:
            notices = dict(metadata.scan(kinds.IDLE_NOTICE).values())
            due_ms = _NEVER_MS
            for partition in self._context.topology.subscribed_partitions - self._offsets.keys():
                position = metadata.get(kinds.POSITION, partition)
                marker = parse_marker(position.metadata) if position else None
                due_ms = min(due_ms, notices.get(marker.incarnation, 0) if marker else 0)
                if not due_ms:
                    break
            self._others = metadata, due_ms
        return self._others[1]

    def on_metadata_polled(self) -> None:
        """End the epoch at once if another worker needs the watermarks sooner than it did."""
        self._metadata_s, before = env.monotonic(), self._others
        if self.is_on and before and self._get_others_due_ms() < before[1] and self._inbox.is_open:
            self._inbox.post(CommitDue(CommitReason.INTERVAL))

    def on_commit(self, ended: EpochEnded) -> None:
        del ended
        self._due_ms = None
        self._polled_s = self._epoch_end_s = -math.inf
        if self.requires_commit:
            self.requires_commit = self._is_notice_in_doubt = False
            self._notice = None if self._is_deleting else self._notice

    def on_abort(self, ended: EpochEnded) -> None:
        del ended
        self._offsets, self.is_on, self.requires_commit = {}, False, False

    async def take_upstream_poll(self) -> bool:
        """Return whether to poll the sources now. In idle mode, only their commits bring news."""
        now_s, upstream = env.monotonic(), self._watermarks.upstream
        if (
            self.is_on
            and now_s - self._active_s >= _NOTICE_AFTER_S
            and now_s - self._polled_s < _POLL_INTERVAL_S
            and not upstream.is_timing_empty_source()
            and (self._is_alone or await upstream.is_unchanged_before(self._until_ms))
        ):
            return False
        self._polled_s = now_s
        return True


def _find_time_before_due(part: ExpiringPartition, limit_ms: int) -> int:
    """Return the last whole second up to ``limit_ms`` at which no entry is due, or else 0."""
    if not part.has_due_rows(limit_ms):
        return limit_ms
    return bisect_left(range(1000, limit_ms, 1000), x=True, key=part.has_due_rows) * 1000
