"""Finds which topics, tables and agents the code of an agent or a callback uses.

`mentioned_by` reads the bytecode of the agent's function, of nested functions, and of the functions
that these use from the same top-level package. It never runs them. `connections_of` adds what Faust
knows: what the agent reads, and where its yields go. Topics that a send names by a string, or that
are reached through attributes of anything but a module, are not found.

That is enough to show an application. `reached_by` must not miss anything: if code could get at a
table in any other way, the answer is "not known".
"""

from __future__ import annotations

import ast
import dis
import gc
import inspect
import re
import sys
import textwrap
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from datetime import date, time, timedelta, tzinfo
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import chain
from logging import Logger
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple, cast
from uuid import UUID

from faust.types import AgentT, AppT, ModelT, TopicT
from faust.types.models import FieldDescriptorT
from faust.types.tables import WindowWrapperT

_FUNCTIONS_MAX = 500
"""Most functions to read for one agent; more would be a library."""

_LOADS_OF_NAMES = frozenset(
    {"LOAD_GLOBAL", "LOAD_NAME", "LOAD_DEREF", "LOAD_CLASSDEREF", "LOAD_FROM_DICT_OR_DEREF"}
)
_LOADS_OF_ATTRIBUTES = frozenset({"LOAD_ATTR", "LOAD_METHOD"})
"""Instructions of all Python versions since 3.11."""
_DERIVING = frozenset({"group_by", "through"})


_PARTS_MAX: Final = 2_000
"""Most functions, classes and values that are looked at for one function."""

_VALUES_MAX: Final = 100_000
"""Most members of a collection that are looked at, which takes some hundredths of a second: a
program may have a cache of millions."""

_COLLECTIONS = (dict, list, tuple, set, frozenset)

_PLAIN = (
    *(str, bytes, int, float, complex, Decimal, date, time, timedelta, tzinfo, UUID, Enum),
    *(type(None), Logger, re.Pattern, BuiltinFunctionType, ModuleType, FieldDescriptorT),
)
"""Classes of values that lead to nothing else. What code loads from a module is inspected by
itself."""

_LIBRARIES: Final = sys.stdlib_module_names | {
    *("faust", "mode", "orjson", "msgspec", "pydantic", "attr"),
    *("numpy", "pyarrow", "polars", "pandas", "duckdb"),
}
"""Top-level packages that use no application's objects."""

_LEADING: Final = frozenset(
    {"app", "tables", "forward", "channel", "current_event", "current_agent"}
    | {"eval", "exec", "globals", "vars", "locals", "__import__", "import_module"}
)
"""Names by which code gets at everything that the application has."""


class Grouping(NamedTuple):
    """A ``group_by`` with an internal topic, whose name contains ``name``."""

    name: str
    partitions: int | None


@dataclass(slots=True)
class Mentioned:
    """The objects that the code of an agent uses.

    Attributes:
        objects: values of the names in the code, each once.
        groupings: calls of ``group_by`` whose topic name is known.
        has_unknown_groups: whether there are other calls of ``group_by``.
        has_derived_streams: whether the code calls ``group_by`` or ``through``.
        may_feed_others: whether these may write to a topic that other agents read.
    """

    objects: list[Any] = field(default_factory=list[Any])
    groupings: list[Grouping] = field(default_factory=list[Grouping])
    has_unknown_groups: bool = False
    has_derived_streams: bool = False
    may_feed_others: bool = False


def mentioned_by(function: Callable[..., Any]) -> Mentioned:
    """Return the objects that a function uses, directly or through functions of its package."""
    found = Mentioned()
    root = inspect.unwrap(function)
    if not isinstance(root, FunctionType):
        return found
    package = root.__module__.partition(".")[0]
    waiting, seen = [root], {id(root)}
    while waiting and len(seen) < _FUNCTIONS_MAX:
        looked_into = waiting.pop(0)
        codes = list(codes_of(looked_into.__code__))
        known = scope_of(looked_into)
        if any("group_by" in code.co_names for code in codes):
            _read_groupings(looked_into, known, found)
        if any(not _DERIVING.isdisjoint(code.co_names) for code in codes):
            found.has_derived_streams = True
        if any("through" in code.co_names for code in codes):
            found.may_feed_others = True
        for value in chain.from_iterable(values_of(code, known) for code in codes):
            if id(value) in seen:
                continue
            seen.add(id(value))
            is_function = isinstance(value, FunctionType)
            if is_function and value.__module__.partition(".")[0] == package:
                waiting.append(value)
            elif not is_function:
                found.objects.append(value)
    return found


