"""LocalKafka: cluster plans, broker configuration, the wire protocol, and checks before startup."""

from __future__ import annotations

import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from contextlib import contextmanager

import pytest

from harness.waiting import until
from onceflow.errors import ConfigError, Unreachable
from onceflow.localkafka import LocalKafka, readiness, start_detached, status, stop_detached
from onceflow.localkafka.broker import LocalBroker
from onceflow.localkafka.cluster import (
    parse_bootstrap_addresses,
    record_cluster_ports,
    resolve_cluster_directory,
)
from onceflow.localkafka.cluster_config import (
    BrokerNode,
    ClusterLayout,
    choose_cluster_layout,
    format_server_properties,
    load_cluster_layout,
    save_cluster_layout,
)
from onceflow.localkafka.readiness import (
    CoordinatorKind,
    KafkaProbeError,
    ListenerAddress,
    fetch_metadata,
    find_coordinator,
    init_producer_id,
    is_broker_responding,
    wait_for_cluster_ready,
)

PATIENCE_S = 30.0


@pytest.fixture(autouse=True)
def own_places(monkeypatch, tmp_path):
    monkeypatch.setenv("ONCEFLOW_CACHE", str(tmp_path / "cache"))
    monkeypatch.delenv("ONCEFLOW_BROKER", raising=False)
    monkeypatch.setattr(readiness, "_REQUEST_TIMEOUT_S", PATIENCE_S)


