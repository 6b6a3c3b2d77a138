"""Simulates generated programs on several real workers, with faults: make sim ENGINE=workers.

A failing seed is shrunk, and printed with the command that repeats it. The exit code is 0 only if
no seed failed and, in a large sweep, all rare paths were reached.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from collections import Counter
from contextlib import closing
from itertools import count, islice
from pathlib import Path

import msgspec

from simulation.workers import chain_design, coverage, mutations, outage_design
from simulation.workers.billing_design import is_billing
from simulation.workers.features import FEATURES, feature_of, feature_seeds
from simulation.workers.line_coverage import LineCoverage
from simulation.workers.mutations import generated
from simulation.workers.plan import describe, draw_plan
from simulation.workers.shrink import SHRINK_S, Shrinker
from simulation.workers.sweep import (
    CHAIN_TARGET,
    OUTAGE_TARGET,
    REFACTORING_TARGET,
    Outcome,
    run_requests,
    run_seeds,
    upgrade_seeds,
)

RESULTS = Path(".cache/sim-workers.jsonl")
RESULT_FIELDS = ("seed", "digest", "cpu_s", "problems", "hits")
FIXED_SEEDS = 36
PROGRESS_S = 30.0
GENERATORS = {
    "billing": "use calendar windows, close() and topic patterns",
    "key_order": "run agents in key order",
    "rescales": "add partitions under load",
    "savepoints": "cut and restore",
    "kafka_sink": "write to a second cluster",
    "service_failures": "mix outages and bad records",
}


def parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make sim ENGINE=workers", description=__doc__)
    add = parser.add_argument
    add("--first", type=int, default=0, help="the first seed")
    add("--seeds", type=int, default=coverage.SEEDS_FOR_PAIRS, help="the number of seeds")
    add("--upgrades", action="store_true", help="run only seeds that upgrade their program")
    add("--lake", action="store_true", help="run only seeds that write to a lake")
    add("--feature", choices=FEATURES, metavar="NAME", help="run only the seeds of: %(choices)s")
    add("--refactorings", action="store_true", help="compare spellings; see refactoring.py")
    add("--outages", action="store_true", help="compare live and backlog; see outages.py")
    for name, purpose in GENERATORS.items():
        flag, text = f"--{name.replace('_', '-')}", f"{purpose}; see {name}.py"
        add(flag, dest="generator", action="store_const", const=name, help=text)
    add("--chains", action="store_true", help="chain windows, timers and joins; see chains.py")
    add("--control", action="store_true", help="declare chains in order, with long grace periods")
    designs = chain_design if "--chains" in arguments else outage_design
    names = {"nargs": "+", "default": [], "choices": sorted(designs.NAMES), "metavar": "NAME"}
    add("--with", dest="required", help="run only outages or chains with: %(choices)s", **names)
    add("--without", help="run only outages or chains with none of these features", **names)
    add("--design", help="give outages or chains this design, written as a failure prints it")
    add("--coverage", action="store_true", help="measure the executed lines and branches")
    add("--mutants", type=int, help="try so many random faults on the last measured sweep's seeds")
    add("--mutant-s", type=float, default=60, help="the CPU time for each of them")
    add("--jobs", "--processes", type=int, default=os.cpu_count() or 1)
    add("--keep-going", action="store_true", help="list all failing seeds, and shrink none")
    add("--shrink-s", type=float, default=SHRINK_S, help="time limit for shrinking")
    add("--log", action="store_true", help="run the first seed, and print its plan and events")
    add("--plan", type=Path, help="run this shrunk plan with the first seed")
    add("--scenario", help="run this scenario of directed.py with the first seed")
    add("--mutation", "--broken", metavar="NAME", help="put one known fault into the engine")
    add("--mutations", nargs="*", metavar="NAME", help="check that known faults are found")
    add("--results", type=Path, default=RESULTS, help="append a line of JSON for each seed")
    return parser.parse_args(arguments)


def print_problems(outcome: Outcome) -> None:
    for kind, detail in dict(reversed(outcome.problems)).items():
        print(f"seed {outcome.seed}: {kind}: {detail}", flush=True)


def repeat(options: argparse.Namespace, engine: dict) -> bool:
    """Run one seed, plan or directed scenario."""
    request = {"seed": options.first, "is_verbose": options.log, "scenario": options.scenario}
    if options.plan:
        request["plan"] = json.loads(options.plan.read_text())
    elif not (options.scenario or is_billing(options.first)):
        print(describe(draw_plan(options.first)), flush=True)
    [outcome] = run_requests([request], **engine)
    print_problems(outcome)
    print(f"digest {outcome.digest}, {outcome.virtual_s:.1f} s in {outcome.cpu_s:.2f} CPU-s")
    return not outcome.problems


def shrink(failure: Outcome, options: argparse.Namespace, engine: dict) -> None:
    mutation = f" --mutation {options.mutation}" if options.mutation else ""
    command = 'make sim ENGINE=workers SEED={} ARGS="--log{}"'
    print(f"Repeat it with: {command.format(failure.seed, mutation)}", flush=True)
    if is_billing(failure.seed):  # It has no plan.
        return
    print("Shrinking...", flush=True)
    shrinker = Shrinker(failure)
    shrinker.run(options.shrink_s, **engine)
    path = options.results.with_name(f"sim-plan-{failure.seed}.json")
    path.write_bytes(msgspec.json.encode(shrinker.plan))
    print(describe(shrinker.plan))
    print_problems(shrinker.outcome)
    arguments = f"{mutation} --plan {path}"
    print(f"Repeat the shrunk plan with: {command.format(shrinker.outcome.seed, arguments)}")


def sweep(options: argparse.Namespace, engine: dict) -> bool:
    """Run the seeds, and print what they reached."""
    candidates = upgrade_seeds(options.first) if options.upgrades else count(options.first)
    if options.feature:
        candidates = feature_seeds(options.feature, options.first)
    if options.lake:
        # The plans of features are slow to draw, and most have no outbox.
        likely = (e for e in candidates if feature_of(e) in ("", "sink.outbox", options.feature))
        candidates = (
            seed for seed in likely if not is_billing(seed) and draw_plan(seed).lake_batches
        )
    seeds = list(islice(candidates, options.seeds))
    reached, failures, totals = coverage.Coverage(has_only_upgrades=options.upgrades), [], Counter()
    shown_s = time.monotonic()
    options.results.parent.mkdir(parents=True, exist_ok=True)
    outcomes = run_seeds(seeds, jobs=options.jobs, **engine)
    with closing(outcomes), options.results.open("w" if options.coverage else "a", 1) as results:
        for outcome in outcomes:
            reached.add(outcome)
            totals.update(seeds=1, cpu_s=outcome.cpu_s, virtual_s=outcome.virtual_s)
            line = {name: vars(outcome)[name] for name in RESULT_FIELDS}
            results.write(json.dumps(line) + "\n")
            if outcome.problems:
                failures.append(outcome)
                print_problems(outcome)
                if not options.keep_going:
                    break
            if time.monotonic() - shown_s > PROGRESS_S:
                shown_s = time.monotonic()
                print(
                    f"{totals['seeds']} of {len(seeds)} seeds, {len(failures)} failed", flush=True
                )
    if failures and not options.keep_going:
        shrink(failures[0], options, engine)
        return False
    print(reached.table())
    for gap in (gaps := [each for each in reached.gaps() if "lake" in each or not options.lake]):
        print(f"never reached: {gap}")
    print(
        f"{totals['seeds']} seeds, {len(failures)} failed; {totals['virtual_s']:.0f} s of virtual "
        f"time in {totals['cpu_s']:.0f} CPU-s"
    )
    return not failures and not gaps


def sweep_property(options: argparse.Namespace, **engine) -> bool:
    """Run the seeds of a property with its own generator, and return whether all passed."""
    seeds, totals, failed = count(options.first), Counter(), {}
    if options.outages or options.chains:
        designs = chain_design if options.chains else outage_design
        seeds = designs.select_seeds(options.first, options.required, options.without)
    request = {"is_verbose": options.log, "design": options.design, "is_control": options.control}
    request |= {"scenario": options.generator} if options.generator else {}
    requests = [request | {"seed": seed} for seed in islice(seeds, options.log or options.seeds)]
    for outcome in run_requests(requests, jobs=options.jobs, **engine):
        print_problems(outcome)
        for kind in outcome.kinds:
            failed.setdefault(kind, []).append(outcome.seed)
        totals.update(outcome.paths, seeds=1, failed=bool(outcome.problems), cpu_s=outcome.cpu_s)
        if totals["seeds"] % 50 == 0 or totals["seeds"] == len(requests):
            stops = {name: n for name, n in totals.items() if name.startswith("stopped with")}
            summary = f"{totals['seeds']} seeds, {totals['failed']:d} failed"
            print(f"{summary}, {totals['cpu_s']:.0f} CPU-s", stops or "", flush=True)
    for kind, numbers in sorted(failed.items()):
        print(f"{len(numbers)} failed with {kind}:", *sorted(numbers))
    return not failed


def measure(options: argparse.Namespace) -> bool:
    """Sweep, and report the lines and branches that the seeds executed."""
    has_passed = sweep(options, {"target": f"{__package__}.probed:run_request"})
    lines, path = LineCoverage.read(options.results), options.results.with_name("sim-missed.txt")
    path.write_text(lines.list_missed_lines())
    print(f"{lines.table()}\nThe lines that no seed executed are in {path}.")
    print(f"These seeds execute the most for their cost: {lines.choose_seeds(FIXED_SEEDS)}")
    return has_passed


def main(arguments: list[str]) -> int:
    options, engine = parse(arguments), {}
    if options.refactorings or options.outages or options.chains:
        target = OUTAGE_TARGET if options.outages else REFACTORING_TARGET
        return int(not sweep_property(options, target=CHAIN_TARGET if options.chains else target))
    if options.coverage:
        return int(not measure(options))
    if options.mutants:
        lines = LineCoverage.read(options.results) if options.results.exists() else None
        if not (lines and lines.cpu_s):
            sys.exit(f"{options.results} has no measured sweep. Run one with --coverage first.")
        mutants = generated.draw_mutants(options.mutants, options.first)
        generated.hunt(lines, mutants, options.mutant_s, options.jobs)
        return 0
    if options.mutations is not None:
        return int(not mutations.hunt(options.mutations, options.first, options.jobs))
    if options.mutation:
        engine = mutations.subprocess_options(options.mutation)
    if options.generator:
        return int(not sweep_property(options, **engine))
    run = repeat if options.log or options.plan or options.scenario else sweep
    return int(not run(options, engine))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
