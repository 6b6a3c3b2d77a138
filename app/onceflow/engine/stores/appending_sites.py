"""Proves from bytecode that code only adds to the table value that it reads.

The value is followed on the stack, and through every load of each local variable that gets it. It
may be asked for its length, its truth and its keys, get new items, and be assigned to the table
that it is from. Any other use could show a stored item, or the class of the object. So the code can
be given an `UnreadValue`, and cannot tell.
"""

from __future__ import annotations

import dis
from collections.abc import Iterator
from functools import cache
from typing import Final

from onceflow.engine.stores.symbolic_stack import (
    Bytecode,
    Expression,
    Relation,
    Slot,
    State,
    is_subscript,
)
from onceflow.engine.stores.value_flow import NOT_UNDERSTOOD, Site

type _Stack = tuple[Slot, ...]

_READING_METHODS: Final = frozenset({"get", "setdefault"})
_ADDING_METHODS: Final = frozenset({"append", "extend", "add", "update"})
_TESTS: Final = frozenset({"TO_BOOL", "CONTAINS_OP", "POP_JUMP_IF_NONE", "POP_JUMP_IF_NOT_NONE"})
_INSPECT_VARIABLES: Final = frozenset({"locals", "vars", "eval", "exec", "breakpoint"})
_IGNORE_TOP: Final = (
    *("LOAD_FAST", "LOAD_DEREF", "LOAD_GLOBAL", "LOAD_CONST", "LOAD_SMALL_INT", "BUILD_"),
    *("STORE_FAST", "SWAP", "JUMP_FORWARD", "NOP", "NOT_TAKEN", "EXTENDED_ARG"),
)
"""Instructions that leave the top of the stack alone, or whose effect `Bytecode` shows in full."""

_STEPS_MAX: Final = 10_000
"""Code that takes more steps to follow counts as code that reads the value."""


@cache
def is_only_added_to(site: Site) -> bool:
    """Return whether the value that ``site`` reads from a table is only added to.

    The caller must check that the code has no global variable named ``len``.
    """
    code = site.bytecode.code
    variables = code.co_varnames + code.co_freevars + code.co_cellvars
    if "len" in variables or not _INSPECT_VARIABLES.isdisjoint(code.co_names):
        return False
    try:
        table = _find_table(site)
        return table is not None and _Walk(site, table).run()
    except NOT_UNDERSTOOD:
        return False


def _find_table(site: Site) -> Expression | None:
    """Return how the code names the table, if it reads directly and the name keeps its meaning."""
    bytecode = site.bytecode
    stack = bytecode.states[site.position].stack
    if is_subscript(bytecode.instructions[site.position]):
        table = stack[-2].expression
    elif site.opname in {"CALL", "CALL_KW"}:
        call = bytecode.read_call(site.position, stack)
        if call.method not in _READING_METHODS:
            return None
        table = call.callee.expression[1]
    else:
        return None
    root = table
    while root[0] == "attr":
        root = root[1]
    return table if root[0] == "name" and {*bytecode.stores.get(root[1], ())} <= {0} else None


class _Walk:
    """Visits each instruction that runs while the value is on the stack."""

    def __init__(self, site: Site, table: Expression) -> None:
        self._bytecode: Bytecode = site.bytecode
        self._table = table
        self._variables: set[str] = set()
        *below, top = site.bytecode.states[site.position + 1].stack
        self._waiting: list[tuple[int, _Stack]] = [
            (site.position + 1, (*below, Slot(top.expression, Relation.SAME)))
        ]

    def run(self) -> bool:
        seen: set[tuple[int, _Stack]] = set()
        while self._waiting and len(seen) < _STEPS_MAX:
            if (step := self._waiting.pop()) not in seen:
                seen.add(step)
                if not self._visit(*step):
                    return False
        return not self._waiting

    def _visit(self, position: int, stack: _Stack) -> bool:
        """Return whether an instruction is harmless, and queue what follows it."""
        related = [(depth, e.relation) for depth, e in enumerate(stack[::-1], 1) if e.relation]
        if len(related) != 1 or related[0][1] is not Relation.SAME:
            return False
        depth = related[0][0]
        if self._is_harmless_use(position, stack, depth):
            return True
        instruction = self._bytecode.instructions[position]
        if depth == 1 and not instruction.opname.startswith(_IGNORE_TOP):
            return False
        if depth == 2 and instruction.opname == "BINARY_OP" and instruction.argrepr != "+=":  # noqa: PLR2004
            return False
        for after, (following, names) in self._iter_steps(position, State(stack, {})):
            stored = [name for name, relation in names.items() if relation]
            if stored and instruction.opname.startswith("STORE_FAST"):
                self._follow_variable(stored[0])
            elif not any(each.relation for each in following):
                return False
            self._queue(after, following)
        return True

    def _is_harmless_use(self, position: int, stack: _Stack, depth: int) -> bool:
        """Return whether an instruction takes the value off the stack, and shows nothing of it."""
        instruction = self._bytecode.instructions[position]
        match instruction.opname, depth:
            case "STORE_SUBSCR", 2:
                return True
            case "STORE_SUBSCR", 3:
                return stack[-2].expression == self._table
            case "LOAD_ATTR", 1:
                return _is_called_at_once(instruction) and instruction.argval in _ADDING_METHODS
            case "CALL", 1:
                callee = self._bytecode.read_call(position, stack).callee.expression
                return callee == ("name", "len")
            case name, _:
                return depth == 1 and name in _TESTS

    def _follow_variable(self, name: str) -> None:
        if name not in self._variables:
            self._variables.add(name)
            for position, state in self._bytecode.states.items():
                for after, loaded in self._iter_steps(
                    position, State(state.stack, {name: Relation.SAME})
                ):
                    self._queue(after, loaded.stack)

    def _queue(self, position: int, stack: _Stack) -> None:
        if any(each.relation for each in stack):
            self._waiting.append((position, stack))

    def _iter_steps(self, position: int, state: State) -> Iterator[tuple[int, State]]:
        steps = self._bytecode.iter_steps(position, state)
        return ((each.position, each.state) for each in steps if not each.is_exceptional)


def _is_called_at_once(load: dis.Instruction) -> bool:
    return bool((load.arg or 0) & 1)