@contextmanager
def _server(*answers: bytes):
    """A server that gives each connection the next answer, whatever it asks."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()

        def serve():
            for answer in answers:
                connection, _ = listener.accept()
                with connection:
                    connection.recv(4096)
                    connection.sendall(answer)

        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield ListenerAddress(*listener.getsockname())
        thread.join(PATIENCE_S)


def _frame(body: bytes) -> bytes:
    return struct.pack(">ii", len(body) + 4, 1) + body


def _text(value: str) -> bytes:
    return struct.pack(">h", len(value)) + value.encode()


def _metadata_body(brokers: dict[int, ListenerAddress]) -> bytes:
    body = struct.pack(">ii", 0, len(brokers))
    for node, (host, port) in brokers.items():
        body += struct.pack(">i", node) + _text(host) + struct.pack(">ih", port, -1)
    return body + _text("the-cluster") + struct.pack(">ii", 1, 0)


def test_metadata_returns_the_cluster_id_and_its_live_brokers():
    brokers = {1: ListenerAddress("127.0.0.1", 7001), 2: ListenerAddress("127.0.0.1", 7002)}
    with _server(_frame(_metadata_body(brokers))) as address:
        cluster = fetch_metadata(address, PATIENCE_S)
    assert cluster.cluster_id == "the-cluster"
    assert cluster.brokers == brokers


def test_a_coordinator_lookup_returns_an_address_or_reports_the_error_code():
    found = struct.pack(">ihhi", 0, 0, -1, 3) + _text("127.0.0.1") + struct.pack(">i", 7003)
    absent = struct.pack(">ihhi", 0, 15, -1, -1) + _text("") + struct.pack(">i", -1)
    with _server(_frame(found), _frame(absent)) as address:
        kind = CoordinatorKind.TRANSACTION
        assert find_coordinator(address, kind, "x", PATIENCE_S) == ListenerAddress(
            "127.0.0.1", 7003
        )
        with pytest.raises(KafkaProbeError, match="error code 15"):
            find_coordinator(address, kind, "x", PATIENCE_S)


def test_a_producer_id_that_is_rejected_is_an_error():
    with (
        _server(_frame(struct.pack(">ihqh", 0, 16, -1, -1))) as address,
        pytest.raises(KafkaProbeError, match="error code 16"),
    ):
        init_producer_id(address, "x", PATIENCE_S)


@pytest.mark.parametrize("answer", [b"HTTP/1.1 400 Bad Request", _frame(b"\0\0"), b"\0\0\0\0"])
def test_a_port_that_is_not_kafka_raises_a_protocol_error(answer):
    with _server(answer) as address, pytest.raises(KafkaProbeError):
        fetch_metadata(address, PATIENCE_S)


def test_a_closed_port_is_unreachable():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        port = unused.getsockname()[1]
    assert not is_broker_responding(ListenerAddress("127.0.0.1", port))


def test_waiting_ends_immediately_if_the_check_fails_and_otherwise_times_out():
    def dead():
        raise Unreachable("the broker ended")

    nowhere = [ListenerAddress("127.0.0.1", 1)]
    with pytest.raises(Unreachable, match="ended"):
        wait_for_cluster_ready(nowhere, 60.0, dead)
    with pytest.raises(TimeoutError):
        wait_for_cluster_ready(nowhere, 0.2, lambda: None)


def _settings(count: int) -> dict[str, str]:
    nodes = [BrokerNode(index + 1, 7000 + index, 8000 + index) for index in range(count)]
    text = format_server_properties(nodes[0], nodes, "/data", {"num.partitions": "9"})
    return dict(line.split("=", 1) for line in text.splitlines())


def test_internal_topics_are_replicated_as_far_as_the_cluster_allows():
    for count, in_sync in ((1, "1"), (3, "2")):
        settings = _settings(count)
        assert settings["transaction.state.log.replication.factor"] == str(count)
        assert settings["offsets.topic.replication.factor"] == str(count)
        assert settings["transaction.state.log.min.isr"] == in_sync
        assert settings["controller.quorum.voters"].count("@") == count


def test_a_local_broker_leaves_retention_and_timestamp_limits_alone():
    settings = _settings(1)
    assert not [
        name
        for name in settings | choose_cluster_layout(None, 1, 0).settings
        if "retention" in name
    ]
    assert settings["auto.create.topics.enable"] == "false"
    assert not [name for name in settings if "timestamp" in name]
    assert settings["num.partitions"] == "9", "what the caller sets wins"


def test_a_directory_that_was_filled_under_unlimited_retention_keeps_it(tmp_path):
    nodes = '[{"node": 1, "port": 7101, "controller_port": 8101}]'
    (tmp_path / "cluster.json").write_text(f'{{"cluster_id": "k", "nodes": {nodes}}}')
    for _ in range(2):
        plan = choose_cluster_layout(load_cluster_layout(tmp_path), 1, 0)
        assert plan.settings == {"log.retention.ms": "-1"}
        save_cluster_layout(tmp_path, plan)


def test_a_plan_keeps_its_ports_and_its_cluster_over_restarts(tmp_path):
    first = choose_cluster_layout(None, 3, 0)
    assert len({port for n in first.nodes for port in (n.port, n.controller_port)}) == 6
    save_cluster_layout(tmp_path, first)
    assert load_cluster_layout(tmp_path) == first
    assert choose_cluster_layout(load_cluster_layout(tmp_path), 3, 0) == first


def test_a_plan_takes_other_ports_when_the_old_ones_are_in_use_but_never_explicit_ones():
    first = choose_cluster_layout(None, 1, 0)
    with socket.socket() as server:
        server.bind(("127.0.0.1", first.nodes[0].port))
        server.listen()
        second = choose_cluster_layout(first, 1, 0)
        assert second.nodes[0].port != first.nodes[0].port
        assert second.cluster_id == first.cluster_id
        with pytest.raises(ConfigError, match=str(first.nodes[0].port)):
            choose_cluster_layout(None, 1, first.nodes[0].port)


def test_a_directory_keeps_its_number_of_brokers():
    with pytest.raises(ConfigError, match="broker count of 1, not 3"):
        choose_cluster_layout(choose_cluster_layout(None, 1, 0), 3, 0)
    with pytest.raises(ConfigError, match="1 or 3 brokers"):
        LocalKafka(brokers=2)


def test_a_file_that_is_not_ours_is_rejected(tmp_path):
    (tmp_path / "cluster.json").write_text('{"nodes": 3}')
    with pytest.raises(ConfigError, match="does not describe a local Kafka"):
        load_cluster_layout(tmp_path)
    with pytest.raises(ConfigError):
        status(tmp_path)


def test_the_port_alone_finds_the_cluster_that_was_started_there(tmp_path, monkeypatch):
    place = tmp_path / "place"
    place.mkdir()
    save_cluster_layout(place, ClusterLayout("k", (BrokerNode(1, 7101, 8101),)))
    record_cluster_ports(place)
    assert resolve_cluster_directory(None, 7101) == place
    assert resolve_cluster_directory(tmp_path, 7101) == tmp_path, "an explicit directory wins"
    save_cluster_layout(place, ClusterLayout("k", (BrokerNode(1, 7102, 8101),)))
    assert resolve_cluster_directory(None, 7101) != place, "the cluster has moved to another port"


@contextmanager
def _running_on(place, port):
    """A process that bears the marks of a broker in ``place``."""
    place.mkdir()
    save_cluster_layout(place, ClusterLayout("k", (BrokerNode(1, port, port + 1000),)))
    record_cluster_ports(place)
    broker = LocalBroker(BrokerNode(1, port, port + 1000), place)
    broker.configure("")
    marks = str(broker.directory / "server.properties")
    process = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)", marks])
    (broker.directory / "pid").write_text(str(process.pid))
    try:
        until(lambda: broker.read_pid() == process.pid)  # its command line comes after its start
        yield process
    finally:
        process.kill()
        process.wait()


def test_stop_without_a_port_means_the_only_kafka_that_runs(tmp_path):
    assert not stop_detached()
    with _running_on(tmp_path / "a", 7101) as first, _running_on(tmp_path / "b", 7102) as second:
        with pytest.raises(ConfigError, match="on ports 7101, 7102"):
            stop_detached()
        assert stop_detached(port=7102)
        assert second.wait(PATIENCE_S) == -signal.SIGTERM
        assert first.poll() is None
        assert status().directory == str(tmp_path / "a")
        assert stop_detached()
        assert first.wait(PATIENCE_S) == -signal.SIGTERM


def test_a_process_that_reuses_the_pid_of_a_dead_broker_is_not_mistaken_for_it(tmp_path):
    broker = LocalBroker(BrokerNode(1, 7001, 8001), tmp_path)
    broker.directory.mkdir()
    bystander = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(60)"])
    try:
        (broker.directory / "pid").write_text(str(bystander.pid))
        assert broker.read_pid() is None
        broker.terminate()
        time.sleep(0.1)
        assert bystander.poll() is None
    finally:
        bystander.kill()
        bystander.wait()


def test_a_cluster_that_is_not_started_reports_it():
    cluster = LocalKafka()
    with pytest.raises(ConfigError, match="not started"):
        _ = cluster.bootstrap
    with pytest.raises(ConfigError, match="no broker 1"):
        cluster.kill()
    cluster.stop()


def test_with_onceflow_broker_set_nothing_is_started_and_nothing_is_killed(monkeypatch):
    body = _frame(_metadata_body({1: ListenerAddress("127.0.0.1", 7001)}))
    with _server(body, body, body) as address:
        monkeypatch.setenv("ONCEFLOW_BROKER", f"127.0.0.1:{address.port}")
        with LocalKafka() as cluster:
            assert cluster.bootstrap == f"127.0.0.1:{address.port}"
            assert not cluster.owned
            with pytest.raises(ConfigError, match="external"):
                cluster.kill()
        assert start_detached().running
        with pytest.raises(ConfigError, match="ONCEFLOW_BROKER"):
            stop_detached()
    assert not status().running
    with pytest.raises(Unreachable, match="Kafka is unreachable"):
        LocalKafka().start()


def test_onceflow_broker_must_be_addresses(monkeypatch):
    assert parse_bootstrap_addresses("a:1, b:2") == [
        ListenerAddress("a", 1),
        ListenerAddress("b", 2),
    ]
    for wrong in ("a", "a:b", ":1", "a:1,"):
        with pytest.raises(ConfigError, match="host:port"):
            parse_bootstrap_addresses(wrong)
