"""Runs the tests in parallel pytest processes, and the static checks next to them.

Other options, such as ``--suite``, are passed to pytest. The output ends with the slowest tests,
the CPU time and, on the last line, the totals. The exit code is 0 only if some tests ran and none
failed.
"""

from __future__ import annotations

import argparse
import os
import re
import resource
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path

from harness.orphans import adopt_orphans
from harness.tiers import QUICK, REAL, Tier

MEMORY_DISK = Path("/dev/shm")
ROOM_BYTES = 4 << 30
"""What the servers and stores of a whole run take, with something to spare."""

SEED = "1"
"""Of every run of ``make test``, so that it fails again where it failed; long runs draw theirs."""

BROKERS = "-XX:TieredStopAtLevel=1 -XX:+UnlockDiagnosticVMOptions -XX:-BytecodeVerificationRemote"
"""JVM options. A server that runs for minutes spends much of its CPU time on optimizing its code
and on verifying its classes, whose checksums are pinned anyway."""

FAST = (
    "tests/codebase",
    "tests/unit/app/decisions",
    "tests/unit/app/engine/commit",
    "tests/unit/app/engine/delivery",
    "tests/unit/app/engine/tables",
    "tests/unit/app/kafka",
    "tests/unit/app/state",
)
"""The directories of ``make test-fast``: the rules of the code base, and the core of exactly-once
processing. It leaves out their tests that need a server or are marked long."""

NICE = ["nice", "-n", "4"]
MAKE = [*NICE, "make", "--no-print-directory"]

ORPHANS_S = 3
"""How long to wait for the processes that exit after pytest, so that their CPU time is counted."""

COUNTED = ("passed", "failed", "skipped", "xfailed", "error", "errors")
FAILURE_LINE = re.compile(r"^(FAILED|ERROR) \S+::")
CLOSING_LINE = re.compile(r"^=* ?(?=\d+ \w+)[^=]* in \d[\d.]*s\b.*$")
DURATIONS_HEADING = re.compile(r"^=+ slowest (\d+ )?durations =+$")
DURATION_LINE = re.compile(r"^(?P<seconds>\d+\.\d+)s (?P<phase>setup|call|teardown) +(?P<test>.+)$")
NO_TESTS = 5
"""Pytest's exit code where a selection met no test."""


@contextmanager
def scratch():
    """A folder for all data of the tests, in memory where there is room: no disk decides then."""
    has_room = os.access(MEMORY_DISK, os.W_OK) and shutil.disk_usage(MEMORY_DISK).free > ROOM_BYTES
    folder = Path(tempfile.mkdtemp(prefix="onceflow-", dir=MEMORY_DISK if has_room else None))
    folder.chmod(0o1777)  # databases run as users of their own
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def counted(line: str) -> Counter[str]:
    """What pytest's closing line counts: ``3 passed, 1 skipped in 2.1s``."""
    found = re.findall(r"(\d+) (\w+)", line.partition(" in ")[0])
    return Counter({word: int(number) for number, word in found if word in COUNTED})


def count_failed(counts: Counter[str]) -> int:
    return counts["failed"] + counts["error"] + counts["errors"]


def parse_duration(line: str) -> tuple[float, str] | None:
    """Parse a line of pytest's ``--durations`` report into seconds and the test's name."""
    found = DURATION_LINE.match(line)
    if found is None:
        return None
    phase = "" if found["phase"] == "call" else f" ({found['phase']})"
    return float(found["seconds"]), found["test"] + phase


def pytest_command(tier: Tier, arguments: list[str]) -> list[str]:
    """What runs the tests of a tier."""
    # Real servers wait for each other most of the time, and take longest: they go on first when
    # they can. With more than this the others stand still beside other work.
    priority = [] if tier in REAL else NICE
    return [*priority, sys.executable, "-m", "pytest", "-q", "-rfEs", f"--tier={tier}", *arguments]


