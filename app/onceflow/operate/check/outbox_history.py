"""Checks that the target of an outbox sink still has what earlier workers delivered to it."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from onceflow.engine.clients.topic_creation import outbox_topic_name
from onceflow.engine.delivery.outbox_progress_check import get_recovery_advice
from onceflow.engine.delivery.target_creation import build_dropped_target_error, is_outbox_used
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.ids import Partition, is_same_topic
from onceflow.observe.redaction import redact_text
from onceflow.operate.check.rules import CheckFindingFactory, Finding
from onceflow.operate.lag import open_admin_clients, read_offset_backup_topic
from onceflow.operate.outbox import OutboxStatus, read_messages, read_outbox_status
from onceflow.sinks.lost_rows import build_loss_error
from onceflow.sinks.outbox import OutboxSink

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime


async def check_outbox_history(
    runtime: EngineRuntime, sink: OutboxSink, *, has_target: bool
) -> Finding | None:
    """Return a finding if workers may refuse to continue the delivery of a closed sink."""
    report = CheckFindingFactory("sinks", sink.name)
    topic = outbox_topic_name(runtime.app.conf.id, sink.name)
    try:
        if not has_target:
            is_dropped = await _has_run_before(runtime, sink, topic)
            return report.from_error(build_dropped_target_error(sink)) if is_dropped else None
        async with open_admin_clients(runtime.clients.config) as (admin, _):
            if not await admin.describe_topics([topic]):
                return None
        status = await read_outbox_status(runtime, sink)
        return await asyncio.to_thread(_check_progress, runtime, status, report)
    except Exception as error:  # noqa: BLE001 - a custom sink may raise anything
        return report.warning(
            f"the progress of {sink.where} could not be read: {redact_text(str(error))}",
            "Run the check again.",
        )


async def _has_run_before(runtime: EngineRuntime, sink: OutboxSink, topic: str) -> bool:
    config, metadata = runtime.clients.config, NO_METADATA
    async with open_admin_clients(config) as (admin, _):
        if Partition(runtime.offset_backup.topic, 0) in await admin.list_partitions():
            metadata = await asyncio.to_thread(
                read_offset_backup_topic, config, runtime.app.conf.id
            )
        at = metadata.get(kinds.OUTBOX_CHECKPOINT, Partition(topic, 0))
        removed_id = metadata.get(kinds.OUTBOX_REMOVAL, Partition(topic, 0))

        def has_checkpoint(topic_id: str) -> bool:
            return at is not None and (
                at.topic_id != removed_id or is_same_topic(at.topic_id, topic_id)
            )

        predecessor = runtime.context.settings.predecessor
        return await is_outbox_used(admin, topic, sink.name, predecessor, has_checkpoint)


def _check_progress(
    runtime: EngineRuntime, status: OutboxStatus, report: CheckFindingFactory
) -> Finding | None:
    if status.loss:
        return report.from_error(build_loss_error(status.sink, status.loss))
    # Workers may refill an empty database by themselves, so a database gets only a warning.
    is_final = not status.sink.loses_rows_with_progress
    for number, (bounds, row, at) in status.partitions.items():
        problem = status.find_next_offset(number)
        is_comparable = row and at and is_same_topic(row.topic_id, at.topic_id)
        if is_final and is_comparable and row and at and row.offset < at.offset:
            problem = f"the target's progress went back from offset {at.offset} to {row.offset}"
        if isinstance(problem, str) and (
            bounds.low or (row and row.offset) or any(read_messages(runtime, status, number, 0))
        ):
            return (report.failure if is_final else report.warning)(
                f"workers {'cannot' if is_final else 'may refuse to'} deliver to "
                f"{status.sink.where}: in outbox partition {number}, {problem}",
                get_recovery_advice(problem),
            )
    return None
