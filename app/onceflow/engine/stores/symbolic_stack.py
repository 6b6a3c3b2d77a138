"""Runs a function's bytecode on expressions instead of objects, and follows one value through it.

Bytecode exists also where source files do not. The rules cover Python 3.14. Any other
instruction raises `ValueError`.
"""

from __future__ import annotations

import dis
import re
from bisect import bisect_right
from collections.abc import Iterator
from enum import IntEnum
from functools import cached_property
from types import CodeType
from typing import Any, Final, NamedTuple

type Expression = tuple[Any, ...]
"""A kind and its operands. The kinds are name, const, attr, item, call, op and unknown."""


class Relation(IntEnum):
    """How an object relates to the value that is followed."""

    NONE = 0
    BACKUP = 1
    """It is a copy from before any change, and has not been changed either."""
    DERIVED = 2
    """It is a part of the value, or was computed from it."""
    CONTAINER = 3
    """The value is one of its items or attributes."""
    SAME = 4


class Slot(NamedTuple):
    """An object on the stack."""

    expression: Expression
    relation: Relation = Relation.NONE


class State(NamedTuple):
    """The stack before an instruction, and the variables that relate to the value."""

    stack: tuple[Slot, ...]
    names: dict[str, Relation]

    def merge(self, other: State) -> State:
        """Return the state where two paths meet, with the closer relation of each object."""
        pairs = zip(self.stack, other.stack, strict=False)
        stack = tuple(Slot(a.expression, max(a.relation, b.relation)) for a, b in pairs)
        closer = {n: each for n, each in other.names.items() if each > self.names.get(n, 0)}
        return State(stack, self.names | closer)


class Call(NamedTuple):
    """A call. The last ``arguments`` have the names in ``keywords``."""

    callee: Slot
    arguments: list[Slot]
    keywords: tuple[str, ...]

    @property
    def method(self) -> str | None:
        return self.callee.expression[2] if self.callee.expression[0] == "attr" else None

    @property
    def name(self) -> str | None:
        """The name of the function or method."""
        callee = self.callee.expression
        return callee[1] if callee[0] == "name" else self.method


class Step(NamedTuple):
    """An instruction that can come next, with the state before it."""

    position: int
    state: State
    is_exceptional: bool = False


CALLS: Final = frozenset({"CALL", "CALL_KW", "CALL_FUNCTION_EX"})

_NULL: Final = Slot(("unknown",))
_VARIABLE: Final = re.compile(r"(LOAD|STORE)_(?:FAST|DEREF|CLOSURE|NAME|GLOBAL)")
_ONLY_POPS: Final = re.compile(
    r"POP_|STORE_|DELETE_|JUMP|END_|NOP|NOT_TAKEN|RESUME|EXTENDED_ARG|MAKE_CELL|COPY_FREE"
    r"|GET_(AWAITABLE|ITER|AITER|YIELD)|YIELD_|SEND|CLEANUP_THROW|SETUP_|TO_BOOL"
)
_COMPUTES: Final = re.compile(
    r"BINARY_|UNARY_|BUILD_|COMPARE_OP|CONTAINS_OP|IS_OP|FORMAT_|CONVERT_VALUE|LIST_|DICT_|SET_"
    r"|MAKE_FUNCTION|IMPORT_|MATCH_|GET_(ANEXT|LEN)|CHECK_E|WITH_EXCEPT_START|PUSH_EXC_INFO"
    r"|RETURN_GENERATOR|CALL_INTRINSIC_"
    r"|LOAD_(BUILD_CLASS|COMMON_CONSTANT|FROM_DICT|LOCALS|SPECIAL|SUPER_ATTR)"
)
"""The instructions that push new objects, or else replace their operands with one result."""
_NEVER_CONTINUES: Final = re.compile(r"JUMP_(FORWARD|BACKWARD)|RETURN_VALUE|RAISE_|RERAISE")
_MAY_RAISE: Final = re.compile(r"CALL|SEND|BINARY_|COMPARE_OP|RAISE_|RERAISE")
_COLLECTS: Final = re.compile(r"BUILD_(LIST|TUPLE|MAP)")
_ADDS_TO_COMPREHENSION: Final = frozenset({"LIST_APPEND", "SET_ADD", "MAP_ADD"})


def is_subscript(instruction: dis.Instruction) -> bool:
    return instruction.opname == "BINARY_OP" and instruction.argrepr == "[]"


def is_in_place(instruction: dis.Instruction) -> bool:
    return instruction.opname == "BINARY_OP" and instruction.argrepr.endswith("=")


def _derive(expression: Expression, operands: list[Slot]) -> Slot:
    is_related = any(each.relation for each in operands)
    return Slot(expression, Relation.DERIVED if is_related else Relation.NONE)


