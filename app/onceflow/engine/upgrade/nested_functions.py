"""Describes the scopes within an agent's function, so that its names can be followed as in one."""

from __future__ import annotations

import ast
import dis
from collections.abc import Collection, Iterator
from types import CodeType
from typing import NamedTuple

Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef


class Variables(NamedTuple):
    """The variables of a function and of all code within it.

    Fields:
        own: Those that are local in some scope.
        outer: Those that some scope takes from the module, or from around the function.
        shared: Those that are local in one scope, and used in a scope within it.
    """

    own: set[str]
    outer: set[str]
    shared: set[str]


def find_variables(code: CodeType) -> Variables:
    found = Variables(set(), {*code.co_freevars}, set())
    pending = [code]
    while pending:
        scope = pending.pop()
        found.own.update(scope.co_varnames, scope.co_cellvars)
        found.shared.update(scope.co_cellvars)
        found.outer.update(
            each.argval
            for each in dis.get_instructions(scope)
            if "_GLOBAL" in each.opname or each.opname == "LOAD_NAME"
        )
        pending += [each for each in scope.co_consts if isinstance(each, CodeType)]
    return found


class NestedFunctions:
    """The functions and classes that an agent defines.

    Attributes:
        opaque: Those whose results or callers are unknown: classes, generators, decorated
            functions, and functions that are used in any other way than a call.
    """

    def __init__(self, tree: ast.Module) -> None:
        nodes = [*ast.walk(tree.body[0])][1:]
        self.definitions = [each for each in nodes if isinstance(each, Definition)]
        self._calls = [each for each in nodes if isinstance(each, ast.Call)]
        callees = {each.func for each in self._calls}
        passed = {e.id for e in nodes if isinstance(e, ast.Name) and e not in callees}
        self.opaque = {
            each
            for each in self.definitions
            if isinstance(each, ast.ClassDef)
            or each.decorator_list
            or each.name in passed
            or any(isinstance(node, ast.Yield | ast.YieldFrom) for node in ast.walk(each))
        }

    def rename_parameters(self, excluded: Collection[str]) -> None:
        """Give each parameter a name of its own, unless its name is in ``excluded``."""
        for each in self.definitions:
            nodes = [node for statement in each.body for node in ast.walk(statement)]
            uses = [node for node in nodes if isinstance(node, ast.Name)]
            for parameter in _list_parameters(each):
                if (name := parameter.arg) not in excluded:
                    parameter.arg = f"{name} {parameter.lineno}:{parameter.col_offset}"
                    for use in (e for e in uses if e.id == name):
                        use.id = parameter.arg

    def find_parameters(self) -> set[str]:
        return {each.arg for e in self.definitions for each in _list_parameters(e)}

    def find_changing_names(self, pure_functions: Collection[str]) -> set[str]:
        """Return the names of those that may do more than compute a value."""
        return {
            each.name
            for each in self.definitions
            if each in self.opaque or any(_may_change(e, pure_functions) for e in ast.walk(each))
        }

    def iter_bindings(self) -> Iterator[tuple[set[str], ast.AST]]:
        """Yield the names of functions and parameters, with code that may supply their values."""
        for each in self.definitions:
            yield {each.name}, each
            if not isinstance(each, ast.ClassDef):
                parameters = {e.arg for e in _list_parameters(each)}
                yield parameters, each.args
                for call in self._calls:
                    if isinstance(call.func, ast.Name) and call.func.id == each.name:
                        yield from ((parameters, e) for e in [*call.args, *call.keywords])


def _list_parameters(definition: Definition) -> list[ast.arg]:
    if isinstance(definition, ast.ClassDef):
        return []
    return [each for each in ast.iter_child_nodes(definition.args) if isinstance(each, ast.arg)]


def _may_change(node: ast.AST, pure_functions: Collection[str]) -> bool:
    match node:
        case ast.Call(ast.Name(name)):
            return name not in pure_functions
        case ast.Attribute(ctx=context) | ast.Subscript(ctx=context):
            return not isinstance(context, ast.Load)
        case ast.FunctionDef() | ast.Assign() | ast.If() | ast.Return() | ast.Expr():
            return False
        case _:
            return isinstance(node, ast.stmt | ast.Call)
