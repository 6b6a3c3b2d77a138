"""Known bugs are reintroduced one by one: each patch applies, and a quick subset is detected.

``make sim ARGS=--mutations`` checks all of them.
"""

from __future__ import annotations

import pytest

from onceflow_consensus.testing.simulator.__main__ import main
from onceflow_consensus.testing.simulator.engine_invariants import ENGINES
from onceflow_consensus.testing.simulator.fault_plan import generate_plan
from onceflow_consensus.testing.simulator.injected_bugs import KNOWN_BUGS
from onceflow_consensus.testing.simulator.mutation_testing import (
    Mutation,
    StaleMutationError,
    apply_mutation,
)
from onceflow_consensus.testing.simulator.runner import find_seed_that_detects_bug, run_plan

QUICK = (
    "majority-minus-one",
    "own-vote-counted-twice",
    "append-acknowledged-before-it-is-durable",
    "vote-not-written",
    "vote-for-a-log-that-is-behind",
    "rejection-counted-as-acknowledgement",
    "delayed-append-cuts-newer-entries",
    "heartbeat-commits-what-the-follower-lacks",
    "read-before-the-first-commit-of-a-term",
    "applied-again-after-a-restart",
    "probing-never-resumed",
    "joint-configuration-never-left",
    "no-sync",
    "torn-tail-taken-for-damage",
    "log-compacted-above-the-snapshot",
    "promises-sent-before-the-write",
    "machine-behind-its-snapshot",
)
"""Bugs that one of the first seeds finds."""
FIRST_SEEDS = range(40)

SEEDS_THAT_KILL = {
    "ballot-given-up-never": 32,
    "more-acknowledged-than-proven": 13,
    "more-committed-than-proven": 134,
    "older-snapshot-installed": 238,
    "write-report-for-replaced-entries-believed": 750,
}
"""The first seed that finds what only a scenario, or a group that lacks a member, brings out."""


def test_there_are_at_least_twenty_known_bugs():
    assert sum(bug.engine != "paxos" for bug in KNOWN_BUGS.values()) >= 20
    assert sum(bug.engine != "raft" for bug in KNOWN_BUGS.values()) >= 20


@pytest.mark.parametrize("bug", KNOWN_BUGS.values(), ids=KNOWN_BUGS)
def test_a_bug_patch_applies_and_is_reverted(bug):
    with apply_mutation(bug):
        pass
    with apply_mutation(bug):
        pass


@pytest.mark.parametrize("name", QUICK)
def test_a_quick_bug_is_found(name):
    bug = KNOWN_BUGS[name]
    engine = bug.engine if bug.engine in ENGINES else "raft"
    with apply_mutation(bug):
        assert any(run_plan(generate_plan(engine, seed, 500)).violation for seed in FIRST_SEEDS)


@pytest.mark.parametrize("name", SEEDS_THAT_KILL)
def test_a_bug_that_hides_well_is_found(name):
    bug = KNOWN_BUGS[name]
    with apply_mutation(bug):
        assert run_plan(generate_plan(bug.engine, SEEDS_THAT_KILL[name], 500)).violation


def test_a_bug_patch_that_does_not_apply_is_an_error():
    stale = Mutation("stale", "raft", "raft.log:is_up_to_date", "no such text", "")
    with pytest.raises(StaleMutationError, match="stands 0 times"), apply_mutation(stale):
        pass


def test_a_bug_is_found_in_a_process_of_its_own():
    assert find_seed_that_detects_bug("vote-not-written", "raft", 100, range(3)) is not None
    assert run_plan(generate_plan("raft", 0, 100)).violation is None


def test_a_sweep_with_a_bug_fails_and_reports_the_seed(capsys):
    wanted = ["--engine", "raft", "--seeds", "3", "--steps", "60", "--mutation", "vote-not-written"]
    with apply_mutation(KNOWN_BUGS["vote-not-written"]):
        assert main(wanted) == 1
    assert "FAILED seed 0" in capsys.readouterr().out
