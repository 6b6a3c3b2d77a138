"""Starts, pauses and stops the process of one local Kafka broker.

Before a signal is sent, the pid from the broker's pid file is checked against the process's command
line. So an unrelated process that has reused the pid is never signalled.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

from onceflow.errors import Unreachable
from onceflow.ids import ListenerAddress
from onceflow.localkafka.cluster_config import BrokerNode
from onceflow.localkafka.process_guard import ProcessLifetime, build_guard_command

_START_TIMEOUT_S = 20.0
"""Timeout for the start of a broker's Java process, which normally takes 0.1 s."""

_POLL_INTERVAL_S = 0.05
"""Interval between checks of a process that is starting or exiting."""

_FREEZE_TIMEOUT_S = 10.0
"""Timeout for all threads to stop after SIGSTOP. That takes milliseconds on an idle machine."""

_TAIL_LINES = 15
"""Log lines to include in the error for a crashed broker. Kafka's fatal message has about ten."""


@dataclass(frozen=True, slots=True)
class BrokerLaunchOptions:
    """Options for starting a broker process.

    Fields:
        heap_mb: the maximum Java heap size.
        tie: whether the broker exits together with this process.
        purge: a directory to delete if this process is killed, or None. A watchdog process deletes
            it.
    """

    java: Path
    classpath: str
    heap_mb: int
    tie: ProcessLifetime
    purge: Path | None = None


class LocalBroker:
    """Controls one broker of a local cluster, whether or not it is running."""

    def __init__(self, node: BrokerNode, directory: Path) -> None:
        self.node = node
        self.address = ListenerAddress("127.0.0.1", node.port)
        self.directory = directory / f"broker-{node.node}"
        self.data = self.directory / "data"
        self.log_path = self.directory / "broker.log"
        self._properties = self.directory / "server.properties"
        self._pid_file = self.directory / "pid"
        self._guard: subprocess.Popen[bytes] | None = None
        self._log_start_bytes = 0

    def configure(self, properties: str) -> None:
        """Write the broker's ``server.properties``, which take effect at its next start."""
        self.directory.mkdir(parents=True, exist_ok=True)
        self._properties.write_text(properties)

    def format_storage(
        self, launch: BrokerLaunchOptions, cluster_id: str
    ) -> subprocess.Popen[bytes] | None:
        """Start a process that formats the broker's data directory, and return it.

        Return None if the directory is already formatted.
        """
        if (self.data / "meta.properties").exists():
            return None
        command = [str(launch.java), "-Xmx128m", "-XX:TieredStopAtLevel=1"]
        command += ["-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "-cp", launch.classpath]
        command += ["kafka.tools.StorageTool", "format", "-t", cluster_id]
        command += ["-c", str(self._properties)]
        with self.log_path.open("ab") as log:
            return subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )

    def start(self, launch: BrokerLaunchOptions) -> None:
        """Start the broker process. This returns long before the broker accepts requests."""
        self._pid_file.unlink(missing_ok=True)
        command = build_guard_command(
            self._build_java_command(launch), self._pid_file, launch.tie, launch.purge
        )
        with self.log_path.open("ab") as log:
            self._log_start_bytes = log.tell()
            guard = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )
        deadline = time.monotonic() + _START_TIMEOUT_S
        while not self._pid_file.exists():
            if guard.poll() not in (None, 0) or time.monotonic() > deadline:
                guard.kill()
                guard.wait()
                raise Unreachable(
                    f"Broker {self.node.node} failed to start: {self.read_log_tail()}"
                )
            time.sleep(_POLL_INTERVAL_S)
        if launch.tie is ProcessLifetime.TIED:
            self._guard = guard
        else:
            guard.wait()

    def read_pid(self) -> int | None:
        """Return the broker's process id, or None if it is not running."""
        try:
            pid = int(self._pid_file.read_text())
        except FileNotFoundError, ValueError:
            return None
        return pid if str(self._properties) in _read_command_line(pid) else None

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal to the broker if it is running."""
        pid = self.read_pid()
        if pid is not None:
            os.kill(pid, number)

    def pause(self) -> None:
        """Freeze the broker with SIGSTOP, and wait until all of its threads have stopped."""
        self.send_signal(signal.SIGSTOP)
        deadline = time.monotonic() + _FREEZE_TIMEOUT_S
        while True:
            pid = self.read_pid()
            if pid is None:
                raise Unreachable(f"Cannot pause broker {self.node.node}: it is not running.")
            if _are_all_threads_stopped(pid):
                return
            if time.monotonic() > deadline:
                raise Unreachable(
                    f"Broker {self.node.node} is still running {_FREEZE_TIMEOUT_S} s after SIGSTOP."
                )
            time.sleep(_POLL_INTERVAL_S)

    def terminate(self) -> None:
        """Request a controlled shutdown of the broker, even if it is paused."""
        self.send_signal(signal.SIGTERM)
        self.send_signal(signal.SIGCONT)

    def wait_for_exit(self, timeout_s: float) -> bool:
        """Wait up to ``timeout_s`` for the process to exit, and return whether it did."""
        deadline = time.monotonic() + timeout_s
        while self.read_pid() is not None:
            if time.monotonic() > deadline:
                return False
            time.sleep(_POLL_INTERVAL_S)
        if self._guard is not None:
            # The guard notices the exit at its next poll, and must exit before this process does.
            self._guard.wait()
            self._guard = None
        return True

    def read_log_tail(self) -> str:
        """Return the last lines that the broker has logged since its latest start."""
        try:
            with self.log_path.open("rb") as log:
                log.seek(self._log_start_bytes)
                lines = log.read().decode(errors="replace").splitlines()
        except FileNotFoundError:
            return "(no log)"
        # Stack traces hide the cause, which is in the lines between them.
        messages = [line for line in lines if not line.startswith("\tat ")]
        return "\n".join(messages[-_TAIL_LINES:])

    def _build_java_command(self, launch: BrokerLaunchOptions) -> list[str]:
        return [
            str(launch.java),
            f"-Xmx{launch.heap_mb}m",
            f"-Xms{min(launch.heap_mb, 256)}m",
            "-XX:+UseG1GC",
            "-XX:MaxGCPauseMillis=20",
            "-Djava.awt.headless=true",
            "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
            "-Dorg.slf4j.simpleLogger.showDateTime=true",
            "-Dorg.slf4j.simpleLogger.dateTimeFormat=yyyy-MM-dd'T'HH:mm:ss.SSS",
            "-cp",
            launch.classpath,
            "kafka.Kafka",
            str(self._properties),
        ]


def _are_all_threads_stopped(pid: int) -> bool:
    if Path("/proc/self").exists():
        # The state of each thread follows the program's name, which is in parentheses.
        try:
            states = [path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/stat")]
        except FileNotFoundError, ProcessLookupError:
            return False  # a thread has just ended, so it was not stopped
        return all(text.rpartition(")")[2].split()[0] == "T" for text in states)
    return _read_ps_column(pid, "state=").startswith("T")


def _read_command_line(pid: int) -> str:
    """Return the command line of a process, or "" if it has exited or is a zombie."""
    if Path("/proc/self").exists():
        try:
            return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode()
        except FileNotFoundError, ProcessLookupError:
            return ""
    return _read_ps_column(pid, "command=")


def _read_ps_column(pid: int, column: str) -> str:
    """Return one column of ``ps`` output for a process, on systems without /proc."""
    command = ["ps", "-ww", "-o", column, "-p", str(pid)]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout
