"""Adding or removing a pending topic neither loses nor repeats a record."""

from onceflow.simulation.runner import run_in_subprocesses

EXPECTED = {
    "without_the_offset_backup": "desk-answer-pending-repartition; 1/1 2/2 3/3, exits []",
    "added_in_a_rolling_restart": "1/1 2/2 3/3, exits [], ready 3",
    "removed": "1/1 2/2, exits [2]; 1/1 2/2 3/3, exits [2]",
    "renamed": "1/1 2/2, exits [2]; 1/1 2/2 3/3, exits [2]",
    "discarded": "1/1, exits [2]; 1/1 3/2, exits [2]",
}
"""Each output is a ticket's number and the count of its key's processed tickets."""


def test_a_change_waits_for_earlier_workers_and_for_pending_records():
    assert dict(run_in_subprocesses("simulation.key_order_changes:play", EXPECTED)) == EXPECTED


def test_an_interrupted_record_causes_no_diagnostic():
    expected = {"hand_over_a_changed_value": "1/1, exits []"}
    assert dict(run_in_subprocesses("simulation.key_order_changes:play", expected)) == expected
