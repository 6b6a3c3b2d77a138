"""Groups that keep the record of fault runs: three real members, or the supervisor's group of one.

Workers reach the members through ports that can be cut. A watch asks the group all the time what it
has recorded, so that a decision that changes is seen, whatever becomes of the members meanwhile.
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
from harness.consensus.links import LinkState, Passage
from harness.consensus.process_cluster import HOST, MetaGroup, call
from harness.databases.server_process import family
from onceflow.coordinator.client import CoordinatorClient
from onceflow.coordinator.messages import Decision, TxnStanding
from onceflow.errors import OnceflowError
from onceflow.supervisor.embedded_coordinator import hosted_group, in_directory
from onceflow_consensus.client import ClientOptions
from onceflow_consensus.transport.addresses import parse_address

FOUNDERS = 3
SPARES = 3
PATIENCE_S = 120.0
"""With each step of a group; an idle machine needs a second."""
LOOK_S = 0.5


class _Members(MetaGroup):
    """Members that clients reach through passages, the spare ones included."""

    def __init__(self, folder):
        super().__init__(folder, FOUNDERS + SPARES, FOUNDERS, {})
        self.passages = {}
        self.voters = set(range(1, FOUNDERS + 1))

    async def open(self):
        await super().open()
        for member, port in self.client_ports.items():
            self.passages[member] = await Passage(port).open()
        for member in self.voters:
            self.start(member)

    async def close(self):
        await super().close()
        for passage in self.passages.values():
            await passage.close()

    def addresses_of(self, member):
        return f"{HOST}:{self.doors[member].port},{HOST}:{self.passages[member].port}"

    def others_of(self, _):
        """The present voters: founders may have been replaced."""
        return sorted(self.voters)

    @property
    def endpoints(self):
        return ",".join(f"{HOST}:{passage.port}" for passage in self.passages.values())

    async def wait_follows(self, member):
        """Wait until a member that was added knows what the leader knew when it was."""
        known = (await self.status(await self.leader()))["commit_index"]
        async with asyncio.timeout(PATIENCE_S):
            while True:
                status = await self.status(member)
                if status is not None and status["applied_index"] >= known:
                    return
                await asyncio.sleep(0.1)


class ThreeMembers:
    """A group of three ``onceflow meta serve``; a context manager."""

    def __init__(self, loop, folder):
        self._loop = loop
        self._group = _Members(folder)
        self._unused = list(range(FOUNDERS + 1, FOUNDERS + SPARES + 1))

    def __enter__(self):
        self._loop.run(self._group.open())
        self._loop.run(self._group.leader(), 2 * PATIENCE_S)
        return self

    def __exit__(self, *_):
        self._loop.run(self._group.close())

    @property
    def endpoints(self):
        """The addresses for workers."""
        return self._group.endpoints

    def logs(self):
        """What the members said."""
        return "\n".join(
            path.read_text()[-2_000:] for path in sorted(self._group.folder.glob("*.log"))
        )

    def some(self, number):
        """A voter that runs, picked by a number."""
        running = sorted(self._group.voters & (self._group.processes.keys() - self._group.stopped))
        return running[number % len(running)]

    def kill(self, member):
        self._group.kill(member)

    def start(self, member):
        """Start a member that was killed, on its data."""
        self._group.start(member)

    def pause(self, member):
        self._group.freeze(member)

    def resume(self, member):
        self._group.thaw(member)

    def part(self, state):
        """Cut the workers off from all members, or let them through again."""
        for passage in self._group.passages.values():
            self._loop.do(passage.become, state)

    def wait_leader(self):
        """The member that leads, once there is one."""
        return self._loop.run(self._group.leader(), 2 * PATIENCE_S)

    def move_leadership(self, number):
        """Let another member lead, as by ``onceflow meta transfer``."""
        others = sorted(self._group.voters - {self.wait_leader()})
        self._ask("transfer", str(others[number % len(others)]))

    def replace(self, gone):
        """Lose a member with its disk, and put another one in its place."""
        spare = self._unused.pop(0)
        self._group.kill(gone)
        shutil.rmtree(self._group.directory_of(gone))
        self._group.start(spare, "--join")
        self._ask("members", "add", f"{spare}={self._group.addresses_of(spare)}")
        # One that knows nothing yet would be missing in the majority when it has a vote.
        self._loop.run(self._group.wait_follows(spare), 2 * PATIENCE_S)
        self._ask("members", "promote", str(spare))
        self._ask("members", "remove", str(gone))
        self._group.voters = self._group.voters - {gone} | {spare}

    def wipe(self):
        """Lose the data of all members; they begin again as founders."""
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
        """Ask the group until it does what it is asked; it may be without a majority at first."""
        while True:
            code, _, err = self._loop.run(
                call(*arguments, f"--endpoints={self.endpoints}", f"--timeout={PATIENCE_S:g}"),
                2 * PATIENCE_S,
            )
            if code == 0:
                return
            print(f"{arguments}: {code}, {err}")
            time.sleep(0.2)


class HostedOne:
    """The group of one that the supervisor hosts; a context manager with the same methods."""

    def __init__(self, loop, folder):
        self._loop = loop
        self._directory = folder / "coordinator"
        self._stack = ExitStack()
        self._passage = None

    def __enter__(self):
        address = self._stack.enter_context(hosted_group(in_directory(self._directory)))
        self._passage = Passage(int(address.rpartition(":")[2]))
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
        """Nothing: it speaks on the test's own output."""
        return ""

    def some(self, _):
        """Its process; it may be about to be started."""
        while True:
            for pid in family(os.getpid()):
                with suppress(FileNotFoundError, ProcessLookupError):
                    words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
                    if f"--dir={self._directory}".encode() in words:
                        return pid
            time.sleep(0.1)

    def kill(self, pid):
        os.kill(pid, signal.SIGKILL)

    def start(self, _):
        """Nothing: its host starts it again."""

    def pause(self, pid):
        os.kill(pid, signal.SIGSTOP)

    def resume(self, pid):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)

    def part(self, state):
        """Cut the workers off from it, or let them through again."""
        self._loop.do(self._passage.become, state)


