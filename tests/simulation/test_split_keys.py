"""A key that two workers would split is refused before the commit, and no other key is."""

from onceflow.simulation.runner import run_in_subprocesses
from simulation.split_keys import RECORDS, TENANTS

SUBJECTS = ("rows", "groups")


def test_a_split_key_is_refused_after_restarts_too_until_the_program_is_corrected():
    cases = [f"1 {subject} {story}" for subject in SUBJECTS for story in ("at_once", "after_crash")]
    for case, found in run_in_subprocesses("simulation.split_keys:play", cases):
        assert found["problems"] == [], case
        assert found["refusals"] >= 1, case
        assert len(found["refused"]) <= 1, case
        assert sorted(each["n"] for each in found["rows"]) == [0, 1], case
        if "groups" in case:
            assert [each["count"] for each in found["rows"]] == [1, 2], case


def test_crashes_are_no_evidence_and_records_keep_their_topics():
    cases = [f"{seed} {subject} right" for seed in range(2) for subject in SUBJECTS]
    for case, found in run_in_subprocesses("simulation.split_keys:play", cases):
        assert (found["problems"], found["refusals"]) == ([], 0), case
        assert sorted(each["n"] for each in found["rows"]) == [*range(RECORDS)], case
        if "groups" in case:
            assert all(each["topic"] == TENANTS[each["n"] // 2 % 2] for each in found["rows"]), case
