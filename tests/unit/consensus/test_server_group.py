"""Nodes in one loop: reads, sessions, rejections, snapshots, membership, transfer, shutdown."""

from __future__ import annotations

import asyncio
import itertools
import threading
import time

import pytest

from harness.awaiting import until
from harness.consensus.in_process_cluster import (
    WAIT_S,
    expire_election_timeout,
    open_in_process_cluster,
    put,
    read,
    status,
)
from onceflow_consensus.errors import GroupUnreachable, RequestRefused, StorageFailed
from onceflow_consensus.paxos.messages import PaxosKind
from onceflow_consensus.raft.messages import MessageKind
from onceflow_consensus.raft.state import Role
from onceflow_consensus.replica import Engine
from onceflow_consensus.server import administration, log_write_queue
from onceflow_consensus.server.options import ClusterTimingOptions
from onceflow_consensus.storage.disk import OsDisk
from onceflow_consensus.transport.codec import (
    ChangeMemberRequest,
    QueryConsistencyLevel,
    StatusRequest,
    TransferLeadershipRequest,
)


@pytest.fixture(params=Engine)
def engine(request):
    return request.param


async def test_every_consistency_reads_what_was_written(tmp_path, engine):
    async with open_in_process_cluster(tmp_path, engine=engine) as members:
        await members.start()
        async with members.client() as client:
            await client.submit(put(b"k", b"v"))
            assert await read(client, b"k") == b"v"
            assert await read(client, b"k", QueryConsistencyLevel.SESSION) == b"v"
            assert await read(client, b"k", QueryConsistencyLevel.STALE, 1) == b"v"


async def test_a_follower_reads_as_the_leader_does(tmp_path, engine):
    async with open_in_process_cluster(tmp_path, engine=engine) as members:
        await members.start()
        raft_leader = (await members.leader()).options.peer_id
        follower = next(each for each in members.running if each != raft_leader)
        following = members.running[follower]
        # A read that a pause makes late is refused, and asked again: here too, not at the leader.
        following.set_leader_hint = lambda _: None
        following.outbox.leader_address = ""
        patient = members.client(follower, silence_s=WAIT_S)
        async with members.client() as client, patient as other:
            for number in range(20):
                await client.submit(put(b"k", b"%d" % number))
                assert await read(other, b"k") == b"%d" % number
            assert await read(other, b"k", QueryConsistencyLevel.STALE, 1000) == b"19"
            assert following.counters.queries_total == 21


async def test_a_bounded_read_is_rejected_without_a_leader(tmp_path):
    async with open_in_process_cluster(tmp_path) as members:
        await members.start()
        async with members.client() as client:
            await client.submit(put(b"k", b"v"))
        await members.stop(1, 2)
        async with members.client(3) as client:
            assert await read(client, b"k", QueryConsistencyLevel.STALE) in (b"v", b"")
        async with members.client(3, timeout_s=0.5) as client:
            with pytest.raises(GroupUnreachable):
                await read(client, b"k", QueryConsistencyLevel.STALE, 100)


async def test_many_commands_become_few_entries(tmp_path):
    async with open_in_process_cluster(tmp_path) as members:
        await members.start()
        async with members.client() as client:
            await client.submit(put(b"k", b"v"))
            leading = await members.leader()
            before = leading.counters.entries_applied_total
            proposals = leading.proposals
            proposals.propose = lambda *_: None
            calls = [
                asyncio.ensure_future(client.submit(put(b"%d" % n, b"v"))) for n in range(1000)
            ]
            await until(lambda: sum(len(each.commands) for each in proposals._waiting) == 1000)
            del proposals.propose
            leading.wake()
            await asyncio.gather(*calls)
            assert leading.counters.entries_applied_total - before <= 20
            assert leading.counters.commands_total >= 1001


async def test_an_oversized_command_is_rejected_permanently(tmp_path):
    async with open_in_process_cluster(tmp_path, 1) as members:
        await members.start()
        async with members.client() as client:
            with pytest.raises(RequestRefused, match="at most 1048576 bytes"):
                await client.submit(bytes(1024 * 1024 + 1))
            await client.submit(put(b"k", b"v"))


