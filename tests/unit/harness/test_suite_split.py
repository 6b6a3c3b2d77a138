"""How the tests of `make test` are chosen, and that every other test is in another suite."""

import os
import signal
import subprocess
import sys
import zlib

import pytest

from harness import suites
from harness.suites import ACCEPTANCE_FILE, Suite, may_have_tests, suite_of
from suite_split import bytecode
from suite_split.selection import choose_tests, list_extended
from suite_split.steps import HITS_VARIABLE, Step


@pytest.mark.parametrize(
    ("test", "suite"),
    [
        ("a.py::test_new", Suite.EXTENDED),
        ("b.py::test_x[a::b]", Suite.EXTENDED),
        ("b.py::test_xy", Suite.MAIN),
        ("c.py::TestC::test_x[1]", Suite.EXTENDED),
        ("c.py::TestC::test_x[2]", Suite.MAIN),
        ("new.py::test_x", Suite.MAIN),
        (f"{ACCEPTANCE_FILE}::test_x", Suite.ACCEPTANCE),
    ],
)
def test_each_test_has_a_suite_that_imports_its_file(test, suite, monkeypatch):
    listed = {"a.py", "b.py::test_x", "c.py::TestC::test_x[1]"}
    monkeypatch.setattr(suites, "read_extended", lambda: listed)
    assert suite_of(test) is suite
    assert may_have_tests(test.partition("::")[0], suite)


def step(name, cpu_s, lines=(), needs=("import",)):
    hits = sum(1 << 3 * line for line in lines).to_bytes(8, "little")
    return Step(name, [*needs], cpu_s, hits=zlib.compress(hits))


def test_the_cheapest_tests_that_reach_the_lines_are_chosen():
    steps = [
        step("server", 30, needs=()),
        step("a.py::test_with_server", 0.001, [1, 2], ["server"]),
        step("b.py::test_cases[1]", 1, [1, 2]),
        step("b.py::test_cases[2]", 2, [1, 2]),
        step("b.py::test_slow[1]", 9, [1]),
        step("b.py::test_cheap", 0.001),
        step("c.py::test_unique", 20, [3]),
        step("tests/codebase/test_rules.py::test_required", 20),
    ]
    extended = list_extended(steps, choose_tests(steps))
    assert extended == ["a.py", "b.py::test_cases[2]", "b.py::test_slow"]


KILLED = '''"""A docstring."""
from __future__ import annotations
import os
def run():
    pid = os.getpid()
    os.kill(pid, 9)
    return pid
'''


def test_the_lines_of_a_killed_process_are_recorded(tmp_path, monkeypatch):
    source, hits, prefix = tmp_path / "killed.py", tmp_path / "hits", tmp_path / "bytecode"
    source.write_text(KILLED)
    monkeypatch.setattr(bytecode, "list_sources", lambda: [source])
    hits.write_bytes(bytes(bytecode.compile_with_probes(prefix)))
    environ = os.environ | {HITS_VARIABLE: str(hits), "PYTHONPYCACHEPREFIX": str(prefix)}
    command = [sys.executable, "-c", "import killed; killed.run()"]
    assert subprocess.call(command, cwd=tmp_path, env=environ) == -signal.SIGKILL
    assert [line for line, is_hit in enumerate(hits.read_bytes()[::3]) if is_hit] == [5, 6]
