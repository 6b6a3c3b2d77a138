"""The search for lost input does not decode the whole offset backup for each topic."""

from __future__ import annotations

from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.runtime.topology_description import EdgeKind, Topology, TopologyEdge
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.operate.reset.lost_input import InputLossCause, iter_lost_input
from onceflow.operate.reset.planning import ResetRequest, plan_reset
from onceflow.operate.stopped_app.state import ChangelogInfo, OffsetBounds, StoppedAppState


def test_the_offset_backup_is_not_scanned_for_each_topic(monkeypatch):
    partitions = [Partition(f"tenant{number}", 0) for number in range(10)]
    edges = [
        *(
            TopologyEdge(start=f"topic:{e.topic}", end="agent:book", kind=EdgeKind.READS)
            for e in partitions
        ),
        TopologyEdge(start="agent:book", end="table:balance", kind=EdgeKind.USES),
    ]
    state = StoppedAppState(
        app_id="shop",
        committed=dict.fromkeys(partitions, OffsetAndMetadata(5, "")),
        bounds={each: OffsetBounds(int(each.topic == "tenant3"), 5, None) for each in partitions},
        changelogs=[ChangelogInfo("balance", "shop-balance-changelog", (), 5)],
        topology=Topology("shop", (), (), (), (), tuple(edges), ()),
    )
    request = ResetRequest()
    plan = plan_reset("shop", request, state)
    scanned = []
    monkeypatch.setattr(MetadataRecords, "scan", lambda _, kind: scanned.append(kind) or {})
    lost = [*iter_lost_input(None, plan, request, state)]
    assert lost == [("tenant3", InputLossCause.EXPIRED, ["balance"])]
    assert scanned.count(kinds.POSITION) <= 2
