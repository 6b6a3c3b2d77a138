"""Describes the functions that a program passes to its declarations, without calling them.

A fingerprint is a checksum of syntax trees, not of bytecode. So it does not depend on the process,
on paths, on the version of Python, or on layout, comments, docstrings and annotations.
"""

from __future__ import annotations

import ast
import dis
import inspect
import linecache
from collections.abc import Iterable, Iterator
from functools import cached_property, lru_cache, partial
from operator import attrgetter, itemgetter
from types import CodeType, FunctionType, MethodType
from typing import Any, Final, cast
from zlib import crc32

from faust.types.models import FieldDescriptorT

from onceflow.decisions.upgrade.table_manifest import Locator, Selection

type _Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda

_FUNCTIONS_MAX: Final = 500
"""How many of the functions that a function calls are part of its fingerprint."""

_FILES_CACHED_MAX: Final = 8

_IGNORED_FIELDS: Final = frozenset(
    {"annotation", "returns", "type_comment", "type_params", "ctx", "kind", "simple"}
)
_PREAMBLE: Final = frozenset({"RESUME", "NOP", "COPY_FREE_VARS"})


def describe_locator(locator: Any) -> Locator:
    """Describe an argument that is a field, a field's name, or a function of a value."""
    if isinstance(locator, FieldDescriptorT):
        return Locator(".".join(cast("Any", locator)._parents_path()))  # noqa: SLF001 - Faust has no other way
    if isinstance(locator, itemgetter | attrgetter):
        return Locator(", ".join(map(str, cast("Any", locator).__reduce__()[1])), is_function=True)
    if isinstance(locator, FunctionType):
        locator = locator.__code__
    if isinstance(locator, CodeType):
        return Locator(_find_returned_field(locator), is_function=True)
    return Locator(locator) if isinstance(locator, str) else Locator(is_function=True)


def _find_returned_field(code: CodeType) -> str:
    """Return the dotted path of a field, if returning it is all that a function does."""
    first, *steps = (each for each in dis.get_instructions(code) if each.opname not in _PREAMBLE)
    if "LOAD_FAST" not in first.opname or first.argval != code.co_varnames[0]:
        return ""
    names = list[str]()
    while len(steps) > 1:
        step = steps.pop(0)
        is_key = step.opname == "LOAD_CONST" and steps.pop(0).argrepr == "[]"
        if not (is_key or step.opname == "LOAD_ATTR") or not isinstance(step.argval, str):
            return ""
        names.append(step.argval)
    return ".".join(names)


def describe_selection(function: Any) -> Selection:
    """Describe a ``select=`` function, such as ``has_type(b"order")``, with its constants."""
    values = [*_iter_arguments(function)]
    for each in _list_functions(function):
        values += [*(each.__defaults__ or ()), *(each.__kwdefaults__ or {}).values()]
        values += [value for _, value in _iter_variables(each)]
    texts = filter(None, map(_format_constant, values))
    return Selection(compute_fingerprint(function), _compute_checksum(texts))


def compute_fingerprint(function: Any) -> str:
    """Return a checksum of a function and of those in its package that it names.

    Return "" if its source code is not available.
    """
    own, *called = [_hash_source(each.__code__) for each in _list_functions(function)] or [""]
    return own and _compute_checksum([own, *sorted(called)])


def _compute_checksum(texts: Iterable[str]) -> str:
    return f"{crc32(' '.join(texts).encode(errors='backslashreplace')):08x}"


def _unwrap(function: Any) -> Any:
    while isinstance(function, partial | MethodType):
        function = function.func if isinstance(function, partial) else function.__func__
    if callable(function) and not inspect.isroutine(function) and not isinstance(function, type):
        function = type(function).__call__
    return inspect.unwrap(function) if isinstance(function, FunctionType) else function


def _iter_arguments(function: Any) -> Iterator[Any]:
    """Yield the values that a ``partial``, a method or a callable object has bound."""
    while isinstance(function, partial):
        yield from (*function.args, *[value for _, value in sorted(function.keywords.items())])
        function = function.func
    owner = function.__self__ if isinstance(function, MethodType) else function
    if not isinstance(owner, FunctionType | type):
        names = _list_used_names(function, type(owner))
        values = [each for name, each in getattr(owner, "__dict__", {}).items() if name in names]
        # Numbers are left out, as they may be counters.
        yield from (each for each in values if not isinstance(each, int))


