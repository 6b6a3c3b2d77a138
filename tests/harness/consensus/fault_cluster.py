"""Coordinator clusters for fault runs: three real nodes, or the supervisor's single node.

Workers reach the nodes through ports that can be cut. A watcher polls the transaction log
continuously, so that a changed decision is detected whatever happens to the nodes afterwards.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from harness.commands.command_line import run_command
from harness.consensus.links import LinkState, SingleLinkProxy
from harness.consensus.process_cluster import HOST, ProcessCluster, run_meta_command
from harness.databases.server_process import list_process_tree
from onceflow.coordinator.connection_options import read_token
from onceflow.coordinator.messages import TxnCategory, TxnDecision
from onceflow.coordinator.transaction_log_client import CoordinatorClient
from onceflow.errors import OnceflowError
from onceflow.state.coordinator_token import ensure_token_file
from onceflow.supervisor.embedded_coordinator import (
    build_coordinator_directory_args,
    run_embedded_coordinator,
)
from onceflow_consensus.client import ClientOptions
from onceflow_consensus.transport.addresses import parse_address

FOUNDERS = 3
SPARES = 3
CLUSTER_TIMEOUT_S = 120.0
"""Timeout for each operation on a cluster; an idle machine needs a second."""
WATCH_INTERVAL_S = 0.5


class _ProxiedCluster(ProcessCluster):
    """A cluster whose nodes, including the spare ones, clients reach through proxies."""

    def __init__(self, folder):
        super().__init__(folder, FOUNDERS + SPARES, FOUNDERS, {})
        self.passages = {}
        self.voters = set(range(1, FOUNDERS + 1))

    async def open(self):
        await super().open()
        for member, port in self.client_ports.items():
            self.passages[member] = await SingleLinkProxy(port).open()
        for member in self.voters:
            self.start(member)

    async def close(self):
        await super().close()
        for passage in self.passages.values():
            await passage.close()

    def addresses_of(self, member):
        return f"{HOST}:{self.doors[member].port},{HOST}:{self.passages[member].port}"

    def others_of(self, _):
        """Return the current voters, since founders may have been replaced."""
        return sorted(self.voters)

    @property
    def endpoints(self):
        return ",".join(f"{HOST}:{passage.port}" for passage in self.passages.values())

    async def wait_follows(self, member):
        """Wait until an added node has applied the leader's current commit index."""
        known = (await self.status(await self.leader()))["commit_index"]
        async with asyncio.timeout(CLUSTER_TIMEOUT_S):
            while True:
                status = await self.status(member)
                if status is not None and status["applied_index"] >= known:
                    return
                await asyncio.sleep(0.1)


class ThreeNodeCluster:
    """A cluster of three ``onceflow meta serve`` processes; a context manager."""

    token_file = None

    def __init__(self, loop, folder):
        self._loop = loop
        self._group = _ProxiedCluster(folder)
        self._unused = list(range(FOUNDERS + 1, FOUNDERS + SPARES + 1))

    def __enter__(self):
        self._loop.run(self._group.open())
        self._loop.run(self._group.leader(), 2 * CLUSTER_TIMEOUT_S)
        return self

    def __exit__(self, *_):
        self._loop.run(self._group.close())

    @property
    def endpoints(self):
        """The addresses for workers."""
        return self._group.endpoints

    def logs(self):
        """Return the end of each node's log."""
        return "\n".join(
            path.read_text()[-2_000:] for path in sorted(self._group.folder.glob("*.log"))
        )

    def some(self, number):
        """Return a running voter, chosen by ``number``."""
        running = sorted(self._group.voters & (self._group.processes.keys() - self._group.stopped))
        return running[number % len(running)]

    def kill(self, member):
        self._group.kill(member)

    def start(self, member):
        """Restart a killed node on its existing data."""
        self._group.start(member)

    def pause(self, member):
        self._group.freeze(member)

    def resume(self, member):
        self._group.thaw(member)

    def part(self, state):
        """Set the state of the links between the workers and all nodes."""
        for passage in self._group.passages.values():
            self._loop.do(passage.become, state)

    def wait_leader(self):
        """Wait for a leader and return its id."""
        return self._loop.run(self._group.leader(), 2 * CLUSTER_TIMEOUT_S)

    def move_leadership(self, number):
        """Transfer leadership to another node with ``onceflow meta transfer``."""
        others = sorted(self._group.voters - {self.wait_leader()})
        self._ask("transfer", str(others[number % len(others)]))

    def replace(self, gone):
        """Destroy a node and its disk, and replace it with a spare node."""
        spare = self._unused.pop(0)
        self._group.kill(gone)
        shutil.rmtree(self._group.directory_of(gone))
        self._group.start(spare, "--join")
        self._ask("members", "add", f"{spare}={self._group.addresses_of(spare)}")
        # Catch up first: a voter with an empty log cannot contribute to a quorum.
        self._loop.run(self._group.wait_follows(spare), 2 * CLUSTER_TIMEOUT_S)
        self._ask("members", "promote", str(spare))
        self._ask("members", "remove", str(gone))
        self._group.voters = self._group.voters - {gone} | {spare}

    def wipe(self):
        """Delete the data of all nodes and start the founders from scratch."""
        for member in list(self._group.processes):
            self._group.kill(member)
        for directory in self._group.folder.glob("member-*"):
            if directory.is_dir():
                shutil.rmtree(directory)
        self._group.voters = set(range(1, FOUNDERS + 1))
        self._unused = list(range(FOUNDERS + 1, FOUNDERS + SPARES + 1))
        for member in self._group.voters:
            self._group.start(member)

    def _ask(self, *arguments):
        """Retry a ``meta`` command until it succeeds; the cluster may lack a quorum at first."""
        while True:
            code, _, err = self._loop.run(
                run_meta_command(
                    *arguments, f"--endpoints={self.endpoints}", f"--timeout={CLUSTER_TIMEOUT_S:g}"
                ),
                2 * CLUSTER_TIMEOUT_S,
            )
            if code == 0:
                return
            print(f"{arguments}: {code}, {err}")
            time.sleep(0.2)


