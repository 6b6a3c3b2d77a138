"""What a reset decides, without a broker."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from onceflow.decisions.commit.offset_metadata_codec import (
    CommitMarker,
    OffsetBackupRecord,
    PartitionReleaseState,
    parse_marker,
)
from onceflow.decisions.order.sort_state import DoneRange, SortState
from onceflow.engine.clients.kafka_clients import transactional_id
from onceflow.errors import ConfigError, DataAtRisk
from onceflow.ids import BACKLOG_OFFSET_MAX, CommitEpoch, Incarnation, Partition
from onceflow.kafka.admin import GroupMember
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.operate.reset.planning import (
    ResetRequest,
    ResetStartPosition,
    check_reset_allowed,
    plan_reset,
)
from onceflow.operate.stopped_app.guards import RESET_GUARD
from onceflow.operate.stopped_app.lockout import remove_stores
from onceflow.operate.stopped_app.lockout_plan import CommittedOffsetChange, TableResetMode
from onceflow.operate.stopped_app.state import ChangelogInfo, OffsetBounds, StoppedAppState
from onceflow.state.store_directory import MARKER_NAME, StoreDirectory

ORDERS = Partition("orders", 0)
MORE = Partition("orders", 1)
AGAIN = Partition("shop-orders-by-repartition", 0)


def marker(released, name="w"):
    return CommitMarker(Incarnation(name), CommitEpoch(3), CommitEpoch(0), released).encode()


def standing(**facts):
    committed = {
        ORDERS: OffsetAndMetadata(5, marker(PartitionReleaseState.HELD)),
        MORE: OffsetAndMetadata(None, ""),
        AGAIN: OffsetAndMetadata(2, marker(PartitionReleaseState.RELEASED, "x")),
    }
    bounds = {
        ORDERS: OffsetBounds(1, 9, 4),
        MORE: OffsetBounds(0, 7, None),
        AGAIN: OffsetBounds(2, 3, 2),
    }
    return StoppedAppState(app_id="shop", **({"committed": committed, "bounds": bounds} | facts))


@pytest.mark.parametrize(
    ("wish", "starts"),
    [
        (ResetRequest(), [1, 0, 3]),
        (ResetRequest(ResetStartPosition.LATEST), [9, 7, 3]),
        (ResetRequest(ResetStartPosition.TIME, 1_000), [4, 7, 3]),
        (ResetRequest(offsets={MORE: 2}), [1, 2, 3]),
        (ResetRequest(at_end=frozenset({"orders"})), [9, 7, 3]),
    ],
)
def test_inputs_start_where_requested_and_regenerated_topics_at_their_end(wish, starts):
    plan = plan_reset("shop", wish, standing())
    assert plan.moves == [
        CommittedOffsetChange(partition, before, after)
        for (partition, before), after in zip(
            [(ORDERS, 5), (MORE, None), (AGAIN, 2)], starts, strict=True
        )
    ]
    assert (plan.refusals, plan.is_unfinished) == ([], False)


@pytest.mark.parametrize(
    ("wish", "starts"),
    [
        (ResetRequest(ResetStartPosition.LATEST), [1, 0, 3]),
        (ResetRequest(ResetStartPosition.TIME, 1_000), [1, 0, 3]),
        (ResetRequest(ResetStartPosition.TIME, 1_000, {ORDERS: 3}), [3, 0, 3]),
        (ResetRequest(ResetStartPosition.LATEST, at_end=frozenset({"orders"})), [9, 7, 3]),
        (ResetRequest(ResetStartPosition.TIME, 1_000, tables=TableResetMode.KEPT), [4, 7, 2]),
    ],
)
def test_an_emptied_materialized_table_rereads_its_whole_topic(wish, starts):
    plan = plan_reset("shop", wish, standing(followed=frozenset({"orders"})))
    assert [move.after for move in plan.moves] == starts


def test_records_that_arrive_during_planning_do_not_fail_the_reset():
    found = standing(bounds={ORDERS: OffsetBounds(1, 9, 12)})
    assert plan_reset("shop", ResetRequest(ResetStartPosition.TIME, 1_000), found).moves == [
        CommittedOffsetChange(ORDERS, 5, 9)
    ]


def kept(partition, offset, *, is_last=False):
    return {
        partition: OffsetBackupRecord(
            "id", offset, marker(PartitionReleaseState.HELD, "k"), is_last
        )
    }


def test_an_application_resumes_from_its_previous_offsets_where_they_are_known():
    full = ChangelogInfo("b", "b-c", [Partition("b-c", 0)], 4)
    facts = {"changelogs": [full], "directories": [Path("stores")]}
    wish = ResetRequest(ResetStartPosition.KEPT, tables=TableResetMode.KEPT)
    plan = plan_reset("shop", wish, standing(kept=kept(MORE, 6), **facts))
    assert [move.after for move in plan.moves] == [5, 6, 2]
    assert (plan.changelogs, plan.directories, plan.to_fence) == ([], (), ["k", "w"])
    with pytest.raises(ConfigError, match=r"no committed offset or offset backup for orders\[1\]"):
        plan_reset("shop", wish, standing())
    with pytest.raises(ConfigError, match=r"would start at 8, outside its log \(0 to 7\)"):
        plan_reset("shop", wish, standing(kept=kept(MORE, 8)))
    # As the error advises.
    for said, after in (({"offsets": {MORE: 3}}, 3), ({"at_end": frozenset({"orders"})}, 7)):
        plan = plan_reset("shop", replace(wish, **said), standing(kept=kept(MORE, 8)))
        assert plan.moves[1].after == after


def test_only_unreleased_owners_are_fenced_and_only_nonempty_topics_are_emptied():
    empty, full = (
        ChangelogInfo("a", "a-c", [], 0),
        ChangelogInfo("b", "b-c", [Partition("b-c", 0)], 4),
    )
    plan = plan_reset("shop", ResetRequest(), standing(changelogs=[empty, full]))
    assert plan.to_fence == ["w"]
    assert plan.changelogs == [full]


@pytest.mark.parametrize(
    "wish",
    [
        ResetRequest(offsets={ORDERS: 10}),
        ResetRequest(offsets={ORDERS: 0}),
        ResetRequest(offsets={Partition("orders", 9): 1}),
        ResetRequest(offsets={Partition("other", 0): 1}),
        ResetRequest(at_end=frozenset({"other"})),
    ],
)
def test_unknown_names_are_rejected_before_anything_is_changed(wish):
    with pytest.raises(ConfigError, match="Nothing was changed"):
        plan_reset("shop", wish, standing())


@pytest.mark.parametrize(
    ("facts", "says"),
    [
        ({"members": [GroupMember("m", "client", "host", None, ())]}, "stop all workers"),
        ({"is_pending": True}, "includes offsets of the consumer group"),
        ({"open_on": [Partition("c", 1)]}, r"open on c\[1\]"),
        ({"in_doubt": ["7@w"]}, "in doubt"),
    ],
)
def test_a_reset_waits_for_unfinished_work_and_gives_advice(facts, says):
    plan = plan_reset("shop", ResetRequest(), standing(**facts))
    with pytest.raises(DataAtRisk, match=says) as refused:
        check_reset_allowed(plan)
    assert refused.value.exit_code == 4
    assert "Nothing was changed" in str(refused.value)


def test_a_guard_is_an_unfinished_reset_and_foreign_metadata_is_replaced():
    committed = {
        ORDERS: OffsetAndMetadata(5, RESET_GUARD),
        MORE: OffsetAndMetadata(5, "somebody else's"),
    }
    found = standing(
        committed=committed, bounds={ORDERS: OffsetBounds(1, 9), MORE: OffsetBounds(0, 7)}
    )
    plan = plan_reset("shop", ResetRequest(), found)
    assert plan.is_unfinished
    assert plan.to_fence == []
    check_reset_allowed(plan)


def test_the_reset_guard_is_not_a_valid_marker_so_workers_stop_at_it():
    from onceflow.decisions.commit.offset_metadata_codec import parse_marker  # noqa: PLC0415

    with pytest.raises(DataAtRisk, match="unfinished onceflow reset"):
        parse_marker(RESET_GUARD)


def test_stores_and_pins_are_removed_and_nothing_else(tmp_path):
    StoreDirectory(tmp_path / "2-0").release()
    assert (tmp_path / "2-0" / MARKER_NAME).exists()
    (tmp_path / "topics.json").write_text("{}")
    (tmp_path / "not-ours").mkdir()
    remove_stores(tmp_path)
    assert [each.name for each in tmp_path.iterdir()] == ["not-ours"]
    assert transactional_id("shop", "reset") == "shop.reset"


def test_the_offset_of_a_sorted_partition_cannot_move_into_its_held_records():
    sorting = CommitMarker(Incarnation("w"), CommitEpoch(3), sort=SortState(5, 2, ()))
    state = standing(
        committed={**standing().committed, ORDERS: OffsetAndMetadata(5, sorting.encode())}
    )
    wish = ResetRequest(ResetStartPosition.KEPT, offsets={ORDERS: 6}, tables=TableResetMode.KEPT)
    with pytest.raises(ConfigError, match="would skip some records and repeat others"):
        plan_reset("shop", wish, state)


@pytest.mark.parametrize(
    ("start", "tables", "topics"),
    [
        ("time", "kept", ["orders"]),
        ("kept", "kept", []),
        ("latest", "kept", []),
        ("time", "emptied", []),
    ],
)
def test_a_plan_names_the_topics_that_kept_tables_would_get_twice(start, tables, topics):
    request = ResetRequest(
        ResetStartPosition(start), 1_000, {MORE: 0}, tables=TableResetMode(tables)
    )
    state = standing(changelogs=[ChangelogInfo("totals", "shop-totals-changelog", [], 3)])
    assert plan_reset("shop", request, state).applied_twice == topics
    assert plan_reset("shop", request, standing()).applied_twice == []


def plan_with_kept_tables(request, **facts):
    state = standing(changelogs=[ChangelogInfo("totals", "shop-totals-changelog", [], 3)], **facts)
    request = ResetRequest(ResetStartPosition.KEPT, tables=TableResetMode.KEPT, **request)
    return plan_reset("shop", request, state)


@pytest.mark.parametrize("start", [{"at_end": frozenset({"orders"})}, {"offsets": {MORE: 7}}])
def test_a_plan_finds_that_kept_tables_miss_the_records_before_the_end(start):
    assert plan_with_kept_tables(start, kept=kept(MORE, 3)).skipped[MORE] == range(3, 7)


@pytest.mark.parametrize(
    ("offset", "is_last", "count"), [(3, False, 1), (3, True, 0), (7, False, 0)]
)
def test_a_plan_finds_that_kept_tables_may_be_ahead_of_the_offset_backup(offset, is_last, count):
    backup = OffsetBackupRecord("id", offset, marker(PartitionReleaseState.HELD), is_last)
    uncertain = plan_with_kept_tables({}, kept={MORE: backup}).uncertain
    assert [*uncertain.values()] == [range(3, 7)] * count


def test_a_reset_keeps_the_sort_state_in_the_backlog_of_a_rescale():
    start = BACKLOG_OFFSET_MAX - 10
    sort = SortState(start + 2, start, (DoneRange(start + 5, (b"key", start + 5)),))
    metadata = replace(parse_marker(marker(PartitionReleaseState.HELD)), sort=sort).encode()
    state = standing(kept={MORE: OffsetBackupRecord("id", sort.position, metadata, is_last=True)})
    request = ResetRequest(ResetStartPosition.KEPT, tables=TableResetMode.KEPT)
    plan = plan_reset("shop", request, state)
    assert [each.after for each in plan.moves if each.partition == MORE] == [sort.position]
    assert parse_marker(plan.stays[MORE].marker).sort == sort
