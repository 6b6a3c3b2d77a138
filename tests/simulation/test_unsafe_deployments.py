"""What `onceflow check` says of changed code, and when workers refuse it (unsafe_deployment)."""

from onceflow.simulation.runner import run_in_subprocesses
from simulation.unsafe_deployments import SCENARIOS


def test_changes_are_planned_and_refused():
    results = run_in_subprocesses("simulation.unsafe_deployments:play", sorted(SCENARIOS))
    failed = [f"{name}: {failure}" for name, failure in results if failure]
    assert not failed, "\n".join(failed)
