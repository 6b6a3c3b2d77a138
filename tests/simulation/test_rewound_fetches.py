"""A consumer that moves back by itself causes no duplicates."""

from onceflow.simulation.runner import run_in_subprocesses
from simulation.rewound_fetches import RECORDS


def test_every_record_is_processed_once():
    for seed, (moves, output) in run_in_subprocesses("simulation.rewound_fetches:play", range(8)):
        assert moves
        assert output == [f"{number}:1" for number in range(RECORDS)], seed
