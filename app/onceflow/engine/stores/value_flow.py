"""Finds out from bytecode whether the application goes on to assign a value that it has changed.

A `Site` is an instruction that reads or assigns a table value. From there, the value is followed
through the function, into the functions that get it, and into the callers that it is returned to.
The result is a graph of the paths that end with an assignment to the table, or without one. A
change is *tentative* if paths of both kinds lead on from it, as from a withdrawal that is declined.
"""

from __future__ import annotations

import builtins
import inspect
from collections import ChainMap, defaultdict
from collections.abc import Callable, Container, Hashable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from types import CodeType, FrameType, FunctionType, MethodType
from typing import Any, Final, NamedTuple

from onceflow.engine.stores.branch_conditions import (
    Assumption,
    OrdinaryEntry,
    assume_constant_flags,
    select_steps,
)
from onceflow.engine.stores.static_lookup import (
    Scope,
    bind_arguments,
    build_scope,
    list_callees,
    look_up,
)
from onceflow.engine.stores.symbolic_stack import (
    CALLS,
    Bytecode,
    Call,
    Expression,
    Relation,
    Slot,
    State,
    Step,
    is_in_place,
    is_subscript,
)
from onceflow.observe.source_lines import SourceLine, is_application_code

_CALL_DEPTH_MAX: Final = 4
"""How many nested calls a value is followed into. The limit also ends a recursion."""

NOT_UNDERSTOOD: Final = (LookupError, ValueError, TypeError, AttributeError)
"""The errors for bytecode that breaks the rules of `symbolic_stack`, as a later Python's may."""

_RUNNERS: Final = ("asyncio", "onceflow.engine.adapter")
"""The packages that call the application, and hand no table value on to their own callers."""

_ASSIGNING_METHODS: Final = frozenset({"__setitem__", "update", "set"})
_READING_METHODS: Final = frozenset(
    {"get", "keys", "values", "items", "copy", "isoformat", "asdict", "model_dump", *dir(str)}
) - {*dir(object)}
_READING_PACKAGES: Final = frozenset(
    {"copy", "dataclasses", "faust", "json", "logging", "math", "onceflow", "orjson", "typing"}
)
"""The packages whose functions do not change their arguments."""
_COPYING_FUNCTIONS: Final = frozenset({"copy", "deepcopy", "dict", "list", "set"})
_MAY_BE_CHANGED: Final = "<changed>"
"""A name that no variable has. A state has it if a change may have come before."""
_CHANGING_METHODS: Final = frozenset(
    {"append", "appendleft", "extend", "insert", "add", "update", "setdefault", "sort", "reverse"}
    | {"pop", "popleft", "popitem", "remove", "discard", "clear"}
)
_OWNER_DEPTHS: Final = {
    "STORE_ATTR": 1,
    "DELETE_ATTR": 1,
    "STORE_SUBSCR": 2,
    "DELETE_SUBSCR": 2,
    "STORE_SLICE": 3,
}
"""The instructions that change an object, with the depth of that object in the stack."""


class Unassigned(Enum):
    """What happens to a changed value that its record does not assign."""

    STORED = auto()
    DISCARDED = auto()
    REFUSED = auto()


class _End(Enum):
    ASSIGNED = auto()
    PERHAPS_ASSIGNED = auto()
    """The table gets something made from the value, or gets it under what may be another key."""
    UNASSIGNED = auto()


@dataclass(slots=True, eq=False)
class Site:
    """An instruction of the application that has got or given a table value.

    Fields:
        is_final: Whether the value is out of the caller's reach.
        parameter: The parameter that an assigned value has come from, if any.
    """

    bytecode: Bytecode
    position: int
    line: SourceLine
    is_final: bool = True
    parameter: str | None = None

    @property
    def opname(self) -> str:
        return self.bytecode.instructions[self.position].opname


type Origin = list[tuple[FrameType, Site]]
"""The frame that has accessed a table, and then its callers, as far as the value can get."""

SITES: Final[dict[tuple[int, int], Site]] = {}
"""The sites, by the id of their code and by ``f_lasti``. A site keeps that id in use."""

_BYTECODES: Final[dict[int, Bytecode]] = {}