def _collect(expression: Expression, members: list[Slot]) -> Slot:
    has_value = any(each.relation >= Relation.CONTAINER for each in members)
    return Slot(expression, Relation.CONTAINER) if has_value else _derive(expression, members)


def _select(expression: Expression, operands: list[Slot]) -> Slot:
    """Return an item or an attribute of the first operand."""
    is_value = operands[0].relation is Relation.CONTAINER
    return Slot(expression, Relation.SAME) if is_value else _derive(expression, operands)


def _pop(stack: list[Slot], count: int) -> list[Slot]:
    start = max(len(stack) - count, 0)
    popped = stack[start:]
    del stack[start:]
    return popped


def _compute_effect(instruction: dis.Instruction, *, jump: bool = False) -> int:
    if instruction.opname == "RETURN_GENERATOR":
        return 1  # The first resumption pushes a value, which some versions do not count.
    return dis.stack_effect(instruction.opcode, instruction.arg, jump=jump)


class Bytecode:
    """The instructions of a function. A *position* is an index into them."""

    def __init__(self, code: CodeType) -> None:
        listing: Any = dis.Bytecode(code)
        self.code = code
        self.instructions: list[dis.Instruction] = [*listing]
        self._handlers = listing.exception_entries
        self._offsets = [each.offset for each in self.instructions]

    @cached_property
    def states(self) -> dict[int, State]:
        """The state before each reachable instruction, in which nothing relates to a value."""
        states = {0: State((), {})}
        waiting = [0]
        while waiting:
            position = waiting.pop()
            for step in self.iter_steps(position, states[position], may_raise=True):
                if step.position not in states:
                    states[step.position] = step.state
                    waiting.append(step.position)
        return states

    @cached_property
    def stores(self) -> dict[str, dict[int, Expression]]:
        """What is assigned to each local variable, by position."""
        stores: dict[str, dict[int, Expression]] = {}
        parameters = self.code.co_varnames[: self.code.co_argcount + self.code.co_kwonlyargcount]
        stores |= {name: {0: _NULL.expression} for name in parameters}
        for position, state in self.states.items():
            instruction = self.instructions[position]
            stack = [*state.stack]
            for action, name in _list_variables(instruction):
                if action == "STORE":  # Where paths meet, the state has the expression of only one.
                    stored = _NULL if instruction.is_jump_target else stack.pop()
                    stores.setdefault(name, {})[position] = stored.expression
        return stores

    def resolve(self, expression: Expression) -> Expression:
        """Return the expression of a variable that is assigned in one place, or else the same."""
        for _ in self.stores:  # Variables may be assigned to each other.
            found = (
                [*self.stores.get(expression[1], {}).values()] if expression[0] == "name" else []
            )
            if len(found) != 1 or found[0][0] == "unknown":
                break
            expression = found[0]
        return expression

    def find_position(self, offset: int) -> int:
        """Return the position of a frame's ``f_lasti``, which may point into an inline cache."""
        return max(bisect_right(self._offsets, offset) - 1, 0)

    def iter_steps(self, position: int, state: State, *, may_raise: bool = False) -> Iterator[Step]:
        """Yield what can follow an instruction. With ``may_raise``, even a load can raise."""
        instruction = self.instructions[position]
        if not _NEVER_CONTINUES.match(instruction.opname):
            yield Step(position + 1, self._execute(position, state, jump=False))
        if instruction.opcode in dis.hasjrel and instruction.opname != "END_ASYNC_FOR":
            target = self._offsets.index(instruction.argval)
            yield Step(target, self._execute(position, state, jump=True))
        if may_raise or _MAY_RAISE.match(instruction.opname):
            for handler in self._handlers:
                if handler.start <= instruction.offset < handler.end:
                    target = self._offsets.index(handler.target)
                    stack = state.stack[: handler.depth] + (_NULL,) * (1 + handler.lasti)
                    ends_loop = self.instructions[target].opname == "END_ASYNC_FOR"
                    yield Step(target, State(stack, state.names), not ends_loop)

    def read_call(self, position: int, stack: tuple[Slot, ...]) -> Call:
        """Return the call that the instruction at ``position`` makes."""
        slots = [*stack[-self._count_call_slots(position) :]]
        keywords: tuple[str, ...] = ()
        if self.instructions[position].opname == "CALL_KW":
            keywords = slots.pop().expression[1]
        if slots[0] == slots[1]:
            del slots[0]  # A load has pushed its result twice, in place of NULL or self.
        callee, *arguments = [each for each in slots if each.expression != _NULL.expression]
        return Call(callee, arguments, keywords)

    def _count_call_slots(self, position: int) -> int:
        instruction = self.instructions[position]
        if instruction.opname == "CALL":
            return (instruction.arg or 0) + 2
        return 1 - _compute_effect(instruction)

    def _execute(self, position: int, state: State, *, jump: bool) -> State:
        instruction = self.instructions[position]
        stack = [*state.stack]
        names = state.names
        effect = _compute_effect(instruction, jump=jump)
        if _VARIABLE.match(instruction.opname):
            names = _move_variables(instruction, effect, stack, names)
        elif instruction.opname in CALLS:
            call = self.read_call(position, state.stack)
            arguments = tuple(each.expression for each in call.arguments)
            expression = ("call", call.callee.expression, arguments, call.keywords)
            result = _derive(expression, _pop(stack, self._count_call_slots(position)))
            is_cast = call.name == "cast" and len(arguments) > 1
            stack.append(call.arguments[-1] if is_cast else result)
        elif not _move_slots(instruction, effect, stack):
            stack += _compute_results(instruction, effect, stack)
        return State(tuple(stack), names)


