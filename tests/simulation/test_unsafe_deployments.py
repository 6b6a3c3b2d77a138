"""What `onceflow check` and starting workers say about changed code."""

from onceflow.simulation.runner import run_in_subprocesses
from simulation.unsafe_deployments import SCENARIOS


def test_changes_are_planned_and_reported():
    results = run_in_subprocesses("simulation.unsafe_deployments:play", sorted(SCENARIOS))
    failed = [f"{name}: {failure}" for name, failure in results if failure]
    assert not failed, "\n".join(failed)
