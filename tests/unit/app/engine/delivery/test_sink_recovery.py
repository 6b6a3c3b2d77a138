"""The next owner resolves the branches of dead workers, over an in-memory log and SQLite."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

import onceflow
from harness.consensus.single_node_coordinator import (
    CLUSTER,
    build_client_options,
    coordinator_group,
)
from harness.sinks.sqlite_participant import SqliteParticipant, committed_rows, prepared_branches
from onceflow.coordinator.messages import (
    Begun,
    Leased,
    TxnCategory,
    TxnDecision,
    TxnLogChangeResult,
    TxnLogCommand,
)
from onceflow.coordinator.transaction_log_client import CoordinatorClient
from onceflow.decisions.commit import partition_takeover as td
from onceflow.decisions.commit import prepared_txn_recovery as bs
from onceflow.decisions.commit.offset_metadata_codec import CommitMarker, PartitionReleaseState
from onceflow.decisions.commit.state_machine_effects import BeginPartitionTakeover
from onceflow.engine.delivery import prepared_txn_resolution
from onceflow.engine.delivery.prepared_txn_resolution import (
    close_abandoned_transactions,
    resolve_orphaned_sink_txns,
)
from onceflow.engine.delivery.two_phase_participants import TwoPhaseSinkSet
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import OnceflowError, ParticipantUnavailable
from onceflow.ids import BranchId, CommitEpoch, Incarnation, Partition
from onceflow.kafka.committed_offsets import (
    OffsetAndMetadata,
    OffsetReadConsistency,
    OffsetsPending,
)
from onceflow.operate.resolve_transaction import fetch_committed_epochs
from onceflow.sinks.gid import Scope
from onceflow.sinks.participant import Standing as RowStanding
from onceflow.testing import TopologyDriver

DEAD = Incarnation("dead")
IN_WORDS = Partition("words", 0)
SINKS = []


@pytest.fixture
def path(tmp_path):
    return tmp_path / "sink.db"


@pytest.fixture(autouse=True)
def fenced(monkeypatch):
    """Transactional ids that were fenced; there is no broker here."""
    ids = []
    monkeypatch.setattr(
        prepared_txn_resolution,
        "fence_transactional_id",
        lambda _config, name, _timeout_s: ids.append(name),
    )
    return ids


@pytest.fixture(autouse=True)
def _without_background_cleanup(monkeypatch):
    """Leave abandoned entries of the transaction log to the test's own calls."""

    async def close_nothing(_resolver):
        return frozenset()

    monkeypatch.setattr(prepared_txn_resolution, "close_abandoned_transactions", close_nothing)


@pytest.fixture(autouse=True)
def sinks():
    """Close the sinks that a test has made: later versions of Python complain about open ones."""
    yield
    while SINKS:
        SINKS.pop().close()


def new_app(path, **options):
    app = onceflow.App("sinks", topic_partitions=1, **options)
    sink = SqliteParticipant(path)
    SINKS.append(sink)

    @app.agent(app.topic("words", key_type=str, value_type=str), sink=[sink])
    async def copy(stream):
        async for word in stream:
            yield {"word": word}

    return app, sink


def left_behind(path, *commit_epochs, committed=0, incarnation=DEAD):
    """A sink as a dead worker left it: its last committed epoch, and prepared ones."""
    sink = SqliteParticipant(path)
    SINKS.append(sink)
    sink.open(Scope.of("memory", "sinks"))
    for each in filter(None, (committed, *commit_epochs)):
        branch = BranchId(incarnation, CommitEpoch(each))
        sink.prepare(branch, [sink.encode({"word": f"of epoch {each}"})])
        if each == committed:
            sink.commit(branch)
    return sink


def of_the_dead(path):
    """Epochs of the dead worker that are prepared."""
    return [each[2] for each in prepared_branches(path) if each[1] == DEAD]


async def worker(app, tmp_path, marker=None):
    """A driver whose group's offsets carry a marker."""
    driver = TopologyDriver(app, tmp_path, sinks="real")
    driver._log.create("words", 1, {})
    if marker is not None:
        driver._log.add([], {IN_WORDS: OffsetAndMetadata(0, marker.encode())})
    return driver


@asynccontextmanager
async def recorded_by(app, driver, folder, scope, told):
    """A client of a group that was told something, and that the driver's worker tells too."""
    async with coordinator_group(folder) as port, AsyncExitStack() as closing:
        client = await closing.enter_async_context(CoordinatorClient(build_client_options(port)))
        await client.submit_changes(TxnLogCommand(scope, "sinks", 7, told))
        runtime = get_runtime(app)
        runtime.context.settings = runtime.context.settings.model_copy(
            update={"coordinator": f"127.0.0.1:{port}", "coordinator_cluster": CLUSTER}
        )
        await closing.enter_async_context(driver)
        yield client


