"""Detects a worker that has work but makes no progress, and exits if the stall persists.

A worker has work in each of these cases:

- It has unprocessed input.
- It is taking over partitions.
- Code outside any agent has sent records that are not yet committed.
- It is joining the consumer group.

The rules for detecting a stall are in `decisions.stall_detection`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.decisions.error_policy import UNLIMITED_RETRIES
from onceflow.decisions.stall_detection import (
    TRIES_MAX,
    FailingCommitDetector,
    StallDetector,
    StalledItem,
    WaitCause,
    WaitingItemStatus,
    compute_stall_timeout_s,
)
from onceflow.engine.event_time.late_records import LateTopicMissing
from onceflow.engine.execution.input_partition import DeliveryWaitReason, InputPartition
from onceflow.engine.failures.queue_room import QueueLimitTooLow
from onceflow.engine.runtime.wait_chain import find_order_wait
from onceflow.errors import OnceflowError, StandsStill, Unreachable
from onceflow.ids import Offset, Partition
from onceflow.kafka.backpressure import BackpressureState
from onceflow.kafka.committed_offsets import OffsetsPending
from onceflow.observe import metric_definitions
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.text_sanitizing import format_error

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.commit.epoch_driver import EpochDriver
    from onceflow.engine.commit.group_membership import GroupMembership
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.engine.failures.failure_handler import FailureHandler
    from onceflow.engine.intake.record_intake import RecordIntake
    from onceflow.engine.output.sender import OutputRecordSender
    from onceflow.engine.stores.store_manager import StoreManager

log = EventLogger(__name__)

_GROUP = "the worker has been waiting for a partition assignment from the consumer group"
_SENDS = "records sent from outside an agent have been waiting to be committed"

_TOPIC_WAITS = LateTopicMissing, QueueLimitTooLow
"""The errors of records that wait for an operator to create or change a topic."""


@dataclass(eq=False, kw_only=True)
class WorkerStallMonitor:
    """Reports a stalled worker, and makes it exit if a restart may help."""

    context: WorkerContext
    clients: KafkaClients
    gate: RecordDeliveryGate
    inbox: CommitEventInbox
    sender: OutputRecordSender
    stores: StoreManager
    intake: RecordIntake
    failures: FailureHandler
    membership: GroupMembership
    get_epochs: Callable[[], EpochDriver]

    def __post_init__(self) -> None:
        self._detector: StallDetector[Partition | str] = StallDetector()
        self._failing_commits = FailingCommitDetector()
        self._is_logged = False
        self._exit_task: asyncio.Task[None] | None = None

    def check(self, now_s: float) -> None:
        """Report a stall, and exit if it has lasted too long; called about once a second."""
        settings = self.context.settings
        timeout_s = compute_stall_timeout_s(settings.record_timeout_s, settings.retries_max)
        waiting = self._collect_waiting_work()
        stall = self._detector.check_for_stall(now_s, waiting, timeout_s)
        self.context.health.set_failing_commits(self._describe_failing_commits(now_s, waiting))
        why = "" if stall is None else self._describe_stall(stall)
        self.context.health.set_stall_reason(why or self.intake.schemas.wait_reason)
        self.context.metrics.update(
            metric_definitions.STALL_SECONDS, 0.0 if stall is None else stall.stalled_s
        )
        if stall is not None and not self._is_logged:
            log.error(
                LogEvent.STANDS_STILL,
                error=why,
                meaning="the worker is stalled and reports that it is not ready; no data is lost. "
                "It exits if the stall continues and a restart could help",
                action="remove the cause of the last error. If the record itself is bad, catch the "
                "error in the agent, or pass transient=() to give it up after its retries. "
                "See 'onceflow docs error-handling#outage-or-bad-record'"
                if isinstance(stall.item, Partition)
                and self.failures.policy.is_waiting_for_service(stall.item)
                else "see 'onceflow docs troubleshooting'",
            )
        self._is_logged = stall is not None
        if stall is not None and stall.should_exit and self._exit_task is None:
            self._exit_task = asyncio.ensure_future(self._exit_if_brokers_respond(why))

    def _describe_failing_commits(
        self, now_s: float, waiting: Mapping[Partition | str, WaitingItemStatus]
    ) -> str:
        """Return why the worker is not ready if it only aborts transactions; otherwise ""."""
        failing_s = self._failing_commits.measure_failing_s(
            now_s,
            self.inbox.commits,
            self.failures.aborts,
            self.context.settings.record_timeout_s,
            has_work=any(each.waits_for is not WaitCause.AGENT for each in waiting.values()),
        )
        if not failing_s:
            return ""
        cause = self._describe_last_error()
        return f"no transaction has committed since an abort {failing_s:.0f} s ago; {cause}"

    def _collect_waiting_work(self) -> dict[Partition | str, WaitingItemStatus]:
        """Return the work that is waiting, so that the stall check can watch its progress.

        The result can have an item for:

        - each partition that has input to process, or is still being taken over;
        - joining the consumer group;
        - the uncommitted sends that were made outside of agents.

        Each item has the cause of its wait, and a value that changes when it makes progress.
        """
        intake = self.intake
        if intake.poll is None or self.context.is_stopping:
            return {}
        if failure := self.context.health.authentication_failure():
            self.context.transient_errors.record(Unreachable(failure))
        error = self.context.transient_errors.get_recent_error()
        reason = (
            WaitCause.EXTERNAL
            if isinstance(error, (Unreachable, OffsetsPending, *_TOPIC_WAITS))
            else WaitCause.UNKNOWN
        )
        waiting: dict[Partition | str, WaitingItemStatus] = {}
        if not self.membership.is_member:
            waiting[_GROUP] = WaitingItemStatus(None, reason)
        # A restore that advances counts as progress of all waiting work.
        restored = self.stores.restored
        if self.sender.in_epoch or self.sender.waiting:
            waiting[_SENDS] = WaitingItemStatus((self.inbox.commits, restored), reason)
        committed = self.inbox.machine.committed_offsets
        self._count_progress_of_awaited_partitions(committed)
        for partition in self.membership.assigned:
            at = committed.get(partition)
            if at is None:
                waiting[partition] = WaitingItemStatus((None, restored), reason)
            elif not self._has_pending_input(known := intake.inputs[partition], at):
                continue
            elif not self._is_held_on_purpose(partition):
                progress = at, restored, known.moved
                waiting[partition] = WaitingItemStatus(
                    progress, self._classify_wait(known, at, reason)
                )
        return waiting

    def _count_progress_of_awaited_partitions(self, committed: Mapping[Partition, Offset]) -> None:
        """Keep a partition from being reported as stalled while it waits for other partitions.

        Progress in those other partitions is counted as progress of the waiting partition.
        """
        intake = self.intake
        # Backpressure stops all fetching, so a partition may wait for any other partition.
        if intake.poll is not None and intake.poll.flow is not BackpressureState.OPEN:
            moved = sum(committed.values())
            for partition, at in committed.items():
                if intake.inputs[partition].progress.reached <= at:
                    intake.inputs[partition].moved = moved
        # A partition may wait for an agent that still reads earlier batches of other partitions.
        for cursor in self.gate.cursors:
            moved = sum(committed.get(each, 0) for each in cursor.done)
            for partition, done in cursor.done.items():
                known, at = intake.inputs[partition], committed.get(partition, 0)
                is_next = done <= at < known.progress.reached
                is_tried_later = known.is_held_by_sink or known.retry is not None
                if is_next and not is_tried_later and cursor.get_position(partition) == done:
                    known.moved = moved
                # The beginning of a wait is no progress.
                known.moved = moved if known.moved is None else known.moved

    def _is_held_on_purpose(self, partition: Partition) -> bool:
        """Return whether a partition is paused or waits for another, where a stall would show."""
        at = self.intake.inputs[partition]
        return at.held_by is DeliveryWaitReason.PAUSED or bool(find_order_wait(self.intake, at))

    def _has_pending_input(self, known: InputPartition, committed: int) -> bool:
        is_behind = (known.lag or (0, 0.0))[0] > 0 or known.progress.reached > committed
        return (
            is_behind
            and self.context.upgrade.can_process(known.partition, committed)
            and bool(self.intake.get_cursors(known.partition))
        )

    def _classify_wait(self, known: InputPartition, at: int, reason: WaitCause) -> WaitCause:
        policy = self.failures.policy
        is_tried_often = self.context.settings.retries_max > TRIES_MAX or any(
            policy.get_options(agent).retries_max >= UNLIMITED_RETRIES for _, agent in known.failed
        )
        is_tried_often = is_tried_often or policy.is_waiting_for_service(known.partition)
        if known.is_held_by_sink or (is_tried_often and known.retry is not None):
            return WaitCause.EXTERNAL
        if known.held_by is DeliveryWaitReason.COLUMNS:
            return WaitCause.EXTERNAL
        if known.held_by is DeliveryWaitReason.CALLS:
            return WaitCause.AGENT
        for cursor in self.intake.get_cursors(known.partition):
            if any(h.partition == known.partition and h.offset <= at for h in cursor.collected):
                return WaitCause.AGENT
        return reason

    def _describe_stall(self, stall: StalledItem[Partition | str]) -> str:
        what = stall.item
        if isinstance(what, Partition):
            at = self.inbox.machine.committed_offsets.get(what)
            place = (
                "has been waiting for its takeover"
                if at is None
                else f"has unprocessed input and has been at offset {at}"
            )
            what = f"{what.topic}[{what.number}] {place}"
        cause = self._describe_last_error()
        held = self.get_epochs().paused.partitions
        lacks_topic = isinstance(self.context.transient_errors.get_recent_error(), _TOPIC_WAITS)
        if isinstance(stall.item, Partition) and stall.item in held and not lacks_topic:
            cause = "a sink is not accepting its rows"
        return f"{what} for {stall.stalled_s:.0f} s; {cause}"

    def _describe_last_error(self) -> str:
        error = self.context.transient_errors.get_recent_error()
        if error is None:
            return "no error was reported"
        message = error if isinstance(error, OnceflowError) else format_error(error).reason
        return f"last error: {message}"

    async def _exit_if_brokers_respond(self, why: str) -> None:
        """Make the stalled worker exit with the error ``why``, provided that the brokers respond.

        While the brokers are down, a restart would not help.
        """
        try:
            await self.clients.admin.fetch_end_offsets(
                self.membership.assigned or self.context.topology.subscribed_partitions
            )
        except Unreachable as error:
            self.context.transient_errors.record(error)
            self._detector.reset_exit_countdown()
            self._exit_task = None
            return
        except OnceflowError as error:
            why = f"{why}; fetching the end offsets of the input failed: {error}"
        self.context.fail(
            StandsStill(
                f"{why}. The brokers are reachable, so a restart may help, and this worker is "
                "exiting. No data is lost. Restart the worker (a supervisor does so "
                "automatically). If it stalls again, keep the log and report the problem. See "
                "'onceflow docs troubleshooting'."
            )
        )
