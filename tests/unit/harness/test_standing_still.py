"""A defect that stalls hundreds of tests ends the run early instead of after hours."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

TESTS = Path(__file__).parents[2]

STUCK = """
import threading
import pytest

@pytest.mark.parametrize("number", range(9))
def test_it(number):
    threading.Event().wait()
"""


def test_the_run_stops_after_the_second_stalled_test(tmp_path):
    (tmp_path / "test_stuck.py").write_text(STUCK)
    (tmp_path / "pytest.ini").write_text("[pytest]\ntimeout = 0.1\ntimeout_func_only = true\n")
    run = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "harness.stall_watchdog", "test_stuck.py"],
        env={"PYTHONPATH": str(TESTS)},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert "2 failed in" in run.stdout, run.stdout
    assert "2 tests stood still" in run.stdout
