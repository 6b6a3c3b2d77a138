"""Measures how many of the source lines that `make test-all` executes are executed by `make test`.

Only statements in functions count, because all others run at import.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys

from harness.suites import ACCEPTANCE_FILE, Suite, write_extended
from harness.tiers import REPOSITORY
from suite_split.bytecode import compile_with_probes
from suite_split.selection import choose_tests, keep_lines, list_extended, unite
from suite_split.steps import HITS_VARIABLE, read_steps

RESULTS = REPOSITORY / ".cache/suite-split"
MEASURED = {"main": [Suite.MAIN], "rest": [Suite.EXTENDED, Suite.ACCEPTANCE]}
COVERAGE_MIN = 0.97


def measure() -> bool:
    """Run each suite on instrumented code, and return whether all tests passed."""
    shutil.rmtree(RESULTS, ignore_errors=True)
    size_bytes, codes = compile_with_probes(RESULTS / "bytecode"), []
    for part, suites in MEASURED.items():
        hits = RESULTS / part / "template.hits"
        hits.parent.mkdir()
        hits.write_bytes(bytes(size_bytes))
        variables = {HITS_VARIABLE: str(hits), "PYTHONPYCACHEPREFIX": str(RESULTS / "bytecode")}
        command = ["tests/side_by_side.py", "-p", "suite_split.recorder"]
        command += (f"--suite={each}" for each in suites)
        codes.append(
            subprocess.call([sys.executable, *command], cwd=REPOSITORY, env=os.environ | variables)
        )
    return not any(codes)


def report() -> bool:
    """Print the coverage of the main suite, and return whether it is enough."""
    in_main, in_extended = (keep_lines(unite(read_steps(RESULTS / each))) for each in MEASURED)
    reached, total = in_main.bit_count(), (in_main | in_extended).bit_count()
    print(f"make test executes {reached:,} of {total:,} lines: {reached / total:.2%}")
    return reached >= COVERAGE_MIN * total


def main() -> int:
    parser = argparse.ArgumentParser("suite_split", description=__doc__)
    parser.add_argument(
        "--choose", action="store_true", help="rewrite tests/extended.txt from the last measurement"
    )
    if not parser.parse_args().choose:
        has_passed = measure()
        return 0 if report() and has_passed else 1
    by_suite = [read_steps(RESULTS / suite) for suite in MEASURED]
    if not all(by_suite):
        parser.error("there is no measurement; run `make suite-split` first")
    steps = [step for each in by_suite for step in each if ACCEPTANCE_FILE not in step.name]
    chosen = choose_tests(steps)
    write_extended(list_extended(steps, chosen))
    print(f"make test now has {len(chosen):,} of {sum(bool(each.needs) for each in steps):,} tests")
    return 0


if __name__ == "__main__":
    sys.exit(main())
