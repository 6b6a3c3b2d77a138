"""Generated programs behave as on the last release, and their parts do not wait for each other."""

from __future__ import annotations

from contextlib import closing

import pytest

from corpus.generated.properties import check_isolation, compare_release
from corpus.generated.runs import Runs

LONG = [pytest.mark.long, pytest.mark.timeout(3600)]
SEEDS = pytest.mark.parametrize(
    "seeds", [pytest.param(range(6), id="few"), pytest.param(range(6, 300), id="many", marks=LONG)]
)


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    with closing(Runs(tmp_path_factory.mktemp("generated"))) as opened:
        yield opened


def expect_no_failure(verdicts):
    if failed := [str(each) for each in verdicts if each.failures]:
        pytest.fail("\n".join(failed), pytrace=False)


@SEEDS
def test_programs_of_the_last_release_give_the_same_results_as_soon(runs, seeds):
    expect_no_failure(compare_release(runs, seed) for seed in seeds)


@SEEDS
def test_a_part_that_is_held_up_delays_no_other(runs, seeds):
    expect_no_failure(check_isolation(runs, seed) for seed in seeds)
