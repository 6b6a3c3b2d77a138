"""Checks that an outage changes no result of an order-sensitive program.

A seed draws a program and a sequence of records. It produces that sequence in up to four phases,
for separate accounts: as a backlog before the first start, live, during an outage of one worker,
and during an outage of all. Each time, every output must be what `outage_oracle` gives, and must be
committed within a `time_bound`. If the oracle finds a cause for disorder, each worker must log that
cause instead, and the outputs may have any values.
"""

from __future__ import annotations

import json
import logging
import time
from dataclasses import dataclass
from functools import partial
from random import Random

from onceflow.limits import RETRY_BACKOFF_S_MAX
from onceflow.observe.logs import StructuredLogMessage
from onceflow.simulation.faults import Fault, FaultKind, inject_faults
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase
from simulation.workers.capacities import override_capacities
from simulation.workers.inputs import is_transactional
from simulation.workers.outage_design import (
    DERIVED_PRICES,
    FIRST_EXTENDED_SEED,
    STEP_MS,
    Design,
    draw_design,
)
from simulation.workers.outage_input import RECORDS, InputWriter
from simulation.workers.outage_oracle import Oracle, find_causes
from simulation.workers.outage_program import make_app
from simulation.workers.refactoring import has_task
from simulation.workers.run import print_events
from simulation.workers.time_bound import Terms, check_in_time, failover_terms
from simulation.workers.upgrader import SESSION_S

RECOVERY_S = 90
QUIET_SOURCE_S = 1
"""How long a sorted topic waits for a source without newer records (record-order.md)."""
IDLE_S = 5
"""The idle timeout of a live topic (concepts/event-time.md)."""
FAULTS = (FaultKind.KILL, FaultKind.STOP, FaultKind.ABORTABLE_ERROR, FaultKind.UNKNOWN_COMMIT)


