"""The running wallet application: its versions, their workers, and the checks between steps."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from onceflow.engine.context.run_mode import SIMULATION
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.worker import SimulatedWorker
from simulation.operations.alerts import AlertMonitor
from simulation.operations.coordinator import MemoryCoordinator
from simulation.operations.design import Design
from simulation.operations.ledger import Ledger, ViolationError, require
from simulation.operations.terminal import Result, Terminal
from simulation.operations.wallet import INPUT, OUTPUT, Code, Surroundings, make_app

OUTPUT_PARTITIONS = 2
_WITH_COORDINATOR = replace(SIMULATION, settings={"http": "off"})
_OF_DEAD_LETTERS = ("OnceflowDeadLetters", "record_dead_lettered", "records_given_up")
_TIMEOUT_S = 60
_DRAIN_S = 7
"""Longer than the backoff after which an outbox sink or an agent tries again."""


class Version:
    """An application id, with the code that its workers get at their next start."""

    def __init__(self, code: Code) -> None:
        self.code = code
        self.workers: list[SimulatedWorker] = []

    @property
    def is_running(self) -> bool:
        return any(each.process for each in self.workers)


class Installation:
    """Starts and stops workers, runs commands, and waits for results.

    Attributes:
        active: The version that emits output.
        other: The standby or inactive version of an upgrade that is not finished.
        is_settling: Whether a rescale has begun, so that the workers leave some input unread.
    """

    def __init__(self, simulation: Simulation, design: Design, patch) -> None:
        self.simulation, self.design, self.kafka = simulation, design, simulation.kafka
        self.kafka.create_topic(INPUT, design.partitions, {"retention.ms": "-1"})
        self.kafka.create_topic(OUTPUT, OUTPUT_PARTITIONS, {"retention.ms": "-1"})
        # At their usual rates, these polls would take a third of all CPU time.
        simulation.environment.limits |= {"cutover_poll_ms": 300, "role_look_ms": 500}
        self.surroundings = Surroundings(design, simulation.scheduler)
        self.ledger = ledger = Ledger(simulation, design, self.surroundings)
        self._terminal = Terminal(simulation, self.surroundings, patch)

        def has_bad_payments() -> bool:
            if design.has_rebuilds and self.other:  # A standby also processes booked payments.
                return any(each["format"] for each in ledger.payments)
            return any(ledger.payments[each]["format"] for each in ledger.find_unbooked())

        def has_dead_letters() -> bool:
            newest = max(each["format"] for each in ledger.payments)
            lacks_fix = (
                design.has_rebuilds and self.other and self.other.code.newest_format < newest
            )
            return bool(lacks_fix or ledger.find_dead_lettered())

        def has_outage() -> bool:
            return self.surroundings.may_report_outage

        causes = {
            **dict.fromkeys(_OF_DEAD_LETTERS, has_bad_payments),
            **dict.fromkeys(("OnceflowStandsStill", "participant_unavailable"), has_outage),
            "OnceflowDeadLettersWaiting": has_dead_letters,
            "record_failed": lambda: has_bad_payments() or has_outage(),
        }
        coordinator = MemoryCoordinator(simulation.scheduler, patch)
        self._alerts = AlertMonitor(simulation, coordinator, causes, patch)
        self.active = self.add_version(Code(design.partitions))
        self.other: Version | None = None
        self.is_settling = False

    def add_version(self, code: Code) -> Version:
        version = Version(code)
        for _ in range(self.design.workers):
            make = partial(self._make_app, version)
            version.workers.append(self.simulation.add_worker(make, code.app_id, _WITH_COORDINATOR))
        return version

    def _make_app(self, version: Version, **settings):
        return make_app(self.design, version.code, self.surroundings, **settings)

    def run(self, line: str, version: Version | None = None) -> Result:
        """Run a command with the code of a version, on the machine of its first worker."""
        version = version or self.active
        make = partial(self._make_app, version, datadir=version.workers[0].directory)
        return self._terminal.run(line, make)

    def wait(self, condition, timeout_s: float = _TIMEOUT_S) -> bool:
        """Wait for a condition, but not beyond the first problem."""
        problems = self.simulation.problems
        is_met = self.simulation.wait_until(lambda: problems or condition(), timeout_s)
        if problems:
            self.simulation.sleep(0.5)  # Let an alert's cause show in the results, if it has one.
            self.ledger.check_new_entries()
            raise ViolationError(*problems[0])
        return is_met

    def start(self, *workers: SimulatedWorker) -> None:
        """Start workers, by default those of the active version, and wait until they are ready."""
        workers = workers or (*self.active.workers,)
        for each in workers:
            each.start()
            each.restart_s = None
        is_ready = self.wait(lambda: all(map(_is_ready, workers)))
        require(is_ready, "a worker does not become ready", workers)

    def stop(self, *workers: SimulatedWorker) -> None:
        """Stop workers gracefully, by default those of all versions."""
        workers = workers or (*self.simulation.workers,)
        for each in workers:
            each.shut_down()
        require(self.wait(lambda: not any(e.process for e in workers)), "a worker does not stop")

    def count_lag(self) -> int:
        group = self.active.code.app_id
        return self.kafka.lag(group, {each.topic for each in self.kafka.committed(group)} | {INPUT})

    def wait_until_processed(self) -> None:
        """Wait until each payment has an entry or is a dead letter, and no record waits."""
        ledger = self.ledger

        def find_missing() -> set[int]:
            return ledger.find_unbooked() - ledger.find_dead_lettered()

        self.wait(lambda: not self.count_lag() and not find_missing())
        require(not find_missing(), "payment lost", [ledger.payments[e] for e in find_missing()])
        require(not self.count_lag(), "records stay unread", self.count_lag())

    def settle(self) -> None:
        """End all outages, let the workers finish their work, and check the results."""
        self.surroundings.end_outages()
        self.start()
        if self.is_settling:
            self.simulation.sleep(_DRAIN_S)
            return
        self.wait_until_processed()
        self.wait(lambda: not any(map(self.ledger.count_undelivered, self.surroundings.databases)))
        self.ledger.check_rows(is_complete=True)
        self._alerts.check_calm()


def _is_ready(worker: SimulatedWorker) -> bool:
    """Return whether a worker is ready, apart from the effects of an outage."""
    if worker.runtime is None:
        return False
    reasons = worker.runtime.context.health.check_readiness().document.get("reasons", ())
    return {each["reason"] for each in reasons} <= {"stalled", "outbox_stalled"}
