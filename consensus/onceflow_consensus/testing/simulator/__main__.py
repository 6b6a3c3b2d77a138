"""The simulator's command line, which runs seeds and shrinks the fault plans that fail.

Usage: ``python -m onceflow_consensus.testing.simulator``.

The exit status is 0 on success, 1 if a property was violated, and 2 for invalid
arguments. ``--mutations`` tests the simulator itself, by injecting each known bug in
turn. With that option, status 1 means that a bug went undetected.
"""

from __future__ import annotations

import argparse
import sys
import time
from pathlib import Path

from onceflow_consensus.testing.simulator.engine_invariants import ENGINES
from onceflow_consensus.testing.simulator.fault_plan import SimulationPlan, generate_plan
from onceflow_consensus.testing.simulator.injected_bugs import KNOWN_BUGS
from onceflow_consensus.testing.simulator.mutation_testing import install_mutation
from onceflow_consensus.testing.simulator.runner import (
    SeedSweepResult,
    find_seed_that_detects_bug,
    format_repro_command,
    format_sweep_table,
    format_timeline,
    parse_number_ranges,
    run_plan,
    run_seeds_in_parallel,
    shrink_plan,
)

_ALL = "all"
_STEPS = 500
_SEEDS = 20_000
_MUTATION_SEEDS = 2000
_PROGRESS_EVERY_SEEDS = 2000


class SimulatorArguments(argparse.Namespace):
    """The parsed command line; ``--help`` describes each option."""

    engine: str
    seed: int | None
    seeds: int | None
    first: int
    steps: int
    only: str | None
    trace: Path | None
    mutation: str | None
    is_for_mutations: bool


def _parse_arguments(argv: list[str]) -> SimulatorArguments:
    parser = argparse.ArgumentParser(
        prog="python -m onceflow_consensus.testing.simulator",
        description="Simulate consensus clusters in virtual time. A seed determines each run.",
    )
    parser.add_argument("--engine", choices=[*ENGINES, _ALL], default=_ALL)
    parser.add_argument("--seed", type=int, help="run only this seed, and shrink it if it fails")
    parser.add_argument(
        "--seeds", type=int, help=f"the number of seeds to run; {_SEEDS} by default"
    )
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--steps", type=int, default=_STEPS, help="the number of actions per seed")
    parser.add_argument("--only", help="run only these actions of the seed, such as 3,5-9")
    parser.add_argument(
        "--trace", type=Path, help="write the replicas' events for --seed to this file"
    )
    parser.add_argument("--mutation", choices=sorted(KNOWN_BUGS), help="inject a known bug")
    parser.add_argument(
        "--mutations",
        action="store_true",
        dest="is_for_mutations",
        help=f"inject each known bug, and try up to {_MUTATION_SEEDS} seeds to find it",
    )
    return parser.parse_args(argv, SimulatorArguments())


def main(argv: list[str]) -> int:
    """Run the simulator command and return its exit status."""
    args = _parse_arguments(argv)
    engines = list(ENGINES) if args.engine == _ALL else [args.engine]
    if args.is_for_mutations:
        return _check_known_bugs_are_found(engines, args)
    if args.trace is not None:
        args.trace.write_text("", encoding="utf-8")
    if args.seed is not None:
        if args.mutation is not None:
            install_mutation(KNOWN_BUGS[args.mutation])
        statuses = [_run_one_seed(engine, args.seed, args) for engine in engines]
    else:
        statuses = [_run_many_seeds(engine, args) for engine in engines]
    return max(statuses)


def _print_line(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def _run_one_seed(engine: str, seed: int, args: SimulatorArguments) -> int:
    plan = generate_plan(engine, seed, args.steps)
    if args.only is not None:
        plan = plan.select_actions(parse_number_ranges(args.only))
    if args.trace is None:
        outcome = run_plan(plan)
    else:
        with args.trace.open("a", encoding="utf-8") as lines:
            outcome = run_plan(plan, write_trace=lines.write)
    if outcome.violation is None:
        result = SeedSweepResult(1, outcome.steps, outcome.counts, outcome.counts)
        _print_line(format_sweep_table(engine, result, 0.0))
        return 0
    _print_line(f"{engine} seed {seed}: {outcome.violation}")
    smallest = plan if args.only is not None else _announce_and_shrink_plan(plan)
    _print_line(format_timeline(smallest))
    _print_line(format_repro_command(smallest, args.steps, args.mutation))
    return 1


def _announce_and_shrink_plan(plan: SimulationPlan) -> SimulationPlan:
    _print_line("shrinking; this takes up to a few minutes")
    return shrink_plan(plan, run_plan(plan))


def _run_many_seeds(engine: str, args: SimulatorArguments) -> int:
    begun = time.monotonic()
    seeds = range(args.first, args.first + (args.seeds or _SEEDS))

    def print_progress(so_far: SeedSweepResult) -> None:
        if so_far.seeds % _PROGRESS_EVERY_SEEDS == 0:
            seconds = time.monotonic() - begun
            _print_line(f"{engine}: {so_far.seeds} of {len(seeds)} seeds, {seconds:.0f} s")

    result = run_seeds_in_parallel(
        engine, args.steps, seeds, mutation=args.mutation, on_progress=print_progress
    )
    _print_line(format_sweep_table(engine, result, time.monotonic() - begun))
    for seed, violated in result.failures:
        _print_line(f"FAILED seed {seed}: {violated}")
        plan = generate_plan(engine, seed, args.steps)
        _print_line(f"  {format_repro_command(plan, args.steps, args.mutation)}")
    if result.failures:
        if args.mutation is not None:
            install_mutation(KNOWN_BUGS[args.mutation])
        _run_one_seed(engine, result.failures[0][0], args)
        return 1
    return 0


def _check_known_bugs_are_found(engines: list[str], args: SimulatorArguments) -> int:
    seeds = range(args.first, args.first + (args.seeds or _MUTATION_SEEDS))
    survivors = 0
    for bug in KNOWN_BUGS.values():
        engine = bug.engine if bug.engine in ENGINES else engines[0]
        if engine not in engines:
            continue
        begun = time.monotonic()
        found = find_seed_that_detects_bug(bug.name, engine, args.steps, seeds)
        seconds = time.monotonic() - begun
        survivors += found is None
        verdict = "SURVIVES" if found is None else f"dies at seed {found[0]}: {found[1]}"
        _print_line(f"{engine:<8} {bug.name:<52} {seconds:>6.1f} s  {verdict[:120]}")
    _print_line(f"{survivors} known bugs survive {len(seeds)} seeds")
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
