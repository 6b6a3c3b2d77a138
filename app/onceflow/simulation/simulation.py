"""Runs a test scenario against simulated workers and a simulated Kafka cluster."""

from __future__ import annotations

import asyncio
import gc
import logging
import traceback
from collections.abc import Callable, Coroutine, Generator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from onceflow.engine.context.run_mode import SIMULATION, RunMode
from onceflow.environment import use_environment
from onceflow.observe.logs import StructuredLogMessage
from onceflow.public_names import get_public_name
from onceflow.simulation.determinism_patches import make_libraries_deterministic
from onceflow.simulation.environment import SimulatedEnvironment
from onceflow.simulation.kafka import Cluster, CommittedTransaction
from onceflow.simulation.scheduler import Scheduler, SimulatedThread
from onceflow.simulation.virtual_time_loop import VirtualLoop
from onceflow.simulation.worker import SimulatedWorker, WorkerExit

_POLL_S: Final = 0.05
"""How often `Simulation.wait_until` evaluates its condition."""

_CLUSTER_NUMBER_STEP: Final = 100
"""The distance between the numbers of clusters, which leaves room for `Cluster.replace`."""

_WAKEUP_DELAYS_S: Final = (0.00005, 0.0005, 0.003)
_CLOCK_READS_S: Final = (0.000001, 0.000001, 0.00002, 0.0003)
"""The possible costs of reading the clock, in seconds of virtual time.

Each simulation picks one cost at random. A higher cost models a busier machine.
"""


class GuaranteeViolation(NamedTuple):
    """Describes how a simulation violated a processing guarantee, such as exactly-once.

    To narrow down the cause, a failing simulation may be repeated with fewer faults. The
    repeat has reproduced the failure if its violation has the same ``kind``. The ``detail``
    may differ.
    """

    kind: str
    detail: str


class CommandKilled(Exception):  # noqa: N818 - named like the other errors
    """The simulated process of a CLI command was killed before the command finished."""


