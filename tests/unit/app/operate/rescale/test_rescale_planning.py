"""The next step of a rescale, its rejections and their remedies."""

from __future__ import annotations

from dataclasses import replace

import pytest

from onceflow.decisions.commit.offset_metadata_codec import CommitMarker, PartitionReleaseState
from onceflow.decisions.rescale_plan import (
    KeyPartitioningChecker,
    PartitionCopyProgress,
    RescaledTopic,
    RescaleStage,
    RescaleState,
)
from onceflow.errors import ConfigError, DataAtRisk
from onceflow.ids import CommitEpoch, Incarnation, Partition
from onceflow.kafka.admin import TopicDescription
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.operate.rescale.planning import (
    InputProducerRunState,
    RescaleDirection,
    RescaleFacts,
    RescaleRequest,
    RescaleTableFacts,
    check_rescale_allowed,
    plan_rescale,
    select_topics_to_grow,
)
from onceflow.operate.stopped_app.guards import RESCALE_GUARD, strip_offset_guard
from onceflow.operate.stopped_app.state import StoppedAppState

MARKER = CommitMarker(Incarnation("one"), CommitEpoch(1), released=PartitionReleaseState.RELEASED)
ORDERS = {"orders": RescaledTopic("id", 2, 6, 2)}
WISH = RescaleRequest("orders", 6)
STOPPED = replace(WISH, producers=InputProducerRunState.STOPPED)


