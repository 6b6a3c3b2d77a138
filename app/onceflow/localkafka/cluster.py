"""Starts and stops a local Kafka cluster of one or three brokers.

A cluster either runs for the duration of a ``with`` block, or outlives the command that
started it (``start_detached``). The cluster's directory stores the ports, the cluster id
and one folder per broker.

To start a cluster, this module chooses the ports, writes the configurations and formats
empty data directories. It then starts the brokers through ``process_guard.py``, and waits
until transactions work. If another process takes an automatically chosen port first, the
start is retried with new ports.

``--port`` is enough to find a cluster again. For this purpose, onceflow's cache directory
has one file per client port. The file holds the path of the last cluster that used the
port.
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
from onceflow.ids import ListenerAddress
from onceflow.localkafka.broker import BrokerLaunchOptions, LocalBroker
from onceflow.localkafka.cluster_config import (
    ClusterLayout,
    choose_cluster_layout,
    format_server_properties,
    is_port_free,
    load_cluster_layout,
    save_cluster_layout,
)
from onceflow.localkafka.jars import ensure_cache_directory, find_java, prepare_classpath
from onceflow.localkafka.process_guard import ProcessLifetime
from onceflow.localkafka.readiness import (
    has_joined_cluster,
    is_broker_responding,
    wait_for_cluster_ready,
)

KAFKA_READY_S = 180.0
"""Startup timeout of a local Kafka. It usually takes 3 s, but took 90 s under heavy load."""

KAFKA_STOP_S = 15.0
"""Time that local Kafka brokers get to shut down gracefully before they are killed. A kill loses
nothing, because they recover their logs at the next start.
"""


_START_ATTEMPTS = 4
"""Maximum number of attempts to start the cluster.

