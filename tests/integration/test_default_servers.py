"""What onceflow's servers offer to other users, under default settings."""

from __future__ import annotations

import http.client
import ipaddress
import os
import socket
import struct
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from harness.databases.server_process import list_process_tree
from harness.kafka.cluster import EXTERNAL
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

VIEW = """
@app.page("/failing/")
async def failing(web, request):
    raise ValueError("private-text")
"""

ONCEFLOW = Path(sys.executable).with_name("onceflow")

STATUS_ROUTES = {"/", "/status.json", "/metrics", "/health/live", "/health/ready"}

FAUST_ROUTES = (
    *("/", "/assignment/", "/graph/", "/router/", "/router/cards/", "/router/cards/private-key/"),
    *("/table/", "/table/cards/", "/table/cards/private-key/"),
)


def list_routes():
    server = HttpServer(ListenAddress(), HttpDataSources(None, WorkerHealth(), None))
    resources = server._runner.app.router.resources()
    return [each.canonical.format(table="cards", key="private-key") for each in resources]


def list_addresses(pid):
    """Return the TCP addresses on which a process listens."""
    own = set()
    found = []
    with suppress(FileNotFoundError, ProcessLookupError):  # The process has ended.
        for each in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(FileNotFoundError):
                own.add(str(each.readlink()))
        for table in Path(f"/proc/{pid}/net").glob("tcp*"):
            for row in map(str.split, table.read_text().splitlines()[1:]):
                if row[3] == "0A" and f"socket:[{row[9]}]" in own:
                    host, port = row[1].split(":")
                    found.append((parse_host(host), int(port, 16)))
    return found


def parse_host(digits):
    """Read a host of /proc/net, which consists of 32-bit words in the machine's byte order."""
    words = struct.iter_unpack(">I", bytes.fromhex(digits))
    host = ipaddress.ip_address(b"".join(struct.pack("=I", *each) for each in words))
    return str(getattr(host, "ipv4_mapped", None) or host)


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


def find_listeners(pid):
    """Return the listening addresses of each process in a tree that has any."""
    return [found for each in list_process_tree(pid) if (found := list_addresses(each))]


def find_open_routes(address, paths):
    """Return the paths that answer without a token. No response may show a record's contents."""
    answers = {path: get(address, path) for path in paths}
    assert [path for path, (_, body) in answers.items() if "private-" in body] == []
    return {path for path, (code, _) in answers.items() if code not in (401, 404)}


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a command with default settings, and returns its pid."""
    environ = {key: value for key, value in os.environ.items() if not key.startswith("ONCEFLOW_")}
    with ExitStack() as running:

        def start(*arguments, **variables):
            command = [ONCEFLOW, *arguments]
            process = subprocess.Popen(command, cwd=tmp_path, env=environ | variables)
            running.enter_context(process)
            running.callback(process.terminate)
            return process.pid

        yield start


@pytest.fixture
def shop(kafka, unique, tmp_path):
    """The file of an application whose input has a good and a bad record."""
    name, settings = unique("open"), {"bootstrap.servers": kafka.bootstrap}
    file = tmp_path / "shop.py"
    file.write_text(SOURCE.format(name=name, broker=kafka.bootstrap))
    admin, producer = AdminClient(settings), Producer(settings)
    admin.create_topics([NewTopic(name, 1)])[name].result()
    for key in ("private-key", "private-bad"):
        producer.produce(name, "private-value", key)
    assert not producer.flush(600)
    return file


@pytest.mark.usefixtures("shop")
def test_no_server_shows_a_key_a_value_or_an_error_without_a_token(start):
    worker = start("worker", "shop:app")
    until(lambda: [*map(len, find_listeners(worker))] == [1, 2])
    [status], coordinator = find_listeners(worker)
    until(lambda: "ValueError" in get(status, "/status.json")[1])
    assert find_listeners(worker) == [[status], coordinator]
    assert {host for host, _ in (status, *coordinator)} == {"127.0.0.1"}
    assert find_open_routes(status, list_routes()) == STATUS_ROUTES | {"/health/active"}
    refusals = b"".join(
        greet(address, purpose)
        for address in coordinator
        for purpose in (ConnectionPurpose.CLIENT, ConnectionPurpose.MESSAGES)
    )
    assert b"the token is missing" in refusals
    assert b"accepts no peers" in refusals


def test_nor_do_a_coordinator_node_a_supervisor_and_the_server_of_views(start, shop, tmp_path):
    shop.write_text(shop.read_text() + VIEW)
    node = start("meta", "serve", "--dir", "meta")
    until(lambda: len(list_addresses(node)) == 3)
    peers, clients, node_status = sorted(list_addresses(node))
    assert (peers, clients) == (("127.0.0.1", 7400), ("127.0.0.1", 7401))
    supervisor = start("worker", "shop:app", "--processes=2", ONCEFLOW_COORDINATOR="127.0.0.1:7401")
    until(lambda: [*map(len, find_listeners(supervisor))] == [2, 2])
    views, statuses = zip(*map(sorted, find_listeners(supervisor)), strict=True)
    until(lambda: any("ValueError" in get(each, "/status.json")[1] for each in statuses))
    until(lambda: [*tmp_path.glob("archive/**/*.json*")])

    assert list_addresses(supervisor) == []
    assert {host for host, _ in (node_status, *views, *statuses)} == {"127.0.0.1"}
    assert find_open_routes(node_status, list_routes()) == STATUS_ROUTES
    for address in statuses:
        assert find_open_routes(address, list_routes()) == STATUS_ROUTES | {"/health/active"}
    for address in views:
        assert find_open_routes(address, (*FAUST_ROUTES, "/failing/")) == {"/", "/failing/"}
    # On loopback, a node needs no token. A backup has everything that a client can read.
    subprocess.run([ONCEFLOW, "meta", "backup", tmp_path / "backup"], check=True)
    assert b"open" in (tmp_path / "backup").read_bytes()
    assert b"private-" not in (tmp_path / "backup").read_bytes()


@pytest.mark.skipif(bool(EXTERNAL), reason="the broker is not the one of 'onceflow kafka start'")
def test_the_local_broker_listens_only_on_loopback(kafka):
    hosts = [host for host, _ in list_addresses(kafka.pid())]
    assert hosts == ["127.0.0.1"] * 2  # clients and the controller