class Plan(NamedTuple):
    """What the code does with the value of an `Origin`.

    Fields:
        pending: For each frame, the positions from which it can still get to an assignment.
        dependents: The assignments to the table, under any key, whose value depends on this one.
        key: How the first frame names the key, if that is known.
        is_conditional: Whether a change can miss its assignment without an exception.
    """

    unassigned: Unassigned
    pending: list[set[int]]
    dependents: set[tuple[Bytecode, int]]
    key: Expression | None = None
    is_conditional: bool = True

    @property
    def has_assignment(self) -> bool:
        return any(self.pending)


def _get_bytecode(code: CodeType) -> Bytecode:
    return _BYTECODES.get(id(code)) or _BYTECODES.setdefault(id(code), Bytecode(code))


def trace_origin(frame: FrameType | None) -> Origin:
    """Return the origin of the value that ``frame`` is reading or assigning now."""
    origin: Origin = []
    for found in iter_sites(frame):
        origin.append(found)
        if found[1].is_final:
            break
    return origin


def iter_sites(frame: FrameType | None) -> Iterator[tuple[FrameType, Site]]:
    """Yield the application's frames from ``frame`` outwards, each with its instruction."""
    while frame is not None and frame.f_globals.get("__package__") not in _RUNNERS:
        site = SITES.get((id(frame.f_code), frame.f_lasti))
        if site is None and is_application_code(frame.f_code, frame.f_globals):
            site = SITES[id(frame.f_code), frame.f_lasti] = _create_site(frame)
        if site is not None:
            yield frame, site
        frame = frame.f_back


def _create_site(frame: FrameType) -> Site:
    code = frame.f_code
    bytecode = _get_bytecode(code)
    line = SourceLine(code.co_filename, frame.f_lineno)
    site = Site(bytecode, bytecode.find_position(frame.f_lasti), line)
    parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    with suppress(*NOT_UNDERSTOOD):  # `build_plan` will meet the same problem.
        steps = _list_first_steps(site, Relation.SAME, None)
        site.parameter = next((n for e in steps for n in e.state.names if n in parameters), None)
        walk = _Walk(_Graph(lambda _: False), bytecode, {}, site)
        walk.follow(steps, _End.UNASSIGNED)
        site.is_final = not (walk.returned or site.parameter)
    return site


def _list_first_steps(site: Site, result: Relation, passed: Origin | None) -> list[Step]:
    """Return the steps after a site. ``passed`` starts with the function that it has called."""
    bytecode = site.bytecode
    before = bytecode.states[site.position]
    after = next(bytecode.iter_steps(site.position, before)).state.stack
    if site.opname == "STORE_SUBSCR":
        given = before.stack[-3].expression
        stack = tuple(Slot(e, Relation.SAME if e == given else Relation.NONE) for e, _ in after)
        return [Step(site.position + 1, State(stack, _relate_variable(given)))]
    # The result of a loop or of an `await` comes from an object that is on the stack already.
    depth = {"FOR_ITER": 1, "SEND": 2}.get(site.opname)
    slots = [*(before.stack if depth else after)]
    if not slots:
        return []
    made = slots[-(depth or 1)].expression
    slots[-(depth or 1)] = Slot(made, result)
    names = _relate_variable(_find_argument(made, passed)) if made[0] == "call" else {}
    return [Step(site.position + (not depth), State(tuple(slots), names))]


def _relate_variable(expression: Expression) -> dict[str, Relation]:
    return {expression[1]: Relation.SAME} if expression[0] == "name" else {}


def _find_argument(call: Expression, passed: Origin | None) -> Expression:
    """Return the argument of ``call`` that a table was given."""
    _, callee, arguments, keywords = call
    if passed is None:
        is_given = callee[0] == "attr" and callee[2] in {"setdefault", "__setitem__"}
        return arguments[-1] if is_given else call
    site = passed[0][1]
    parameters = site.bytecode.code.co_varnames
    if callee[0] == "attr" and parameters[:1] in {("self",), ("cls",)}:
        arguments = (callee[1], *arguments)
    names = (*parameters[: len(arguments) - len(keywords)], *keywords)
    return dict(zip(names, arguments, strict=False)).get(site.parameter, call)


def find_accessed_entry(site: Site) -> tuple[Expression | None, Expression | None]:
    """Return the expressions with which a site names its table and its key."""
    instruction = site.bytecode.instructions[site.position]
    stack = site.bytecode.states[site.position].stack
    if is_subscript(instruction) or instruction.opname == "STORE_SUBSCR":
        return stack[-2].expression, stack[-1].expression
    if instruction.opname not in CALLS:
        return None, None
    call = site.bytecode.read_call(site.position, stack)
    if call.method is None:
        return None, None
    owner = call.callee.expression[1]
    if owner[0] == "item" and call.method in {"value", "current", "now", "delta"}:
        return owner[1], owner[2]
    return owner, call.arguments[0].expression if call.arguments else None


