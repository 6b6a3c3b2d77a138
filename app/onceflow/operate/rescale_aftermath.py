"""Finds what an application's earlier rescales mean for a cutover."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import closing

from onceflow.decisions.rescale_plan import RescaleState
from onceflow.ids import Partition
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.kafka.configuration import ClientConfig
from onceflow.operate.lag import fetch_last_rescale, try_parse_commit_marker


async def read_last_rescale(config: ClientConfig, app_id: str) -> RescaleState | None:
    with closing(KafkaAdmin(config)) as admin:
        return await fetch_last_rescale(config, admin, app_id)


def iter_cutover_blockers(
    rescale: RescaleState | None, committed: Mapping[Partition, OffsetAndMetadata]
) -> Iterator[str]:
    """Yield a blocker while the active version relies on times that no other version inherits."""
    behind: set[str] = set()
    for old in rescale.old_times if rescale else ():
        closed_ms = max(old.last_closed_ms.values(), default=0)
        for partition, at in committed.items():
            marker, _ = try_parse_commit_marker(at.metadata)
            at_ms = marker.clock.clock_ms if marker and marker.clock else 0
            reached_ms = [each.watermark_ms or 0 for each in old.inputs.get(partition.topic, ())]
            if closed_ms and at_ms < max(reached_ms, default=0):
                behind.add(partition.topic)
    if behind:
        yield (
            f"The watermarks of {', '.join(sorted(behind))} are lower than before the last "
            "rescale, so the new version could reopen closed windows. Wait until they catch up."
        )
