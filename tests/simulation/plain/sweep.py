"""Runs seeds on the working tree or on a release, and reduces those that fail."""

from __future__ import annotations

import sys
import tempfile
from contextlib import closing, suppress
from dataclasses import asdict
from pathlib import Path

from harness.releases.checkouts import REPOSITORY, unpack_release
from simulation.plain.design import ALL_FEATURES, draw_design
from simulation.workers.sweep import run_requests

TARGET = "simulation.plain.run:run_request"


def run_plain(requests, release=None, **options):
    """Yield the `Outcome` of each request of `run.run_request`, in order of completion."""
    sources = _unpack_once(release) if release else REPOSITORY
    requests = (each | {"sources": str(sources)} for each in requests)
    path = sys.path
    sys.path = [str(sources / "app"), str(sources / "consensus"), *path]  # for the subprocesses
    try:
        with closing(run_requests(requests, TARGET, **options)) as outcomes:
            yield from outcomes
    finally:
        sys.path = path


def reduce_failures(failures, release=None):
    """Yield the seed, the smallest design and its problem for each ``(seed, changes, problem)``."""
    outcomes, reduced = [], []

    def propose():
        for seed, changes, first_problem in failures:
            design, problem = asdict(draw_design(seed, **changes)), first_problem
            del design["seed"]
            for name in [*design["features"], "has_faults", "workers", "arrival"]:
                if simpler := _simplify(design, name):
                    yield {"seed": seed, "changes": simpler}
                    if same := [each for each in outcomes[-1].problems if each[0] == problem[0]]:
                        design, problem = simpler, same[0]
            reduced.append((seed, design, problem))

    for outcome in run_plain(propose(), release):
        outcomes.append(outcome)
        while reduced:
            yield reduced.pop(0)
    yield from reduced


def _simplify(design, name):
    if name in design:
        simpler = design | {name: {"has_faults": False, "workers": 1, "arrival": "live"}[name]}
    else:
        simpler = design | {"features": [each for each in design["features"] if each != name]}
    has_step = any(ALL_FEATURES[each].is_step for each in simpler["features"])
    return simpler if has_step and simpler != design else None


def _unpack_once(release):
    """Keep the release's sources, because compiling them costs as much as many seeds."""
    sources = REPOSITORY / ".cache" / "releases" / release
    if not sources.exists():
        sources.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=sources.parent) as directory:
            unpack_release(release, Path(directory, release))
            with suppress(OSError):  # Another process was faster.
                Path(directory, release).rename(sources)
    return sources
