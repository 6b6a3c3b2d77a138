"""What the status page shows of the application's consumer group."""

from __future__ import annotations

from onceflow.engine.runtime.status_collector import summarize_consumer_group
from onceflow.ids import Partition
from onceflow.kafka.admin import ABSENT, ConsumerGroupInfo, GroupMember
from onceflow.observe.status_page_data import GroupMemberStatusRow

ORDERS = [Partition("orders", number) for number in range(5)]
LEADER = Partition("shop-__assignor-__leader", 0)


def group(state: str) -> ConsumerGroupInfo:
    members = (
        GroupMember("m-2", "faust", "/10.0.0.2", "w-2", (ORDERS[2], LEADER)),
        GroupMember("m-1", "faust", "/10.0.0.1", None, (ORDERS[0], ORDERS[1])),
    )
    return ConsumerGroupInfo(state, members, None)


def test_workers_are_distinguished_and_unassigned_partitions_are_listed():
    crew = summarize_consumer_group(group("stable"), ORDERS, [ORDERS[0], ORDERS[1]], None)
    assert crew.workers.rows == (
        GroupMemberStatusRow("", "faust", "10.0.0.1", 2, is_own=True),
        GroupMemberStatusRow("w-2", "faust", "10.0.0.2", 1, is_own=False),
    )
    assert crew.without_worker.rows == ("orders[3]", "orders[4]")


def test_a_named_worker_without_partitions_knows_itself():
    crew = summarize_consumer_group(group("stable"), ORDERS, [], "w-2")
    assert [row.is_own for row in crew.workers.rows] == [False, True]


def test_partitions_are_not_shown_as_unassigned_during_a_rebalance():
    assert (
        summarize_consumer_group(
            group("preparing_rebalancing"), ORDERS, [], None
        ).without_worker.count
        == 0
    )
    assert (
        summarize_consumer_group(
            ConsumerGroupInfo(ABSENT, (), None), ORDERS, [], None
        ).workers.count
        == 0
    )


def test_other_workers_have_a_link():
    crew = summarize_consumer_group(group("stable"), ORDERS, [], None, {"w-2": "https://b:9464"})
    assert [row.url for row in crew.workers.rows] == ["", "https://b:9464"]
