"""Adds databases that lose their last commits to plans, and judges how the workers react.

An outbox must end with exact rows, which the ordinary oracle checks. So must a two-phase sink,
unless the workers stop with exit code 4 and name offsets that cover every lost row.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from random import Random

from harness.sinks.loss_reports import affected_offsets
from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.simulation.faults import Fault, FaultKind
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase
from onceflow.simulation.worker import WorkerExit
from simulation.workers import oracle
from simulation.workers.ledger import Ledger
from simulation.workers.model import Plan, Sink, Source
from simulation.workers.oracle_ttl import expiry_tags_for

SHARE = 0.4
"""The share of the suitable plans whose databases lose commits."""
PATIENCE_S = 150
_POINTS = (
    *(CrashPoint.BEFORE_PREPARE, CrashPoint.DURING_PREPARE, CrashPoint.AFTER_PREPARE),
    *(CrashPoint.AFTER_FINISH, CrashPoint.AFTER_RAISE, CrashPoint.BEFORE_CLAIM),
)


def with_sink_loss(rng: Random, plan: Plan) -> Plan:
    """Return the plan, possibly with failovers of its databases, some shortly after a restart."""
    needs_running_workers = plan.operations or plan.restart_s or plan.is_bounded
    has_rows_without_offsets = any(
        each.source is Source.JOIN_AT_ONCE and Sink.TWO_PHASE in each.sinks for each in plan.agents
    )
    has_database = Sink.TWO_PHASE in plan.sinks or Sink.OUTBOX in plan.sinks
    if needs_running_workers or has_rows_without_offsets or not has_database:
        return plan
    faults = [*plan.faults]
    for _ in range(rng.choice((1, 1, 2)) if rng.random() < SHARE else 0):
        at_s = rng.uniform(0.2, 2 + max((each.at_s for each in plan.records), default=0))
        if kind := rng.choice((None, None, FaultKind.STOP, FaultKind.KILL)):
            faults += [Fault(kind, at_s, each, 0.2) for each in range(rng.randint(1, plan.workers))]
            at_s += rng.choice((0.1, 3, 12))
        point = rng.choice((None, rng.choice(_POINTS).value))
        faults.append(Fault(FaultKind.SINK_LOSES_COMMITS, at_s, point=point))
    return replace(plan, faults=tuple(faults))


def restart_one_worker(simulation: Simulation) -> str:
    """Stop all workers and start one, as the guide says. Return its error, if it exits with 4."""
    for worker in simulation.workers:
        worker.shut_down()
        worker.kill()
    worker = simulation.workers[0]
    simulation.sleep(15)  # All sessions expire.
    exits = len(worker.exits)
    worker.start()
    simulation.wait_until(lambda: worker.exits[exits:], PATIENCE_S)
    return "".join(str(each.error) for each in worker.exits[exits:] if each.code == 4)


class SinkLossOracle:
    """Checks the exits that report lost rows of a two-phase sink."""

    def __init__(
        self, simulation: Simulation, ledger: Ledger, database: SimulatedDatabase | None
    ) -> None:
        self.has_stopped = False
        self._simulation = simulation
        self._ledger = ledger
        self._database = database

    def accept_exit(self, ended: WorkerExit) -> bool:
        """Return whether a worker has exited because something is really lost."""
        is_report = ended.code == 4 and "Committed rows are missing" in str(ended.error)
        if not (is_report and self._database and self._database.has_lost_commits):
            return False
        # A transaction whose rows were all rejected is empty, but its loss is still reported.
        is_lost = self._find_lost_tags() or self._simulation.scheduler.paths["sink.empty_prepare"]
        self.has_stopped |= bool(is_lost)
        return bool(is_lost)

    def check_report(self) -> None:
        """Check that a restarted worker stops again, and names the offset of every lost row."""
        simulation = self._simulation
        simulation.scheduler.count_path("sink.loss_reported")
        message = restart_one_worker(simulation)
        named, lost = affected_offsets(message), self._find_lost_tags()
        if lost and not message:
            simulation.report_problem("two_phase sink: a restart hides the loss", str(lost))
        missed = [
            each.position
            for agent, deliveries in oracle.processed_records(self._ledger).items()
            for each in deliveries
            if oracle.tag_of(agent, each) in lost
            and each.position.offset not in named.get(each.position[:2], ())
        ]
        if missed:
            simulation.report_problem("two_phase sink: lost row not named", f"{missed}: {message}")

    def _find_lost_tags(self) -> Counter[str]:
        ledger = self._ledger
        expected = Counter(oracle.tags_for(Sink.TWO_PHASE, oracle.processed_records(ledger)))
        expected.update(expiry_tags_for(Sink.TWO_PHASE, ledger))
        return expected - Counter(row["tag"] for row in self._database.rows)
