"""A cutover after a change of event time is exact, or is refused (unmatched_windows)."""

from onceflow.simulation.runner import run_in_subprocesses
from simulation.retimed_cutovers import SCENARIOS


def test_each_record_is_in_one_result():
    results = run_in_subprocesses("simulation.retimed_cutovers:play", sorted(SCENARIOS))
    failed = [f"{name}: {failure}" for name, failure in results if failure]
    assert not failed, "\n".join(failed)
