"""A worker's coordinator reports and the client, against a single-node cluster in the same loop."""

from __future__ import annotations

import pytest

from harness.awaiting import until
from harness.consensus.single_node_coordinator import build_client_options, coordinator_group
from onceflow.coordinator import commit_reporter as records_module
from onceflow.coordinator import transaction_log_state
from onceflow.coordinator.commit_reporter import (
    CoordinatorReporter,
    OrphanedTransactions,
    ReporterIdentity,
)
from onceflow.coordinator.connection_options import options_from_settings
from onceflow.coordinator.findings import Finding
from onceflow.coordinator.messages import (
    Aborted,
    Begun,
    Committed,
    Ended,
    Leased,
    Prepared,
    TxnCategory,
    TxnDecision,
    TxnLogChangeResult,
    TxnLogCommand,
    TxnState,
)
from onceflow.coordinator.pending_report_queue import ReportBacklog
from onceflow.coordinator.transaction_log_client import CoordinatorClient, CoordinatorRejected
from onceflow.errors import ConfigError, OnceflowError, Unreachable
from onceflow.ids import BranchId, Partition
from onceflow.observe.metrics import WorkerMetrics
from onceflow.settings import Settings
from onceflow_consensus.kv import KeyValueMachine
from onceflow_consensus.server import ServerOptions, start_member
from onceflow_consensus.transport.addresses import Address, MemberAddresses
from onceflow_consensus.transport.codec import QueryConsistencyLevel

SCOPE, APP = "5c09e0000000cafe", "orders"
PARTITIONS = [Partition("b", 1), Partition("a", 2), Partition("a", 0)]
PATIENCE_S = 600.0


def records_of(port, incarnation="w", **options):
    return CoordinatorReporter(
        build_client_options(port, **options),
        ReporterIdentity(SCOPE, APP, incarnation, "w-0"),
        metrics=WorkerMetrics(),
        clock_ms=lambda: 77,
    )


def shown(records):
    """What the metrics say: connected, waiting, lost."""
    lines = records._metrics.render_prometheus().decode().splitlines()
    values = dict(line.rsplit(" ", 1) for line in lines if line.startswith("onceflow_coordinator"))
    names = (
        "onceflow_coordinator_connected",
        "onceflow_coordinator_waiting",
        "onceflow_coordinator_lost_total",
    )
    return tuple(float(values[name]) for name in names)


async def test_worker_reports_appear_in_the_transaction_log(tmp_path):
    async with coordinator_group(tmp_path) as port:
        records = records_of(port)
        first, second, lost = BranchId("w", 7), BranchId("w", 8), BranchId("v", 3)
        records.report_begun(first, PARTITIONS, ["pg"])
        records.report_prepared(first, PARTITIONS, [("pg", "gid")], "m7")
        records.committed(first, "m7")
        records.report_ended(first)
        records.report_begun(second, PARTITIONS, ["pg"])
        records.report_aborted(lost)
        records.report_heuristic(lost, "pg", Finding.BRANCH_MISSING, "x" * 9_999)
        in_backlog = {Partition("a", 2): -1_000_000}
        records.report_offsets(8, "m8", {Partition("a", 0): 5, **in_backlog})
        records.start()
        async with CoordinatorClient(build_client_options(port)) as client:
            await until(lambda: records.is_connected and not records.waiting)
            (row,) = await client.transactions(APP, TxnCategory.ENDED)
            assert (row.scope, row.app, row.transaction.decision) == (
                SCOPE,
                APP,
                TxnDecision.COMMIT,
            )
            assert row.transaction.partitions == [("a", [0, 2]), ("b", [1])]
            assert row.transaction.begun_unix_ms == 77
            rows = await client.transactions("", TxnCategory.OPEN, QueryConsistencyLevel.SESSION)
            assert [each.transaction.state for each in rows] == [TxnState.BEGUN, TxnState.ABORTED]
            shown = await client.fetch_transaction(SCOPE, "v", 3, QueryConsistencyLevel.STALE)
            assert shown.rows[0].transaction.heuristics[0].participant == "pg"
            assert [each.lease.worker for each in (await client.workers(SCOPE)).rows] == ["w-0"]
            await until(lambda: not records._backlog.has_offsets)
            offsets = await client.fetch_offsets(SCOPE)
            assert [(each.offset, each.marker) for each in offsets] == [(5, "m8"), (0, "m8")]
            await records.stop(PATIENCE_S)
            assert (await client.workers(SCOPE)).rows == []
    assert (records.dropped, records.rejected) == (0, 0)


