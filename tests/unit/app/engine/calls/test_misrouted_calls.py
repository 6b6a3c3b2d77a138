from __future__ import annotations

import pytest

import onceflow
from onceflow.decisions.rescale_plan import RescaledTopic, RescaleStage, RescaleState
from onceflow.engine.intake.misrouted_records import is_misrouted
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.ids import Partition
from onceflow.kafka.partitioner import partition_for
from onceflow.kafka.records import RecordRun


@pytest.mark.parametrize(
    ("topic", "is_forwarded"), [("in", True), ("outgrown", False), ("a-pending-repartition", False)]
)
def test_a_call_is_left_out_only_for_a_record_that_is_forwarded(topic, is_forwarded):
    runtime = get_runtime(onceflow.App("a"))
    context = runtime.context
    context.rescale = RescaleState(RescaleStage.DONE, 0, {topic: RescaledTopic("id", 1, 2, 1)})
    context.topology.earlier_counts["outgrown"] = {2}
    key = next(each for n in range(99) if partition_for(each := b"%d" % n, 2) == 1)
    run = RecordRun(Partition(topic, 0), [0], [key], [b"1"], [0], None, 2, 0)
    assert (runtime.intake.misrouted.find_target_partition(run) == 1) is is_forwarded
    assert is_misrouted(context, run, 0) is is_forwarded
