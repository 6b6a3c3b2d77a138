"""A rejected start leaves nothing behind that rejects the corrected program or topics."""

from onceflow.simulation.runner import run_in_subprocesses
from simulation.rejected_starts import CORRECTED, KEYS, REJECTED_TWICE, STILL_REJECTED


def test_the_corrected_start_processes_every_record_once():
    results = run_in_subprocesses("simulation.rejected_starts:play", CORRECTED)
    assert dict(results) == {name: [[2, 0], [1] * KEYS] for name in CORRECTED}


def test_a_second_rejection_does_not_bind_the_topics_of_the_first():
    [(_, result)] = run_in_subprocesses("simulation.rejected_starts:play", REJECTED_TWICE)
    assert result == [[2, 2, 0], [1] * KEYS]


def test_a_topic_stays_binding_if_it_cannot_be_released_safely():
    results = run_in_subprocesses("simulation.rejected_starts:play", STILL_REJECTED)
    assert {name: exits for name, (exits, _) in results} == {
        "table has entries": [2, 0, 2],
        "changelog was lost": [2, 0, 2],
        "input was read": [2, 0, 4],
        "keys have moved": [2, 4],
        "keys of the rejected topic have moved": [2, 4, 0],
        "a worker is running": [2, 2],
        "no ACL": [2, 2, 0],
    }
