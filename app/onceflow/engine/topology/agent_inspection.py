"""Finds which topics, tables and agents the code of an agent or a callback uses.

`find_objects_used_by` reads bytecode, and never runs it. It inspects the agent's function, its
nested functions, and the helper functions from the same top-level package. `find_agent_connections`
adds the agent's input topics and sinks, which Faust knows.

The result may be incomplete. It serves for display, and for what must exist before an agent runs:
the partition count of a new changelog, and the state of ``Stream.deduplicate``. Both are checked
again at run time.
"""

from __future__ import annotations

import ast
import dis
import inspect
import sys
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import chain, pairwise
from types import BuiltinMethodType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple, cast

from faust.types import AgentT, TopicT
from faust.types.models import FieldDescriptorT
from faust.types.tables import WindowWrapperT

from onceflow.decisions.upgrade.table_manifest import Locator
from onceflow.engine.topology.function_description import describe_locator
from onceflow.engine.topology.grouping_keys import (
    describe_grouping_key,
    describe_key_code,
    find_returned_names,
)

_FUNCTIONS_MAX = 500
"""The maximum number of functions and objects to inspect when searching an agent for topics.

If an agent seems to use more than this, the search has probably entered a library.
"""

_LOADS_OF_NAMES = frozenset({"LOAD_GLOBAL", "LOAD_NAME", "LOAD_DEREF", "LOAD_FROM_DICT_OR_DEREF"})
_DERIVING_METHODS = frozenset({"group_by", "through"})


_LIBRARIES: Final = sys.stdlib_module_names | {
    *("faust", "mode", "orjson", "msgspec", "pydantic", "attr"),
    *("numpy", "pyarrow", "polars", "pandas", "duckdb"),
}
"""The top-level packages to skip when searching an agent's code for tables and topics.

These libraries are assumed not to use the application's objects.
"""


class GroupByCall(NamedTuple):
    """A ``group_by`` call found in an agent's code.

    ``name`` becomes part of the name of the repartition topic.
    """

    name: str
    partitions: int | None


class DeduplicateCall(NamedTuple):
    """A ``deduplicate`` call found in an agent's code.

    Fields:
        name: The call's ``name=`` argument, or None.
        is_repartitioned: Whether the call repartitions the records by their deduplication ids.
        late: The call's ``late=`` argument. It is None if the argument is missing, or is known only
            at run time.
        key: Where the id comes from; None for the record key.
        options: Its other arguments that decide results, as far as they are known.
    """

    name: str | None
    is_repartitioned: bool
    late: object
    key: Locator | None
    options: Mapping[str, object]


@dataclass(slots=True)
class ObjectsUsedByCode:
    """The objects and stream operations that inspection has found in an agent's code.

    Attributes:
        objects: The objects that the code refers to by name, without duplicates.
        groupings: The ``group_by`` calls whose repartition topic could be determined from the code.
        grouping_keys: The key of each ``group_by`` call; see `describe_grouping_key`.
        grouping_arguments: For each such key, a function that evaluates it. It may raise anything.
        returned_names: See `TableUsage.returned`.
        has_unknown_groups: Whether the repartition topic of any ``group_by`` call could not be
            determined.
        may_skip_groups: Whether a ``group_by`` call is in a branch, which may not be taken.
        may_change_partitions: Whether the code calls ``group_by`` or ``through``.
        may_feed_others: Whether a ``group_by`` or ``through`` call may write to a topic that other
            agents read.
        deduplication: The first ``deduplicate`` call whose name and scope could be determined from
            the code, or None.
    """

    objects: list[Any] = field(default_factory=list[Any])
    groupings: list[GroupByCall] = field(default_factory=list[GroupByCall])
    grouping_keys: list[str] = field(default_factory=list[str])
    grouping_arguments: list[Callable[[], Any]] = field(default_factory=list[Callable[[], Any]])
    returned_names: set[str] = field(default_factory=set[str])
    has_unknown_groups: bool = False
    may_skip_groups: bool = False
    may_change_partitions: bool = False
    may_feed_others: bool = False
    deduplication: DeduplicateCall | None = None

    @property
    def has_derived_streams(self) -> bool:
        """Whether the agent routes its stream through an intermediate Kafka topic.

        ``group_by`` and ``through`` do that, and so does a ``deduplicate`` call that repartitions.
        """
        call = self.deduplication
        return self.may_change_partitions or (call is not None and call.is_repartitioned)


