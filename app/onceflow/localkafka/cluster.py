"""A local cluster of one or three brokers, whose life is that of a ``with`` block or of its own.

A directory holds a plan (ports, cluster id) and one folder per broker. Start makes the plan, writes
the configurations, prepares empty data directories, starts the processes through ``guard.py``, and
waits until transactions can be served. Ports are chosen free, but another process may take one
before Kafka does: then another plan is made, unless the port was explicit.

``start_detached`` lets a cluster run on after the command that started it. A file per client port
below the cache names the directory of the cluster that was last started on that port, so that
``--port`` alone finds it again.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Self

from onceflow.errors import ConfigError, Unreachable
from onceflow.ids import Address
from onceflow.limits import KAFKA_READY_S, KAFKA_STOP_S
from onceflow.localkafka.broker import Broker, Launch
from onceflow.localkafka.child_process import Tie
from onceflow.localkafka.cluster_config import (
    Plan,
    is_free,
    load_plan,
    make_plan,
    save_plan,
    server_properties,
)
from onceflow.localkafka.jars import cache_directory, classpath, find_java
from onceflow.localkafka.readiness import answers, lists_itself, wait_ready

_START_ATTEMPTS = 4
"""Starts with other ports when another process took one in between; twice has not been seen."""

_KILL_S = 10.0
"""Seconds until a process must be gone after SIGKILL; the kernel needs milliseconds."""


class LocalKafka:
    """A real Apache Kafka on 127.0.0.1, with ports and data of its own.

    Ends with this process, also when that is killed. With ``ONCEFLOW_BROKER`` set it starts
    nothing, and represents the Kafka at that address. Not for use by several threads.

    Args:
        directory: where data, configurations and logs stay; None for a temporary one, which is
            removed at the end.
        brokers: 1 or 3.
        port: port of the first broker; the others follow. 0: free ones, the same after a restart.
        heap_mb: the bound of each broker's Java heap.
        settings: broker settings that differ from this module's, by Kafka's names.
        progress: called with a description before each step that takes long.
        tie: whether the brokers end with this process.

    Raises:
        ConfigError: neither 1 nor 3 brokers.
    """

    def __init__(
        self,
        directory: Path | None = None,
        *,
        brokers: int = 1,
        port: int = 0,
        heap_mb: int = 512,
        settings: Mapping[str, str] | None = None,
        progress: Callable[[str], None] | None = None,
        tie: Tie = Tie.TIED,
    ) -> None:
        if brokers not in (1, 3):
            raise ConfigError(f"A local Kafka cluster must have 1 or 3 brokers, not {brokers}.")
        self._given_directory = None if directory is None else directory.absolute()
        self._count = brokers
        self._port = port
        self._heap_mb = heap_mb
        self._settings = dict(settings or {})
        self._progress: Callable[[str], None] = progress or _say_nothing
        self._tie = tie
        self._external = external_bootstrap()
        self._directory: Path | None = None
        self._lock: IO[str] | None = None
        self._plan: Plan | None = None
        self._launch: Launch | None = None
        self._brokers: dict[int, Broker] = {}

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def bootstrap(self) -> str:
        """Addresses for clients: ``host:port``, comma separated."""
        if self._external is not None:
            return self._external
        if self._plan is None:
            raise ConfigError(
                "This LocalKafka is not started. Call start(), or use it in a 'with' block."
            )
        return self._plan.bootstrap

    @property
    def directory(self) -> Path:
        """Where the cluster keeps its files."""
        if self._directory is None:
            raise ConfigError(
                "This LocalKafka has no directory: it is not started, or it uses an external "
                "cluster."
            )
        return self._directory

    @property
    def owned(self) -> bool:
        """Whether the brokers are ours to stop and kill; False with ``ONCEFLOW_BROKER``."""
        return self._external is None

    @property
    def brokers(self) -> tuple[int, ...]:
        """The numbers of the brokers, from 1; empty when they are not ours or not started."""
        return tuple(self._brokers)

    def start(self) -> None:
        """Start the cluster and wait until it serves transactions."""
        if self._external is not None:
            require_external(self._external)
            return
        java = find_java()
        jars = classpath(java, self._progress)
        self._take_directory()
        purge = self._directory if self._given_directory is None else None
        self._launch = Launch(java, jars, self._heap_mb, self._tie, purge)
        self._progress(f"starting Apache Kafka ({self._count} broker{'s' * (self._count > 1)})")
        with ExitStack() as undo:
            undo.callback(self._leave_directory)
            undo.callback(self._end_brokers, 0.0)
            self._start_with_free_ports(self._launch)
            undo.pop_all()

    def stop(self) -> None:
        """End the brokers; a temporary directory is removed. Does nothing when not running.

        Brokers with a temporary directory are killed at once; others stop in order, within
        ``KAFKA_STOP_S``.
        """
        if self._directory is None:
            return
        self._end_brokers(0.0 if self._given_directory is None else KAFKA_STOP_S)
        self._leave_directory()

    def release(self) -> None:
        """Let go of a detached cluster: it runs on, and this object cannot be used any more."""
        if self._lock is not None:
            self._lock.close()
            self._lock = None

    def wait_ready(self, timeout_s: float = KAFKA_READY_S) -> None:
        """Wait until all brokers are up and transactions are served."""
        self._wait_ready(list(self._brokers.values()), timeout_s)

    def pid(self, broker: int = 1) -> int | None:
        """The process id of a broker, None while it does not run."""
        return self._broker(broker).pid()

    def log_path(self, broker: int = 1) -> Path:
        """The file with everything that a broker printed, over all its starts."""
        return self._broker(broker).log_path

    def kill(self, broker: int = 1) -> None:
        """End a broker by SIGKILL, as a crash would; returns when it is gone."""
        self._broker(broker).signal(signal.SIGKILL)
        self._broker(broker).wait_ended(_KILL_S)

    def stop_broker(self, broker: int = 1, *, timeout_s: float = KAFKA_STOP_S) -> None:
        """Stop a broker with a controlled shutdown, and kill it after ``timeout_s``."""
        stop_brokers([self._broker(broker)], timeout_s)

    def start_broker(self, broker: int = 1, *others: int) -> None:
        """Restart brokers on their ports and data, and wait until they have joined the cluster.

        A broker can join only while a majority runs, so pass all of them after a full outage.
        """
        stopped = [each for each in map(self._broker, (broker, *others)) if each.pid() is None]
        if self._launch is None or not stopped:
            return
        for member in stopped:
            member.start(self._launch)
        if self._count == 1:
            self._wait_ready(stopped, KAFKA_READY_S)
            return
        deadline = time.monotonic() + KAFKA_READY_S
        while absent := [each for each in stopped if not lists_itself(each.address)]:
            self._check_alive(absent)
            if time.monotonic() > deadline:
                raise Unreachable(
                    f"Broker {absent[0].node.node} is not ready {KAFKA_READY_S} s after its "
                    "restart."
                )
            time.sleep(0.1)

    def pause(self, broker: int = 1) -> None:
        """Freeze a broker by SIGSTOP: its connections stay open and nothing answers."""
        self._broker(broker).pause()

    def resume(self, broker: int = 1) -> None:
        self._broker(broker).signal(signal.SIGCONT)

    def _broker(self, number: int) -> Broker:
        if number not in self._brokers:
            known = (
                ", ".join(map(str, self._brokers)) or "none; Kafka is not started, or is external"
            )
            raise ConfigError(f"There is no broker {number} (local brokers: {known}).")
        return self._brokers[number]

    def _take_directory(self) -> None:
        if self._given_directory is None:
            directory = Path(tempfile.mkdtemp(prefix="onceflow-kafka-"))
        else:
            directory = self._given_directory
            directory.mkdir(parents=True, exist_ok=True)
        lock = (directory / "lock").open("a")
        if not _locked(lock) or _any_runs(directory):
            lock.close()
            raise ConfigError(
                f"Kafka is already running in {directory}. No broker was started. Stop it with "
                f"'onceflow kafka stop --dir {directory}', or choose another directory."
            )
        self._directory, self._lock = directory, lock

    def _leave_directory(self) -> None:
        self.release()
        if self._given_directory is None and self._directory is not None:
            shutil.rmtree(self._directory, ignore_errors=True)
        self._directory, self._plan, self._launch, self._brokers = None, None, None, {}

    def _start_with_free_ports(self, launch: Launch) -> None:
        for attempt in range(1, _START_ATTEMPTS + 1):
            try:
                self._start_once(launch)
            except Unreachable as error:
                if "Address already in use" not in str(error) or attempt == _START_ATTEMPTS:
                    raise
                self._end_brokers(0.0)
            else:
                return

    def _start_once(self, launch: Launch) -> None:
        directory = self.directory
        plan = make_plan(load_plan(directory), self._count, self._port)
        save_plan(directory, plan)
        self._plan = plan
        self._brokers = {node.node: Broker(node, directory) for node in plan.nodes}
        members = list(self._brokers.values())
        settings = {**plan.settings, **self._settings}
        for member in members:
            member.configure(server_properties(member.node, plan.nodes, member.data, settings))
        preparations = [(each, each.format_storage(launch, plan.cluster_id)) for each in members]
        for member, preparation in preparations:
            if preparation is not None and preparation.wait() != 0:
                raise Unreachable(f"Formatting Kafka's storage failed: {member.log_tail()}")
        for member in members:
            member.start(launch)
        self._wait_ready(members, KAFKA_READY_S)

    def _wait_ready(self, members: Sequence[Broker], timeout_s: float) -> None:
        try:
            wait_ready(
                [each.address for each in members], timeout_s, lambda: self._check_alive(members)
            )
        except TimeoutError as error:
            raise Unreachable(
                f"Kafka in {self._directory} is not ready after {timeout_s} s ({error}). See its "
                f"logs: {', '.join(str(each.log_path) for each in members)}"
            ) from error

    def _check_alive(self, members: Sequence[Broker]) -> None:
        for member in members:
            if member.pid() is None:
                raise Unreachable(
                    f"Broker {member.node.node} exited before it was ready. Last lines of "
                    f"{member.log_path}:\n{member.log_tail()}"
                )

    def _end_brokers(self, patience_s: float) -> None:
        stop_brokers(list(self._brokers.values()), patience_s)


def _locked(file: IO[str]) -> bool:
    """Take the lock for as long as ``file`` is open; False if another process has it."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _any_runs(directory: Path) -> bool:
    plan = load_plan(directory)
    return plan is not None and any(Broker(node, directory).pid() for node in plan.nodes)


