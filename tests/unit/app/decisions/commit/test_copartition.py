from __future__ import annotations

import pytest

from onceflow.decisions.commit.copartition import (
    check_tables_copartitioned,
    check_tasks_not_split,
    find_missing_partitions,
    group_by_task,
    infer_table_partitions,
    infer_topic_partitions,
)
from onceflow.errors import TopologyError
from onceflow.ids import Partition, TaskId

COUNTS = {"orders": 4, "clicks": 4, "rates": 1}


def some(*pairs: tuple[str, int]) -> set[Partition]:
    return {Partition(topic, number) for topic, number in pairs}


def test_topics_with_equal_partition_counts_give_one_task_per_partition_number():
    here = some(("orders", 1), ("clicks", 1), ("orders", 3), ("clicks", 3), ("rates", 0))
    assert group_by_task(here, COUNTS) == {
        TaskId(1, 0): some(("rates", 0)),
        TaskId(4, 1): some(("orders", 1), ("clicks", 1)),
        TaskId(4, 3): some(("orders", 3), ("clicks", 3)),
    }
    check_tasks_not_split(here, COUNTS)


def test_a_partly_assigned_task_is_reported_with_its_missing_partitions():
    here = some(("orders", 1), ("orders", 2), ("clicks", 2))
    assert group_by_task(here, COUNTS).keys() == {TaskId(4, 1), TaskId(4, 2)}
    assert find_missing_partitions(here, COUNTS) == {TaskId(4, 1): some(("clicks", 1))}


def test_an_assignment_that_splits_copartitioned_topics_is_rejected_with_advice():
    with pytest.raises(TopologyError, match=r"another worker was assigned clicks\[1\]") as refused:
        check_tasks_not_split(some(("orders", 1)), COUNTS)
    for part in ("orders", "4 partitions each", "range assignor", "same topics"):
        assert part in str(refused.value)
    assert refused.value.exit_code == 2


def test_a_topic_that_this_worker_does_not_read_is_rejected():
    with pytest.raises(TopologyError, match="does not read other"):
        group_by_task(some(("other", 0)), COUNTS)


def test_an_empty_assignment_creates_no_task():
    assert group_by_task(set(), COUNTS) == {}
    check_tasks_not_split(set(), COUNTS)


def test_tables_need_the_partition_count_of_a_source():
    check_tables_copartitioned(
        {"totals": 4, "latest": 1, "unused": 7}, {"totals": COUNTS, "latest": COUNTS}
    )
    with pytest.raises(TopologyError, match="Table totals has 8 partitions") as refused:
        check_tables_copartitioned({"totals": 8}, {"totals": COUNTS})
    assert "clicks: 4, orders: 4, rates: 1" in str(refused.value)


def test_a_new_table_takes_the_partition_count_of_its_topics():
    assert infer_table_partitions({}, 8) == 8
    assert infer_table_partitions({"orders": 3}, 8) == 3
    assert infer_table_partitions({"orders": 3, "new": None}, 8) == 8
    assert infer_table_partitions({"orders": 3, "rates": 1}, 8) == 8


@pytest.mark.parametrize(
    ("sources", "expected"),
    [
        ({"rates": {"new": None, "there": 4}}, {"new": 1}),
        ({"rates": {"new": None, "there": 1}}, {}),
        ({"rates": {"new": None, "shared": None}, "totals": {"shared": None}}, {"new": 1}),
        ({"totals": {"new": None}}, {}),
    ],
)
def test_a_missing_topic_takes_the_count_of_a_table_that_has_no_other_source(sources, expected):
    assert infer_topic_partitions({"rates": 1, "totals": 8}, sources, 8) == expected
