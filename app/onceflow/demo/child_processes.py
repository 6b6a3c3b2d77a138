"""Starts the demo's processes as a user would, and kills them to simulate crashes.

Workers run ``onceflow worker --processes``, and coordinator nodes run ``onceflow meta serve``. Each
command runs under a wrapper process. The wrapper ends the command when the demo exits, even if the
demo is killed.
"""

from __future__ import annotations

import itertools
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import orjson

from onceflow.demo.command_preloading import encode_start_request
from onceflow.demo.fault_injection import FAULT_VARIABLE, InjectedFault
from onceflow.demo.topic_and_table_names import FLIGHTS, VERSION_VARIABLE
from onceflow.errors import OnceflowError
from onceflow.localkafka.cluster_config import find_free_ports
from onceflow.localkafka.process_guard import ProcessLifetime, build_guard_command

STOP_S = 40.0
"""The seconds to wait for a process to shut down gracefully before it is killed.

The value is a worker's transaction timeout plus a margin.
"""

_START_S = 30.0
"""The timeout for one of the demo's commands to start, in seconds.

Each command is started by a wrapper process, which normally takes 0.1 s.
"""

_KILL_S = 10.0
"""The timeout for a killed process to exit."""

WORKERS = "workers"
"""The name of the demo's workers after the blue/green upgrade.

It is also the name of their data directory.
"""

COORDINATOR_NODES = 3
"""The size of the coordinator cluster, which tolerates the loss of one node."""

_POLL_INTERVAL_S = 0.05
_TAIL_LINES = 30


class DemoProcessExited(OnceflowError):  # noqa: N818 - as all of our errors
    """A process of the demo exited unexpectedly, so the results are incomplete.

    The process's log shows the reason.
    """


class _Launch(NamedTuple):
    """One launch of a demo command: its wrapper process, and the file with the command's pid.

    The wrapper process, ``guard``, ends the command when the demo exits.
    """

    guard: subprocess.Popen[bytes]
    pid_file: Path