async def test_wrong_tokens_and_groups_are_rejected(tmp_path):
    async with open_in_process_cluster(tmp_path, 1, client_token="right") as members:
        await members.start()
        async with members.client(token="wrong") as client:
            with pytest.raises(RequestRefused, match="NOT_AUTHENTICATED"):
                await client.submit(put(b"k", b"v"))
        async with members.client(token="right") as client:
            await client.submit(put(b"k", b"v"))


async def test_a_member_of_another_group_is_kept_out(tmp_path):
    async with open_in_process_cluster(tmp_path) as members:
        await members.start(1, 2)
        await members.elect(1)
        await members.start(3, cluster_id="another")
        stranger = members.running[3]
        await until(lambda: "another cluster" in stranger.links.get_connect_error(1))
        assert members.running[1].counters.connections_refused_total > 0


async def test_a_log_is_compacted_and_a_laggard_gets_a_snapshot(tmp_path, engine):
    async with open_in_process_cluster(
        tmp_path, snapshot_log_bytes=20_000, engine=engine
    ) as members:
        await members.start(1, 2)
        leading = await members.elect(1)
        async with members.client(1, 2) as client:
            numbers = itertools.cycle(range(300))
            # The slower the disk, the more entries each snapshot stands for.
            while leading.counters.snapshots_taken_total <= 2:
                await client.submit(put(b"%d" % next(numbers), bytes(300)))
            # The tail is kept for those that are a little behind, so the third is further behind.
            assert leading.data.log.first_index > 2
            await members.start(3)
            behind = members.running[3]
            await until(lambda: behind.data.applied_index == leading.data.applied_index)
            assert behind.counters.snapshots_received_total > 0
            await until(lambda: leading.counters.snapshots_sent_total > 0)
            # Another one may be under way, beside the two that are kept.
            await until(lambda: len([*(tmp_path / "1" / "state").iterdir()]) <= 2)
            await members.stop(3)
            await members.start(3)
            assert members.running[3].data.applied_index > 2


async def test_a_member_joins_as_a_learner_and_is_promoted(tmp_path, engine):
    async with open_in_process_cluster(tmp_path, engine=engine) as members:
        await members.start()
        async with members.client() as client:
            await client.submit(put(b"k", b"v"))
            await members.join(4)
            texts = str(members.joined.peer), str(members.joined.client)
            await client.ask(lambda number: ChangeMemberRequest(number, "l", 4, *texts))
            joined = members.running[4]
            leading = await members.leader()
            await until(lambda: joined.data.applied_index == leading.data.applied_index)
            await client.ask(lambda number: ChangeMemberRequest(number, "v", 4))
            found = await status(client, StatusRequest)
            assert [(each["id"], each["role"]) for each in found["members"]] == [
                (1, "voter"), (2, "voter"), (3, "voter"), (4, "voter"),
            ]  # fmt: skip
            await until(lambda: 4 in leading.data.book and 4 in members.running[1].data.book)
            assert found["members"][3]["client_address"] == texts[1]


async def test_a_removed_id_is_not_given_out_again(tmp_path):
    async with open_in_process_cluster(tmp_path) as members:
        await members.start()
        async with members.client() as client:
            await client.submit(put(b"k", b"v"))
            leading = await members.leader()
            gone = next(each for each in (1, 2, 3) if each != leading.options.peer_id)
            await client.ask(lambda number: ChangeMemberRequest(number, "r", gone))
            await members.stop(gone)
            with pytest.raises(RequestRefused, match="give the new node another id"):
                await client.ask(
                    lambda number: ChangeMemberRequest(number, "v", gone, "h:1", "h:2")
                )
            with pytest.raises(RequestRefused, match="is not a valid address"):
                await client.ask(lambda number: ChangeMemberRequest(number, "v", 9, "h:1"))
            with pytest.raises(RequestRefused, match="unknown operation"):
                await client.ask(lambda number: ChangeMemberRequest(number, "x", 9, "h:1", "h:2"))
            await client.submit(put(b"k", b"after"))