class DecisionWatch:
    """Looks at a group's record all the time; ``problems`` says which decisions changed."""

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
        options = ClientOptions("onceflow", addresses, timeout_s=2.0)
        while True:
            # Members come and go, and workers are not the only ones who cannot reach them then.
            with suppress(OnceflowError):
                async with CoordinatorClient(options) as client:
                    while True:
                        await self._look(client)
                        await asyncio.sleep(LOOK_S)
            await asyncio.sleep(LOOK_S)

    async def _look(self, client):
        for standing in TxnStanding:
            for row in await client.transactions(self._scope, standing):
                self._note(row.transaction)

    def _note(self, transaction):
        found = transaction.decision
        if found is Decision.NONE:
            return
        branch = (transaction.incarnation, transaction.commit_epoch)
        first = self.decisions.setdefault(branch, found)
        if first is not found:
            self.problems.append(f"decision of {branch} was {first.name} and is {found.name}")

    def final(self):
        """Problems at the end, when workers have told all they had and stopped in order."""
        document = listed(self._group.endpoints)
        problems = [f"txn list shows {each}" for each in document["transactions"]]
        problems += [f"contradicted: {each}" for each in document["last_alarms"]]
        return self.problems + problems


def listed(endpoints):
    """The document of ``onceflow txn list -o json``."""
    words = ["txn", "list", "-o", "json", f"--endpoints={endpoints}", f"--timeout={PATIENCE_S:g}"]
    code, out, err = run_command(*words)
    assert code == 0, err
    return json.loads(out)


PARTED = {0: LinkState.CUT, 1: LinkState.SILENT}
"""How a network fails, picked by a number."""
