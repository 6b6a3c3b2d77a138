"""Tells from bytecode whether the code can be to blame for a wrong table key.

Code that takes its key from one place, and has been right, has met a bad record. Code that has
several sources, such as the payer and the payee of a transfer, may be wrong in one of them.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any

from onceflow.engine.stores.symbolic_stack import CALLS, Expression
from onceflow.engine.stores.value_flow import NOT_UNDERSTOOD, Site, find_accessed_entry, iter_sites


def has_several_key_sources() -> bool:
    """Return whether the code that is accessing a table takes its keys from several places."""
    table = None
    with suppress(*NOT_UNDERSTOOD):
        for level, (_, site) in enumerate(iter_sites(inspect.currentframe())):
            table = table or find_accessed_entry(site)[0]
            sources = {*_iter_keys(site, table), *(_iter_arguments(site) if level else ())}
            if len(sources) != 1:
                return len(sources) > 1
            code = site.bytecode.code
            names = {_find_variable(each) for each in sources.pop()}
            if names.isdisjoint(code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]):
                break  # Otherwise the caller chooses the key.
    return False


def _iter_keys(site: Site, table: Expression | None) -> Iterator[frozenset[Expression]]:
    """Yield the sources of the key of each access to ``table`` in the function of ``site``."""
    for position in site.bytecode.states:
        owner, key = find_accessed_entry(replace(site, position=position))
        if owner == table and key is not None:
            yield frozenset(_iter_sources(site, key))


def _iter_arguments(site: Site) -> Iterator[frozenset[Expression]]:
    """Yield the sources of the arguments of each call like the one that ``site`` is making."""
    bytecode = site.bytecode
    calls = {
        position: bytecode.read_call(position, state.stack)
        for position, state in bytecode.states.items()
        if bytecode.instructions[position].opname in CALLS
    }
    own = calls[max(each for each in calls if each <= site.position)]  # An await comes after it.
    for call in calls.values():
        if call.callee == own.callee:
            yield frozenset(_iter_sources(site, tuple(e.expression for e in call.arguments)))


def _iter_sources(site: Site, expression: Any) -> Iterator[Expression]:
    """Yield the variables, attributes and items from which an expression is computed."""
    match expression:
        case ("name", str()):
            resolved = site.bytecode.resolve(tuple(expression))
            yield resolved if resolved[0] in {"name", "attr", "item"} else tuple(expression)
        case ("attr", _, str()) | ("item", _, _):
            yield tuple(expression)
        case ("call", ("attr", owner, _), arguments, _):
            yield from _iter_sources(site, (owner, arguments))
        case ("call", _, arguments, _):
            yield from _iter_sources(site, arguments)
        case ("const", _) | ("unknown", *_):
            pass
        case tuple():
            parts: Any = expression
            for each in parts:
                yield from _iter_sources(site, each)
        case _:
            pass


def _find_variable(source: Expression) -> str:
    return _find_variable(source[1]) if source[0] in {"attr", "item"} else source[-1]
