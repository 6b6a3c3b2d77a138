"""Another version of onceflow, which runs the benchmark applications of this checkout."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.contestants import Job
from bench.places import CACHE, TESTS, NotRun
from harness.releases.versions import COMMITS

PACKAGES = ("app/onceflow", "consensus/onceflow_consensus")
MAIN = "from onceflow.cli import main; main()"

Command = Callable[[Any, Job], list[str]]
"""Returns a contestant's command line, given the result of its ``prepare`` and its job."""


@dataclass(frozen=True)
class Baseline:
    """The Python of a virtual environment, and sources that replace its installed onceflow."""

    title: str
    python: Path = Path(sys.executable)
    sources: tuple[Path, ...] = ()

    def adapt(self, command: Command) -> Command:
        """Return a command of the current virtual environment, changed to run this version."""
        return lambda prepared, job: self.adapt_line(command(prepared, job))

    def adapt_line(self, line: list[str]) -> list[str]:
        """Do the same for a command line."""
        program, *arguments = line
        python = self.python.absolute()
        # The installed script may name an entry point that this version lacks.
        main = [] if program == sys.executable else ["-c", MAIN]
        paths = os.pathsep.join(map(str, (*self.sources, TESTS)))
        return ["env", f"PYTHONPATH={paths}", str(python), *main, *arguments]


def unpack_commit(revision: str, cache: Path = CACHE) -> Baseline:
    """Unpack the packages of a commit or release, once. They use the installed dependencies.

    Raises:
        NotRun: the repository has no such commit.
    """
    revision = COMMITS.get(revision, revision)
    commit = _git("rev-parse", "--verify", "--short=8", f"{revision}^{{commit}}").decode().strip()
    place = cache / f"commit-{commit}"
    if not place.is_dir():
        with tempfile.TemporaryDirectory(dir=cache, prefix="unpacking-") as work:
            archive = _git("archive", "--prefix=tree/", commit, *PACKAGES)
            subprocess.run(["tar", "-x", "-C", work], input=archive, check=True)
            Path(work, "tree").rename(place)
    return Baseline(f"commit {commit}", sources=tuple((place / each).parent for each in PACKAGES))


def _git(*arguments: str) -> bytes:
    done = subprocess.run(["git", *arguments], cwd=TESTS.parent, capture_output=True, check=False)
    if done.returncode:
        raise NotRun(f"git {' '.join(arguments)} failed: {done.stderr.decode().strip()}")
    return done.stdout
