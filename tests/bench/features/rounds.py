"""Runs the selected features in interleaved rounds, on this checkout and on a baseline."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, Self

from bench.baseline import Baseline
from bench.features import commands
from bench.features.catalogue import CASES
from bench.features.report import Line
from bench.features.table_cases import PLAIN
from bench.places import CACHE
from harness.databases.postgres_server import PostgresServer
from harness.programs.prerequisites import find

PREFIX = "features-"
COMMAND_PREFIX = f"{PREFIX}command-"
SIZE_FACTOR = 10
SIZE_MIN = 2
LOG = CACHE / "features.log"
OURS = Baseline("this checkout")


def list_titles() -> dict[str, str]:
    """Return the title of each name that ``--only`` accepts."""
    return {PREFIX + name: case.title for name, case in CASES.items()} | {
        COMMAND_PREFIX + each.name: f"onceflow {each.line.partition(' shop:app')[0]}"
        for each in commands.COMMANDS
    }


class TimingProcess:
    """A process that has imported one version of onceflow, and forks for each case."""

    def __init__(self, version: Baseline) -> None:
        self._line = version.adapt_line([sys.executable, "-m", "bench.features.timing"])

    def __enter__(self) -> Self:
        LOG.parent.mkdir(parents=True, exist_ok=True)
        with LOG.open("a") as log:
            self._process = subprocess.Popen(
                self._line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True
            )
        return self

    def __exit__(self, *_: object) -> None:
        self._process.communicate()

    def measure(self, **request: object) -> dict[str, Any]:
        """Return the figures of a case, and why it failed if it did."""
        found: dict[str, Any] = {}
        if self._process.poll() is None:
            print(json.dumps(request), file=self._process.stdin, flush=True)
        for line in self._process.stdout:
            if not line.strip():
                return found
            found |= json.loads(line)
        return {"failed": f"the process has ended; see {LOG}"}


@dataclass(frozen=True)
class FeatureBench:
    """The selected names, the factor for all sizes, and the version to compare with."""

    names: Collection[str]
    rounds: int
    scale: float = 1.0
    baseline: Baseline | None = None

    @property
    def command_names(self) -> list[str]:
        return [each.name for each in commands.COMMANDS if COMMAND_PREFIX + each.name in self.names]

    @property
    def _versions(self) -> list[Baseline]:
        return [OURS, self.baseline] if self.baseline else [OURS]

    def _scale_sizes(self, size: int, step: int = 1) -> tuple[int, int]:
        small = max(SIZE_MIN, step, round(size * self.scale / step) * step)
        return small, small * SIZE_FACTOR

    def run_in_driver(self) -> Iterator[Line]:
        """Yield the lines of the cases that need no broker."""
        cases = [case for name, case in CASES.items() if PREFIX + name in self.names]
        if not cases:
            return
        with ExitStack() as stack:
            dsn = _start_postgresql(stack) if any(each.needs_postgresql for each in cases) else ""
            processes = [stack.enter_context(TimingProcess(each)) for each in self._versions]
            plain_size = self._scale_sizes(PLAIN.size)[1]
            for number in range(1, self.rounds + 1):
                for case in cases:
                    sizes = self._scale_sizes(case.size)
                    request = {"sizes": sizes, "plain_size": plain_size, "dsn": dsn}
                    known = {"grows": case.grows, "may_be_quadratic": case.may_be_quadratic}
                    for version, process in zip(self._versions, processes, strict=True):
                        if case.needs_postgresql and not dsn:
                            found = {"not_run": "PostgreSQL is missing: `make programs` gets it"}
                        else:
                            found = process.measure(name=case.name, **request)
                        yield _build_line(PREFIX + case.name, number, version, sizes, known | found)

    def run_commands(self, bootstrap: str) -> Iterator[Line]:
        """Yield the lines of the commands."""
        if not self.command_names:
            return
        sizes = self._scale_sizes(commands.SIZE, step=10)  # Every tenth record fails.
        for version in self._versions:
            commands.compile_sources(version)
        for number in range(1, self.rounds + 1):
            for version in self._versions:
                found: dict[str, Line] = {name: {} for name in self.command_names}
                for field, size in zip(("small_us", "large_us"), sizes, strict=True):
                    for name, result in commands.measure_commands(found, version, bootstrap, size):
                        found[name]["failed" if isinstance(result, str) else field] = result
                for name, figures in found.items():
                    yield _build_line(COMMAND_PREFIX + name, number, version, sizes, figures)


def _start_postgresql(stack: ExitStack) -> str:
    """Return the connection string of a new server, or nothing if none is installed."""
    if find("initdb") is None:
        return ""
    server = PostgresServer()
    stack.callback(server.process.remove)
    return server.start().dsn()


def _build_line(
    name: str, number: int, version: Baseline, sizes: Sequence[int], found: dict[str, Any]
) -> Line:
    return {
        "name": name,
        "round": number,
        "is_baseline": version is not OURS,
        "sizes": sizes,
        "grows": "records",
        "may_be_quadratic": False,
        "verified": "failed" not in found and "not_run" not in found,
    } | found
