"""Judges generated plain programs by their run on dictionaries: make sim ENGINE=plain.

The exit code is 0 only if no seed failed.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections import Counter

from harness.releases.versions import COMMITS
from simulation.plain.conditions import ARRIVALS
from simulation.plain.design import ALL_FEATURES, draw_design
from simulation.plain.sweep import reduce_failures, run_plain

_DETAIL_CHARACTERS = 300


def parse(arguments):
    parser = argparse.ArgumentParser(prog="make sim ENGINE=plain", description=__doc__)
    add = parser.add_argument
    add("--first", type=int, default=0, help="the first seed")
    add("--seeds", type=int, default=100, help="the number of seeds")
    add("--only", type=int, nargs="+", metavar="SEED", help="run these seeds instead")
    add("--jobs", "--processes", type=int, default=os.cpu_count() or 1)
    add("--log", action="store_true", help="run the first seed, and print its program and events")
    add("--release", nargs="?", const=[*COMMITS][-1], help="run a release, by default the last")
    add("--reduce", action="store_true", help="simplify each seed that fails")
    feature = {"choices": ALL_FEATURES, "metavar": "FEATURE"}
    add("--having", **feature, help="skip the seeds without a feature")
    add("--features", nargs="+", **feature, help="replace the features")
    add(
        "--windows",
        dest="has_windows",
        action=argparse.BooleanOptionalAction,
        help="give every seed, or none, a program with windows and irregular input",
    )
    add("--partitions", type=int, help="replace the number of partitions")
    add("--workers", type=int, help="replace the number of workers")
    add("--arrival", choices=ARRIVALS, help="replace how the input arrives")
    add("--no-faults", dest="has_faults", action="store_false", default=None)
    return parser.parse_args(arguments)


def describe(design):
    """Return the options that repeat a design."""
    return (
        f"--only {design.seed} --features {' '.join(design.features)} --partitions "
        f"{design.partitions} --workers {design.workers} --arrival '{design.arrival}'"
        + " --no-faults"
        * (not design.draw_faults())
    )


def print_design(design):
    program = design.build_program()
    print(program.write_source(), *design.draw_records(program), *design.draw_faults(), sep="\n")
    print(f"mistakes: {program.mistakes}\n{describe(design)}", flush=True)


def print_failure(design, problem):
    detail = problem[1] if "\n" in problem[1] else problem[1][:_DETAIL_CHARACTERS]
    print(f"seed {design.seed}: {problem[0]}: {detail}\n    {describe(design)}", flush=True)


def print_statistics(totals):
    for prefix, title in ("refused.", "Refused, by mistake"), ("exception.", "Exceptions used"):
        counts = {
            e.removeprefix(prefix): n for e, n in totals.most_common() if e.startswith(prefix)
        }
        print(f"{title}:")
        for name, count in counts.items():
            print(f"{count:6} {count / totals['seeds']:6.1%}  {name}")
    refused = sum(count for name, count in totals.items() if name.startswith("refused."))
    print(
        f"{totals['seeds']} seeds, {totals['mistaken']} with a mistake, {refused} refused, "
        f"{totals['failed']} failed; {totals['virtual_s']:.0f} s of virtual time in "
        f"{totals['cpu_s']:.0f} CPU-s"
    )


def main(arguments):
    options = parse(arguments)
    names = "features", "partitions", "workers", "arrival", "has_faults", "has_windows"
    changes = {name: value for name in names if (value := getattr(options, name)) is not None}
    seeds = options.only or range(options.first, options.first + (options.log or options.seeds))
    designs = {seed: draw_design(seed, **changes) for seed in seeds}
    if options.having:
        designs = {seed: each for seed, each in designs.items() if options.having in each.features}
    if options.log:
        print_design(designs[seeds[0]])
    requests = ({"seed": each, "changes": changes, "is_verbose": options.log} for each in designs)
    totals, failures = Counter(), []
    for outcome in run_plain(requests, options.release, jobs=options.jobs):
        design = designs[outcome.seed]
        totals.update(outcome.paths, seeds=1, cpu_s=outcome.cpu_s, virtual_s=outcome.virtual_s)
        totals.update(mistaken=bool(design.build_program().mistakes), failed=bool(outcome.problems))
        if outcome.problems:
            failures.append((outcome.seed, changes, outcome.problems[0]))
            print_failure(design, outcome.problems[0])
    if options.reduce:
        print("Reduced:")
        for seed, reduced, problem in reduce_failures(failures, options.release):
            print_failure(draw_design(seed, **reduced), problem)
    print_statistics(totals)
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