def marker(k, released=PartitionReleaseState.HELD, incarnation=DEAD, commit_epoch=9):
    of_k = ("lite",)
    return CommitMarker(
        incarnation, CommitEpoch(commit_epoch), CommitEpoch(k), released, participants=of_k
    )


async def test_a_branch_whose_epoch_kafka_committed_is_committed(tmp_path, path, fenced):
    left = left_behind(path, 3)
    app, _ = new_app(path)
    async with await worker(app, tmp_path, marker(3)) as driver:
        assert committed_rows(path) == [{"word": "of epoch 3"}]
        assert left.marker_row(DEAD).raised is RowStanding.RAISED
        await driver.feed("words", "next")
        await driver.settle()
    assert committed_rows(path) == [{"word": "of epoch 3"}, {"word": "next"}]
    assert sorted(fenced[:2]) == ["sinks.dead.0", "sinks.dead.1"]


async def test_a_branch_that_no_marker_names_is_rolled_back_after_a_fence(tmp_path, path, fenced):
    left = left_behind(path, 4, committed=3)
    app, _ = new_app(path)
    async with await worker(app, tmp_path, marker(3)):
        assert committed_rows(path) == [{"word": "of epoch 3"}]
        assert prepared_branches(path) == []
        assert left.marker_row(DEAD).commit_epoch == 3, "the proof of commit is kept"
    assert fenced.count("sinks.dead.0") == 2, "once for the offsets, once for the branch"


@pytest.mark.parametrize(
    ("handover", "in_doubt"),
    [(PartitionReleaseState.HELD, []), (PartitionReleaseState.RELEASED, [3, 4])],
)
async def test_an_owner_that_left_no_branch_leaves_nothing_in_doubt_in_the_transaction_log(
    tmp_path, path, handover, in_doubt
):
    """It died before the first PREPARE of an epoch, and before it reported the end of another."""
    left_behind(path, committed=3)
    app, _ = new_app(path)
    driver = await worker(app, tmp_path, marker(3, handover))
    scope = Scope.of("memory", "sinks").scope
    begun = [Begun(DEAD, each, [("words", [0])], ["lite"]) for each in (3, 4)]
    async with coordinator_group(tmp_path / "group") as port, AsyncExitStack() as closing:
        client = await closing.enter_async_context(CoordinatorClient(build_client_options(port)))
        await client.submit_changes(TxnLogCommand(scope, "sinks", 7, begun))
        runtime = get_runtime(app)
        runtime.context.settings = runtime.context.settings.model_copy(
            update={"coordinator": f"127.0.0.1:{port}", "coordinator_cluster": CLUSTER}
        )
        await closing.enter_async_context(driver)
        await runtime.coordinator_reports.reporter.flush(20)
        rows = await client.transactions(scope, TxnCategory.OPEN)
        assert [row.transaction.commit_epoch for row in rows] == in_doubt
        decided = (await client.fetch_transaction(scope, DEAD, 3)).rows[0].transaction.decision
        assert decided is (TxnDecision.NONE if in_doubt else TxnDecision.COMMIT)
        assert await close_abandoned_transactions(runtime.branches) == (
            frozenset({DEAD}) if in_doubt else frozenset()
        )
        await runtime.coordinator_reports.reporter.flush(20)
        assert await client.transactions(scope, TxnCategory.OPEN) == []


async def test_logged_transactions_stay_open_while_their_owner_may_be_alive(tmp_path, path, fenced):
    left_behind(path, 9, incarnation=Incarnation("prepared"))
    owners = [Incarnation(name) for name in ("leased", "holding", "prepared", "gone")]
    app, _ = new_app(path)
    driver = await worker(app, tmp_path)
    scope = Scope.of("memory", "sinks").scope
    told = [Begun(each, 9, [("words", [0])], ["lite"]) for each in owners]
    async with coordinator_group(tmp_path / "group") as port, AsyncExitStack() as closing:
        client = await closing.enter_async_context(CoordinatorClient(build_client_options(port)))
        lease = Leased("leased", "w", "host", 1, 600_000)
        await client.submit_changes(TxnLogCommand(scope, "sinks", 7, [*told, lease]))
        runtime = get_runtime(app)
        runtime.context.settings = runtime.context.settings.model_copy(
            update={"coordinator": f"127.0.0.1:{port}", "coordinator_cluster": CLUSTER}
        )
        await closing.enter_async_context(driver)
        runtime.context.topology.set_partition_count("others", 1)
        driver._log.create("others", 1, {})
        held = CommitMarker(Incarnation("holding"), CommitEpoch(8), CommitEpoch(8)).encode()
        driver._log.add([], {Partition("others", 0): OffsetAndMetadata(0, held)})
        assert await close_abandoned_transactions(runtime.branches) == {"gone"}
        await runtime.coordinator_reports.reporter.flush(20)
        rows = await client.transactions(scope, TxnCategory.OPEN)
        assert [row.transaction.incarnation for row in rows] == ["leased", "holding", "prepared"]
    assert {name.split(".")[1] for name in fenced} == {"prepared", "gone"}


