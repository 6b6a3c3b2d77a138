"""Status queries to a coordinator cluster, including one that requires certificates and a token."""

from __future__ import annotations

from contextlib import asynccontextmanager
from pathlib import Path

from harness.consensus.single_node_coordinator import (
    CLUSTER,
    HOST,
    build_client_options,
    coordinator_group,
)
from onceflow.coordinator.cluster_state_machine import ClusterStateMachine
from onceflow.coordinator.commit_reporter import CoordinatorReporter, ReporterIdentity
from onceflow.coordinator.connection_options import options_from_settings
from onceflow.coordinator.messages import Begun, TxnLogCommand
from onceflow.coordinator.transaction_log_client import (
    CoordinatorClient,
    build_in_doubt_row,
    fetch_coordinator_cluster_status,
)
from onceflow.ids import BranchId, Incarnation, Partition
from onceflow.observe.metrics import WorkerMetrics
from onceflow.settings import Settings
from onceflow_consensus.server import ServerOptions, start_member
from onceflow_consensus.transport.addresses import Address, MemberAddresses, TlsFiles

SCOPE = "5c09e0000000cafe"
CERTIFICATES = Path(__file__).parents[3] / "harness" / "certificates" / "ours"
TOKEN = "correct-horse-battery"


async def look_until(options, holds):
    """Look again until it holds: who is late is shown as if it were silent."""
    while True:
        seen = await fetch_coordinator_cluster_status(options, SCOPE)
        if holds(seen):
            return seen


async def until_it_leads(options):
    return await look_until(options, lambda seen: any(row.is_leader for row in seen.members))


async def test_nodes_and_in_doubt_transactions_are_listed(tmp_path):
    async with coordinator_group(tmp_path) as port:
        options = build_client_options(port)
        seen = await until_it_leads(options)
        [row] = seen.members
        assert (row.id, row.role, row.is_reachable, row.term) == (1, "leader", True, seen.term)
        assert seen.in_doubt == ()
        async with CoordinatorClient(options) as client:
            await client.submit_changes(
                TxnLogCommand(SCOPE, "shop", 5_000, [Begun("w", 7, [("t", [0])], ["pg"])])
            )
        [recorded] = (await look_until(options, lambda seen: seen.in_doubt)).in_doubt
        shown = build_in_doubt_row(recorded, 9_000, "--endpoints here")
        assert (shown.id, shown.state, shown.age_s) == ("7@w", "begun", 4.0)
        assert shown.command == "onceflow txn show 7@w --endpoints here"
        assert (await fetch_coordinator_cluster_status(options, "0000000000000000")).in_doubt == ()


async def test_an_unresponsive_cluster_is_reported(tmp_path):
    async with coordinator_group(tmp_path) as port:
        options = build_client_options(port)
    seen = await fetch_coordinator_cluster_status(options, SCOPE)
    assert seen.term is None
    [row] = seen.members
    assert (row.is_reachable, row.address) == (False, f"{HOST}:{port}")
    assert row.why


@asynccontextmanager
async def guarded_group(folder):
    """A group of one that speaks mutual TLS with clients and asks them for a token."""
    names = (CERTIFICATES / name for name in ("tls.crt", "tls.key", "ca.crt"))
    addresses = MemberAddresses(Address(HOST, 0), Address(HOST, 0))
    options = ServerOptions(
        1,
        CLUSTER,
        folder,
        addresses,
        {1: addresses},
        client_tls=TlsFiles(*names),
        client_token=TOKEN,
    )
    member = await start_member(options, ClusterStateMachine())
    try:
        yield member.client_listener.port
    finally:
        await member.stop()


async def test_a_worker_reaches_a_group_with_mutual_tls_and_a_token_by_its_settings(tmp_path):
    token_file = tmp_path / "token"
    token_file.write_text(TOKEN)
    async with guarded_group(tmp_path / "member") as port:
        names = {"coordinator": f"{HOST}:{port}", "coordinator_cluster": CLUSTER}
        secured = {"coordinator_tls": str(CERTIFICATES), "coordinator_token_file": str(token_file)}
        options = options_from_settings(Settings.load(names | secured, {}), 5.0)
        assert options is not None
        assert (await until_it_leads(options)).term is not None
        records = CoordinatorReporter(
            options,
            ReporterIdentity(SCOPE, "shop", Incarnation("w")),
            metrics=WorkerMetrics(),
            clock_ms=lambda: 1,
        )
        records.start()
        records.report_begun(BranchId(Incarnation("w"), 7), [Partition("t", 0)], ["pg"])
        await records.flush(60.0)
        assert records.is_connected
        assert records.waiting == 0
        await records.stop(2.0)
        for lacking in ({}, {"coordinator_tls": str(CERTIFICATES)}):
            without = options_from_settings(Settings.load(names | lacking, {}), 1.0)
            assert without is not None
            assert (await fetch_coordinator_cluster_status(without, SCOPE)).term is None
