"""Count the work per order of the orders application. The machine's load hardly affects it."""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from itertools import islice
from pathlib import Path
from typing import Any

from bench.counts.cases import REGULAR_WORKLOADS, WORKLOADS
from bench.counts.meters import InstructionMeter
from bench.places import TESTS, RunFailed

OPERATIONS = ("python_calls", "kafka_records", "kafka_bytes", "store_reads", "store_writes")
RECORDED = Path(__file__).with_name("recorded.json")
GROWTH_MAX = 0.05


def count(workload: str, kind: str = "operations", checkout: Path = TESTS.parent) -> dict[str, Any]:
    """Count the ``operations`` or the ``instructions`` of a checkout's engine, in a new process."""
    paths = os.pathsep.join(map(str, [checkout / "app", checkout / "consensus", TESTS]))
    environ = {name: value for name, value in os.environ.items() if "ONCEFLOW_" not in name}
    environ |= {"PYTHONPATH": paths, "PYTHONHASHSEED": "0"}
    with tempfile.TemporaryDirectory() as directory:
        command = InstructionMeter.build_command(Path(directory)) if kind == "instructions" else []
        command += [sys.executable, "-m", "bench.counts.fixed_run"]
        command += [workload, directory, kind]
        done = subprocess.run(command, env=environ, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RunFailed(f"{workload} could not be counted: {done.stderr[-4_000:]}")
    return json.loads(done.stdout.splitlines()[-1])


def list_grown_counts(recorded: dict[str, float], counts: dict[str, float]) -> list[str]:
    """Describe each count that exceeds the recorded one by more than `GROWTH_MAX`."""
    return [
        f"{name} per order grew from {before} to {counts[name]}"
        for name, before in recorded.items()
        if counts[name] > before * (1 + GROWTH_MAX)
    ]


def parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="counts", description=__doc__)
    add = parser.add_argument
    add(
        "--only",
        nargs="+",
        choices=WORKLOADS,
        default=[*REGULAR_WORKLOADS],
        help="default: all but live-480",
    )
    add("--instructions", action="store_true", help="also count these; needs valgrind")
    add("--functions", type=int, default=0, metavar="N", help="list the N most called functions")
    add("--checkout", type=Path, default=TESTS.parent, help="count another checkout's engine")
    add("--record", action="store_true", help="make these counts the limits of `make test-all`")
    options = parser.parse_args(arguments)
    if options.instructions and not shutil.which("valgrind"):
        parser.error("--instructions needs valgrind (Debian: apt-get install valgrind)")
    if not (options.checkout / "app" / "onceflow").is_dir():
        parser.error(f"{options.checkout} is not a checkout of onceflow")
    return options


def main(arguments: list[str]) -> None:
    options, recorded = parse(arguments), json.loads(RECORDED.read_text())
    columns = ("instructions",) * options.instructions + OPERATIONS
    print("per order", *(f"{name.replace('_', ' '):>14}" for name in columns))
    for workload in options.only:
        counts = count(workload, checkout=options.checkout)
        if options.instructions:
            counts |= count(workload, "instructions", options.checkout)
        print(f"{workload:9}", *(f"{counts[name]:14,.2f}" for name in columns), flush=True)
        for function, calls in islice(counts["functions"].items(), options.functions):
            print(f"{calls:15.2f}  {function}")
        if workload in REGULAR_WORKLOADS:
            recorded[workload] = {name: counts[name] for name in OPERATIONS}
    if options.record:
        RECORDED.write_text(json.dumps(recorded, indent=2) + "\n")


if __name__ == "__main__":
    main(sys.argv[1:])