async def test_a_settled_owner_has_no_in_doubt_transactions(tmp_path, monkeypatch):
    monkeypatch.setattr(transaction_log_state.limits, "COORDINATOR_ENDED_KEPT", 3)
    async with coordinator_group(tmp_path) as port:
        records = records_of(port)
        for commit_epoch in (6, 7, 8):
            records.report_begun(BranchId("v", commit_epoch), PARTITIONS, ["pg"])
        records.report_prepared(BranchId("v", 7), PARTITIONS, [("pg", "gid")], "m7")
        records.report_begun(BranchId("u", 9), PARTITIONS, ["pg"])
        records.report_incarnation_resolved(BranchId("v", 7))
        records.start()
        async with CoordinatorClient(build_client_options(port)) as client:
            await until(lambda: records.is_connected and not records.waiting)
            [row] = await client.transactions(APP, TxnCategory.OPEN)
            assert row.transaction.incarnation == "u", "of others nothing is known"
            ended = await client.transactions(APP, TxnCategory.ENDED)
            decisions = {each.transaction.commit_epoch: each.transaction.decision for each in ended}
            assert decisions == {6: TxnDecision.NONE, 7: TxnDecision.COMMIT, 8: TxnDecision.NONE}
            for commit_epoch in (1, 2, 3):
                records.committed(BranchId("w", commit_epoch))
            records.report_incarnation_resolved(BranchId("w", 3))
            records.report_incarnation_resolved(BranchId("v", 7))
            records.report_incarnation_resolved(BranchId("nobody", 0))
            await until(lambda: not records.waiting)
            [row] = await client.transactions(APP, TxnCategory.OPEN)
            assert row.transaction.incarnation == "u", "what is forgotten is not opened again"
        await records.stop(PATIENCE_S)
    assert (records.dropped, records.rejected) == (0, 0)


async def test_a_zombie_owner_cannot_open_transactions_after_it_is_settled(tmp_path):
    """Settling declares that the owner has no branches left, so nobody would finish a new
    transaction.
    """
    async with coordinator_group(tmp_path) as port:
        records = records_of(port)
        records.report_incarnation_resolved(BranchId("zombie", 3))
        records.report_incarnation_resolved(BranchId("never prepared", 0))
        records.report_begun(BranchId("zombie", 4), PARTITIONS, ["pg"])
        records.report_prepared(BranchId("zombie", 4), PARTITIONS, [("pg", "gid")], "m4")
        records.report_begun(BranchId("never prepared", 1), PARTITIONS, ["pg"])
        records.committed(BranchId("zombie", 3))
        records.start()
        await records.flush(PATIENCE_S)
        async with CoordinatorClient(build_client_options(port)) as client:
            assert await client.transactions(APP, TxnCategory.OPEN) == []
            [row] = await client.transactions(APP, TxnCategory.ENDED)
        assert (row.transaction.commit_epoch, row.transaction.decision) == (3, TxnDecision.COMMIT)
        assert records.rejected == 0
        await records.stop(PATIENCE_S)


async def test_open_transactions_are_listed_by_owner_with_highest_epoch_and_sinks(tmp_path):
    async with (
        coordinator_group(tmp_path) as port,
        CoordinatorClient(build_client_options(port)) as client,
    ):
        changes = [
            Begun("gone", 3, [("a", [0])], ["pg"]),
            Prepared("gone", 5, [("a", [0])], [("lite", "gid"), ("pg", "gid")], "m5"),
            Begun("gone", 4, [("a", [0])], []),
            Committed("unnamed", 2, "", "v"),
            Begun("w", 9, [("a", [0])], ["pg"]),
            Begun("leased", 9, [("a", [0])], ["pg"]),
            Leased("leased", "w-1", "host", 1, 600_000),
            Committed("ended", 1, "", "ended"),
            Ended("ended", 1),
        ]
        await client.submit_changes(TxnLogCommand(SCOPE, APP, 1, changes))
        assert await records_of(port).find_orphaned_txns() == {
            "gone": OrphanedTransactions(5, frozenset({"lite", "pg"})),
            "unnamed": OrphanedTransactions(2, frozenset()),
        }


