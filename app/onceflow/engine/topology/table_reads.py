"""Finds the tables that the source of a function only reads, and those that it plainly writes.

Only ``key in table``, ``table.get(key)`` and ``table[key]`` count as reads. Assignments, ``del``
and methods such as ``pop`` count as writes. Code that gets hold of a table in any other way, or
whose source is unknown, may do either. A value that was read may still be changed in place.
"""

from __future__ import annotations

import ast
import builtins
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import lru_cache
from types import CodeType
from typing import Any, Final

from faust.types.tables import WindowWrapperT

from onceflow.engine.topology.code_hints import ITEMS_MAX, CodeSearch
from onceflow.observe.source_lines import SourceLine, list_function_nodes

_WRITING_METHODS: Final = frozenset(
    {"add", "append", "apply", "clear", "discard", "pop", "remove", "setdefault", "update"}
)

_READING_METHODS: Final = frozenset(
    {*dir(str), *dir(frozenset), "get", "items", "keys", "values", "value", "now", "current"}
)


def find_tables_only_read(function: Any, tables: Collection[Any]) -> frozenset[str]:
    """Return the names of the ``tables`` that a function, and the code that it names, only read."""
    return _find_tables_confined_to(_find_paths_only_read, function, tables)


def find_tables_unchanged(function: Any, tables: Collection[Any]) -> frozenset[str]:
    """Like `find_tables_only_read`, without the tables whose values may be changed in place."""
    return _find_tables_confined_to(_find_paths_unchanged, function, tables)


def _find_tables_confined_to(
    find_paths: Callable[[CodeType], list[list[str]]], function: Any, tables: Collection[Any]
) -> frozenset[str]:
    search = _UseSearch(function, tables, find_paths)
    written = {id(each) for each in search.run()}
    return frozenset(each.name for each in tables if id(each) in search.used - written)


def find_tables_written(function: Any, tables: Collection[Any]) -> frozenset[str]:
    """Return the names of the ``tables`` that a function, or code that it names, plainly writes."""
    search = _UseSearch(function, tables, _find_paths_written)
    search.run()
    return frozenset(each.name for each in tables if id(each) in search.used)


def list_global_tables_written(function: Any, tables: Collection[Any]) -> list[Any]:
    """Return the global ``tables`` that a function plainly writes."""
    replicated = [each for each in tables if getattr(each, "is_global", False)]
    written = find_tables_written(function, replicated) if replicated else ()
    return [each for each in replicated if each.name in written]


class _UseSearch(CodeSearch):
    """A search that ends at the names of ``find_paths``. ``used`` has the ids of their tables."""

    def __init__(
        self,
        function: Any,
        tables: Collection[Any],
        find_paths: Callable[[CodeType], list[list[str]]],
    ) -> None:
        super().__init__(function, tables)
        self._find_paths = find_paths
        self.used: set[int] = set()

    def _load(self, code: CodeType, scope: Mapping[str, Any], path: Sequence[str]) -> Any:
        found = super()._load(code, scope, path)
        cls: type[Any] = type(found)  # isinstance() would evaluate lazy proxies
        table = found.table if issubclass(cls, WindowWrapperT) else found
        for name in self._find_paths(code) if id(table) in self._tables else ():
            if name == path[: len(name)] and super()._load(code, scope, name) is found:
                self.used.add(id(table))
                return None
        return found


def _list_nodes(code: CodeType) -> list[ast.AST]:
    """Return the syntax nodes of the function of ``code``; none if its source is unknown."""
    last_line = max([line or 0 for *_, line in code.co_lines()], default=0)
    nodes = list_function_nodes(SourceLine(code.co_filename, last_line))
    return nodes if nodes and getattr(nodes[0], "name", "") in code.co_qualname.split(".") else []


@lru_cache(maxsize=ITEMS_MAX)
def _find_paths_only_read(code: CodeType) -> list[list[str]]:
    """Return the dotted names that the function of ``code`` uses in no other way than to read."""
    nodes = _list_nodes(code)
    read = {each for node in nodes for each in _list_read_operands(node)}
    uses = [e for e in nodes if isinstance(e, ast.Name | ast.Attribute) and e not in read]
    paths = {*map(ast.unparse, read)}.difference(map(ast.unparse, uses))
    return [each.split(".") for each in sorted(paths)]


def _list_read_operands(node: ast.AST) -> list[ast.expr]:
    match node:
        case ast.Subscript(table, _, ast.Load()) | ast.Call(ast.Attribute(table, "get")):
            return [table]
        case ast.Compare(_, [ast.In() | ast.NotIn()], operands):
            return operands
        case _:
            return []


@lru_cache(maxsize=ITEMS_MAX)
def _find_paths_unchanged(code: CodeType) -> list[list[str]]:
    """Follow each object that the code may change back through the variables to its origins."""
    nodes = _list_nodes(code)
    origins = defaultdict[str, list[ast.expr]](list)
    for target, value in filter(None, map(_find_binding, nodes)):
        for each in ast.walk(target):
            if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store):
                origins[each.id].append(value)
    changed = [each for node in nodes for each in _list_changed_operands(node)]
    paths = set[str]()
    for each in (node for operand in changed for node in ast.walk(operand)):
        paths.update(map(ast.unparse, _list_read_operands(each)))
        if isinstance(each, ast.Name):
            changed += origins.pop(each.id, ())
    return [each for each in _find_paths_only_read(code) if ".".join(each) not in paths]


def _find_binding(node: ast.AST) -> tuple[ast.expr, ast.expr] | None:
    match node:
        case ast.Assign(targets, value):
            return ast.Tuple(targets), value
        case ast.AnnAssign(target, _, ast.expr() as value) | ast.NamedExpr(target, value):
            return target, value
        case ast.For(target, value) | ast.comprehension(target, value):
            return target, value
        case _:
            return None


def _list_changed_operands(node: ast.AST) -> list[ast.expr]:
    """Return the objects that a node assigns to, or passes to code that may change them."""
    match node:
        case ast.Subscript(operand, _, ctx) | ast.Attribute(operand, _, ctx):
            return [] if isinstance(ctx, ast.Load) else [operand]
        case ast.AugAssign(ast.Name() as variable):
            return [variable]
        case ast.Call(ast.Name(name)) if name != "setattr" and hasattr(builtins, name):
            return []
        case ast.Call(ast.Attribute(_, method)) if method == "send" or method in _READING_METHODS:
            return []
        case ast.Call(function, arguments, keywords):
            return [function, *arguments, *(each.value for each in keywords)]
        case _:
            return []


@lru_cache(maxsize=ITEMS_MAX)
def _find_paths_written(code: CodeType) -> list[list[str]]:
    """Return the dotted names whose items the function of ``code`` changes."""
    written = filter(None, map(_find_written_operand, _list_nodes(code)))
    return [ast.unparse(each).partition("[")[0].split(".") for each in written]


def _find_written_operand(node: ast.AST) -> ast.expr | None:
    match node:
        case ast.Subscript(operand, _, ast.Store() | ast.Del()):
            return operand
        case ast.Call(ast.Attribute(operand, method)) if method in _WRITING_METHODS:
            return operand
        case _:
            return None
