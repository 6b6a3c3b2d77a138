"""What the status page shows of the application's consumer group."""

from __future__ import annotations

from onceflow.engine.runtime.status_collector import crew_of
from onceflow.ids import Partition
from onceflow.kafka.admin import ABSENT, Group, Member
from onceflow.observe.status_snapshot import WorkerRow

ORDERS = [Partition("orders", number) for number in range(5)]
LEADER = Partition("shop-__assignor-__leader", 0)


def group(state: str) -> Group:
    members = (
        Member("m-2", "faust", "/10.0.0.2", "w-2", (ORDERS[2], LEADER)),
        Member("m-1", "faust", "/10.0.0.1", None, (ORDERS[0], ORDERS[1])),
    )
    return Group(state, members, None)


def test_workers_are_told_apart_and_partitions_without_one_are_named():
    crew = crew_of(group("stable"), ORDERS, [ORDERS[0], ORDERS[1]], None)
    assert crew.workers.rows == (
        WorkerRow("", "faust", "10.0.0.1", 2, is_own=True),
        WorkerRow("w-2", "faust", "10.0.0.2", 1, is_own=False),
    )
    assert crew.without_worker.rows == ("orders[3]", "orders[4]")


def test_a_named_worker_without_partitions_knows_itself():
    crew = crew_of(group("stable"), ORDERS, [], "w-2")
    assert [row.is_own for row in crew.workers.rows] == [False, True]


def test_partitions_that_change_hands_are_not_missed():
    assert crew_of(group("preparing_rebalancing"), ORDERS, [], None).without_worker.count == 0
    assert crew_of(Group(ABSENT, (), None), ORDERS, [], None).workers.count == 0


def test_other_workers_have_a_link():
    crew = crew_of(group("stable"), ORDERS, [], None, {"w-2": "https://b:9464"})
    assert [row.url for row in crew.workers.rows] == ["", "https://b:9464"]
