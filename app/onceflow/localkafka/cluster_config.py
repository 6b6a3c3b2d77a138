"""The plan that a cluster's directory keeps, and the configuration and ports of each broker.

A directory keeps its number of brokers for ever, and its ports as long as they are free, so that
clients find the cluster again after a restart. Every setting of ``server.properties`` that differs
from Kafka's default has its reason here.

Ports are taken from below the range that the system gives to outgoing connections. From within it a
broker that is down for a moment could lose its port to any client; on one machine even to its own
client, whose attempt to connect may be given that very port and so connect to itself.
"""

from __future__ import annotations

import base64
import fcntl
import functools
import os
import random
import socket
import tempfile
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import orjson

from onceflow.errors import ConfigError, Unreachable

PORT_FIRST = 15_000
PORT_LAST = 32_000
"""Linux gives out 32768-60999 and macOS 49152-65535 to outgoing connections by default."""

_ATTEMPTS = 500
"""Tries to find a free port; only a machine with nearly all of them in use needs more than ten."""


def is_free(port: int, host: str = "127.0.0.1") -> bool:
    """Whether a server could listen on ``port`` of this machine's ``host`` at this moment."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        # As Java does; without this a port that was in use a minute ago looks taken.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError:
            return False
    return True


@functools.cache
def _reservations() -> int:
    """A file whose byte n is locked by the process that chose port n, until that process ends."""
    path = Path(tempfile.gettempdir()) / f"onceflow-ports-{os.getuid()}"
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)


def _reserve(port: int) -> bool:
    """Keep other processes from choosing ``port`` before a server listens there."""
    try:
        fcntl.lockf(_reservations(), fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
    except BlockingIOError:
        return False
    return True


def free_ports(count: int, avoid: frozenset[int] = frozenset()) -> list[int]:
    """Choose ``count`` different free ports, none of ``avoid``."""
    # The system's generator: processes that were forked from one must not choose alike.
    source = random.SystemRandom()
    found: list[int] = []
    for _ in range(_ATTEMPTS):
        if len(found) == count:
            return found
        port = source.randint(PORT_FIRST, PORT_LAST)
        if port not in avoid and port not in found and is_free(port) and _reserve(port):
            found.append(port)
    raise Unreachable(
        f"Not enough free TCP ports between {PORT_FIRST} and {PORT_LAST} ({count} needed). "
        "Nothing was started. Stop some servers on this machine, then start again."
    )


def require_free(port: int, hint: str) -> None:
    """Check that an explicitly requested port is free."""
    if not 0 < port < 2**16:
        raise ConfigError(f"{port} is not a TCP port. Choose one from 1 to 65535, {hint}.")
    if not is_free(port):
        raise ConfigError(
            f"Port {port} on 127.0.0.1 is in use, or this user may not bind it. No broker was "
            f"started. Stop the process that uses it, choose another port, {hint}."
        )


@dataclass(frozen=True, slots=True)
class Node:
    """One broker of a cluster, which is a controller at the same time.

    Fields: Kafka's node id (from 1), the clients' port, the controllers' port; of 127.0.0.1.
    """

    node: int
    port: int
    controller_port: int


def server_properties(
    node: Node, nodes: Sequence[Node], data: Path, overrides: Mapping[str, str]
) -> str:
    """Write the configuration of ``node`` in the cluster ``nodes``, with its files in ``data``."""
    settings = {**_identity(node, nodes, data), **_behaviour(len(nodes)), **overrides}
    return "".join(f"{name}={value}\n" for name, value in settings.items())


def _identity(node: Node, nodes: Sequence[Node], data: Path) -> dict[str, str]:
    voters = ",".join(f"{each.node}@127.0.0.1:{each.controller_port}" for each in nodes)
    clients = f"PLAINTEXT://127.0.0.1:{node.port}"
    return {
        "process.roles": "broker,controller",
        "node.id": str(node.node),
        "controller.quorum.voters": voters,
        "listeners": f"{clients},CONTROLLER://127.0.0.1:{node.controller_port}",
        "advertised.listeners": clients,
        "controller.listener.names": "CONTROLLER",
        "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT",
        "log.dirs": str(data),
    }


def _behaviour(brokers: int) -> dict[str, str]:
    in_sync_min = str(min(2, brokers))
    replicas = str(brokers)
    return {
        # Replicated as far as the cluster allows; Kafka's defaults want three brokers.
        "default.replication.factor": replicas,
        "min.insync.replicas": in_sync_min,
        "offsets.topic.replication.factor": replicas,
        "transaction.state.log.replication.factor": replicas,
        "transaction.state.log.min.isr": in_sync_min,
        "share.coordinator.state.topic.replication.factor": replicas,
        "share.coordinator.state.topic.min.isr": in_sync_min,
        # Kafka creates fifty by default, which takes seconds and as many open files.
        "offsets.topic.num.partitions": "4",
        "transaction.state.log.num.partitions": "4",
        "share.coordinator.state.topic.num.partitions": "4",
        "num.partitions": "4",
        # A topic that appears by being named hides a spelling error and has the wrong partitions.
        "auto.create.topics.enable": "false",
        # Three seconds of waiting for more members, at every first join of a group.
        "group.initial.rebalance.delay.ms": "0",
        # Clients of the classic protocol may ask for short sessions, for quick fault tests.
        "group.min.session.timeout.ms": "1000",
        # With KIP-848 the broker decides alone: sessions as short as onceflow's classic default.
        "group.consumer.session.timeout.ms": "10000",
        "group.consumer.min.session.timeout.ms": "1000",
        "group.consumer.heartbeat.interval.ms": "1000",
        "group.consumer.min.heartbeat.interval.ms": "500",
        # A broker that was suspended for longer than its session is out of the cluster until its
        # next heartbeat, two seconds by default, and a single broker serves no client meanwhile.
        # Three brokers keep all of Kafka's defaults for failover.
        **({"broker.heartbeat.interval.ms": "500"} if brokers == 1 else {}),
        # 128 MB of heap by default, which a heap of 512 MB cannot spare.
        "log.cleaner.dedupe.buffer.size": str(32 << 20),
    }


_FILE = "cluster.json"


@dataclass(frozen=True, slots=True)
class Plan:
    """A cluster: Kafka's id of it, and its brokers.

    Fields:
        has_default_retention: whether its topics keep records for seven days, as in production. A
            directory whose plan does not say so was filled under unlimited retention, and keeps
            that, because Kafka would delete its older records.
    """

    cluster_id: str
    nodes: tuple[Node, ...]
    has_default_retention: bool = True

    @property
    def settings(self) -> dict[str, str]:
        """The broker settings that belong to the cluster's data."""
        return {} if self.has_default_retention else {"log.retention.ms": "-1"}

    @property
    def bootstrap(self) -> str:
        """The addresses that a client is given, comma separated."""
        return ",".join(f"127.0.0.1:{node.port}" for node in self.nodes)