def stop_brokers(brokers: Sequence[Broker], patience_s: float = KAFKA_STOP_S) -> None:
    """End brokers together, whoever started them: in order within ``patience_s``, then killed."""
    if patience_s:
        for broker in brokers:
            broker.terminate()
    deadline = time.monotonic() + patience_s
    for broker in brokers:
        if not broker.wait_ended(max(0.0, deadline - time.monotonic())):
            broker.signal(signal.SIGKILL)
            broker.wait_ended(_KILL_S)


def external_bootstrap() -> str | None:
    """The Kafka that ``ONCEFLOW_BROKER`` names, to be used in place of one of ours."""
    return os.environ.get("ONCEFLOW_BROKER") or None


def require_external(bootstrap: str) -> None:
    """Check that the Kafka of ``ONCEFLOW_BROKER`` answers."""
    if not any(answers(address) for address in external_addresses(bootstrap)):
        raise Unreachable(
            f"Kafka is unreachable at {bootstrap} (ONCEFLOW_BROKER). Start it, or unset the "
            "variable to have a local broker started."
        )


def external_addresses(bootstrap: str) -> list[Address]:
    """Read ``host:port,host:port``."""
    addresses: list[Address] = []
    for item in bootstrap.split(","):
        host, colon, port = item.strip().rpartition(":")
        if not colon or not host or not port.isdigit():
            raise ConfigError(
                f"ONCEFLOW_BROKER must have the form host:port[,host:port...]; got {bootstrap!r}."
            )
        addresses.append(Address(host, int(port)))
    return addresses


