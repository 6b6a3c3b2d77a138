"""Takes over partitions: performs the effects that `decisions.commit.takeover` returns."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, assert_never

from onceflow.decisions.commit import branch_recovery as bs
from onceflow.decisions.commit import events as ev
from onceflow.decisions.commit import takeover as td
from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.decisions.commit.effects import BeginTakeover
from onceflow.decisions.commit.marker import KeptPosition, forgotten
from onceflow.decisions.topic_identity import KnownTopic, changed
from onceflow.decisions.upgrade.cutover import SILENT
from onceflow.engine.clients.context import Context
from onceflow.engine.clients.kafka_clients import log_pending
from onceflow.engine.joins.table_join import look_back
from onceflow.engine.tables.global_table import changelogs_of
from onceflow.engine.tasks.table_backfill import EARLIER_RECORDS_MAX, Lack
from onceflow.errors import DataAtRisk
from onceflow.ids import Offset, Partition
from onceflow.kafka.offsets import Pending, Stability
from onceflow.observe import catalogue
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.clients.offset_backup import Positions
    from onceflow.engine.commit.membership import Membership
    from onceflow.engine.delivery.branch_resolution import BranchSteps
    from onceflow.engine.intake.topic_registry import TopicRegistry
    from onceflow.engine.tables.state_registry import StateRegistry
    from onceflow.engine.tasks.task_manager import Tasks
    from onceflow.kafka.admin import TopicDescription

log = EventLogger(__name__)


@dataclass(eq=False)
class TakeoverDriver:
    """One takeover of newly assigned partitions; a rebalance may cancel it at any point."""

    context: Context
    state_registry: StateRegistry
    topic_registry: TopicRegistry
    clients: Clients
    membership: Membership
    tasks: Tasks
    positions: Positions
    steps: BranchSteps
    checks: Sequence[Callable[[], Awaitable[None]]]
    effect: BeginTakeover

    def __post_init__(self) -> None:
        self._fenced: list[str] = []
        self.task: asyncio.Task[Any] | None = None
        """The task that executes `run`; `cancel` cancels it."""

    def _options(self) -> td.TakeoverOptions:
        succession = self.context.succession
        is_standby = succession.heard.stage in SILENT
        # A standby rebuilds from the earliest offsets, but deferred records will have output.
        is_latest = self.context.app.conf.consumer_auto_offset_reset == "latest"
        return td.TakeoverOptions(
            own=self.context.incarnation,
            reset_policy=self.context.reset_policy,
            participants=self.steps.participants.configured,
            followed=self.state_registry.followed,
            dead=self.tasks.lives.dead(),
            former=self.context.former_incarnations,
            skipped=succession.plan.passed_over if is_standby else frozenset(),
            from_end=succession.plan.deferred if is_standby and is_latest else frozenset(),
        )

    async def run(self) -> None:
        """Take the partitions over, then post ``TakenOver``.

        A takeover can be interrupted at any step, so it starts over whenever Kafka does not answer.
        Other errors end the worker.
        """
        try:
            while True:
                try:
                    return await self.clients.answered(self._take_over)
                except Pending as pending:
                    log_pending(self.context, pending)
        except asyncio.CancelledError:
            await self.tasks.close(self.effect.partitions)

    async def _take_over(self) -> None:
        # A store that is still open could be stale: another worker may have written since.
        await self.tasks.close(self.effect.partitions)
        self.tasks.taking_over(self.effect.partitions)
        await asyncio.sleep(self.effect.after_s)
        for check in self.checks:
            await self.clients.answered(check)
        steps = td.take_over(self.effect.partitions, self._options())
        event = await self._perform(next(steps))
        while event is not None:
            event = await self._perform(steps.send(event))

    async def cancel(self) -> None:
        """Cancel the takeover and close the stores that it opened."""
        if self.task is not None:
            self.task.cancel()
            await asyncio.gather(self.task, return_exceptions=True)
        # The task does not close them if it has ended, or never began.
        await self.tasks.close(self.effect.partitions)

    async def _perform(self, effect: td.TakeoverEffect) -> td.TakeoverEvent | None:
        match effect:
            case td.ReadLastMarkers(partitions):
                return td.LastMarkersRead(await self._read(partitions, Stability.LATEST))
            case td.ReadStableMarkers():
                answer = await self._read_stable(effect)
                if isinstance(answer, td.StillPending):
                    log.error(
                        LogEvent.OFFSETS_PENDING,
                        partitions=sorted(str(p) for p in answer.partitions),
                        waited_reads=effect.waited_reads + 1,
                        meaning="an open transaction of a failed worker blocks these offsets; "
                        "this worker waits until that transaction times out, and no data is lost",
                        action="if this lasts longer than the transaction timeout, run 'onceflow "
                        "txn end-forgotten MODULE:APP'",
                    )
                return answer
            case td.ReadLogBounds(partitions):
                return await self._read_bounds(partitions)
            case td.RestoreTasks(partitions):
                self.tasks.taken_over(partitions, self._fenced)
                await self.tasks.restore(partitions)
                return td.Restored()
            case td.ReadyToClaim() | td.TakeoverFailed():
                await self._report(effect)
            case (
                bs.FenceIncarnations()
                | bs.ListBranches()
                | bs.ReadAllMarkers()
                | bs.FinishBranches()
                | bs.RaiseMarkers()
                | bs.ReadMarkerRows()
            ):
                return await self._step(effect)
            case _:
                assert_never(effect)
        return None

    async def _report(self, effect: td.ReadyToClaim | td.TakeoverFailed) -> None:
        match effect:
            case td.ReadyToClaim(starts, settled):
                await self.membership.hooks.assignments_applied()
                self.steps.ledger.all_ended(settled)
                kept = await self._kept(starts)
                error = self._changed(starts) or await self._set_back(starts, kept)
                if error is not None:
                    self.context.fail(error)
                    return
                await self._read_earlier(starts, kept)
                look_back(self.state_registry.table_joins, self.context.partition_counts, starts)
                self.tasks.lives.begin(self.context.incarnation)
                self.context.crash(CrashPoint.BEFORE_CLAIM)
                self.membership.failures.policy.claimed(starts)
                delays_ms = {each: at.delay_ms for each, at in kept.items()}
                self.tasks.clocks.claimed(starts, delays_ms)
                self.positions.first_offsets |= {
                    each: at.offset if at.is_first else None for each, at in starts.items()
                }
                self.steps.inbox.post(ev.TakenOver(self.effect.assignment, starts))
            case td.TakeoverFailed(message, exit_code, heuristic):
                error = DataAtRisk(message)
                error.exit_code = exit_code
                # A rebalance may cancel this report, but the worker must end in any case.
                try:
                    if heuristic is not None:
                        log.critical(LogEvent.HEURISTIC_OUTCOME, error=message)
                        self.context.metrics.update(catalogue.HEURISTIC_OUTCOMES, 1)
                        await self.steps.ledger.contradicted(heuristic)
                finally:
                    self.context.fail(error)

    def _changed(self, starts: Mapping[Partition, ev.Start]) -> DataAtRisk | None:
        """Return the error if topics are not as the application left them.

        Without tables and offsets nothing belongs to a former topic.
        """
        context, positions, growth = self.context, self.positions, self.context.growth
        begun = {partition.topic for partition, start in starts.items() if not start.is_new}
        present = {
            name: topic
            for name, topic in positions.topics.items()
            if self.state_registry.sources() or name in begun
        }
        grown = {} if growth is None else growth.settled
        changelogs = changelogs_of(self.state_registry)
        return changed(context.app.conf.id, positions.known_topics, present, changelogs, grown)

    async def _set_back(
        self, starts: Mapping[Partition, ev.Start], kept: Mapping[Partition, KeptPosition]
    ) -> DataAtRisk | None:
        """Return the error if another tool has set offsets back, below what the tables have."""
        for partition, at in sorted(kept.items()):
            start = starts[partition]
            if (
                start.is_new
                and at.metadata
                and start.offset < at.offset
                and self.state_registry.sources()
            ):
                now = await self._read(frozenset({partition}), Stability.LATEST)
                if now[partition].marker is not None:
                    continue  # Another worker has claimed it since; Kafka will reject our claim.
                name = f"{partition.topic}:{partition.number}"
                return DataAtRisk(
                    f"Another tool has moved the committed offset of {name} back from {at.offset} "
                    f"to {start.offset}. The tables already include the records in between, which "
                    "would be counted twice. No records were processed. To start at that offset "
                    "with empty tables, run: onceflow reset MODULE:APP --offset "
                    f"{name}={start.offset} --execute. To resume where the application stopped, "
                    "run: onceflow reset MODULE:APP --to kept --keep-tables --execute"
                )
        return None

    async def _read_earlier(
        self, starts: Mapping[Partition, ev.Start], kept: Mapping[Partition, KeptPosition]
    ) -> None:
        """Let tables catch up on records from before they followed a topic; warn of too many."""
        followed = sorted([each for each in starts if each.topic in self.state_registry.followed])
        read = partial(self.clients.admin.watermarks, followed)
        marks = await self.clients.answered(read) if followed else {}
        passed = {each: starts[each] for each in followed if starts[each].offset != marks[each].low}
        missed: dict[Partition, Lack] = {}
        room = EARLIER_RECORDS_MAX
        for partition, start in passed.items():
            since, topic = marks[partition].low, partition.topic
            complete = kept[partition].tables if partition in kept else None
            tables = self.tasks.late_followers(partition, complete)
            if not tables:
                continue
            records = (start.offset - since) * len(tables)
            if records <= room and topic not in self.topic_registry.naming:
                room -= records
                missed[partition] = Lack(tables, since, start.offset)
                continue
            for table in tables:
                log.warning(
                    LogEvent.TABLE_BEGINS_LATE,
                    table=table.name,
                    partition=f"{topic}-{partition.number}",
                    offset=start.offset,
                    meaning="the table lacks the records before this offset, which the "
                    "application consumed before the table was materialized from this topic",
                )
        await self.tasks.earlier.read(missed)
        await self.tasks.earlier.write()

    async def _kept(self, starts: Mapping[Partition, ev.Start]) -> dict[Partition, KeptPosition]:
        """Return the last positions of partitions that tables follow, or that have a clock.

        Also of those without a marker: another program may have committed their offsets. The first
        takeover always reads them, because the notes about topics lie there too.
        """
        partitions = frozenset(
            partition
            for partition, start in starts.items()
            if partition.topic in self.state_registry.followed
            or start.is_new
            or (self.context.has_event_time and start.clock is not None)
        )
        while partitions or not self.positions.has_read:
            try:
                return await self.clients.answered(lambda: self.positions.last(partitions))
            except Pending as pending:  # by another worker that died; it is fenced or times out
                self.context.trouble.note(pending)
        return {}

    async def _step(self, effect: bs.BranchEffect) -> td.TakeoverEvent:
        """Perform a step of branch resolution, which the regular scan performs as well."""
        answer = await self.steps.perform(effect)
        if isinstance(effect, bs.FenceIncarnations):
            self.tasks.lives.forget(effect.incarnations)
            self._fenced.extend(sorted(effect.incarnations))
            self.context.crash(CrashPoint.AFTER_FENCE)
        elif isinstance(answer, bs.BranchesListed) and answer.branches:
            self.context.crash(CrashPoint.AFTER_LIST)
        return answer

    async def _read_stable(
        self, effect: td.ReadStableMarkers
    ) -> td.StableMarkersRead | td.StillPending:
        await asyncio.sleep(effect.after_s)
        try:
            markers = await self._read(effect.partitions, Stability.STABLE)
        except Pending as pending:
            self.context.trouble.note(pending)
            return td.StillPending(pending.partitions)
        if any(at.offset is None and at.marker is None for at in markers.values()):
            await self._require_new()
        return td.StableMarkersRead(markers)

    async def _require_new(self) -> None:
        """Check that partitions without offsets are new, and were not forgotten by Kafka.

        An application that could not keep its positions in a topic still has its changelogs. They
        are read before the offsets, because a worker claims its partitions before it writes there.
        """
        context, clients = self.context, self.clients
        topics = {name: self.positions.topics[name] for name in changelogs_of(self.state_registry)}
        ends = await clients.admin.end_offsets(_partitions(topics))
        written = sorted({partition.topic for partition, end in ends.items() if end})
        if not written:
            return
        read = _partitions(await clients.admin.topics(context.partition_counts))
        try:
            found = await clients.read_offsets(read, Stability.STABLE)
        except Pending:
            return  # A worker has an open transaction.
        if not any(at.offset is not None or at.marker for at in found.values()):
            raise forgotten(context.app.conf.id, written)

    async def _read_bounds(self, partitions: frozenset[Partition]) -> td.LogBoundsRead:
        marks = await self.clients.admin.watermarks(partitions)
        bounds = {p: td.LogBounds(Offset(m.low), Offset(m.high)) for p, m in marks.items()}
        return td.LogBoundsRead(bounds)

    async def _read(
        self, partitions: frozenset[Partition], stability: Stability
    ) -> dict[Partition, Any]:
        clients = self.clients
        return await clients.answered(lambda: clients.read_offsets(partitions, stability))


def _partitions(topics: Mapping[str, TopicDescription | KnownTopic]) -> frozenset[Partition]:
    return frozenset(
        Partition(name, number)
        for name, topic in topics.items()
        for number in range(topic.partition_count)
    )
