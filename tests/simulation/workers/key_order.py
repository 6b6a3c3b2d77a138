"""Runs generated agents with ``concurrency=`` and ``in_order="key"`` under faults.

A slow call lasts until all records that must not wait for it have been committed.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial

from onceflow.errors import Unreachable
from onceflow.simulation.faults import FaultKind, inject_faults
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase
from simulation.workers.capacities import override_capacities
from simulation.workers.key_order_design import (
    CALL_TIMEOUT_S,
    RETRIES,
    Design,
    Ticket,
    draw_design,
)
from simulation.workers.key_order_oracle import CallOracle, Oracle, describe
from simulation.workers.key_order_program import Service, make_app
from simulation.workers.time_bound import BACKOFF_S_MAX, MARGIN_S, failover_terms
from simulation.workers.upgrader import SESSION_S

IDLE_S = 5
VERY_SLOW_S = 7
"""Longer than the timeouts of records, transactions, sessions and idle partitions."""


class Run:
    def __init__(self, simulation: Simulation, design: Design) -> None:
        self.simulation, self.design, self.kafka = simulation, design, simulation.kafka
        self.service = Service(simulation.scheduler)
        self.database = SimulatedDatabase(
            simulation.scheduler, rejects=lambda row: row["trouble"] == "rejected"
        )
        self.make_app = partial(make_app, design, self.service, self.database)
        self.kafka.network.session_s_max = SESSION_S
        for topic in ("tickets", "notes", "prices", "answers"):
            self.kafka.create_topic(topic, design.partitions)
        for topic in ("out", "yields", "late", "closed"):
            self.kafka.create_topic(topic, 1)
        if design.has_fault(FaultKind.SINK_OUTAGE):
            simulation.is_expected_exit = lambda ended: isinstance(ended.error, Unreachable)

    @property
    def bound_s(self) -> float:
        """The time within which results must follow the last fault; see `time_bound`."""
        design, troubles = self.design, [each.trouble for each in self.design.tickets]
        calls_s = 3 * sum(each.call_s for each in design.tickets)
        calls_s += sum("hangs" in each for each in troubles) * (RETRIES + 1) * CALL_TIMEOUT_S
        failover_s = sum(failover_terms(design.settings, SESSION_S).values()) * bool(design.faults)
        sink_s = BACKOFF_S_MAX * design.has_fault(FaultKind.SINK_OUTAGE)
        idle_s = max(IDLE_S, 2 * self.simulation.scheduler.now) * design.has("closing window")
        return MARGIN_S + calls_s + failover_s + sink_s + idle_s

    def wait_for(self, kind: str, describe_missing: Callable[[], object]) -> None:
        simulation, bound_s = self.simulation, self.bound_s
        if not simulation.wait_until(
            lambda: simulation.problems or not describe_missing(), bound_s
        ):
            simulation.report_problem(kind, f"missing after {bound_s:.1f} s: {describe_missing()}")

    def write(self, tickets: tuple[Ticket, ...]) -> None:
        for each in tickets:
            key = each.key and each.key.encode()
            if key and self.design.has("prices"):
                self.kafka.append("prices", key, b"%d" % each.number)
            self.simulation.sleep(each.gap_s)
            partition = None if key else each.partition
            self.kafka.append(each.topic, key, json.dumps(each).encode(), partition=partition)

    def start_worker(self, **settings):
        worker = self.simulation.add_worker(partial(self.make_app, **settings))
        worker.start()
        return worker

    def run_input_and_faults(self) -> None:
        simulation, design = self.simulation, self.design
        backlog = len(design.tickets) if design.has("backlog") else 1
        self.write(design.tickets[:backlog])
        for _ in range(1 + design.has("two workers")):
            self.start_worker()
        self.wait_for("no progress", lambda: not self.service.calls and "the first call")
        if design.has("added worker"):
            self.start_worker()
        writer = simulation.spawn(partial(self.write, design.tickets[backlog:]), "producer")
        inject_faults(simulation, design.faults, [self.database])
        writer.join()

    def run(self) -> None:
        simulation, design = self.simulation, self.design
        oracle = Oracle(simulation, design, self.database.rows)
        self.kafka.on_commit.append(oracle.add_commit)
        self.run_input_and_faults()
        if design.has("slow call", "very slow call"):
            self.wait_for("delayed by a slow call", lambda: describe(oracle.list_delayed()))
            simulation.sleep(VERY_SLOW_S if design.has("very slow call") else 0.3)
            self.service.is_slow = False
        self.wait_for("no progress", lambda: next(oracle.list_missing(), ""))
        # The idle timeout grows with the delay of the records, which is known only now.
        if design.has("closing window") and not simulation.problems:
            self.wait_for("no progress", lambda: oracle.has_open_windows and "closed windows")
        simulation.sleep(0.4)  # A duplicate would be in the next commit.
        is_concurrent = design.scanning is None
        if is_concurrent and simulation.scheduler.paths["log.concurrency_ignored"]:
            simulation.report_problem("false diagnostic", "concurrency_ignored")
        if not simulation.problems:
            oracle.check_rows()
        if is_concurrent and not simulation.problems:
            CallOracle(oracle, self.service).check()


def key_order(simulation: Simulation) -> None:
    design = draw_design(simulation.scheduler.get_random("key order"))
    for each in (design, *design.tickets):
        simulation.scheduler.trace("design", str(each))
    capacities = [("engine.calls.key_order_runner._BUFFERED_RECORDS_MAX", 1)]
    with override_capacities(capacities * design.has("small limits")):
        Run(simulation, design).run()
    simulation.problems[:] = [
        each._replace(detail=f"{each.detail}; in {design}") for each in simulation.problems[:1]
    ]
