"""Checks that the result of a stage is never late for the next stage, and that none waits too long.

A seed draws a chain of two or three stages and its input, which is never late. Each stage must emit
the results of `chain_oracle` once, within a `time_bound`, and no diagnostic may appear.
"""

from __future__ import annotations

import json
import logging
import time
from collections import Counter
from itertools import count
from random import Random

from onceflow.kafka.partitioner import partition_for
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.logs import StructuredLogMessage
from onceflow.simulation.faults import Fault, FaultKind, inject_faults
from onceflow.simulation.kafka import CommittedTransaction
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.scheduler import START_WALL_S
from onceflow.simulation.simulation import Simulation
from simulation.workers.actions import STOP_S, run_until_end
from simulation.workers.capacities import CAPACITIES, override_capacities
from simulation.workers.chain_design import Design, draw_design
from simulation.workers.chain_oracle import (
    KEYS,
    Item,
    compute_due_ms,
    compute_results,
    find_wrong_totals,
)
from simulation.workers.chain_program import (
    IDLE_AFTER_S,
    ProgramWriter,
    get_results_topic,
    list_links,
    list_topics,
    pack,
)
from simulation.workers.outages import IDLE_S
from simulation.workers.run import print_events
from simulation.workers.time_bound import Terms, check_in_time, failover_terms
from simulation.workers.upgrader import SESSION_S

RECORDS = 20
HISTORY_AGE_MS = 86_400_000
"""The age of the input in seeds in which no idle timeout may advance the watermark."""
FAULTS = {"kill": FaultKind.KILL, "abort": FaultKind.ABORTABLE_ERROR, "rebalance": FaultKind.STOP}
NEED_ORDER = ("timers", "ttl", "sliding", "diamond", "time_order", "reads_back")
"""Designs with one of these may get the advice `order_not_guaranteed`, which `outages` checks."""

Arrival = tuple[int, str, Item]
"""The time that the producer has reached, and the topic and record that it writes then."""


def draw_input(rng: Random, design: Design) -> list[Arrival]:
    """Draw records that each have one bit as their weight, so that a sum shows its records."""
    readers, arrivals, now_ms = design.get_readers(), [], 0
    unit_ms = 1000 if design.has("whole_seconds") else 1
    gaps_ms = (1001,) if design.has("idle") else (1001, 1001, 3000, 8000)
    for number in range(RECORDS):
        now_ms += rng.randrange(0, rng.choice(gaps_ms), unit_ms)
        topic = rng.choice(("input", *readers))
        limit_ms = min(min(each.graces_s) for each in readers[topic]) * 1000
        delay_ms = rng.choice((0, limit_ms, rng.randrange(0, limit_ms + 1, unit_ms)))
        item = Item(now_ms - delay_ms * design.has("disorder"), rng.choice(KEYS), 1 << number)
        arrivals.append((now_ms, topic, item))
    return arrivals


