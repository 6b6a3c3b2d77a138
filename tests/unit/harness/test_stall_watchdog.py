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

FROZEN = """
import ctypes, signal

def test_it():
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM])
    ctypes.PyDLL(None).sleep(600)  # PyDLL keeps the GIL.
"""


def run_pytest(directory, source, options):
    (directory / "test_stuck.py").write_text(source)
    (directory / "pytest.ini").write_text(f"[pytest]\ntimeout = 0.1\n{options}\n")
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "harness.stall_watchdog", "test_stuck.py"],
        env={"PYTHONPATH": str(TESTS)},
        cwd=directory,
        capture_output=True,
        text=True,
        check=False,
    )


def test_the_run_stops_after_the_second_stalled_test(tmp_path):
    run = run_pytest(tmp_path, STUCK, "timeout_func_only = true")
    assert "2 failed in" in run.stdout, run.stdout
    assert "2 tests timed out" in run.stdout


def test_a_test_that_blocks_while_it_holds_the_gil_ends_the_run_with_its_stack(tmp_path):
    run = run_pytest(tmp_path, FROZEN, "timeout_func_only = true\ntimeout_grace = 1")
    assert run.returncode == 1
    assert "in test_it" in run.stderr
