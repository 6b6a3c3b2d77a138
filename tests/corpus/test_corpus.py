"""Small user programs write the same on every release, and survive an upgrade and a rollback."""

from __future__ import annotations

import os
import pickle
import shutil
import subprocess
import sys

import pytest

from corpus.catalogue import RELEASES, programs
from corpus.intended import INTENDED, Comparison
from corpus.results import Job, Part, differences, load
from harness.releases.checkouts import REPOSITORY, python_path, unpack_release

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

TREE = "tree"


class Runs:
    """The runs of a group of programs. A process runs the whole group, when it is first needed."""

    def __init__(self, directory, names):
        self._directory = directory
        self._names = names
        self._done = set()

    def whole(self, name, version):
        """The result of the whole input on one version."""
        return load(self._place((version, Part.WHOLE)) / name)

    def continued(self, name, first, second):
        """The result of the first half of the input on one version, and the rest on another."""
        return load(self._place((first, Part.FIRST_HALF), (second, Part.SECOND_HALF)) / name)

    def round_trip(self, name, release):
        """The result of a release that the working tree replaces for the second quarter."""
        steps = (release, Part.FIRST_QUARTER), (TREE, Part.SECOND_QUARTER)
        return load(self._place(*steps, (release, Part.SECOND_HALF)) / name)

    def _place(self, *steps):
        """Run the steps, each a version and a part of the input; return the results' directory."""
        place = self._directory / "+".join(f"{version}-{part.name}" for version, part in steps)
        if steps in self._done:
            return place
        *earlier, (version, part) = steps
        releases = {each for each, _ in steps} - {TREE}
        names = [name for name in self._names if releases <= {*programs()[name].releases}]
        for name in names:
            shutil.rmtree(place / name, ignore_errors=True)
            if earlier:
                shutil.copytree(self._place(*earlier) / name, place / name)
            else:
                (place / name).mkdir(parents=True)
        self._run(version, [Job(name, part, place / name) for name in names])
        self._done.add(steps)
        return place

    def _run(self, version, jobs):
        """Run jobs in one process, which imports the onceflow of a version."""
        sources = REPOSITORY if version == TREE else self._directory / version
        if not sources.exists():
            unpack_release(version, sources)
        path = self._directory / "jobs.pickle"
        path.write_bytes(pickle.dumps((sources, jobs)))
        environment = {"PYTHONPATH": python_path(sources), "PYTHONHASHSEED": "0", "TZ": "UTC"}
        done = subprocess.run(
            [sys.executable, "-m", "corpus.runner", str(path)],
            env=os.environ | environment,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, f"{version}: {done.stdout[-200:]}\n{done.stderr[-3000:]}"


@pytest.fixture(scope="module")
def runs(request, tmp_path_factory):
    """The runs of the programs that the selected tests are about."""
    tests = [each for each in request.session.items if each.path == request.path]
    names = {each.callspec.params["name"] for each in tests if "name" in each.fixturenames}
    return Runs(tmp_path_factory.mktemp("corpus"), sorted(names))


def comparisons(runs, name):
    """Yield each comparison of a program with its release, differences, and the run in question."""
    present = runs.whole(name, TREE)
    for release in programs()[name].releases:
        former, upgraded = runs.whole(name, release), runs.continued(name, release, TREE)
        found = differences(former.written(), present.written())
        yield Comparison.OUTPUT, release, found, former
        found = differences(present.continued(), upgraded.continued())
        yield Comparison.UPGRADE, release, found, upgraded
    last = RELEASES[-1]
    for comparison, result in (
        (Comparison.DOWNGRADE, runs.continued(name, TREE, last)),
        (Comparison.ROLLBACK, runs.round_trip(name, last)),
    ):
        found = differences(runs.whole(name, last).continued(), result.continued())
        yield comparison, last, found, result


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
def test_a_program_is_compatible_with_every_release(runs, name):
    whole, restarted = runs.whole(name, TREE), runs.continued(name, TREE, TREE)
    assert not whole.error
    assert bool(whole.failures()) is programs()[name].has_failures, whole.failures()
    # The driver returns a table as a dict, so one with dicts as keys is compared by its changelog.
    tables = {table: rows for table, rows in whole.tables.items() if table != "table-dict"}
    assert not any(row.key is None for rows in tables.values() for row in rows), tables
    assert sum(map(bool, whole.continued().values())) > 1, "there is nothing but the input"
    assert not differences(whole.continued(), restarted.continued())
    report = []
    for comparison, release, found, result in comparisons(runs, name):
        if lines := surprises(name, comparison, release, found):
            report += [f"{comparison.value} {release} {line}" for line in lines]
            report += [f"{comparison.value} {release} failed: {each}" for each in result.failures()]
    if report:
        pytest.fail("\n".join(report), pytrace=False)


def test_intended_differences_name_programs_that_run_on_their_releases():
    for each in INTENDED:
        for name in each.where:
            assert {*each.releases} <= {*programs()[name].releases}, name