class Run:
    def __init__(self, simulation: Simulation, seed: int, design: Design) -> None:
        self.simulation, self.design, self.seed = simulation, design, seed
        self.rng = rng = Random(seed)
        self.origin_ms = int(START_WALL_S * 1000) - HISTORY_AGE_MS * (not design.has("idle"))
        self.arrivals = draw_input(Random(f"input {seed}"), design)
        self.inputs = {
            name: [item for _, topic, item in self.arrivals if topic == name]
            for name in design.get_readers()
        }
        self.expected = compute_results(design, self.inputs)
        self.restart_ms = 0
        limits = {"run_records": rng.choice((1, 3)), "commit_records": rng.choice((2, 5, 99))}
        settings = limits if design.has("small_capacities") else {}
        if design.has("time_order"):  # The results of callbacks can follow newer records.
            settings = {**settings, "ignore_diagnostics": ["order_not_kept"]}
        self.program = ProgramWriter(design, 0, settings)

    def run(self) -> None:
        simulation, design, arrivals = self.simulation, self.design, self.arrivals
        simulation.kafka.network.session_s_max = SESSION_S
        simulation.on_log.append(self.check_log)
        for topic in (*list_topics(design), "late"):
            simulation.kafka.create_topic(topic, design.partitions)
        for _ in range(1 + design.has("two_workers")):
            simulation.add_worker(self.program.make_app)
        if design.has("shortened", "raised"):
            cut = self.rng.randrange(RECORDS // 4, RECORDS)
            mixed = cut // 2 if design.has("rolling") else cut
            self.deploy(arrivals[:mixed])
            if mixed < cut:
                self.restart_first_worker(arrivals[mixed:cut])
            self.stop_first_deployment(arrivals[cut - 1][0])
            arrivals = self.arrivals[cut:]
        self.deploy(arrivals, has_faults=True)
        if design.has("sentinels"):
            self.end_with_sentinels()
        elif design.has("idle"):
            self.end_with_idle_timeout()
        else:
            self.end_with_bounded_run()
        if not simulation.problems:
            simulation.sleep(1)  # A duplicate may follow the last result.
            self.check_results()

    def deploy(self, arrivals: list[Arrival], *, has_faults: bool = False) -> None:
        """Start the workers, and write the input before or afterwards."""
        simulation, design, rng = self.simulation, self.design, self.rng
        if design.has("backlog"):
            self.write_input(arrivals, pause_s=0)
        for worker in simulation.workers:
            worker.start()
        kinds = [kind for name, kind in FAULTS.items() if has_faults and design.has(name)]
        faults = [Fault(kind, rng.uniform(0, 5), rng.randrange(2), 0.2) for kind in kinds]
        self.faults = simulation.spawn(lambda: inject_faults(simulation, faults), "faults")
        if not design.has("backlog"):
            self.write_input(arrivals, pause_s=rng.choice((0.05, 0.3)))

    def write_input(self, arrivals: list[Arrival], pause_s: float) -> None:
        for now_ms, topic, item in arrivals:
            if self.design.has("idle"):
                pause_s = max(0, (self.origin_ms + now_ms) / 1000 - time.time())
            self.simulation.sleep(pause_s)
            self.produce(topic, item)

    def produce(self, topic: str, item: Item) -> None:
        value, at_ms = json.dumps(pack(item.key, item.weight)).encode(), self.origin_ms + item.at_ms
        options = {"partition": self.get_partition(item.key), "timestamp_ms": at_ms}
        self.simulation.kafka.append(topic, item.key.encode(), value, **options)

    def get_partition(self, key: str) -> int:
        return partition_for(key.encode(), self.design.partitions)

    def restart_first_worker(self, arrivals: list[Arrival]) -> None:
        """Write input while only the first worker runs the new code."""
        simulation = self.simulation
        simulation.sleep(3)
        self.shut_down(simulation.workers[:1])
        self.program.deployment = 1
        simulation.workers[0].start()
        self.write_input(arrivals, pause_s=1)

    def stop_first_deployment(self, now_ms: int) -> None:
        simulation = self.simulation
        # A live producer that paused for the idle timeout would make its own records late.
        timeout_s = 1 if self.design.has("idle") else 5
        simulation.wait_until(lambda: not simulation.kafka.lag("chain", [*self.inputs]), timeout_s)
        simulation.sleep(self.rng.choice((0, timeout_s / 2)))
        self.shut_down(simulation.workers)
        self.program.deployment, self.restart_ms = 1, now_ms

    def shut_down(self, workers: list) -> None:
        for worker in workers:
            worker.shut_down()
        if not self.simulation.wait_until(lambda: not any(e.process for e in workers), STOP_S):
            self.simulation.report_problem("no shutdown", f"{workers} did not stop")

    def get_due_ms(self, number: int) -> int:
        last_ms = max((each.at_ms for each in self.expected[number]), default=0)
        return compute_due_ms(self.design.stages[: number + 1], last_ms, self.restart_ms)

    def end_with_sentinels(self) -> None:
        """Advance stream time just as far as each stage in turn needs it.

        A topic between two stages could have other producers, so it gets sentinels too, but only
        once it has all results.
        """
        design, now_ms = self.design, self.arrivals[-1][0]
        keys = [
            next(key for key in map("end{}".format, count()) if self.get_partition(key) == each)
            for each in range(design.partitions)
        ]
        for number in range(len(design.stages)):
            now_ms = max(now_ms, self.get_due_ms(number))
            for topic in (*self.inputs, *list_links(design, number)):
                for key in keys:
                    self.produce(topic, Item(now_ms, key, 0))
            self.await_stage(number, {}, f"at stream time {now_ms / 1000}")

    def end_with_idle_timeout(self) -> None:
        """Wait for each stage. An estimated timeout is twice the age of a topic's records."""
        oldest_ms = min(item.at_ms for _, _, item in self.arrivals)
        for number in range(len(self.design.stages)):
            now_s = time.time() - self.origin_ms / 1000
            estimate_s = max(IDLE_S, 2 * (now_s - oldest_ms / 1000))
            terms = {
                "until due": max(0, self.get_due_ms(number) / 1000 - now_s),
                "age of results": sum(max(e.graces_s) for e in self.design.stages[:number]),
                "idle timeout": IDLE_AFTER_S if self.design.has("idle_after") else estimate_s,
            }
            if self.design.has("idle_after"):  # A watermark continues from its last record.
                terms["span of the input"] = (self.arrivals[-1][0] - oldest_ms) / 1000
            self.await_stage(number, terms, "with idle input")

    def end_with_bounded_run(self) -> None:
        self.faults.join()
        first, *others = self.simulation.workers
        self.shut_down(others)
        run_until_end(self.simulation, first)
        first.shut_down()
        self.check_results()
        for number in range(len(self.design.stages)):
            if not self.simulation.problems and (missing := self.describe_missing(number)):
                self.simulation.report_problem("missing after a bounded run", missing)

    def await_stage(self, number: int, terms: Terms, when: str) -> None:
        simulation, scheduler = self.simulation, self.simulation.scheduler
        if self.design.has("kill", "rebalance"):
            terms = terms | failover_terms({}, SESSION_S)
        begin_s, sizes = scheduler.now, None
        topics = [simulation.kafka.records(each) for each in (*list_topics(self.design), "late")]
        while not simulation.problems:
            if sizes != (sizes := [*map(len, topics)]):
                self.check_results()
                if not (missing := self.describe_missing(number)):
                    return
            if not self.faults.result.done():
                begin_s = scheduler.now
            for problem in check_in_time(terms, scheduler.now - begin_s, f"{missing} {when}"):
                simulation.report_problem(*problem)
            simulation.sleep(0.1)

    def read_results(self, number: int) -> list[tuple[Item, int]]:
        """Return the committed results of a stage, each with the total of a sliding window."""
        results = []
        for record in self.simulation.kafka.records(get_results_topic(self.design, number)):
            value = json.loads(record.value)
            at_ms = value.get("at_ms", record.timestamp_ms) - self.origin_ms
            if weight := value["weight"]:
                results.append((Item(at_ms, record.key.decode(), weight), value.get("total")))
        return results

    def describe_missing(self, number: int) -> str:
        missing = Counter(self.expected[number]) - Counter(e for e, _ in self.read_results(number))
        return f"stage {number} lacks {sorted(missing)[:3]}" if missing else ""

    def check_results(self) -> None:
        report = self.simulation.report_problem
        late = [each for each in self.simulation.kafka.topics() if each.endswith("late")]
        for record in [e for topic in late for e in self.simulation.kafka.records(topic)][:1]:
            table = dict(record.headers)["onceflow-late-table"].decode()
            at_s = (record.timestamp_ms - self.origin_ms) / 1000
            report("late", f"{record.key.decode()}@{at_s} {record.value.decode()} for {table}")
        for number, stage in enumerate(self.design.stages):
            results, expected = self.read_results(number), self.expected[number]
            for item in Counter(each for each, _ in results) - Counter(expected):
                similar = [e for e in expected if e.key == item.key and e.weight & item.weight]
                kind = "duplicate" if item in expected else "wrong result"
                report(kind, f"stage {number} emitted {item}; expected are {similar[:3]}")
            for detail in find_wrong_totals(stage, results) if stage.kind == "sliding" else ():
                report("wrong result", f"in stage {number}, {detail}")

    def print_commit(self, transaction: CommittedTransaction) -> None:
        for each in transaction.records:
            if each.topic in list_topics(self.design):
                value = json.loads(each.value)
                at_ms = value.get("at_ms", each.timestamp_ms) - self.origin_ms
                item = Item(at_ms, each.key.decode(), value["weight"])
                print(f"{self.simulation.scheduler.now:.6f} RESULT {each.topic} {item}")

    def check_log(self, record: logging.LogRecord) -> None:
        if isinstance(record.msg, StructuredLogMessage):
            event, fields = record.msg
            if event.value == "order_not_guaranteed" and self.design.has(*NEED_ORDER):
                return
            if event in set(DiagnosticKind):
                self.simulation.report_problem(f"diagnostic {event.value}", f"{fields}"[:200])


def run_request(request: dict) -> dict:
    started_s, seed = time.process_time(), request["seed"]
    design = Design.parse(request["design"]) if request.get("design") else draw_design(seed)
    design = design.as_control() if request.get("is_control") else design
    rng, share = Random(f"capacities {seed}"), 0.6 * design.has("small_capacities")
    small = [(name, rng.choice(each)) for name, each in CAPACITIES.items() if rng.random() < share]
    with temporary_run_directory() as directory, override_capacities(small):
        simulation = Simulation(seed, directory)
        simulation.kafka.has_transactional_input = seed % 3 == 0
        run = Run(simulation, seed, design)
        if request.get("is_verbose"):
            print(f"{design}\n{run.program.write()}\nsmall capacities: {small}")
            print(f"input, from {run.origin_ms} ms: {run.inputs}\nexpected: {run.expected}")
            print_events(simulation)
            simulation.kafka.on_commit.append(run.print_commit)
        simulation.run(run.run)
    return {
        "problems": [(kind, f'"{design}": {detail}') for kind, detail in simulation.problems[:1]],
        "digest": simulation.digest,
        "paths": simulation.scheduler.paths,
        "cpu_s": time.process_time() - started_s,
    }
