"""Creates the target of a new outbox sink, but never replaces a target that was dropped."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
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
    from onceflow.kafka.admin import KafkaAdmin
    from onceflow.sinks.outbox import OutboxSink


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
        raise build_dropped_target_error(writer.sink) from None


def build_dropped_target_error(sink: OutboxSink) -> DataAtRisk:
    return DataAtRisk(
        f"The sink {sink.name} has run before, but {sink.where} does not exist. "
        "It was not created, because it would lack the delivered rows. No records were "
        "processed. Check the sink's configuration, or restore the table. To continue with an "
        "empty table, give the sink another name=."
    )


async def _has_run_before(writer: OutboxSinkWriter, scope: Scope) -> bool:
    get_checkpoint = partial(writer.checkpoints.get_applicable, 0, scope.scope)
    admin, predecessor = writer.clients.admin, writer.context.settings.predecessor
    return await is_outbox_used(admin, writer.topic, writer.sink.name, predecessor, get_checkpoint)


async def is_outbox_used(
    admin: KafkaAdmin,
    topic: str,
    sink_name: str,
    predecessor: str | None,
    has_checkpoint: Callable[[str], object],
) -> bool:
    """Return whether a sink has run before. An administrator may have created an empty topic.

    ``has_checkpoint`` receives the id of the outbox topic.
    """
    names = [topic]
    if predecessor and not has_name_suffix():
        names.append(outbox_topic_name(predecessor, sink_name))
    topics = await admin.describe_topics(names)
    if topic in topics and has_checkpoint(topics[topic].topic_id):
        return True
    partitions = [Partition(t, n) for t, e in topics.items() for n in range(e.partition_count)]
    return bool(partitions) and any((await admin.fetch_end_offsets(partitions)).values())