def _say_nothing(_: str) -> None:
    """The default for ``progress``: ignore it."""


PORT_PREFERRED = 9092
"""Kafka's customary port, taken when it is free and no other was asked for."""


@dataclass(frozen=True, slots=True)
class BrokerStatus:
    """One broker: its number, port, process id (None: does not run), and whether it answers."""

    broker: int
    port: int
    pid: int | None
    answers: bool


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """A cluster: whether a broker answers, the addresses, each broker. No directory: not ours."""

    running: bool
    bootstrap: str
    directory: str | None
    brokers: tuple[BrokerStatus, ...]


def directory_for(directory: Path | None, port: int) -> Path:
    """Return the directory of the cluster that these options mean; an explicit one wins."""
    if directory is not None:
        return directory.absolute()
    root = cache_directory() / "kafka"
    if not port:
        return root / "local"
    try:
        place = Path(_pointer(port).read_text())
    except FileNotFoundError:
        return root / f"local-{port}"
    plan = load_plan(place)
    # If the cluster there has taken another port since, the option means another cluster.
    still = plan is not None and any(node.port == port for node in plan.nodes)
    return place if still else root / f"local-{port}"


def start_detached(
    directory: Path | None = None,
    *,
    brokers: int = 1,
    port: int = 0,
    heap_mb: int = 512,
    progress: Callable[[str], None] | None = None,
) -> ClusterStatus:
    """Start a cluster that runs on; returns once it answers. One that runs already is left alone.

    Args:
        directory: the cluster's; None for a place in the cache, one per explicit port.
        brokers: 1 or 3; a directory keeps the number it was made with.
        port: the first broker's; 0 for those of the directory's last start, else 9092 or a free
            one.
        heap_mb: the bound of each broker's Java heap.
        progress: called with a description before each step that takes long.
    """
    external = external_bootstrap()
    if external is not None:
        require_external(external)
        return status()
    place = directory_for(directory, port)
    found = status(place)
    if found.running:
        if port and found.brokers[0].port != port:
            raise ConfigError(
                f"Kafka is already running in {place} on port {found.brokers[0].port}, not "
                f"{port}. Stop it first, or choose another directory."
            )
        if len(found.brokers) != brokers:
            raise ConfigError(
                f"Kafka is already running in {place} with a broker count of "
                f"{len(found.brokers)}, not {brokers}. Stop it first, or choose another directory."
            )
        if all(each.answers for each in found.brokers):
            return found
        # A broker that died or hangs keeps its data, so the whole cluster starts again with that.
    stop_detached(place)
    cluster = LocalKafka(
        place,
        brokers=brokers,
        port=port or preferred_port(place, brokers),
        heap_mb=heap_mb,
        progress=progress,
        tie=Tie.DETACHED,
    )
    cluster.start()
    cluster.release()
    started = status(place)
    remember_ports(place)
    return started


