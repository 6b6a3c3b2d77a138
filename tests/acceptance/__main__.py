"""Runs whole applications under everyday conditions in the simulation, on all cores."""

from __future__ import annotations

import argparse
import os
import sys
from collections import Counter

from acceptance.cells import CELLS, SEED, TARGET
from acceptance.known_faults import find_surprises, list_reasons
from acceptance.verdict import describe
from onceflow.simulation.runner import CrashedRunResult, run_in_subprocesses


def report(cell: str, result: dict | CrashedRunResult, *, has_examples: bool) -> str:
    """Print the outcome of a cell, and return it."""
    symptoms = (
        {"crash": [result.message]} if isinstance(result, CrashedRunResult) else result["symptoms"]
    )
    surprises = find_surprises(cell, symptoms)
    outcome = "failed" if surprises else "xfailed" if symptoms else "passed"
    print(f"{cell:<32}{outcome}", *(surprises or list_reasons(cell)), sep="\n  ", flush=True)
    if symptoms and (surprises or has_examples):
        print(describe(symptoms))
    return outcome


def main() -> int:
    parser = argparse.ArgumentParser("acceptance", description=__doc__)
    add = parser.add_argument
    add("names", nargs="*", help="applications, conditions or cells, such as clicks-late_record")
    add("--seed", type=int, default=SEED, help="another timing of the same input")
    add("--examples", action="store_true", help="show the symptoms of known faults too")
    add("--log", action="store_true", help="print all events, and run one cell at a time")
    options = parser.parse_args()
    names = {cell: {cell, *cell.split("-")} for cell in CELLS}
    if unknown := set(options.names).difference(*names.values()):
        parser.error(f"{unknown.pop()} selects none of the cells: {', '.join(CELLS)}")
    requests = [
        {"cell": cell, "seed": options.seed, "is_verbose": options.log}
        for cell in CELLS
        if not options.names or names[cell].intersection(options.names)
    ]
    jobs, counts, cpu_s = 1 if options.log else os.cpu_count() or 1, Counter(), 0.0
    for request, result in run_in_subprocesses(TARGET, requests, jobs=jobs, runs_per_child=1):
        counts[report(request["cell"], result, has_examples=options.examples)] += 1
        cpu_s += 0 if isinstance(result, CrashedRunResult) else result["cpu_s"]
    print(f"CPU time of the cells: {cpu_s / 60:.1f} min")
    print(", ".join(f"{counts[each]} {each}" for each in ("passed", "failed", "xfailed")))
    return 1 if counts["failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