def find_objects_used_by(function: Callable[..., Any]) -> ObjectsUsedByCode:
    """Return the objects that a function uses, directly or through helper functions.

    Only helpers in the same top-level package are inspected.
    """
    found = ObjectsUsedByCode()
    root = inspect.unwrap(function)
    if not isinstance(root, FunctionType):
        return found
    package = root.__module__.partition(".")[0]
    waiting, seen = [root], {id(root)}
    while waiting and len(seen) < _FUNCTIONS_MAX:
        looked_into = waiting.pop(0)
        codes = list(iter_code_objects(looked_into.__code__))
        known = get_function_scope(looked_into)
        if any("group_by" in code.co_names for code in codes):
            _collect_group_by_calls(looked_into, known, found)
        if any(not _DERIVING_METHODS.isdisjoint(code.co_names) for code in codes):
            found.may_change_partitions = True
        found.deduplication = found.deduplication or find_deduplicate_call(looked_into)
        if any("through" in code.co_names for code in codes):
            found.may_feed_others = True
        for value in chain.from_iterable(iter_values_loaded_by_code(code, known) for code in codes):
            if id(value) in seen:
                continue
            seen.add(id(value))
            is_function = isinstance(value, FunctionType)
            if is_function and value.__module__.partition(".")[0] == package:
                waiting.append(value)
            elif not is_function:
                found.objects.append(value)
    return found


def find_objects_named_by(function: Callable[..., Any]) -> list[Any]:
    """Return the objects that a function names itself, unlike `find_objects_used_by`."""
    if not isinstance(root := inspect.unwrap(function), FunctionType):
        return []
    known = get_function_scope(root)
    codes = iter_code_objects(root.__code__)
    return [value for code in codes for value in iter_values_loaded_by_code(code, known)]


def iter_stream_methods(function: Any) -> Iterator[str]:
    """Yield the methods that a function calls on its stream; ``array.take()`` is none of them."""
    try:
        source, stream = inspect.getsource(function), [*inspect.signature(function).parameters][:1]
        tree = ast.parse(f"if True:\n{source}" if source[0].isspace() else source)
    except OSError, SyntaxError, TypeError:
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and ast.unparse(node).partition(".")[0] in stream:
            yield node.attr


def iter_code_objects(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object, followed by the code objects of all its nested functions."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from iter_code_objects(constant)


def iter_values_loaded_by_code(code: CodeType, known: dict[str, Any]) -> Iterator[Any]:
    """Yield the objects that ``code`` refers to by name, such as tables and helper functions.

    ``known`` maps variable names to their values. For a dotted name such as ``models.totals``,
    both the module and its attribute are yielded. Attributes of library modules, and of
    objects other than modules, are not followed.
    """
    for name, *attributes in scan_bytecode(code).loads:
        value = known.get(name)
        while value is not None:
            yield value
            # Follow only attributes of modules: in `seen.add(x)`, `add` must not be mistaken for an
            # agent with that name.
            is_own = isinstance(value, ModuleType) and not is_known_library_module(value.__name__)
            value = vars(value).get(attributes.pop(0)) if is_own and attributes else None


class BytecodeSummary(NamedTuple):
    """The names that a piece of bytecode loads, and the modules that it imports.

    Each loaded name is split at its dots: ``shop.orders`` becomes ``["shop", "orders"]``. A
    literal subscript counts as a part too, and ``local_loads`` start with a local variable.
    """

    loads: list[list[str]]
    local_loads: list[list[str]]
    imports: list[str]


@lru_cache(maxsize=20 * _FUNCTIONS_MAX)
def scan_bytecode(code: CodeType) -> BytecodeSummary:
    """Return the names that a code object loads, and the modules that it imports.

    The result is cached, because the same code is inspected once for each table.
    """
    found, dotted = BytecodeSummary([], [], []), list[str]()
    # EXTENDED_ARG is a part of the next instruction.
    instructions = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    for each, following in pairwise(instructions):
        is_key = (
            each.opname == "LOAD_CONST" and type(each.argval) is str and _is_subscript(following)
        )
        if each.opname in _LOADS_OF_NAMES:
            found.loads.append(dotted := [each.argval])
        elif "LOAD_FAST" in each.opname:  # One instruction may load two variables.
            for name in [each.argval] if isinstance(each.argval, str) else each.argval:
                found.local_loads.append(dotted := [name])
        elif each.opname == "LOAD_ATTR" or is_key:
            dotted.append(each.argval)
        elif (
            each.opname == "LOAD_CONST" and type(each.argval) is str and dotted[1:][-1:] == ["get"]
        ):
            dotted[-1], dotted = each.argval, list[str]()
        elif not _is_subscript(each):
            dotted = []
        if each.opname == "IMPORT_NAME":
            found.imports.append(each.argval)
    return found


def _is_subscript(instruction: dis.Instruction) -> bool:
    return instruction.argrepr == "[]"


def get_function_scope(function: FunctionType) -> dict[str, Any]:
    """Return a function's global and closure variables, keyed by name.

    Closure variables that have no value yet are left out.
    """
    known: dict[str, Any] = dict(function.__globals__)
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            known[name] = cell.cell_contents
        except ValueError:
            known.pop(name, None)
    return known


def _collect_group_by_calls(
    function: FunctionType, known: dict[str, Any], found: ObjectsUsedByCode
) -> None:
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(function)))
    except OSError, SyntaxError:
        # There is no source, as in an interactive shell.
        found.has_unknown_groups = found.may_feed_others = True
        found.grouping_keys.append("")
        return
    branches = (e for e in ast.walk(tree) if isinstance(e, ast.If | ast.IfExp | ast.Match))
    conditional = {node for each in branches for node in ast.walk(each)}
    for node in ast.walk(tree):
        if (
            isinstance(node, ast.Call)
            and isinstance(node.func, ast.Attribute)
            and node.func.attr == "group_by"
        ):
            found.may_skip_groups |= node in conditional
            _parse_group_by_call(node, known, found)


