"""The main job's processes: started as a user would, killed as an accident would.

Workers are those of ``onceflow worker --processes``, members of the replicated group those of
``onceflow meta serve``. Each command is under a guard, so that it dies with the run, also when the
run is killed.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import orjson

from onceflow.demo.fault_injection import VARIABLE, Breakage
from onceflow.demo.names import FLIGHTS, VERSION
from onceflow.errors import OnceflowError
from onceflow.localkafka.child_process import Tie, guarded
from onceflow.localkafka.cluster_config import free_ports

STOP_S = 40.0
"""Seconds that a worker may take to drain and commit: its transaction timeout and some more."""

_START_S = 30.0
"""Seconds until the guard must have started the worker; it takes a tenth of one."""

_KILL_S = 10.0
"""Seconds until a killed process must be gone."""

WORKERS = "workers"
"""Name of the data directory of the supervised workers."""

GROUP_SIZE = 3
"""Members of the group with the transaction register: one may be lost."""

_LOOK_S = 0.05
_TAIL_LINES = 30


class WorkerEnded(OnceflowError):  # noqa: N818 - as all of our errors
    """A process ended though nobody killed it. Reaction: read its log; results are not whole."""


class DemoProcess:
    """One process of the run, started again and again."""

    def __init__(
        self,
        name: str,
        number: int,
        command: list[str],
        directory: Path,
        environ: Mapping[str, str],
    ) -> None:
        self.kind = name
        self.name = f"{name} {number}"
        self.number = number
        self.log_path = directory / f"{name}-{number}.log"
        self._pid_file = directory / f"{name}-{number}.pid"
        self._environ = {**os.environ, **environ}
        self._command = command
        self._guard: subprocess.Popen[bytes] | None = None

    def start(self, **environ: str) -> None:
        """Start the process; returns when it exists.

        Raises:
            WorkerEnded: it could not be started.
        """
        self._pid_file.unlink(missing_ok=True)
        with self.log_path.open("ab") as log:
            self._guard = subprocess.Popen(
                guarded(self._command, self._pid_file, Tie.TIED),
                env={**self._environ, **environ},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        deadline = time.monotonic() + _START_S
        while not self._pid_file.exists():
            if self._guard.poll() is not None or time.monotonic() > deadline:
                raise WorkerEnded(f"{self.name} failed to start:\n{self.log_tail()}")
            time.sleep(_LOOK_S)

    def require_alive(self) -> None:
        """Check that the process runs.

        Raises:
            WorkerEnded: it ended by itself; the message has the end of its log.
        """
        if self._guard is None:
            return
        code = self._guard.poll()
        if code is not None:
            raise WorkerEnded(
                f"{self.name} exited unexpectedly (exit code {code}). No data was lost, but the "
                f"demo cannot continue. Last lines of {self.log_path}:\n{self.log_tail()}"
            )

    def log(self) -> str:
        """Return the process's output, over all of its starts."""
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def wait(self, bound_s: float) -> int | None:
        """Return the exit code of a process that ends by itself; None if it does not in time."""
        try:
            return None if self._guard is None else self._guard.wait(bound_s)
        except subprocess.TimeoutExpired:
            return None

    def kill(self) -> None:
        """End the process by SIGKILL and wait until it is gone."""
        self._end(signal.SIGKILL, _KILL_S)

    def stop(self) -> None:
        """End the process in order: it drains and commits. One that does not is killed."""
        if not self._end(signal.SIGTERM, STOP_S):
            self.kill()

    def log_tail(self) -> str:
        """The end of the process's output."""
        return "\n".join(self.log().splitlines()[-_TAIL_LINES:])

    def _end(self, number: signal.Signals, bound_s: float) -> bool:
        """Send a signal; return whether the process ended in time."""
        guard = self._guard
        if guard is None:
            return True
        # While the guard lives, the number is the worker's: only the guard would reap it.
        if guard.poll() is None:
            os.kill(int(self._pid_file.read_text()), number)
        try:
            guard.wait(bound_s)
        except subprocess.TimeoutExpired:
            return False
        self._guard = None
        return True


class Workers(DemoProcess):
    """The workers of the run, under the supervisor that starts them again."""

    _earlier = 0
    """Length of the log of earlier supervisors."""

    def start(self, **environ: str) -> None:
        """See ``DemoProcess.start``."""
        self._earlier = len(self.log())
        super().start(**environ)

    @property
    def numbers(self) -> set[int]:
        """The numbers of the workers that were started."""
        return {int(each) for each in re.findall(r"worker (\d+) started", self.log())}

    def pid(self, number: int) -> int:
        """Return the process of a worker, counted from 0, by what the supervisor says."""
        return int(re.findall(rf"worker {number} started, process (\d+)", self.log())[-1])

    def incarnation(self, number: int) -> str:
        """Return what the markers of a worker's last incarnation name; "" if it has none yet."""
        lines = self.log()[self._earlier :].splitlines()
        found = ""
        for line in lines:
            is_start = '"worker_started"' in line and f"/worker-{number}/" in line
            if is_start or (found and '"incarnation_replaced"' in line and found in line):
                found = str(orjson.loads(line)["incarnation"])
        return found

    @property
    def restarts(self) -> int:
        """How many workers have ended and were started again."""
        return self.log().count("; it is restarted")


