"""A replicated group of processes on loopback, to be killed and started again."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

from harness.consensus.in_process_cluster import CLUSTER
from onceflow.localkafka.cluster_config import find_free_ports
from onceflow_consensus.client import ClientOptions, GroupClient
from onceflow_consensus.transport.addresses import Address

PROGRAM = Path(__file__).with_name("member.py")


class ProcessGroup:
    """Members numbered from one; ``close`` kills what still runs."""

    def __init__(self, directory: Path, size: int = 3, *, engine: str = "raft") -> None:
        self.directory = directory
        self.ports = find_free_ports(2 * size)
        self.engine = engine
        self.processes: dict[int, subprocess.Popen] = {}

    def start(self, *peer_ids: int) -> None:
        """Start members; return when all of them listen."""
        for peer_id in peer_ids:
            arguments = {
                "cluster": CLUSTER,
                "peer_id": peer_id,
                "directory": str(self.directory / str(peer_id)),
                "ports": self.ports,
                "engine": self.engine,
            }
            self.processes[peer_id] = subprocess.Popen(
                [sys.executable, str(PROGRAM), json.dumps(arguments)],
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                cwd=Path(__file__).parents[1],
                env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[1])},
            )
        for peer_id in peer_ids:
            line = self.processes[peer_id].stdout.readline()
            assert line == b"serving\n", self.processes[peer_id].stderr.read().decode()

    def kill(self, peer_id: int) -> None:
        """Kill a member as a crash does."""
        process = self.processes.pop(peer_id)
        process.kill()
        process.wait()
        process.stdout.close()
        process.stderr.close()

    def close(self) -> None:
        for peer_id in [*self.processes]:
            self.kill(peer_id)

    def addresses(self, *peer_ids: int) -> list[Address]:
        """Clients' addresses of members, of all founders if none are named."""
        chosen = peer_ids or range(1, len(self.ports) // 2 + 1)
        return [Address("127.0.0.1", self.ports[2 * peer_id - 1]) for peer_id in chosen]

    def client(self, *peer_ids: int, **options) -> GroupClient:
        """A client, to be entered; it knows all founders or those that are named."""
        return GroupClient(
            ClientOptions(CLUSTER, self.addresses(*peer_ids), **{"timeout_s": 60.0, **options})
        )
