"""The simulator is deterministic, shrinks failures, and passes a sample of seeds.

The long sweep is ``make sim``.
"""

from __future__ import annotations

import random

import pytest

from onceflow_consensus.errors import StorageFailed
from onceflow_consensus.raft.confchange import create_configuration
from onceflow_consensus.raft.messages import Entry, EntryKind, RaftSnapshot
from onceflow_consensus.storage import WriteRequest
from onceflow_consensus.testing.memory_disk import MemoryDisk, PowerCutError
from onceflow_consensus.testing.simulator.__main__ import main
from onceflow_consensus.testing.simulator.disks import create_disk
from onceflow_consensus.testing.simulator.engine_invariants import ENGINES
from onceflow_consensus.testing.simulator.fault_plan import DiskKind, generate_plan
from onceflow_consensus.testing.simulator.injected_bugs import KNOWN_BUGS
from onceflow_consensus.testing.simulator.mutation_testing import apply_mutation
from onceflow_consensus.testing.simulator.runner import (
    format_number_ranges,
    parse_number_ranges,
    run_plan,
    run_seeds_in_this_process,
    shrink_plan,
)
from onceflow_consensus.testing.simulator.safety_checker import (
    CheckedProperty,
    ChecksumStateMachine,
    SafetyPropertyChecker,
    SafetyViolation,
)

SEEDS = 30
STEPS = 500
COMMON = (
    "elections won",
    "snapshots installed",
    "membership changes applied",
    "torn tails",
    "crashes between write and sync",
    "messages lost",
    "messages doubled",
    "messages replayed",
    "messages held back",
    "messages cut off",
    "pauses",
    "clock jumps",
    "clocks drifting",
    "slow disks",
    "disk failures",
    "disks lost",
    "damage done",
    "reads confirmed",
    "writes acknowledged",
    "appends from further below",
    "snapshots sent unasked",
    "writes right after a campaign",
    "groups that went on without a member",
)


@pytest.mark.parametrize("engine", ENGINES)
def test_a_portion_of_the_seeds_violates_nothing_and_no_fault_is_rare(engine):
    result = run_seeds_in_this_process(engine, STEPS, range(SEEDS))
    assert result.failures == []
    assert result.steps == SEEDS * STEPS
    rare = {name: result.seeds_with[name] for name in COMMON if result.seeds_with[name] < 2}
    assert not rare


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("seed", range(4))
def test_a_seed_repeats_itself(engine, seed):
    first, second = (run_plan(generate_plan(engine, seed, 200)) for _ in range(2))
    assert first.counts == second.counts


def test_a_shorter_plan_is_the_beginning_of_a_longer_one():
    assert generate_plan("raft", 3, 100).actions == generate_plan("raft", 3, 500).actions[:100]


def test_a_failure_shrinks_to_few_actions_that_still_fail(capsys):
    with apply_mutation(KNOWN_BUGS["vote-not-written"]):
        plan = generate_plan("raft", 0, STEPS)
        outcome = run_plan(plan)
        smallest = shrink_plan(plan, outcome)
        again = run_plan(smallest)
        assert len(smallest.actions) < 30
        assert again.violation.broken is outcome.violation.broken
        kept = format_number_ranges(smallest.numbers)
        assert main(["--engine", "raft", "--seed", "0", "--only", kept]) == 1
    told = capsys.readouterr().out
    assert f"--engine raft --seed 0 --steps 500 --only {kept}" in told
    assert main(["--engine", "raft", "--seed", "0", "--only", kept]) == 0


def test_a_sweep_and_a_seed_are_printed_as_tables(capsys):
    assert main(["--engine", "raft", "--seeds", "2", "--steps", "50"]) == 0
    assert main(["--engine", "raft", "--seed", "1", "--steps", "50"]) == 0
    told = capsys.readouterr().out
    assert "raft: 2 seeds, 100 steps" in told
    assert "raft: 1 seeds, 50 steps" in told


def test_numbers_are_written_as_ranges_and_read_back():
    numbers = [1, 2, 3, 7, 9, 10]
    assert format_number_ranges(numbers) == "1-3,7,9-10"
    assert parse_number_ranges("1-3,7,9-10") == numbers


MEMBERS = create_configuration(frozenset({1, 2, 3}))


