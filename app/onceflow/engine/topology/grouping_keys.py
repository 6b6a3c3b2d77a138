"""Describes the key of a ``group_by()``, so that two deployments can compare it.

A description lists the names of the fields that the key is made of. ``"customer"``,
``Order.customer`` and ``lambda order: order["customer"]`` therefore all have the same one.
"""

from __future__ import annotations

import dis
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from operator import attrgetter, itemgetter
from types import CodeType, FunctionType
from typing import Any, Final, cast

from faust.types.models import FieldDescriptorT

_NAME: Final = re.compile(r"[^\W\d]\w*")
_ACCESSORS: Final = frozenset({"get", "getattr", "itemgetter", "attrgetter"})


def describe_grouping_key(key: Any) -> str:
    """Return the fields of a key, such as "city, country"; "" if they are unknown."""
    if isinstance(key, FieldDescriptorT):
        return _join_names(cast("Any", key)._parents_path())  # noqa: SLF001 - Faust has no other way
    if isinstance(key, itemgetter | attrgetter):
        return _join_names([repr(key).partition("(")[2]])
    if isinstance(key, FunctionType):
        scope = {**key.__globals__}
        for name, cell in zip(key.__code__.co_freevars, key.__closure__ or (), strict=True):
            with suppress(ValueError):  # The variable has no value yet.
                scope[name] = cell.cell_contents
        return describe_key_code(key.__code__, scope)
    return _join_names([key]) if isinstance(key, str) else ""


def describe_key_code(code: CodeType, scope: Mapping[str, object]) -> str:
    """Like `describe_grouping_key`, for the code of a function with the variables ``scope``."""
    return _join_names(_iter_loaded_texts(code, scope))


def find_returned_names(key: object) -> set[str]:
    """Return the names in the constants that a key's function or code returns, as in "unknown"."""
    code = key.__code__ if isinstance(key, FunctionType) else key
    if not isinstance(code, CodeType):
        return set()
    texts = [
        each.argval
        for each, following in pairwise(dis.get_instructions(code))
        if each.opname == "LOAD_CONST" and following.opname == "RETURN_VALUE"
    ]
    names = {name for each in texts if isinstance(each, str) for name in _NAME.findall(each)}
    return names.union(*map(find_returned_names, code.co_consts))


def _iter_loaded_texts(code: CodeType, scope: Mapping[str, object]) -> Iterator[str]:
    steps = [*dis.get_instructions(code)]
    for index, each in enumerate(steps):
        value = each.argval
        if each.opname in ("LOAD_GLOBAL", "LOAD_DEREF", "LOAD_NAME"):
            value = scope.get(value) if _is_field_name(steps, index) else None
        elif each.opname not in ("LOAD_CONST", "LOAD_ATTR"):
            continue
        if isinstance(value, CodeType):
            yield from _iter_loaded_texts(value, scope)
        elif isinstance(value, str):
            yield value


def _is_field_name(steps: Sequence[dis.Instruction], index: int) -> bool:
    """Return whether a variable selects a field. Others may be secrets, or differ by worker."""
    following = steps[index + 1]
    if following.argrepr == "[]":
        return True
    loaded = [str(each.argval) for each in steps[:index] if each.opname.startswith("LOAD_")]
    return not _ACCESSORS.isdisjoint(loaded[-1:]) or loaded[-2:-1] == ["getattr"]


def _join_names(texts: Iterable[str]) -> str:
    return ", ".join(sorted({name for each in texts for name in _NAME.findall(each)} - _ACCESSORS))
