"""TLS access control, and a node's resistance to damaged or hostile input."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from dataclasses import replace

import pytest

from harness.awaiting import until
from harness.consensus.in_process_cluster import CLUSTER, open_in_process_cluster, put, read
from harness.programs.certificates import CertificateAuthority
from onceflow_consensus.errors import GroupUnreachable, InvalidOptions, RequestRefused
from onceflow_consensus.limits import (
    MAX_FRAME_BYTES,
    MAX_GREETING_BYTES,
    MAX_OUTSTANDING_COMMANDS,
)
from onceflow_consensus.server import ServerOptions, listener
from onceflow_consensus.transport.addresses import (
    Address,
    MemberAddresses,
    TlsFiles,
    create_client_tls_context,
)
from onceflow_consensus.transport.codec import (
    ConnectionPurpose,
    HandshakeAccepted,
    HandshakeRequest,
    RefusalReason,
    decode_node_response,
    encode_message,
)
from onceflow_consensus.transport.connection import FrameReader, encode_frame


@pytest.fixture
def peers(tmp_path):
    return CertificateAuthority(tmp_path, "peers")


@pytest.fixture
def clients(tmp_path):
    return CertificateAuthority(tmp_path, "clients")


async def test_nodes_and_clients_communicate_over_tls(tmp_path, peers, clients):
    files = {"peer_tls": peers.files("member"), "client_tls": clients.files("member")}
    async with open_in_process_cluster(tmp_path, **files) as members:
        await members.start()
        async with members.client(tls=clients.files("user")) as client:
            await client.submit(put(b"k", b"v"))
            assert await read(client, b"k") == b"v"


async def test_a_client_without_a_certificate_from_the_ca_is_rejected(tmp_path, peers, clients):
    files = {"client_tls": clients.files("member")}
    async with open_in_process_cluster(tmp_path, 1, **files) as members:
        await members.start()
        wrong = peers.files("user", trusts=clients)
        for how in ({}, {"tls": wrong}):
            async with members.client(timeout_s=0.5, **how) as client:
                with pytest.raises(GroupUnreachable):
                    await client.submit(put(b"k", b"v"))
        assert members.running[1].counters.commands_total == 0


async def connected(port, *bodies):
    """Return what reads the answers to frames that are sent over a new connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"".join(map(encode_frame, bodies)))
    return reader, writer


async def answer_of(reader):
    while data := await reader.read(MAX_GREETING_BYTES):
        return decode_node_response(FrameReader(MAX_FRAME_BYTES).feed(data)[0])
    return None


async def test_a_failed_handshake_is_not_counted_as_a_connection(tmp_path, clients):
    async with open_in_process_cluster(tmp_path, 1, client_tls=clients.files("member")) as members:
        await members.start()
        gate = members.running[1].client_listener
        for _ in range(3):
            reader, writer = await connected(gate.port, bytes(100))
            with suppress(ConnectionError):
                await reader.read()
            writer.close()
        assert not gate.links


async def test_clients_beyond_the_limit_are_rejected_until_one_leaves(tmp_path, monkeypatch):
    monkeypatch.setattr(listener.limits, "MAX_CLIENTS", 1)
    hello = encode_message(HandshakeRequest(1, ConnectionPurpose.CLIENT, CLUSTER))
    async with open_in_process_cluster(tmp_path, 1) as members:
        await members.start()
        gate = members.running[1].client_listener
        first, writer = await connected(gate.port, hello)
        assert isinstance(await answer_of(first), HandshakeAccepted)
        second, refused = await connected(gate.port, hello)
        assert (await answer_of(second)).refusal is RefusalReason.OVERLOADED
        refused.close()
        writer.close()
        await until(lambda: gate.client_count == 0)
        third, writer = await connected(gate.port, hello)
        assert isinstance(await answer_of(third), HandshakeAccepted)
        writer.close()


