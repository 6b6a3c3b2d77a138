"""Checks that neither the spelling of a program nor an unrelated agent affects its results.

A seed draws a program, a spelling and input without late records. It runs twice: with hints and an
unrelated agent, and without hints. After each stage of the input, both runs must have emitted
exactly what a model says, so they agree in their results and in when windows close. A run may
instead stop and ask for ``uses=``, but only without hints, if an edge can appear late, and only
before it has committed a late record.
"""

from __future__ import annotations

import json
import time
from collections import Counter
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from random import Random
from typing import NamedTuple

from onceflow.kafka.partitioner import partition_for
from onceflow.simulation.faults import FaultKind, draw_faults, inject_faults
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.workers.refactoring_program import GRACE_S, TIMER_S, WINDOW_S, Design, draw_design
from simulation.workers.run import print_events
from simulation.workers.upgrader import SESSION_S

STAGE_ENDS_S = (33, 66)
AGE_S = 86_400
"""The age of the input. Partitions of such old data do not become idle during a run."""
CLOSING_S = 12
RECOVERY_S = 40
REQUESTS = ("Add uses=[", "edge_observed_late:")
"""The errors that ask for ``uses=``: a window has closed, or a record was overtaken."""
FAULTS = (FaultKind.KILL, FaultKind.STOP, FaultKind.LOST_DISK, FaultKind.ABORTABLE_ERROR)


class Sale(NamedTuple):
    topic: str
    number: int
    second: int
    key: str
    shop: str
    counts: bool = True


def draw_stage(rng: Random, design: Design, start_s: int, end_s: int) -> list[list[Sale]]:
    """Return the records of each input partition, in time order. All end at ``end_s``."""
    keys = [
        next(
            key for n in count() if partition_for((key := f"k{n}").encode(), design.partitions) == p
        )
        for p in range(design.partitions)
    ]
    found = []
    for topic, route in design.routes.items():
        counts = not (design.has_rare_branch and topic == "b" and start_s == 0)
        for number, key in enumerate(keys):
            shops = [key] if route == "direct" else keys
            seconds = sorted(rng.sample(range(start_s + 1, end_s), rng.randint(1, 5)))
            sales = [Sale(topic, number, s, key, rng.choice(shops), counts) for s in seconds]
            # Every shop sells in the last window that closes, so that chained windows close too.
            sales += [Sale(topic, number, s, key, key, counts) for s in (end_s - 9, end_s)]
            found.append(sorted(sales))
    rng.shuffle(found)
    return found


