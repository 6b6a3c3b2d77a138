"""Records which tables a deployment uses and abandons, once a start has been accepted."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from onceflow.decisions.deployment.state_changes import list_table_versions
from onceflow.decisions.upgrade.table_manifest import TableRecord
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.metadata import kinds

if TYPE_CHECKING:
    from onceflow.engine.runtime.component_wiring import EngineComponents
    from onceflow.engine.runtime.deployment_review import DeploymentReview


async def update_table_records(
    components: EngineComponents, review: DeploymentReview, *, is_restart: bool
) -> None:
    """Let the worker's first claim write each `TableRecord` that its code changes.

    An old worker that restarts beside others neither abandons a table nor brings one back.
    """
    stored = review.records
    wanted = {e.definition.changelog: TableRecord(*e) for e in list_table_versions(review.new)}
    switched = {topic for topic in wanted.keys() & stored.keys() if stored[topic].removed_ms}
    for each in list_table_versions(review.running):
        if (topic := each.definition.changelog) not in wanted:
            wanted[topic] = TableRecord(*each, removed_ms=wall_ms())
            switched.add(topic)
    for topic, record in wanted.items():
        wanted[topic] = replace(record, first_fields=await _find_first_fields(review, record))
    for table in components.state_registry.list_tables():
        if record := wanted.get(str(table.changelog_topic_name)):
            table.unknown_fields.first_fields = frozenset(record.first_fields)
    worker_id = components.context.settings.worker_id
    if not (switched and is_restart and await review.find_peer_offsets(worker_id)):
        switched.clear()
    for topic, record in wanted.items():
        if record != stored.get(topic) and topic not in switched:
            components.offset_backup.store.put(kinds.TABLE_RECORD, topic, record)


async def _find_first_fields(review: DeploymentReview, record: TableRecord) -> tuple[str, ...]:
    """Return `TableRecord.first_fields`, which outlast the claim that stores the new definition."""
    topic, fields = record.definition.changelog, record.definition.fields
    stored = review.records.get(topic)
    before = [each for each in review.running.tables.values() if each.changelog == topic]
    before = before or ([stored.definition] if stored else [])
    is_first = bool(fields and before and not before[0].fields)
    if is_first and topic in {*review.known, *review.left} and await review.has_records(topic):
        return tuple(sorted({path.rpartition(".")[2] for path in fields}))
    return stored.first_fields if stored else ()
