"""Tells a dead letter's original from the record at the same offset of a recreated topic."""

from __future__ import annotations

from typing import TYPE_CHECKING

from onceflow.engine.metadata.values import Fingerprint
from onceflow.kafka.records import hash_content

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.kafka.records import RecordRun


def find_skipping_agents(context: WorkerContext, run: RecordRun, index: int) -> set[str]:
    """Return the agents that skip a record, because another version or run dead-lettered it."""
    failures = context.upgrade.left_out.get(run.partition, {}).get(run.offsets[index])
    if not failures:
        return set()
    topic = run.topic
    is_first_topic = context.record_id_prefixes.get(topic, topic) == topic
    if is_first_topic and not context.topology.find_patterns(topic):
        return {agent for agent, _ in failures}
    at_ms, digest = run.kafka_timestamps[index], hash_content(run.keys[index], run.values[index])
    matching = None, Fingerprint(at_ms), Fingerprint(at_ms, digest)
    return {agent for agent, original in failures if original in matching}
