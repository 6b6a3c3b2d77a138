"""A short sweep of the worker simulation, and the tools around it. `make sim` runs a long one."""

import math
from itertools import count, islice
from pathlib import Path

import msgspec
import pytest

from harness.tiers import revision
from onceflow.simulation.scheduler import START_WALL_S
from simulation.workers import coverage, mutations
from simulation.workers.model import Agent, Error, Failure, Plan, Record, Source, Step, Style
from simulation.workers.outage_design import FIRST_EXTENDED_SEED
from simulation.workers.plan import FIRST_SEED_WITH_OUTBOX_THEMES, OUTBOX_THEME_EVERY, THEME_EVERY
from simulation.workers.shrink import Shrinker
from simulation.workers.sweep import (
    CHAIN_TARGET,
    OUTAGE_TARGET,
    REFACTORING_TARGET,
    Outcome,
    run_requests,
    run_seeds,
    upgrade_seeds,
)

SEEDS = (
    *(50070, 50086, 50090, 50140, 50199, 50214, 50224, 50235, 50263, 50270, 50280, 50291),
    *(50292, 50302, 50339, 50356, 50382, 50386, 50432, 50434, 50462, 50542, 50610, 50656),
    *(50662, 50714, 50726, 50728, 50816, 50820, 50898, 50902, 50903, 50963, 50980, 50990),
)
"""The seeds that a sweep with ``--coverage`` has suggested."""
REPEATED = {*SEEDS[::6], next(each for each in SEEDS if each == next(upgrade_seeds(each)))}
NEW_SEEDS = 12


def check_passed(outcomes):
    failed = [
        f"make sim ENGINE=workers SEED={each.seed} SEEDS=1  # {each.problems[0]}"
        for each in outcomes
        if each.problems
    ]
    assert not failed, "\n".join(["Repeat and shrink with:", *failed])


@pytest.fixture(scope="module")
def outcomes():
    return {outcome.seed: outcome for outcome in run_seeds(SEEDS)}


def test_generated_programs_give_exact_results_under_faults(outcomes):
    assert sorted(outcomes) == [*SEEDS]
    check_passed(outcomes.values())


def test_plans_that_once_failed_give_exact_results():
    paths = sorted((Path(__file__).parent / "workers/regressions").glob("*.json"))
    plans = {path.stem: msgspec.json.decode(path.read_bytes()) for path in paths}
    outcomes = run_requests([{"seed": plan["seed"], "plan": plan} for plan in plans.values()])
    assert plans
    assert {n: e.problems for n, e in zip(plans, outcomes, strict=True) if e.problems} == {}


def test_a_worker_outlasts_its_wait_for_the_reports_on_a_deleted_topic():
    check_passed(run_seeds([15306504]))


def test_the_new_seeds_of_this_commit_give_exact_results():
    first = int(revision()[:7], 16)
    check_passed(run_seeds(range(first, first + NEW_SEEDS)))


def test_the_outbox_themes_reach_their_rare_paths():
    seeds = range(FIRST_SEED_WITH_OUTBOX_THEMES + THEME_EVERY - 1, 2**31, OUTBOX_THEME_EVERY)
    outcomes, reached = [*run_seeds(seeds[:9])], coverage.Coverage()
    check_passed(outcomes)
    for outcome in outcomes:
        reached.add(outcome)
    assert reached.paths["sink.timeout.outbox"]
    for path in ("fault.pause", "kafka.pending_offsets_read", "kafka.response_lost"):
        assert reached.pairs[path, "point.outbox_merge"], path
    assert reached.pairs["point.outbox_merge", "point.record_rollback"]


