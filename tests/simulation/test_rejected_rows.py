"""Only rows that fit no version of the table are rejected, and only their partition waits."""

import pytest

from onceflow.simulation.runner import run_in_subprocesses
from simulation.rejected_rows import NEVER

SHAPES = ("plain", "take", "stateful", "callback", "key_order", "concurrent", "sorted")
REGULAR = ["lake plain slow", "outbox plain backlog", "two_phase plain own_change"]
LONG = [
    "lake plain unnoticed_change",
    *(f"lake {shape} late_change" for shape in ("plain", "callback", "sorted")),
    *(f"lake {shape} {story}" for shape in SHAPES for story in ("backlog", "slow", "outage")),
    *(f"{sink} {shape} own_change" for sink in ("outbox", "lake") for shape in SHAPES),
    *("lake plain own_change_with_long_loads", "lake plain own_changes_with_slow_loads"),
    *(f"lake {shape} new_columns" for shape in SHAPES),
    *("two_phase plain backlog", "two_phase callback backlog", "lake plain crash"),
]


@pytest.mark.parametrize("cases", [REGULAR, pytest.param(LONG, marks=pytest.mark.long)])
def test_good_rows_arrive_once_and_bad_rows_are_dead_lettered(cases):
    for case, found in run_in_subprocesses("simulation.rejected_rows:play", cases):
        good = [each["id"] for each in found["sent"] if each["needs"] != NEVER]
        assert found["problems"] == [], case
        assert sorted(each["id"] for each in found["rows"]) == good, case
        assert found["dead_letters"] == len(found["sent"]) - len(good), case
        # An abort would not undo the rejections of the other shapes, so each needs its own load.
        if case.endswith("backlog") and case.split()[1] not in {"stateful", "key_order", "take"}:
            assert found["loads"] <= found["dead_letters"] / 2, case
