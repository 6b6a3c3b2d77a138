"""The contestants of the orders benchmarks, and how one turn is measured."""

from __future__ import annotations

import functools
import os
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from bench.contestants import Job
from bench.orders.driver import Driver, create_topics, drive
from bench.orders.workload import (
    MAX_PORTION_ORDERS,
    MODEL_STAGES,
    STAGES,
    OrderGenerator,
    Portion,
    Shape,
)
from bench.peers import quix, streams
from bench.places import PEERS, TESTS, NotRun
from bench.process import ContestantProcess
from bench.watch import ProcessTree, Usage

GROWTH = "orders-growth-"
WORKLOADS = {stage: (stage,) for stage in STAGES + MODEL_STAGES} | {"whole": STAGES}
FAST_WORKLOADS = ("totals", "sales")
"""They are measured on twice as many portions, because one takes only about a second."""

QUIX_DIVISOR = 10
"""Quix Streams gets portions of a tenth of the size."""

QUIX_SESSIONS = (
    "it scans all keys whenever a session is due; "
    "closing sessions by key instead never emits those of customers who do not return"
)


@dataclass(frozen=True)
class Plan:
    """The size of a portion, and the number of portions before and in the measured interval."""

    portion_orders: int = MAX_PORTION_ORDERS
    warm_up: int = 2
    measured: int = 1


@dataclass(frozen=True)
class Entrant:
    """One engine on one workload. ``command`` takes the result of ``prepare``, and the job."""

    name: str
    title: str
    command: Callable[[Any, Job], list[str]]
    plan: Plan
    stages: tuple[str, ...] = STAGES
    prepare: Callable[[], Any] = lambda: None
    shape: Shape = Shape()  # noqa: RUF009 - it is frozen
    workers: int = 1

    def start(self, prepared: Any, job: Job, **settings: str) -> ContestantProcess:
        """Create the job's topics, and return its process for use in ``with``."""
        create_topics(job, self.stages, self.shape.partitions)
        paths = [str(TESTS), *filter(None, [os.environ.get("PYTHONPATH")])]
        environ = {
            "PYTHONPATH": os.pathsep.join(paths),
            "BENCH_BROKER": f"onceflow://{job.bootstrap}",
            "BENCH_GROUP": job.group,
            "BENCH_IN": job.source,
            "BENCH_OUT": job.output,
            "BENCH_DATA": str(job.directory / "state"),
            "BENCH_STAGES": ",".join(self.stages),
            "BENCH_PARTITIONS": str(self.shape.partitions),
            "ONCEFLOW_PROCESSES": str(self.workers),
        }
        return ContestantProcess(self.command(prepared, job), environ | settings, job.directory)


def onceflow_command(python: str | Path = sys.executable) -> Callable[[Any, Job], list[str]]:
    """Return the command of the onceflow that is installed next to an interpreter."""
    program = Path(python).absolute().with_name("onceflow")
    return lambda *_: [str(program), "worker", "bench.apps.orders:app"]


def _bare_command(_: None, job: Job) -> list[str]:
    program = str(PEERS / "bare_orders_program.py")
    return [sys.executable, program, job.bootstrap, job.source, job.output, job.group]


def _quix_command(stage: str, python: Path, job: Job) -> list[str]:
    return [*quix.command(python, job, "quix_orders_program.py"), stage]


def _refuse_sessions() -> None:
    raise NotRun(QUIX_SESSIONS)