def _list_used_names(method: Any, owner: type) -> set[str]:
    """Return the names in a method, and in the methods and properties of ``owner`` that it names.

    Other attributes, such as a host name or a release, may differ between starts.
    """
    names = set[str]()
    pending: list[Any] = [_unwrap(method)]
    for each in pending:
        if isinstance(each, CodeType):
            members = [inspect.getattr_static(owner, e, None) for e in {*each.co_names} - names]
            pending += [*members, *each.co_consts]
            names.update(each.co_names)
        elif isinstance(each, FunctionType):
            pending += [each.__code__, getattr(each, "__wrapped__", None)]
        elif isinstance(each, property | cached_property):
            pending.append(each.fget if isinstance(each, property) else each.func)
    return names


def _list_functions(function: Any) -> list[FunctionType]:
    if not isinstance(root := _unwrap(function), FunctionType):
        return []
    found = [root]
    for each in found:
        for _, value in _iter_variables(each):
            is_own = isinstance(value, FunctionType) and _get_package(value) == _get_package(root)
            if is_own and value not in found and len(found) < _FUNCTIONS_MAX:
                found.append(value)
    return found


def _get_package(function: FunctionType) -> str:
    return str(function.__module__).partition(".")[0]


def _iter_variables(function: FunctionType) -> Iterator[tuple[str, Any]]:
    """Yield the global and enclosing variables that a function names, sorted by name."""
    scope = function.__globals__
    found = {name: scope[name] for name in _list_globals(function.__code__) if name in scope}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            found[name] = cell.cell_contents
        except ValueError:  # The variable has no value yet.
            found.pop(name, None)
    return iter(sorted(found.items()))


@lru_cache(maxsize=_FUNCTIONS_MAX)
def _list_globals(code: CodeType) -> frozenset[str]:
    names = {each.argval for each in dis.get_instructions(code) if each.opname == "LOAD_GLOBAL"}
    nested = (each for each in code.co_consts if isinstance(each, CodeType))
    return frozenset(names.union(*map(_list_globals, nested)))


def _format_constant(value: Any) -> str:
    """Return the same text in every process for a simple value; "" for any other."""
    if isinstance(value, set | frozenset | tuple | list):
        return ",".join(sorted(map(_format_constant, cast("Iterable[Any]", value))))
    return repr(value) if isinstance(value, str | bytes | int) else ""


@lru_cache(maxsize=_FUNCTIONS_MAX)
def _hash_source(code: CodeType) -> str:
    linecache.checkcache(code.co_filename)
    source = "".join(linecache.getlines(code.co_filename))
    found = [
        node
        for node in _list_definitions(source).get(code.co_firstlineno, ())
        if getattr(node, "name", "<lambda>") == code.co_name
    ]
    if not found:
        return ""
    node = max(found, key=partial(_count_instructions_within, code))
    return _compute_checksum(_iter_tokens([node.args, node.body]))


@lru_cache(maxsize=_FILES_CACHED_MAX)
def _list_definitions(source: str) -> dict[int, list[_Definition]]:
    """Map line numbers to the functions that begin there, from the outside in."""
    found: dict[int, list[_Definition]] = {}
    try:
        tree = ast.parse(source)
    except SyntaxError, ValueError:  # The file has been overwritten since its import.
        return found
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            first = [*getattr(node, "decorator_list", ()), node][0]
            found.setdefault(first.lineno, []).append(node)
    return found


def _count_instructions_within(code: CodeType, node: _Definition) -> tuple[int, int]:
    """Rank the lambdas of one line by how well they fit ``code``. An inner one wins a tie."""
    body = node.body if isinstance(node, ast.Lambda) else node
    start = body.lineno, body.col_offset
    end = body.end_lineno or 0, body.end_col_offset or 0
    count = sum(
        start <= (line or 0, column or 0) and (last or 0, last_column or 0) <= end
        for line, last, column, last_column in code.co_positions()
    )
    return count, node.col_offset


def _iter_tokens(node: object) -> Iterator[str]:
    """Serialize a tree. Empty fields are left out, because new versions of Python add some."""
    match node:
        case ast.Expr(ast.Constant()):  # A docstring.
            pass
        case ast.Constant(value):
            yield ascii(value)
        case ast.AST():
            yield f"{type(node).__name__}("
            for name, value in sorted(ast.iter_fields(node), key=itemgetter(0)):
                if value and name not in _IGNORED_FIELDS:
                    yield from (name, *_iter_tokens(value))
            yield ")"
        case list():
            for each in cast("list[object]", node):
                yield from _iter_tokens(each)
        case _:
            yield str(node)