An attempt fails if another process takes a chosen port. That has never been seen twice in a row.
"""

_KILL_TIMEOUT_S = 10.0
"""Timeout for a process to exit after SIGKILL. The kernel needs milliseconds."""


class LocalKafka:
    """A real Apache Kafka cluster on 127.0.0.1, with its own ports and data.

    By default, the brokers exit when this process ends, even if the process is killed.

    If ``ONCEFLOW_BROKER`` is set, no brokers are started. This object then represents the
    existing cluster at that address.

    This class is not thread-safe.

    Args:
        directory: the directory for data, configuration and logs; None for a temporary
            directory, which is removed when the cluster stops.
        brokers: the number of brokers, 1 or 3.
        port: the port of the first broker; the others use the following ports. 0 picks free
            ports, which are reused after a restart.
        heap_mb: the maximum Java heap of each broker.
        settings: Kafka broker settings that override this package's defaults.
        progress: called with a description before each slow step.
        tie: whether the brokers exit with this process.

    Raises:
        ConfigError: ``brokers`` is neither 1 nor 3.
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
        tie: ProcessLifetime = ProcessLifetime.TIED,
    ) -> None:
        if brokers not in (1, 3):
            raise ConfigError(f"A local Kafka cluster must have 1 or 3 brokers, not {brokers}.")
        self._requested_directory = None if directory is None else directory.absolute()
        self._broker_count = brokers
        self._port = port
        self._heap_mb = heap_mb
        self._settings = dict(settings or {})
        self._progress: Callable[[str], None] = progress or _ignore_progress
        self._lifetime = tie
        self._external_bootstrap = get_external_bootstrap()
        self._directory: Path | None = None
        self._lock: IO[str] | None = None
        self._layout: ClusterLayout | None = None
        self._launch: BrokerLaunchOptions | None = None
        self._brokers: dict[int, LocalBroker] = {}

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def bootstrap(self) -> str:
        """The bootstrap servers, as comma-separated ``host:port`` addresses."""
        if self._external_bootstrap is not None:
            return self._external_bootstrap
        if self._layout is None:
            raise ConfigError(
                "This LocalKafka is not started. Call start(), or use it in a 'with' block."
            )
        return self._layout.bootstrap

    @property
    def directory(self) -> Path:
        """The directory that holds the cluster's data, configuration and logs."""
        if self._directory is None:
            raise ConfigError(
                "This LocalKafka has no directory: it is not started, or it uses an external "
                "cluster."
            )
        return self._directory

    @property
    def owned(self) -> bool:
        """Whether this object controls the brokers; False if ``ONCEFLOW_BROKER`` is set."""
        return self._external_bootstrap is None

    @property
    def brokers(self) -> tuple[int, ...]:
        """The broker ids, starting at 1; empty if the cluster is external or not started."""
        return tuple(self._brokers)

    def start(self) -> None:
        """Start the cluster and wait until it serves transactions."""
        if self._external_bootstrap is not None:
            check_external_kafka_reachable(self._external_bootstrap)
            return
        java = find_java()
        jars = prepare_classpath(java, self._progress)
        self._lock_directory()
        purge = self._directory if self._requested_directory is None else None
        self._launch = BrokerLaunchOptions(java, jars, self._heap_mb, self._lifetime, purge)
        self._progress(
            f"starting Apache Kafka ({self._broker_count} broker{'s' * (self._broker_count > 1)})"
        )
        with ExitStack() as undo:
            undo.callback(self._unlock_and_clean_up_directory)
            undo.callback(self._stop_all_brokers, 0.0)
            self._start_with_free_ports(self._launch)
            undo.pop_all()

    def stop(self) -> None:
        """Stop any running brokers, and remove the cluster's directory if it is temporary.

        If the directory is kept, the brokers get ``KAFKA_STOP_S`` seconds for a controlled
        shutdown.
        """
        if self._directory is None:
            return
        self._stop_all_brokers(0.0 if self._requested_directory is None else KAFKA_STOP_S)
        self._unlock_and_clean_up_directory()

    def release(self) -> None:
        """Release the cluster directory's lock, and leave the brokers running.

        This is meant for a cluster that outlives this process. This object is unusable afterwards.
        """
        if self._lock is not None:
            self._lock.close()
            self._lock = None

    def wait_ready(self, timeout_s: float = KAFKA_READY_S) -> None:
        """Wait until all brokers are up and transactions are served."""
        self._wait_ready(list(self._brokers.values()), timeout_s)

    def pid(self, broker: int = 1) -> int | None:
        """Return the process id of a broker, or None if it is not running."""
        return self._get_broker(broker).read_pid()

    def log_path(self, broker: int = 1) -> Path:
        """Return the path of a broker's log, which covers all of its starts."""
        return self._get_broker(broker).log_path

    def kill(self, broker: int = 1) -> None:
        """Kill a broker with SIGKILL to simulate a crash, and wait until it has exited."""
        self._get_broker(broker).send_signal(signal.SIGKILL)
        self._get_broker(broker).wait_for_exit(_KILL_TIMEOUT_S)

    def stop_broker(self, broker: int = 1, *, timeout_s: float = KAFKA_STOP_S) -> None:
        """Stop a broker with a controlled shutdown, and kill it after ``timeout_s``."""
        stop_brokers([self._get_broker(broker)], timeout_s)

    def start_broker(self, broker: int = 1, *others: int) -> None:
        """Restart the stopped brokers with these ids, and wait until they join the cluster.

        The brokers keep their ports and data. A broker can join only while a majority is running.
        So if all brokers are stopped, restart them in one call.
        """
        stopped = [
            each for each in map(self._get_broker, (broker, *others)) if each.read_pid() is None
        ]
        if self._launch is None or not stopped:
            return
        for member in stopped:
            member.start(self._launch)
        if self._broker_count == 1:
            self._wait_ready(stopped, KAFKA_READY_S)
            return
        deadline = time.monotonic() + KAFKA_READY_S
        while absent := [each for each in stopped if not has_joined_cluster(each.address)]:
            self._check_brokers_running(absent)
            if time.monotonic() > deadline:
                raise Unreachable(
                    f"Broker {absent[0].node.node} is not ready {KAFKA_READY_S} s after its "
                    "restart."
                )
            time.sleep(0.1)

    def pause(self, broker: int = 1) -> None:
        """Freeze a broker with SIGSTOP: its connections stay open, but it does not respond."""
        self._get_broker(broker).pause()

    def resume(self, broker: int = 1) -> None:
        self._get_broker(broker).send_signal(signal.SIGCONT)

    def _get_broker(self, number: int) -> LocalBroker:
        if number not in self._brokers:
            known = (
                ", ".join(map(str, self._brokers)) or "none; Kafka is not started, or is external"
            )
            raise ConfigError(f"There is no broker {number} (local brokers: {known}).")
        return self._brokers[number]

    def _lock_directory(self) -> None:
        if self._requested_directory is None:
            directory = Path(tempfile.mkdtemp(prefix="onceflow-kafka-"))
        else:
            directory = self._requested_directory
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = (directory / "lock").open("a")
        if not _try_lock_file(lock) or _has_running_broker(directory):
            lock.close()
            raise ConfigError(
                f"Kafka is already running in {directory}. No broker was started. Stop it with "
                f"'onceflow kafka stop --dir {directory}', or choose another directory."
            )
        self._directory, self._lock = directory, lock

    def _unlock_and_clean_up_directory(self) -> None:
        self.release()
        if self._requested_directory is None and self._directory is not None:
            shutil.rmtree(self._directory, ignore_errors=True)
        self._directory, self._layout, self._launch, self._brokers = None, None, None, {}

    def _start_with_free_ports(self, launch: BrokerLaunchOptions) -> None:
        for attempt in range(1, _START_ATTEMPTS + 1):
            try:
                self._attempt_cluster_start(launch)
            except Unreachable as error:
                if "Address already in use" not in str(error) or attempt == _START_ATTEMPTS:
                    raise
                self._stop_all_brokers(0.0)
            else:
                return

    def _attempt_cluster_start(self, launch: BrokerLaunchOptions) -> None:
        directory = self.directory
        layout = choose_cluster_layout(
            load_cluster_layout(directory), self._broker_count, self._port
        )
        save_cluster_layout(directory, layout)
        self._layout = layout
        self._brokers = {node.node: LocalBroker(node, directory) for node in layout.nodes}
        members = list(self._brokers.values())
        settings = {**layout.settings, **self._settings}
        for member in members:
            member.configure(
                format_server_properties(member.node, layout.nodes, member.data, settings)
            )
        preparations = [(each, each.format_storage(launch, layout.cluster_id)) for each in members]
        for member, preparation in preparations:
            if preparation is not None and preparation.wait() != 0:
                raise Unreachable(f"Formatting Kafka's storage failed: {member.read_log_tail()}")
        for member in members:
            member.start(launch)
        self._wait_ready(members, KAFKA_READY_S)

    def _wait_ready(self, members: Sequence[LocalBroker], timeout_s: float) -> None:
        try:
            wait_for_cluster_ready(
                [each.address for each in members],
                timeout_s,
                lambda: self._check_brokers_running(members),
            )
        except TimeoutError as error:
            raise Unreachable(
                f"Kafka in {self._directory} is not ready after {timeout_s} s ({error}). See its "
                f"logs: {', '.join(str(each.log_path) for each in members)}"
            ) from error

    def _check_brokers_running(self, members: Sequence[LocalBroker]) -> None:
        for member in members:
            if member.read_pid() is None:
                raise Unreachable(
                    f"Broker {member.node.node} exited before it was ready. Last lines of "
                    f"{member.log_path}:\n{member.read_log_tail()}"
                )

    def _stop_all_brokers(self, timeout_s: float) -> None:
        stop_brokers(list(self._brokers.values()), timeout_s)