def comparison(plan: Plan, baseline: Path | None) -> list[Entrant]:
    """Return all engines on all workloads. ``baseline`` is the Python of another onceflow."""
    entrants: list[Entrant] = []
    for workload, stages in WORKLOADS.items():
        name = f"orders-{workload}"
        own_plan = replace(plan, measured=2 * plan.measured) if workload in FAST_WORKLOADS else plan
        quix_plan = replace(own_plan, portion_orders=plan.portion_orders // QUIX_DIVISOR)
        entrant = functools.partial(Entrant, plan=own_plan, stages=stages)
        entrants.append(entrant(f"{name}-onceflow", "ours, ordinary agents", onceflow_command()))
        if baseline is not None:
            command = onceflow_command(baseline)
            entrants.append(entrant(f"{name}-baseline", "ours, another checkout", command))
        if workload in MODEL_STAGES:
            continue
        command = functools.partial(streams.command, program="Orders", layout=",".join(stages))
        entrants.append(
            entrant(f"{name}-streams", "Kafka Streams", command, prepare=streams.prepare)
        )
        if workload == "totals":
            entrants.append(entrant(f"{name}-bare", "client alone with a dict", _bare_command))
        command = functools.partial(_quix_command, workload)
        prepare = _refuse_sessions if "visits" in stages else quix.prepare
        entrants.append(
            entrant(f"{name}-quix", "Quix Streams", command, plan=quix_plan, prepare=prepare)
        )
    return entrants


def growth(plan: Plan) -> list[Entrant]:
    """Return the whole application on a base input, and with one dimension enlarged."""
    shape = Shape()
    base = Entrant(f"{GROWTH}base", "ours, the whole application", onceflow_command(), plan)
    more_keys = replace(shape, customers=10 * shape.customers, products=10 * shape.products)
    more_partitions = replace(shape, partitions=10 * shape.partitions)
    variants: dict[str, tuple[str, dict[str, Any]]] = {
        "keys": ("ten times the keys", {"shape": more_keys}),
        "partitions": ("ten times the partitions", {"shape": more_partitions}),
        "orders": ("ten times the orders", {"plan": replace(plan, measured=10 * plan.measured)}),
        "workers": ("two worker processes", {"workers": 2}),
    }
    return [base] + [
        replace(base, name=f"{GROWTH}{name}", title=f"the same, {title}", **changes)
        for name, (title, changes) in variants.items()
    ]


@functools.cache
def draw_input(shape: Shape, plan: Plan) -> tuple[list[Portion], Portion]:
    """Return the portions of a plan and the closing portion. They are drawn once per run."""
    generator = OrderGenerator(shape)
    count = plan.warm_up + plan.measured
    portions = [generator.draw_portion(plan.portion_orders) for _ in range(count)]
    return portions, generator.draw_closing_portion()


def measure(entrant: Entrant, prepared: Any, job: Job) -> dict[str, object]:
    """Run one turn, and return its figures.

    The measured interval begins and ends with an engine that has committed all input and all due
    results. It therefore contains the work for its own orders, however far an engine reads ahead.
    """
    plan, began_s = entrant.plan, time.monotonic()
    portions, closing_portion = draw_input(entrant.shape, plan)
    with (
        entrant.start(prepared, job) as process,
        drive(job, entrant.stages, entrant.shape.partitions, process) as driver,
    ):
        tree = ProcessTree(process.pid)
        driver.results.pause()
        driver.wait_for_workers(entrant.workers)
        warm_up = _process_portions(driver, tree, portions[: plan.warm_up])
        measured = _process_portions(driver, tree, portions[plan.warm_up :])
        usage = Usage(
            events=plan.portion_orders * len(portions),
            counted=plan.portion_orders * plan.measured,
            wall_s=sum(wall_s for wall_s, _ in measured),
            cpu_s=sum(cpu_s for _, cpu_s in measured),
            peak_rss_mb=tree.peak_rss_mb(),
            complete=True,
        )
        disk_mb = disk_bytes(job.directory / "state") >> 20
        verdict = driver.finish(closing_portion)
    return (usage.figures() | verdict) | {
        "disk_mb": disk_mb,
        "portions_cpu_s": [round(cpu_s, 2) for _, cpu_s in warm_up + measured],
        "turn_s": round(time.monotonic() - began_s, 1),
        "verified": verdict["wrong"] == 0,
    }


def _process_portions(
    driver: Driver, tree: ProcessTree, portions: list[Portion]
) -> list[tuple[float, float]]:
    """Return the wall time and CPU time of each portion.

    Wall time counts from a portion's release to its commit. CPU time also counts between portions,
    so that it includes deferred work such as compactions.
    """
    times, before_cpu_s = [], tree.cpu_s()
    for portion in portions:
        released_s = driver.release(portion)
        driver.wait_for_input()
        wall_s = time.monotonic() - released_s
        if portion is portions[-1]:
            driver.wait_for_results()
        cpu_s = tree.cpu_s()
        times.append((wall_s, cpu_s - before_cpu_s))
        before_cpu_s = cpu_s
    return times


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
