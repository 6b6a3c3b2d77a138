"""Runs generated programs on the last release and the working tree, or checks their isolation."""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

from corpus.generated.properties import check_isolation, compare_release
from corpus.generated.runs import Runs
from corpus.generated.source import write_source

PROGRESS_SEEDS = 50


def parse_arguments():
    parser = argparse.ArgumentParser("make compare-release ARGS=", description=__doc__)
    add = parser.add_argument
    add("--first", type=int, default=0, help="the first seed")
    add("--seeds", type=int, default=100, help="the number of seeds")
    add("--isolation", action="store_true", help="check the isolation of parts instead")
    add("--log", action="store_true", help="run the first seed, and print its program and logs")
    add("--jobs", type=int, default=os.cpu_count(), help="the number of seeds that run at a time")
    return parser.parse_args()


def main():
    options = parse_arguments()
    seeds = range(options.first, options.first + (1 if options.log else options.seeds))
    check = check_isolation if options.isolation else compare_release
    failed, notes = [], Counter()
    with (
        tempfile.TemporaryDirectory() as directory,
        closing(Runs(Path(directory), is_verbose=options.log)) as runs,
        ThreadPoolExecutor(options.jobs) as pool,
    ):
        for verdict in pool.map(partial(check, runs), seeds):
            if options.log:
                print(write_source(verdict.design))
            if verdict.failures:
                failed.append(verdict.seed)
                print(verdict, flush=True)
            if verdict.by_chance:
                print(
                    f"seed {verdict.seed} varies with timing: {sorted(verdict.by_chance)}",
                    flush=True,
                )
                notes["Results vary with timing."] += 1
            notes.update({*verdict.explained.values()})
            if (done := verdict.seed - options.first + 1) % PROGRESS_SEEDS == 0:
                print(f"{done} of {len(seeds)} seeds done", flush=True)
    for note, count in notes.most_common():
        print(f"{count:5} seeds: {note}")
    print(f"{len(seeds) - len(failed)} seeds passed, {len(failed)} failed", *failed)
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