def test_exact_results_fail_if_they_exceed_the_time_bound():
    records = tuple(Record(f"a{n}", "a", "k0", "k0", int(START_WALL_S) * 1000, 0) for n in range(2))
    failures = tuple(Failure(each.id, "send", Error.OS_ERROR, 3) for each in records)
    agent = Agent("g0", Source.A, Style.PLAIN, (Step.SEND,), failures=failures)
    request = {"seed": 0, "plan": msgspec.to_builtins(Plan(0, (agent,), records, settings={}))}
    [prompt] = run_requests([request])
    [delayed] = run_requests([request], **mutations.subprocess_options("backoff-in-seconds"))
    assert prompt.problems == []
    [(kind, detail)] = delayed.problems
    assert kind == "results too late"  # Only a run that passes all other checks reports this.
    assert "the bound is 16.4 s = retries 1.4 + margin 15.0" in detail


@pytest.mark.parametrize(
    "seeds", [6, pytest.param(300, marks=[pytest.mark.long, pytest.mark.timeout(3600)])]
)
def test_neither_hints_nor_an_unrelated_agent_change_results(seeds):
    # In the last seed, a worker reads another's sends in the epoch that observes its own.
    expected = {seed: [] for seed in (*range(seeds - 1), 11642)}
    outcomes = run_requests([{"seed": seed} for seed in expected], REFACTORING_TARGET)
    assert {each.seed: each.problems for each in outcomes} == expected