class Run:
    """One process; its lines are printed behind its name."""

    def __init__(self, name: str, command: list[str], scratch_folder: Path) -> None:
        self.name = name
        self.counts: Counter[str] = Counter()
        self.failures: list[str] = []
        self._internal_error = ""
        self.durations: list[tuple[float, str]] = []
        self.process = subprocess.Popen(
            command,
            env={"JAVA_TOOL_OPTIONS": BROKERS, **os.environ, "TMPDIR": str(scratch_folder)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
        )
        self._reader = threading.Thread(target=self._print)
        self._reader.start()

    def _print(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            if duration := parse_duration(line):
                self.durations.append(duration)
            elif not DURATIONS_HEADING.match(line):
                print(f"{self.name:>6} | {line}", end="", flush=True)
            if CLOSING_LINE.match(line):
                self.counts = counted(line)
            if FAILURE_LINE.match(line):
                self.failures.append(line.strip())
            if line.partition("INTERNALERROR>")[2].strip():
                self._internal_error = line.strip()
        self.process.stdout.close()

    def wait(self) -> int:
        """Wait until the process has exited and its output is printed; returns the exit code."""
        self._reader.join()
        return self.process.wait()

    def count_unreported_failure(self) -> None:
        """Count the process itself as failed, unless failed tests explain its exit code."""
        code = self.process.returncode
        if code not in (0, NO_TESTS) and not (code == 1 and count_failed(self.counts)):
            self.counts["failed"] += 1
            reason = self._internal_error or "its lines above say why"
            self.failures.append(f"FAILED process {self.name} with exit code {code}: {reason}")


def wait_for_all(runs: list[Run]) -> list[int]:
    """Reap children, adopted ones included, until all runs have ended; returns their exit codes."""
    running = {run.process.pid: run.process for run in runs}
    while running:
        with suppress(KeyboardInterrupt):  # pytest got the signal too, and prints its summary
            pid, status = os.wait()
            if pid in running:
                running.pop(pid).returncode = os.waitstatus_to_exitcode(status)
    deadline = time.monotonic() + ORPHANS_S
    with suppress(ChildProcessError):
        while time.monotonic() < deadline:
            pid, _ = os.waitpid(-1, os.WNOHANG)
            if not pid:
                time.sleep(0.05)
    return [run.wait() for run in runs]


def cost_report(durations: list[tuple[float, str]], slowest: int, elapsed_s: float) -> list[str]:
    """Format the slowest tests, and the CPU time of all reaped descendants."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    ranking = sorted(durations, reverse=True)[:slowest]
    return [
        *(["Slowest tests (elapsed time):"] if ranking else []),
        *(f"{seconds:7.1f} s  {test}" for seconds, test in ranking),
        f"CPU time: {(usage.ru_utime + usage.ru_stime) / 60:.1f} min; elapsed: {elapsed_s:.0f} s",
    ]


def verdict(codes: list[int], counts: Counter[str]) -> int:
    """Fail for any failure, and where nothing ran, unless all had passed before."""
    failures = [abs(code) for code in codes if code not in (0, NO_TESTS)]
    return max(failures, default=0 if counts["passed"] or {*codes} == {0} else NO_TESTS)


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    suite = parser.add_mutually_exclusive_group()
    suite.add_argument("--long", action="store_true", help="the tests of make long")
    suite.add_argument("--fast", action="store_true", help="the tests of make test-fast")
    parser.add_argument("--checks", action="store_true", help="run make check beside the tests")
    parser.add_argument("--slowest", type=int, default=15, help="how many slow tests to list")
    options, for_pytest = parser.parse_known_args(arguments)
    if options.long:
        # Nearly all long tests have servers of their own: more processes would only wait.
        tiers, selection = REAL, ["--long"]
    elif options.fast:
        tiers, selection = QUICK, [f"--randomly-seed={SEED}", *FAST]
    else:
        tiers, selection = Tier, [f"--randomly-seed={SEED}"]
    for_pytest = [*selection, f"--durations={options.slowest}", "--durations-min=0", *for_pytest]
    started = time.monotonic()
    adopt_orphans()
    with scratch() as folder:
        runs = [Run(tier, pytest_command(tier, for_pytest), folder) for tier in tiers]
        target = "lint" if options.fast else "check"
        if options.checks:
            runs.append(Run(target, [*MAKE, target], folder))
        codes = wait_for_all(runs)
    durations = [duration for run in runs for duration in run.durations]
    print(*cost_report(durations, options.slowest, time.monotonic() - started), sep="\n")
    for run in runs[: len(tiers)]:
        run.count_unreported_failure()
    if options.checks and codes[-1]:
        runs[-1].counts["failed"] = 1
        runs[-1].failures.append(f"FAILED make {target}")
    counts = sum((run.counts for run in runs), Counter())
    failed = count_failed(counts)
    code = verdict(codes, counts)
    if code and not failed:
        print(f"pytest ended with {' and '.join(map(str, codes))}; the lines above say why")
    for failure in [line for run in runs for line in run.failures]:
        print(failure)
    expected = f", {counts['xfailed']} xfailed" if counts["xfailed"] else ""
    print(f"{counts['passed']} passed, {failed} failed, {counts['skipped']} skipped{expected}")
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
