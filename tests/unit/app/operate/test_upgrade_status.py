"""What a cutover waits for, and what blocks it."""

from __future__ import annotations

import pytest

import onceflow
from onceflow.cli.upgrade import describe_unshared_topics
from onceflow.cli.worker import BlueGreenWorkerOptions
from onceflow.decisions.commit.offset_metadata_codec import (
    CommitMarker,
    PartitionReleaseState,
)
from onceflow.decisions.upgrade.cutover import (
    UpgradeRole,
    UpgradeStage,
    WindowClosingProgress,
    Windows,
)
from onceflow.decisions.upgrade.table_manifest import (
    Manifest,
    ShadowPlan,
    ShadowTablePlan,
    TableDefinition,
    TableTreatment,
)
from onceflow.engine.context.upgrade_role_enforcement import map_renamed_tables_and_agents
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.engine.metadata.upgrade_records import build_manifest_record
from onceflow.engine.metadata.values import AppVersionInfo, WorkerUpgradeReport
from onceflow.errors import ConfigError, DataAtRisk
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.operate.upgrade.cutover import CutoverDirection, is_cutover_needed
from onceflow.operate.upgrade.cutover_readiness import (
    BacklogKind,
    BacklogRange,
    describe_backlog,
    describe_busy_workers,
    describe_missing_workers,
    pair_input_offsets,
)
from onceflow.operate.upgrade.status import (
    check_no_blockers,
    compute_upgrade_progress,
    find_static_cutover_blockers,
)
from onceflow.operate.upgrade.version_state_reader import VersionSnapshot

OLD, NEW = (
    AppVersionInfo(),
    AppVersionInfo("shop", renamed={"stays": "visits", "shop2.count": "shop.count"}),
)
WORKER = "0123456789abcdef"
ORDERS, REFUNDS = Partition("orders", 0), Partition("refunds", 0)
EMPTY_PLAN = kinds.STANDBY_PLAN.encode(None, ShadowPlan())
PLAIN = TableDefinition("changelog", 1, {"kind": "table"})


def version(name, role, begun, offsets, notes=(), closed=None, handover=PartitionReleaseState.HELD):
    """A version with one worker, which owns the partitions with offsets and has reported."""
    marker = CommitMarker(WORKER, 1, released=handover).encode()
    committed = {
        partition: OffsetAndMetadata(offset, marker) for partition, offset in offsets.items()
    }
    reports = {WORKER: WorkerUpgradeReport(WORKER, role.number, is_done=True, closed=closed or {})}
    return VersionSnapshot(
        name,
        role,
        begun,
        reports,
        committed,
        NO_METADATA.with_records(notes),
        frozenset(offsets),
        1,
    )


def old(offsets=None, **more):
    return version(
        "shop", UpgradeRole(UpgradeStage.ACTIVE, "shop-v2", 3), OLD, offsets or {ORDERS: 9}, **more
    )


def new(offsets=None, **more):
    return version(
        "shop-v2", UpgradeRole(UpgradeStage.SHADOW, "shop", 3), NEW, offsets or {ORDERS: 9}, **more
    )


def compared(active, standby):
    app = onceflow.App("shop", version=2, broker="onceflow://127.0.0.1:1")
    return compute_upgrade_progress(app.transport.runtime, active, standby)


def risks(active, standby):
    return "\n".join(e.text for e in find_static_cutover_blockers(compared(active, standby)))


def windows(name, step_ms=1_000):
    return {name: WindowClosingProgress(Windows(0, step_ms), 1, {0: 3_000})}


def test_both_versions_find_the_names_of_the_other_one():
    assert map_renamed_tables_and_agents(OLD, "shop-v2", NEW) == {
        "visits": "stays",
        "shop.count": "shop2.count",
    }
    assert map_renamed_tables_and_agents(NEW, "shop", OLD) == {
        "stays": "visits",
        "shop2.count": "shop.count",
    }


def test_windows_that_may_have_been_renamed_block_a_cutover_but_no_rollback():
    first, second = old(closed=windows("hours")), new(closed=windows("days"))
    assert "hours, and only shop-v2 has days" in risks(first, second)
    assert not risks(second, first)
    assert not risks(first, new())
    assert not risks(old(closed=windows("visits")), new(closed=windows("stays")))


@pytest.mark.parametrize(("kind", "is_refused"), [("table", True), ("sets", False)])
def test_a_dropped_and_a_new_table_of_one_definition_block_a_cutover(kind, is_refused):
    table = ShadowTablePlan(TableTreatment.NEW, TableDefinition("other", 1, {"kind": kind}))
    plan = kinds.STANDBY_PLAN.encode(
        None, ShadowPlan(tables={"credit": table}, dropped=("balance",))
    )
    active = old(notes=[build_manifest_record(Manifest({"balance": PLAIN}))])
    standby = new(notes=[build_manifest_record(Manifest(carries_state=True)), plan])
    assert ("credit=balance" in risks(active, standby)) == is_refused