async def test_reports_are_queued_until_the_cluster_is_available(tmp_path):
    async with coordinator_group(tmp_path) as port:
        pass
    records = records_of(port, timeout_s=0.2)
    records.committed(BranchId("w", 1))
    records.start()
    await until(lambda: shown(records) == (0, 1, 0))
    records._options = build_client_options(
        port
    )  # a group on a slow disk cannot answer within 0.2 s
    async with coordinator_group(tmp_path, port) as port:
        await until(lambda: records.is_connected and not records.waiting)
        records.report_prepared(BranchId("w", 2), PARTITIONS, [("pg", "gid")], "m2")
        await records.flush(PATIENCE_S)
        await until(lambda: shown(records) == (1, 0, 0))
        async with CoordinatorClient(build_client_options(port)) as client:
            assert len(await client.transactions(APP, TxnCategory.OPEN)) == 2
    # The group is gone: nothing is raised, and nobody waits.
    records.report_ended(BranchId("w", 2))
    records.report_prepared(BranchId("w", 3), PARTITIONS, [("pg", "gid")], "m3")
    await records.stop(0.1)
    assert records.waiting == 2


async def test_a_process_that_exits_immediately_flushes_its_last_reports(tmp_path):
    async with coordinator_group(tmp_path) as port:
        records = records_of(port)
        await records.flush(0.01)
        records.report_heuristic(BranchId("w", 1), "pg", Finding.ROW_BEHIND, "set back")
        records.start()
        await records.flush(PATIENCE_S)
        async with CoordinatorClient(build_client_options(port)) as client:
            assert len(await client.transactions(APP, TxnCategory.HEURISTIC)) == 1
        await records.stop(PATIENCE_S)
    records.report_ended(BranchId("w", 2))
    await records.flush(0.01)
    assert records.waiting == 1


async def test_the_opposite_of_a_recorded_decision_is_rejected_and_counted(tmp_path):
    """INV-META-1, from a worker's point of view."""
    async with (
        coordinator_group(tmp_path) as port,
        CoordinatorClient(build_client_options(port)) as client,
    ):
        told = TxnLogCommand(SCOPE, APP, 1, [Aborted("w", 1, "v")])
        assert await client.submit_changes(told) == [TxnLogChangeResult.APPLIED]
        records = records_of(port)
        records.committed(BranchId("w", 1))
        records.start()
        await until(lambda: records.is_connected and not records.waiting)
        assert (records.rejected, shown(records)) == (1, (1, 0, 1))
        alarms, total = await client.fetch_alarms()
        assert ([each.by for each in alarms], total) == (["w"], 1)
        await records.stop(PATIENCE_S)


async def test_a_rejected_change_does_not_block_the_others(tmp_path):
    async with coordinator_group(tmp_path) as port:
        records = records_of(port)
        records.report_prepared(BranchId("w", 1), [Partition("", 0)], [("", "")], "m1")
        records.report_prepared(BranchId("w", 2), PARTITIONS, [("pg", "gid")], "m2")
        records.report_offsets(2, "m2", {Partition("", 0): 5})
        records.start()
        await until(lambda: records.rejected == 2)
        async with CoordinatorClient(build_client_options(port)) as client:
            [row] = await client.transactions(APP, TxnCategory.OPEN)
        assert row.transaction.commit_epoch == 2
        await records.stop(PATIENCE_S)


