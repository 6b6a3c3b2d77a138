"""The contestants of the orders benchmarks."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from bench.baseline import Baseline, Command
from bench.contestants import Job
from bench.orders.driver import create_topics
from bench.orders.workload import (
    MAX_PORTION_ORDERS,
    MODEL_STAGES,
    STAGES,
    Shape,
)
from bench.peers import quix, streams
from bench.places import PEERS, TESTS, NotRun
from bench.process import ContestantProcess

GROWTH = "orders-growth-"
ARRIVAL_TITLE = 'ours, order="arrival"'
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
    warm_up_limit_s: float = 300.0
    """After this time, an engine whose rate is not level gets no further portion to warm up."""


@dataclass(frozen=True)
class Entrant:
    """One engine on one workload."""

    name: str
    title: str
    command: Command
    plan: Plan
    stages: tuple[str, ...] = STAGES
    prepare: Callable[[], Any] = lambda: None
    shape: Shape = Shape()  # noqa: RUF009 - it is frozen
    workers: int = 1
    has_jit: bool = False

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


def onceflow_command(module: str = "orders") -> Command:
    """Return the command of a worker for a module of ``bench.apps``."""
    program = Path(sys.executable).absolute().with_name("onceflow")
    return lambda *_: [str(program), "worker", f"bench.apps.{module}:app"]


def arrival_command(prepared: Any, job: Job) -> list[str]:
    """Return the command of a worker whose agents all have ``order="arrival"``."""
    return ["env", "ONCEFLOW_ORDER=arrival", *onceflow_command()(prepared, job)]


def _handwritten_command(*_: object) -> list[str]:
    return [sys.executable, str(PEERS / "handwritten_orders_program.py")]


def _bare_command(_: None, job: Job) -> list[str]:
    program = str(PEERS / "bare_orders_program.py")
    return [sys.executable, program, job.bootstrap, job.source, job.output, job.group]


def _quix_command(stage: str, python: Path, job: Job) -> list[str]:
    return [*quix.command(python, job, "quix_orders_program.py"), stage]


def _refuse_sessions() -> None:
    raise NotRun(QUIX_SESSIONS)


def comparison(plan: Plan, baseline: Baseline | None) -> list[Entrant]:
    """Return all engines on all workloads."""
    entrants: list[Entrant] = []
    for workload, stages in WORKLOADS.items():
        name = f"orders-{workload}"
        own_plan = replace(plan, measured=2 * plan.measured) if workload in FAST_WORKLOADS else plan
        quix_plan = replace(own_plan, portion_orders=plan.portion_orders // QUIX_DIVISOR)
        entrant = functools.partial(Entrant, plan=own_plan, stages=stages)
        entrants.append(entrant(f"{name}-onceflow", "ours, ordinary agents", onceflow_command()))
        if baseline is not None:
            command = baseline.adapt(onceflow_command())
            entrants.append(entrant(f"{name}-baseline", f"ours, {baseline.title}", command))
        if workload in MODEL_STAGES:
            continue
        entrants += [
            entrant(f"{name}-arrival", ARRIVAL_TITLE, arrival_command),
            entrant(f"{name}-batch", "ours, batch API", onceflow_command("orders_batch")),
            entrant(f"{name}-handwritten", "hand-written loop", _handwritten_command),
        ]
        if baseline is not None:
            command = baseline.adapt(onceflow_command("orders_batch"))
            entrants.append(entrant(f"{name}-former_batch", f"batch, {baseline.title}", command))
        command = functools.partial(streams.command, program="Orders", layout=",".join(stages))
        entrants.append(
            entrant(
                f"{name}-streams", "Kafka Streams", command, prepare=streams.prepare, has_jit=True
            )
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