_APP = "onceflow.demo.app:app"
_ONCEFLOW = [sys.executable, "-c", "from onceflow.cli import main; main()"]
_UPGRADE_OPTIONS = {"status": "--output=json", "cutover": "--execute", "finish": "--execute"}


def worker_process(
    name: str, app_path: str, directory: Path, environ: Mapping[str, str], processes: int = 1
) -> Workers:
    """``onceflow worker`` for ``app_path`` (``MODULE:app``), with a data directory of this name."""
    settings = {"APP_DATADIR": str(directory / name), "ONCEFLOW_LOG_FORMAT": "json"}
    command = [*_ONCEFLOW, "worker", app_path, f"--processes={processes}"]
    return Workers(name, 1, command, directory, {**environ, **settings})


def _rescale_process(
    count: int, directory: Path, environ: Mapping[str, str], breakage: Breakage | None
) -> DemoProcess:
    """``onceflow rescale``, which gives the application so many partitions."""
    command = [*_ONCEFLOW]
    if breakage is Breakage.MISPLACE:
        command[-1] = (
            f"from onceflow.demo.fault_injection import misplace; misplace(); {command[-1]}"
        )
    command += ["rescale", _APP, f"{FLIGHTS}={count}", "--settle=0", "--execute"]
    command += [f"--record-key=by-weather={_APP.partition(':')[0]}:route_of"]
    for table in ("never-departed", "hourly", "aircraft", "skies"):  # short runs have few rows
        command.append(f"--record-key={table}=same")
    settings = {"APP_DATADIR": str(directory / WORKERS)}
    return DemoProcess("rescale", 1, command, directory, {**settings, **environ})


@dataclass(frozen=True, slots=True)
class Cast:
    """The processes of a run.

    Fields: the only worker of the former version; the worker of the new version until the cutover;
    its workers from then on; the members of the replicated group; the ``onceflow upgrade``
    commands, by name; ``onceflow rescale``.
    """

    former: Workers
    heir: Workers
    workers: Workers
    members: list[DemoProcess]
    upgrade: Mapping[str, DemoProcess]
    rescale: DemoProcess

    @property
    def every(self) -> list[DemoProcess]:
        """All of them."""
        versions = self.former, self.heir, self.workers
        return [*versions, *self.members, *self.upgrade.values(), self.rescale]


@dataclass(frozen=True, slots=True)
class Casting:
    """What a run wants: workers of the new version, its partitions, and how it is broken."""

    workers: int
    partitions: int
    breakage: Breakage | None


def cast_of(
    wanted: Casting, members: list[DemoProcess], directory: Path, environ: Mapping[str, str]
) -> Cast:
    """Return the processes, none of them started but the members."""
    app_path, breakage = _APP, wanted.breakage
    if breakage is not None and breakage not in {Breakage.STALE, Breakage.MISPLACE}:
        app_path = "onceflow.demo.fault_injection:app"
        environ = {**environ, VARIABLE: breakage.value}
    new = {**environ, VERSION: "2"}
    return Cast(
        worker_process("former", app_path, directory, environ),
        worker_process("heir", app_path, directory, new),
        worker_process(WORKERS, app_path, directory, new, wanted.workers),
        members,
        {
            name: DemoProcess(name, 1, [*_ONCEFLOW, "upgrade", name, _APP, option], directory, new)
            for name, option in _UPGRADE_OPTIONS.items()
        },
        _rescale_process(wanted.partitions, directory, new, breakage),
    )


def group_of_three(directory: Path) -> tuple[list[DemoProcess], str]:
    """Return members of a replicated group on free ports, and their client addresses."""
    ports = free_ports(2 * GROUP_SIZE)
    peers, clients = ports[:GROUP_SIZE], ports[GROUP_SIZE:]
    numbers = range(1, GROUP_SIZE + 1)
    listed = [
        f"--member={number}=127.0.0.1:{peer},127.0.0.1:{client}"
        for number, peer, client in zip(numbers, peers, clients, strict=True)
    ]
    members: list[DemoProcess] = []
    for number in numbers:
        options = [f"--id={number}", f"--dir={directory / f'member-{number}'}", "--http=off"]
        command = [*_ONCEFLOW, "meta", "serve", *options, *listed]
        members.append(DemoProcess("member", number, command, directory, {}))
    return members, ",".join(f"127.0.0.1:{client}" for client in clients)
