"""How two parallel test runs are counted, and when they fail."""

from __future__ import annotations

import re
import subprocess
import sys
from collections import Counter

import pytest

from harness.tiers import REPOSITORY
from side_by_side import (
    CLOSING_LINE,
    FAILURE_LINE,
    Run,
    cost_report,
    counted,
    parse_duration,
    verdict,
)


@pytest.mark.parametrize(
    ("line", "counts"),
    [
        ("6109 passed, 3 skipped in 120.31s (0:02:00)", {"passed": 6109, "skipped": 3}),
        (
            "=== 1 failed, 2 passed, 9 deselected, 1 error in 2.10s ===",
            {"failed": 1, "passed": 2, "error": 1},
        ),
        ("no tests ran in 0.01s", None),
        ("12 apples passed the gate in 3 days", None),
    ],
)
def test_only_the_pytest_summary_line_is_counted(line, counts):
    assert bool(CLOSING_LINE.match(line)) == (counts is not None)
    if counts is not None:
        assert counted(line) == counts


@pytest.mark.parametrize(
    ("codes", "passed", "code"),
    [
        ([0, 0], 9, 0),
        ([0, 5], 9, 0),
        ([5, 5], 0, 5),
        ([0, 0], 0, 0),
        ([5, 5, 5, 5, 0], 0, 5),
        ([1, 0], 9, 1),
        ([5, 2], 0, 2),
        ([0, -9], 9, 9),
    ],
)
def test_any_failure_fails_and_so_does_a_run_without_tests(codes, passed, code):
    assert verdict(codes, Counter(passed=passed)) == code


@pytest.mark.parametrize(
    ("line", "is_failure"),
    [
        ("FAILED tests/unit/test_x.py::test_y[1] - AssertionError: 3 == 4", True),
        ("ERROR tests/unit/test_x.py::test_y", True),
        ("SKIPPED [1] tests/codebase/test_containers.py:183: no compose", False),
        ("ERROR in the log of a worker", False),
    ],
)
def test_failed_tests_are_listed_again_at_the_end(line, is_failure):
    assert bool(FAILURE_LINE.match(line)) == is_failure


def test_the_slowest_tests_of_all_processes_are_listed_before_the_cpu_time():
    output = [
        "9.50s call     tests/unit/test_x.py::test_y[a b]",
        "0.10s teardown tests/unit/test_x.py::test_z",
        "3 passed in 9.70s",
        "12.04s setup    tests/integration/test_k.py::test_k",
    ]
    durations = [duration for line in output if (duration := parse_duration(line))]
    *ranking, cpu_time = cost_report(durations, 2, 61.2)
    assert ranking == [
        "Slowest tests (elapsed time):",
        "   12.0 s  tests/integration/test_k.py::test_k (setup)",
        "    9.5 s  tests/unit/test_x.py::test_y[a b]",
    ]
    assert re.fullmatch(r"CPU time: \d+\.\d min; elapsed: 61 s", cpu_time)


@pytest.mark.parametrize(
    ("output", "code", "reason"),
    [
        ("INTERNALERROR> KeyError: 1\n1 failed in 1s", 3, "INTERNALERROR> KeyError: 1"),
        ("Timeout", 1, "its lines above say why"),
        ("1 failed in 1s", 1, None),
        ("3 deselected in 1s", 5, None),
    ],
)
def test_a_process_that_dies_is_named(tmp_path, output, code, reason):
    run = Run("unit", [sys.executable, "-c", f"print({output!r}); exit({code})"], tmp_path)
    run.wait()
    run.count_unreported_failure()
    expected = [f"FAILED process unit with exit code {code}: {reason}"] if reason else []
    assert run.failures == expected


ORPHANING = """
import resource, side_by_side, sys
side_by_side.adopt_orphans()
busy = "import os, time\\nif not os.fork():\\n    while time.process_time() < 0.3: pass"
run = side_by_side.Run("busy", [sys.executable, "-c", busy + "\\nos._exit(3)"], sys.argv[1])
side_by_side.ORPHANS_S = 600
assert side_by_side.wait_for_all([run]) == [3]
print(sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]))
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has child subreapers")
def test_the_cpu_time_of_a_process_that_outlives_its_parent_is_counted(tmp_path):
    command = [sys.executable, "-c", ORPHANING, str(tmp_path)]
    done = subprocess.run(command, cwd=REPOSITORY / "tests", stdout=subprocess.PIPE, check=True)
    assert float(done.stdout) >= 0.29
