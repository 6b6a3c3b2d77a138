"""Finds the plain objects that a call may change, and the variables that may share an object.

A plain object is anything but a table or a topic, such as a record's value. An agent may change it
within a statement that shadow mode discards, and then write a computed table from it.
"""

from __future__ import annotations

import ast
import builtins
import inspect
import sys
import textwrap
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from datetime import datetime
from typing import Any, Final

from onceflow.decisions.dataflow import find_transitive_closure
from onceflow.engine.topology.agent_inspection import get_function_scope
from onceflow.engine.upgrade.nested_functions import find_variables

CHANGING_BUILTINS: Final = frozenset({"delattr", "filter", "map", "next", "setattr"})
"""The built-in callables that may change an argument, or call it."""

_CHANGING_MODULES: Final = frozenset(
    {"bisect", "functools", "heapq", "itertools", "operator", "random"}
)
"""The modules of the standard library with such functions."""

_READING_METHODS: Final = frozenset(
    {name for each in (str, bytes, int, float, datetime, Mapping) for name in dir(each)}
    | {"_asdict", "asdict", "copy", "dumps", "model_dump", "model_dump_json", "quantize"}
) - {"__setattr__", "__delattr__"}
"""The names of methods that by convention change neither their object nor an argument."""

_CONTAINER_METHODS: Final = frozenset(
    {name for each in (list, dict, set, deque) for name in dir(each)} - _READING_METHODS
    | {"replace", "split"}  # Classes other than str often change in these.
)
"""The names of methods that by convention change only their object."""

_CONTAINER_DISPLAYS: Final = (ast.Dict, ast.List, ast.Set, ast.DictComp, ast.ListComp, ast.SetComp)


def find_object_names(node: ast.AST) -> set[str]:
    """Return the variables whose objects, or parts of them, an expression's value may contain."""
    parts: list[ast.AST]
    match node:
        case ast.Name(name):
            return {name}
        case ast.Subscript(value):
            parts = [value]
        case ast.IfExp(_, body, orelse):
            parts = [body, orelse]
        case ast.BinOp(left, _, right):  # A plain operand is mostly a number.
            parts = [e for e in (left, right) if isinstance(e, ast.List | ast.Tuple | ast.Dict)]
        case ast.Call(ast.Name("abs" | "float" | "int" | "len" | "round" | "str")):
            parts = []
        case ast.Call(ast.Attribute(value, "get" | "pop" | "setdefault"), [_, *default]):
            parts = [value, *default]
        case ast.JoinedStr() | ast.Compare() | ast.UnaryOp():
            parts = []
        case _:
            parts = [*ast.iter_child_nodes(node)]
    return set[str]().union(*map(find_object_names, parts))


class PlainObjects:
    """The plain objects of one function. ``outer`` has the values of its non-local variables."""

    def __init__(
        self, tree: ast.AST, outer: Mapping[str, Any], verdicts: dict[Any, bool] | None = None
    ) -> None:
        self._outer = outer
        self._verdicts = {} if verdicts is None else verdicts
        self._origins: dict[str, set[str]] = {}
        self._aliases = set[str]()
        """The variables that may hold an object which they have not created."""
        created = {
            (each.targets[0], each.value)
            for each in ast.walk(tree)
            if isinstance(each, ast.Assign) and isinstance(each.value, _CONTAINER_DISPLAYS)
        }
        for target, value in iter_assignments(tree):
            for each in ast.walk(target):
                if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store):
                    self._origins.setdefault(each.id, set()).update(find_object_names(value))
                    if (each, value) not in created:
                        self._aliases.add(each.id)

    def find_changed_names(self, node: ast.AST) -> set[str]:
        """Return the variables whose objects a node itself may change, also under another name."""
        match node:
            case ast.Attribute(value, ctx=context) | ast.Subscript(value, ctx=context):
                return set() if isinstance(context, ast.Load) else self._find_holders(value)
            case ast.AugAssign(ast.Name() as target, _, ast.List() | ast.Set() | ast.Dict()):
                return self._find_holders(target)
            case ast.Call(ast.Attribute(value, name) as method, arguments) if (
                name in _CONTAINER_METHODS
                and (self._resolve(method) is None or isinstance(self._resolve(value), Collection))
            ):
                is_read = name in _READING_METHODS and not any(map(find_object_names, arguments))
                return set() if is_read else self._find_holders(value)
            case ast.Call(function) if self._may_change_arguments(function):
                return self._find_sharing_names(*ast.iter_child_nodes(node))
            case _:
                return set()

    def _find_holders(self, node: ast.expr) -> set[str]:
        """Return the variables that see a change of this very object, and not of its parts."""
        if isinstance(node, ast.Name) and node.id not in self._aliases:
            return {node.id}
        return self._find_sharing_names(node)

    def _find_sharing_names(self, *nodes: ast.AST) -> set[str]:
        names = set[str]().union(*map(find_object_names, nodes))
        return find_transitive_closure(names, self._origins)

    def _may_change_arguments(self, node: ast.expr) -> bool:
        """Return whether a callable may change its arguments, or the object that it belongs to."""
        function = self._resolve(node)
        function = getattr(function, "__func__", function)
        module = str(getattr(function, "__module__", "")).partition(".")[0].lstrip("_")
        if module == "builtins":
            return function.__name__ in CHANGING_BUILTINS
        if module in sys.stdlib_module_names:
            return module in _CHANGING_MODULES
        if inspect.isclass(function) or (isinstance(node, ast.Name) and node.id == "cls"):
            return False
        if isinstance(node, ast.Attribute) and not inspect.isfunction(function):
            return node.attr not in _READING_METHODS
        if not inspect.isfunction(function):
            return True
        if function not in self._verdicts:
            self._verdicts[function] = True  # This also ends a recursion.
            self._verdicts[function] = self._may_change_parameters(function)
        return self._verdicts[function]

    def _resolve(self, node: ast.expr) -> Any:
        """Return the object that a dotted name stands for, or None if that is unknown."""
        match node:
            case ast.Name(name):
                return self._outer.get(name)
            case ast.Attribute(value, name) if (owner := self._resolve(value)) is not None:
                return inspect.getattr_static(owner, name, None)
            case _:
                return None

    def _may_change_parameters(self, function: Any) -> bool:
        if (tree := parse_function(function)) is None:
            return True
        own = find_variables(function.__code__).own
        scope = {**vars(builtins), **get_function_scope(function)}
        objects = PlainObjects(tree, {n: scope[n] for n in scope.keys() - own}, self._verdicts)
        parameters = {each.arg for each in ast.walk(tree) if isinstance(each, ast.arg)}
        return any(objects.find_changed_names(each) & parameters for each in ast.walk(tree))


def parse_function(function: Any) -> ast.Module | None:
    """Return a function's syntax tree, or None if it is a wrapper or has no source."""
    if not inspect.isfunction(function) or inspect.unwrap(function) is not function:
        return None
    try:
        return ast.parse(textwrap.dedent(inspect.getsource(function)))
    except OSError, SyntaxError, TypeError:
        return None


def iter_assignments(tree: ast.AST) -> Iterator[tuple[ast.expr, ast.expr]]:
    """Yield the target of each assignment, loop and ``with``, and what supplies its value."""
    for node in ast.walk(tree):
        match node:
            case ast.Assign(targets, value):
                yield from ((each, value) for each in targets)
            case (
                ast.AnnAssign(target, value=ast.expr() as value)
                | ast.NamedExpr(target, value)
                | ast.For(target, value)
                | ast.comprehension(target, value)
                | ast.withitem(value, ast.expr() as target)
            ):
                yield target, value
            case _:
                pass