def _parse_group_by_call(call: ast.Call, known: dict[str, Any], found: ObjectsUsedByCode) -> None:
    keywords = {each.arg: each.value for each in call.keywords}
    _add_key(call.args[0] if call.args else keywords.get("key"), known, found)
    # Keywords without a name are those of ``**options``.
    found.may_feed_others |= not keywords.keys().isdisjoint({"topic", None})
    if "topic" in keywords:
        # The user's own topic; it is among `objects`.
        return
    name = _evaluate_constant(keywords.get("name"), known)
    if name is None and call.args:
        key = _evaluate_constant(call.args[0], known)
        # A field of a record, as in Order.customer, has the name.
        name = cast("FieldDescriptorT", key).ident if hasattr(key, "ident") else None
    partitions = _evaluate_constant(keywords.get("partitions"), known)
    if not isinstance(name, str) or ("partitions" in keywords and not isinstance(partitions, int)):
        found.has_unknown_groups = True
        return
    grouping = GroupByCall(name, partitions if isinstance(partitions, int) else None)
    if grouping not in found.groupings:
        found.groupings.append(grouping)


def _add_key(node: ast.expr | None, known: dict[str, Any], found: ObjectsUsedByCode) -> None:
    code = None
    if isinstance(node, ast.Lambda | ast.Call):
        with suppress(SyntaxError):  # An await cannot be compiled on its own.
            code = compile(ast.Expression(node), "<key>", "eval")
    key = code or _evaluate_constant(node, known)
    described = describe_key_code(code, known) if code else describe_grouping_key(key)
    found.grouping_keys.append(described)
    found.grouping_arguments.append(lambda: eval(code, known) if code else key)  # noqa: S307 - the agent's own code
    found.returned_names |= find_returned_names(key)


def find_deduplicate_call(function: Any) -> DeduplicateCall | None:
    """Return the first ``deduplicate`` call in a function's source code, or None.

    A call counts only if its ``name`` and ``scope`` arguments can be determined without running the
    code. Helper functions are not searched.
    """
    function = inspect.unwrap(function)
    if not isinstance(function, FunctionType) or not any(
        "deduplicate" in code.co_names for code in iter_code_objects(function.__code__)
    ):
        return None
    try:
        source = inspect.getsource(function)
        # Unlike dedent(), a block also accepts a multi-line string that is not indented.
        tree = ast.parse(f"if True:\n{source}" if source[0].isspace() else source)
    except OSError, SyntaxError:
        return None
    local_names = {*function.__code__.co_varnames, *function.__code__.co_cellvars}
    known = {k: v for k, v in get_function_scope(function).items() if k not in local_names}
    calls = (
        _parse_deduplicate_call(node, known)
        for node in ast.walk(tree)
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Attribute)
        and node.func.attr == "deduplicate"
    )
    return next(filter(None, calls), None)


def _parse_deduplicate_call(call: ast.Call, known: dict[str, Any]) -> DeduplicateCall | None:
    """Extract the arguments of a ``deduplicate`` call from its syntax tree.

    ``known`` maps variable names to their values. Return None in two cases:

    - The call has no ``within=``, so it is not a call of `Stream.deduplicate`.
    - The value of ``name=`` or ``scope=`` cannot be determined without running the code.
    """
    given = {each.arg: each.value for each in call.keywords}
    name = _evaluate_constant(given.get("name"), known)
    scope = _evaluate_constant(given["scope"], known) if "scope" in given else "topic"
    has_known_name = isinstance(name, str) or _is_none(given.get("name"), known)
    # A call without `within=` belongs to an unrelated method with the same name.
    if "within" not in given or not has_known_name or not isinstance(scope, str):
        return None
    key = call.args[0] if call.args else given.get("key")
    has_key = not _is_none(key, known)
    late = _evaluate_constant(given.get("late"), known)
    return DeduplicateCall(
        cast("str | None", name),
        has_key and scope == "topic",
        late if late is False or isinstance(late, str | TopicT) else None,
        _locate_key(key, known) if has_key else None,
        {each: _evaluate_constant(given.get(each), known) for each in ("within", "grace")},
    )


