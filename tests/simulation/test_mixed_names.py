"""Processes that name topics or agents differently still work on one application."""

from onceflow.simulation.runner import run_in_subprocesses

EXPECTED = {
    "together": "missing 0, exit codes [1]",
    "together_without_a_table": "missing 0, exit codes [1]",
    "old_joins_later": "missing 0, exit codes [1]",
    "old_joins_for_one_partition": "missing 0, exit codes [1]",
    "unread_records_are_not_abandoned": "missing 0, exit codes [2]",
    "pause_under_another_module_name": "8 waited, missing 0, exit codes []",
}


def test_workers_and_commands_agree_on_names():
    assert dict(run_in_subprocesses("simulation.mixed_names:play", EXPECTED)) == EXPECTED
