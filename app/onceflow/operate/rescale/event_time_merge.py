"""Merges the event times of old partitions, whose keys a shuffle mixes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from onceflow.decisions.commit.offset_metadata_codec import CommitMarker, MarkerWatermark
from onceflow.decisions.rescale_plan import RescaleState
from onceflow.ids import Partition
from onceflow.kafka.cli_transaction_writer import OutgoingPartitionBatch
from onceflow.kafka.configuration import ClientConfig
from onceflow.operate.rescale.planning import RescaleFacts
from onceflow.operate.state.changelog_rows import ChangelogRowAccessor


def merge_watermarks(
    markers: Mapping[Partition, CommitMarker | None], facts: RescaleFacts
) -> dict[str, MarkerWatermark | None]:
    """Return the watermark at which all partitions of each topic resume: the lowest one."""
    merged: dict[str, MarkerWatermark | None] = {}
    for topic in facts.inputs | facts.between:
        old = [at.clock if at else None for each, at in markers.items() if each.topic == topic]
        known = [each for each in old if each is not None]
        has_due_left = any(each.has_due_left for each in known)
        merged[topic] = min(known)._replace(has_due_left=has_due_left) if known == old else None
    return merged


def merge_table_metadata(
    config: ClientConfig, tables: Sequence[ChangelogRowAccessor], rescale: RescaleState
) -> tuple[list[OutgoingPartitionBatch], RescaleState]:
    """Return the metadata rows for all partitions, and the state to store with them."""
    batches: list[OutgoingPartitionBatch] = []
    for rows in filter(ChangelogRowAccessor.get_metadata_keys, tables):
        topic, merged = rescale.topics[rows.topic], dict[bytes, bytes | None]()
        for number in range(topic.before):
            own: dict[bytes, bytes | None] = {}
            for chunk in rows.read_partition_chunks(config, number):
                own |= rows.collect_latest_values(chunk.runs)[0]
            merged |= {key: min(row, merged.get(key) or row) for key, row in own.items() if row}
        batches += [
            rows.build_records(n, [*merged], [*merged.values()]) for n in range(topic.count)
        ]
    return batches, rescale