def codes_of(code: CodeType) -> Iterator[CodeType]:
    """Yield the code and that of all nested functions."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from codes_of(constant)


def values_of(code: CodeType, known: dict[str, Any]) -> Iterator[Any]:
    """Yield the values of names and of module attributes that the code loads.

    Other attributes are skipped, because they may be named like an agent: ``add`` of a set, say.
    Those of libraries' modules belong to the libraries.
    """
    for name, *attributes in _bytecode_of(code).loads:
        value = known.get(name)
        while value is not None:
            yield value
            is_own = isinstance(value, ModuleType) and not _is_library(value.__name__)
            value = vars(value).get(attributes.pop(0)) if is_own and attributes else None


class _Bytecode(NamedTuple):
    """The dotted names that a code object loads, such as `["shop", "orders"]`, and its imports."""

    loads: list[list[str]]
    imports: list[str]


@lru_cache(maxsize=_PARTS_MAX)
def _bytecode_of(code: CodeType) -> _Bytecode:
    """Disassemble a code object. This is slow, and the same code is inspected for each table."""
    found, dotted = _Bytecode([], []), list[str]()
    for each in dis.get_instructions(code):
        if each.opname in _LOADS_OF_NAMES:
            found.loads.append(dotted := [each.argval])
        elif each.opname in _LOADS_OF_ATTRIBUTES:
            dotted.append(each.argval)
        elif each.opname != "EXTENDED_ARG":  # which is a part of the next instruction
            dotted = []
        if each.opname == "IMPORT_NAME":
            found.imports.append(each.argval)
    return found


def scope_of(function: FunctionType) -> dict[str, Any]:
    """Return the globals and closure variables of a function; empty cells are left out."""
    known: dict[str, Any] = dict(function.__globals__)
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            known[name] = cell.cell_contents
        except ValueError:
            known.pop(name, None)
    return known


def _read_groupings(function: FunctionType, known: dict[str, Any], found: Mentioned) -> None:
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(function)))
    except (OSError, SyntaxError):
        # There is no source, as in an interactive shell.
        found.has_unknown_groups = found.may_feed_others = True
        return
    for node in ast.walk(tree):
        if (
            isinstance(node, ast.Call)
            and isinstance(node.func, ast.Attribute)
            and node.func.attr == "group_by"
        ):
            _read_grouping(node, known, found)


def _read_grouping(call: ast.Call, known: dict[str, Any], found: Mentioned) -> None:
    keywords = {each.arg: each.value for each in call.keywords}
    # Keywords without a name are those of ``**options``.
    found.may_feed_others |= not keywords.keys().isdisjoint({"topic", None})
    if "topic" in keywords:
        # The user's own topic; it is among `objects`.
        return
    name = _constant(keywords.get("name"), known)
    if name is None and call.args:
        key = _constant(call.args[0], known)
        # A field of a record, as in Order.customer, has the name.
        name = cast("FieldDescriptorT", key).ident if hasattr(key, "ident") else None
    partitions = _constant(keywords.get("partitions"), known)
    if not isinstance(name, str) or ("partitions" in keywords and not isinstance(partitions, int)):
        found.has_unknown_groups = True
        return
    grouping = Grouping(name, partitions if isinstance(partitions, int) else None)
    if grouping not in found.groupings:
        found.groupings.append(grouping)


def _constant(node: ast.expr | None, known: dict[str, Any]) -> object:
    """Return the value of a constant, a name or an attribute; None for other expressions."""
    match node:
        case ast.Constant(value):
            return value
        case ast.Name(name):
            return known.get(name)
        case ast.Attribute(inner, attribute):
            return vars_of(_constant(inner, known)).get(attribute)
        case _:
            return None


def vars_of(value: object) -> dict[str, Any]:
    """Return the attributes of an object or a class by name, without calling descriptors."""
    if value is None:
        return {}
    found: dict[str, Any] = {}
    for each in reversed(type(value).__mro__ if not isinstance(value, type) else value.__mro__):
        found.update(vars(each))
    if not isinstance(value, type) and hasattr(value, "__dict__"):
        found.update(vars(value))
    return found


@dataclass(frozen=True, slots=True)
class Connections:
    """The topics and tables of one agent, each in the order of its code.

    ``sends`` has a topic that the agent reads only if it sends to itself.
    """

    reads: tuple[str, ...]
    sends: tuple[str, ...]
    tables: tuple[Any, ...]


def connections_of(agent: Any, sources: Iterable[Any]) -> Connections:
    """Return the topics of an agent, and the tables and aggregates (``sources``) that it uses."""
    known = {id(source) for source in sources}
    reads = topic_names(agent.channel)
    sends: list[str] = []
    tables: dict[int, Any] = {}
    for found in (*agent.mentioned.objects, *agent._sinks):  # noqa: SLF001 - Faust has no other way
        table = _unwrapped(found)
        if id(table) in known:
            tables[id(table)] = table
        elif isinstance(found, AgentT):
            sends += topic_names(found.channel)
        else:
            sends += [name for name in topic_names(found) if name not in reads]
    return Connections(tuple(reads), tuple(dict.fromkeys(sends)), tuple(tables.values()))


def tables_in(mentioned: Mentioned, tables: Iterable[Any]) -> list[Any]:
    """Return those of the ``tables`` that some code uses."""
    used = {id(_unwrapped(found)) for found in mentioned.objects}
    return [table for table in tables if id(table) in used]


def _unwrapped(found: Any) -> Any:
    """Return the table of a window wrapper, by which code names a windowed table."""
    return found.table if isinstance(found, WindowWrapperT) else found


def callback_sends(table: Any) -> tuple[str, ...]:
    """Return the topics that a table's ``on_window_close``, or ``on_due`` of timers, sends to."""
    sends: list[str] = []
    for found in table.mentioned.objects:
        sends += topic_names(found.channel if isinstance(found, AgentT) else found)
    return tuple(dict.fromkeys(sends))


