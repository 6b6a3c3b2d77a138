"""What a worker and its coordinator offer to other users, under default settings."""

from __future__ import annotations

import http.client
import os
import socket
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from harness.databases.server_process import list_process_tree
from harness.waiting import until
from onceflow.http.server import HttpDataSources, HttpServer, ListenAddress
from onceflow.observe.health import WorkerHealth
from onceflow_consensus.transport.codec import (
    PROTOCOL_VERSION,
    ConnectionPurpose,
    HandshakeRequest,
    encode_message,
)
from onceflow_consensus.transport.connection import encode_frame

pytestmark = pytest.mark.kafka

SOURCE = """
import onceflow

app = onceflow.App({name!r}, broker="onceflow://{broker}", topic_partitions=1)
cards = app.Table("cards", default=str)
orders = app.topic({name!r}, key_type=str, value_type=str, value_serializer="raw")

@app.agent(orders, sink=[onceflow.sinks.Files("archive")])
async def add(stream):
    async for key, card in stream.items():
        if key == "private-bad":
            raise ValueError(f"private-text {{key}} {{card}}")
        cards[key] = card
        yield {{"card": card}}
"""


def list_routes():
    server = HttpServer(ListenAddress(), HttpDataSources(None, WorkerHealth(), None))
    resources = server._runner.app.router.resources()
    return [each.canonical.format(table="cards", key="private-key") for each in resources]


def list_addresses(pid):
    """Return the TCP addresses on which a process listens; an IPv6 host stays hexadecimal."""
    own = set()
    for each in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            own.add(str(each.readlink()))
    found = []
    for table in Path(f"/proc/{pid}/net").glob("tcp*"):
        for row in map(str.split, table.read_text().splitlines()[1:]):
            if row[3] == "0A" and f"socket:[{row[9]}]" in own:
                host, port = row[1].split(":")
                if table.name == "tcp":
                    host = socket.inet_ntoa(int(host, 16).to_bytes(4, sys.byteorder))
                found.append((host, int(port, 16)))
    return found


def get(address, path):
    with closing(http.client.HTTPConnection(*address, timeout=600)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()


def greet(address, purpose):
    """Return the coordinator's response to a handshake without a token."""
    hello = HandshakeRequest(PROTOCOL_VERSION, purpose, "onceflow")
    with socket.create_connection(address, timeout=600) as connection:
        connection.sendall(encode_frame(encode_message(hello)))
        return connection.makefile("rb").read()


def test_no_server_shows_a_key_a_value_or_an_error_without_a_token(kafka, unique, tmp_path):
    name, settings = unique("open"), {"bootstrap.servers": kafka.bootstrap}
    (tmp_path / "shop.py").write_text(SOURCE.format(name=name, broker=kafka.bootstrap))
    admin, producer = AdminClient(settings), Producer(settings)
    admin.create_topics([NewTopic(name, 1)])[name].result()
    for key in ("private-key", "private-bad"):
        producer.produce(name, "private-value", key)
    assert not producer.flush(600)
    environ = {key: value for key, value in os.environ.items() if not key.startswith("ONCEFLOW_")}
    command = [Path(sys.executable).with_name("onceflow"), "worker", "shop:app"]
    with subprocess.Popen(command, cwd=tmp_path, env=environ) as started:
        try:
            worker = started.pid
            until(lambda: [*tmp_path.rglob("address")] and list_addresses(worker))
            status = list_addresses(worker)[0]
            until(lambda: "ValueError" in get(status, "/status.json")[1])
            [coordinator] = [
                each
                for each in list_process_tree(worker)
                if each != worker and list_addresses(each)
            ]
            addresses = [*list_addresses(worker), *list_addresses(coordinator)]
            answers = {path: get(status, path) for path in list_routes()}
            refusals = b"".join(
                greet(address, purpose)
                for address in list_addresses(coordinator)
                for purpose in (ConnectionPurpose.CLIENT, ConnectionPurpose.MESSAGES)
            )
        finally:
            started.terminate()
    assert [host for host, _ in addresses] == ["127.0.0.1"] * 3  # status, clients and peers
    assert {path for path, (code, _) in answers.items() if code not in (401, 404)} == {
        "/",
        "/status.json",
        "/metrics",
        "/health/live",
        "/health/ready",
        "/health/active",
    }
    assert [path for path, (_, body) in answers.items() if "private-" in body] == []
    assert b"the token is missing" in refusals
    assert b"accepts no peers" in refusals
