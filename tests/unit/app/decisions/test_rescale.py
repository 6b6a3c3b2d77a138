"""What grows, what is left to do after an interruption, and whether rows lie by their keys."""

from __future__ import annotations

import pytest

from onceflow.decisions.rescale import (
    Copied,
    Grown,
    Growth,
    Placing,
    Stage,
    check_factor,
    new_partitions,
    steps,
    used_counts,
)
from onceflow.errors import ConfigError, InvariantViolation
from onceflow.ids import Partition

ORDERS = {"orders": Grown("id", 8, 32, 8)}
LOG = [Partition("log", 0), Partition("log", 1)]


def test_the_keys_of_a_partition_go_to_new_ones_of_its_own():
    assert [*new_partitions(3, 8, 32)] == [11, 19, 27]
    every = [number for old in range(8) for number in new_partitions(old, 8, 32)]
    assert sorted(every) == [*range(8, 32)]


@pytest.mark.parametrize(
    ("count", "reason"),
    [(12, "not a larger multiple"), (8, "not a larger multiple"), (4, "cannot remove")],
)
def test_numbers_with_which_state_would_mix_are_refused(count, reason):
    with pytest.raises(ConfigError, match=reason):
        check_factor("orders", 8, count, 8)
    check_factor("orders", 8, 16, 16)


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
    assert used_counts(counts, begun, counts.keys() - {"log"}) == used


def test_workers_keep_the_old_counts_only_while_topics_settle():
    settling = Growth(Stage.SETTLING, 0, ORDERS, earlier={"clicks": Grown("id", 1, 2, 1)})
    assert (settling.counts, [*settling.settled]) == ({"orders": 8}, ["clicks"])
    done = Growth(Stage.DONE, 0, ORDERS)
    assert (done.counts, done.settled) == ({}, ORDERS)


def test_a_move_goes_on_where_it_was_and_deletes_nothing_that_is_not_copied():
    growth = Growth(Stage.MOVING, 0, ORDERS)
    assert [*steps(growth, LOG)] == [(LOG[0], False), (LOG[1], False)]
    growth = growth.with_copied(LOG[0], Copied(5, 9))
    assert next(steps(growth, LOG)) == (LOG[0], False)
    with pytest.raises(InvariantViolation, match="INV-RESCALE-1"):
        growth.with_copied(LOG[0], Copied(9, 9, is_cleaned=True))
    growth = growth.with_copied(LOG[0], Copied(9, 9))
    assert next(steps(growth, LOG)) == (LOG[0], True)
    growth = growth.with_copied(LOG[0], Copied(9, 9, is_cleaned=True))
    assert [*steps(growth, LOG)] == [(LOG[1], False)]


def test_rows_that_returned_are_deleted_elsewhere_and_not_returned_again():
    growth = Growth(Stage.RETURNING, 0, ORDERS, copied={LOG[0]: Copied(9, 9, is_cleaned=True)})
    assert growth.has_left(LOG[0])
    growth = growth.with_returned(LOG[0])
    assert not growth.has_left(LOG[0])
    assert growth.without(LOG[0]).copied == {}


def test_rows_that_lie_elsewhere_give_a_form_of_their_keys_up():
    placing = Placing(["text", "json"], 4)
    keys = [b"%d" % number for number in range(12)]
    placing.look("text", 1, keys, [1] * 12)
    placing.look("json", 1, keys, [1] * 11 + [3])
    assert (placing.forms, placing.elsewhere) == (["text"], {"json": (1, b"11")})
    assert placing.is_certain


def test_few_rows_may_lie_there_by_chance():
    placing = Placing(["text"], 4)
    assert placing.is_certain
    placing.look("text", 1, [b"total"] * 100, [1] * 100)
    assert not placing.is_certain


def test_a_record_strayed_only_if_fewer_partitions_would_have_put_it_there():
    twice = Grown("id", 32, 64, 8)
    assert twice.belongs_to(3, 51) == 51
    assert twice.belongs_to(3, 52) == 3
    assert twice.belongs_to(35, 3) == 35