async def test_a_starting_worker_closes_abandoned_entries_before_its_first_scan(
    tmp_path, path, monkeypatch
):
    monkeypatch.setattr(prepared_txn_resolution, "SCAN_INTERVAL_S", 1e6)
    monkeypatch.setattr(
        prepared_txn_resolution, "close_abandoned_transactions", close_abandoned_transactions
    )
    app, _ = new_app(path)
    driver = await worker(app, tmp_path)
    scope = Scope.of("memory", "sinks").scope
    begun = [Begun("dead", 3, [("words", [0])], ["lite"])]
    async with recorded_by(app, driver, tmp_path / "group", scope, begun) as client:
        async with asyncio.timeout(60):
            while await client.transactions(scope, TxnCategory.OPEN):  # noqa: ASYNC110 - polls a server
                await asyncio.sleep(0.01)
        [ended] = await client.transactions(scope, TxnCategory.ENDED)
        assert ended.transaction.commit_epoch == 3


@pytest.mark.parametrize("participants", [["removed"], ["lite", "removed"]])
async def test_an_epoch_in_a_sink_that_the_app_lacks_stays_open_in_the_transaction_log(
    tmp_path, path, fenced, participants
):
    """This worker cannot list that sink's prepared branches, not even those of an earlier epoch."""
    app, _ = new_app(path)
    driver = await worker(app, tmp_path)
    scope = Scope.of("memory", "sinks").scope
    begun = [
        Begun("dead", 3, [("words", [0])], participants),
        Begun("dead", 4, [("words", [0])], ["lite"]),
    ]
    async with recorded_by(app, driver, tmp_path / "group", scope, begun) as client:
        assert await close_abandoned_transactions(get_runtime(app).branches) == frozenset()
        await get_runtime(app).coordinator_reports.reporter.flush(20)
        rows = await client.transactions(scope, TxnCategory.OPEN)
        assert [row.transaction.commit_epoch for row in rows] == [3, 4]
    assert fenced == []


async def test_a_report_that_arrives_after_its_owner_was_settled_is_still_recorded(tmp_path, path):
    """Its lease expired while it could not reach the coordinator, so it may be alive."""
    app, _ = new_app(path)
    driver = await worker(app, tmp_path)
    scope = Scope.of("memory", "sinks").scope
    begun = [Begun("dead", each, [("words", [0])], ["lite"]) for each in (3, 4)]
    async with recorded_by(app, driver, tmp_path / "group", scope, begun) as client:
        get_runtime(app).context.topology.set_partition_count("others", 1)
        driver._log.create("others", 1, {})
        proof = OffsetAndMetadata(0, marker(5, PartitionReleaseState.RELEASED).encode())
        driver._log.add([], {Partition("others", 0): proof})
        assert await close_abandoned_transactions(get_runtime(app).branches) == {DEAD}
        await get_runtime(app).coordinator_reports.reporter.flush(20)
        assert await client.transactions(scope, TxnCategory.OPEN) == []
        ended = await client.transactions(scope, TxnCategory.ENDED)
        decisions = {each.transaction.commit_epoch: each.transaction.decision for each in ended}
        assert decisions == {3: TxnDecision.NONE, 4: TxnDecision.NONE, 5: TxnDecision.COMMIT}
        later = Begun("dead", 6, [("words", [0])], ["lite"])
        assert await client.submit_changes(TxnLogCommand(scope, "sinks", 8, [later])) == [
            TxnLogChangeResult.APPLIED
        ]
        [row] = await client.transactions(scope, TxnCategory.OPEN)
        assert row.transaction.commit_epoch == 6


