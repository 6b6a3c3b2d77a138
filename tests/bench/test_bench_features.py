"""The feature benchmark runs its cases, notices wrong results, and flags fast growth."""

from dataclasses import replace

import pytest

from bench.__main__ import FULL, choose_turns, list_turns, parse
from bench.features.case import Program
from bench.features.catalogue import CASES
from bench.features.report import FLAG, render
from bench.features.rounds import FeatureBench
from bench.features.timing import WrongResultError, measure_us

QUICK = ("plain", "hopping_5", "table_join", "select_2", "commit_topics")


@pytest.mark.parametrize("name", QUICK)
async def test_a_case_gives_right_results(name):
    assert await measure_us(CASES[name], 10) > 0


async def test_a_wrong_result_gives_no_figure():
    def count_twice(run):
        table = run.app.Table("t", default=int)
        run.count_into(table)
        run.count_into(table)
        return Program(run.has_counts)

    with pytest.raises(WrongResultError):
        await measure_us(replace(CASES["plain"], declare=count_twice), 10)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_every_case_gives_right_results_in_its_own_process():
    bench = FeatureBench([f"features-{name}" for name in CASES], rounds=1, scale=0.02)
    lines = list(bench.run_in_driver())
    assert len(lines) == len(CASES)
    assert [line for line in lines if "failed" in line] == []


@pytest.mark.parametrize(
    ("large_us", "may_be_quadratic", "is_flagged"),
    [((19, 20, 90), False, False), ((5, 21, 21), False, True), ((99, 99, 99), True, False)],
)
def test_more_than_twice_the_median_cost_is_flagged(large_us, may_be_quadratic, is_flagged):
    line = {"name": "features-a", "is_baseline": False, "sizes": (1, 10), "grows": "records"}
    line |= {"may_be_quadratic": may_be_quadratic, "small_us": 10}
    table = render([line | {"large_us": each} for each in large_us])
    assert (FLAG in table) == is_flagged
    assert table.endswith("features-a" if is_flagged else "none")


def test_features_run_by_default_and_by_name():
    def choose(*arguments):
        return {name for name, _, _ in choose_turns(list_turns(FULL), parse(arguments))}

    assert choose("--only", "features") < choose()
    assert choose("--only", "features-plain") == {"features-plain"}
    assert len(choose("--only", "features", "--without", "features-command")) == len(CASES)
