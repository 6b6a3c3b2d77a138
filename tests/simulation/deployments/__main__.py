"""Deploys generated code changes with and without their plans: make sim ENGINE=deployments.

The exit code is 0 only if no seed failed and, in a large sweep, the control failed for every kind
of change whose plan asks for more than a rolling restart.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections import Counter
from contextlib import closing, suppress
from difflib import unified_diff

from simulation.deployments.kinds import KINDS, draw_design
from simulation.deployments.program import write_program
from simulation.deployments.tally import Tally
from simulation.workers.sweep import run_requests

TARGET = "simulation.deployments.run:run_request"


def parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make sim ENGINE=deployments", description=__doc__)
    add = parser.add_argument
    add("--first", type=int, default=0, help="the first seed")
    add("--seeds", type=int, default=1000, help="the number of seeds")
    add(
        "--kind",
        action="append",
        choices=KINDS,
        metavar="NAME",
        help="make this change; at most twice",
    )
    add("--operator", choices=("plan", "careless", "control"), help="run only this one")
    add("--jobs", type=int, default=os.cpu_count() or 1)
    add("--keep-going", action="store_true", help="list all failing seeds")
    add("--log", action="store_true", help="run the first seed, and print its code, plan and log")
    return parser.parse_args(arguments)


def print_design(seed: int, kinds: list[str] | None) -> None:
    design = draw_design(seed, kinds)
    old, new = write_program(design.old, "old"), write_program(design.new, "new")
    print(*unified_diff(old.splitlines(), new.splitlines(), n=1000, lineterm=""), sep="\n")
    print(
        f"{design.kinds}, strict={design.is_strict}, {design.on_stop=}, {design.trouble_s=}",
        flush=True,
    )


def main(arguments: list[str]) -> int:
    options, tally, totals = parse(arguments), Tally(), Counter()
    if options.log:
        print_design(options.first, options.kind)
    request = {"kinds": options.kind, "operator": options.operator, "is_verbose": options.log}
    seeds = range(options.first, options.first + (1 if options.log else options.seeds))
    outcomes = run_requests((request | {"seed": e} for e in seeds), TARGET, jobs=options.jobs)
    with closing(outcomes), suppress(KeyboardInterrupt):  # An interrupted sweep has a table too.
        for outcome in outcomes:
            tally.add(design := draw_design(outcome.seed, options.kind), outcome)
            totals.update(seeds=1, failed=int(bool(outcome.problems)))
            totals.update(cpu_s=outcome.cpu_s, virtual_s=outcome.virtual_s)
            for kind, detail in dict(reversed(outcome.problems)).items():
                print(f"seed {outcome.seed} {design.kinds}: {kind}: {detail}", flush=True)
            if outcome.problems and not options.keep_going:
                print(f"Repeat it with: make sim ENGINE=deployments SEED={outcome.seed} ARGS=--log")
                return 1
            if totals["seeds"] % 50 == 0:
                print(f"{totals['seeds']} seeds, {totals['failed']} failed", flush=True)
    print(tally.format_table())
    for kind in (needless := tally.list_needless_plans()):
        print(f"{kind}: the plan asks for more than a rolling restart, which never failed")
    print(
        f"{totals['seeds']} seeds, {totals['failed']} failed; {totals['virtual_s']:.0f} s of "
        f"virtual time in {totals['cpu_s']:.0f} CPU-s"
    )
    return int(bool(totals["failed"] or needless or totals["seeds"] < len(seeds)))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