async def test_an_owner_that_released_is_left_to_resolve_its_own_branches(tmp_path, path, fenced):
    left = left_behind(path, 4, committed=3)
    app, _ = new_app(path)
    async with await worker(app, tmp_path, marker(3, PartitionReleaseState.RELEASED)) as driver:
        await driver.feed("words", "next")
        await driver.settle()
        assert of_the_dead(path) == [4]
        assert left.marker_row(DEAD).raised is RowStanding.ACTIVE
    assert fenced == []


async def test_a_scan_resolves_branches_that_no_takeover_covers(tmp_path, path, fenced):
    left_behind(path, 4, committed=3)
    app, _ = new_app(path)
    async with await worker(app, tmp_path) as driver:
        await driver.feed("words", "next")
        await driver.settle()
        assert await resolve_orphaned_sink_txns(get_runtime(app).branches) == 1
        assert prepared_branches(path) == []
        assert await resolve_orphaned_sink_txns(get_runtime(app).branches) == 0
    assert sorted(fenced) == ["sinks.dead.0", "sinks.dead.1"]


async def test_a_scan_leaves_what_a_living_worker_has_prepared(tmp_path, path, fenced):
    left_behind(path, 4, committed=3)
    app, _ = new_app(path)
    async with await worker(app, tmp_path) as driver:
        get_runtime(app).context.topology.set_partition_count("others", 1)
        driver._log.create("others", 1, {})
        driver._log.add([], {Partition("others", 0): OffsetAndMetadata(0, marker(3).encode())})
        assert await resolve_orphaned_sink_txns(get_runtime(app).branches) == 0
        assert of_the_dead(path) == [4]
    assert fenced == []


@pytest.mark.parametrize(
    ("shown", "k", "says", "contradiction"),
    [
        (2, 5, "restored from a backup", bs.SinkKafkaMismatchKind.BEHIND),
        (7, 5, "Kafka lost commits", bs.SinkKafkaMismatchKind.AHEAD),
    ],
)
async def test_a_sink_that_contradicts_kafka_stops_the_worker(
    tmp_path, path, shown, k, says, contradiction
):
    left_behind(path, committed=shown)
    app, _ = new_app(path)
    driver = await worker(app, tmp_path, marker(k))
    found = []

    async def contradicted(heuristic):
        found.append(heuristic)

    get_runtime(app).coordinator_reports.report_contradiction = contradicted
    starting = asyncio.ensure_future(driver.__aenter__())
    while driver._failure is None:  # noqa: ASYNC110 - there is nothing to wait for
        await asyncio.sleep(0.01)
    # The process would be gone; here its start goes on, and the driver finds the failure.
    get_runtime(app).epochs.ready.set()
    with pytest.raises(OnceflowError, match=says) as left:
        await starting
    assert left.value.exit_code == 4
    [heuristic] = found
    assert heuristic.contradiction is contradiction
    assert heuristic.branch == BranchId(DEAD, CommitEpoch(max(shown, k)))
    text = get_runtime(app).context.metrics.render_prometheus().decode()
    assert "onceflow_heuristic_outcomes_total 1.0" in text


async def test_a_rebalance_does_not_save_a_worker_that_found_a_contradiction(path, monkeypatch):
    app, _ = new_app(path)
    runtime, telling, failures = get_runtime(app), asyncio.Event(), []

    async def contradicted(_):
        telling.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(runtime.coordinator_reports, "report_contradiction", contradicted)
    monkeypatch.setattr(runtime.context, "fail", failures.append)
    takeover = runtime.create_epoch_driver().take_over(
        BeginPartitionTakeover(1, frozenset({IN_WORDS}))
    )
    behind = BranchId(DEAD, CommitEpoch(5))
    found = bs.SinkKafkaMismatchFound("set back", "lite", behind, bs.SinkKafkaMismatchKind.AHEAD)
    failed = td.TakeoverFailed("set back", 4, found)
    task = asyncio.create_task(takeover._perform_effect(failed))
    await telling.wait()
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    assert [(str(each), each.exit_code) for each in failures] == [("set back", 4)]


async def test_a_marker_row_locked_by_a_late_prepare_is_fenced_after_that_branch_ends(
    tmp_path, path
):
    left = left_behind(path, committed=3)
    app, sink = new_app(path)
    raise_marker = sink.raise_marker

    def late(incarnation):
        if not any(call[0] == "raise" for call in sink.calls):
            left.prepare(BranchId(DEAD, CommitEpoch(4)), [])
        raise_marker(incarnation)

    sink.raise_marker = late
    async with await worker(app, tmp_path, marker(3)):
        assert prepared_branches(path) == []
        assert left.marker_row(DEAD).raised is RowStanding.RAISED


