"""Decides conditions under an assumption, so that `value_flow` can leave out a branch."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Any

from onceflow.engine.stores.static_lookup import Scope, look_up
from onceflow.engine.stores.symbolic_stack import Bytecode, Expression, State, Step

type Assumption = Callable[[Bytecode, Scope, Expression], bool | None]
"""Returns whether an expression in a function is true; None if that is unknown."""

_NONE = ("const", None)


def select_steps(
    bytecode: Bytecode, position: int, state: State, evaluate: Callable[[Expression], bool | None]
) -> list[Step]:
    """Return what can follow an instruction, without a branch that ``evaluate`` rules out."""
    steps = [*bytecode.iter_steps(position, state)]
    name = bytecode.instructions[position].opname
    if not name.startswith("POP_JUMP"):
        return steps
    tested = state.stack[-1].expression
    truth = evaluate(("op", "IS_OP", 0, tested, _NONE) if name.endswith("NONE") else tested)
    return steps if truth is None else [steps[truth == name.endswith(("IF_TRUE", "IF_NONE"))]]


def assume_constant_flags(bytecode: Bytecode, scope: Scope, tested: Expression) -> bool | None:
    """Assume that a global flag keeps its value."""
    is_global = tested[0] == "name" and tested[1] not in bytecode.code.co_varnames
    flag = look_up(tested, scope) if is_global else None
    return flag if isinstance(flag, bool) else None


class OrdinaryEntry:
    """Assumes that the entry which a function has read is not new.

    Code that assigns only a new entry relies on changes in place for all others, and so does code
    that assigns only to shorten a long value.
    """

    def __init__(
        self, bytecode: Bytecode, position: int, table: Expression | None, *, is_short: bool
    ) -> None:
        """``position`` is that of the read. With ``is_short``, no length exceeds its limit."""
        self._bytecode = bytecode
        self._table = table
        self._is_short = is_short
        self._variables = {
            name
            for name, stores in bytecode.stores.items()
            if {position + 1, position + 2} & {*stores}
        }

    def __call__(self, bytecode: Bytecode, _: Scope, tested: Expression) -> bool | None:
        if bytecode is not self._bytecode:
            return None
        if tested[0] != "name":
            return self._evaluate(tested)
        if tested[1] not in {*bytecode.code.co_varnames} - {*bytecode.code.co_cellvars}:
            return None  # Other functions can assign it.
        stores = bytecode.stores.get(tested[1], {})  # It may be a flag, such as `is_new`.
        truths = {self._evaluate(each) for at, each in stores.items() if at in self._reachable}
        return truths.pop() if len(truths) == 1 else None

    def _evaluate(self, tested: Expression) -> bool | None:
        parts: Any = tested
        match parts:
            case ("const", bool(truth)):
                return truth
            case ("op", "UNARY_NOT", _, operand):
                return None if (truth := self._evaluate(operand)) is None else not truth
            case ("op", "CONTAINS_OP", is_negated, _, self._table):
                return not is_negated
            case ("op", "IS_OP", is_negated, ("name", name), ("const", None)):
                return bool(is_negated) if name in self._variables else None
            case ("op", "COMPARE_OP", ">" | ">=", ("call", ("name", "len"), (part,), _), _):
                while part[0] in {"attr", "item"}:
                    part = part[1]
                is_value = part[0] == "name" and part[1] in self._variables
                return False if self._is_short and is_value else None
            case _:
                return None

    @cached_property
    def _reachable(self) -> set[int]:
        bytecode = self._bytecode
        found = {0}
        waiting = [0]
        while waiting:
            position = waiting.pop()
            for step in select_steps(bytecode, position, bytecode.states[position], self._evaluate):
                if step.position not in found:
                    found.add(step.position)
                    waiting.append(step.position)
        return found
