"""Checks that an outage changes no result of an order-sensitive program.

A seed draws a program and a sequence of records. It produces that sequence four times, for separate
accounts: as a backlog before the first start, live, during an outage of one worker, and during an
outage of all. Each time, every output must be what a model gives that takes one record at a time,
and must be committed within a `time_bound`.
"""

from __future__ import annotations

import json
import time
from collections import Counter
from dataclasses import dataclass, replace
from functools import partial
from random import Random

from onceflow.kafka.partitioner import partition_for
from onceflow.limits import RETRY_BACKOFF_S_MAX
from onceflow.simulation.faults import Fault, FaultKind, inject_faults
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.workers.capacities import override_capacities
from simulation.workers.outage_program import STEP_MS, Event, draw_design
from simulation.workers.refactoring import has_task
from simulation.workers.run import print_events
from simulation.workers.time_bound import Terms, check_in_time, failover_terms
from simulation.workers.upgrader import SESSION_S

RECORDS = 16
RECOVERY_S = 90
QUIET_SOURCE_S = 1
"""How long a sorted topic waits for a source without newer records (record-order.md)."""
FAULTS = (FaultKind.KILL, FaultKind.STOP, FaultKind.ABORTABLE_ERROR, FaultKind.UNKNOWN_COMMIT)


@dataclass
class Run:
    """``order`` is "arrival" to see the property fail."""

    simulation: Simulation
    seed: int
    order: str | None
    has_had_fault: bool = False
    """Whether any phase has had a fault, whose open transaction can outlast that phase."""

    def run(self) -> None:
        simulation, rng = self.simulation, Random(self.seed)
        self.design, self.events = draw_design(rng), list[Event]()
        if self.seed % 4 == 1 and not self.design.needs_explicit_order:
            self.design = replace(self.design, features=self.design.features | {"late owners"})
        self.delay_ms = rng.choice((0, 0, 86_400_000))
        simulation.kafka.network.session_s_max = SESSION_S
        settings = {}
        if rng.random() < 0.4:
            simulation.environment.limits["sort_buffer_bytes"] = rng.choice((0, 1500))
            settings = {"run_records": rng.choice((1, 3)), "commit_records": rng.choice((2, 5, 99))}
            settings["in_flight_records"] = rng.choice((3, 8, 99))
        for topic in (*self.design.routes, "prices", "owners", "out"):
            simulation.kafka.create_topic(topic, self.design.partitions)
        for number in range(self.design.partitions):  # This is the table's initial load.
            simulation.kafka.append("prices", b"none", b"0", partition=number, timestamp_ms=1)
        make_app = partial(self.design.make_app, settings, self.order)
        first, second = (simulation.add_worker(make_app) for _ in range(2))
        self.run_phase("backlog", rng, [first, second])
        simulation.wait_until(lambda: has_task(first) and has_task(second), RECOVERY_S)
        phases = [("live", []), ("one", [first]), ("all", [first, second])]
        for name, down in rng.sample(phases, len(phases)):
            if not simulation.problems:
                self.run_phase(name, rng, down)

    def run_phase(self, name: str, rng: Random, down: list) -> None:
        """Produce the records, while the workers ``down`` are away for most of the time."""
        simulation, start_ms = self.simulation, round(time.time() * 1000)
        kind = "never started" if name == "backlog" else rng.choice(("kill", "pause", "pause"))
        records, begin = Random(self.seed), rng.randrange(RECORDS // 2)
        for number in range(RECORDS):
            simulation.sleep(max(0, (start_ms + number * STEP_MS) / 1000 - time.time()))
            self.append(records, name, number, start_ms + number * STEP_MS - self.delay_ms)
            if "late owners" in self.design.features and number % 5 == 4:
                at_ms = start_ms + number * STEP_MS + 1 - self.delay_ms
                self.produce("owners", f"{name}-{number // 5}", number, at_ms)
            for worker in down if number == begin and name != "backlog" else ():
                getattr(worker, kind)()
        if down and rng.random() < 0.3:  # longer than the session timeout and the idle timeout
            simulation.sleep(7)
        for worker in down:
            worker.resume() if kind == "pause" else worker.start()
        if down and rng.random() < 0.15:
            fault = Fault(rng.choice(FAULTS), rng.uniform(0, 1.5), rng.randrange(2), 0.2, None)
            inject_faults(simulation, [fault])
            self.has_had_fault = True
        self.has_had_fault |= name in ("one", "all")
        terms = failover_terms({}, SESSION_S) if self.has_had_fault else {}
        if "late owners" in self.design.features:
            terms["retries"] = RETRY_BACKOFF_S_MAX
        routes = self.design.routes.values()
        sorts = max(("deduplicate" in each) + ("group_by" in each) for each in routes)
        self.check_results(name, terms | {"quiet sources": sorts * QUIET_SOURCE_S})

    def append(self, rng: Random, phase: str, number: int, at_ms: int) -> None:
        design = self.design
        topic = rng.choice([*design.routes, *design.routes, *design.features & {"prices"}])
        account, failure = f"{phase}-{rng.randrange(3)}", ""
        if self.seed % 4 == 0 and rng.random() < 0.1:
            failure = rng.choice(("before", "after", "always"))
        event = Event(number, topic, account, f"{phase}{topic}{rng.randrange(8)}", at_ms, failure)
        is_regrouped = "group_by" in design.routes.get(topic, "")
        key = f"k{rng.randrange(6)}" if is_regrouped else account
        if (phase, topic) == ("backlog", "prices"):
            return  # At a first start, a table is loaded to its end.
        self.events.append(event)
        self.produce(topic, key, number if topic == "prices" else event._asdict(), at_ms)

    def produce(self, topic: str, key: str, value: object, at_ms: int) -> None:
        partition = partition_for(key.encode(), self.design.partitions)
        self.simulation.kafka.append(
            topic, key.encode(), json.dumps(value).encode(), partition=partition, timestamp_ms=at_ms
        )

    def read_results(self) -> Counter:
        return Counter(tuple(json.loads(e.value)) for e in self.simulation.kafka.records("out"))

    def check_results(self, phase: str, terms: Terms) -> None:
        expected, begin_s = self.design.expect(self.events), self.simulation.scheduler.now
        self.simulation.wait_until(
            lambda: len(self.simulation.kafka.records("out")) >= expected.total(), RECOVERY_S
        )
        if (found := self.read_results()) != expected:
            missing, surplus = sorted(expected - found), sorted(found - expected)
            self.simulation.report_problem(
                "wrong result" if surplus else "no progress",
                f"{phase}, {self.design}: missing {missing[:3]}, surplus {surplus[:3]}",
            )
            return
        elapsed_s = self.simulation.scheduler.now - begin_s
        for problem in check_in_time(terms, elapsed_s, f"{phase}, {self.design}"):
            self.simulation.report_problem(*problem)


def run_request(request: dict) -> dict:
    started_s, seed = time.process_time(), request["seed"]
    capacities = [("engine.intake.sort_buffer._CHUNK_RECORDS", 2)] * (seed % 2)
    with temporary_run_directory() as directory, override_capacities(capacities):
        simulation = Simulation(seed, directory)
        if request.get("is_verbose"):
            print_events(simulation)
        simulation.run(Run(simulation, seed, request.get("order")).run)
    cpu_s = time.process_time() - started_s
    return {
        "problems": simulation.problems[:5],
        "paths": simulation.scheduler.paths,
        "cpu_s": cpu_s,
    }
