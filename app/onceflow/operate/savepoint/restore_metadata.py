"""Builds the commit markers and the metadata records of a restored application."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import closing
from dataclasses import replace
from itertools import islice

from onceflow.decisions.commit.offset_metadata_codec import parse_marker
from onceflow.decisions.event_time.old_partition_times import OldPartitionTimes
from onceflow.decisions.order.sort_state import get_source_id
from onceflow.decisions.progress.initial_load import OPEN
from onceflow.decisions.rescale_plan import RescaleStage, RescaleState
from onceflow.engine.clients.rescale_state_storage import decode_rescale_state
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.fates import build_restore_records, find_unfinished_loads
from onceflow.engine.metadata.first_topic_ids import UNKNOWN_FIRST_IDS, iter_first_id_records
from onceflow.engine.metadata.key_ranges import iter_restored_range_records
from onceflow.engine.metadata.key_scopes import iter_restored_scope_records
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.renaming import Renaming
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import ReaderPool
from onceflow.operate.reset.planning import release_marker
from onceflow.operate.savepoint.anchors import iter_hashed_records
from onceflow.operate.savepoint.idempotency_keys import choose_callback_names
from onceflow.operate.savepoint.restore_plan import OffsetSource, RestoredInput, RestorePlan
from onceflow.operate.savepoint.restore_records import RecordAdapter
from onceflow.operate.stopped_app.lockout_plan import PreservedOffsetMetadata


def build_offset_metadata(plan: RestorePlan, at: RestoredInput) -> PreservedOffsetMetadata:
    """Return the saved watermark and materialized tables of a partition."""
    saved, text = at.saved, ""
    if marker := parse_marker(saved.marker):
        text = replace(release_marker(marker), sort=None if at.is_moved else marker.sort).encode()
    tables = saved.tables and tuple(plan.tables[e] for e in saved.tables if e in plan.tables)
    return PreservedOffsetMetadata(text, tables, saved.delay_ms, saved.held_ms)


def _list_unfinished_loads(plan: RestorePlan) -> dict[Partition, RestoredInput]:
    offsets = {at.saved.partition: at.saved.offset or 0 for at in plan.inputs.values()}
    found = find_unfinished_loads(plan.savepoint.manifest.metadata, offsets)
    return {partition: at for partition, at in plan.inputs.items() if at.saved.partition in found}


def check_initial_loads(plan: RestorePlan, pool: ReaderPool) -> None:
    """Refuse an initial load that ends at an offset of what is now a mirror. This call blocks."""
    manifest = plan.savepoint.manifest
    mirrored = {
        get_source_id(at.saved.partition): (partition, at)
        for partition, at in plan.inputs.items()
        if at.source is OffsetSource.ANCHOR and at.offset < plan.state.bounds[partition].high
    }

    def is_unread(source: int, end: int) -> bool:
        partition, at = mirrored[source]
        if end <= (at.saved.offset or 0):
            return False
        # Perhaps only transaction markers were left of the load.
        with closing(iter_hashed_records(pool, partition, at.offset)) as records:
            return any(each.timestamp_ms <= manifest.created_ms for each in islice(records, 1))

    for partition, at in _list_unfinished_loads(plan).items():
        saved = at.saved.partition
        ends = dict(manifest.metadata.get(kinds.LOAD_SOURCES, saved) or ())
        ends[get_source_id(saved)] = manifest.metadata.get(kinds.INITIAL_LOAD, saved) or 0
        if any(is_unread(source, end) for source, end in ends.items() if source in mirrored):
            plan.refuse(
                f"the initial load of {partition.topic} was not finished at the cut, and its end "
                "cannot be found in a mirror: use a later savepoint"
            )


def iter_metadata_records(
    plan: RestorePlan, load_ends: Mapping[Partition, int]
) -> Iterator[MetadataRecord]:
    """Yield the records that follow those of a reset.

    ``load_ends`` has the offset after the appended records that belong to an initial load.
    """
    saved, adapter = plan.savepoint.manifest.metadata, RecordAdapter(plan)
    moved = {each.topic for each in plan.savepoint.manifest.inputs} - plan.topics.keys()
    renaming = Renaming(
        topics=plan.topics,
        tables=plan.tables,
        agents=plan.new_names,
        topic_ids={at.saved.topic_id: plan.topic_ids[p.topic] for p, at in plan.inputs.items()},
        moved_topics=moved | {at.saved.topic for at in plan.inputs.values() if at.is_moved},
        copied_tables=plan.tables,
        is_same_app_id=plan.is_same_app_id,
    )
    yield from build_restore_records(saved, plan.state.metadata, renaming)
    # The original may have switched its idempotency keys since the cut.
    yield from iter_restored_range_records(plan.original, plan.state.metadata)
    yield from iter_restored_scope_records(plan.original, plan.state.metadata, plan.new_names)
    names = choose_callback_names(plan) or None
    if names != plan.state.metadata.get(kinds.CALLBACK_NAMES):
        yield kinds.CALLBACK_NAMES.encode(None, names)
    if not plan.is_same_cluster:  # The old cluster may have had further inputs after the cut.
        yield from iter_first_id_records(UNKNOWN_FIRST_IDS, plan.state.metadata)
    for partition, at in _list_unfinished_loads(plan).items():
        end = saved.get(kinds.INITIAL_LOAD, at.saved.partition)
        if at.is_moved and end != OPEN:
            end = load_ends.get(partition, 0)
        sources = saved.get(kinds.LOAD_SOURCES, at.saved.partition) or ()
        yield kinds.INITIAL_LOAD.encode(partition, end)
        if saved.get(kinds.FIRST_VALUES, at.saved.partition) == []:
            yield kinds.FIRST_VALUES.encode(partition, [])
        yield kinds.LOAD_SOURCES.encode(partition, [adapter.adapt_source(*e) for e in sources])


def build_rescale_state(plan: RestorePlan) -> RescaleState | None:
    """Return the record of earlier rescales, which workers need for misrouted and late records."""
    manifest = plan.savepoint.manifest
    if not manifest.rescale:
        return None
    saved = decode_rescale_state(manifest.rescale.encode())
    own = plan.state.rescale or RescaleState(RescaleStage.DONE, saved.since_ms, {})
    earlier = {
        name: replace(each, topic_id=plan.topic_ids[name])
        for name, each in _rename(saved.completed_topics, plan.topics).items()
        if name not in own.topics
    }
    old_times = tuple(_adapt_old_times(plan, each) for each in saved.old_times)
    return replace(own, earlier={**own.earlier, **earlier}, old_times=old_times)


def _adapt_old_times(plan: RestorePlan, old: OldPartitionTimes) -> OldPartitionTimes:
    adapt = RecordAdapter(plan).adapt_source
    inputs = {
        topic: [
            at._replace(offset=adapt(get_source_id(Partition(topic, number)), at.offset)[1])
            for number, at in enumerate(partitions)
        ]
        for topic, partitions in old.inputs.items()
    }
    return OldPartitionTimes(
        old.count,
        _rename(inputs, plan.topics),
        _rename(old.closed_ms, plan.tables),
        _rename(old.newest_ms, plan.tables),
        [plan.tables[each] for each in old.json_keyed if each in plan.tables],
    )


def _rename[V](values: Mapping[str, V], names: Mapping[str, str]) -> dict[str, V]:
    return {names[name]: each for name, each in values.items() if name in names}
