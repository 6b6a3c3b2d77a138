"""Chooses the tests of the main suite, as a greedy weighted set cover."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import reduce
from operator import or_

from harness.suites import list_names
from simulation.workers.probes import KINDS, STATEMENT
from suite_split.steps import Step

COVERAGE_GOAL = 0.976
"""The share of the whole suite's lines to select. It has a margin, because paths vary by run."""

REQUIRED = (
    "tests/codebase/",
    "tests/faults/test_fault_runs.py",
    "tests/simulation/test_mutations.py",
    "tests/simulation/test_workers.py::test_the_new_seeds_of_this_commit",
)
"""Tests whose value is not in their lines: rules, kills on real servers, new seeds."""

CHEAP_S = 0.02
"""A test function that costs less per case is kept for its assertions, even without new lines."""

COSTLY_CASE_S = 0.5
"""If its cases cost more than this on average, they are chosen one by one."""

WAITING_WEIGHT = 0.05
"""What an elapsed second costs, in CPU-seconds."""


@dataclass(eq=False)
class Unit:
    """Steps that are chosen together."""

    names: list[str] = field(default_factory=list)
    needs: set[str] = field(default_factory=set)
    cost_s: float = 0.0
    probes: int = 0

    def add(self, step: Step) -> None:
        self.names.append(step.name)
        self.needs.update(step.needs)
        self.cost_s += step.cpu_s + WAITING_WEIGHT * step.elapsed_s
        self.probes |= step.probes


def unite(steps: Iterable[Step | Unit]) -> int:
    return reduce(or_, (each.probes for each in steps), 0)


def keep_lines(probes: int) -> int:
    """Return the probes of statements, without those of branches."""
    width = len(KINDS)
    return probes & int(f"{1 << STATEMENT:0{width}b}" * (probes.bit_length() // width + 1), 2)


def group_steps(steps: list[Step]) -> tuple[list[Unit], dict[str, Unit]]:
    """Return the tests by function or case, and the imports and fixtures that they need."""
    functions, tests, shared = defaultdict(list), defaultdict(Unit), defaultdict(Unit)
    for step in sorted(steps, key=lambda each: each.name):
        if step.needs:
            functions[step.name.partition("[")[0]].append(step)
        else:
            shared[step.name].add(step)
    for function, cases in functions.items():
        is_costly = sum(each.cpu_s for each in cases) > COSTLY_CASE_S * len(cases)
        for step in cases:
            tests[step.name if is_costly else function].add(step)
    return [*tests.values()], shared


class Selection:
    """The tests that are chosen so far, and the lines that they miss."""

    def __init__(self, steps: list[Step]) -> None:
        self.tests, self._unpaid = group_steps(steps)
        self.missed = keep_lines(unite(steps))
        self.names: set[str] = set()

    def take(self, unit: Unit) -> set[str]:
        """Choose a unit, and return the imports and fixtures that are free from now on."""
        self.missed &= ~unite([unit, *self._list_needs(unit)])
        self.names.update(unit.names)
        return {name for name in unit.needs if self._unpaid.pop(name, None)}

    def compute_value(self, unit: Unit) -> float:
        """Return the new lines per second."""
        parts = [unit, *self._list_needs(unit)]
        return (unite(parts) & self.missed).bit_count() / sum(each.cost_s for each in parts)

    def is_cheap(self, unit: Unit) -> bool:
        is_light = sum(each.cost_s for each in self._list_needs(unit)) < COSTLY_CASE_S
        return is_light and unit.cost_s < CHEAP_S * len(unit.names)

    def _list_needs(self, unit: Unit) -> list[Unit]:
        return [self._unpaid[name] for name in unit.needs if name in self._unpaid]


def choose_tests(steps: list[Step]) -> set[str]:
    """Take the required and the cheap tests, then those with the most new lines per second."""
    selection = Selection(steps)
    missed_max = (1 - COVERAGE_GOAL) * selection.missed.bit_count()
    for unit in selection.tests:
        if unit.names[0].startswith(REQUIRED) or selection.is_cheap(unit):
            selection.take(unit)
    # A unit's value rises only when its needs are paid for, so the last value is an upper bound.
    bounds = {unit: selection.compute_value(unit) for unit in selection.tests}
    while bounds and selection.missed.bit_count() > missed_max:
        best = max(bounds, key=bounds.get)
        if (value := selection.compute_value(best)) < bounds[best]:
            bounds[best] = value
            continue
        del bounds[best]
        paid = selection.take(best)
        bounds |= {unit: selection.compute_value(unit) for unit in bounds if unit.needs & paid}
    for unit in filter(selection.is_cheap, selection.tests):
        selection.take(unit)
    return selection.names


def list_extended(steps: list[Step], chosen: set[str]) -> list[str]:
    """Name the other tests: by their file or function if no test of that is chosen."""
    kept = {name for test in chosen for name in list_names(test)}
    others = (step.name for step in steps if step.needs and step.name not in chosen)
    return sorted({next(name for name in list_names(test) if name not in kept) for test in others})
