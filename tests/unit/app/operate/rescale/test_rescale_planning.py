"""What a rescale does next, and what it refuses with which way out."""

from __future__ import annotations

from dataclasses import replace

import pytest

from onceflow.decisions.commit.marker import Handover, Marker
from onceflow.decisions.rescale import Copied, Grown, Growth, Placing, Stage
from onceflow.errors import ConfigError, DataAtRisk
from onceflow.ids import CommitEpoch, Incarnation, Partition
from onceflow.kafka.admin import TopicDescription
from onceflow.kafka.offsets import Committed
from onceflow.operate.rescale.planning import (
    Producers,
    RescaleFacts,
    RescaleWish,
    TableFacts,
    Way,
    grown_together,
    plan_rescale,
    refuse_rescale,
)
from onceflow.operate.reset.planning import RESCALE_GUARD, PresentState, unguarded

MARKER = Marker(Incarnation("one"), CommitEpoch(1), released=Handover.RELEASED)
ORDERS = {"orders": Grown("id", 2, 6, 2)}
WISH = RescaleWish("orders", 6)
STOPPED = replace(WISH, producers=Producers.STOPPED)


def facts(marker=MARKER, **known):
    committed = {Partition("orders", n): Committed(5, marker.encode()) for n in range(2)}
    found = RescaleFacts(
        PresentState(committed, {}),
        growth=None,
        earlier={},
        topics=ORDERS,
        taken=(),
        inputs=frozenset(ORDERS),
        between=frozenset(),
        outboxes={},
        tables=(),
        stray="",
        now_ms=1_000_000,
        took_s=1.0,
    )
    return replace(found, **known)


def described(counts):
    return {name: TopicDescription(name, name, count, 1) for name, count in counts.items()}


def table(**known):
    return TableFacts("totals", "totals-log", **{"placing": None, **known})


def placed(keys, number=1):
    placing = Placing(["text"], 2)
    placing.look("text", 0, keys, [number] * len(keys))
    return placing


def test_producers_that_go_on_ask_for_two_runs_and_others_for_one():
    assert plan_rescale("shop", WISH, facts()).stage is Stage.SETTLING
    assert plan_rescale("shop", STOPPED, facts()).stage is Stage.DONE
    settling = Growth(Stage.SETTLING, 0, ORDERS)
    plan = plan_rescale("shop", WISH, facts(growth=settling))
    assert (plan.stage, plan.refusals) == (Stage.DONE, [])


@pytest.mark.parametrize(
    ("wish", "found", "way_out"),
    [
        (STOPPED, facts(replace(MARKER, released=Handover.HELD)), "stop them gracefully"),
        (STOPPED, facts(replace(MARKER, released=Handover.UNFINISHED)), "its sinks had all rows"),
        (WISH, facts(taken=["clicks"]), "Choose another partition count"),
        (WISH, facts(tables=[table(needs_stop="follows")]), "--producers-stopped"),
        (WISH, facts(tables=[table(cannot="cannot move")]), "cannot move"),
        (WISH, facts(tables=[table(placing=placed([b"a"]))]), "--record-key totals=module"),
        (WISH, facts(tables=[table(placing=placed([b"a"], 0))]), "totals=same"),
        (STOPPED, facts(stray="ann at orders[0]"), "Start the workers"),
        (STOPPED, facts(outboxes={"rows": True}), "in their sinks"),
        (WISH, facts(growth=Growth(Stage.SETTLING, 900_000, ORDERS)), "for another 800 s"),
    ],
)
def test_a_refusal_says_the_way_out(wish, found, way_out):
    with pytest.raises(DataAtRisk, match=way_out):
        refuse_rescale(plan_rescale("shop", wish, found))


def test_rows_on_their_way_are_not_judged_again():
    moving = Growth(Stage.MOVING, 0, ORDERS, {"totals": "text"})
    found = facts(growth=moving, stray="ann at orders[0]", tables=[table()])
    plan = plan_rescale("shop", WISH, found)
    assert (plan.refusals, plan.forms) == ([], {"totals": "text"})


def test_a_move_is_undone_only_while_nothing_has_come_of_it():
    undo = replace(WISH, way=Way.BACK)
    moved = Growth(Stage.MOVING, 0, ORDERS, owners=["one"])
    plan = plan_rescale("shop", undo, facts(growth=moved))
    assert (plan.refusals, plan.stage, plan.before) == ([], Stage.SETTLING, 2)
    started = facts(replace(MARKER, incarnation=Incarnation("two")), growth=moved)
    with pytest.raises(DataAtRisk, match="partition count of 2: a worker has started"):
        refuse_rescale(plan_rescale("shop", undo, started))
    copied = facts(growth=replace(moved, copied={Partition("totals-log", 0): Copied(9, 9)}))
    assert plan_rescale("shop", undo, replace(copied, tables=[table()])).refusals == []
    with pytest.raises(DataAtRisk, match="no table for totals-log"):
        refuse_rescale(plan_rescale("shop", undo, copied))
    returning = replace(moved, stage=Stage.RETURNING)
    with pytest.raises(ConfigError, match="not finished moving the state back"):
        grown_together(WISH, returning, {"orders": 6}, described({"orders": 6}))
    for last in (None, replace(moved, stage=Stage.SETTLING)):
        with pytest.raises(ConfigError, match="nothing to undo"):
            grown_together(undo, last, {"orders": 6}, described({"orders": 6}))


def test_topics_with_as_many_partitions_grow_together():
    counts = {"orders": 2, "log": 2, "clicks": 3}
    topics = described(counts)
    found = grown_together(WISH, None, counts, topics)
    assert found == {"log": Grown("log", 2, 6, 2), "orders": Grown("orders", 2, 6, 2)}
    done = Growth(Stage.DONE, 0, found)
    again = grown_together(RescaleWish("orders", 12), done, {"orders": 6}, topics)
    assert again == {"orders": Grown("orders", 6, 12, 2)}
    with pytest.raises(ConfigError, match="does not read"):
        grown_together(RescaleWish("views", 6), None, counts, topics)
    with pytest.raises(ConfigError, match="Finish it first"):
        grown_together(RescaleWish("orders", 8), replace(done, stage=Stage.MOVING), counts, topics)


def test_partitions_that_others_added_are_taken_over():
    counts, topics = {"orders": 2, "log": 2}, described({"orders": 4, "log": 2})
    grown = grown_together(RescaleWish("orders", 4), None, counts, topics)
    assert [(at.before, at.count) for at in grown.values()] == [(2, 4), (2, 4)]
    with pytest.raises(ConfigError, match=r"\(4 in Kafka\).*Choose 4, 6, 8"):
        grown_together(RescaleWish("orders", 2), None, counts, topics)
    with pytest.raises(ConfigError, match=r"orders has 2 .*cannot remove .*Choose 6, 8, 10"):
        grown_together(RescaleWish("log", 4), None, counts, described({"orders": 5, "log": 2}))


def test_workers_that_left_because_of_new_partitions_come_back_before_rows_move():
    held = facts(replace(MARKER, released=Handover.HELD), has_more=True)
    plan = plan_rescale("shop", STOPPED, replace(held, tables=[table(needs_stop="follows")]))
    assert (plan.stage, plan.refusals) == (Stage.SETTLING, [])
    assert plan_rescale("shop", STOPPED, facts(has_more=True)).stage is Stage.DONE


def test_a_guard_keeps_the_metadata_behind_it():
    assert unguarded(f"{RESCALE_GUARD} (run) {MARKER.encode()}") == MARKER.encode()
    assert unguarded(MARKER.encode()) == MARKER.encode()