def _locate_key(node: ast.expr | None, known: dict[str, Any]) -> Locator:
    if isinstance(node, ast.Lambda):
        constants = compile(ast.Expression(node), "<key>", "eval").co_consts
        return describe_locator(next(each for each in constants if isinstance(each, CodeType)))
    return describe_locator(_evaluate_constant(node, known))


def _is_none(node: ast.expr | None, known: dict[str, Any]) -> bool:
    """Return whether the call argument ``node`` was omitted, or is known to be None.

    ``known`` maps variable names to their values.
    """
    match node:
        case ast.Constant(value):
            return value is None
        case ast.Name(name):
            return name in known and known[name] is None
        case ast.Attribute(inner, attribute):
            attributes = get_static_attributes(_evaluate_constant(inner, known))
            return attribute in attributes and attributes[attribute] is None
        case _:
            return node is None


def _evaluate_constant(node: ast.expr | None, known: dict[str, Any]) -> object:
    """Return the value of a literal, a variable or an attribute in a syntax tree.

    Variables are looked up in ``known``. Any other expression gives None.
    """
    match node:
        case ast.Constant(value):
            return value
        case ast.Name(name):
            return known.get(name)
        case ast.Attribute(inner, attribute):
            return get_static_attributes(_evaluate_constant(inner, known)).get(attribute)
        case _:
            return None


def get_static_attributes(value: object) -> dict[str, Any]:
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
class AgentTopicsAndTables:
    """The topics and tables that one agent uses, in the order in which its code mentions them.

    ``reads`` lists the agent's input topics. ``sends`` lists its output topics, which are
    found in two ways:

    - The code mentions a topic that is not in ``reads``.
    - The code mentions an agent. Sending to an agent writes to that agent's input topic, so
      the topic counts as an output even if it is also in ``reads``.
    """

    reads: tuple[str, ...]
    sends: tuple[str, ...]
    tables: tuple[Any, ...]


def find_agent_connections(agent: Any, sources: Iterable[Any]) -> AgentTopicsAndTables:
    """Return the topics that an agent reads and writes, and the tables that it uses.

    ``sources`` lists all tables and aggregates of the application.
    """
    known = {id(source) for source in sources}
    reads = get_topic_names(agent.channel)
    sends: list[str] = []
    tables: dict[int, Any] = {}
    for found in (*agent.referenced_objects.objects, *agent._sinks):  # noqa: SLF001 - Faust has no other way
        table = unwrap_table(found)
        if id(table) in known:
            tables[id(table)] = table
        elif isinstance(found, AgentT):
            sends += get_send_targets(found)
        else:
            sends += [name for name in get_send_targets(found) if name not in reads]
    return AgentTopicsAndTables(tuple(reads), tuple(dict.fromkeys(sends)), tuple(tables.values()))


def unwrap_table(found: Any) -> Any:
    """Return the table inside a Faust window wrapper. Other objects are returned unchanged."""
    return found.table if isinstance(found, WindowWrapperT) else found


def find_callback_topics(table: Any) -> tuple[str, ...]:
    """Return the topics that a table's ``on_window_close`` or ``on_due`` callback sends to."""
    sends: list[str] = []
    for found in table.callback_references.objects:
        sends += get_send_targets(found)
    return tuple(dict.fromkeys(sends))


def get_destinations(target: Any) -> list[str]:
    """Return the topics to which a send to an agent or a topic goes."""
    is_agent = issubclass(type(target), AgentT)
    return get_topic_names(getattr(target, "input", target.channel) if is_agent else target)


def get_send_targets(target: Any) -> list[str]:
    """Return `get_destinations`, except for a pattern, to which nothing can be sent."""
    channel = target.channel if issubclass(type(target), AgentT) else target
    return [] if isinstance(channel, TopicT) and channel.pattern else get_destinations(target)


def get_topic_names(channel: Any) -> list[str]:
    """Return a channel's topic names, or an empty list if it is not a Kafka topic."""
    return [str(name) for name in channel.topics] if isinstance(channel, TopicT) else []


def is_known_library_module(module: str | None) -> bool:
    return (module or "").partition(".")[0] in _LIBRARIES


def identify_sinks(sinks: Sequence[Any]) -> set[object]:
    """Return values that are equal for sinks that are the same object, method or topic."""
    # Each access to a method creates another object, but these objects are equal.
    ids = (each if isinstance(each, MethodType | BuiltinMethodType) else id(each) for each in sinks)
    return {*ids, *(topic for each in sinks for topic in get_destinations(each))}
