"""Finds the line of the application that has called onceflow."""

from __future__ import annotations

import ast
import inspect
import linecache
import sysconfig
from collections.abc import Mapping
from types import CodeType
from typing import Final, NamedTuple

_FRAMEWORKS: Final = frozenset({"onceflow", "faust", "mode"})
_STANDARD_LIBRARY: Final = (sysconfig.get_path("stdlib"), "<frozen")
_INSTALLED: Final = (sysconfig.get_path("purelib"), sysconfig.get_path("platlib"))


class SourceLine(NamedTuple):
    """A line in one of the application's files."""

    file: str
    number: int

    def __str__(self) -> str:
        return f"{self.file}:{self.number}"

    def is_in(self, node: ast.stmt | ast.expr) -> bool:
        return node.lineno <= self.number <= (node.end_lineno or 0)


def list_function_nodes(line: SourceLine) -> list[ast.AST]:
    """Return the syntax nodes of the innermost function around ``line``, if its source is known."""
    try:
        module = ast.parse("".join(linecache.getlines(line.file)))
    except SyntaxError:
        return []  # The file has changed since it was imported.
    functions = [
        each
        for each in ast.walk(module)
        if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef) and line.is_in(each)
    ]
    return [*ast.walk(functions[-1])] if functions else []


def is_installed(code: CodeType) -> bool:
    """Return whether code belongs to an installed package."""
    return code.co_filename.startswith(_INSTALLED)


def is_application_code(code: CodeType, namespace: Mapping[str, object]) -> bool:
    """Return whether code with these globals is outside onceflow, Faust and Python's library."""
    is_standard = code.co_filename.startswith(_STANDARD_LIBRARY) and not is_installed(code)
    return not is_standard and str(namespace.get("__name__")).partition(".")[0] not in _FRAMEWORKS


def find_calling_line() -> SourceLine | None:
    """Return the innermost line of the application on the stack of the current task."""
    frame = inspect.currentframe()
    while frame is not None:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package == "asyncio":
            break  # The outer frames have only started the event loop.
        if is_application_code(frame.f_code, frame.f_globals):
            return SourceLine(frame.f_code.co_filename, frame.f_lineno)
        frame = frame.f_back
    return None
