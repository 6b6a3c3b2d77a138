"""Simulates sequences of operations on a wallet application: make sim ENGINE=operations.

The exit code is 0 only if no seed failed.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections import Counter
from contextlib import closing

from simulation.operations.design import OPERATIONS, draw_design
from simulation.workers.sweep import OPERATIONS_TARGET, run_requests

COLUMNS = (
    *("tried", "done", "refused", "timed out", "given up"),
    *("dead letters", "pending records", "outbox rows"),
)
_PROGRESS_SEEDS = 50


def parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make sim ENGINE=operations", description=__doc__)
    add = parser.add_argument
    add("--first", type=int, default=0, help="the first seed")
    add("--seeds", type=int, default=100, help="the number of seeds")
    add("--only", type=int, nargs="+", metavar="SEED", help="run these seeds instead")
    add("--jobs", "--processes", type=int, default=os.cpu_count() or 1)
    add("--careless", action="store_true", help="the operator reads no plan and no advice")
    add("--keep-going", action="store_true", help="list all failing seeds")
    add("--log", action="store_true", help="run the first seed, and print its design and events")
    return parser.parse_args(arguments)


def format_statistics(paths: Counter[str]) -> str:
    """Return a table of the operations, and the alerts that fired with a true cause."""
    names = {each.split(".")[1] for each in paths if each.startswith("operation.")}
    lines = [f"{'operation':20}" + "".join(f"  {each}" for each in COLUMNS)]
    for name in (*OPERATIONS, *sorted(names - {*OPERATIONS})):
        cells = (f"{paths[f'operation.{name}.{each}']:{len(each) + 2}}" for each in COLUMNS)
        lines.append(f"{name:20}{''.join(cells)}")
    alerts = [f"{e[6:]} {paths[e]}" for e in sorted(paths) if e.startswith("alert.")]
    harms = [f"{e[5:]} {paths[e]}" for e in sorted(paths) if e.startswith("harm.")]
    lines += [f"refused harms: {', '.join(harms)}"] if harms else []
    return "\n".join([*lines, f"true alerts and errors: {', '.join(alerts) or 'none'}"])


def main(arguments: list[str]) -> int:
    options = parse(arguments)
    seeds = options.only or range(options.first, options.first + (options.log or options.seeds))
    if options.log:
        print(draw_design(seeds[0]).describe(), flush=True)
    shared = {"is_verbose": options.log, "is_careless": options.careless}
    requests = ({"seed": each, **shared} for each in seeds)
    totals, failed = Counter(), dict[str, list[int]]()
    with closing(run_requests(requests, OPERATIONS_TARGET, jobs=options.jobs)) as outcomes:
        for outcome in outcomes:
            totals.update(outcome.paths, seeds=1, cpu_s=outcome.cpu_s, virtual_s=outcome.virtual_s)
            if outcome.problems:
                kind, detail = outcome.problems[0]
                print(f"seed {outcome.seed}: {kind}: {detail}", flush=True)
                failed.setdefault(kind, []).append(outcome.seed)
                totals.update(failed=1)
                if not options.keep_going:
                    flags = "'--log --careless'" if options.careless else "--log"
                    print(f"Repeat it: make sim ENGINE=operations SEED={outcome.seed} ARGS={flags}")
                    break
            if totals["seeds"] % _PROGRESS_SEEDS == 0:
                print(
                    f"{totals['seeds']} of {len(seeds)} seeds, {totals['failed']} failed",
                    flush=True,
                )
    print(format_statistics(totals))
    for kind, numbers in sorted(failed.items()):
        print(f"{len(numbers)} failed with {kind}:", *sorted(numbers))
    print(
        f"{totals['seeds']} seeds, {totals['failed']} failed; {totals['virtual_s']:.0f} s of "
        f"virtual time in {totals['cpu_s']:.0f} CPU-s"
    )
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