class Simulation:
    """Runs a test scenario deterministically, with workers and a simulated Kafka cluster.

    The same seed and scenario always produce the same result.

    Args:
        seed: The random seed, which determines all timing and randomness.
        directory: An empty directory for the workers' data.

    Attributes:
        sleep: A function that blocks the calling thread for a given number of virtual seconds.
        problems: The guarantee violations that the scenario has reported, and all unexpected worker
            exits.
        is_expected_exit: Called when a worker exits without having been stopped or killed. If it
            returns True, the exit is not reported as a problem.
        on_log: Callbacks that receive each log record. They run inside the simulated process that
            logs the record.
    """

    def __init__(self, seed: int, directory: Path) -> None:
        self.directory = directory
        self.scheduler = Scheduler(seed)
        self.sleep = self.scheduler.sleep
        self.kafka = Cluster(self.scheduler)
        self.environment = SimulatedEnvironment(self.scheduler, self.kafka)
        self.workers: list[SimulatedWorker] = []
        self.problems: list[GuaranteeViolation] = []
        self.is_expected_exit: Callable[[WorkerExit], bool] = lambda _: False
        self.on_log: list[Callable[[logging.LogRecord], None]] = [self._count_log_event]
        self._commands = 0
        machine = self.scheduler.get_random("machine")
        self.scheduler.wakeup_delay_s = machine.choice(_WAKEUP_DELAYS_S)
        self.environment.clock_read_s = machine.choice(_CLOCK_READS_S)
        self.kafka.on_commit.append(self._trace_commit)

    @property
    def digest(self) -> str:
        """A hash of the simulation's traced events, to verify that it repeats exactly."""
        return self.scheduler.digest

    def run[T](self, scenario: Callable[[], T]) -> T:
        """Run the blocking function ``scenario`` in virtual time, and return its result.

        The threads and objects of simulated workers are never cleaned up. So run a scenario with
        workers in a short-lived process; see `onceflow.simulation.runner`.

        Raises:
            SimulationError: The simulation is deadlocked, or hangs in real time.
        """

        def run_scenario_and_shut_down() -> T:
            try:
                return scenario()
            finally:
                self._shut_down()

        with ExitStack() as stack:
            stack.enter_context(use_environment(self.environment))
            stack.enter_context(make_libraries_deterministic(self.scheduler))
            stack.enter_context(_capture_logs(self.on_log))
            if gc.isenabled():  # when it runs depends on what the process has allocated before
                gc.disable()
                stack.callback(gc.enable)
            return self.scheduler.run(run_scenario_and_shut_down)

    def add_worker(
        self, make_app: Callable[[], Any], prefix: str = "worker", mode: RunMode = SIMULATION
    ) -> SimulatedWorker:
        """Add a simulated worker without starting it. Each start calls ``make_app``."""
        name = f"{prefix}-{len(self.workers)}"
        worker = SimulatedWorker(self.scheduler, name, self.directory / name, make_app, mode)
        worker.on_exit.append(partial(self._report_unexpected_exit, worker))
        self.workers.append(worker)
        return worker

    def add_cluster(self, bootstrap_servers: str) -> Cluster:
        """Add a Kafka cluster with its own network, for the clients that have this address."""
        others = self.environment.other_clusters
        number = _CLUSTER_NUMBER_STEP * (len(others) + 1)
        cluster = others[bootstrap_servers] = Cluster(self.scheduler, number)
        cluster.on_commit.append(self._trace_commit)
        return cluster

    def report_problem(self, kind: str, detail: str) -> None:
        """Record a `GuaranteeViolation` in ``problems``."""
        self.scheduler.trace("problem", kind)
        self.problems.append(GuaranteeViolation(kind, detail))

    def wait_until(self, condition: Callable[[], object], timeout_s: float) -> bool:
        """Block until ``condition()`` is true and return True, or return False on a timeout."""
        until_s = self.scheduler.now + timeout_s
        while not condition():
            if self.scheduler.now >= until_s:
                return False
            self.sleep(_POLL_S)
        return True

    def spawn(self, target: Callable[[], object], name: str) -> SimulatedThread:
        """Run ``target`` in a new simulated process, concurrently with the test scenario.

        If ``target`` raises, the simulation ends with that exception.
        """
        process = self.scheduler.create_process(name)
        return process.spawn(target, name)

    def run_command[T](self, command: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine function in a new simulated process, like a CLI command.

        This call blocks until the function has finished.

        Raises:
            CommandKilled: A fault has killed that process.
        """
        self._commands += 1
        process = self.scheduler.create_process(f"command-{self._commands}")
        process.on_error = lambda _: None  # raised below

        ended = self.scheduler.create_event()
        process.on_exit.append(ended.set)

        def run_command_on_new_loop() -> T:
            with closing(VirtualLoop(process)) as loop:
                asyncio.set_event_loop(loop)
                return loop.run_until_complete(command())

        thread = process.spawn(run_command_on_new_loop, "event-loop")
        thread.result.add_done_callback(lambda _: ended.set())
        ended.wait()
        process.kill()
        if not thread.result.done():
            raise CommandKilled(process.name)
        return thread.result.result()

    def _shut_down(self) -> None:
        """Kill all workers, which closes their stores and files."""
        self.environment.loses_buffered_writes = False
        for worker in self.workers:
            worker.restart_s = None
            worker.kill()

    def _report_unexpected_exit(self, worker: SimulatedWorker, ended: WorkerExit) -> None:
        if not ended.was_requested and not self.is_expected_exit(ended):
            cause = "".join(traceback.format_exception(ended.error, limit=-4))
            kind = f"worker exited: {get_public_name(type(ended.error))}"
            self.report_problem(kind, f"{worker.name} exited with code {ended.code}\n{cause}")

    def _trace_commit(self, transaction: CommittedTransaction) -> None:
        records = [(each.topic, each.offset, each.key, each.value) for each in transaction.records]
        self.scheduler.trace("committed records", records)

    def _count_log_event(self, record: logging.LogRecord) -> None:
        if isinstance(record.msg, StructuredLogMessage):
            self.scheduler.trace("log", record.msg.event.value)
            self.scheduler.count_path(f"log.{record.msg.event.value}")


class _ForwardingLogHandler(logging.Handler):
    def __init__(self, listeners: list[Callable[[logging.LogRecord], None]]) -> None:
        super().__init__()
        self._listeners = listeners

    def handle(self, record: logging.LogRecord) -> bool:
        """Pass a log record to the listeners, without taking the handler's lock.

        A thread of a killed simulated process could hold that lock forever.
        """
        for listener in self._listeners:
            listener(record)
        return True


@contextmanager
def _capture_logs(listeners: list[Callable[[logging.LogRecord], None]]) -> Generator[None]:
    """Temporarily redirect logging to the listeners instead of the usual handlers."""
    root, own = logging.getLogger(), logging.getLogger("onceflow")
    handlers, root_level, own_level = root.handlers, root.level, own.level
    root.handlers = [_ForwardingLogHandler(listeners)]
    root.setLevel(logging.WARNING)
    own.setLevel(logging.INFO)
    try:
        yield
    finally:
        root.handlers = handlers
        root.setLevel(root_level)
        own.setLevel(own_level)
