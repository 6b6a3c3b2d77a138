"""``onceflow meta`` against real nodes: output, changes, rejections and exit codes."""

from __future__ import annotations

import asyncio
import json
import signal
from pathlib import Path

import aiohttp
import pytest

from harness.consensus.process_cluster import HOST, open_process_cluster, run_meta_command
from onceflow.cli.coordinator_requests import stream_node_responses
from onceflow.localkafka.cluster_config import find_free_ports
from onceflow_consensus.client import ClientOptions
from onceflow_consensus.errors import GroupUnreachable
from onceflow_consensus.testing.trace_judge import main as judge_traces
from onceflow_consensus.transport.addresses import Address
from onceflow_consensus.transport.codec import BackupRequest, HandshakeAccepted, encode_message
from onceflow_consensus.transport.connection import encode_frame

CERTIFICATES = Path(__file__).parents[1] / "harness" / "certificates"
STATUS_FIELDS = {"id", "role", "term", "leader", "commit_index", "applied_index", "members"}


@pytest.fixture
async def alone(tmp_path):
    """A group of one, and a way to ask it."""
    async with open_process_cluster(tmp_path, size=1) as group:
        await group.leader()
        yield lambda *arguments: run_meta_command(*arguments, f"--endpoints={group.endpoints}")


async def test_keys_are_put_compared_deleted_and_listed(alone):
    assert await alone("kv", "put", "a/x", "one") == (0, "version 1\n", "")
    assert await alone("kv", "get", "a/x") == (0, "one\n", "")
    assert await alone("kv", "cas", "a/x", "one", "two") == (0, "version 2\n", "")
    code, out, err = await alone("kv", "cas", "a/x", "one", "three")
    assert (code, out) == (1, "")
    assert "version 2" in err
    assert (await alone("kv", "cas", "a/y", "0", "new", "--by=version"))[0] == 0
    assert (await alone("kv", "cas", "a/y", "0", "new", "--by=version"))[0] == 1
    assert (await alone("kv", "get", "missing"))[0] == 1
    assert (await alone("kv", "delete", "missing"))[0] == 1
    code, out, _ = await alone("kv", "scan", "a/", "-o", "json")
    page = json.loads(out)
    assert page["keys"] == [
        {"key": "a/x", "value": "two", "version": 2},
        {"key": "a/y", "value": "new", "version": 3},
    ]
    assert await alone("kv", "scan", "a/", "--limit=1") == (
        0, "a/x\t2\ttwo\n", "there are more keys; continue with --after 'a/x'\n",
    )  # fmt: skip
    assert (await alone("kv", "scan", "a/", "--after=a/x"))[1] == "a/y\t3\tnew\n"
    assert (await alone("kv", "delete", "a/x"))[0] == 0
    assert (await alone("kv", "put", "k", "v" * 600_000))[0] == 2


async def test_reads_report_their_consistency_and_json_output_has_the_index(alone):
    _, out, _ = await alone("kv", "put", "k", "v", "-o", "json")
    written = json.loads(out)
    assert written.keys() == {"key", "done", "version", "index"}
    for options in (
        ("--consistency=linearizable",),
        ("--consistency=session", f"--min-index={written['index']}"),
        ("--consistency=stale",),
        ("--consistency=stale", "--max-age-ms=200"),
    ):
        code, out, _ = await alone("kv", "get", "k", *options, "-o", "json")
        found = json.loads(out)
        assert (code, found["value"], found["version"]) == (0, "v", 1)
        assert found["index"] >= written["index"]
    code, out, _ = await alone("kv", "get", "missing", "-o", "json")
    assert (code, json.loads(out)["value"]) == (1, None)
    code, _, err = await alone(
        "kv", "get", "k", "--consistency=session", "--min-index=1000000", "--timeout=1"
    )
    assert code == 3
    assert "a majority of the nodes" in err