def test_sessions_that_close_earlier_block_a_cutover():
    found = compared(old(), new())._replace(cut_sessions=("visits",))
    with pytest.raises(DataAtRisk, match=r"(?s)visits close earlier in shop-v2.*--accept"):
        check_no_blockers("shop", find_static_cutover_blockers(found), ["lost_input"])
    check_no_blockers("shop", find_static_cutover_blockers(found), ["unmatched_windows"])


def test_an_agent_that_is_paused_only_in_the_active_version_blocks_a_cutover():
    def paused(agent):
        return [kinds.PAUSED_AGENT.encode(agent, "ann")]

    assert "shop2.count" in risks(old(notes=paused("shop.count")), new())
    assert not risks(old(notes=paused("shop.count")), new(notes=paused("shop2.count")))


@pytest.mark.parametrize(
    ("treatment", "overlap_ms"),
    [(TableTreatment.REBUILT, {"hours": 1_000}), (TableTreatment.CARRIED, {})],
)
def test_only_computed_windows_can_overlap(treatment, overlap_ms):
    plan = kinds.STANDBY_PLAN.encode(
        None, ShadowPlan(tables={"hours": ShadowTablePlan(treatment, PLAIN)})
    )
    standby = new(notes=[plan], closed=windows("hours", 2_000))
    assert compared(old(closed=windows("hours")), standby).overlap_ms == overlap_ms


def test_a_topic_that_the_standby_has_not_claimed_has_cutover_offsets():
    active = old({ORDERS: 9, REFUNDS: 4})
    standby = new(notes=[EMPTY_PLAN])._replace(assigned=frozenset({ORDERS, REFUNDS}))
    assert pair_input_offsets(active, standby) == [(ORDERS, 9, 9), (REFUNDS, 4, 0)]
    (cause,) = describe_missing_workers(active, standby)
    assert "no worker of shop-v2 has claimed refunds[0]" in cause


def test_topics_of_one_version_have_no_cutover_offsets_and_are_named():
    active = old({ORDERS: 9, Partition("legacy", 0): 1})
    plan = kinds.STANDBY_PLAN.encode(None, ShadowPlan(deferred=frozenset({"refunds"})))
    found = compared(active, new({ORDERS: 9, REFUNDS: 0}, notes=[plan]))
    assert found.inputs == [(ORDERS, 9, 9)]
    assert [*describe_unshared_topics(found).values()] == [["refunds"], [], ["legacy"]]
    without_plan = compared(active, new({ORDERS: 9, REFUNDS: 0}))
    assert describe_unshared_topics(without_plan)["consumed_topics"] == ["refunds"]


def test_repartition_topics_are_internal_before_a_worker_has_reported():
    notes = [build_manifest_record(Manifest(repartition_topics=("by-customer",)))]
    assert old(notes=notes)._replace(reports={}).internal_topics == {"by-customer"}


def test_a_standby_needs_running_workers_and_a_plan():
    planned = new(notes=[EMPTY_PLAN])
    assert not describe_missing_workers(old(), planned)
    assert describe_missing_workers(old(), planned._replace(members=0)) == [
        "no worker of shop-v2 is running"
    ]
    assert (
        "has claimed orders[0]"
        in describe_missing_workers(old(handover=PartitionReleaseState.RELEASED), new())[0]
    )
    assert "not yet published" in describe_missing_workers(old(), new())[0]


def test_causes_name_workers_partitions_and_offsets():
    draining = old()._replace(role=UpgradeRole(UpgradeStage.DRAINING, "shop-v2", 4))
    assert [*describe_busy_workers(draining, draining.unfinished)] == [
        f"worker {WORKER} of shop (orders[0]) has not acknowledged the cutover request"
    ]
    backlog = [
        BacklogRange(BacklogKind.COPY, "balance", Partition("log", n), 5, 7) for n in range(7)
    ]
    (cause,) = describe_backlog(old(), new(), backlog)
    assert "table balance, with a lag of 14: log[0] at offset 5 of 7, " in cause
    assert cause.endswith("and 2 more")


def test_a_repeated_cutover_or_rollback_has_nothing_to_do():
    assert [
        is_cutover_needed(each, old(), new())
        for each in (CutoverDirection.NEW, CutoverDirection.OLD)
    ] == [True, False]
    assert [
        is_cutover_needed(each, new(), old())
        for each in (CutoverDirection.NEW, CutoverDirection.OLD)
    ] == [False, True]


def test_worker_options_set_only_what_was_given():
    assert BlueGreenWorkerOptions(after="shop").to_environment() == {"ONCEFLOW_AFTER": "shop"}
    assert BlueGreenWorkerOptions(with_calls=True).to_environment() == {
        "ONCEFLOW_SHADOW_CALLS": "allow",
    }
    assert BlueGreenWorkerOptions("shop", ["a", "b"], renamed=["a=c"]).to_environment() == {
        "ONCEFLOW_UPGRADE_FROM": "shop",
        "ONCEFLOW_REBUILD": "a,b",
        "ONCEFLOW_RENAMED": "a=c",
    }
    with pytest.raises(ConfigError, match="--upgrade-from cannot be combined with --after"):
        BlueGreenWorkerOptions("shop", after="shop").to_environment()
