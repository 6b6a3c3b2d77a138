"""Workers agree on how a table's keys are placed, and remember that keys have been right."""

from onceflow.simulation.runner import run_in_subprocesses
from simulation.table_keys import ROUNDS, USERS, find_user_in_two_partitions


def test_two_workers_never_both_commit_under_their_own_partitioners():
    cases = [f"{seed} disagree" for seed in range(2)]
    for case, found in run_in_subprocesses("simulation.table_keys:play", cases):
        assert (found["problems"], found["dead_letters"]) == ([], 0), case
        assert found["refusals"] >= 1, case
        assert found["results"] in ([], [[find_user_in_two_partitions(), 1]]), case


def test_records_without_a_key_fail_alone_through_crashes():
    counts = [["first", 1], ["first", 2], *[[e, n + 1] for e in USERS for n in range(ROUNDS)]]
    cases = [f"{seed} crash" for seed in range(2)]
    for case, found in run_in_subprocesses("simulation.table_keys:play", cases):
        assert found == {
            "results": counts,
            "dead_letters": ROUNDS,
            "refusals": 0,
            "problems": [],
        }, case
