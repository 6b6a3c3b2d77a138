"""Tells whether an application has processed all records, and has delivered all rows."""

from __future__ import annotations

from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.upgrade_records import find_manifest
from onceflow.engine.runtime.runtime import EngineRuntime
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.engine.runtime.unread_records import count_unread_records
from onceflow.errors import OnceflowError


async def require_drained(runtime: EngineRuntime) -> None:
    """Raise `OnceflowError` if records or rows wait for the version that ran last."""
    clients, backup = runtime.clients, runtime.offset_backup
    runtime.context.diagnostics.raise_if_refused()  # A pattern's topic may be unreadable.
    try:
        manifest = find_manifest(metadata := await backup.read_stable_metadata())
        topics = {*manifest.repartition_topics, *manifest.outbox_topics} if manifest else set[str]()
        if manifest and manifest.program:
            topics.update(manifest.program.topics)
        else:
            topics.update(describe_topology(runtime).read_topics)
            topics.update(each.topic for each in metadata.scan(kinds.OUTBOX_CHECKPOINT))
        topics.update(
            *[each.inputs for each in runtime.context.topology.patterns.values()]
        )  # Some may have yet to join.
        # A record may move on to a topic that has already been counted.
        unread = await count_unread_records(clients, metadata, topics, is_cautious=True)
        unread = unread or await count_unread_records(clients, metadata, topics, is_cautious=True)
    finally:
        await clients.stop()
    if unread:
        listed = ", ".join(f"up to {count} in {name}" for name, count in sorted(unread.items()))
        raise OnceflowError(
            f"{runtime.app.conf.id} is not drained: records or rows wait ({listed}). Stop the "
            "producers, keep the workers and sinks running, and run the command again. The "
            "progress of an outbox shows after up to 30 s, and take() holds an incomplete list "
            "until its within= has passed or a worker runs with --until-end."
        )
