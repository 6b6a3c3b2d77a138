"""Small programs give the results of the last release, and continue from the data of every one."""

from __future__ import annotations

from contextlib import closing

import pytest

from corpus.catalogue import LAST, RELEASES, Deployment, programs, progress_programs
from corpus.comparison import carried_state, differences, later_output, whole_output
from corpus.intended import INTENDED, Comparison
from corpus.results import Part
from corpus.runs import TREE, Runs, Step
from onceflow import __version__

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    with closing(Runs(tmp_path_factory.mktemp("corpus"))) as opened:
        yield opened


def comparisons(runs, name):
    """Yield each comparison of a program with its release, differences, and the run in question."""
    if not programs()[name].releases:
        return
    former = runs.result(name, Step(LAST))
    present = runs.result(name, Step(TREE))
    yield Comparison.OUTPUT, LAST, differences(whole_output(former), whole_output(present)), present
    for release in programs()[name].releases:
        upgraded = runs.result(name, Step(release, Part.FIRST_HALF), Step(TREE, Part.SECOND_HALF))
        select = later_output if release == LAST else carried_state
        yield Comparison.UPGRADE, release, differences(select(present), select(upgraded)), upgraded
    expected = later_output(former)
    for comparison, *steps in (
        (Comparison.DOWNGRADE, Step(TREE, Part.FIRST_HALF)),
        (Comparison.ROLLBACK, Step(LAST, Part.FIRST_QUARTER), Step(TREE, Part.SECOND_QUARTER)),
    ):
        result = runs.result(name, *steps, Step(LAST, Part.SECOND_HALF))
        yield comparison, LAST, differences(expected, later_output(result)), result


def surprises(name, comparison, release, found):
    """Describe the differences that are not intended, and the intended ones that are missing."""
    intended = {
        aspect
        for each in INTENDED
        if comparison in each.comparisons and release in each.releases
        for aspect in each.where.get(name, "").split()
    }
    return [
        *(f"{aspect}: {text}" for aspect, text in found.items() if aspect not in intended),
        *(f"{aspect}: listed as intended, but does not occur" for aspect in intended - {*found}),
    ]


@pytest.mark.parametrize("name", programs())
def test_a_program_has_the_last_results_and_continues_from_every_release(runs, name):
    whole = runs.result(name, Step(TREE))
    restarted = runs.result(name, Step(TREE, Part.FIRST_HALF), Step(TREE, Part.SECOND_HALF))
    assert not whole.error
    assert bool(whole.failures()) is programs()[name].has_failures, whole.failures()
    # The driver returns a table as a dict, so one with dicts as keys is compared by its changelog.
    tables = {table: rows for table, rows in whole.tables.items() if table != "table-dict"}
    assert not any(row.key is None for rows in tables.values() for row in rows), tables
    assert sum(map(bool, later_output(whole).values())) > 1, "there is nothing but the input"
    assert not differences(later_output(whole), later_output(restarted))
    assert programs()[name].since in (*RELEASES, __version__)
    report = []
    for comparison, release, found, result in comparisons(runs, name):
        if lines := surprises(name, comparison, release, found):
            report += [f"{comparison.value} {release} {line}" for line in lines]
            report += [f"{comparison.value} {release} failed: {each}" for each in result.failures()]
    if report:
        pytest.fail("\n".join(report), pytrace=False)


def find_lost_progress(runs, name, version):
    """Yield the milestones that ``version`` misses, by deployment."""
    deployments = progress_programs()[name].deployments
    for deployment in dict.fromkeys((Deployment.NEW, *deployments)):
        step = Step(version, is_faust=deployment is Deployment.FAUST)
        result = runs.result(name, step)
        lost = result.missed
        if deployment not in deployments:
            lost -= runs.result(name, step._replace(version=LAST)).missed
        if lost:
            yield f"progress {deployment}: missed {sorted(lost)} {result.error or ''}"


@pytest.mark.parametrize("name", progress_programs())
def test_a_program_reaches_its_milestones(runs, name):
    if report := [*find_lost_progress(runs, name, TREE)]:
        pytest.fail("\n".join(report), pytrace=False)


@pytest.mark.parametrize(
    "name", [name for name, e in progress_programs().items() if e.module.endswith(".progress")]
)
def test_the_progress_comparison_finds_the_faults_of_0_3_0(runs, name):
    print(first := next(find_lost_progress(runs, name, "0.3.0"), None))
    assert first


def test_intended_differences_name_programs_that_run_on_their_releases():
    for each in INTENDED:
        for name in each.where:
            assert {*each.releases} <= {*programs()[name].releases}, name
