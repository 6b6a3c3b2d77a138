"""Finds the object that an expression of `symbolic_stack` names, without running its code."""

from __future__ import annotations

import inspect
import re
from collections import ChainMap
from collections.abc import Mapping
from contextlib import suppress
from types import FunctionType, MemberDescriptorType, MethodType
from typing import Any

from onceflow.engine.stores.symbolic_stack import Bytecode, Expression

type Scope = Mapping[str, Any]


def look_up(expression: Expression, scope: Scope) -> Any:
    """Return the object of a variable, an attribute or an item of a dict; None if it is unknown."""
    kind, *operands = expression
    if kind == "name":
        return scope.get(operands[0])
    if kind == "const":
        return operands[0]
    if kind == "attr":
        return _look_up_attribute(look_up(operands[0], scope), operands[1])
    if kind == "item" and (owner := look_up(operands[0], scope)).__class__ is dict:
        key = look_up(operands[1], scope)
        return owner.get(key) if isinstance(key, str | int) else None
    return None


def _look_up_attribute(owner: Any, name: str) -> Any:
    found: Any = inspect.getattr_static(owner, name, None)
    if isinstance(found, staticmethod | classmethod | MemberDescriptorType):
        return getattr(owner, name, None)
    if isinstance(found, property) and isinstance(found.fget, FunctionType):
        return _look_up_result(found.fget, owner)
    is_method = found is inspect.getattr_static(owner.__class__, name, None)
    return MethodType(found, owner) if is_method and isinstance(found, FunctionType) else found


def _look_up_result(getter: FunctionType, owner: Any) -> Any:
    """Return the object of a property that only returns a variable or an attribute."""
    code = getter.__code__
    bytecode = Bytecode(code)
    is_plain = all(
        re.match("RESUME|COPY_FREE|LOAD_|RETURN_VALUE", e.opname) for e in bytecode.instructions
    )
    if not is_plain or getter.__name__ in code.co_names:  # The latter may be a recursion.
        return None
    scope = build_scope(getter, dict.fromkeys(code.co_varnames[:1], owner))
    return look_up(bytecode.states[len(bytecode.instructions) - 1].stack[-1].expression, scope)


def list_callees(expression: Expression, bytecode: Bytecode, scope: Scope) -> list[Any]:
    """Return what a call may call: one object, or each of a dict from which the code chooses."""
    chosen = bytecode.resolve(expression)
    if chosen[0] == "call" and chosen[1][0] == "attr" and chosen[1][2] == "get":
        chosen = ("item", chosen[1][1], *chosen[2][:1])
    if chosen[0] == "item" and chosen[-1][0] != "const":
        choices = look_up(chosen[1], scope)
        if choices.__class__ is dict:
            return [*choices.values()]
    return [look_up(expression, scope)]


def bind_arguments(function: Any, count: int, keywords: tuple[str, ...]) -> list[str]:
    """Return the parameter that gets each of ``count`` arguments of a function or method."""
    code = inspect.unwrap(getattr(function, "__func__", function)).__code__
    positional = code.co_varnames[isinstance(function, MethodType) : code.co_argcount]
    has_rest = code.co_flags & inspect.CO_VARARGS
    rest = code.co_varnames[code.co_argcount + code.co_kwonlyargcount] if has_rest else ""
    return [*(positional + (rest,) * count)[: count - len(keywords)], *keywords]


def build_scope(function: FunctionType, arguments: dict[str, Any]) -> Scope:
    """Return the variables that a function would see at its start."""
    enclosed: dict[str, Any] = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The variable has no value yet.
            enclosed[name] = cell.cell_contents
    return ChainMap(arguments, enclosed, function.__globals__)