@dataclass
class Run:
    """``order`` is "arrival" to see the property fail. ``design`` replaces the drawn one."""

    simulation: Simulation
    seed: int
    order: str | None
    design: Design | None
    has_had_fault: bool = False
    """Whether any phase has had a fault, whose open transaction can outlast that phase."""

    @property
    def is_extended(self) -> bool:
        return self.seed >= FIRST_EXTENDED_SEED

    def run(self) -> None:
        simulation, rng = self.simulation, Random(self.seed)
        drawn = draw_design(self.seed, rng)
        self.design, self.phase, self.warnings = self.design or drawn, "backlog", []
        self.delay_ms = rng.choice((0, 0, 86_400_000)) * (not self.design.has("quiet"))
        simulation.kafka.network.session_s_max = SESSION_S
        simulation.on_log.append(self.record_warning)
        self.input = InputWriter(simulation.kafka, self.design, self.seed)
        self.input.create_topics()
        self.database = SimulatedDatabase(simulation.scheduler)
        program = partial(make_app, self.design, self.draw_limits(rng), self.order, self.database)
        first, second = (simulation.add_worker(program) for _ in range(2))
        self.run_phase("backlog", rng, [first, second])
        simulation.wait_until(lambda: has_task(first) and has_task(second), RECOVERY_S)
        down = {"live": [], "one": [first], "all": [first, second]}
        for name in self.draw_phases(rng):
            if not simulation.problems:
                self.run_phase(name, rng, down[name])
        if self.order is None:
            self.check_warnings()

    def draw_limits(self, rng: Random) -> dict:
        """Set the size of the sort buffer, and return the application's settings."""
        if self.is_extended:  # A design without this feature keeps the seed's other draws.
            rng = Random(rng.random())
        if not (self.design.has("small limits") if self.is_extended else rng.random() < 0.4):
            return {}
        self.simulation.environment.limits["sort_buffer_bytes"] = rng.choice((0, 1500))
        return {
            "run_records": rng.choice((1, 3)),
            "commit_records": rng.choice((2, 5, 99)),
            "in_flight_records": rng.choice((3, 4, 8) if self.is_extended else (3, 8, 99)),
        }

    def draw_phases(self, rng: Random) -> list[str]:
        """Return the phases after the backlog. Most extended seeds have one, to save time."""
        phases = rng.sample(("live", "one", "all"), 3)
        if not self.is_extended:
            return phases
        outage = rng.choice(("one", "all"))
        outage = "all" if self.design.has("global grows") else outage
        return [name for name in phases if rng.random() < 0.08 or name == outage]

    def write_input(self, rng: Random, down: list, kind: str) -> None:
        """Write a phase's records, and kill or pause the workers ``down`` in its first half."""
        start_ms, begin = round(time.time() * 1000), rng.randrange(RECORDS // 2)
        if self.is_extended:  # No event may have the time at which a tumbling window closes.
            start_ms += STEP_MS + 5 - start_ms % 10
            self.simulation.sleep(start_ms / 1000 - time.time())
        self.input.begin_phase(self.phase, start_ms - self.delay_ms)
        for number in range(RECORDS):
            self.simulation.sleep(max(0, (start_ms + number * STEP_MS) / 1000 - time.time()))
            self.input.write_step(number)
            if number == begin and self.phase != "backlog":
                for worker in down:
                    getattr(worker, kind)()
                if self.phase == "all" and self.design.has("global grows"):
                    self.input.add_countries(start_ms + number * STEP_MS - self.delay_ms)
        if self.phase == "backlog":
            self.backlog = len(self.input.events)

    def run_phase(self, name: str, rng: Random, down: list) -> None:
        """Produce the records, while the workers ``down`` are away for most of the time."""
        simulation, self.phase = self.simulation, name
        kind = "never started" if name == "backlog" else rng.choice(("kill", "pause", "pause"))
        if name == "all" and self.design.has("global grows"):
            kind = "kill"  # A paused worker does not know that it has to catch up.
        begin_s = simulation.scheduler.now
        self.write_input(rng, down, kind)
        if down and rng.random() < 0.3:  # longer than the session timeout and the idle timeout
            simulation.sleep(7)
        for worker in down:
            worker.resume() if kind == "pause" else worker.start()
        if down and rng.random() < 0.15:
            fault = Fault(rng.choice(FAULTS), rng.uniform(0, 1.5), rng.randrange(2), 0.2, None)
            inject_faults(simulation, [fault])
            self.has_had_fault = True
        self.has_had_fault |= name in ("one", "all")
        self.check_results(self.get_terms(age_s=simulation.scheduler.now - begin_s))

    def get_terms(self, age_s: float) -> Terms:
        """Return the permitted waits of a phase whose first record is ``age_s`` old."""
        design = self.design
        terms = failover_terms({}, SESSION_S) if self.has_had_fault else {}
        if design.has("late owners"):
            terms["retries"] = RETRY_BACKOFF_S_MAX
        if design.has("quiet"):
            if any(each.failure for each in self.input.events):  # Its partition is paused.
                terms["retries"], age_s = RETRY_BACKOFF_S_MAX, age_s + RETRY_BACKOFF_S_MAX
            terms["idle timeout"] = max(IDLE_S, 2 * age_s)
        sorts = max(len({*design.get_steps(each)} - {"direct"}) for each in design.routes)
        return terms | {"quiet sources": (sorts + design.has(*DERIVED_PRICES)) * QUIET_SOURCE_S}

    def check_results(self, terms: Terms) -> None:
        simulation, rows = self.simulation, self.database.rows
        oracle = Oracle(self.design, self.input.events, self.backlog)
        begin_s = simulation.scheduler.now

        def is_complete() -> bool:
            has_outputs = len(simulation.kafka.records("out")) >= len(oracle.outputs)
            return has_outputs and "no progress" not in dict(oracle.check_rows(rows))

        simulation.wait_until(lambda: simulation.problems or is_complete(), RECOVERY_S)
        outputs = [json.loads(each.value) for each in simulation.kafka.records("out")]
        problems = dict([*oracle.check_rows(rows), *oracle.check_outputs(outputs)]).items()
        elapsed_s = simulation.scheduler.now - begin_s
        logged = sorted({message.event.value for _, message in self.warnings})
        for kind, detail in problems or check_in_time(terms, elapsed_s, "results"):
            simulation.report_problem(kind, f"{detail}; warnings: {logged}")

    def record_warning(self, record: logging.LogRecord) -> None:
        if isinstance(record.msg, StructuredLogMessage) and record.levelno >= logging.WARNING:
            self.warnings.append((self.simulation.scheduler.current.name, record.msg))

    def check_warnings(self) -> None:
        causes, report = find_causes(self.design), self.simulation.report_problem
        found = [
            (process, keys.get("cause"), keys.get("topic"))
            for process, (event, keys) in self.warnings
            if event.value == "order_not_guaranteed"
        ]
        if false := [each for each in found if each[1] not in causes or not each[2]]:
            report("false diagnostic", f"{false[0]}, but the causes are {causes}")
        for worker in self.simulation.workers if causes else ():
            logged = [cause for name, cause, _ in found if name.startswith(worker.name)]
            if causes[0] not in logged:
                report("no diagnostic", f"{worker.name} did not log the cause {causes[0]!r}")


def run_request(request: dict) -> dict:
    started_s, seed = time.process_time(), request["seed"]
    capacities = [("engine.ordering.sort_buffer._CHUNK_RECORDS", 2)] * (seed % 2)
    with temporary_run_directory() as directory, override_capacities(capacities):
        simulation = Simulation(seed, directory)
        simulation.kafka.has_transactional_input = is_transactional(seed)
        if request.get("is_verbose"):
            print_events(simulation)
        design = Design.parse(request["design"]) if request.get("design") else None
        run = Run(simulation, seed, request.get("order"), design)
        try:
            simulation.run(run.run)
        except Exception as error:
            error.add_note(f'seed {seed}, phase {run.phase} of "{run.design}"')
            raise
    cpu_s = time.process_time() - started_s
    return {
        "problems": [
            (kind, f'phase {run.phase} of "{run.design}": {detail}')
            for kind, detail in simulation.problems[:5]
        ],
        "digest": simulation.digest,
        "paths": simulation.scheduler.paths,
        "cpu_s": cpu_s,
    }