class DemoProcess:
    """A process of the demo, which can be restarted."""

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
        self._pid_files = (directory / f"{name}-{number}.{each}.pid" for each in itertools.count())
        self._environ = {**os.environ, **environ}
        self._command = command
        self._running: _Launch | None = None
        self._preloaded: _Launch | None = None
        self._log_start = 0
        """The length that the log had when the process was last started.

        Text before this position comes from earlier starts of the process.
        """

    def preload(self) -> None:
        """Launch the process early, so that its imports are done when `start` is called.

        This is only for programs that finish their imports and then wait for `start`; see
        `command_preloading`.
        """
        self._preloaded = self._preloaded or self._launch()

    def start(self, **environ: str) -> None:
        """Start the process, and wait until its pid file appears.

        Raises:
            DemoProcessExited: The process could not be started.
        """
        self._log_start = len(self.read_log())
        guard, pid_file = self._running = self._preloaded or self._launch()
        self._preloaded = None
        _write_and_close_stdin(guard, encode_start_request(environ))
        deadline = time.monotonic() + _START_S
        while not pid_file.exists():
            if guard.poll() is not None or time.monotonic() > deadline:
                raise DemoProcessExited(f"{self.name} failed to start:\n{self.read_log_tail()}")
            time.sleep(_POLL_INTERVAL_S)

    def _launch(self) -> _Launch:
        pid_file = next(self._pid_files)
        with self.log_path.open("ab") as log:
            guard = subprocess.Popen(
                build_guard_command(self._command, pid_file, ProcessLifetime.TIED),
                env=self._environ,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        return _Launch(guard, pid_file)

    def check_alive(self) -> None:
        """Check that the process is still running.

        Raises:
            DemoProcessExited: The process has exited. The message includes the end of its log.
        """
        if self._running is None:
            return
        code = self._running.guard.poll()
        if code is not None:
            raise DemoProcessExited(
                f"{self.name} exited unexpectedly (exit code {code}). No data was lost, but the "
                f"demo cannot continue. Last lines of {self.log_path}:\n{self.read_log_tail()}"
            )

    def read_log(self) -> str:
        """Return the process's output from all of its starts."""
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def read_latest_log(self) -> str:
        """Return the process's output since its latest start."""
        return self.read_log()[self._log_start :]

    def wait(self, timeout_s: float) -> int | None:
        """Wait for the process to exit; return its exit code, or None on timeout."""
        try:
            return None if self._running is None else self._running.guard.wait(timeout_s)
        except subprocess.TimeoutExpired:
            return None

    def kill(self) -> None:
        """Kill the process with SIGKILL, and wait until it has exited."""
        self._signal_and_wait(signal.SIGKILL, _KILL_S)

    def stop(self) -> None:
        """Shut the process down gracefully, and kill it if that times out."""
        if not self._signal_and_wait(signal.SIGTERM, STOP_S):
            self.kill()

    def close(self) -> None:
        """Kill the process. Also end a process that `preload` launched, if it is still waiting."""
        self.kill()
        if self._preloaded is not None:
            _write_and_close_stdin(self._preloaded.guard, b"")
            try:
                self._preloaded.guard.wait(_KILL_S)
            except subprocess.TimeoutExpired:  # The command is still importing.
                self._preloaded.guard.kill()
                self._preloaded.guard.wait()
            self._preloaded = None

    def read_log_tail(self) -> str:
        """Return the last lines of the process's output."""
        return "\n".join(self.read_log().splitlines()[-_TAIL_LINES:])

    def _signal_and_wait(self, number: signal.Signals, timeout_s: float) -> bool:
        """Send a signal to the process, and return whether it exited within ``timeout_s``."""
        if self._running is None:
            return True
        guard, pid_file = self._running
        # While the guard is running, the pid is still the worker's: only the guard would reap it.
        if guard.poll() is None:
            os.kill(int(pid_file.read_text()), number)
        try:
            guard.wait(timeout_s)
        except subprocess.TimeoutExpired:
            return False
        self._running = None
        return True


def _write_and_close_stdin(guard: subprocess.Popen[bytes], line: bytes) -> None:
    if guard.stdin is not None:
        # A process that has already exited is reported by its exit code.
        with suppress(BrokenPipeError), guard.stdin:
            guard.stdin.write(line)


class SupervisedWorkers(DemoProcess):
    """An ``onceflow worker`` supervisor process, which starts workers and restarts them."""

    @property
    def numbers(self) -> set[int]:
        """The indexes of all workers that the supervisor has started, according to its log."""
        return {int(each) for each in re.findall(r"worker (\d+) started", self.read_log())}

    def find_pid(self, number: int) -> int:
        """Look up a worker's latest pid in the supervisor's log. Workers are numbered from 0."""
        return int(re.findall(rf"worker {number} started, process (\d+)", self.read_log())[-1])

    def find_incarnation(self, number: int) -> str:
        """Look up the current instance id of worker ``number`` in the supervisor's log.

        A worker gets a new instance id (incarnation) at every start. Return "" if the log has none.
        """
        lines = self.read_latest_log().splitlines()
        found = ""
        for line in lines:
            is_start = '"worker_started"' in line and f"/worker-{number}/" in line
            if is_start or (found and '"incarnation_replaced"' in line and found in line):
                found = str(orjson.loads(line)["incarnation"])
        return found

    @property
    def restarts(self) -> int:
        """The number of worker restarts in the supervisor's log."""
        return self.read_log().count("; it is restarted")


_APP = "onceflow.demo.app:app"
_MAIN = "from onceflow.cli import main; main()"
_PRELOAD = "from onceflow.demo.command_preloading import preload_and_wait; preload_and_wait()"
_MISPLACE = "from onceflow.demo.fault_injection import misplace; misplace()"
_ONCEFLOW = [sys.executable, "-c", f"{_PRELOAD}; {_MAIN}"]
_WORKER_SETTINGS = {
    "ONCEFLOW_LOG_FORMAT": "json",
    "ONCEFLOW_IGNORE_DIAGNOSTICS": "windows_never_close:hourly",  # The input is finite.
    # The broker shares its cores with the workers, so they send it fewer requests. A commit still
    # sends its records immediately, and a fetch still returns as soon as a record arrives.
    "ONCEFLOW_KAFKA__LINGER_MS": "500",
    "ONCEFLOW_KAFKA__FETCH_WAIT_MAX_MS": "100",
}
_ORDERED_WORKER_IDS = {"ONCEFLOW_WORKER_ID": WORKERS, "ONCEFLOW_ON_STOP": "leave"}
"""Environment variables that give workers fixed ids, so worker 0 gets the first partitions.

The demo crashes worker 0 in the middle of a commit, during a rescale. Worker 0 needs records
to commit, and at that time only the first partitions are being read.
"""
_UPGRADE_OPTIONS = {
    "status": ["--output=json"],
    # The weather never changes, but after a kill its changelog has gaps that could hide a change.
    "cutover": ["--execute", "--accept=carried_reads"],
    "finish": ["--execute"],
}


def create_worker_process(
    name: str, app_path: str, directory: Path, environ: Mapping[str, str], processes: int = 1
) -> SupervisedWorkers:
    """Create, but do not start, an ``onceflow worker`` process.

    ``app_path`` names the application as ``MODULE:app``. The process's data directory is
    ``directory / name``.
    """
    settings = {**_WORKER_SETTINGS, "APP_DATADIR": str(directory / name)}
    command = [*_ONCEFLOW, "worker", app_path, f"--processes={processes}"]
    return SupervisedWorkers(name, 1, command, directory, {**environ, **settings})


def _create_rescale_process(
    count: int, directory: Path, environ: Mapping[str, str], fault: InjectedFault | None
) -> DemoProcess:
    """Create, but do not start, the process that rescales the demo to ``count`` partitions."""
    command = [*_ONCEFLOW]
    if fault is InjectedFault.MISPLACE:
        command[-1] = f"{_PRELOAD}; {_MISPLACE}; {_MAIN}"
    command += ["rescale", _APP, f"{FLIGHTS}={count}", "--settle=0", "--execute"]
    command.append("--accept=reordered_input")  # The global table of the weather is complete.
    command += [f"--record-key=by-weather={_APP.partition(':')[0]}:route_of"]
    for table in ("never-departed", "hourly", "aircraft", "skies"):  # short runs have few rows
        command.append(f"--record-key={table}=same")
    settings = {"APP_DATADIR": str(directory / WORKERS)}
    return DemoProcess("rescale", 1, command, directory, {**settings, **environ})


@dataclass(frozen=True, slots=True)
class DemoProcesses:
    """The processes of a demo run, which upgrades the application to a new version.

    Fields:
        former: The only worker of the old version.
        heir: The worker of the new version during the upgrade.
        workers: The workers of the new version after the upgrade.
        members: The coordinator nodes.
        upgrade: The processes that run ``onceflow upgrade`` subcommands, by subcommand name.
        rescale: The process that runs ``onceflow rescale``.
    """

    former: SupervisedWorkers
    heir: SupervisedWorkers
    workers: SupervisedWorkers
    members: list[DemoProcess]
    upgrade: Mapping[str, DemoProcess]
    rescale: DemoProcess

    @property
    def all_processes(self) -> list[DemoProcess]:
        """All of the demo's processes: workers, coordinator nodes and commands."""
        versions = self.former, self.heir, self.workers
        return [*versions, *self.members, *self.upgrade.values(), self.rescale]


@dataclass(frozen=True, slots=True)
class DemoProcessOptions:
    """The demo's worker count, its partition count, and the fault to inject, if any.

    The demo upgrades its application while it runs. The two counts apply to the new version.
    """

    workers: int
    partitions: int
    breakage: InjectedFault | None


def create_demo_processes(
    options: DemoProcessOptions,
    members: list[DemoProcess],
    directory: Path,
    environ: Mapping[str, str],
) -> DemoProcesses:
    """Create the worker and command processes of a demo run, without starting them.

    ``members`` holds the coordinator nodes, which are already running.
    """
    app_path, fault = _APP, options.breakage
    if fault is not None and fault not in {InjectedFault.STALE, InjectedFault.MISPLACE}:
        app_path = "onceflow.demo.fault_injection:app"
        environ = {**environ, FAULT_VARIABLE: fault.value}
    new = {**environ, VERSION_VARIABLE: "2"}
    return DemoProcesses(
        create_worker_process("former", app_path, directory, environ),
        create_worker_process("heir", app_path, directory, new),
        create_worker_process(
            WORKERS, app_path, directory, new | _ORDERED_WORKER_IDS, options.workers
        ),
        members,
        {
            name: DemoProcess(name, 1, [*_ONCEFLOW, "upgrade", name, _APP, *words], directory, new)
            for name, words in _UPGRADE_OPTIONS.items()
        },
        _create_rescale_process(options.partitions, directory, new, fault),
    )


def create_coordinator_nodes(directory: Path) -> tuple[list[DemoProcess], str]:
    """Create the processes of a coordinator cluster on free ports, without starting them.

    Return the processes, and their client addresses as a comma-separated string.
    """
    ports = find_free_ports(2 * COORDINATOR_NODES)
    peers, clients = ports[:COORDINATOR_NODES], ports[COORDINATOR_NODES:]
    numbers = range(1, COORDINATOR_NODES + 1)
    listed = [
        f"--member={number}=127.0.0.1:{peer},127.0.0.1:{client}"
        for number, peer, client in zip(numbers, peers, clients, strict=True)
    ]
    members: list[DemoProcess] = []
    for number in numbers:
        options = [f"--id={number}", f"--dir={directory / f'member-{number}'}", "--http=off"]
        command = [sys.executable, "-c", _MAIN, "meta", "serve", *options, *listed]
        members.append(DemoProcess("member", number, command, directory, {}))
    return members, ",".join(f"127.0.0.1:{client}" for client in clients)