def _try_lock_file(file: IO[str]) -> bool:
    """Lock ``file`` until it is closed. Return False if another process holds the lock."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _has_running_broker(directory: Path) -> bool:
    layout = load_cluster_layout(directory)
    return layout is not None and any(
        LocalBroker(node, directory).read_pid() for node in layout.nodes
    )


def stop_brokers(brokers: Sequence[LocalBroker], timeout_s: float = KAFKA_STOP_S) -> None:
    """Shut down brokers in parallel, and kill those that are still running after ``timeout_s``."""
    if timeout_s:
        for broker in brokers:
            broker.terminate()
    deadline = time.monotonic() + timeout_s
    for broker in brokers:
        if not broker.wait_for_exit(max(0.0, deadline - time.monotonic())):
            broker.send_signal(signal.SIGKILL)
            broker.wait_for_exit(_KILL_TIMEOUT_S)


def get_external_bootstrap() -> str | None:
    """Return the address in ``ONCEFLOW_BROKER``, which replaces a local cluster, or None."""
    return os.environ.get("ONCEFLOW_BROKER") or None


def check_external_kafka_reachable(bootstrap: str) -> None:
    """Check that the Kafka cluster at ``ONCEFLOW_BROKER`` responds."""
    if not any(is_broker_responding(address) for address in parse_bootstrap_addresses(bootstrap)):
        raise Unreachable(
            f"Kafka is unreachable at {bootstrap} (ONCEFLOW_BROKER). Start it, or unset the "
            "variable to have a local broker started."
        )


def parse_bootstrap_addresses(bootstrap: str) -> list[ListenerAddress]:
    """Parse a bootstrap list of the form ``host:port,host:port``."""
    addresses: list[ListenerAddress] = []
    for item in bootstrap.split(","):
        host, colon, port = item.strip().rpartition(":")
        if not colon or not host or not port.isdigit():
            raise ConfigError(
                f"ONCEFLOW_BROKER must have the form host:port[,host:port...]; got {bootstrap!r}."
            )
        addresses.append(ListenerAddress(host, int(port)))
    return addresses


def _ignore_progress(_: str) -> None:
    """Discard a progress message. This is the default ``progress`` callback."""


PORT_PREFERRED = 9092
"""Kafka's usual port, which is used if it is free and no port was requested."""


