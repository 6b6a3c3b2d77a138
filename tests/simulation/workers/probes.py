"""Records the statements and branches of the engine that each seed executes.

coverage.py would trace every call on Python 3.11. Here, an import hook puts an assignment, the
*probe*, before each statement of a function and on both ways out of each ``if`` and loop.
Statements that run at import have no probe.
"""

from __future__ import annotations

import ast
from functools import cache
from itertools import compress
from pathlib import Path

import onceflow

ROOT = Path(onceflow.__file__).parent
PACKAGES = ("engine", "decisions", "state")

KINDS = STATEMENT, TAKEN, NOT_TAKEN = range(3)
"""A probe's number is ``line * len(KINDS) + kind``."""

HITS: dict[str, list[int]] = {}
"""For each instrumented module, whether each probe has been executed."""


@cache
def list_modules() -> dict[str, Path]:
    """Return the measured modules, by their name relative to onceflow."""
    return {
        ".".join(path.relative_to(ROOT).with_suffix("").parts): path
        for package in PACKAGES
        for path in sorted((ROOT / package).rglob("*.py"))
        if path.stem != "__init__"
    }


def insert_probes(source: str) -> tuple[ast.Module, set[int]]:
    """Return a module whose probes write to its global list ``__hits__``, and their numbers."""
    tree, numbers = ast.parse(source), set()

    def probe(node: ast.stmt, kind: int) -> ast.stmt:
        numbers.add(number := node.lineno * len(KINDS) + kind)
        target = ast.Subscript(ast.Name("__hits__", ast.Load()), ast.Constant(number), ast.Store())
        return ast.copy_location(ast.Assign([target], ast.Constant(1)), node)

    def visit(node: ast.AST, *, is_in_function: bool) -> None:
        is_in_function |= isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        for name in ("body", "orelse", "finalbody", "handlers", "cases"):
            probed = []
            for each in getattr(node, name, ()):
                visit(each, is_in_function=is_in_function)
                if is_in_function and is_executable(each):
                    probed.append(probe(each, STATEMENT))
                probed.append(each)
            if probed:
                setattr(node, name, probed)
        if is_in_function and _is_branching(node):
            node.body.insert(0, probe(node, TAKEN))
            node.orelse.insert(0, probe(node, NOT_TAKEN))

    visit(tree, is_in_function=False)
    return ast.fix_missing_locations(tree), numbers


def is_executable(node: ast.AST) -> bool:
    is_constant = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    return isinstance(node, ast.stmt) and not is_constant


def _is_branching(node: ast.AST) -> bool:
    if isinstance(node, ast.While):
        return not isinstance(node.test, ast.Constant)
    return isinstance(node, ast.If | ast.For | ast.AsyncFor)


def instrument(module: str, source: str, namespace: dict) -> ast.Module:
    """Return the instrumented code of a module that will be executed in ``namespace``."""
    tree, numbers = insert_probes(source)
    hits = namespace["__hits__"] = [0] * (max(numbers, default=0) + 1)
    HITS[module.removeprefix("onceflow.")] = hits
    return tree


def pop_hits() -> dict[str, list[int]]:
    """Return the probes that were executed since the last call."""
    found = {module: [*compress(range(len(hits)), hits)] for module, hits in HITS.items()}
    for hits in HITS.values():
        hits[:] = bytes(len(hits))
    return found
