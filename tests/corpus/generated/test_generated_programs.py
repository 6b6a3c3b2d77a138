"""Generated programs behave as on earlier releases, and their parts do not wait for each other."""

from __future__ import annotations

from contextlib import closing

import pytest

from corpus.catalogue import RELEASES
from corpus.generated.design import FIRST_RELEASE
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
@pytest.mark.parametrize("release", [FIRST_RELEASE, RELEASES[-1]])
def test_programs_of_a_release_give_the_same_results_as_soon(runs, release, seeds):
    expect_no_failure(compare_release(runs, seed, release) for seed in seeds)


@SEEDS
def test_a_part_that_is_held_up_delays_no_other(runs, seeds):
    expect_no_failure(check_isolation(runs, seed) for seed in seeds)


BREAKS = {
    "a Retry-After pauses all calls": (148, "orders-service:late"),
    "windows wait for an unrelated topic": (195, "mails-windows:late"),
    "a global table stops other agents": (382, "mails-results:late"),
    "the sink of a callback stops the input": (84, "orders-results:late"),
    "rows of callbacks change their timestamp": (17, "orders-timeouts:timestamp"),
    "a lookup takes a commit": (272, "clicks-results:late"),
    "a new diagnostic fails tests": (19, "diagnostics:new order_not_guaranteed"),
}
"""For each break of 0.4.0, a seed that shows it. After a change to the generator, find new ones
with ``make compare-release ARGS="--release 0.3.0 --candidate 0.5.0"``."""


@pytest.mark.long
@pytest.mark.parametrize(("seed", "difference"), BREAKS.values(), ids=BREAKS)
def test_the_comparison_finds_each_break_of_0_4_0(runs, seed, difference):
    assert difference in compare_release(runs, seed, "0.3.0", "0.5.0").failures
    expect_no_failure([compare_release(runs, seed, "0.3.0")])


@pytest.mark.long
def test_the_isolation_check_finds_a_needless_wait_of_0_4_0(runs):
    assert "mails-windows:late" in check_isolation(runs, 195, "0.5.0").failures