@dataclass(slots=True)
class _Graph:
    """The paths of a value. A node is an `_End`, or an instruction of a `_Walk`.

    Fields:
        assumption: Rules out branches.
        sources: The nodes that lead to each node, and whether they do so by an exception.
        changes: The nodes that may change the value, and whether they certainly do.
        yields: Those of them that give the value to the caller of a generator.
        compared: What was tested for being larger or smaller than the value, as for a maximum.
    """

    is_table: Callable[[Any], bool]
    assumption: Assumption = lambda *_: None
    sources: defaultdict[Hashable, set[tuple[Hashable, bool]]] = field(
        default_factory=lambda: defaultdict(set)
    )
    changes: dict[Hashable, bool] = field(default_factory=dict[Hashable, bool])
    yields: set[Hashable] = field(default_factory=set[Hashable])
    compared: set[Expression] = field(default_factory=set[Expression])
    dependents: set[tuple[Bytecode, int]] = field(default_factory=set[tuple[Bytecode, int]])

    def link(self, node: Hashable, successor: Hashable, *, is_exceptional: bool = False) -> None:
        self.sources[successor].add((node, is_exceptional))

    def find_ancestors(
        self, *ends: Hashable, with_exceptions: bool = True, avoided: Container[Hashable] = ()
    ) -> set[Any]:
        found = set[Hashable]()
        waiting = [*ends]
        while waiting:
            for node, is_exceptional in self.sources[waiting.pop()]:
                is_open = node not in avoided and (with_exceptions or not is_exceptional)
                if is_open and node not in found:
                    found.add(node)
                    waiting.append(node)
        return found

    def decide(self, start: Hashable) -> tuple[Unassigned, bool]:
        """Return `Plan.unassigned` and `Plan.is_conditional`."""
        assigned = self.find_ancestors(_End.ASSIGNED)
        pending = assigned | self.find_ancestors(_End.PERHAPS_ASSIGNED)
        tentative = self.changes.keys() & pending & self.find_ancestors(_End.UNASSIGNED)
        if not tentative:
            return Unassigned.STORED, False
        certain = {node for node, is_certain in self.changes.items() if is_certain}
        declined = tentative & self.find_ancestors(_End.UNASSIGNED, with_exceptions=False)
        # A change that no assignment follows may be the only one, and would have to be stored.
        is_doubtful = start in self.find_ancestors(*certain - pending, avoided=certain & declined)
        is_refused = is_doubtful or not tentative & assigned
        return Unassigned.REFUSED if is_refused else Unassigned.DISCARDED, bool(
            declined - self.yields
        )


