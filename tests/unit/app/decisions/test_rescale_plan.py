"""Which topics are rescaled, how an interrupted rescale resumes, and whether entries are in their
keys' partitions.
"""

from __future__ import annotations

import pytest

from onceflow.decisions.rescale_plan import (
    KeyPartitioningChecker,
    PartitionCopyProgress,
    RescaledTopic,
    RescaleStage,
    RescaleState,
    check_rescale_factor,
    iter_unfinished_partitions,
    list_new_partitions_for_split,
    used_partition_counts,
)
from onceflow.errors import ConfigError, InvariantViolation
from onceflow.ids import Partition

ORDERS = {"orders": RescaledTopic("id", 8, 32, 8)}
LOG = [Partition("log", 0), Partition("log", 1)]


def test_keys_of_a_partition_move_only_to_its_own_new_partitions():
    assert [*list_new_partitions_for_split(3, 8, 32)] == [11, 19, 27]
    every = [number for old in range(8) for number in list_new_partitions_for_split(old, 8, 32)]
    assert sorted(every) == [*range(8, 32)]


@pytest.mark.parametrize(("count", "present"), [(8, 8), (4, 8), (10, 12)])
def test_the_new_partition_count_must_be_larger(count, present):
    with pytest.raises(ConfigError, match="cannot remove"):
        check_rescale_factor("orders", 8, count, present)
    check_rescale_factor("orders", 8, 12, present)
    check_rescale_factor("orders", 8, 16, 16)


@pytest.mark.parametrize(
    ("counts", "used"),
    [
        ({"orders": 2, "log": 2}, {"orders": 2, "log": 2}),
        ({"orders": 4, "log": 2}, {"orders": 2, "log": 2}),
        ({"orders": 2, "log": 4}, {"orders": 2, "log": 2}),
        ({"orders": 3, "log": 4, "clicks": 4}, {"orders": 2, "log": 4, "clicks": 4}),
    ],
)
def test_partitions_that_no_worker_has_claimed_are_not_in_use(counts, used):
    begun = [
        *(Partition("orders", n) for n in range(2)),
        *(Partition("clicks", n) for n in range(4)),
    ]
    assert used_partition_counts(counts, begun, counts.keys() - {"log"}) == used


def test_workers_keep_the_old_counts_only_while_topics_settle():
    settling = RescaleState(
        RescaleStage.SETTLING, 0, ORDERS, earlier={"clicks": RescaledTopic("id", 1, 2, 1)}
    )
    assert (settling.old_partition_counts_in_use, [*settling.completed_topics]) == (
        {"orders": 8},
        ["clicks"],
    )
    done = RescaleState(RescaleStage.DONE, 0, ORDERS)
    assert (done.old_partition_counts_in_use, done.completed_topics) == ({}, ORDERS)


def test_a_migration_resumes_where_it_stopped_and_deletes_only_copied_rows():
    growth = RescaleState(RescaleStage.MOVING, 0, ORDERS)
    assert [*iter_unfinished_partitions(growth, LOG)] == [(LOG[0], False), (LOG[1], False)]
    growth = growth.with_copy_progress(LOG[0], PartitionCopyProgress(5, 9))
    assert next(iter_unfinished_partitions(growth, LOG)) == (LOG[0], False)
    with pytest.raises(InvariantViolation, match="INV-RESCALE-1"):
        growth.with_copy_progress(LOG[0], PartitionCopyProgress(9, 9, is_cleaned=True))
    growth = growth.with_copy_progress(LOG[0], PartitionCopyProgress(9, 9))
    assert next(iter_unfinished_partitions(growth, LOG)) == (LOG[0], True)
    growth = growth.with_copy_progress(LOG[0], PartitionCopyProgress(9, 9, is_cleaned=True))
    assert [*iter_unfinished_partitions(growth, LOG)] == [(LOG[1], False)]


def test_rows_moved_back_are_deleted_from_the_new_partitions_and_not_moved_again():
    growth = RescaleState(
        RescaleStage.RETURNING,
        0,
        ORDERS,
        copied={LOG[0]: PartitionCopyProgress(9, 9, is_cleaned=True)},
    )
    assert growth.is_fully_copied(LOG[0])
    growth = growth.with_entries_moved_back(LOG[0])
    assert not growth.is_fully_copied(LOG[0])
    assert growth.without_copy_progress(LOG[0]).copied == {}


def test_misplaced_rows_rule_out_a_key_encoding():
    placing = KeyPartitioningChecker(["text", "json"], 4)
    keys = [b"%d" % number for number in range(12)]
    placing.check_key_partitions("text", 1, keys, [1] * 12)
    placing.check_key_partitions("json", 1, keys, [1] * 11 + [3])
    assert (placing.forms, placing.counterexamples) == (["text"], {"json": (1, b"11")})
    assert placing.has_checked_enough_keys


def test_a_few_rows_may_match_a_key_encoding_by_chance():
    placing = KeyPartitioningChecker(["text"], 4)
    assert placing.has_checked_enough_keys
    placing.check_key_partitions("text", 1, [b"total"] * 100, [1] * 100)
    assert not placing.has_checked_enough_keys


def test_a_record_is_misrouted_only_if_a_smaller_partition_count_explains_it():
    twice = RescaledTopic("id", 32, 64, 8)
    assert twice.resolve_correct_partition(3, 51) == 51
    assert twice.resolve_correct_partition(3, 52) == 3
    assert twice.resolve_correct_partition(35, 3) == 35