async def test_status_has_the_fields_of_its_contract(alone):
    code, out, _ = await alone("status", "-o", "json")
    status = json.loads(out)
    assert code == 0
    assert status.keys() >= STATUS_FIELDS
    assert (status["id"], status["role"], status["leader"]) == (1, "leader", 1)
    assert status["applied_index"] == status["commit_index"] > 0
    assert [member["id"] for member in status["members"]] == [1]
    code, out, _ = await alone("members", "-o", "json")
    assert json.loads(out)[0]["role"] == "voter"
    assert "leader" in (await alone("status"))[1]
    assert HOST in (await alone("members"))[1]


async def test_no_response_exits_with_3_and_a_rejection_with_2(tmp_path):
    (closed,) = find_free_ports(1)
    code, out, err = await run_meta_command(
        "status", f"--endpoints={HOST}:{closed}", "--timeout=0.3"
    )
    assert (code, out) == (3, "")
    assert f"{HOST}:{closed}" in err
    token = tmp_path / "token"
    token.write_text("open sesame")
    async with open_process_cluster(tmp_path, size=1, **{"token-file": str(token)}) as group:
        at = f"--endpoints={group.endpoints}"
        code, _, err = await run_meta_command("kv", "put", "a", "b", at, f"--token-file={token}")
        assert code == 0
        code, _, err = await run_meta_command("status", at)
        assert code == 2
        assert "--token-file" in err
        code, _, err = await run_meta_command(
            "status", at, "--cluster=other", f"--token-file={token}"
        )
        assert code == 2
        assert "--cluster" in err


async def test_nodes_and_clients_use_tls_and_untrusted_clients_are_rejected(tmp_path):
    ours, strangers = CERTIFICATES / "ours", CERTIFICATES / "strangers"
    options = {"peer-tls": str(ours), "client-tls": str(ours)}
    async with open_process_cluster(tmp_path, **options) as group:
        at = f"--endpoints={group.endpoints}"
        assert (await run_meta_command("kv", "put", "a", "b", at, f"--tls={ours}"))[0] == 0
        assert await run_meta_command("kv", "get", "a", at, f"--tls={ours}") == (0, "b\n", "")
        for other in ((), (f"--tls={strangers}",)):
            assert (await run_meta_command("kv", "get", "a", at, *other, "--timeout=0.5"))[0] == 3


async def test_a_member_is_replaced_and_leadership_handed_over(tmp_path):
    async with open_process_cluster(tmp_path, size=4, founders=3) as group:
        await group.leader()
        at = f"--endpoints={group.endpoints}"
        await run_meta_command("kv", "put", "a", "b", at)
        group.start(4, "--join")
        fourth = f"4={group.addresses_of(4)}"
        code, out, err = await run_meta_command("members", "add", fourth, at)
        assert (code, err) == (0, "")
        await group.wait_equal()
        assert (await run_meta_command("members", "promote", "4", at))[0] == 0
        target = 1 if await group.leader() != 1 else 3
        said = f"node {target} is now the leader\n"
        assert await run_meta_command("transfer", str(target), at) == (0, said, "")
        code, _, err = await run_meta_command("transfer", "9", at)
        assert code == 2
        assert "not a voter" in err
        group.kill(2)
        code, _, err = await run_meta_command("transfer", "2", at)
        assert code == 1
        assert "The cluster is still working" in err
        assert (await run_meta_command("members", "remove", "2", at))[0] == 0
        # The first member that answers may be one that has not heard of it yet.
        roles = {2: "voter"}
        while 2 in roles:
            _, out, _ = await run_meta_command("members", "-o", "json", at)
            roles = {each["id"]: each["role"] for each in json.loads(out)}
        assert roles == {1: "voter", 3: "voter", 4: "voter"}
        assert await run_meta_command("kv", "get", "a", at) == (0, "b\n", "")
        code, _, err = await run_meta_command("members", "add", fourth.replace("4=", "2=", 1), at)
        assert code == 2
        assert "another id" in err


