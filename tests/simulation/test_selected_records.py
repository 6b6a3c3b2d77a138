"""Each declaration with ``select=`` keeps its records and state through operations."""

from onceflow.simulation.runner import CrashedRunResult, run_in_subprocesses


def test_selected_records_are_processed_once_after_a_rescale_and_a_restore():
    cases = ["rescale", "rescale grouped", "restore", "restore grouped"]
    results = run_in_subprocesses("simulation.selected_records:run_scenario", cases)
    failed = [f"{n}: {e.message}" for n, e in results if isinstance(e, CrashedRunResult)]
    assert not failed, "\n".join(failed)
