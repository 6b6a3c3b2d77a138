"""Decides from an agent's source whether a carried table can affect what it does in shadow mode.

Shadow mode discards output and the writes to carried tables. A value that flows only into those is
harmless, unless it also reaches a call that may change something that shadow mode keeps. Any code
that this module does not understand counts as a dependency.
"""

from __future__ import annotations

import ast
import builtins
import inspect
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final, NamedTuple

from onceflow.engine.topology.agent_inspection import get_function_scope, unwrap_table
from onceflow.engine.topology.code_hints import CodeSearch, find_names
from onceflow.engine.upgrade.nested_functions import NestedFunctions, find_variables
from onceflow.engine.upgrade.plain_objects import (
    CHANGING_BUILTINS,
    PlainObjects,
    iter_assignments,
    parse_function,
)

_PURE_FUNCTIONS: Final = frozenset({"abs", "float", "int", "len", "max", "min", "round", "str"})

_BRANCHES: Final = (
    *(ast.IfExp, ast.BoolOp, ast.Compare, ast.Lambda),
    *(ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp),
)
"""The expressions in which one part decides whether, or how often, another is evaluated."""


def may_depend_on(agent: Any, table: str, carried: Collection[str], *, is_sender: bool) -> bool:
    """Return False if the agent uses ``table`` only where shadow mode discards the result.

    ``is_sender`` means that the agent's output feeds a computed table, and so is not discarded.
    """
    function = getattr(agent.fun, "__func__", agent.fun)
    if (tree := parse_function(function)) is None:
        return True
    scope = {**vars(builtins), **get_function_scope(function)}
    own, outer, shared = find_variables(function.__code__)
    values = {name: scope[name] for name in _find_names(tree) & outer if name in scope}
    tables = agent.app.tables
    names = {
        name: each
        for name, value in values.items()
        for each in carried
        if name not in own and unwrap_table(value) is tables.get(each, tree)
    }
    reached = _map_reached_objects(agent, {n: e for n, e in values.items() if n not in names})
    if table not in names.values() or any(
        each is tables[table] for found in reached.values() for each in found
    ):
        return True
    nested = NestedFunctions(tree)
    nested.rename_parameters(outer | {each.name for each in nested.definitions})
    local = own - outer - _find_bound_names(tree)
    local |= _rename_reused_variables(tree, local - shared)
    entries = _find_entry_variables(tree, names).intersection(local)
    makers = {n for n, e in values.items() if inspect.isclass(e) or e is vars(builtins).get(n)}
    makers -= CHANGING_BUILTINS | reached.keys() | own
    kept = _find_aliases(tree, nested, reached.keys() | nested.find_changing_names(_PURE_FUNCTIONS))
    # A nested function that is not kept only computes a value.
    makers |= {each.name for each in nested.definitions} - kept - outer
    objects = PlainObjects(tree, {name: values[name] for name in values.keys() - own})
    calls = _CallEffects(kept, makers, objects)
    flow = _NameFlow(names, local, entries, calls, is_sender=is_sender)
    # The caller may keep an argument that a nested function changes.
    exposed = nested.find_parameters().union(*map(_find_names, nested.opaque))
    return table in map(names.get, flow.find_effective_names(tree, exposed))


def _map_reached_objects(agent: Any, values: Mapping[str, Any]) -> dict[str, list[Any]]:
    """Return the tables, topics and agents of each of an agent's variables that leads to any."""
    attributes = find_names(agent.fun)
    reached = dict[str, list[Any]]()
    for name, value in values.items():
        search = CodeSearch(value, map(unwrap_table, agent.app.tables.values()))
        search.names |= attributes
        if found := search.run():
            reached[name] = found
    return reached


def _find_aliases(tree: ast.AST, nested: NestedFunctions, names: Collection[str]) -> set[str]:
    """Return ``names``, and the variables that are assigned from any of the result."""
    assignments = [(bound, _find_names(source)) for bound, source in nested.iter_bindings()]
    assignments += [(_find_stored_names(t), _find_names(v)) for t, v in iter_assignments(tree)]
    found = {*names}
    while added := {e for stored, used in assignments if used & found for e in stored} - found:
        found |= added
    return found


def _find_bound_names(tree: ast.AST) -> set[str | None]:
    """Return the names that parameters, handlers, patterns, imports and definitions bind."""
    fields = ("name", "asname", "rest")
    names = {getattr(each, field, None) for each in ast.walk(tree) for field in fields}
    return names | {each.arg for each in ast.walk(tree) if isinstance(each, ast.arg)}


