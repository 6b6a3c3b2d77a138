"""Each record of a calendar window is in one result, whatever an operator does meanwhile."""

from __future__ import annotations

import pytest

from onceflow.simulation.runner import run_in_subprocesses

KEPT_DAYS = [((0.0, 1), (24.0, 2))]

EXPECTED = {
    "carried_to_other_rules": (0, [(0.0, 2), (24.0, 2)]),
    "rebuilt_with_the_same_days": (0, [(1.0, 1), (25.0, 2)]),
    "rebuilt_with_other_rules": (1, [(0.0, 1), (24.0, 2)]),
    "days_become_hours": (0, [(0.0, 2), (25.0, 1), (27.0, 1)]),
    "hours_become_days": (1, [(1.0, 1), (3.0, 1), (24.0, 2)]),
    "hours_get_an_offset": (1, [(0.0, 1), (1.0, 1), (2.0, 2)]),
    "rescaled_with_other_rules": KEPT_DAYS,
    "rescaled_while_partitions_disagree": ({(2, 2)}, 0),
    "mixed_bounds_are_accepted": (True, True),
    "restored_with_other_rules": KEPT_DAYS,
}


@pytest.mark.long
def test_operations_keep_calendar_windows_whole():
    found = dict(run_in_subprocesses("simulation.calendar_operations:play", [*EXPECTED]))
    assert found == {name: str(each) for name, each in EXPECTED.items()}