def test_the_ledger_names_what_is_violated():
    ledger = SafetyPropertyChecker(1)
    ledger.record_vote(1, 2, 3)
    with pytest.raises(SafetyViolation, match="votes once"):
        ledger.record_vote(1, 2, 4)
    assert ledger.record_commit(1, 2, Entry(2, 2))
    assert not ledger.record_commit(3, 2, Entry(2, 2))
    with pytest.raises(SafetyViolation, match="never changes"):
        ledger.record_commit(2, 3, Entry(3, 2))
    ledger.record_election(1, 2, lambda index, term: True)
    with pytest.raises(SafetyViolation, match="at most one"):
        ledger.record_election(2, 2, lambda index, term: True)
    with pytest.raises(SafetyViolation, match="earlier terms"):
        ledger.record_election(2, 3, lambda index, term: False)
    ledger.read_floors[b"r"] = 5
    ledger.check_read_index(1, b"r", 5)
    with pytest.raises(SafetyViolation) as found:
        ledger.check_read_index(1, b"r", 4)
    assert found.value.broken is CheckedProperty.READ
    ledger.check_log_matching(1, (Entry(1, 2), Entry(2, 3)), 1)
    with pytest.raises(SafetyViolation, match="below it"):
        ledger.check_log_matching(2, (Entry(2, 3),), 2)
    with pytest.raises(SafetyViolation, match="below it"):
        ledger.check_log_matching(2, (Entry(2, 3, data=b"x"),), 1)


def test_a_state_machine_rejects_out_of_order_entries():
    begun = RaftSnapshot(1, 1, MEMBERS, bytes(4))
    machine = ChecksumStateMachine(1, SafetyPropertyChecker(1), lambda entry: MEMBERS, begun)
    machine.apply((Entry(1, 2, data=b"a"),))
    with pytest.raises(SafetyViolation, match="in order, once"):
        machine.apply((Entry(1, 2, data=b"a"),))
    with pytest.raises(SafetyViolation, match="in order, once"):
        machine.apply((Entry(1, 4),))
    with pytest.raises(SafetyViolation, match="in order, once"):
        ChecksumStateMachine(1, SafetyPropertyChecker(1), lambda entry: MEMBERS, begun).apply(
            (Entry(1, 1),)
        )


def test_a_state_machine_skips_entries_covered_by_a_snapshot():
    machine = ChecksumStateMachine(
        1, SafetyPropertyChecker(1), lambda entry: MEMBERS, RaftSnapshot()
    )
    machine.restore(RaftSnapshot(3, 1, MEMBERS, bytes(4)))
    machine.apply((Entry(1, 2), Entry(1, 3), Entry(1, 4)))
    assert machine.take_snapshot().index == 4


def test_a_state_machine_overtaken_by_a_snapshot_waits_for_it():
    machine = ChecksumStateMachine(
        1, SafetyPropertyChecker(1), lambda entry: None, RaftSnapshot(1, 1, MEMBERS, bytes(4))
    )
    machine.apply((Entry(1, 2, EntryKind.CONF_CHANGE_V2), Entry(1, 3)))
    machine.apply((Entry(1, 4),))
    assert machine.take_snapshot().index == 1
    machine.restore(RaftSnapshot(5, 1, MEMBERS, bytes(4)))
    machine.apply((Entry(1, 6),))
    assert machine.take_snapshot().index == 6


@pytest.mark.parametrize("kind", DiskKind)
def test_a_disk_keeps_what_was_synced_and_perhaps_what_was_not(kind):
    kept = set()
    for seed in range(40):
        disk = create_disk(kind, RaftSnapshot(1, 1, MEMBERS))
        disk.persist([WriteRequest((Entry(1, 2),))])
        disk.crash([WriteRequest((Entry(1, 3),))], random.Random(seed))
        kept.add(disk.log.last_index)
        with pytest.raises(StorageFailed):
            disk.fail([WriteRequest((Entry(1, 4),))], random.Random(seed))
    assert kept == {2, 3}


def test_a_failed_sync_loses_the_pages_permanently():
    disk = MemoryDisk({"a": b"....."})
    disk.write("a", 0, b"x")
    disk.fail_next = "sync"
    with pytest.raises(StorageFailed):
        disk.sync("a")
    disk.fail_next = None
    disk.write("a", 2, b"y")
    disk.sync("a")
    assert disk.read("a") == b"x.y.."
    assert disk.crash(random.Random(0)).read("a") == b"..y.."


def test_power_is_cut_at_the_operation_named():
    disk = MemoryDisk({"a": b"."})
    disk.cut_power_after = 1
    disk.write("a", 0, b"x")
    with pytest.raises(PowerCutError):
        disk.sync("a")
