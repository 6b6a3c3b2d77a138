"""Reports the signs that an import continues the input at another point than its file ends."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from onceflow.ids import Partition
from onceflow.kafka.admin import KafkaAdmin

_IN_TRANSIT_MS: Final = 10_000
"""How long a record may take from Kafka to the exported database, including clock skew."""


async def _seek(
    admin: KafkaAdmin, partitions: Collection[Partition], at_ms: int
) -> dict[Partition, int]:
    found = await admin.offsets_for_times(dict.fromkeys(partitions, at_ms)) if partitions else {}
    return {partition: offset for partition, offset in found.items() if offset is not None}


async def find_newer_than_file(
    admin: KafkaAdmin, starts: Mapping[Partition, int], written_ms: int
) -> list[Partition]:
    """Return the partitions that continue after a record that is newer than the file."""
    newer = await _seek(admin, starts, written_ms + _IN_TRANSIT_MS)
    return [partition for partition, offset in newer.items() if offset < starts[partition]]


async def find_busy_at(
    admin: KafkaAdmin, partitions: Collection[Partition], at_ms: int
) -> list[Partition]:
    """Return the partitions that received records around a time."""
    first = await _seek(admin, partitions, at_ms - _IN_TRANSIT_MS)
    after = await _seek(admin, first, at_ms + _IN_TRANSIT_MS)
    return [partition for partition, offset in first.items() if offset != after.get(partition)]