def _rename_reused_variables(tree: ast.Module, local: Collection[str]) -> set[str]:
    """Give each assignment a variable of its own, if each use sees just one; return the names."""
    origins = dict(_iter_origins(tree.body, {}))
    mixed = {use.id for use, origin in origins.items() if origin is None}
    renamed = set[str]()
    for use, origin in origins.items():
        if origin is not None and use.id in local and use.id not in mixed:
            use.id = f"{use.id} {origin.lineno}:{origin.col_offset}"
            renamed.add(use.id)
    return renamed


def _iter_origins(
    block: list[ast.stmt], known: Mapping[str, ast.stmt]
) -> Iterator[tuple[ast.Name, ast.stmt | None]]:
    """Yield each name with the only assignment that it sees. The last pair of a name counts."""
    for statement in block:
        uses = [each for each in ast.walk(statement) if isinstance(each, ast.Name)]
        match statement:
            case ast.Assign([ast.Name(name) as target]):
                yield from ((each, known.get(each.id)) for each in uses)
                yield target, statement
                known = {**known, name: statement}
            case _:
                stored = {each.id for each in uses if not isinstance(each.ctx, ast.Load)}
                known = {name: each for name, each in known.items() if name not in stored}
                yield from ((each, known.get(each.id)) for each in uses)
                for field in ("body", "orelse"):
                    yield from _iter_origins(getattr(statement, field, []), known)


def _find_entry_variables(tree: ast.AST, carried: Collection[str]) -> set[str]:
    """Return the variables that never hold anything but an entry of a carried table."""
    found = set[str]()
    others = set[str]()
    known = set[ast.AST]()
    for node in ast.walk(tree):  # A statement comes before its targets.
        match node:
            case ast.Assign([ast.Name(name) as target], value) if _is_entry(value, carried):
                found.add(name)
                known.add(target)
            case ast.AugAssign(target):
                known.add(target)
            case ast.Name(name, ast.Store()) if node not in known:
                others.add(name)
            case _:
                pass
    return found - others


def _is_entry(node: ast.expr, carried: Collection[str]) -> bool:
    match node:
        case ast.Subscript(ast.Name(name)):
            return name in carried
        case ast.Call(ast.Attribute(ast.Name(name), "get" | "setdefault"), [_, *default], []):
            # A default with a variable may be an object that shadow mode keeps.
            return name in carried and not any(map(_find_names, default))
        case _:
            return False


def _find_names(node: ast.AST) -> set[str]:
    return {each.id for each in ast.walk(node) if isinstance(each, ast.Name)}


def _find_stored_names(node: ast.AST) -> set[str]:
    names = (each for each in ast.walk(node) if isinstance(each, ast.Name))
    return {each.id for each in names if isinstance(each.ctx, ast.Store)}


def _get_root_name(node: ast.expr) -> str | None:
    """Return the variable of which an expression is an entry or a member, or which it is."""
    while isinstance(node, ast.Subscript | ast.Attribute):
        node = node.value
    return node.id if isinstance(node, ast.Name) else None


def _get_source_name(node: ast.expr) -> str | None:
    """Like `_get_root_name`, but also look through calls, whose result may be such an entry."""
    while isinstance(node, ast.Subscript | ast.Attribute | ast.Call | ast.Starred):
        node = node.func if isinstance(node, ast.Call) else node.value
    return node.id if isinstance(node, ast.Name) else None


class _CallEffects(NamedTuple):
    """Judges the calls within a statement whose own result shadow mode discards.

    Fields:
        kept: The variables that may lead to a topic, or to a table that is not carried.
        makers: The classes, and the built-in and nested functions, that change no argument.
    """

    kept: Collection[str]
    makers: Collection[str]
    objects: PlainObjects

    def changes_kept(self, node: ast.AST) -> bool:
        """Return whether a node itself may change something that shadow mode keeps."""
        match node:
            case ast.Call(ast.Name(name)) if name in self.makers:
                return False
            case ast.Call(function, arguments, keywords):
                operands = [function, *arguments, *[each.value for each in keywords]]
                return any(_get_source_name(each) in self.kept for each in operands)
            case _:
                return isinstance(node, ast.NamedExpr)

    def find_changed_names(self, call: ast.Call) -> set[str]:
        """Return the variables whose plain objects a call may change."""
        if isinstance(call.func, ast.Name) and call.func.id in self.makers:
            return set()
        return self.objects.find_changed_names(call)


