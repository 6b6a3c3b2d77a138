"""Stores which seeds executed each statement and branch, and reports the share per package."""

from __future__ import annotations

import ast
import json
from collections import Counter, defaultdict
from pathlib import Path

from simulation.workers import probes
from simulation.workers.sweep import Outcome

CORE = tuple(
    f"engine.{each}."
    for each in ("commit", "delivery", "event_time", "intake", "joins", "stores", "tasks")
)
"""The packages that decide what is committed."""


class LineCoverage:
    """The passing seeds of a measured sweep, by module and probe. It is valid for one commit."""

    def __init__(self) -> None:
        self.seeds: defaultdict[str, defaultdict[int, list[int]]] = defaultdict(
            lambda: defaultdict(list)
        )
        self.cpu_s: dict[int, float] = {}

    @classmethod
    def read(cls, path: Path) -> LineCoverage:
        """Read the results file of a sweep."""
        found = cls()
        with path.open() as lines:
            for line in lines:
                found.add(Outcome(**json.loads(line)))
        return found

    def add(self, outcome: Outcome) -> None:
        if outcome.hits and not outcome.problems and outcome.seed not in self.cpu_s:
            self.cpu_s[outcome.seed] = outcome.cpu_s
            for module, numbers in outcome.hits.items():
                for number in numbers:
                    self.seeds[module][number].append(outcome.seed)

    def find_seeds(self, module: str, line: int) -> list[int]:
        """Return the seeds that executed the statement that begins on a line."""
        return self.seeds[module].get(line * len(probes.KINDS) + probes.STATEMENT, [])

    def choose_seeds(self, count: int) -> list[int]:
        """Choose seeds one by one, each for the most new probes per CPU-second."""
        left: dict[int, int] = dict.fromkeys(self.cpu_s, 0)
        every = (seeds for module in self.seeds.values() for seeds in module.values())
        for bit, seeds in enumerate(each for each in every if len(each) < len(left) / 2):
            for seed in seeds:
                left[seed] |= 1 << bit
        chosen = []
        for _ in range(min(count, len(left))):
            chosen.append(max(left, key=lambda seed: left[seed].bit_count() / self.cpu_s[seed]))
            covered = left.pop(chosen[-1])
            left = {seed: bits & ~covered for seed, bits in left.items()}
        return sorted(chosen)

    def list_missed_lines(self) -> str:
        return "".join(
            f"{path}:{number // len(probes.KINDS)}\n"
            for module, path in probes.list_modules().items()
            for number in sorted(probes.insert_probes(path.read_text("utf-8"))[1])
            if number % len(probes.KINDS) == probes.STATEMENT and number not in self.seeds[module]
        )

    def table(self) -> str:
        """Format the executed share of all lines, of those in functions, and of the branches."""
        totals: defaultdict[str, Counter] = defaultdict(Counter)
        for module, path in probes.list_modules().items():
            source, counts = path.read_text("utf-8"), Counter()
            for number in probes.insert_probes(source)[1]:
                is_branch = number % len(probes.KINDS) != probes.STATEMENT
                counts["branches" if is_branch else "functions", number in self.seeds[module]] += 1
            lines = {e.lineno for e in ast.walk(ast.parse(source)) if probes.is_executable(e)}
            counts["lines", False] = counts["functions", False]
            counts["lines", True] = len(lines) - counts["functions", False]
            is_core = module.startswith(CORE)
            for package in (module.split(".")[0], *["core", module.rpartition(".")[0]] * is_core):
                totals[package] += counts
        columns = "lines", "functions", "branches"
        rows = [f"{'':<18}" + "".join(f"{each:>11}" for each in columns)]
        for package, counts in sorted(totals.items()):
            shares = (counts[e, True] / (counts[e, True] + counts[e, False]) for e in columns)
            rows.append(f"{package:<18}" + "".join(f"{each:>11.1%}" for each in shares))
        return "\n".join(rows)
