"""Selects tests: by process with ``--tier``, and by suite with ``--suite`` or ``--long``.

Without these options everything that is named runs, as it does for a single test. Random runs of
fault tests have their seed in their names, so that ``--results`` distinguishes runs with different
seeds.
"""

from __future__ import annotations

import functools
import hashlib
import json
import os
import subprocess
import sys
import time
import zlib
from enum import StrEnum
from pathlib import Path

import pytest

from harness.suites import Suite, may_have_tests, suite_of

REPOSITORY = Path(__file__).parents[2]

WITH_SERVERS = {
    REPOSITORY / "tests" / folder for folder in ("codebase", "contract", "faults", "integration")
}
"""Folders where tests may use a real server."""

SERVERS = frozenset({"kafka", "mariadb", "postgres", "prometheus_programs", "schema_registry"})
"""Fixtures that start a real server for the whole session."""

EXIT_CODES: list[int] = []
"""Pytest's exit code, once all tests ran."""


class Tier(StrEnum):
    """The processes of a run. Those with real servers wait more than they work."""

    QUICK_1 = "quick1"
    QUICK_2 = "quick2"
    REAL_1 = "real1"
    REAL_2 = "real2"


QUICK = (Tier.QUICK_1, Tier.QUICK_2)
REAL = (Tier.REAL_1, Tier.REAL_2)


def pytest_addoption(parser):
    group = parser.getgroup("tiers")
    group.addoption("--tier", choices=[*Tier], help="only tests of one process")
    group.addoption(
        "--suite", type=Suite, choices=[*Suite], action="append", help="only tests of these suites"
    )
    group.addoption("--long", action="store_true", help="only the tests of make long")
    group.addoption(
        "--results",
        type=Path,
        help="append each test's end to this file; what passed on the same files is not run again",
    )

    faults = parser.getgroup("faults")
    faults.addoption("--fault-runs", type=int, default=3, help="random runs of each kind")
    faults.addoption("--fault-seed", type=int, default=0, help="seed of the random runs")
    faults.addoption(
        "--fault-matrix",
        choices=("single", "all"),
        default="single",
        help="all: of the failure matrix on real servers also what fails twice",
    )


def pytest_configure(config):
    config.addinivalue_line("markers", "double: a second failure, in make faults MATRIX=all")
    if config.getoption("results"):
        config.pluginmanager.register(ResultsFile(config.getoption("results")))


def pytest_generate_tests(metafunc):
    """Give each random run its name, such as 7/0 for the first one of seed 7."""
    if "random_run" in metafunc.fixturenames:
        runs, seed = map(metafunc.config.getoption, ("fault_runs", "fault_seed"))
        metafunc.parametrize("random_run", [f"{seed}/{number}" for number in range(runs)])


def tiers_of(file: Path) -> tuple[Tier, Tier]:
    """Return the tiers that run a file's quick tests and its tests with a real server."""
    # One process takes all tests of schemas, because starting a schema registry is expensive.
    subject = "schemas" if file.name.startswith("test_schema_") else file.name
    return assign_tier(file.name, QUICK), assign_tier(subject, REAL)


def tier_of(item) -> Tier:
    quick, real = tiers_of(item.path)
    is_real = SERVERS & {*item.fixturenames} or item.get_closest_marker("kafka")
    return real if is_real else quick


def runs_in_regular(item) -> bool:
    return item.get_closest_marker("long") is None


def runs_in_long(item) -> bool:
    """Hypothesis tests are in both suites: the regular one runs only a sample of their examples."""
    return any(map(item.get_closest_marker, ("long", "hypothesis")))


def assign_tier(name: str, tiers) -> Tier:
    """Choose one of the tiers by a stable hash of the name."""
    return tiers[zlib.crc32(name.encode()) % len(tiers)]


def pytest_ignore_collect(collection_path, config):
    """Import no file of which this process runs no test: importing takes half a minute."""
    tier = None if config.getoption("long") else config.getoption("tier")
    if tier is None or collection_path.is_dir():
        return None
    if suites := config.getoption("suite"):
        file = collection_path.relative_to(REPOSITORY).as_posix()
        if not any(may_have_tests(file, each) for each in suites):
            return True
    quick, real = tiers_of(collection_path)
    has_servers = not WITH_SERVERS.isdisjoint(collection_path.parents)
    return None if tier == quick or (tier == real and has_servers) else True


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if config.getoption("fault_matrix") == "single":
        deselect_unwanted(config, items, lambda item: item.get_closest_marker("double") is None)
    if suites := config.getoption("suite"):
        deselect_unwanted(
            config, items, lambda item: runs_in_regular(item) and suite_of(item.nodeid) in suites
        )
    tier, is_long = config.getoption("tier"), config.getoption("long")
    if tier is None and not is_long:
        return

    def is_wanted(item):
        taken_by = assign_tier(item.nodeid, REAL) if is_long else tier_of(item)
        return tier in (None, taken_by) and (runs_in_long if is_long else runs_in_regular)(item)

    deselect_unwanted(config, items, is_wanted)


@pytest.hookimpl(trylast=True)
def pytest_unconfigure(config):
    """Exit immediately: stores that tests left open would each wait for a deleted folder."""
    if config.getoption("tier") is not None and EXIT_CODES:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(EXIT_CODES[-1])


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session):
    EXIT_CODES.append(int(session.exitstatus))


def deselect_unwanted(config, items, is_wanted) -> None:
    """Leave out the items that are not wanted."""
    left_out = [item for item in items if not is_wanted(item)]
    if left_out:
        config.hook.pytest_deselected(items=left_out)
        unwanted = {*left_out}
        items[:] = [item for item in items if item not in unwanted]


@functools.cache
def revision() -> str:
    """Name the files that are tested: the commit, and what was changed since."""
    commit, changes = (
        subprocess.run(
            ["git", *command], cwd=REPOSITORY, capture_output=True, check=True, text=True
        ).stdout
        for command in (["rev-parse", "--short=12", "HEAD"], ["diff", "HEAD"])
    )
    changed = f"+{hashlib.sha256(changes.encode()).hexdigest()[:12]}" if changes else ""
    return commit.strip() + changed


class ResultsFile:
    """The file in which a long run records each test's outcome, one JSON document per line."""

    def __init__(self, path: Path) -> None:
        self._path = path.resolve()  # a test may change the working directory
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._passed_before: set[str] = set()

    def pytest_collection_modifyitems(self, config, items):
        lines = self._path.read_text().splitlines() if self._path.exists() else []
        passed = {
            result["test"]
            for result in map(json.loads, lines)
            if result["outcome"] == "passed" and result["revision"] == revision()
        }
        self._passed_before = passed & {item.nodeid for item in items}
        deselect_unwanted(config, items, lambda item: item.nodeid not in passed)

    def pytest_sessionfinish(self, session, exitstatus):
        """Succeed where nothing is left to run."""
        if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self._passed_before:
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter):
        if self._passed_before:
            count = len(self._passed_before)
            terminalreporter.write_line(
                f"{count} are not run again: {self._path} has them as passed"
            )

    def pytest_runtest_logreport(self, report):
        if report.when == "call" or report.outcome != "passed":
            result = {
                "test": report.nodeid,
                "outcome": report.outcome,
                "seconds": round(report.duration, 1),
                "ended": time.strftime("%Y-%m-%dT%H:%M:%S%z"),
                "revision": revision(),
                "failure": report.longreprtext[-4000:] if report.failed else None,
                **dict(report.user_properties),
            }
            with self._path.open("a") as file:
                file.write(json.dumps(result) + "\n")
