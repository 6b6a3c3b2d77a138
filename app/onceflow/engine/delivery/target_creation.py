"""Creates the target of a new outbox sink, but never replaces a target that was dropped."""

from __future__ import annotations

from typing import TYPE_CHECKING

from onceflow.engine.clients.topic_creation import outbox_topic_name
from onceflow.errors import DataAtRisk
from onceflow.ids import Partition
from onceflow.limits import SINK_OPEN_S_MAX
from onceflow.output_name_suffix import has_name_suffix
from onceflow.sinks.gid import Scope
from onceflow.sinks.missing_target import MissingTargetError

if TYPE_CHECKING:
    from onceflow.engine.delivery.outbox_applier import OutboxSinkWriter


async def open_or_create_target(writer: OutboxSinkWriter, scope: Scope) -> None:
    """Open a writer's sink, after creating its target if the sink offers that."""
    try:
        return await writer.open(scope)
    except MissingTargetError as missing:
        create = missing.create
    if not await writer.clients.retry_transient_errors(lambda: _has_run_before(writer, scope)):
        await writer.call_sink(create, timeout_s=max(SINK_OPEN_S_MAX, writer.timeout_s))
    try:
        return await writer.open(scope)  # Another worker may have created and used it meanwhile.
    except MissingTargetError:
        raise DataAtRisk(
            f"The sink {writer.sink.name} has run before, but {writer.sink.where} does not exist. "
            "It was not created, because it would lack the delivered rows. No records were "
            "processed. Check the sink's configuration, or restore the table. To continue with an "
            "empty table, give the sink another name=."
        ) from None


async def _has_run_before(writer: OutboxSinkWriter, scope: Scope) -> bool:
    """Return whether the outbox was used. An administrator may have created an empty topic."""
    admin, names = writer.clients.admin, [writer.topic]
    if (predecessor := writer.context.settings.predecessor) and not has_name_suffix():
        names.append(outbox_topic_name(predecessor, writer.sink.name))
    topics = await admin.describe_topics(names)
    own = topics.get(writer.topic)
    if own is not None and writer.checkpoints.get_applicable(0, scope.scope, own.topic_id):
        return True
    partitions = [Partition(t, n) for t, e in topics.items() for n in range(e.partition_count)]
    return bool(partitions) and any((await admin.fetch_end_offsets(partitions)).values())