class _Walk:
    """Follows a value through one function.

    A node is ``(walk, lap, position)``. The lap is 1 after a loop has come back to the site, which
    then gives another value.

    Attributes:
        returned: How the function's result relates to the value.
        returns: The nodes after which the caller has the value.
    """

    def __init__(
        self, graph: _Graph, bytecode: Bytecode, scope: Scope, site: Site | None, depth: int = 0
    ) -> None:
        self.returned = Relation.NONE
        self.returns: set[Hashable] = set()
        self.entry: tuple[Expression | None, Expression | None] = (None, None)
        self._graph = graph
        self._bytecode = bytecode
        self._scope = scope
        self._site = site
        self._depth = depth
        self._states: dict[tuple[int, int], State] = {}
        self._waiting: list[tuple[int, int]] = []
        self._callees: dict[Hashable, _Walk] = {}
        self._after_return: Hashable = _End.UNASSIGNED

    def follow(self, steps: Iterable[Step], after_return: Hashable) -> None:
        """Add all paths that start with ``steps``. The walk itself is their first node."""
        self._after_return = after_return
        for step in steps:
            self._add_step(self, 0, step)
        while self._waiting:
            self._visit(*self._waiting.pop())

    def select_positions(self, nodes: set[Hashable]) -> set[int]:
        """Return the positions of this function that are among ``nodes``, except its returns."""
        own = {(self, *place): place[1] for place in self._states}
        return {own[node] for node in (own.keys() & nodes) - (self.returns - self._graph.yields)}

    def _add_step(self, node: Hashable, lap: int, step: Step) -> None:
        place = lap, step.position
        self._graph.link(node, (self, *place), is_exceptional=step.is_exceptional)
        known = self._states.get(place)
        merged = self._states[place] = step.state if known is None else known.merge(step.state)
        if merged != known:
            self._waiting.append(place)

    def _visit(self, lap: int, position: int) -> None:
        node = self, lap, position
        state = self._states[lap, position]
        name = self._bytecode.instructions[position].opname
        if name == "RETURN_VALUE":
            self._return(node, state.stack[-1].relation)
            return
        if self._site is not None:
            is_back = position == self._site.position and name not in {"FOR_ITER", "SEND"}
            if (name == "GET_ANEXT" and position < self._site.position) or (is_back and lap):
                self._graph.link(node, _End.UNASSIGNED)  # This is the loop over the records.
                return
            lap |= is_back
        if end := self._find_assignment(position, state):
            self._graph.link(node, end)
            return
        noted = self._note_changes(node, position, state)
        evaluate = partial(self._graph.assumption, self._bytecode, self._scope)
        steps = select_steps(self._bytecode, position, noted, evaluate)
        if name == "RAISE_VARARGS" and not steps:
            self._graph.link(node, _End.UNASSIGNED, is_exceptional=True)
        before: Hashable = node
        if name in CALLS:
            before, steps[0] = self._follow_call(node, position, state, steps[0])
        for step in steps:
            self._add_step(node if step.is_exceptional else before, lap, step)

    def _is_yielded(self, name: str, state: State) -> bool:
        is_generator = self._bytecode.code.co_flags & inspect.CO_GENERATOR
        return bool(name == "YIELD_VALUE" and is_generator and state.stack[-1].relation)

    def _return(self, node: Hashable, result: Relation) -> None:
        self.returned = max(self.returned, result)
        if self._site is not None and (result or self._site.parameter):
            self.returns.add(node)
        else:
            self._graph.link(node, self._after_return)

    def _is_table(self, expression: Expression) -> bool:
        if expression == self.entry[0] or self._graph.is_table(look_up(expression, self._scope)):
            return True
        owner = look_up(expression[1], self._scope) if expression[0] == "item" else None
        return self._graph.is_table(owner) and hasattr(owner, "ValueType")  # table[key][window]

    def _find_assignment(self, position: int, state: State) -> _End | None:
        name = self._bytecode.instructions[position].opname
        if name in CALLS:
            call = self._bytecode.read_call(position, state.stack)
            is_given = call.method in _ASSIGNING_METHODS and any(e.relation for e in call.arguments)
            return _End.ASSIGNED if is_given and self._is_table(call.callee.expression[1]) else None
        if name != "STORE_SUBSCR":
            return None
        value, (table, _), (key, _) = state.stack[-3:]
        is_dependent = value.relation or value.expression in self._graph.compared
        if not (is_dependent and self._is_table(table)):
            return None
        self._graph.dependents.add((self._bytecode, position))
        own_key = self._bytecode.resolve(self.entry[1] or key)
        key = self._bytecode.resolve(key)
        is_copy = _relate_original(value.expression, state) is Relation.SAME
        if value.relation is not Relation.SAME and not is_copy:
            is_derived = value.relation > Relation.BACKUP
            return _End.PERHAPS_ASSIGNED if is_derived and key == own_key else None
        is_own = key == own_key or {key[0], own_key[0]} <= {"name", "attr", "item"}
        return _End.ASSIGNED if is_own else _End.PERHAPS_ASSIGNED

    def _note_changes(self, node: Hashable, position: int, state: State) -> State:
        """Note whether an instruction changes the value, or puts it into another object."""
        instruction = self._bytecode.instructions[position]
        stack = state.stack
        if depth := _OWNER_DEPTHS.get(instruction.opname):
            owner = stack[-depth]
            is_storing = instruction.opname.startswith("STORE_")
            if owner.relation and owner.relation is not Relation.CONTAINER:
                return self._note_change(node, [owner], state, is_certain=True)
            if is_storing and stack[-depth - 1].relation:
                return self._relate_container(owner.expression, [stack[-depth - 1]], state)
        elif self._is_yielded(instruction.opname, state):  # as by a context manager
            self._graph.changes[node] = True
            self._graph.yields.add(node)
            self._return(node, stack[-1].relation)
        elif is_in_place(instruction) and stack[-2].relation:
            is_certain = stack[-2].relation is Relation.SAME
            return self._note_change(node, [stack[-2]], state, is_certain=is_certain)
        elif instruction.opname == "COMPARE_OP" and instruction.argval[0] in "<>":
            if stack[-1].relation or stack[-2].relation:
                self._graph.compared |= {e for e, _ in stack[-2:] if e[0] != "const"}
        elif instruction.opname in CALLS:
            return self._note_call(node, self._bytecode.read_call(position, stack), state)
        return state

    def _note_call(self, node: Hashable, call: Call, state: State) -> State:
        is_changing = call.method in _CHANGING_METHODS
        given = [each for each in call.arguments if each.relation]
        if call.callee.relation and call.method not in _READING_METHODS:
            return self._note_change(node, [call.callee], state, is_certain=is_changing)
        if given and is_changing:
            return self._relate_container(call.callee.expression[1], given, state)
        if given and not self._only_reads(call):
            return self._note_change(node, given, state, is_certain=False)
        return state

    def _only_reads(self, call: Call) -> bool:
        callee = call.callee.expression
        if callee[0] == "name" and callee[1] not in self._scope and hasattr(builtins, callee[1]):
            return callee[1] not in {"setattr", "delattr"}
        function = look_up(callee, self._scope)
        module = getattr(function, "__module__", "") if inspect.isroutine(function) else ""
        package = str(module).partition(".")[0]
        return package in _READING_PACKAGES or call.method in _READING_METHODS

    def _note_change(
        self, node: Hashable, changed: list[Slot], state: State, *, is_certain: bool
    ) -> State:
        self._graph.changes[node] = is_certain
        names = state.names | {_MAY_BE_CHANGED: Relation.DERIVED}
        for each in changed:
            if (name := self._find_variable(each.expression)) and names.get(name):
                names[name] = max(names[name], Relation.DERIVED)  # It is no backup any more.
        return State(state.stack, names)

    def _find_variable(self, expression: Expression) -> str | None:
        """Return the variable of which an expression is a part, unless that is the table."""
        while expression[0] in {"attr", "item"} and not self._is_table(expression):
            expression = expression[1]
        return expression[1] if expression[0] == "name" and not self._is_table(expression) else None

    def _relate_container(self, container: Expression, members: list[Slot], state: State) -> State:
        if (name := self._find_variable(container)) is None:
            return state
        has_value = container[0] == "name" and any(e.relation is Relation.SAME for e in members)
        relation = Relation.CONTAINER if has_value else Relation.DERIVED
        return State(
            state.stack, state.names | {name: max(relation, state.names.get(name, relation))}
        )

    def _follow_call(
        self, node: Hashable, position: int, state: State, step: Step
    ) -> tuple[Hashable, Step]:
        """Follow the value into the functions of a call. Return the node and the step after it."""
        call = self._bytecode.read_call(position, state.stack)
        if call.name == "to_thread" and len(call.arguments) > len(call.keywords):
            call = Call(call.arguments[0], call.arguments[1:], call.keywords)
        after = node, "returned"
        is_unpacked = self._bytecode.instructions[position].opname == "CALL_FUNCTION_EX"
        walks = [
            self._enter_callee(node, each, call, state, is_unpacked=is_unpacked)
            for each in list_callees(call.callee.expression, self._bytecode, self._scope)
        ]
        if walks and all(walks):
            self._graph.changes.pop(node, None)
        else:
            self._graph.link(node, after)
        *others, (result, relation) = step.state.stack
        relation = max([relation, *(each.returned for each in walks if each)])
        if _relate_original(result, state) and _MAY_BE_CHANGED not in state.names:
            relation = Relation.BACKUP
        stack = (*others, Slot(result, relation))
        return after, Step(step.position, State(stack, step.state.names))

    def _enter_callee(
        self, node: Hashable, callee: Any, call: Call, state: State, *, is_unpacked: bool
    ) -> _Walk | None:
        """Follow the value through a function of the application, if ``callee`` is one."""
        is_method = isinstance(callee, MethodType)
        function = callee.__func__ if is_method else callee
        if isinstance(function, FunctionType):
            function = inspect.unwrap(function)
        if not isinstance(function, FunctionType) or self._depth >= _CALL_DEPTH_MAX:
            return None
        code = function.__code__
        slots = _bind_slots(callee, call, code.co_argcount - is_method if is_unpacked else None)
        if is_method and call.method and code.co_argcount:
            slots[code.co_varnames[0]] = _build_receiver(call, state)
        names = {name: state.names[name] for name in code.co_freevars if name in state.names}
        names |= {name: each.relation for name, each in slots.items()}
        if not any(names.values()) or not is_application_code(code, function.__globals__):
            return None
        if (walk := self._callees.get((node, function))) is None:
            given = {name: look_up(each.expression, self._scope) for name, each in slots.items()}
            scope = build_scope(function, given)
            walk = _Walk(self._graph, _get_bytecode(code), scope, None, self._depth + 1)
            self._callees[node, function] = walk
            self._graph.link(node, walk)
        names[_MAY_BE_CHANGED] = Relation.DERIVED  # The callee's copies count as no backups.
        walk.follow([Step(0, State((), names))], (node, "returned"))
        return walk