async def test_a_backup_is_restored_as_a_new_cluster(tmp_path):
    file = tmp_path / "meta.bin"
    async with open_process_cluster(tmp_path / "old", engine="paxos") as group:
        at = f"--endpoints={group.endpoints}"
        for key in ("a", "b"):
            assert (await run_meta_command("kv", "put", key, key, at))[0] == 0
        code, out, _ = await run_meta_command("backup", str(file), at, "-o", "json")
        taken = json.loads(out)
        assert (code, taken["bytes"]) == (0, file.stat().st_size)
        assert (await run_meta_command("backup", str(file), at))[0] == 2
        group.kill(1)
        group.kill(2)
        assert (await run_meta_command("backup", str(tmp_path / "no.bin"), at, "--timeout=0.5"))[
            0
        ] == 3
        assert (await run_meta_command("backup", "--stale", str(tmp_path / "stale.bin"), at))[
            0
        ] == 0
        assert not (tmp_path / "no.bin").exists()

    async with open_process_cluster(
        tmp_path / "new", cluster="new", engine="paxos", running=0
    ) as group:
        for member in group.ids:
            code, out, err = await run_meta_command("restore", str(file), *group.options_of(member))
            assert (code, err) == (0, "")
            assert f"index {taken['index']}" in out
            group.start(member)
        at = (f"--endpoints={group.endpoints}", "--cluster=new")
        assert await run_meta_command("kv", "get", "b", *at) == (0, "b\n", "")
        assert await run_meta_command("kv", "put", "c", "c", *at) == (0, "version 3\n", "")
        code, _, err = await run_meta_command("restore", str(file), *group.options_of(1))
        assert code == 2
        assert "not empty" in err