def _list_variables(instruction: dis.Instruction) -> list[tuple[str, str]]:
    """Return LOAD or STORE, and the name, for each variable of an instruction."""
    actions = _VARIABLE.findall(instruction.opname)
    argument: Any = instruction.argval
    return [*zip(actions, argument if len(actions) > 1 else [argument], strict=False)]


def _move_variables(
    instruction: dis.Instruction, effect: int, stack: list[Slot], names: dict[str, Relation]
) -> dict[str, Relation]:
    """Load or store one or two variables, and return the relations of all variables."""
    variables = _list_variables(instruction)
    for action, name in variables:
        if action == "LOAD":
            slot = Slot(("name", name), names.get(name, Relation.NONE))
            has_null = len(variables) == 1 and effect > 1  # as for the call of `module.function`
            stack += [_NULL, slot] if has_null else [slot]
        else:
            stored = stack.pop()
            names = names | {name: stored.relation}
            if stack and stack[-1] == stored != _NULL:  # as in `value = table[key] = []`
                stack[-1] = Slot(("name", name), stored.relation)
    return names


def _move_slots(instruction: dis.Instruction, effect: int, stack: list[Slot]) -> bool:
    """Execute an instruction that computes nothing. Return False for any other."""
    name = instruction.opname
    depth = instruction.arg or 0
    if name == "COPY":
        stack.append(stack[-depth])
    elif name == "SWAP":
        stack[-1], stack[-depth] = stack[-depth], stack[-1]
    elif name == "PUSH_NULL":
        stack.append(_NULL)
    elif name in _ADDS_TO_COMPREHENSION:
        added = _pop(stack, -effect)
        stack[-depth] = _collect(stack[-depth].expression, [stack[-depth], *added])
    elif effect <= 0 and (name == "FOR_ITER" or _ONLY_POPS.match(name)):
        _pop(stack, -effect)
    else:
        return False
    return True


def _compute_results(instruction: dis.Instruction, effect: int, stack: list[Slot]) -> list[Slot]:
    """Pop the operands of an instruction, and return its results."""
    name = instruction.opname
    unknown = ("unknown", instruction.offset)
    if name in {"LOAD_CONST", "LOAD_SMALL_INT"}:
        return [Slot(("const", instruction.argval))]
    if name == "LOAD_ATTR":
        owner = stack.pop()
        return [_select(("attr", owner.expression, instruction.argval), [owner])] * (1 + effect)
    if name == "MATCH_KEYS":
        return [_derive(unknown, stack[-2:])]
    if name == "FOR_ITER" or name.startswith("UNPACK_"):
        # A member of a collection may be the value, as in a loop over `table.items()`.
        member = Slot(unknown, Relation.SAME if stack[-1].relation else Relation.NONE)
        return [member] * (effect + len(_pop(stack, name != "FOR_ITER")))
    if not _COMPUTES.match(name):
        message = f"There is no rule for the instruction {name}."
        raise ValueError(message)
    if effect > 0:
        return [Slot(unknown)] * effect
    return [_combine(instruction, _pop(stack, 1 - effect))]


def _combine(instruction: dis.Instruction, operands: list[Slot]) -> Slot:
    """Return the result of an instruction that replaces its operands."""
    name = instruction.opname
    expressions = [each.expression for each in operands]
    if is_subscript(instruction):
        return _select(("item", *expressions), operands)
    result = ("op", name, instruction.argval, *expressions)
    if is_in_place(instruction) and operands[0].relation > Relation.BACKUP:
        return Slot(result, operands[0].relation)
    return (_collect if _COLLECTS.match(name) else _derive)(result, operands)
