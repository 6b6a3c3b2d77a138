"""The prediction of late replays takes a few steps per partition, also behind a topic."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from onceflow.engine.metadata.store import NO_METADATA
from onceflow.engine.runtime.topology_description import EdgeKind, TopologyEdge
from onceflow.ids import Partition
from onceflow.operate.dlq import late_records
from onceflow.operate.dlq.expected_watermarks import PartitionTimes

COUNT = 32
TOPICS = ("orders", "refunds", "between")
EDGES = [
    TopologyEdge(start=start, end=end, kind=kind)
    for start, kind, end in (
        ("topic:orders", EdgeKind.READS, "agent:forward"),
        ("topic:refunds", EdgeKind.READS, "agent:forward"),
        ("agent:forward", EdgeKind.SENDS, "topic:between"),
        ("topic:between", EdgeKind.READS, "agent:count"),
        ("agent:count", EdgeKind.USES, "table:minute"),
    )
]


class CountedTimes(dict):
    reads = 0

    def __getitem__(self, partition):
        self.reads += 1
        return super().__getitem__(partition)


@pytest.mark.parametrize(("follows_clock", "expected_ms"), [(True, 100), (False, 99 + COUNT)])
def test_the_times_of_a_partition_are_read_a_few_times(monkeypatch, follows_clock, expected_ms):
    monkeypatch.setattr(late_records, "compute_late_threshold_ms", lambda _, at_ms: at_ms)
    times = CountedTimes()
    for topic in TOPICS:
        for number in range(COUNT):
            at_ms = 1 if topic == "between" else 100 + number
            times[Partition(topic, number)] = PartitionTimes(
                at_ms, at_ms, at_ms, has_backlog=False, is_owned=True
            )
    paths = SimpleNamespace(find_inputs=lambda topic: TOPICS[:2] if topic == "between" else ())
    table = SimpleNamespace(follows_clock=follows_clock, changelog_topic_name="changelog")
    counts = dict.fromkeys((*TOPICS, "changelog"), COUNT)
    checker = late_records._LateRedriveChecker(
        paths, EDGES, {"minute": table}, counts, times, NO_METADATA
    )
    for number in range(COUNT):
        found = checker.find_thresholds_ms(frozenset({"forward"}), Partition("orders", number))
        assert found == {"minute": expected_ms}
    assert times.reads <= 3 * len(times)