async def test_a_damaged_backup_exits_with_4_and_creates_nothing(tmp_path):
    async with open_process_cluster(tmp_path / "old", size=1) as group:
        at = (f"--endpoints={group.endpoints}",)
        assert (await run_meta_command("kv", "put", "a", "b", *at))[0] == 0
        assert (await run_meta_command("backup", str(tmp_path / "good.bin"), *at))[0] == 0
    content = bytearray((tmp_path / "good.bin").read_bytes())
    content[len(content) // 2] ^= 1
    for name, damaged in (("bad.bin", content), ("cut.bin", content[:-3])):
        (tmp_path / name).write_bytes(damaged)
        target = tmp_path / f"{name}.restored"
        code, _, err = await run_meta_command("restore", str(tmp_path / name), f"--dir={target}")
        assert code == 4
        assert "cannot be used" in err
        assert not target.exists()


async def test_a_damaged_log_and_a_directory_in_use_are_rejected(tmp_path):
    async with open_process_cluster(tmp_path, size=1) as group:
        at = (f"--endpoints={group.endpoints}",)
        for number in range(5):
            assert (await run_meta_command("kv", "put", "a", str(number), *at))[0] == 0
        again = group.start(1)
        assert await asyncio.to_thread(again.wait) == 2
        assert "another process" in group.log_of(1).read_text()
    (segment,) = (group.directory_of(1) / "log").glob("*.seg*")
    content = bytearray(segment.read_bytes())
    end = len(bytes(content).rstrip(b"\0"))
    content[end // 2] ^= 1
    segment.write_bytes(content)
    broken = group.start(1)
    assert await asyncio.to_thread(broken.wait) == 4
    assert "learner" in group.log_of(1).read_text()


async def test_a_node_serves_its_metrics_and_health(tmp_path):
    (port,) = find_free_ports(1)
    address = f"{HOST}:{port}"
    async with open_process_cluster(tmp_path, size=1, http=address) as group:
        await group.leader()
        for value in ("b", "c"):
            await run_meta_command("kv", "put", "a", value, f"--endpoints={group.endpoints}")
        taken = 0
        # A session and a write each; more if they were asked for again, which a member that stands
        # still for some seconds causes.
        while taken < 4:
            code, metrics = await fetch(f"http://{address}/metrics")
            assert code == 200
            taken = float(metrics.partition("\nonceflow_meta_commands_total ")[2].split()[0])
        assert "onceflow_meta_is_leader 1.0" in metrics
        assert "onceflow_meta_open_transactions 0.0" in metrics
        code, verdict = await fetch(f"http://{address}/health/ready")
        assert (code, json.loads(verdict)["leader"]) == (200, 1)
        assert (await fetch(f"http://{address}/health/live"))[0] == 200
        code, page = await fetch(f"http://{address}/")
        assert (code, 'id="leader">node 1<' in page) == (200, True)
        _, text = await fetch(f"http://{address}/status.json")
        document = json.loads(text)
        assert (document["kind"], document["is_ready"]) == ("member", True)
        member = document["member"]
        assert (member["role"], member["raft_leader"], member["engine"]) == ("leader", 1, "raft")
        assert member["commit_index"] >= member["applied_index"] >= 3
        assert [row["is_reachable"] for row in member["members"]] == [True]
        assert document["leader_changes"][0]["raft_leader"] == 1


async def test_an_address_beyond_this_machine_is_rejected_without_tls_and_a_token(tmp_path):
    async with open_process_cluster(tmp_path, size=1, running=0) as group:
        refused = group.start(1, "--http=0.0.0.0:0")
        assert await asyncio.to_thread(refused.wait) == 2
        said = group.log_of(1).read_text()
        assert "http_exposure=allow" in said
        assert "--http-exposure allow" in said


async def fetch(url):
    async with aiohttp.ClientSession() as session, session.get(url) as answer:
        return answer.status, await answer.text()


async def test_node_traces_pass_the_trace_checker(tmp_path, capsys):
    async with open_process_cluster(tmp_path, running=0) as group:
        traces = {member: tmp_path / f"trace-{member}.jsonl" for member in group.ids}
        for member, trace in traces.items():
            group.start(member, f"--trace={trace}")
        at = f"--endpoints={group.endpoints}"
        assert (await run_meta_command("kv", "put", "a", "b", at))[0] == 0
        victim = await group.leader()
        group.kill(victim)
        assert (await run_meta_command("kv", "put", "a", "c", at))[0] == 0
        group.start(victim, f"--trace={traces[victim]}")
        await group.wait_equal()
    names = {json.loads(line)["event"]["name"] for line in traces[victim].read_text().splitlines()}
    assert names >= {"InitState", "BecomeLeader", "BecomeFollower", "Commit"}
    assert await asyncio.to_thread(judge_traces, [str(trace) for trace in traces.values()]) == 0
    assert (await run_meta_command("serve", f"--dir={tmp_path}/d", f"--trace={tmp_path}/no/file"))[
        0
    ] == 2


async def test_a_node_shuts_down_gracefully_on_request(tmp_path):
    async with open_process_cluster(tmp_path, size=1) as group:
        await group.leader()
        process = group.processes[1]
        process.send_signal(signal.SIGTERM)
        assert await asyncio.to_thread(process.wait) == 0
        group.start(1)
        await group.leader()


async def test_a_node_that_disconnects_without_a_response_is_not_treated_as_empty():
    """A backup can then continue with the next node."""

    async def greet_and_leave(reader, writer):
        writer.write(encode_frame(encode_message(HandshakeAccepted(1, 1 << 20))))
        await reader.read(1)
        writer.close()

    server = await asyncio.start_server(greet_and_leave, "127.0.0.1", 0)
    async with server:
        address = Address(*server.sockets[0].getsockname())
        with pytest.raises(GroupUnreachable):
            await anext(
                stream_node_responses(ClientOptions("any", [address]), address, BackupRequest(1))
            )