def stop_detached(directory: Path | None = None, *, port: int = 0) -> bool:
    """Stop the cluster of a directory, whoever started it; its data stays.

    Returns:
        Whether any broker ran.
    """
    external = external_bootstrap()
    if external is not None:
        raise ConfigError(
            f"ONCEFLOW_BROKER is set to {external}. onceflow did not start that cluster and will "
            "not stop it. Unset the variable to stop a local Kafka."
        )
    running = _running(_meant(directory, port))
    stop_brokers(running)
    return bool(running)


def status(directory: Path | None = None, *, port: int = 0) -> ClusterStatus:
    """Look at the cluster of a directory, or at the Kafka of ``ONCEFLOW_BROKER``."""
    external = external_bootstrap()
    if external is not None:
        up = any(answers(address) for address in external_addresses(external))
        return ClusterStatus(up, external, None, ())
    place = _meant(directory, port)
    plan = load_plan(place)
    brokers = tuple(_broker_status(each) for each in _brokers(place, plan))
    if plan is None and port:
        # Nothing of ours, but another Kafka may well be there.
        up = answers(Address("127.0.0.1", port))
        return ClusterStatus(up, f"127.0.0.1:{port}", None, ())
    bootstrap = "" if plan is None else plan.bootstrap
    return ClusterStatus(any(each.answers for each in brokers), bootstrap, str(place), brokers)


def preferred_port(place: Path, brokers: int) -> int:
    """Return a port for a cluster whose user chose none; 0 leaves the choice to the cluster."""
    if load_plan(place) is not None:
        return 0
    wanted = range(PORT_PREFERRED, PORT_PREFERRED + brokers)
    return PORT_PREFERRED if all(is_free(port) for port in wanted) else 0


def remember_ports(place: Path) -> None:
    """Record the cluster's ports, so that ``--port`` alone finds it."""
    for broker in _brokers(place, load_plan(place)):
        pointer = _pointer(broker.node.port)
        pointer.parent.mkdir(parents=True, exist_ok=True)
        pointer.write_text(str(place))


def _meant(directory: Path | None, port: int) -> Path:
    """As `directory_for`; without options, if nothing runs there, the only cluster that runs."""
    place = directory_for(directory, port)
    if directory is not None or port or _running(place):
        return place
    ports = sorted(int(pointer.name) for pointer in _pointer(0).parent.glob("*"))
    running = {directory_for(None, each): each for each in ports}
    running = {each: port for each, port in running.items() if _running(each)}
    if len(running) > 1:
        raise ConfigError(
            "Several local Kafka clusters are running, on ports "
            f"{', '.join(map(str, running.values()))}. Nothing was changed. Select one with "
            "--port."
        )
    return next(iter(running), place)


def _running(place: Path) -> list[Broker]:
    return [each for each in _brokers(place, load_plan(place)) if each.pid() is not None]


def _broker_status(broker: Broker) -> BrokerStatus:
    pid = broker.pid()
    up = pid is not None and answers(broker.address)
    return BrokerStatus(broker.node.node, broker.node.port, pid, up)


def _brokers(place: Path, plan: Plan | None) -> list[Broker]:
    return [] if plan is None else [Broker(node, place) for node in plan.nodes]


def _pointer(port: int) -> Path:
    return cache_directory() / "kafka" / "ports" / str(port)