def load_plan(directory: Path) -> Plan | None:
    """Read the plan of ``directory``; None where no cluster was ever started in it."""
    path = directory / _FILE
    try:
        content = orjson.loads(path.read_bytes())
        nodes = tuple(
            Node(int(each["node"]), int(each["port"]), int(each["controller_port"]))
            for each in content["nodes"]
        )
        return Plan(str(content["cluster_id"]), nodes, content.get("has_default_retention") is True)
    except FileNotFoundError:
        return None
    except (orjson.JSONDecodeError, KeyError, TypeError, ValueError) as error:
        raise ConfigError(
            f"{path} does not describe a local Kafka cluster ({error!r}). No broker was started. "
            "Choose another directory, or remove this one if you do not need its data."
        ) from error


def save_plan(directory: Path, plan: Plan) -> None:
    """Write the plan of ``directory``, whole or not at all."""
    partial = directory / f"{_FILE}.part"
    partial.write_bytes(orjson.dumps(asdict(plan), option=orjson.OPT_INDENT_2))
    partial.rename(directory / _FILE)


def make_plan(previous: Plan | None, brokers: int, port: int) -> Plan:
    """Choose ports for a cluster that is about to start."""
    if previous is not None and len(previous.nodes) != brokers:
        raise ConfigError(
            f"The directory holds a cluster with a broker count of {len(previous.nodes)}, not "
            f"{brokers}. No broker was started. Choose another directory, or use the original "
            "broker count."
        )
    if port:
        ports = [port + index for index in range(brokers)]
        for each in ports:
            require_free(each, "or pass 0 to pick a free port")
    else:
        ports = _kept_or_free([node.port for node in previous.nodes] if previous else [], brokers)
    kept = [node.controller_port for node in previous.nodes] if previous else []
    controllers = _kept_or_free(kept, brokers, frozenset(ports))
    nodes = tuple(Node(index + 1, ports[index], controllers[index]) for index in range(brokers))
    return replace(previous, nodes=nodes) if previous else Plan(_new_cluster_id(), nodes)


def _kept_or_free(kept: list[int], count: int, avoid: frozenset[int] = frozenset()) -> list[int]:
    if kept and all(is_free(port) and port not in avoid for port in kept):
        return kept
    return free_ports(count, avoid)


def _new_cluster_id() -> str:
    # Kafka's own form: 16 random bytes in URL-safe base64 without padding. A leading hyphen would
    # look like an option to Kafka's storage tool, hence the letter.
    return "k" + base64.urlsafe_b64encode(uuid.uuid4().bytes).decode()[:21]
