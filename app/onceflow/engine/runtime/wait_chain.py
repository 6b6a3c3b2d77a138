"""Says what a partition waits for, and logs the whole chain of a wait that lasts."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, NamedTuple

from onceflow.decisions.progress.initial_load import OPEN
from onceflow.decisions.progress.tracker import Scope, Target
from onceflow.engine.execution.input_partition import DeliveryWaitReason, InputPartition
from onceflow.ids import Partition
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.text_sanitizing import format_error

if TYPE_CHECKING:
    from onceflow.engine.intake.record_intake import RecordIntake

log = EventLogger(__name__)

_REPORT_AFTER_S: Final = 60
_REPEAT_S: Final = 600


class OrderWait(NamedTuple):
    """A wait for older records, and the partition that may have them."""

    reason: str
    awaited: Partition | None


def _format(partition: Partition) -> str:
    return f"{partition.topic}[{partition.number}]"


def find_order_wait(intake: RecordIntake, at: InputPartition) -> OrderWait | None:
    """Return which other partition the next record of ``at`` waits for, if any."""
    tracker, sorter = intake.inputs.tracker, intake.sorted.sorters.get(at.partition)
    source = tracker.find_slowest_source(Target(at.partition.topic))
    if (peer := intake.merged.find_awaited_partition(at)) == at.partition:
        is_open = at.progress.load.end == OPEN
        return OrderWait("loading the tables that follow it", source if is_open else None)
    if peer is not None:
        return OrderWait(f"merging: waiting for older records of {_format(peer)}", peer)
    if at.held_by is DeliveryWaitReason.TABLES:
        return _find_table_wait(intake, at)
    if at.held_by is DeliveryWaitReason.AHEAD:
        slowest = (e.slowest for e in tracker.sources.values() if at.partition in e.upstream.inputs)
        reason = "paused, because it is far ahead of the other sources of a sorted topic"
        return OrderWait(reason, next(filter(None, slowest), None))
    if sorter and sorter.held and source and not at.unfinished:
        reason = f"sorting: {sorter.held:,} records wait for older ones from {_format(source)}"
        return OrderWait(reason, source)
    return None


def _find_table_wait(intake: RecordIntake, at: InputPartition) -> OrderWait | None:
    run, arrival = at.queue[0].run, at.queue[0].arrival
    if (topic := intake.waits.find_awaited_global_topic(run, arrival)) is not None:
        source = intake.inputs.tracker.find_slowest_source(Target(topic, is_processed=True))
        return OrderWait(f"waiting for a global table materialized from {topic}", source)
    if (table := intake.waits.find_awaited_partition(run, arrival)) is not None:
        return OrderWait(f"waiting for a table materialized from {_format(table)}", table)
    return None


class LongWaitReporter:
    """Logs the partitions that have records, but whose committed offsets stand still."""

    def __init__(self, intake: RecordIntake) -> None:
        self._intake = intake
        self._waits: dict[tuple[Partition, int], tuple[float, float]] = {}
        """Maps a partition and its offset to when the wait began, and when to log it next."""

    def check(self, now_s: float, describe: Callable[[InputPartition], str]) -> None:
        """``describe`` says what holds back an owned partition, or returns ""."""
        self._waits = {
            each: self._waits.get(each, (now_s, now_s + _REPORT_AFTER_S))
            for each in self._intake.inbox.machine.committed_offsets.items()
            if each[0] not in self._intake.suspended and self._has_records(*each)
        }
        for (partition, offset), (since_s, due_s) in self._waits.items():
            if now_s >= due_s:
                self._waits[partition, offset] = since_s, now_s + _REPEAT_S
                log.warning(
                    LogEvent.PARTITION_WAITING,
                    topic=partition.topic,
                    partition=partition.number,
                    waited_s=round(now_s - since_s),
                    chain=self.list_chain(partition, describe),
                    meaning="results are delayed; no data is lost",
                    action="remove the last cause in the chain",
                )

    def _has_records(self, partition: Partition, offset: int) -> bool:
        at = self._intake.inputs[partition]
        return at.progress.has_records_from(offset) or bool(at.lag and at.lag[0])

    def list_chain(self, first: Partition, describe: Callable[[InputPartition], str]) -> list[str]:
        """Return one line for ``first``, and one for each partition that it waits for in turn."""
        chain, partition = dict[Partition, str](), first
        while partition is not None and partition not in chain:
            reason, awaited = self._explain(partition, describe)
            chain[partition], partition = f"{_format(partition)}: {reason}", awaited
        return [*chain.values()]

    def _explain(
        self, partition: Partition, describe: Callable[[InputPartition], str]
    ) -> OrderWait:
        intake, tracker = self._intake, self._intake.inputs.tracker
        offset, polled = intake.inbox.machine.committed_offsets.get(partition), tracker.snapshots
        if offset is not None:
            at = intake.inputs[partition]
            if reason := describe(at):
                wait = find_order_wait(intake, at)
                return wait if wait and wait.reason == reason else OrderWait(reason, None)
            source = tracker.find_slowest_source(Target(partition.topic))
            if self._has_records(partition, offset):
                return OrderWait(self._describe_error("its records are being processed"), None)
            if source and intake.poller.get_scope(partition.topic) is Scope.UPSTREAM:
                return OrderWait(f"waiting for what {_format(source)} has yet to send", source)
        lag = polled[partition].end - polled[partition].offset if partition in polled else None
        if lag == 0 and intake.poller.get_scope(partition.topic) is not Scope.UPSTREAM:
            reason = "has no lag, but older timestamps, and has not been quiet for its idle_after="
        elif offset is None:
            reason = f"its worker is another one, or is down; the lag is {lag or 'unknown'}"
        else:
            reason = "may have an open transaction"
        return OrderWait(self._describe_error(reason), None)

    def _describe_error(self, reason: str) -> str:
        error = self._intake.context.transient_errors.get_recent_error()
        return reason if error is None else f"{reason}; last error: {format_error(error).reason}"