class _NameFlow:
    """Follows values through the local variables of a function, in any order of its statements."""

    def __init__(
        self,
        carried: Collection[str],
        local: Collection[str],
        entries: Collection[str],
        calls: _CallEffects,
        *,
        is_sender: bool,
    ) -> None:
        self._carried = carried
        self._local = local
        self._entries = entries
        self._calls = calls
        self._is_sender = is_sender
        self._effective: set[str] = set()
        self._sources: dict[str, set[str]] = {}

    def find_effective_names(self, tree: ast.AST, exposed: Collection[str]) -> set[str]:
        """Return the names whose values can reach ``exposed``, or anything else that is kept."""
        self._effective.update(exposed)
        self._visit(tree)
        while added := {n for e in self._effective for n in self._sources.pop(e, ())}:
            self._effective |= added
        return self._effective

    def _visit(self, node: ast.AST) -> None:
        match node:
            case ast.stmt() if self._is_discarded(node):
                for name in filter(None, map(self._find_changed_entry, ast.walk(node))):
                    self._sources.setdefault(name, set()).update(_find_names(node))
                self._visit_discarded(node, set())
            case ast.Assign([ast.Name(name)], value) if name in self._local and self._is_pure(
                value
            ):
                self._sources.setdefault(name, set()).update(_find_names(value))
                self._visit_discarded(value, set())
            case ast.Name(name):
                self._effective.add(name)
            case _:
                for child in ast.iter_child_nodes(node):
                    self._visit(child)

    def _visit_discarded(self, node: ast.AST, conditions: set[str]) -> None:
        """Follow the values that reach the calls in a discarded statement, or decide on them."""
        children = [*ast.iter_child_nodes(node)]
        match node:
            case ast.If(test):
                conditions = conditions | _find_names(test)
            case _ if isinstance(node, _BRANCHES):
                conditions = conditions | _find_names(node)
            case ast.Expr(ast.Await(ast.Call() as send)):
                children = [*ast.iter_child_nodes(send)]
            case ast.Call(ast.Attribute(ast.Name(name))) if name in self._carried:
                pass
            case _ if self._calls.changes_kept(node) and not self._is_carried_call(node):
                self._effective |= conditions | _find_names(node)
            case ast.Call():
                # The call may change a plain object, from which a computed table is written later.
                for name in self._calls.find_changed_names(node):
                    self._sources.setdefault(name, set()).update(conditions | _find_names(node))
            case _:
                pass
        for child in children:
            self._visit_discarded(child, conditions)

    def _find_changed_entry(self, node: ast.AST) -> str | None:
        """Return the variable with a carried entry that a statement changes, if it does no more."""
        match node:
            case ast.Assign([ast.Name()]):
                return None
            case ast.AugAssign(target, value=value) | ast.Assign([target], value):
                parts = [value]
            case ast.Delete([target]):
                parts = []
            case ast.Expr(ast.Call(ast.Attribute() as target, arguments, keywords)):
                parts = [*arguments, *[each.value for each in keywords]]
            case _:
                return None
        name = _get_root_name(target)
        return name if name in self._entries and all(map(self._is_pure, [target, *parts])) else None

    def _is_discarded(self, node: ast.stmt) -> bool:
        match node:
            case _ if self._find_changed_entry(node):
                return True
            case ast.Expr(ast.Yield() | ast.Await(ast.Call(ast.Attribute(attr="send")))):
                return not self._is_sender
            case ast.AugAssign(target) | ast.Assign([target]) | ast.Delete([target]):
                return not isinstance(target, ast.Name) and self._is_carried(target)
            case ast.Expr(ast.Call(function)):
                return self._is_carried(function)
            case ast.If(test, body, orelse):
                return self._is_pure(test) and all(map(self._is_discarded, [*body, *orelse]))
            case _:
                return False

    def _is_carried(self, node: ast.expr) -> bool:
        """Return whether an expression is a carried table, or an entry or member of one."""
        return _get_root_name(node) in self._carried

    def _is_carried_call(self, node: ast.AST) -> bool:
        return isinstance(node, ast.Call) and self._is_carried(node.func)

    def _is_pure(self, node: ast.expr) -> bool:
        return not any(map(self._has_effect, ast.walk(node)))

    def _has_effect(self, node: ast.AST) -> bool:
        match node:
            case ast.Call(ast.Name(name)):
                return name not in _PURE_FUNCTIONS or name in self._calls.kept
            case ast.Call(function):
                return not self._is_carried(function)
            case _:
                return isinstance(node, ast.Await | ast.Yield | ast.NamedExpr)