def _bind_slots(callee: Any, call: Call, unpacked: int | None) -> dict[str, Slot]:
    """Return the arguments by parameter. ``unpacked`` counts the parameters for ``f(*args)``."""
    if unpacked is not None:  # Any parameter may get the value.
        is_related = any(each.relation for each in call.arguments)
        slot = Slot(("unknown",), Relation.DERIVED if is_related else Relation.NONE)
        return dict.fromkeys(bind_arguments(callee, unpacked + 1, ()), slot)
    pairs = zip(
        bind_arguments(callee, len(call.arguments), call.keywords), call.arguments, strict=True
    )
    return dict(sorted(pairs, key=lambda pair: pair[1].relation))  # ``*rest`` gets the closest.


def _relate_original(expression: Expression, state: State) -> Relation:
    """Return the relation of the variable of which an expression is a copy, if it is one."""
    if expression[0] != "call":
        return Relation.NONE
    _, callee, arguments, _ = expression
    originals = arguments or callee[1:2]
    is_copy = callee[-1] in _COPYING_FUNCTIONS and len(originals) == 1 and originals[0][0] == "name"
    return state.names.get(originals[0][1], Relation.NONE) if is_copy else Relation.NONE


def _build_receiver(call: Call, state: State) -> Slot:
    owner = call.callee.expression[1]
    relation = state.names.get(owner[1]) if owner[0] == "name" else None
    return Slot(owner, relation or call.callee.relation)