def expect(design: Design, sales: list[Sale], now_s: int) -> Counter:
    """Return what a program has emitted when all its inputs have reached ``now_s``."""
    windows = Counter((e.shop, e.second // WINDOW_S * WINDOW_S) for e in sales if e.counts)
    closed = {at: n for at, n in windows.items() if at[1] + WINDOW_S + GRACE_S <= now_s}
    found = Counter(("sales", *at, n) for at, n in closed.items())
    if design.callback == "chain":
        last_s = max(start_s for _, start_s in closed)
        found.update(("chain", *at, n) for at, n in closed.items() if at[1] < last_s)
    for number in range(design.partitions):
        watermark_s, timer = 0, None
        for sale in [e for e in sales if e[:2] == ("a", number)]:
            watermark_s = max(watermark_s, sale.second - 0.001)
            if timer is not None and timer <= watermark_s:
                found["timer", sale.key, timer, 1] += design.has_timers
                timer = None
            if design.reads_totals:
                due = [at for at in closed if at[1] + WINDOW_S + GRACE_S <= watermark_s]
                total = sum(closed[at] for at in due if at[0] == sale.key)
                found["total", sale.key, sale.second, total] += 1
            # An even second sets the key's timer unless it is set, and a multiple of 3 cancels it.
            if sale.second % 3 == 0 and timer is not None and timer > sale.second:
                timer = None
            elif sale.second % 2 == 0 and timer is None:
                timer = sale.second + TIMER_S
            watermark_s = sale.second
            if timer is not None and timer <= watermark_s:
                found["timer", sale.key, timer, 1] += design.has_timers
                timer = None
    return +found


@dataclass
class Run:
    simulation: Simulation
    seed: int
    has_hints: bool
    has_stopped: bool = False

    def run(self) -> None:
        simulation, rng = self.simulation, Random(self.seed)
        design = self.design = draw_design(rng, self.seed)
        self.start_s = int(time.time()) // 100 * 100 - AGE_S
        has_unrelated = self.has_hints or self.seed % 2 == 0
        simulation.environment.limits["hints"] = int(self.has_hints)
        simulation.kafka.network.session_s_max = SESSION_S
        simulation.is_expected_exit = self.accept_exit
        for topic in ("a", "b", "other", "out", "late"):
            simulation.kafka.create_topic(topic, design.partitions)
        for number in range(rng.choice((0, 1, 40))):
            self.append(Sale("other", number % design.partitions, 0, "tea", "tea"))
        make_app = partial(design.make_app, self.start_s, has_unrelated=has_unrelated)
        workers = [
            simulation.add_worker(make_app) for _ in range(rng.randint(2, design.partitions))
        ]
        for worker in workers:
            worker.start()
        if rng.random() < 0.7:  # Otherwise the first stage is a backlog.
            simulation.wait_until(self.is_balanced, RECOVERY_S)
        self.feed(rng)

    def feed(self, rng: Random) -> None:
        simulation, design = self.simulation, self.design
        faults = (
            draw_faults(rng, len(simulation.workers), 2, FAULTS)[:2] if rng.random() < 0.25 else []
        )
        faults = [replace(each, duration_s=min(each.duration_s, 1)) for each in faults]
        injector = simulation.spawn(partial(inject_faults, simulation, faults), "faults")
        sales: list[Sale] = []
        for span_s in zip((0, *STAGE_ENDS_S), STAGE_ENDS_S, strict=False):
            for partition in draw_stage(rng, design, *span_s):
                sales += partition
                for sale in partition:
                    self.append(sale)
                simulation.sleep(rng.choice((0, 0, 0, 0.05, 0.3, 1.5)))
            if faults and not span_s[0]:
                # After a crash, a topic that the application sends to needs a further record.
                injector.join()
                simulation.wait_until(lambda: self.has_stopped or self.is_balanced(), RECOVERY_S)
            else:
                self.await_results(expect(design, sales, span_s[1]))
            if self.has_stopped or simulation.problems:
                break
        if late := simulation.kafka.records("late"):
            self.report("late record", [each.value for each in late])

    def is_balanced(self) -> bool:
        return all(map(has_task, self.simulation.workers))

    def append(self, sale: Sale) -> None:
        value, at_ms = json.dumps(sale._asdict()).encode(), (self.start_s + sale.second) * 1000
        self.simulation.kafka.append(
            sale.topic, sale.key.encode(), value, partition=sale.number, timestamp_ms=at_ms
        )

    def read_results(self) -> Counter:
        return Counter(tuple(json.loads(e.value)) for e in self.simulation.kafka.records("out"))

    def await_results(self, expected: Counter) -> None:
        self.simulation.wait_until(
            lambda: self.has_stopped or self.read_results() == expected, CLOSING_S
        )
        if not self.has_stopped and (found := self.read_results()) != expected:
            kind = "wrong result" if found - expected else "delayed result"
            self.report(kind, f"missing {[*(expected - found)]}, surplus {[*(found - expected)]}")

    def accept_exit(self, ended) -> bool:
        is_request = ended.error is not None and any(e in str(ended.error) for e in REQUESTS)
        if is_request and not self.has_stopped:
            self.simulation.scheduler.count_path(f"stopped with hints {self.has_hints}")
        self.has_stopped |= is_request
        return is_request and ended.code == 2 and self.design.may_stop(has_hints=self.has_hints)

    def report(self, kind: str, detail: object) -> None:
        self.simulation.report_problem(kind, f"hints={self.has_hints}, {self.design}: {detail}")


def has_task(worker) -> bool:
    runtime = worker.runtime
    return bool(
        runtime
        and runtime.inbox.is_running
        and any(each.topic == "a" for each in runtime.inbox.machine.committed_offsets)
    )


def run_request(request: dict) -> dict:
    """Run both variants of a seed."""
    started_s, problems, paths = time.process_time(), [], Counter()
    for has_hints in (True, False):
        with temporary_run_directory() as directory:
            simulation = Simulation(request["seed"], directory)
            if request.get("is_verbose"):
                print_events(simulation)
            simulation.run(Run(simulation, request["seed"], has_hints).run)
        problems += simulation.problems[:5]
        paths.update(simulation.scheduler.paths)
    return {"problems": problems, "paths": paths, "cpu_s": time.process_time() - started_s}
