"""Draws one-line faults at random, and runs each against the seeds that execute its line.

mutmut and Cosmic Ray run a test command on changed copies of the files. A sweep needs the change
in its fork server instead, and its own choice of seeds, so only their operators would be of use.
"""

from __future__ import annotations

import ast
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from copy import copy
from functools import partial
from random import Random
from typing import NamedTuple

from simulation.workers import probes
from simulation.workers.import_hook import rewrite_on_import
from simulation.workers.line_coverage import CORE, LineCoverage
from simulation.workers.sweep import run_requests

VARIABLE = "SIMULATION_MUTANT"
"""The environment variable that has the `Mutant` of a subprocess, as JSON."""

_PAIRS = (
    *((ast.Lt, ast.LtE), (ast.Gt, ast.GtE), (ast.Eq, ast.NotEq), (ast.In, ast.NotIn)),
    *((ast.Is, ast.IsNot), (ast.Add, ast.Sub), (ast.And, ast.Or)),
)
_OPPOSITES = {one: other for pair in _PAIRS for one, other in (pair, pair[::-1])}
_OPPOSITE_NAMES = {"min": "max", "max": "min", "any": "all", "all": "any"}
_REPORTS = ("log.", "metric", "invariant(", "env.reach", "crash_if_configured", "status_board")
"""Calls that only report something, and are not mutated."""


class Mutant(NamedTuple):
    """Replaces a range of a module's bytes, in the statement that begins on ``line``."""

    module: str
    line: int
    start: int
    stop: int
    new: str

    def apply(self, source: str) -> str:
        data = source.encode()
        return f"{data[: self.start].decode()}{self.new}{data[self.stop :].decode()}"

    def install(self) -> None:
        rewrite_on_import([f"onceflow.{self.module}"], lambda _, source, __: self.apply(source))

    def __str__(self) -> str:
        old = probes.list_modules()[self.module].read_bytes()[self.start : self.stop].decode()
        return f"{self.module}:{self.line}: {' '.join(old.split())[:120]} -> {self.new[:120]}"


def list_mutants(module: str, source: str) -> Iterator[Mutant]:
    """Yield every mutant of a module's functions."""
    starts = [0]
    for line in source.encode().splitlines(keepends=True):
        starts.append(starts[-1] + len(line))
    probed = probes.insert_probes(source)[1]
    for statement in filter(probes.is_executable, ast.walk(ast.parse(source))):
        if statement.lineno * len(probes.KINDS) in probed:
            for node, new in _change_statement(statement):
                start = starts[node.lineno - 1] + node.col_offset
                stop = starts[node.end_lineno - 1] + node.end_col_offset
                yield Mutant(module, statement.lineno, start, stop, new)


def _change_statement(statement: ast.stmt) -> Iterator[tuple[ast.AST, str]]:
    is_call = isinstance(statement, ast.Expr)
    if isinstance(statement, ast.Raise) or (
        is_call and any(each in ast.unparse(statement) for each in _REPORTS)
    ):
        return
    is_store = isinstance(statement, ast.Assign) and isinstance(
        statement.targets[0], ast.Attribute | ast.Subscript
    )
    if is_call or is_store or isinstance(statement, ast.AugAssign | ast.Delete | ast.Continue):
        yield statement, "pass"
    for child in ast.iter_child_nodes(statement):
        if isinstance(child, ast.expr):
            yield from ((e, f"({new})") for e in ast.walk(child) if (new := _change_expression(e)))


def _change_expression(node: ast.AST) -> str | None:
    changed = copy(node)
    match node:
        case ast.Compare(ops=[first, *rest]):
            changed.ops = [_OPPOSITES[type(first)](), *rest]
        case ast.BinOp(op=op) | ast.BoolOp(op=op) if type(op) in _OPPOSITES:
            changed.op = _OPPOSITES[type(op)]()
        case ast.UnaryOp(op=ast.Not()):
            changed = node.operand
        case ast.Constant(value=int(value)):
            changed.value = (not value) if isinstance(value, bool) else value + 1
        case ast.Name(id=name):
            return _OPPOSITE_NAMES.get(name)
        case _:
            return None
    return ast.unparse(changed)


def draw_mutants(count: int, seed: int) -> list[Mutant]:
    """Draw from all mutants of the core packages, whether or not a seed executes them."""
    mutants = [
        mutant
        for module, path in probes.list_modules().items()
        if module.startswith(CORE)
        for mutant in list_mutants(module, path.read_text("utf-8"))
    ]
    return Random(seed).sample(mutants, count)


def search(coverage: LineCoverage, limit_s: float, mutant: Mutant) -> str:
    """Run the seeds that execute a mutant's line for a limited CPU time; describe the result."""
    seeds, tried, cpu_s = _order_seeds(coverage, mutant), 0, 0.0
    requests, variables = ({"seed": each} for each in seeds), {VARIABLE: json.dumps(mutant)}
    target = f"{__package__}.mutated:run_request"
    with closing(run_requests(requests, target, variables=variables)) as outcomes:
        for outcome in outcomes:
            tried, cpu_s = tried + 1, cpu_s + outcome.cpu_s
            if outcome.problems:
                return f"found by seed {outcome.seed}, try {tried}: {outcome.problems[0][0]}"
            if cpu_s > limit_s:
                break
    return f"SURVIVED {tried} of {len(seeds)} seeds"


def _order_seeds(coverage: LineCoverage, mutant: Mutant) -> list[int]:
    """Begin with the cheap seeds that execute rare code of the mutant's module."""
    scores = dict.fromkeys(coverage.find_seeds(mutant.module, mutant.line), 0.0)
    for seeds in coverage.seeds[mutant.module].values():
        for seed in scores.keys() & seeds:
            scores[seed] += len(seeds) ** -0.5
    return sorted(scores, key=lambda seed: -scores[seed] / coverage.cpu_s[seed] ** 0.25)


def hunt(coverage: LineCoverage, mutants: list[Mutant], limit_s: float, jobs: int) -> None:
    """Print the fate of each mutant. A reader must judge whether a survivor matters."""
    with ThreadPoolExecutor(jobs) as pool:
        results = pool.map(partial(search, coverage, limit_s), mutants)
        for number, (mutant, result) in enumerate(zip(mutants, results, strict=True)):
            print(f"{number} {mutant}\n    {result}", flush=True)
