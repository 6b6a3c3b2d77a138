"""Merges the event times of old partitions, whose keys a shuffle mixes.

All partitions resume at the lowest times. See `decisions.event_time.old_partition_times`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from copy import copy
from dataclasses import replace
from typing import Final, NamedTuple

import orjson

from onceflow.columns import window_state_codec
from onceflow.decisions.commit.offset_metadata_codec import (
    MarkerWatermark,
    OffsetBackupRecord,
    parse_marker,
)
from onceflow.decisions.event_time.old_partition_times import OldInput, OldPartitionTimes
from onceflow.decisions.event_time.watermarks import max_ignoring_none
from onceflow.decisions.rescale_plan import RescaleState
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.event_time.close_time_records import read_close_time
from onceflow.engine.execution.timestamp_extraction import assign_event_times
from onceflow.engine.execution.uncommitted_records import get_watermark_times
from onceflow.engine.intake.schema_prefetch import find_missing_schemas
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.runtime.runtime import EngineRuntime
from onceflow.engine.stores.window_expiry import merge_close_time_rows
from onceflow.ids import Partition
from onceflow.kafka.cli_transaction_writer import OutgoingPartitionBatch
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.records import RecordRun
from onceflow.operate.state.changelog_rows import ChangelogRowAccessor
from onceflow.operate.state.scratch_store import ScratchStore
from onceflow.operate.stopped_app.lockout_plan import LockoutPlan, PreservedOffsetMetadata
from onceflow.state.window_key_codec import GRACE_KEY, to_changelog_key

CLOSE_TIME_KEYS: Final = frozenset({to_changelog_key(GRACE_KEY), window_state_codec.GRACE_KEY})


def read_event_times(runtime: EngineRuntime, run: RecordRun) -> list[int]:
    """Return the times by which records advance a worker's watermark; -1 for those that do not."""
    registry, context = runtime.topic_registry, runtime.context
    run, codecs = copy(run), registry.schema_topics.get(run.topic)
    if run.topic in registry.time_extractors and codecs is not None and codecs.values is not None:
        if run.headers is not None:
            run.values, run.headers = [*run.values], [each and [*each] for each in run.headers]
        for request in find_missing_schemas(context, codecs._replace(keys=None), run):
            context.schemas.fetch_schema(request)
    assign_event_times(run, registry.time_extractors)
    latest_ms = wall_ms() + context.settings.clock_ahead_ms
    return [each if each <= latest_ms else -1 for each in get_watermark_times(run)]


def _get_watermark(at: PreservedOffsetMetadata) -> MarkerWatermark | None:
    marker = parse_marker(at.marker)
    return None if marker is None else marker.clock


def collect_old_inputs(
    plan: LockoutPlan, backups: Mapping[Partition, OffsetBackupRecord], before: int
) -> dict[str, list[OldInput]]:
    """Return where the first ``before`` partitions of each topic stand."""
    inputs: dict[str, list[OldInput]] = {}
    for partition, offset, _ in sorted(plan.moves):
        if partition.number < before:
            watermark, backup = _get_watermark(plan.stays[partition]), backups.get(partition)
            at_ms = None if watermark is None else watermark.clock_ms
            highest_ms = max_ignoring_none(at_ms, None if backup is None else backup.held_ms)
            old = OldInput(offset or 0, at_ms, highest_ms or 0)
            inputs.setdefault(partition.topic, []).append(old)
    return inputs


def merge_watermarks(
    plan: LockoutPlan,
    old: OldPartitionTimes,
    backups: Mapping[Partition, OffsetBackupRecord],
    unread: Collection[Partition],
) -> dict[Partition, PreservedOffsetMetadata]:
    """Return the plan's offset metadata, with the lowest watermark of each topic.

    The records of an old partition without a watermark may have any time. So the partitions with
    ``unread`` records then begin without one. The others need one to close their windows.
    """
    merged = dict(plan.stays)
    for topic, inputs in old.inputs.items():
        own = {each: at for each, at in plan.stays.items() if each.topic == topic}
        has_due_left = any(e.has_due_left for e in map(_get_watermark, own.values()) if e)
        delay_ms = max_ignoring_none(*[backups[each].delay_ms for each in own if each in backups])
        for partition, at in own.items():
            counted = [each for each in inputs if each.highest_ms or partition in unread]
            lowest_ms = min([each.watermark_ms or 0 for each in counted], default=0)
            held_ms = min([each.highest_ms for each in counted], default=0)
            if (marker := parse_marker(at.marker)) is not None:
                clock = MarkerWatermark(lowest_ms, has_due_left=has_due_left) if lowest_ms else None
                merged[partition] = at._replace(
                    marker=replace(marker, clock=clock).encode(),
                    delay_ms=delay_ms,
                    held_ms=held_ms if held_ms > lowest_ms else None,
                )
    return merged