def facts(marker=MARKER, **known):
    committed = {Partition("orders", n): OffsetAndMetadata(5, marker.encode()) for n in range(2)}
    found = RescaleFacts(
        StoppedAppState(committed, {}, app_id="shop"),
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
    return RescaleTableFacts("totals", "totals-log", **{"placing": None, **known})


def placed(keys, number=1):
    placing = KeyPartitioningChecker(["text"], 2)
    placing.check_key_partitions("text", 0, keys, [number] * len(keys))
    return placing


def test_a_rescale_takes_two_runs_with_live_producers_and_one_without():
    assert plan_rescale("shop", WISH, facts()).stage is RescaleStage.SETTLING
    assert plan_rescale("shop", STOPPED, facts()).stage is RescaleStage.DONE
    settling = RescaleState(RescaleStage.SETTLING, 0, ORDERS)
    plan = plan_rescale("shop", WISH, facts(growth=settling))
    assert (plan.stage, plan.refusals) == (RescaleStage.DONE, [])


@pytest.mark.parametrize(
    ("wish", "found", "way_out"),
    [
        (
            STOPPED,
            facts(replace(MARKER, released=PartitionReleaseState.HELD)),
            "stop them gracefully",
        ),
        (
            STOPPED,
            facts(replace(MARKER, released=PartitionReleaseState.UNFINISHED)),
            "its sinks had all rows",
        ),
        (WISH, facts(taken=["clicks"]), "Choose another partition count"),
        (WISH, facts(tables=[table(needs_stop="follows")]), "--producers-stopped"),
        (WISH, facts(tables=[table(cannot="cannot move")]), "cannot move"),
        (WISH, facts(tables=[table(placing=placed([b"a"]))]), "--record-key totals=module"),
        (WISH, facts(tables=[table(placing=placed([b"a"], 0))]), "totals=same"),
        (STOPPED, facts(stray="ann at orders[0]"), "Start the workers"),
        (STOPPED, facts(outboxes={"rows": True}), "in their sinks"),
        (
            WISH,
            facts(growth=RescaleState(RescaleStage.SETTLING, 900_000, ORDERS)),
            "for another 800 s",
        ),
    ],
)
def test_a_rejection_names_a_remedy(wish, found, way_out):
    with pytest.raises(DataAtRisk, match=way_out):
        check_rescale_allowed(plan_rescale("shop", wish, found))


def test_rows_are_not_validated_again_during_a_migration():
    moving = RescaleState(RescaleStage.MOVING, 0, ORDERS, {"totals": "text"})
    found = facts(growth=moving, stray="ann at orders[0]", tables=[table()])
    plan = plan_rescale("shop", WISH, found)
    assert (plan.refusals, plan.forms) == ([], {"totals": "text"})


def test_a_migration_can_be_undone_only_before_it_has_had_effects():
    undo = replace(WISH, way=RescaleDirection.BACK)
    moved = RescaleState(RescaleStage.MOVING, 0, ORDERS, owners=["one"])
    plan = plan_rescale("shop", undo, facts(growth=moved))
    assert (plan.refusals, plan.stage, plan.before) == ([], RescaleStage.SETTLING, 2)
    started = facts(replace(MARKER, incarnation=Incarnation("two")), growth=moved)
    with pytest.raises(DataAtRisk, match="partition count of 2: a worker has started"):
        check_rescale_allowed(plan_rescale("shop", undo, started))
    copied = facts(
        growth=replace(moved, copied={Partition("totals-log", 0): PartitionCopyProgress(9, 9)})
    )
    assert plan_rescale("shop", undo, replace(copied, tables=[table()])).refusals == []
    with pytest.raises(DataAtRisk, match="no table for totals-log"):
        check_rescale_allowed(plan_rescale("shop", undo, copied))
    returning = replace(moved, stage=RescaleStage.RETURNING)
    with pytest.raises(ConfigError, match="not finished moving the state back"):
        select_topics_to_grow(WISH, returning, {"orders": 6}, described({"orders": 6}))
    for last in (None, replace(moved, stage=RescaleStage.SETTLING)):
        with pytest.raises(ConfigError, match="nothing to undo"):
            select_topics_to_grow(undo, last, {"orders": 6}, described({"orders": 6}))


def test_copartitioned_topics_are_rescaled_together():
    counts = {"orders": 2, "log": 2, "clicks": 3}
    topics = described(counts)
    found = select_topics_to_grow(WISH, None, counts, topics)
    assert found == {
        "log": RescaledTopic("log", 2, 6, 2),
        "orders": RescaledTopic("orders", 2, 6, 2),
    }
    done = RescaleState(RescaleStage.DONE, 0, found)
    again = select_topics_to_grow(RescaleRequest("orders", 12), done, {"orders": 6}, topics)
    assert again == {"orders": RescaledTopic("orders", 6, 12, 2)}
    with pytest.raises(ConfigError, match="does not read"):
        select_topics_to_grow(RescaleRequest("views", 6), None, counts, topics)
    with pytest.raises(ConfigError, match="Finish it first"):
        select_topics_to_grow(
            RescaleRequest("orders", 8), replace(done, stage=RescaleStage.MOVING), counts, topics
        )


def test_partitions_added_externally_are_adopted():
    counts, topics = {"orders": 2, "log": 2}, described({"orders": 4, "log": 2})
    grown = select_topics_to_grow(RescaleRequest("orders", 4), None, counts, topics)
    assert [(at.before, at.count) for at in grown.values()] == [(2, 4), (2, 4)]
    with pytest.raises(ConfigError, match=r"\(4 in Kafka\).*Choose 4 or more"):
        select_topics_to_grow(RescaleRequest("orders", 2), None, counts, topics)
    with pytest.raises(ConfigError, match=r"orders has 2 .*cannot remove .*Choose 5 or more"):
        select_topics_to_grow(
            RescaleRequest("log", 4), None, counts, described({"orders": 5, "log": 2})
        )


def test_workers_that_exited_because_of_new_partitions_return_before_rows_move():
    held = facts(replace(MARKER, released=PartitionReleaseState.HELD), has_more=True)
    plan = plan_rescale("shop", STOPPED, replace(held, tables=[table(needs_stop="follows")]))
    assert (plan.stage, plan.refusals) == (RescaleStage.SETTLING, [])
    assert plan_rescale("shop", STOPPED, facts(has_more=True)).stage is RescaleStage.DONE


def test_a_rescale_guard_preserves_the_original_offset_metadata():
    assert strip_offset_guard(f"{RESCALE_GUARD} (run) {MARKER.encode()}") == MARKER.encode()
    assert strip_offset_guard(MARKER.encode()) == MARKER.encode()