def topic_names(channel: Any) -> list[str]:
    """Return the topics of a channel; none for a channel in memory or anything else."""
    return [str(name) for name in channel.topics] if isinstance(channel, TopicT) else []


def reached_by(function: Any, known: Iterable[Any]) -> list[Any] | None:
    """Return the tables, topics and agents that a function can reach; None if that is not known.

    Args:
        function: that of an agent or a callback.
        known: the tables and aggregates of the application.
    """
    tables = {id(each) for each in known}
    found: list[Any] = []
    waiting, seen = [function], dict[int, Any]()
    while waiting:
        value = waiting.pop()
        if id(value) in seen or isinstance(value, _PLAIN):
            continue
        seen[id(value)] = value
        if id(value) in tables or isinstance(value, (AgentT, TopicT)):
            found.append(value)
            continue
        inside = _inside(value)
        if inside is None or len(seen) > _PARTS_MAX:
            return None
        waiting += inside
    return found


def _inside(value: Any) -> list[Any] | None:
    """Return the values that a value refers to; None if they are not known."""
    if isinstance(value, FunctionType):
        return [] if _is_library(value.__module__) else _used(value)
    if isinstance(value, WindowWrapperT):
        return [value.table]
    if isinstance(value, type):
        return _of_class(value)
    is_too_large = isinstance(value, _COLLECTIONS) and len(value) > _VALUES_MAX
    if is_too_large or isinstance(value, AppT):
        return None
    return [type(value), *gc.get_referents(value)]


def _of_class(value: type) -> list[Any]:
    """Return the members that a class defines itself, and its bases."""
    if _is_library(value.__module__):
        return []
    is_model = issubclass(value, ModelT)  # its other attributes belong to Faust
    own = [
        each.__func__ if isinstance(each, (staticmethod, classmethod)) else each
        for name, each in vars(value).items()
        if isinstance(each, (FunctionType, staticmethod, classmethod))
        or not (is_model or name.startswith("__"))
    ]
    return [*own, *value.__bases__]


def _used(function: FunctionType) -> list[Any] | None:
    """Return the values that a function loads; None if it may get at more."""
    codes = list(codes_of(function.__code__))
    if any(not _LEADING.isdisjoint(code.co_names) or _imports(code) for code in codes):
        return None
    known = scope_of(function)
    loaded = [value for code in codes for value in values_of(code, known)]
    defaults = function.__defaults__ or (), (function.__kwdefaults__ or {}).values()
    return [*loaded, *chain(*defaults)]


def _imports(code: CodeType) -> bool:
    """Return whether code imports anything but libraries when it runs."""
    return not all(map(_is_library, _bytecode_of(code).imports))


def _is_library(module: str | None) -> bool:
    return (module or "").partition(".")[0] in _LIBRARIES
