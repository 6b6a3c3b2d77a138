"""A late record waits for a missing late topic, while the rest of the application goes on."""

from onceflow.simulation.runner import run_in_subprocesses
from simulation.late_topics import SCENARIOS


def test_no_late_record_is_lost():
    results = run_in_subprocesses("simulation.late_topics:play", sorted(SCENARIOS))
    failures = [f"{name}: {failure}" for name, failure in results if failure]
    assert not failures, "\n".join(failures)