async def test_at_the_limit_the_oldest_idle_connection_is_closed_or_else_the_new_one(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(listener.limits, "MAX_CONNECTIONS", 2)
    hello = encode_message(HandshakeRequest(1, ConnectionPurpose.CLIENT, CLUSTER))
    async with open_in_process_cluster(tmp_path, 1) as members:
        await members.start()
        member = members.running[1]
        gate = member.client_listener
        silent = [await connected(gate.port) for _ in range(2)]
        await until(lambda: len(gate.links) == 2)
        clients = [await connected(gate.port, hello) for _ in range(2)]
        for reader, _ in clients:
            assert isinstance(await answer_of(reader), HandshakeAccepted)
        late = await connected(gate.port, hello)
        for reader, writer in (*silent, late):
            with suppress(ConnectionError):
                assert await reader.read() == b""
            writer.close()
        assert member.counters.connections_refused_total == 3
        assert gate.client_count == 2
        for _, writer in clients:
            writer.close()
        await until(lambda: not gate.links)
        async with members.client() as client:
            await client.submit(put(b"k", b"v"))


async def test_the_size_of_a_greeting_is_limited(tmp_path):
    async with open_in_process_cluster(tmp_path, 1) as members:
        await members.start()
        for token in ("x" * MAX_GREETING_BYTES, "wrong"):
            hello = encode_message(
                HandshakeRequest(1, ConnectionPurpose.CLIENT, CLUSTER, token=token)
            )
            reader, writer = await connected(members.running[1].client_listener.port, hello)
            answer = await answer_of(reader)
            assert (answer is None) == (len(hello) > MAX_GREETING_BYTES)
            writer.close()


async def test_a_member_without_the_peers_certificate_takes_no_part(tmp_path, peers, clients):
    async with open_in_process_cluster(tmp_path, peer_tls=peers.files("member")) as members:
        await members.start(1, 2)
        await members.elect(1)
        await members.start(3, peer_tls=clients.files("member", trusts=peers))
        async with members.client(1, 2) as client:
            await client.submit(put(b"k", b"v"))
        stranger = members.running[3]
        await until(lambda: stranger.links.get_connect_error(1))
        assert stranger.data.applied_index == 1


def test_unusable_tls_files_are_reported(tmp_path):
    missing = TlsFiles(tmp_path / "a", tmp_path / "b", tmp_path / "c")
    with pytest.raises(InvalidOptions, match="cannot be used"):
        create_client_tls_context(missing)


def test_options_that_cannot_work_are_rejected(tmp_path):
    here = MemberAddresses(Address("h", 1), Address("h", 2))
    good = ServerOptions(1, "group", tmp_path, here, {1: here})
    with pytest.raises(InvalidOptions, match="give the cluster a name"):
        replace(good, cluster_id="")
    with pytest.raises(InvalidOptions, match="is not among the initial members"):
        replace(good, peer_id=2)
    assert "secret" not in repr(replace(good, client_token="secret"))


@pytest.mark.parametrize(
    "purpose", [ConnectionPurpose.MESSAGES, ConnectionPurpose.SNAPSHOT, ConnectionPurpose.CLIENT]
)
async def test_garbage_closes_the_connection_and_nothing_else(tmp_path, purpose):
    chance = random.Random(int(purpose))
    async with open_in_process_cluster(tmp_path, 1) as members:
        await members.start()
        member = members.running[1]
        to_clients = purpose is ConnectionPurpose.CLIENT
        port = (member.client_listener if to_clients else member.peer_listener).port
        hello = HandshakeRequest(1, purpose, member.options.cluster_id, "raft", 2, 1)
        junk = [
            b"GET / HTTP/1.1\r\n\r\n",
            encode_frame(chance.randbytes(200)),
            (MAX_FRAME_BYTES + 1).to_bytes(4, "little") + bytes(4),
            encode_frame(encode_message(hello)) + encode_frame(chance.randbytes(200)),
            encode_frame(encode_message(hello)) + chance.randbytes(64),
        ]
        for each in junk:
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(each)
            while await reader.read(1000):
                pass
            writer.close()
        async with members.client() as client:
            await client.submit(put(b"k", b"v"))
        assert not member.failed.done()


async def test_commands_beyond_the_limit_of_a_connection_are_resent(tmp_path):
    async with open_in_process_cluster(tmp_path, 1) as members:
        await members.start()
        async with members.client() as client:
            calls = [client.submit(put(b"%d" % n, b"v")) for n in range(MAX_OUTSTANDING_COMMANDS)]
            await asyncio.gather(*calls)
            assert await read(client, b"%d" % (MAX_OUTSTANDING_COMMANDS - 1)) == b"v"


async def test_a_peers_address_is_not_for_clients(tmp_path):
    async with open_in_process_cluster(tmp_path, 1) as members:
        await members.start()
        addresses = members.addresses[1]
        members.addresses[1] = replace(addresses, client=addresses.peer)
        async with members.client() as client:
            with pytest.raises(RequestRefused, match="BAD_REQUEST"):
                await client.submit(put(b"k", b"v"))
