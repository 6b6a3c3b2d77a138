"""Merging outbox messages loses, repeats and reorders no row."""

import pytest

from onceflow.simulation.runner import run_in_subprocesses
from simulation.merged_messages import KEYS, ROWS

CASES = [
    *(f"{shape} lowered_limit" for shape in ("plain", "key_order", "callback")),
    *("plain rebuild", "key_order rebuild", "callback carry"),
]


@pytest.mark.long
def test_rows_arrive_once_and_in_the_order_of_their_key():
    for case, found in run_in_subprocesses("simulation.merged_messages:play", CASES):
        assert found["problems"] == [], case
        for key in range(KEYS):
            numbers = [n for n in found["numbers"] if n % KEYS == key]
            assert numbers == [*range(key, ROWS, KEYS)], case
        assert found["messages"] < ROWS, case
