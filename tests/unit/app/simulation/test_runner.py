"""Running functions in subprocesses."""

import pytest

from onceflow.simulation.runner import CrashedRunResult, run_in_subprocesses

TARGET = """
import os, signal

def run(argument):
    print("this must not end up among the responses")
    if argument == "raise":
        raise ValueError("broken")
    if argument == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    if str(argument).startswith("exit"):
        os._exit(int(argument.split()[1]))
    return [hash("text"), os.getpid()]
"""


@pytest.fixture(autouse=True)
def target(tmp_path, monkeypatch):
    (tmp_path / "runner_target.py").write_text(TARGET)
    monkeypatch.syspath_prepend(tmp_path)


def test_all_runs_hash_alike_and_children_are_replaced():
    results = dict(run_in_subprocesses("runner_target:run", range(6), jobs=2, runs_per_child=2))
    assert sorted(results) == [*range(6)]
    assert len({hashed for hashed, _ in results.values()}) == 1
    assert len({pid for _, pid in results.values()}) >= 3


def test_an_exception_or_a_crash_fails_only_its_own_run():
    results = dict(run_in_subprocesses("runner_target:run", ["raise", "crash", "fine"]))
    assert "ValueError: broken" in results["raise"].message
    assert results["crash"] == CrashedRunResult("The process of the run exited with code -9.")
    assert isinstance(results["fine"], list)


@pytest.mark.timeout(60)
def test_a_run_that_exits_with_a_common_code_is_a_crash():
    results = dict(run_in_subprocesses("runner_target:run", ["exit 0", "exit 3", "fine"]))
    assert results["exit 0"] == CrashedRunResult("The process of the run exited with code 0.")
    assert results["exit 3"] == CrashedRunResult("The process of the run exited with code 3.")
    assert isinstance(results["fine"], list)


def test_a_target_that_cannot_be_imported_is_an_error():
    with pytest.raises(ChildProcessError, match="exited with code 1"):
        list(run_in_subprocesses("no_such_module:run", [1]))