async def test_a_change_that_comes_too_early_is_repeated_and_one_that_never_fits_rejected(tmp_path):
    async with open_in_process_cluster(tmp_path, size=1) as members:
        await members.start()
        leading = await members.leader()
        # A client that takes a pause for silence asks twice, and is refused once more.
        async with members.client(silence_s=WAIT_S) as client:
            await client.submit(put(b"k", b"v"))
            # As after an election: the log may hold a change that is not applied yet.
            replica = leading.replica
            replica.state.pending_conf_index = replica.status.last_index + 1
            await client.ask(
                lambda number: ChangeMemberRequest(number, "l", 2, "127.0.0.1:1", "h:2")
            )
            assert leading.counters.refused_overloaded_total == 1
            assert replica.status.configuration.peer_ids == {1, 2}
            with pytest.raises(RequestRefused, match="not valid for the current membership"):
                await client.ask(lambda number: ChangeMemberRequest(number, "r", 1))


async def test_leadership_is_handed_over(tmp_path, engine):
    async with open_in_process_cluster(tmp_path, engine=engine) as members:
        await members.start()
        async with members.client() as client:
            await client.submit(put(b"k", b"v"))
            leading = await members.leader()
            to = next(each for each in (1, 2, 3) if each != leading.options.peer_id)
            await client.ask(lambda number: TransferLeadershipRequest(number, to))
            assert members.running[to].role is Role.LEADER
            with pytest.raises(RequestRefused, match="not a voter"):
                await client.ask(lambda number: TransferLeadershipRequest(number, 9))
            await client.submit(put(b"k", b"after"))


def lose_invitations(member, is_lost):
    """Let a member not hear that it shall lead, as long as ``is_lost``; return what it missed."""
    replica = member.replica
    take, missed = replica.step, []

    def hear(message):
        is_invitation = message.kind in (MessageKind.TIMEOUT_NOW, PaxosKind.TAKE_OVER)
        if is_invitation and is_lost(missed):
            missed.append(message)
        else:
            take(message)

    replica.step = hear
    return missed


async def test_a_transfer_whose_only_message_is_lost_is_tried_again(tmp_path, engine, monkeypatch):
    monkeypatch.setattr(administration, "_TRANSFER_RETRY_TIMEOUTS", 1)
    async with open_in_process_cluster(tmp_path, engine=engine) as members:
        await members.start()
        leading = await members.leader()
        to = next(each for each in (1, 2, 3) if each != leading.options.peer_id)
        missed = lose_invitations(members.running[to], lambda missed: not missed)
        if engine is Engine.PAXOS:
            # Nobody answers while the test lets time pass, and who hears no quorum does not lead.
            leading.replica.state.elections._window_ticks *= 2
        async with members.client(silence_s=WAIT_S) as client, members.client() as other:
            # Both hear of the end, also if nobody asks again.
            first = asyncio.create_task(
                client.ask(lambda number: TransferLeadershipRequest(number, to))
            )
            await until(lambda: missed)
            second = asyncio.create_task(
                other.ask(lambda number: TransferLeadershipRequest(number, to))
            )
            await until(lambda: len(leading.administration._pending_transfer.askers) == 2)
            expire_election_timeout(leading)
            await asyncio.gather(first, second)
        assert members.running[to].role is Role.LEADER


async def test_a_transfer_continues_from_whoever_is_elected_meanwhile(tmp_path, engine):
    async with open_in_process_cluster(tmp_path, engine=engine) as members:
        await members.start()
        leading = members.running[1]
        to, other = 2, 3
        missed = lose_invitations(members.running[to], lambda _: leading.role is Role.LEADER)
        async with members.client() as client:
            transfer = asyncio.create_task(
                client.ask(lambda number: TransferLeadershipRequest(number, to))
            )
            await until(lambda: missed)
            leading.replica.transfer_leadership(other)
            leading.wake()
            await transfer
        assert members.running[to].role is Role.LEADER
        assert members.running[other].counters.elections_won_total == 1