@pytest.mark.parametrize("released", list(PartitionReleaseState))
async def test_inv_2pc_2_a_marker_of_a_topic_that_is_read_no_more_proves_its_epoch(
    tmp_path, path, fenced, released
):
    left_behind(path, 4)
    app, _ = new_app(path)
    driver = await worker(app, tmp_path)
    driver._log.create("refunds", 1, {})
    proof = OffsetAndMetadata(0, marker(4, released).encode())
    driver._log.add([], {Partition("refunds", 0): proof})
    async with driver:
        assert await resolve_orphaned_sink_txns(get_runtime(app).branches) == 0
    assert of_the_dead(path) == [4]


async def test_an_unresponsive_sink_delays_the_claim_and_nothing_is_abandoned(tmp_path, path):
    left_behind(path, 3)
    app, sink = new_app(path)
    down = ParticipantUnavailable("down")
    # Open lets through; the list, the commit and the raise fail first.
    sink.fail = [None, down, None, down, None, None, down]
    async with await worker(app, tmp_path, marker(3)):
        assert committed_rows(path) == [{"word": "of epoch 3"}]


async def test_markers_are_read_although_one_of_many_owners_always_has_a_transaction(
    tmp_path, path, monkeypatch
):
    """A stable read succeeds only while none of its partitions has pending offsets."""
    app, _ = new_app(path)
    driver = await worker(app, tmp_path)
    owners = {Incarnation(f"w{number}"): Partition("more", number) for number in range(3)}
    driver._log.create("more", 4, {})
    for owner, partition in owners.items():
        driver._log.add(
            [], {partition: OffsetAndMetadata(1, marker(3, incarnation=owner).encode())}
        )
    async with driver:
        clients, asked = get_runtime(app).clients, set()
        read_offsets = clients.read_offsets

        async def read(partitions, stability):
            some = frozenset(partitions) & frozenset(owners.values())
            is_first = some not in asked
            asked.add(some)
            if stability is OffsetReadConsistency.STABLE and (len(some) > 1 or (some and is_first)):
                raise OffsetsPending("sinks", some, 5.0)
            return await read_offsets(partitions, stability)

        monkeypatch.setattr(clients, "read_offsets", read)
        found = await get_runtime(app).branches.perform(bs.ReadAllCommitMarkers())
        asked.clear()
        proven = await fetch_committed_epochs(get_runtime(app))
    named = {each: found.markers[each].marker.incarnation for each in owners.values()}
    assert named == {partition: owner for owner, partition in owners.items()}
    assert {proven[owner] for owner in owners} == {frozenset({CommitEpoch(3)})}
    assert found.markers[Partition("more", 3)].marker is None
    assert IN_WORDS in found.markers


async def test_resolution_steps_return_their_findings(path, tmp_path):
    left_behind(path, 4, committed=3)
    app, sink = new_app(path)
    async with await worker(app, tmp_path):
        runtime = get_runtime(app)
        assert isinstance(runtime.participants, TwoPhaseSinkSet)
        branch = ("lite", BranchId(DEAD, CommitEpoch(4)))
        listed = await runtime.branches.perform(bs.ListPreparedSinkTxns(None))
        assert listed == bs.PreparedSinkTxnsListed(frozenset({branch}))
        nobody = bs.ListPreparedSinkTxns(frozenset({Incarnation("other")}))
        assert await runtime.branches.perform(nobody) == bs.PreparedSinkTxnsListed(frozenset())
        read = await runtime.branches.perform(bs.ReadAllCommitMarkers())
        assert IN_WORDS in read.markers
        rows = await runtime.branches.perform(
            bs.ReadLastSinkCommits(frozenset({DEAD, runtime.context.incarnation}))
        )
        own = ("lite", runtime.context.incarnation)
        assert rows == bs.LastSinkCommitsRead({("lite", DEAD): CommitEpoch(3), own: CommitEpoch(0)})
        refused = await runtime.branches.perform(bs.FenceIncarnationsInSinks(frozenset({DEAD})))
        assert refused == bs.SinkFenceRejected()
        lost = ("lite", BranchId(DEAD, CommitEpoch(8)))
        finished = await runtime.branches.perform(
            bs.CommitOrRollBackSinkTxns(frozenset({lost}), frozenset())
        )
        assert finished == bs.SinkTxnsCommittedOrRolledBack(frozenset({lost}))
        sink.fail = []