class HostedSingleNode:
    """The single node that the supervisor hosts, with the interface of `ThreeNodeCluster`."""

    def __init__(self, loop, folder):
        self._loop = loop
        self._directory = folder / "coordinator"
        self.token_file = ensure_token_file(self._directory)
        self._stack = ExitStack()
        self._passage = None

    def __enter__(self):
        address = self._stack.enter_context(
            run_embedded_coordinator(build_coordinator_directory_args(self._directory))
        )
        self._passage = SingleLinkProxy(int(address.rpartition(":")[2]))
        self._loop.run(self._passage.open())
        return self

    def __exit__(self, *_):
        self._stack.close()
        self._loop.run(self._passage.close())

    @property
    def endpoints(self):
        """The address for workers."""
        return f"{HOST}:{self._passage.port}"

    def logs(self):
        """Return "": the node logs to the test's own output."""
        return ""

    def some(self, _):
        """Return the node's process id, waiting for the process if necessary."""
        while True:
            for pid in list_process_tree(os.getpid()):
                with suppress(FileNotFoundError, ProcessLookupError):
                    words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
                    if f"--dir={self._directory}".encode() in words:
                        return pid
            time.sleep(0.1)

    def kill(self, pid):
        os.kill(pid, signal.SIGKILL)

    def start(self, _):
        """Do nothing: the supervisor restarts the node."""

    def pause(self, pid):
        os.kill(pid, signal.SIGSTOP)

    def resume(self, pid):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)

    def part(self, state):
        """Set the state of the link between the workers and the node."""
        self._loop.do(self._passage.become, state)


class DecisionWatch:
    """Polls a cluster's transaction log; ``problems`` lists the decisions that changed."""

    def __init__(self, loop, group, scope):
        self._loop = loop
        self._group = group
        self._scope = scope.scope
        self._task = None
        self.decisions = {}
        self.problems = []

    def __enter__(self):
        self._loop.run(self._begin())
        return self

    def __exit__(self, *_):
        self._loop.run(self._stop())

    async def _begin(self):
        self._task = asyncio.create_task(self._watch(), name="decision-watch")

    async def _stop(self):
        self._task.cancel()
        (outcome,) = await asyncio.gather(self._task, return_exceptions=True)
        if not isinstance(outcome, asyncio.CancelledError):
            raise outcome

    async def _watch(self):
        addresses = [parse_address(each) for each in self._group.endpoints.split(",")]
        options = ClientOptions(
            "onceflow", addresses, token=read_token(self._group.token_file), timeout_s=2.0
        )
        while True:
            # Injected faults make the nodes unreachable for this client too.
            with suppress(OnceflowError):
                async with CoordinatorClient(options) as client:
                    while True:
                        await self._look(client)
                        await asyncio.sleep(WATCH_INTERVAL_S)
            await asyncio.sleep(WATCH_INTERVAL_S)

    async def _look(self, client):
        for standing in TxnCategory:
            for row in await client.transactions(self._scope, standing):
                self._note(row.transaction)

    def _note(self, transaction):
        found = transaction.decision
        if found is TxnDecision.NONE:
            return
        branch = (transaction.incarnation, transaction.commit_epoch)
        first = self.decisions.setdefault(branch, found)
        if first is not found:
            self.problems.append(f"decision of {branch} was {first.name} and is {found.name}")

    def final(self):
        """Return all problems, after the workers have sent their reports and stopped cleanly."""
        document = list_transactions(self._group.endpoints, self._group.token_file)
        problems = [f"txn list shows {each}" for each in document["transactions"]]
        problems += [f"contradicted: {each}" for each in document["last_alarms"]]
        return self.problems + problems


def list_transactions(endpoints, token_file):
    """Return the parsed output of ``onceflow txn list -o json``."""
    words = [
        "txn",
        "list",
        "-o",
        "json",
        f"--endpoints={endpoints}",
        f"--timeout={CLUSTER_TIMEOUT_S:g}",
        *([f"--token-file={token_file}"] if token_file else []),
    ]
    code, out, err = run_command(*words)
    assert code == 0, err
    return json.loads(out)


NETWORK_FAULTS = {0: LinkState.CUT, 1: LinkState.SILENT}
"""The ways in which a network fails, by number."""