def build_plan(origin: Origin, is_table: Callable[[Any], bool]) -> Plan:
    """Follow the value of ``origin``. ``is_table`` recognizes the table that it belongs to."""
    try:
        plan = _follow_origin(origin, _Graph(is_table))
        if plan.unassigned is Unassigned.STORED:
            return plan
        site = origin[0][1]
        table, _ = find_accessed_entry(site)
        is_refused = plan.unassigned is Unassigned.REFUSED
        ordinary = OrdinaryEntry(site.bytecode, site.position, table, is_short=is_refused)
        if not _follow_origin(origin, _Graph(is_table, ordinary)).has_assignment:
            return plan._replace(unassigned=Unassigned.STORED, is_conditional=False)
        # The code has stored the value, and a flag keeps it from ever storing it again. It has
        # decided nothing about the change, and is no dry run either.
        enabled = _Graph(is_table, assume_constant_flags)
        if site.opname == "STORE_SUBSCR" and not _follow_origin(origin, enabled).has_assignment:
            return plan._replace(unassigned=Unassigned.REFUSED)
    except NOT_UNDERSTOOD:
        return Plan(Unassigned.REFUSED, [set[int]() for _ in origin], set())
    return plan


def _follow_origin(origin: Origin, graph: _Graph) -> Plan:
    walks: list[_Walk] = []
    for level, (frame, site) in enumerate(origin):
        scope = ChainMap(dict(frame.f_locals), frame.f_globals)
        walk = _Walk(graph, site.bytecode, scope, site)
        if walks:
            steps = _list_first_steps(site, walks[-1].returned, origin[level - 1 :])
            for node in walks[-1].returns:
                graph.link(node, walk)
        else:
            steps = _list_first_steps(site, Relation.SAME, None)
            walk.entry = find_accessed_entry(site)
        walk.follow(steps, _End.UNASSIGNED)
        walks.append(walk)
    for node in walks[-1].returns if walks else ():
        graph.link(node, _End.UNASSIGNED)
    nodes = graph.find_ancestors(_End.ASSIGNED, _End.PERHAPS_ASSIGNED)
    pending = [walk.select_positions(nodes) for walk in walks]
    unassigned, is_conditional = graph.decide(walks[0] if walks else None)
    key = walks[0].entry[1] if walks else None
    return Plan(unassigned, pending, graph.dependents, key, is_conditional)
