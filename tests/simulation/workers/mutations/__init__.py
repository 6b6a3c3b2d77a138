"""Known faults that the simulation must find: make sim ENGINE=workers ARGS=--mutations.

A sweep that passes proves something only if it would have failed with a fault in the engine. So
each mutation puts one fault into the source code while a subprocess imports it, and `hunt` sweeps
until a seed fails. The files on disk never change.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import closing
from itertools import count, islice
from typing import NamedTuple

from simulation.workers.mutations import (
    billing_variants,
    due_search_variants,
    growth_variants,
    kafka_sink_variants,
    key_order_variants,
    lake_variants,
    order_variants,
    past_faults,
    protocol_variants,
    rebalance_variants,
    rescale_variants,
    savepoint_variants,
    session_variants,
    standby_variants,
    ttl_variants,
    upgrade_variants,
)
from simulation.workers.sweep import Outcome, run_requests, upgrade_seeds

MUTATIONS = {
    each.name: each
    for module in (
        billing_variants,
        due_search_variants,
        growth_variants,
        kafka_sink_variants,
        key_order_variants,
        lake_variants,
        order_variants,
        past_faults,
        protocol_variants,
        rescale_variants,
        savepoint_variants,
        session_variants,
        standby_variants,
        rebalance_variants,
        ttl_variants,
        upgrade_variants,
    )
    for each in module.MUTATIONS
}

VARIABLE = "SIMULATION_MUTATION"
"""The environment variable that names the mutation of a subprocess."""

HUNT_SEEDS = 250
"""The number of seeds within which a sweep must find a mutation. A time limit would let the
machine's speed decide."""

_MISTAKES = re.compile(r"\b(Attribute|Import|Name|Type)Error\b")
"""Errors that show a mistake in a mutation, and not the fault that it stands for."""


class Search(NamedTuple):
    """The result of a sweep for one mutation. `failure` is None if the mutation was not found."""

    failure: Outcome | None
    seeds: int
    cpu_s: float


def subprocess_options(name: str) -> dict:
    """Return the arguments with which `run_seeds` simulates a mutated engine."""
    _check_known([name])
    return {"target": f"{__name__}.mutated:run_request", "variables": {VARIABLE: name}}


def search(name: str, first_seed: int = 0, jobs: int = 1) -> Search:
    """Sweep until a seed fails with a mutation and passes without it."""
    options, scenario = subprocess_options(name), MUTATIONS[name].scenario
    candidates = (upgrade_seeds if MUTATIONS[name].needs_upgrade else count)(first_seed)
    requests = ({"seed": seed, "scenario": scenario} for seed in islice(candidates, HUNT_SEEDS))
    seeds, cpu_s = 0, 0.0
    with closing(run_requests(requests, jobs=jobs, **options)) as outcomes:
        for outcome in outcomes:
            seeds, cpu_s = seeds + 1, cpu_s + outcome.cpu_s
            if outcome.problems and _passes_unchanged(outcome.seed, scenario):
                if any(_MISTAKES.search(detail) for _, detail in outcome.problems):
                    raise RuntimeError(f"Mutation {name} does not fit the code: {outcome.problems}")
                return Search(outcome, seeds, cpu_s)
    return Search(None, seeds, cpu_s)


def hunt(names: Sequence[str], first_seed: int, jobs: int) -> bool:
    """Search for the named mutations, or for all. Print a table; return whether all are found."""
    _check_known(names)
    width, missed = max(map(len, MUTATIONS)), 0
    print(f"{'mutation':<{width}}    seed  tried  CPU-s  problem", flush=True)
    for name in names or MUTATIONS:
        failure, seeds, cpu_s = search(name, first_seed, jobs)
        seed, kind = (failure.seed, failure.problems[0][0]) if failure else ("", "NOT FOUND")
        where = f" (scenario {scenario})" if (scenario := MUTATIONS[name].scenario) else ""
        print(f"{name:<{width}} {seed:>7} {seeds:>6} {cpu_s:>6.0f}  {kind}{where}", flush=True)
        missed += failure is None
    return not missed


def _passes_unchanged(seed: int, scenario: str) -> bool:
    [outcome] = run_requests([{"seed": seed, "scenario": scenario}])
    return not outcome.problems


def _check_known(names: Sequence[str]) -> None:
    if unknown := [name for name in names if name not in MUTATIONS]:
        raise SystemExit(f"Unknown mutation {unknown[0]}. Choose from: {', '.join(MUTATIONS)}")