@dataclass(frozen=True, slots=True)
class BrokerStatus:
    """A broker's number, port and process id (None if not running), and whether it responds."""

    broker: int
    port: int
    pid: int | None
    answers: bool


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """The status of a cluster and of each of its brokers.

    ``running`` is True if any broker responds. ``directory`` is None for an external cluster.
    """

    running: bool
    bootstrap: str
    directory: str | None
    brokers: tuple[BrokerStatus, ...]


def resolve_cluster_directory(directory: Path | None, port: int) -> Path:
    """Return the directory of a local Kafka cluster.

    ``directory`` (``--dir``) is used if given. Otherwise the cluster is looked up by ``port``
    (``--port``). With neither, the default directory is returned.
    """
    if directory is not None:
        return directory.absolute()
    root = ensure_cache_directory() / "kafka"
    if not port:
        return root / "local"
    try:
        cluster_dir = Path(_get_port_pointer_path(port).read_text())
    except FileNotFoundError:
        return root / f"local-{port}"
    layout = load_cluster_layout(cluster_dir)
    # If that cluster has since moved to another port, --port refers to a different cluster.
    has_port = layout is not None and any(node.port == port for node in layout.nodes)
    return cluster_dir if has_port else root / f"local-{port}"


def start_detached(
    directory: Path | None = None,
    *,
    brokers: int = 1,
    port: int = 0,
    heap_mb: int = 512,
    progress: Callable[[str], None] | None = None,
) -> ClusterStatus:
    """Start a cluster that outlives this process, and wait until it is ready.

    A cluster that is already running is left unchanged if all its brokers respond. If a
    broker does not respond, the cluster is restarted with its existing data.

    Args:
        directory: the cluster's directory. None selects a directory in the cache, based on
            ``port``.
        brokers: the number of brokers, 1 or 3. An existing cluster keeps the number that it
            was created with.
        port: the first broker's port. With 0, an existing cluster reuses its earlier ports,
            and a new cluster takes 9092, or a free port if 9092 is in use.
        heap_mb: the maximum Java heap of each broker.
        progress: called with a description before each slow step.
    """
    external = get_external_bootstrap()
    if external is not None:
        check_external_kafka_reachable(external)
        return status()
    cluster_dir = resolve_cluster_directory(directory, port)
    current = status(cluster_dir)
    if current.running:
        if port and current.brokers[0].port != port:
            raise ConfigError(
                f"Kafka is already running in {cluster_dir} on port {current.brokers[0].port}, not "
                f"{port}. Stop it first, or choose another directory."
            )
        if len(current.brokers) != brokers:
            raise ConfigError(
                f"Kafka is already running in {cluster_dir} with a broker count of "
                f"{len(current.brokers)}, not {brokers}. Stop it first, or choose another "
                "directory."
            )
        if all(each.answers for each in current.brokers):
            return current
        # A broker has died or hangs, so restart the whole cluster with its existing data.
    stop_detached(cluster_dir)
    cluster = LocalKafka(
        cluster_dir,
        brokers=brokers,
        port=port or choose_default_port(cluster_dir, brokers),
        heap_mb=heap_mb,
        progress=progress,
        tie=ProcessLifetime.DETACHED,
    )
    cluster.start()
    cluster.release()
    started = status(cluster_dir)
    record_cluster_ports(cluster_dir)
    return started


