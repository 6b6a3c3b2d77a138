"""Divides the tests that CI runs into suites. Each test is in exactly one of them."""

from __future__ import annotations

import functools
from collections.abc import Iterable
from enum import StrEnum
from pathlib import Path

EXTENDED_FILE = Path(__file__).parents[1] / "extended.txt"
HEADER = "# The files, functions and cases that `make test` leaves out; see `make suite-split`."

ACCEPTANCE_FILE = "tests/acceptance/test_cells.py"


class Suite(StrEnum):
    MAIN = "main"
    """The tests of ``make test``. A test is here unless it is listed elsewhere."""
    EXTENDED = "extended"
    ACCEPTANCE = "acceptance"


def list_names(test: str) -> tuple[str, str, str]:
    """Return the names that select a test: of its file, of its function, and its own."""
    return test.partition("::")[0], test.partition("[")[0], test


def suite_of(test: str) -> Suite:
    """Return the suite of a test, given by its pytest node id."""
    if test.startswith(ACCEPTANCE_FILE):
        return Suite.ACCEPTANCE
    return Suite.MAIN if read_extended().isdisjoint(list_names(test)) else Suite.EXTENDED


def may_have_tests(file: str, suite: Suite) -> bool:
    """Return whether a suite must import a file, given relative to the repository."""
    names = (file, *(each for each in read_extended() if each.startswith(file)))
    return suite in map(suite_of, names)


@functools.cache
def read_extended() -> frozenset[str]:
    return frozenset(EXTENDED_FILE.read_text("utf-8").splitlines()) - {HEADER}


def write_extended(names: Iterable[str]) -> None:
    EXTENDED_FILE.write_text("".join(f"{each}\n" for each in (HEADER, *names)), "utf-8")
