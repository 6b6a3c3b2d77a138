"""Runs the orders application at a steady rate, and judges whether its resource use stays level."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from bench.contestants import Job
from bench.orders.driver import Driver, drive
from bench.orders.measurement import disk_bytes
from bench.orders.turns import Entrant, Plan, onceflow_command
from bench.orders.workload import STAGES, OrderGenerator
from bench.places import RunFailed
from bench.process import ContestantProcess
from bench.watch import ProcessTree

TICK_S = 0.5
"""The time between two portions, and between two samples."""

STATE_MEMORY = "32MiB"
"""An eighth of the default, so that caches and write buffers are full after the warm-up."""

MIN_JUDGED_ORDERS = 1_800_000
"""In a shorter run, windows and caches may still be filling after the first third."""

GROWTH_LIMITS = {"rss_mb": 1.1, "descriptors": 1.25, "disk_mb": 1.25}
"""The limits for `growth`. A size that is proportional to the input has a growth of 1.5.
Compactions make the number and size of files vary more than memory does."""

MAX_MISSING_S = 120
"""The worker has fallen behind if it owes the totals of this many seconds of input."""

Sample = dict[str, float]
"""The use of each resource of `GROWTH_LIMITS` at one moment."""


@dataclass(frozen=True)
class SoakOutcome:
    """The resource use during a run, and the verdict on its results."""

    orders: int
    samples: list[Sample]
    outputs: int
    wrong: int


def peaks(samples: Sequence[Sample], resource: str) -> list[float]:
    """Return the peak use of a resource in each third of a run."""
    count = len(samples)
    thirds = (samples[count * part // 3 : count * (part + 1) // 3] for part in range(3))
    return [max(sample[resource] for sample in third) for third in thirds]


def growth(samples: Sequence[Sample], resource: str) -> float:
    """Return the peak of the last third divided by that of the second. The first is the warm-up."""
    _, second, last = peaks(samples, resource)
    return last / second


def find_growing(samples: Sequence[Sample]) -> list[str]:
    """Return the resources whose use does not stay level."""
    return [name for name, limit in GROWTH_LIMITS.items() if growth(samples, name) > limit]


def take_sample(pid: int, directory: Path) -> Sample:
    """Return the resources that a process tree and its data directory use now."""
    tree = ProcessTree(pid)
    return {
        "rss_mb": tree.rss_mb(),
        "descriptors": sum(len(os.listdir(f"/proc/{each}/fd")) for each in tree.pids()),  # noqa: PTH208
        "disk_mb": disk_bytes(directory) / 2**20,
    }


def soak(job: Job, duration_s: float, orders_per_s: int) -> SoakOutcome:
    """Run the whole application on one worker, and verify every result.

    Raises:
        RunFailed: the worker exited or fell behind, or results are missing.
    """
    plan = Plan(round(orders_per_s * TICK_S), warm_up=0, measured=round(duration_s / TICK_S))
    entrant = Entrant("soak", "", onceflow_command(), plan)
    generator, samples = OrderGenerator(entrant.shape), []
    with (
        entrant.start(None, job, ONCEFLOW_STATE_MEMORY_BYTES=STATE_MEMORY) as process,
        drive(job, STAGES, entrant.shape.partitions, process) as driver,
    ):
        driver.wait_for_workers(1)
        began_s = time.monotonic()
        for tick in range(1, plan.measured + 1):
            driver.release(generator.draw_portion(plan.portion_orders))
            driver.results.read()
            _check_worker(process, driver, orders_per_s)
            samples.append(take_sample(process.pid, job.directory / "state"))
            time.sleep(max(0.0, began_s + tick * TICK_S - time.monotonic()))
        verdict = driver.finish(generator.draw_closing_portion())
    return SoakOutcome(plan.portion_orders * plan.measured, samples, **verdict)


def _check_worker(process: ContestantProcess, driver: Driver, orders_per_s: int) -> None:
    if not process.alive():
        raise RunFailed(f"the worker exited; its log: {process.log_tail()}")
    missing = len(driver.results.ledgers["totals"].missing)
    if missing > MAX_MISSING_S * orders_per_s:
        raise RunFailed(f"{missing:,} totals are missing; its log: {process.log_tail()}")