def stop_detached(directory: Path | None = None, *, port: int = 0) -> bool:
    """Stop the cluster in a directory, whichever process started it, and keep its data.

    Returns:
        Whether any broker was running.
    """
    external = get_external_bootstrap()
    if external is not None:
        raise ConfigError(
            f"ONCEFLOW_BROKER is set to {external}. onceflow did not start that cluster and will "
            "not stop it. Unset the variable to stop a local Kafka."
        )
    running = _list_running_brokers(_select_cluster_directory(directory, port))
    stop_brokers(running)
    return bool(running)


def status(directory: Path | None = None, *, port: int = 0) -> ClusterStatus:
    """Return the status of the cluster in a directory, or of the Kafka at ``ONCEFLOW_BROKER``."""
    external = get_external_bootstrap()
    if external is not None:
        up = any(is_broker_responding(address) for address in parse_bootstrap_addresses(external))
        return ClusterStatus(up, external, None, ())
    cluster_dir = _select_cluster_directory(directory, port)
    layout = load_cluster_layout(cluster_dir)
    brokers = tuple(_probe_broker_status(each) for each in _list_brokers(cluster_dir, layout))
    if layout is None and port:
        # onceflow started no cluster here, but another Kafka may be listening on the port.
        up = is_broker_responding(ListenerAddress("127.0.0.1", port))
        return ClusterStatus(up, f"127.0.0.1:{port}", None, ())
    bootstrap = "" if layout is None else layout.bootstrap
    return ClusterStatus(
        any(each.answers for each in brokers), bootstrap, str(cluster_dir), brokers
    )


def choose_default_port(cluster_dir: Path, brokers: int) -> int:
    """Return port 9092 if the cluster is new and that port is free; otherwise return 0.

    0 means that the cluster reuses its earlier ports or picks free ports.
    """
    if load_cluster_layout(cluster_dir) is not None:
        return 0
    wanted = range(PORT_PREFERRED, PORT_PREFERRED + brokers)
    return PORT_PREFERRED if all(is_port_free(port) for port in wanted) else 0


def record_cluster_ports(cluster_dir: Path) -> None:
    """Record which cluster directory each broker port belongs to.

    A later command that is given only ``--port`` can then find the cluster's directory.
    """
    for broker in _list_brokers(cluster_dir, load_cluster_layout(cluster_dir)):
        pointer = _get_port_pointer_path(broker.node.port)
        pointer.parent.mkdir(parents=True, exist_ok=True)
        pointer.write_text(str(cluster_dir))


def _select_cluster_directory(directory: Path | None, port: int) -> Path:
    """Return the directory of the local Kafka cluster that a CLI command should act on.

    Raises:
        ConfigError: no directory or port was given, the default cluster is stopped, and several
            other clusters are running.
    """
    cluster_dir = resolve_cluster_directory(directory, port)
    if directory is not None or port or _list_running_brokers(cluster_dir):
        return cluster_dir
    # The default cluster is stopped, so prefer another cluster that is running.
    ports = sorted(int(pointer.name) for pointer in _get_port_pointer_path(0).parent.glob("*"))
    running = {resolve_cluster_directory(None, each): each for each in ports}
    running = {each: port for each, port in running.items() if _list_running_brokers(each)}
    if len(running) > 1:
        raise ConfigError(
            "Several local Kafka clusters are running, on ports "
            f"{', '.join(map(str, running.values()))}. Nothing was changed. Select one with "
            "--port."
        )
    return next(iter(running), cluster_dir)


def _list_running_brokers(cluster_dir: Path) -> list[LocalBroker]:
    return [
        each
        for each in _list_brokers(cluster_dir, load_cluster_layout(cluster_dir))
        if each.read_pid() is not None
    ]


def _probe_broker_status(broker: LocalBroker) -> BrokerStatus:
    pid = broker.read_pid()
    up = pid is not None and is_broker_responding(broker.address)
    return BrokerStatus(broker.node.node, broker.node.port, pid, up)


def _list_brokers(cluster_dir: Path, layout: ClusterLayout | None) -> list[LocalBroker]:
    return [] if layout is None else [LocalBroker(node, cluster_dir) for node in layout.nodes]


def _get_port_pointer_path(port: int) -> Path:
    return ensure_cache_directory() / "kafka" / "ports" / str(port)