async def test_a_member_that_cannot_lead_is_named_and_the_group_works_on(tmp_path, monkeypatch):
    monkeypatch.setattr(administration, "_TRANSFER_TIMEOUTS", 1)
    async with open_in_process_cluster(tmp_path) as members:
        await members.start()
        leading = await members.leader()
        deaf, gone = (each for each in (1, 2, 3) if each != leading.options.peer_id)
        missed = lose_invitations(members.running[deaf], lambda _: True)
        async with members.client() as client:
            transfer = asyncio.create_task(
                client.ask(lambda number: TransferLeadershipRequest(number, deaf))
            )
            await until(lambda: missed)
            expire_election_timeout(leading)
            with pytest.raises(RequestRefused, match=f"node {deaf} did not become the leader"):
                await transfer
            await members.stop(gone)
            await until(lambda: gone not in leading.links.connected)
            with pytest.raises(RequestRefused, match=f"node {gone} is not connected"):
                await client.ask(lambda number: TransferLeadershipRequest(number, gone))
            await client.submit(put(b"k", b"after"))


async def test_a_leader_hands_over_leadership_on_graceful_shutdown(tmp_path, monkeypatch):
    async with open_in_process_cluster(tmp_path) as members:
        await members.start()
        async with members.client(2, 3) as client:
            await client.submit(put(b"k", b"v"))
            with monkeypatch.context() as standing:
                # Without time nobody notices by itself that the leader is missing.
                for each in (2, 3):
                    standing.setattr(members.running[each].replica, "tick", lambda _: None)
                await members.stop(1)
                await members.leader()
            assert await read(client, b"k") == b"v"
        assert (await members.leader()).counters.elections_won_total == 1


async def test_a_failed_disk_stops_the_member_and_the_others_continue(tmp_path):
    async with open_in_process_cluster(tmp_path) as members:
        await members.start()
        async with members.client() as client:
            await client.submit(put(b"k", b"v"))
            leading = await members.leader()
            failed = leading.failed

            def fail(name):
                raise StorageFailed(f"cannot sync {name}: as the test wants")

            leading.data.disk.sync = fail
            writing = asyncio.create_task(client.submit(put(b"k", b"after")))
            with pytest.raises(StorageFailed, match="as the test wants"):
                await failed
            await members.stop(1)
            await members.elect(2)
            await writing
            assert await read(client, b"k") == b"after"


async def test_a_group_elects_also_if_a_vote_takes_longer_than_a_campaign(
    tmp_path, monkeypatch, engine
):
    sync = OsDisk.sync

    def sync_late(disk, name):
        time.sleep(0.2)
        sync(disk, name)

    # Written by threads, so that time goes on for the others meanwhile.
    monkeypatch.setattr(log_write_queue, "QUICK_WRITE_BYTES", -1)
    async with open_in_process_cluster(
        tmp_path, engine=engine, timing=ClusterTimingOptions(tick_ms=4)
    ) as members:
        await members.start()
        monkeypatch.setattr(OsDisk, "sync", sync_late)
        async with members.client(timeout_s=WAIT_S) as client:
            await client.submit(put(b"k", b"v"))


async def test_a_stalled_disk_makes_another_member_lead(tmp_path):
    async with open_in_process_cluster(tmp_path, timing=ClusterTimingOptions()) as members:
        await members.start()
        async with members.client() as client:
            await client.submit(put(b"k", b"v"))
            leading = await members.leader()
            sync = leading.data.disk.sync
            held = asyncio.Event()
            loop = asyncio.get_running_loop()

            def stall(name):
                # In the loop, which all members share here, nothing may stand still.
                if threading.current_thread() is not threading.main_thread():
                    asyncio.run_coroutine_threadsafe(held.wait(), loop).result(WAIT_S)
                sync(name)

            leading.data.disk.sync = stall
            stalls = leading.counters.disk_stalls_total
            # Large enough that the writer's thread writes it.
            await client.submit(put(b"k", bytes(9000)))
            assert leading.counters.disk_stalls_total > stalls
            held.set()
            await until(lambda: leading.role is Role.FOLLOWER)
            assert await read(client, b"k") == bytes(9000)