@pytest.mark.parametrize(
    "seeds", [12, pytest.param(500, marks=[pytest.mark.long, pytest.mark.timeout(3600)])]
)
def test_an_outage_changes_no_result(seeds):
    # 290 and 1576 pause a worker with idle partitions. In 1207, a slow reader delays a timer.
    named = [290, 1207, 1576]
    named += [973_105, 973_818, 974_029, 974_439, 975_046, 978_090]  # quiet partitions
    named += [977_044, 977_281]  # An unmerged input, or take(), hurries a record that waits.
    named += [981_019, 981_091]  # One partition of a table is empty at the first start.
    extended = range(FIRST_EXTENDED_SEED, FIRST_EXTENDED_SEED + seeds)
    expected = {seed: [] for seed in (*range(seeds // 2), *extended, *named)}
    outcomes = run_requests([{"seed": seed} for seed in expected], OUTAGE_TARGET)
    assert {each.seed: each.problems for each in outcomes} == expected


@pytest.mark.parametrize(
    "seeds", [16, pytest.param(600, marks=[pytest.mark.long, pytest.mark.timeout(3600)])]
)
def test_agents_in_key_order_give_the_results_of_a_sequential_program(seeds: int):
    named = [101_007, 101_023, 102_297, 103_763, 110_695, 111_105]  # reservations, rejected rows
    outcomes = run_requests({"seed": e, "scenario": "key_order"} for e in (*range(seeds), *named))
    assert {each.seed: each.problems for each in outcomes if each.problems} == {}


@pytest.mark.parametrize(
    "seeds", [5, pytest.param(400, marks=[pytest.mark.long, pytest.mark.timeout(3600)])]
)
def test_a_rescale_to_any_count_changes_no_result(seeds: int):
    named = [15, 16]  # ahead= for a forwarded record; a second rescale during a backlog
    outcomes = run_requests({"seed": e, "scenario": "rescales"} for e in (*range(seeds), *named))
    assert {each.seed: each.problems for each in outcomes if each.problems} == {}


@pytest.mark.parametrize(
    "seeds", [5, pytest.param(400, marks=[pytest.mark.long, pytest.mark.timeout(3600)])]
)
def test_a_restored_savepoint_continues_exactly_at_its_cut(seeds: int):
    named = [1082]  # A worker starts behind the open transaction of a killed restore.
    outcomes = run_requests({"seed": e, "scenario": "savepoints"} for e in (*range(seeds), *named))
    assert {each.seed: each.problems for each in outcomes if each.problems} == {}


@pytest.mark.parametrize(
    "seeds", [4, pytest.param(400, marks=[pytest.mark.long, pytest.mark.timeout(3600)])]
)
def test_an_outage_costs_no_record_and_a_bad_record_is_no_outage(seeds: int):
    outcomes = run_requests({"seed": e, "scenario": "service_failures"} for e in range(seeds))
    assert {each.seed: each.problems for each in outcomes if each.problems} == {}


FAILING_CALLS = {
    11100038: "the retries of a call repeat the call before it, which uses up the quota",
    11500367: "so do the retries of a row",
    11100132: "the next bad timer aborts the dead letter of the first",
    11100099: "a callback hangs",
    11100203: "a function in its sink= hangs",
    11200155: "after a crash, a record that hangs takes every turn to retry",
    11300054: "without jitter, a bad record always takes the quota before a healthy one",
    11400968: "the retries of callbacks that hang leave no time for a commit",
}


def test_a_failing_call_neither_stops_the_worker_nor_holds_up_other_calls():
    outcomes = run_requests({"seed": e, "scenario": "service_failures"} for e in FAILING_CALLS)
    assert {FAILING_CALLS[each.seed]: each.problems for each in outcomes if each.problems} == {}


@pytest.mark.parametrize(
    "seeds", [4, pytest.param(400, marks=[pytest.mark.long, pytest.mark.timeout(3600)])]
)
def test_a_kafka_sink_delivers_each_record_once_and_in_order(seeds: int):
    outcomes = run_requests({"seed": e, "scenario": "kafka_sink"} for e in range(seeds))
    assert {each.seed: each.problems for each in outcomes if each.problems} == {}


def test_calendar_windows_closed_sessions_and_topic_patterns_give_exact_results():
    # The last seed is one of the ordinary sweep. 31, 58 and 69 find the features' mutations.
    # In 3000716, a worker is stopped while it subscribes to a new topic.
    # In 3000941, it asks for the end of a deleted topic just as an outage ends.
    # In 2824, the last topic with another partition count is deleted.
    seeds = 31, 57, 58, 69, 2824, 3000716, 3000941
    requests = [{"seed": seed, "scenario": "billing"} for seed in seeds]
    outcomes = [*run_requests([*requests, {"seed": 264}])]
    assert {each.seed: each.problems for each in outcomes if each.problems} == {}
    assert all(any(path.startswith("billing.") for path in each.paths) for each in outcomes)
    paths = "table_result", "aggregate_result", "late_record", "session_closed"
    for path in (*paths, "create", "create_misfit", "delete"):
        assert any(f"billing.{path}" in each.paths for each in outcomes), path


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_many_billing_programs_give_exact_results():
    outcomes = run_requests({"seed": each, "scenario": "billing"} for each in range(400))
    assert {each.seed: each.problems for each in outcomes if each.problems} == {}


@pytest.mark.parametrize(
    "seeds", [16, pytest.param(1000, marks=[pytest.mark.long, pytest.mark.timeout(3600)])]
)
def test_no_result_of_a_stage_is_late_for_the_next_stage(seeds: int):
    outcomes = run_requests(({"seed": seed} for seed in range(seeds)), CHAIN_TARGET)
    assert {each.seed: each.problems for each in outcomes if each.problems} == {}


CHAIN_REGRESSIONS = {
    27: "input hopping_aggregate(1 grace=60) | send+input hopping(2 grace=0) | group_by "
    "hopping(2 grace=0), declared=120, partitions=1, disorder, rebalance, sentinels",
    37: "input tumbling(5 grace=9) | group_by outer(1 grace=0) | group_by inner(2 grace=0), "
    "declared=210, partitions=2, disorder, idle, idle_after, kill, rebalance, two_workers, "
    "whole_seconds",
    455: "input outer(2 grace=0) | send outer(2 grace=1) | direct+input tumbling(3 grace=1), "
    "declared=012, partitions=2, disorder, kill, late_topic, sentinels",
    2848: "input tumbling_aggregate(1 grace=5) | send timers(2 grace=1->0) | send "
    "tumbling_aggregate(1 grace=0), declared=201, partitions=3, disorder, idle, idle_after, kill, "
    "late_topic",
    3019: "input hopping(2 grace=0) | direct session(2 grace=60->0), declared=01, partitions=1, "
    "bounded, disorder, late_topic, rolling, small_capacities, two_workers",
    10521: "input hopping(2 grace=0->1) | direct+input timers(1 grace=0->1), declared=01, "
    "partitions=2, bounded, late_topic",
    30764: "input tumbling(2 grace=9) | send tumbling(1 grace=2) | direct+input "
    "sliding(2 grace=0), declared=210, partitions=3, idle, idle_after, late_topic, rebalance, "
    "whole_seconds",
    35718: "input timers(1 grace=0) | send+input tumbling_aggregate(3 grace=5) | send+input "
    "ttl(2 grace=0), declared=012, partitions=2, backlog, idle, idle_after, late_topic, "
    "small_capacities",
    36916: "input outer(1 grace=0) | direct+input hopping(3 grace=2), declared=01, partitions=3, "
    "backlog, idle, kill, late_topic, whole_seconds",
    82148: "input tumbling_aggregate(2 grace=0) | group_by+input tumbling(3 grace=0) | "
    "direct+input timers(1 grace=0), declared=012, partitions=3, disorder, sentinels",
    5000728: "input sliding(5 grace=5) | send tumbling(2 grace=1) | group_by left(2 grace=0), "
    "declared=102, partitions=3, idle, late_topic, reads_back, small_capacities",
}
"""Designs that reach rare paths, by the seed of their input."""


def test_chains_on_rare_paths():
    requests = ({"seed": seed, "design": each} for seed, each in CHAIN_REGRESSIONS.items())
    assert [each.problems for each in run_requests(requests, CHAIN_TARGET) if each.problems] == []


def test_an_outage_changes_results_in_arrival_order():
    [outcome] = run_requests([{"seed": 9, "order": "arrival"}], OUTAGE_TARGET)
    assert "wrong result" in str(outcome.problems)


def test_a_seed_repeats_exactly_in_another_process_and_in_another_order(outcomes):
    again = {outcome.seed: outcome.digest for outcome in run_seeds(sorted(REPEATED, reverse=True))}
    assert again == {seed: outcomes[seed].digest for seed in REPEATED}
    assert len({*again.values()}) == len(REPEATED)


def test_a_large_sweep_fails_for_a_path_or_pair_that_it_never_reached():
    missed_path, missed_pair = coverage.REQUIRED[-1], tuple(sorted(coverage.PAIRED)[:2])
    paths = dict.fromkeys([*coverage.REQUIRED[:-1], *coverage.PAIRED], 1)
    pairs = [(a, b) for a in coverage.PAIRED for b in coverage.PAIRED if (a, b) != missed_pair]
    reached = coverage.Coverage()
    reached.add(Outcome(0, [], paths=paths, pairs=pairs))
    assert reached.gaps() == []
    reached.seeds = coverage.SEEDS_FOR_PAIRS
    assert reached.gaps() == [missed_path, " with ".join(missed_pair)]


@pytest.mark.long
def test_a_failure_shrinks_to_a_small_plan_that_still_fails():
    engine = mutations.subprocess_options("filter-before-take")
    failure = mutations.search("filter-before-take").failure
    shrinker = Shrinker(failure)
    original = shrinker.plan
    shrinker.run(timeout_s=math.inf, **engine)
    plan = shrinker.plan
    assert (len(plan.agents), plan.workers, plan.faults) == (1, 1, ())
    assert len(plan.records) <= 4 < len(original.records)
    request = {"seed": shrinker.outcome.seed, "plan": msgspec.to_builtins(plan)}
    [repeated] = run_requests([request], **engine)
    assert repeated.digest == shrinker.outcome.digest
    assert failure.problems[0][0] in repeated.kinds


@pytest.mark.long
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("candidates", [count, upgrade_seeds])
def test_a_longer_sweep_passes_and_reaches_every_rare_path(candidates):
    reached, failed = coverage.Coverage(has_only_upgrades=candidates is upgrade_seeds), []
    for outcome in run_seeds(islice(candidates(1000), coverage.SEEDS_FOR_PATHS)):
        reached.add(outcome)
        failed += [outcome.seed] * bool(outcome.problems)
    assert (failed, reached.gaps()) == ([], [])
