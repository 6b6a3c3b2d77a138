"""Runs many seeds in subprocesses."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from itertools import count

from onceflow.simulation.runner import CrashedRunResult, run_in_subprocesses

TARGET = "simulation.workers.run:run_request"
CHAIN_TARGET = "simulation.workers.chains:run_request"
OUTAGE_TARGET = "simulation.workers.outages:run_request"
REFACTORING_TARGET = "simulation.workers.refactoring:run_request"
OPERATIONS_TARGET = "simulation.operations.run:run_request"

UPGRADE_EVERY = 10
"""One seed in so many upgrades its program."""


@dataclass(frozen=True)
class Outcome:
    """The result of one seed. `problems` has `(kind, detail)` pairs, and is empty if it passed."""

    seed: int
    problems: list
    digest: str = ""
    paths: dict = field(default_factory=dict)
    pairs: list = field(default_factory=list)
    virtual_s: float = 0.0
    cpu_s: float = 0.0
    hits: dict = field(default_factory=dict)
    """In a measured sweep, the executed `probes` of each module."""

    @property
    def kinds(self) -> set[str]:
        return {kind for kind, _ in self.problems}


def upgrade_seeds(first: int) -> Iterator[int]:
    """Return the endless sequence of the seeds from ``first`` on whose plans have upgrades."""
    return count(first + (UPGRADE_EVERY - 2 - first) % UPGRADE_EVERY, UPGRADE_EVERY)


def run_requests(requests: Iterable[dict], target=TARGET, **options) -> Generator[Outcome]:
    """Yield the outcome of each request; see `run.run_request` and `run_in_subprocesses`."""
    with closing(run_in_subprocesses(target, requests, **options)) as results:
        for request, result in results:
            if isinstance(result, CrashedRunResult):
                yield Outcome(request["seed"], [("the simulation crashed", result.message)])
            else:
                yield Outcome(request["seed"], **result)


def run_seeds(seeds: Iterable[int], **options) -> Generator[Outcome]:
    """Yield the outcome of each seed, in order of completion."""
    return run_requests(({"seed": seed} for seed in seeds), **options)
