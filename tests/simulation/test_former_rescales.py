"""State is not rebuilt from input before the rescale of a former version."""

from __future__ import annotations

from onceflow.simulation.runner import CrashedRunResult, run_in_subprocesses
from simulation import former_rescales


def test_only_starts_that_would_split_state_are_rejected():
    target, names = "simulation.former_rescales:run_scenario", [*former_rescales.SCENARIOS]
    results = run_in_subprocesses(target, names)
    failed = [f"{n}: {e.message}" for n, e in results if isinstance(e, CrashedRunResult)]
    assert not failed, "\n".join(failed)
