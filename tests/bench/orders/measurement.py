"""Warms up one contestant of the orders benchmarks, and measures it."""

from __future__ import annotations

import functools
import os
import pickle
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from bench.contestants import Job
from bench.orders.driver import Driver, drive
from bench.orders.turns import Entrant
from bench.orders.workload import OrderGenerator, Portion, Shape
from bench.watch import ProcessTree, Usage

LEVEL_PORTIONS, LEVEL_GAIN = 2, 1.05

Figures = dict[str, Any]
"""Fields of a JSON line."""


def is_level(portions_cpu_s: Sequence[float]) -> bool:
    """Return whether neither of the last two portions was 5 % faster than the best earlier one.

    The first portion is ignored, because it has less state to read and to expire.
    """
    earlier, latest = portions_cpu_s[1:-LEVEL_PORTIONS], portions_cpu_s[-LEVEL_PORTIONS:]
    return bool(earlier) and min(latest) * LEVEL_GAIN >= min(earlier)


class SharedInput:
    """The portions of an input, each drawn once, for contestants that need different numbers."""

    def __init__(self, shape: Shape, portion_orders: int) -> None:
        self._generator = OrderGenerator(shape)
        self._portion_orders = portion_orders
        self._portions: list[Portion] = []
        self._snapshots: list[bytes] = []
        self._lock = threading.Lock()

    def get_portion(self, index: int) -> Portion:
        """Return a portion. Any thread may call this method."""
        with self._lock:
            while len(self._portions) <= index:
                self._portions.append(self._generator.draw_portion(self._portion_orders))
                self._snapshots.append(pickle.dumps(self._generator))
            return self._portions[index]

    def draw_closing_portion(self, portions: int) -> Portion:
        """Return the portion that closes all windows after that many portions."""
        return pickle.loads(self._snapshots[portions - 1]).draw_closing_portion()


get_input = functools.cache(SharedInput)


class Measurement:
    """A running contestant, with the times of the portions that it has processed."""

    def __init__(self, entrant: Entrant, job: Job, driver: Driver, tree: ProcessTree) -> None:
        self.plan = entrant.plan
        self.driver = driver
        self._entrant = entrant
        self._job = job
        self._tree = tree
        self._input = get_input(entrant.shape, self.plan.portion_orders)
        self._cpu_s: list[float] = []
        self._wall_s: list[float] = []
        self._warm_up: Figures = {}
        self._read_cpu_s = 0.0

    def warm_up(self) -> None:
        """Process the plan's warm-up. An engine with a JIT continues until its rate is level."""
        self._input.get_portion(self.plan.warm_up + self.plan.measured - 1)
        self.driver.wait_for_workers(self._entrant.workers)
        self.take_cpu_s()
        deadline_s, has_jit = time.monotonic() + self.plan.warm_up_limit_s, self._entrant.has_jit
        while len(self._cpu_s) < self.plan.warm_up or (
            has_jit and not is_level(self._cpu_s) and time.monotonic() < deadline_s
        ):
            # Drawing a portion later would keep the engine waiting within the measured interval.
            self._input.get_portion(len(self._cpu_s) + self.plan.measured)
            self.write_portion()
            self.process_portion()
        self._warm_up = {"warm_up_portions": len(self._cpu_s)}
        if has_jit:
            self._warm_up["level"] = is_level(self._cpu_s)

    def write_portion(self) -> None:
        """Write the next portion, without releasing it."""
        self.driver.write(self._input.get_portion(len(self._cpu_s)))

    def process_portion(self, *, with_results: bool = True) -> None:
        """Release the written portion, and wait until it is committed.

        Wall time counts from the release to the commit. CPU time counts from the previous portion,
        so that it includes deferred work such as compactions, or from a later `take_cpu_s`.
        """
        released_s = self.driver.commit()
        self.driver.wait_for_input()
        self._wall_s.append(time.monotonic() - released_s)
        if with_results:
            self.driver.wait_for_results()
        self._cpu_s.append(self.take_cpu_s())

    def take_cpu_s(self) -> float:
        """Return the CPU time of the process tree since the previous call."""
        before_s, self._read_cpu_s = self._read_cpu_s, self._tree.cpu_s()
        return self._read_cpu_s - before_s

    def collect_figures(self) -> Figures:
        """Return the figures of the measured interval that has just ended."""
        plan = self.plan
        usage = Usage(
            events=plan.portion_orders * len(self._cpu_s),
            counted=plan.portion_orders * plan.measured,
            wall_s=sum(self._wall_s[-plan.measured :]),
            cpu_s=sum(self._cpu_s[-plan.measured :]),
            peak_rss_mb=self._tree.peak_rss_mb(),
            complete=True,
        )
        return (usage.figures() | self._warm_up) | {
            "disk_mb": disk_bytes(self._job.directory / "state") >> 20,
            "portions_cpu_s": [round(cpu_s, 2) for cpu_s in self._cpu_s],
        }

    def verify(self) -> Figures:
        """Close all windows, and return the verdict on all results."""
        verdict = self.driver.finish(self._input.draw_closing_portion(len(self._cpu_s)))
        return verdict | {"verified": verdict["wrong"] == 0}


@contextmanager
def start(entrant: Entrant, prepared: Any, job: Job, **settings: str) -> Iterator[Measurement]:
    """Start a contestant with empty state, and with ``settings`` in its environment."""
    with (
        entrant.start(prepared, job, **settings) as process,
        drive(job, entrant.stages, entrant.shape.partitions, process) as driver,
    ):
        yield Measurement(entrant, job, driver, ProcessTree(process.pid))


def measure_alone(entrant: Entrant, prepared: Any, job: Job) -> Figures:
    """Run one turn, and return its figures.

    The measured interval begins and ends with an engine that has committed all input and all due
    results. It therefore contains the work for its own orders, however far an engine reads ahead.
    """
    plan, began_s = entrant.plan, time.monotonic()
    with start(entrant, prepared, job) as measurement:
        measurement.driver.results.pause()
        measurement.warm_up()
        for number in range(1, plan.measured + 1):
            measurement.write_portion()
            measurement.process_portion(with_results=number == plan.measured)
        figures = measurement.collect_figures() | measurement.verify()
    return figures | {"turn_s": round(time.monotonic() - began_s, 1)}


def disk_bytes(directory: Path) -> int:
    """Return the size of the files below a directory, while a process creates and deletes them."""
    total = 0
    for folder, _, names in os.walk(directory):
        for name in names:
            try:
                total += Path(folder, name).stat().st_size
            except FileNotFoundError:
                continue
    return total
