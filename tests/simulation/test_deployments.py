"""Following the plan of ``onceflow check`` gives the right results, and no cheaper method does."""

import pytest

from simulation.deployments.__main__ import TARGET
from simulation.deployments.kinds import KINDS, ROLLING, draw_design
from simulation.deployments.tally import TRIALS_MIN, Tally
from simulation.workers.sweep import Outcome, run_requests

SAMPLE = ["field added", "outbox sink removed"]


def find_seed(kind):
    """Return a seed of this kind alone, in which records or rows wait for a long time."""
    designs = ((seed, draw_design(seed)) for seed in range([*KINDS].index(kind), 10**6, len(KINDS)))
    return next(
        seed
        for seed, each in designs
        if each.kinds == each.tried_kinds == [kind] and each.trouble_s > 5
    )


@pytest.mark.parametrize(
    "kinds",
    [SAMPLE, pytest.param([each for each in KINDS if each not in SAMPLE], marks=pytest.mark.long)],
    ids=["sample", "all-kinds"],
)
def test_plan_is_exact_and_the_control_fails_if_the_plan_asks_for_more(kinds):
    seeds = {find_seed(each): each for each in kinds}
    for outcome in run_requests([{"seed": each} for each in seeds], TARGET):
        kind = seeds[outcome.seed]
        assert not outcome.problems, (outcome.seed, kind)
        if kind in SAMPLE:
            has_failed = any(each.startswith("control.") for each in outcome.paths)
            assert has_failed == (KINDS[kind].method_max != ROLLING), kind


def test_an_upgrade_rebuilds_the_table_of_one_key_ordered_agent_and_renames_another():
    request = {"seed": 0, "kinds": ["key-ordered agent renamed", "field renamed in key order"]}
    [outcome] = run_requests([request], TARGET)
    assert not outcome.problems


def test_an_upgrade_rebuilds_a_table_that_is_renamed_and_repartitioned():
    request = {"seed": 10249, "kinds": ["group_by() added before a table", "table renamed"]}
    [outcome] = run_requests([request], TARGET)
    assert not outcome.problems


def test_the_careless_operator_is_refused_in_seeds_that_once_failed():
    seeds = {
        12310309: "select= changes for a table whose values are only changed in place",
        12310474: "the old worker owns nothing at the start, because it is rebalancing",
    }
    for each in run_requests([{"seed": seed, "operator": "careless"} for seed in seeds], TARGET):
        assert (each.problems, each.paths) == ([], {"careless.refused": 1}), seeds[each.seed]


def test_a_plan_rescales_an_application_with_a_two_phase_sink():
    request = {"seed": 10652, "kinds": ["group_by() renamed", "input needs more partitions"]}
    [outcome] = run_requests([request], TARGET)
    assert not outcome.problems


def test_a_plan_is_needless_until_its_control_fails():
    tally, design = Tally(), draw_design(find_seed(SAMPLE[1]))
    for _ in range(TRIALS_MIN):
        assert not tally.list_needless_plans()
        tally.add(design, Outcome(0, [], paths={"method.drain_first": 1}))
    assert tally.list_needless_plans() == [SAMPLE[1]]
    tally.add(design, Outcome(0, [], paths={"method.drain_first": 1, "control.result missing": 1}))
    assert not tally.list_needless_plans()
