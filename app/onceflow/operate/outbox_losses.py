"""Implements ``onceflow outbox resume --to lost`` and ``--to current``.

An Iceberg table loses whole commits, so its progress is set back, and workers deliver from there. A
Kafka topic loses records of single partitions, so the command itself delivers the missing ones. In
both cases the last step clears the loss, and an interrupted command can be run again.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from itertools import takewhile
from typing import TYPE_CHECKING, NamedTuple

from onceflow.decisions.outbox_progress import (
    Progress,
    find_progress_mismatch,
    skip_deleted_markers,
)
from onceflow.engine.delivery.outbox_checkpoints import list_dead_lettered
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.errors import ConfigError
from onceflow.ids import Partition, is_same_topic
from onceflow.operate.lag import read_offset_backup_topic
from onceflow.operate.outbox import OutboxStatus, plan_resume, read_messages
from onceflow.sinks.kafka.missing_records import DeliveredMessage
from onceflow.sinks.kafka.sink import Kafka
from onceflow.sinks.lost_rows import LossDetectingSink

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime


class LossPlan(NamedTuple):
    """The new progress of a sink, and the messages that the command delivers before it.

    Attributes:
        missing: None unless the command has compared the target's records with the outbox.
    """

    status: OutboxStatus
    rows: Mapping[int, Progress]
    missing: Sequence[DeliveredMessage] | None = None


def plan_acceptance(status: OutboxStatus) -> LossPlan:
    """Return the plan that continues without the lost rows."""
    return LossPlan(status, {n: each.row for n, each in status.partitions.items() if each.row})


def plan_redelivery(
    runtime: EngineRuntime, status: OutboxStatus, offsets: Mapping[int, int]
) -> LossPlan:
    """Return the plan that delivers the lost rows again. ``offsets`` override what is found."""
    rows = dict(plan_acceptance(status).rows)
    if isinstance(sink := status.sink, Kafka):
        if offsets:
            raise ConfigError(
                "For a Kafka sink, --to lost finds the lost records itself. Nothing was changed. "
                "Remove --offset."
            )
        with closing(sink):
            sink.open(status.scope)
            exclusions = _find_exclusions(runtime, status, sink)
            read = partial(_read_delivered, runtime, status, *exclusions)
            return LossPlan(status, rows, sink.find_missing_messages(read))
    kept = dict(status.loss.kept or {}) if status.loss else {}
    for number, offset in plan_resume(status, None, offsets, is_all=False).items():
        kept[number] = Progress(status.partitions[number].bounds.topic_id, offset)
    for number in sorted(rows):
        bounds, problem = status.partitions[number].bounds, "the target's history does not show it"
        if row := kept.get(number):
            markers = status.markers.get(Partition(status.topic, number))
            rows[number] = skip_deleted_markers(row, bounds.low, markers)
            problem = find_progress_mismatch(rows[number], bounds)
        if problem:
            raise ConfigError(
                f"{status.topic}[{number}] needs the offset of its first lost message: {problem}. "
                "Nothing was changed. Add --offset, which repeats all later messages, or continue "
                "with --to current. See 'onceflow docs sinks-iceberg#lost-snapshots'."
            )
    return LossPlan(status, rows)


def _find_exclusions(
    runtime: EngineRuntime, status: OutboxStatus, sink: Kafka
) -> tuple[Mapping[int, Progress], set[tuple[int, int]]]:
    """Return where the last resume has left each partition, and the rejected messages."""
    metadata = NO_METADATA
    if status.has_offset_backup:
        metadata = read_offset_backup_topic(runtime.clients.config, runtime.app.conf.id)
    rejected = {*list_dead_lettered(metadata, status.topic, status.partitions[0].bounds.topic_id)}
    rejected |= {(each.number, each.offset) for each in sink.list_rejected({*status.partitions})}
    return sink.read_resume_points(), rejected


def _read_delivered(
    runtime: EngineRuntime,
    status: OutboxStatus,
    resumed: Mapping[int, Progress],
    rejected: set[tuple[int, int]],
) -> Iterator[DeliveredMessage]:
    for number, (bounds, _, _) in status.partitions.items():
        end, at = status.find_next_offset(number), resumed.get(number)
        if isinstance(end, str):
            raise ConfigError(
                f"In {status.topic}[{number}], {end}. Nothing was changed. Continue with --to "
                "current, and then follow 'onceflow docs disaster-recovery'."
            )
        start = at.offset if at and is_same_topic(at.topic_id, bounds.topic_id) else 0
        messages = read_messages(runtime, status, number, max(start, bounds.low))
        for offset, at_ms, message in takewhile(lambda each, end=end: each[0] < end, messages):
            if message is not None and (number, offset) not in rejected:
                yield DeliveredMessage(number, offset, at_ms, message)


def execute_loss_plan(plan: LossPlan) -> None:
    """Deliver the plan's messages, and let workers continue. This call blocks."""
    status = plan.status
    with closing(status.sink) as sink:
        sink.open(status.scope)
        if isinstance(sink, Kafka) and plan.missing is not None:
            sink.deliver_again(plan.missing)
            sink.clear_loss({})  # Setting the progress would exempt these messages from a repair.
        elif isinstance(sink, LossDetectingSink):
            sink.clear_loss({n: (status.partitions[n].row, new) for n, new in plan.rows.items()})
