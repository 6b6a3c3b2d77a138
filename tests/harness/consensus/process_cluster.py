"""A cluster of ``onceflow meta serve`` processes on a network that a test can cut.

Nodes reach each other through proxies (``links``), so that any direction of any pair can fail.
Clients reach nodes directly. Each node's output goes to a file, which is printed when a test fails.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from harness.commands.command_line import run_command
from harness.consensus.links import LinkState, NodeProxy
from harness.workers.fork_server import ForkedProcess, script
from onceflow.cli.coordinator_options import CoordinatorConnectionOptions
from onceflow.localkafka.cluster_config import find_free_ports
from onceflow_consensus.client import ClientOptions, GroupClient
from onceflow_consensus.errors import GroupUnreachable
from onceflow_consensus.kv import PrefixScanQuery, Put, encode_command, encode_query
from onceflow_consensus.limits import KEPT_LOG_BYTES, MAX_VALUE_BYTES
from onceflow_consensus.transport.addresses import parse_address
from onceflow_consensus.transport.codec import QueryConsistencyLevel, StatusRequest

if TYPE_CHECKING:
    from pathlib import Path

HOST = "127.0.0.1"
READY_S = 600.0
"""For calls that require a timeout; the test's own timeout expires first."""


class ProcessCluster:
    """The nodes of a cluster by id, their processes, and the links between them."""

    def __init__(self, folder: Path, size: int, founders: int, options: dict[str, str]) -> None:
        folder.mkdir(exist_ok=True)
        self.folder = folder
        self.founders = founders
        self.options = {"http": "off"} | options
        self.ids = list(range(1, size + 1))
        ports = find_free_ports(2 * size)
        self.peer_ports = dict(zip(self.ids, ports[:size], strict=True))
        self.client_ports = dict(zip(self.ids, ports[size:], strict=True))
        self.doors: dict[int, NodeProxy] = {}
        self.processes: dict[int, ForkedProcess] = {}
        self.stopped: set[int] = set()
        self._started: list[ForkedProcess] = []

    @property
    def endpoints(self) -> str:
        return ",".join(f"{HOST}:{port}" for port in self.client_ports.values())

    def log_of(self, member: int) -> Path:
        return self.folder / f"member-{member}.log"

    def directory_of(self, member: int) -> Path:
        return self.folder / f"member-{member}"

    async def open(self) -> None:
        for member, port in self.peer_ports.items():
            self.doors[member] = await NodeProxy(port).open()

    def start(self, member: int, *arguments: str) -> ForkedProcess:
        """Start a member, which sees the others behind its own links."""
        log = self.log_of(member)
        log.touch()
        process = ForkedProcess(
            [script("onceflow"), "meta", "serve", *self.options_of(member), *arguments],
            env=dict(os.environ),
            cwd=self.folder,
            log=log,
            pid_file=log.with_suffix(f".{len(self._started)}.pid"),
        )
        self._started.append(process)
        self.processes[member] = process
        return process

    def addresses_of(self, member: int) -> str:
        """Return a node's peer and client addresses in the format of ``--member``."""
        return f"{HOST}:{self.doors[member].port},{HOST}:{self.client_ports[member]}"

    def options_of(self, member: int) -> list[str]:
        """Return a node's command-line options, which list its initial peers and itself."""
        others = self.others_of(member)
        listed = others if member in others else [*others, member]
        client_port, peer_port = self.client_ports[member], self.peer_ports[member]
        return [
            f"--id={member}",
            f"--dir={self.directory_of(member)}",
            f"--listen={HOST}:{peer_port},{HOST}:{client_port}",
            *(f"--{name}={value}" for name, value in self.options.items()),
            *(f"--member={each}={self.addresses_of(each)}" for each in listed),
        ]

    def others_of(self, _: int) -> list[int]:
        """Return the peers that a node is configured with at startup: the founders."""
        return list(range(1, self.founders + 1))

    def kill(self, member: int) -> None:
        """Kill a node with SIGKILL; unlike a power cut, this preserves the page cache."""
        process = self.processes.pop(member)
        process.send_signal(signal.SIGKILL)
        process.wait()
        self.stopped.discard(member)

    def freeze(self, member: int) -> None:
        self.processes[member].send_signal(signal.SIGSTOP)
        self.stopped.add(member)

    def thaw(self, member: int) -> None:
        self.processes[member].send_signal(signal.SIGCONT)
        self.stopped.discard(member)

    def isolate(self, member: int, state: LinkState = LinkState.CUT) -> None:
        """Cut a member off from all others, in both directions."""
        for other in self.ids:
            if other != member:
                self.doors[member].link(other).become(state)
                self.doors[other].link(member).become(state)

    def heal(self) -> None:
        for member, door in self.doors.items():
            for other in self.ids:
                if other != member:
                    door.link(other).become(LinkState.WHOLE)

    def mend(self) -> None:
        """Undo all faults: heal the links, resume frozen nodes and restart dead founders."""
        self.heal()
        for member in sorted(self.stopped):
            self.thaw(member)
        for member in range(1, self.founders + 1):
            if member not in self.processes or not self.processes[member].is_running:
                self.start(member)

    async def status(self, member: int) -> dict | None:
        """Return a member's own view; None if it does not answer."""
        try:
            async with GroupClient(self._reach(member, 0.5)) as client:
                answer = await client.ask(StatusRequest)
        except GroupUnreachable:
            return None
        return json.loads(answer.body)

    async def state(self, member: int) -> bytes:
        """Return a node's entire local state, using a stale read."""
        async with GroupClient(self._reach(member, READY_S)) as client:
            return await client.query(
                encode_query(PrefixScanQuery(b"")), QueryConsistencyLevel.STALE
            )

    def _reach(self, member: int, timeout_s: float) -> ClientOptions:
        endpoint = f"{HOST}:{self.client_ports[member]}"
        return CoordinatorConnectionOptions(
            endpoints=endpoint, timeout_s=timeout_s
        ).to_client_options()

    async def write_much(self) -> None:
        """Write more than the log retains before a snapshot, all to one key."""
        addresses = [parse_address(each) for each in self.endpoints.split(",")]
        options = ClientOptions(
            self.options.get("cluster", "onceflow"), addresses, timeout_s=READY_S
        )
        value = bytes(MAX_VALUE_BYTES)
        async with GroupClient(options) as client:
            for _ in range(KEPT_LOG_BYTES // MAX_VALUE_BYTES + 8):
                await client.submit(encode_command(Put(b"much", value)))
            await client.submit(encode_command(Put(b"much", b"")))

    async def wait_equal(self) -> None:
        """Wait until all running nodes reach the same applied index; assert equal states."""
        while True:
            views = [await self.status(member) for member in self.processes]
            if all(views) and len({view["applied_index"] for view in views}) == 1:
                states = {await self.state(member) for member in self.processes}
                assert len(states) == 1, f"members disagree: {states}"
                return
            await asyncio.sleep(0.05)

    async def leader(self) -> int:
        """Wait until a node reports that it is the leader, and return its id."""
        while True:
            for member in self.processes:
                if member in self.stopped:
                    continue
                status = await self.status(member)
                if status is not None and status["role"] in ("leader", "StateLeader"):
                    return member
            await asyncio.sleep(0.05)

    def logs(self) -> str:
        written = [self.log_of(each) for each in self.ids]
        return "\n".join(file.read_text() for file in written if file.exists())

    async def close(self) -> None:
        for process in self._started:
            process.send_signal(signal.SIGCONT)
            process.send_signal(signal.SIGKILL)
            process.wait()
        for door in self.doors.values():
            await door.close()


@asynccontextmanager
async def open_process_cluster(
    folder: Path,
    size: int = 3,
    founders: int | None = None,
    running: int | None = None,
    **options: str,
):
    """Run a cluster, and stop all its processes and proxies afterwards.

    ``founders`` is the number of initial voters (default: ``size``). ``running`` is the number of
    nodes to start immediately (default: all founders). ``options`` are long options of ``serve``.
    """
    founders = size if founders is None else founders
    group = ProcessCluster(folder, size, founders, options)
    await group.open()
    try:
        for member in group.ids[: founders if running is None else running]:
            group.start(member)
        yield group
    except BaseException:
        print(group.logs())
        raise
    finally:
        await group.close()


async def run_meta_command(*arguments: str) -> tuple[int, str, str]:
    """Run an ``onceflow meta`` command in this process; return exit code, stdout and stderr.

    A long timeout is added unless the arguments specify one.
    """
    waits = any(each.startswith("--timeout") for each in arguments)
    patience = [] if waits or arguments[0] in ("serve", "restore") else [f"--timeout={READY_S:g}"]
    return await asyncio.to_thread(run_command, "meta", *arguments, *patience)
