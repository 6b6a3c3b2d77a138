"""What a reset decides, without a broker."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from onceflow.decisions.commit.marker import Handover, KeptPosition, Marker
from onceflow.engine.clients.kafka_clients import transactional_id
from onceflow.errors import ConfigError, DataAtRisk
from onceflow.ids import CommitEpoch, Incarnation, Partition
from onceflow.kafka.admin import Member
from onceflow.kafka.offsets import Committed
from onceflow.operate.reset.execute import remove_stores
from onceflow.operate.reset.planning import (
    GUARD,
    Bounds,
    Changelog,
    Move,
    PresentState,
    ResetWish,
    StartAt,
    Tables,
    plan_reset,
    refuse,
)
from onceflow.state.directory import MARKER_NAME, StoreDirectory

ORDERS = Partition("orders", 0)
MORE = Partition("orders", 1)
AGAIN = Partition("shop-orders-by-repartition", 0)


def marker(released, name="w"):
    return Marker(Incarnation(name), CommitEpoch(3), CommitEpoch(0), released).encode()


def standing(**facts):
    committed = {
        ORDERS: Committed(5, marker(Handover.HELD)),
        MORE: Committed(None, ""),
        AGAIN: Committed(2, marker(Handover.RELEASED, "x")),
    }
    bounds = {ORDERS: Bounds(1, 9, 4), MORE: Bounds(0, 7, None), AGAIN: Bounds(2, 3, 2)}
    return PresentState(**({"committed": committed, "bounds": bounds} | facts))


@pytest.mark.parametrize(
    ("wish", "starts"),
    [
        (ResetWish(), [1, 0, 3]),
        (ResetWish(StartAt.LATEST), [9, 7, 3]),
        (ResetWish(StartAt.TIME, 1_000), [4, 7, 3]),
        (ResetWish(offsets={MORE: 2}), [1, 2, 3]),
        (ResetWish(at_end=frozenset({"orders"})), [9, 7, 3]),
    ],
)
def test_partitions_begin_where_it_was_said_and_what_is_made_again_at_its_end(wish, starts):
    plan = plan_reset("shop", wish, standing())
    assert plan.moves == [
        Move(partition, before, after)
        for (partition, before), after in zip(
            [(ORDERS, 5), (MORE, None), (AGAIN, 2)], starts, strict=True
        )
    ]
    assert (plan.refusals, plan.is_unfinished) == ([], False)


@pytest.mark.parametrize(
    ("wish", "starts"),
    [
        (ResetWish(StartAt.LATEST), [1, 0, 3]),
        (ResetWish(StartAt.TIME, 1_000), [1, 0, 3]),
        (ResetWish(StartAt.TIME, 1_000, {ORDERS: 3}), [3, 0, 3]),
        (ResetWish(StartAt.LATEST, at_end=frozenset({"orders"})), [9, 7, 3]),
        (ResetWish(StartAt.TIME, 1_000, tables=Tables.KEPT), [4, 7, 2]),
    ],
)
def test_a_table_that_is_emptied_gets_all_of_the_topic_that_it_follows(wish, starts):
    plan = plan_reset("shop", wish, standing(followed=frozenset({"orders"})))
    assert [move.after for move in plan.moves] == starts


def test_what_arrives_meanwhile_is_not_refused():
    found = standing(bounds={ORDERS: Bounds(1, 9, 12)})
    assert plan_reset("shop", ResetWish(StartAt.TIME, 1_000), found).moves == [Move(ORDERS, 5, 9)]


def kept(partition, offset, *, is_last=False):
    return {partition: KeptPosition("id", offset, marker(Handover.HELD, "k"), is_last)}


def test_an_application_goes_on_where_it_was_as_far_as_that_is_known():
    full = Changelog("b", "b-c", [Partition("b-c", 0)], 4)
    facts = {"changelogs": [full], "directories": [Path("stores")]}
    wish = ResetWish(StartAt.KEPT, tables=Tables.KEPT)
    plan = plan_reset("shop", wish, standing(kept=kept(MORE, 6), **facts))
    assert [move.after for move in plan.moves] == [5, 6, 2]
    assert (plan.changelogs, plan.directories, plan.to_fence) == ([], (), ["k", "w"])
    with pytest.raises(ConfigError, match=r"no committed offset or offset backup for orders\[1\]"):
        plan_reset("shop", wish, standing())
    with pytest.raises(ConfigError, match=r"Offset 8 is out of range .* offsets 0 to 7"):
        plan_reset("shop", wish, standing(kept=kept(MORE, 8)))
    # As the error advises.
    for said, after in (({"offsets": {MORE: 3}}, 3), ({"at_end": frozenset({"orders"})}, 7)):
        plan = plan_reset("shop", replace(wish, **said), standing(kept=kept(MORE, 8)))
        assert plan.moves[1].after == after


def test_only_who_did_not_release_is_fenced_and_only_what_has_records_is_emptied():
    empty, full = Changelog("a", "a-c", [], 0), Changelog("b", "b-c", [Partition("b-c", 0)], 4)
    plan = plan_reset("shop", ResetWish(), standing(changelogs=[empty, full]))
    assert plan.to_fence == ["w"]
    assert plan.changelogs == [full]


@pytest.mark.parametrize(
    "wish",
    [
        ResetWish(offsets={ORDERS: 10}),
        ResetWish(offsets={ORDERS: 0}),
        ResetWish(offsets={Partition("orders", 9): 1}),
        ResetWish(offsets={Partition("other", 0): 1}),
        ResetWish(at_end=frozenset({"other"})),
    ],
)
def test_what_does_not_exist_is_refused_before_anything_is_done(wish):
    with pytest.raises(ConfigError, match="Nothing was changed"):
        plan_reset("shop", wish, standing())


@pytest.mark.parametrize(
    ("facts", "says"),
    [
        ({"members": [Member("m", "client", "host", None, ())]}, "stop all workers"),
        ({"is_pending": True}, "includes offsets of the consumer group"),
        ({"open_on": [Partition("c", 1)]}, r"open on c\[1\]"),
        ({"in_doubt": ["7@w"]}, "in doubt"),
    ],
)
def test_a_reset_waits_for_what_is_not_over_and_says_what_to_do(facts, says):
    plan = plan_reset("shop", ResetWish(), standing(**facts))
    with pytest.raises(DataAtRisk, match=says) as refused:
        refuse(plan)
    assert refused.value.exit_code == 4
    assert "Nothing was changed" in str(refused.value)


def test_a_guard_is_an_unfinished_reset_and_foreign_metadata_is_replaced():
    committed = {ORDERS: Committed(5, GUARD), MORE: Committed(5, "somebody else's")}
    found = standing(committed=committed, bounds={ORDERS: Bounds(1, 9), MORE: Bounds(0, 7)})
    plan = plan_reset("shop", ResetWish(), found)
    assert plan.is_unfinished
    assert plan.to_fence == []
    refuse(plan)


def test_the_guard_is_no_marker_so_that_workers_stop_at_it():
    from onceflow.decisions.commit.marker import parse  # noqa: PLC0415

    with pytest.raises(DataAtRisk, match="unfinished onceflow reset"):
        parse(GUARD)


def test_stores_and_pins_are_removed_and_nothing_else(tmp_path):
    StoreDirectory(tmp_path / "2-0").release()
    assert (tmp_path / "2-0" / MARKER_NAME).exists()
    (tmp_path / "topics.json").write_text("{}")
    (tmp_path / "not-ours").mkdir()
    remove_stores(tmp_path)
    assert [each.name for each in tmp_path.iterdir()] == ["not-ours"]
    assert transactional_id("shop", "reset") == "shop.reset"
