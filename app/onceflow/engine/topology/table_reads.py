"""Finds the tables that a callback only reads, so that they need not wait for its results.

Only ``key in table``, ``table.get(key)`` and ``table[key]`` count as reads. Code that gets hold of
a table in any other way, or whose source is unknown, may write it.
"""

from __future__ import annotations

import ast
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from types import CodeType
from typing import Any

from faust.types.tables import WindowWrapperT

from onceflow.engine.topology.code_hints import ITEMS_MAX, CodeSearch
from onceflow.observe.source_lines import SourceLine, list_function_nodes


def find_tables_only_read(function: Any, tables: Collection[Any]) -> frozenset[str]:
    """Return the names of the ``tables`` that a function, and the code that it names, only read."""
    search = _WriteSearch(function, tables)
    written = {id(each) for each in search.run()}
    return frozenset(each.name for each in tables if id(each) in search.read - written)


class _WriteSearch(CodeSearch):
    """A search that does not follow reads. ``read`` has the ids of their tables."""

    def __init__(self, function: Any, tables: Collection[Any]) -> None:
        super().__init__(function, tables)
        self.read: set[int] = set()

    def _load(self, code: CodeType, scope: Mapping[str, Any], path: Sequence[str]) -> Any:
        found = super()._load(code, scope, path)
        cls: type[Any] = type(found)  # isinstance() would evaluate lazy proxies
        table = found.table if issubclass(cls, WindowWrapperT) else found
        for read in _find_paths_only_read(code) if id(table) in self._tables else ():
            if read == path[: len(read)] and super()._load(code, scope, read) is found:
                self.read.add(id(table))
                return None
        return found


@lru_cache(maxsize=ITEMS_MAX)
def _find_paths_only_read(code: CodeType) -> list[list[str]]:
    """Return the dotted names that the function of ``code`` uses in no other way than to read."""
    last_line = max([line or 0 for *_, line in code.co_lines()], default=0)
    nodes = list_function_nodes(SourceLine(code.co_filename, last_line))
    if not nodes or getattr(nodes[0], "name", "") not in code.co_qualname.split("."):
        return []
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
