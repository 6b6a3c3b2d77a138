"""Tells from the source code whether an assignment to a table only modifies a value it has read.

Values cannot show that: two records that count from 0 to 1 look like two that cache a 1. Only
sums, appends and changes of fields are recognized. Any other use of the old value may make the
assignment right, as in ``cursors[key] = old + len(await fetch(since=old))``.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from functools import cache
from typing import Final, NamedTuple

from onceflow.observe.source_lines import SourceLine, list_function_nodes

_READ_METHODS: Final = frozenset({"get", "setdefault"})
_WINDOW_METHODS: Final = frozenset({"value", "current", "now"})
_ADDING_METHODS: Final = frozenset({"append", "extend", "add"})
_ADDING_OPERATORS: Final = (ast.Add, ast.Sub)


class Modification(NamedTuple):
    """The fields that get a new value. All else of the old value is kept, or added to."""

    replaced: frozenset[object] = frozenset()
    has_addition: bool = True


@cache
def find_modification(
    read: SourceLine, write: SourceLine, *, is_immutable: bool
) -> Modification | None:
    """Return how the value of ``read`` gets to ``write``, or None if the code does not show it."""
    nodes = list_function_nodes(write) if read.file == write.file else []
    steps = [each for each in nodes if isinstance(each, ast.Assign | ast.AugAssign | ast.Expr)]
    steps.sort(key=lambda each: each.lineno)
    match [*filter(read.is_in, steps)], [*filter(write.is_in, steps)]:
        case [first], _ if _has_guard(nodes, first):
            return None
        case [first], [ast.AugAssign(ast.Subscript(), ast.Add() | ast.Sub()) as last]:
            return Modification() if first is last else None
        case [first], [ast.Assign([ast.Subscript() as entry]) as last]:
            flow = _ValueFlow(entry, nodes, first, is_immutable=is_immutable)
        case _:
            return None
    for step in steps[steps.index(first) : steps.index(last)]:
        flow.follow(step)
    if not flow.try_carry(last.value) or flow.has_other_uses(last):
        return None
    found = Modification(frozenset(flow.replaced), flow.has_addition)
    return found if any(found) else None  # An unchanged value may be meant to undo the other write.


def _has_guard(nodes: list[ast.AST], first: ast.stmt) -> bool:
    """Return whether the code tests another collection before ``first``, and adds to it later.

    The update may then be meant to happen once, as after ``if key not in done``.
    """
    tests = [e.test for e in nodes if isinstance(e, ast.If) and e.lineno < first.lineno]
    tested = {ast.unparse(each) for test in tests for each in ast.walk(test)}
    tested -= {ast.unparse(each) for each in ast.walk(first)}
    for node in nodes:
        match node:
            case ast.Subscript(marks, _, ast.Store()) | ast.Call(ast.Attribute(marks, "add")):
                if node.lineno > first.lineno and ast.unparse(marks) in tested:
                    return True
            case _:
                pass
    return False


class _ValueFlow:
    """Follows the value that the statement ``first`` reads from ``entry`` through variables."""

    def __init__(
        self, entry: ast.Subscript, nodes: list[ast.AST], first: ast.stmt, *, is_immutable: bool
    ) -> None:
        self.replaced: set[object] = set()
        self.has_addition = False
        self._entry, self._nodes, self._first = ast.unparse(entry), nodes, first
        self._is_immutable = is_immutable
        self._names = [each for each in nodes if isinstance(each, ast.Name)]
        self._variables: set[str] = set()
        self._understood: set[ast.AST] = set()

    def follow(self, step: ast.stmt) -> None:
        match step:
            case ast.Assign([ast.Name(name) as target], value):
                stores = sum(e.id == name and isinstance(e.ctx, ast.Store) for e in self._names)
                is_only_source = step is self._first or name in self._variables or stores == 1
                if is_only_source and self.try_carry(value):
                    self._variables.add(name)
                    self._understood.add(target)
            case ast.Assign([target]):
                if (field := _find_field(target)) is not None and self._try_modify(target):
                    self.replaced.add(field)
            case ast.AugAssign(target, operator) if isinstance(operator, _ADDING_OPERATORS):
                self.has_addition |= self._try_modify(target)
            case ast.Expr(value) if self._is_immutable:  # It only logs or sends the value.
                names = (each for each in ast.walk(value) if isinstance(each, ast.Name))
                self._understood.update(e for e in names if isinstance(e.ctx, ast.Load))
            case ast.Expr(ast.Call(ast.Attribute(target, method))) if method in _ADDING_METHODS:
                self.has_addition |= self._try_modify(target)
            case _:
                pass

    def try_carry(self, value: ast.expr) -> bool:
        """Return whether an expression is the old value, with or without an addition."""
        for term in _iter_terms(value):
            is_read = _describe_entry(term) == self._entry and term in ast.walk(self._first)
            if is_read or self._is_variable(term):
                self._understood.add(term)
                self.has_addition |= term is not value
                return True
        return False

    def has_other_uses(self, last: ast.stmt) -> bool:
        """Return whether code that can run before ``last`` uses the variables in another way."""
        start = self._first.lineno
        loops = [e for e in self._nodes if isinstance(e, ast.For | ast.AsyncFor | ast.While)]
        end = max(e.end_lineno or 0 for e in [last, *loops] if start <= e.lineno <= last.lineno)
        return any(isinstance(each, ast.Nonlocal | ast.Global) for each in self._nodes) or any(
            start <= each.lineno <= end and each not in self._understood
            for each in filter(self._is_variable, self._names)
        )

    def _is_variable(self, node: ast.expr) -> bool:
        return isinstance(node, ast.Name) and node.id in self._variables

    def _try_modify(self, target: ast.expr) -> bool:
        while isinstance(target, ast.Attribute | ast.Subscript):
            target = target.value
        if is_variable := self._is_variable(target):
            self._understood.add(target)
        return is_variable


def _iter_terms(value: ast.expr) -> Iterator[ast.expr]:
    """Yield the parts of an expression to which the rest is added."""
    match value:
        case ast.BinOp(left, operator, right) if isinstance(operator, _ADDING_OPERATORS):
            yield from _iter_terms(left)
            yield from _iter_terms(right) if isinstance(operator, ast.Add) else ()
        case ast.List(items) | ast.Tuple(items) | ast.Set(items) if len(items) > 1:
            yield from (each.value for each in items if isinstance(each, ast.Starred))
        case _:
            yield value


def _describe_entry(read: ast.expr) -> str:
    """Return ``table[key]`` for any form of a read."""
    match read:
        case ast.Call(ast.Attribute(table, method), [key, *_]) if method in _READ_METHODS:
            return ast.unparse(ast.Subscript(table, key, ast.Load()))
        case ast.Call(ast.Attribute(entry, method), []) if method in _WINDOW_METHODS:
            return ast.unparse(entry)
        case ast.BoolOp(ast.Or(), [entry, ast.Constant() | ast.List([])]):
            return _describe_entry(entry)
        case _:
            return ast.unparse(read)


def _find_field(target: ast.expr) -> object:
    match target:
        case ast.Attribute(ast.Name(), field) | ast.Subscript(ast.Name(), ast.Constant(field)):
            return field
        case _:
            return None