async def test_reports_over_capacity_are_dropped_and_counted(monkeypatch):
    monkeypatch.setattr(records_module, "ReportBacklog", lambda: ReportBacklog(room=1))
    records = records_of(1)
    records.report_prepared(BranchId("w", 1), PARTITIONS, [], "m")
    records.committed(BranchId("w", 2))
    assert (records.waiting, records.dropped, shown(records)[2]) == (1, 1, 1)
    await records.stop(1)


async def test_calls_raise_descriptive_errors_for_cluster_problems(tmp_path):
    async with coordinator_group(tmp_path) as port:
        wrong = build_client_options(port, token="")
        other = type(wrong)("another", wrong.addresses)
        async with CoordinatorClient(other) as client:
            with pytest.raises(ConfigError, match="WRONG_CLUSTER"):
                await client.workers("")
        async with CoordinatorClient(build_client_options(port)) as client:
            with pytest.raises(CoordinatorRejected, match="rejected the request"):
                await client.submit_changes(TxnLogCommand("", APP, 1, []))
            await client.advance_log_time(SCOPE, APP)
            assert (await client.workers("")).log_time_ms > 0
    async with CoordinatorClient(build_client_options(port, timeout_s=0.1)) as client:
        with pytest.raises(Unreachable):
            await client.submit_changes(TxnLogCommand(SCOPE, APP, 1, [Committed("w", 1, "", "w")]))
        with pytest.raises(Unreachable):
            await client.workers("")
    with pytest.raises(OnceflowError, match="not open"):
        await client.workers("")


async def test_a_key_value_only_cluster_is_detected(tmp_path):
    addresses = MemberAddresses(Address("127.0.0.1", 0), Address("127.0.0.1", 0))
    options = ServerOptions(1, "recorded", tmp_path, addresses, {1: addresses})
    member = await start_member(options, KeyValueMachine())
    try:
        async with CoordinatorClient(build_client_options(member.client_listener.port)) as client:
            with pytest.raises(OnceflowError, match="Upgrade the nodes first"):
                await client.submit_changes(
                    TxnLogCommand(SCOPE, APP, 1, [Prepared("w", 1, [], [], "")])
                )
            with pytest.raises(OnceflowError, match="Upgrade the nodes first"):
                await client.workers("")
        # What is noted waits until the members are upgraded; it is not thrown away.
        records = records_of(member.client_listener.port)
        records.committed(BranchId("w", 1))
        records.start()
        await until(lambda: records._was_failing)
        assert shown(records) == (0, 1, 0)
        await records.stop(0.1)
    finally:
        await member.stop()


def test_the_cluster_is_contacted_as_configured(tmp_path):
    assert options_from_settings(Settings.load({}, {}), 1.0) is None
    token = tmp_path / "token"
    token.write_text("secret\n")
    given = {"coordinator": "a:1, b:2", "coordinator_cluster": "blue"}
    files = {"coordinator_tls": "folder", "coordinator_token_file": str(token)}
    options = options_from_settings(Settings.load(given | files, {}), 1.5)
    assert [str(each) for each in options.addresses] == ["a:1", "b:2"]
    assert (options.cluster_id, options.timeout_s, options.token) == ("blue", 1.5, "secret")
    assert str(options.tls.certificate) == "folder/tls.crt"
    with pytest.raises(ConfigError, match="cannot be read"):
        options_from_settings(Settings.load(given | {"coordinator_token_file": "missing"}, {}), 1.0)


@pytest.mark.parametrize("limit", ["COORDINATOR_WORKERS_MAX", "COORDINATOR_PARTITIONS_MAX"])
async def test_a_log_without_room_for_a_lease_or_offsets_is_reported(tmp_path, monkeypatch, limit):
    monkeypatch.setattr(transaction_log_state.limits, limit, 1)
    async with coordinator_group(tmp_path) as port:
        both = records_of(port, "v"), records_of(port, "w")
        for number, records in enumerate(both):
            records.report_offsets(1, "m", {Partition("a", number): 5})
            records.start()
            await until(
                lambda records=records: records.is_connected and not records._backlog.has_offsets
            )
        for records in both:
            await records.stop(PATIENCE_S)
    assert [(each.rejected, shown(each)[2]) for each in both] == [(0, 0), (1, 1)]
