"""Rows reach a sink once and in order, despite crashes, outages and rejected rows."""

import pytest

from onceflow.simulation.runner import run_in_subprocesses
from simulation.sink_order import OLD_ROWS, RECORDS, WRITERS

REJECTED = {("timer", 4), ("wall", 5), ("expiry", 6), ("window", 7)}
YIELDED = {(writer, record) for writer in WRITERS for record in range(RECORDS)}
EXPECTED = sorted(YIELDED - REJECTED | {("old", each) for each in range(-OLD_ROWS, 0)})


@pytest.mark.parametrize("seeds", [1, pytest.param(36, marks=pytest.mark.long)])
def test_rows_of_agents_callbacks_and_rows_topics_arrive_in_order(seeds):
    for seed, found in run_in_subprocesses("simulation.sink_order:play", [*range(seeds)]):
        assert found["problems"] == [], seed
        for rows in found["databases"]:
            for task in range(2):
                numbers = [each["number"] for each in rows if each["task"] == task]
                assert numbers == sorted(set(numbers)), seed
            assert sorted((each["by"], each["record"]) for each in rows) == EXPECTED, seed
        assert found["dead_letters"] == len(REJECTED), seed
