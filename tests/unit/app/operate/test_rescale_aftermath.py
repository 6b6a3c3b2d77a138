from __future__ import annotations

import pytest

from onceflow.decisions.commit.offset_metadata_codec import CommitMarker, MarkerWatermark
from onceflow.decisions.event_time.old_partition_times import OldInput, OldPartitionTimes
from onceflow.decisions.rescale_plan import RescaledTopic, RescaleStage, RescaleState
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.operate.rescale_aftermath import iter_cutover_blockers

INPUTS = {"in": [OldInput(1, 100, 100), OldInput(1, 900, 900)]}
RESCALE = RescaleState(
    RescaleStage.DONE,
    0,
    {"in": RescaledTopic("id", 2, 3, 2, is_shuffled=True)},
    old_times=(OldPartitionTimes(2, INPUTS, {"counts": [None, 800]}, {}, []),),
)


@pytest.mark.parametrize(("watermark_ms", "blockers"), [(100, 1), (899, 1), (900, 0)])
def test_a_cutover_waits_for_the_highest_old_watermark(watermark_ms, blockers):
    marker = CommitMarker("worker", 1, clock=MarkerWatermark(watermark_ms))
    committed = {Partition("in", 2): OffsetAndMetadata(5, marker.encode())}
    assert len([*iter_cutover_blockers(RESCALE, committed)]) == blockers
    assert [*iter_cutover_blockers(None, committed)] == []