class _PartitionSummary(NamedTuple):
    metadata: Mapping[bytes, bytes | None]
    has_rows: bool = False
    newest_ms: int | None = None

    @property
    def closed_ms(self) -> int | None:
        rows = [orjson.loads(row) for key in CLOSE_TIME_KEYS if (row := self.metadata.get(key))]
        return next((at_ms for row in rows for at_ms in row[1:]), None)


def _summarize(
    config: ClientConfig, rows: ChangelogRowAccessor, number: int, *, expires: bool
) -> _PartitionSummary:
    metadata = dict[bytes, bytes | None]()
    with ScratchStore() as scratch:
        live = scratch.create_rows()
        if expires or rows.get_metadata_keys():
            for chunk in rows.read_partition_chunks(config, number):
                own, changed = rows.collect_latest_values(chunk.runs)
                metadata |= own
                live.update(
                    rows.to_store_keys([*changed]), [row and b"" for row in changed.values()]
                )
        newest = max((each.keys[-1] for each in live.iter_batches()), default=None)
    window = rows.shape.split_key(newest).window if expires and newest is not None else None
    start_ms = None if window is None else window.start_ms
    return _PartitionSummary(metadata, newest is not None, start_ms)


def _merge_metadata_rows(old: Sequence[_PartitionSummary]) -> dict[bytes, bytes | None]:
    """Take the lowest close time, and the table's definition from the partitions with rows.

    An empty partition may still have the definition of an earlier deployment.
    """
    lowest, filled = min(old, key=lambda e: e.closed_ms or 0), [e for e in old if e.has_rows]
    merged: dict[bytes, bytes | None] = {}
    for key in sorted({key for each in old for key in each.metadata}):
        sources = [lowest] if key in CLOSE_TIME_KEYS else filled
        merged[key] = next((row for each in sources if (row := each.metadata.get(key))), None)
        if key in CLOSE_TIME_KEYS:
            merged[key] = merge_close_time_rows(merged[key], [e.metadata.get(key) for e in old])
    return merged


def merge_table_metadata(
    config: ClientConfig,
    tables: Sequence[ChangelogRowAccessor],
    expiring: Collection[str],
    inputs: dict[str, list[OldInput]],
    rescale: RescaleState,
    metadata: MetadataRecords,
) -> tuple[list[OutgoingPartitionBatch], RescaleState]:
    """Return the metadata rows for all partitions, and a state with the times that they replace.

    Both must be written in one transaction, before any entry moves.
    """
    topic, batches = next(iter(rescale.topics.values())), list[OutgoingPartitionBatch]()
    json_keyed = [table for table, form in rescale.forms.items() if form == "json"]
    times = OldPartitionTimes(topic.before, inputs, {}, {}, json_keyed)
    for rows in tables:
        expires = rows.table in expiring
        old = [_summarize(config, rows, number, expires=expires) for number in range(topic.before)]
        recorded = [read_close_time(metadata, rows.table, len(old), n) for n in range(len(old))]
        times.closed_ms[rows.table] = [
            max_ignoring_none(each.closed_ms, row and row.closed_ms)
            for each, row in zip(old, recorded, strict=True)
        ]
        if expires:
            times.newest_ms[rows.table] = [each.newest_ms for each in old]
        if merged := _merge_metadata_rows(old):
            keys, values = [*merged], [*merged.values()]
            batches += [rows.build_records(number, keys, values) for number in range(topic.count)]
    return batches, replace(rescale, old_times=(*rescale.old_times, times))
